//! The leases of the controllers: their names, and what they say about the controllers that hold them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::desired::Census;
use super::settings::ControllerSettings;
use crate::kubernetes::controller_list::{self, Controller, WITH_WITNESSES, is_in_use, was_renewed_lately};
pub use crate::kubernetes::controller_list::{ADDRESS, LABELS, NODE, ON_TRIAL, PREFIX};
use crate::kubernetes::reconcile::leadership::{LEASE, NAMESPACE, Sighting, WATCH_FOR};
use crate::kubernetes::reconcile::{Memory, api};

/// Name of the lease whose holder is the leader. The name comes from upstream, where the endpoint reconciler used it first.
pub const LEADER: &str = "k0s-endpoint-reconciler";
/// Name of the lease for backups. Only controllers whose `k0s.yaml` has `spec.backup` try to acquire it.
pub const BACKUP: &str = "k0s-backup";
/// Name prefix of the lease whose holder writes the configuration of workers. The minor release of Kubernetes follows the prefix.
pub const WORKER_CONFIG: &str = "k0s-worker-config-1.";
/// Annotation of a lease whose controller has seen another controller running.
pub const SEVERAL: &str = "k0s.k0sproject.io/several-controllers";

/// Annotation with the key of the controller that holds, or last held, the lease. [`lease`] computes that key.
pub const KEY: &str = "k0s.k0sproject.io/controller";

/// Returns a valid lease name for `identity`, which may contain characters that are not allowed in object names. If `identity`
/// is a controller's, the result is also the key that identifies that controller in stored records.
pub fn lease(identity: &str) -> String {
    let name = format!("{PREFIX}{}", identity.trim_end_matches(':').replace(':', "-"));
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_label = |label: &str| {
        label.starts_with(is_plain)
            && label.ends_with(is_plain)
            && label.chars().all(|c| is_plain(c) || c == '-')
    };
    if name.split('.').all(is_label) {
        return name;
    }
    format!("{}-{}", name.replace(|c| !is_plain(c), "-"), hex::encode(&Sha256::digest(identity)[..4]))
}

/// Returns the key of the lease's controller. `+k0s.100` writes no annotation, and uses the key as the lease's name.
pub fn key(lease: &Lease) -> String {
    lease.annotations().get(KEY).cloned().unwrap_or_else(|| lease.name_any())
}

/// Returns the lease name for the controller whose key is `own`. A new lease is named after the host, as in upstream k0s, unless
/// another controller with the same host name uses that name.
pub fn name(all: &[Lease], own: &str, host: &str) -> String {
    let plain = lease(host);
    let is_taken = |other: &Lease| {
        other.name_any() == plain && other.annotations().contains_key(KEY) && is_in_use(other)
    };
    match all.iter().find(|lease| key(lease) == own) {
        Some(lease) => lease.name_any(),
        None if all.iter().any(is_taken) => own.to_owned(),
        None => plain,
    }
}

/// Tracks the running controllers by their keys.
pub struct Roster {
    own: String,
    selector: &'static str,
    has_peers: bool,
    others: Memory<BTreeMap<String, Sighting>>,
    first_look: Memory<Option<Instant>>,
}

impl Roster {
    pub fn new(settings: &ControllerSettings, address: IpAddr) -> Roster {
        Roster {
            own: lease(&settings.identity(address)),
            selector: LABELS,
            has_peers: settings.has_peers,
            others: Memory::default(),
            first_look: Memory::default(),
        }
    }

    pub fn with_witnesses(self) -> Roster {
        Roster { selector: WITH_WITNESSES, ..self }
    }

    pub fn own(&self) -> &str {
        &self.own
    }

    /// Like `others`, with this controller's key appended. If no lease looks expired, it does not wait for the first renewals.
    pub async fn running(&self, client: &Client) -> kube::Result<Option<Vec<String>>> {
        let others = self.others(client).await?.or_else(|| {
            let others = self.others.get();
            let held = others.iter().filter(|(_, sighting)| sighting.is_held());
            held.map(|(name, sighting)| (Instant::now() < sighting.expires()).then(|| name.clone())).collect()
        });
        Ok(others.map(|others| others.into_iter().chain([self.own.clone()]).collect()))
    }

    /// Returns the keys of the other running controllers, or `None` until each has had time to renew its lease. A renewal shows
    /// that a controller is running even if its clock is wrong.
    pub async fn others(&self, client: &Client) -> kube::Result<Option<Vec<String>>> {
        if !self.has_peers {
            return Ok(Some(Vec::new()));
        }
        let mut all =
            controller_list::leases(&Api::namespaced(client.clone(), NAMESPACE), self.selector).await?;
        let now = Instant::now();
        // A machine that has changed its role has two leases. Keep the one that was renewed last.
        all.sort_by_key(|lease| {
            std::cmp::Reverse(lease.spec.as_ref().and_then(|spec| Some(spec.renew_time.as_ref()?.0)))
        });
        let mut keys = BTreeSet::new();
        all.retain(|lease| keys.insert(key(lease)));
        let mut others = self.others.get();
        count(&all, &self.own, &mut others, (Timestamp::now(), now));
        let running = others.iter().filter(|(_, sighting)| sighting.is_held() && now < sighting.expires());
        Ok((now > *self.first_look.get().get_or_insert(now) + WATCH_FOR)
            .then(|| running.map(|(name, _)| name.clone()).collect()))
    }
}

pub async fn list(leases: &Api<Lease>) -> kube::Result<Vec<Lease>> {
    controller_list::leases(leases, LABELS).await
}

/// Returns the leases of controllers and witnesses, that is, of all machines that have the cluster's private keys.
pub async fn with_witnesses(leases: &Api<Lease>) -> kube::Result<Vec<Lease>> {
    controller_list::leases(leases, WITH_WITNESSES).await
}

/// Returns the leases of the controllers that have run upstream k0s in the last few minutes. These leases may have no labels.
pub async fn of_upstream(client: &Client) -> kube::Result<Vec<Lease>> {
    let mut all = controller_list::leases(&Api::namespaced(client.clone(), NAMESPACE), "").await?;
    all.retain(|lease| !lease.annotations().contains_key(NODE) && was_renewed_lately(lease));
    Ok(all)
}

/// Returns an error message if a running controller is too old to take part in a key rotation or a datastore move.
pub async fn too_old(client: &Client) -> kube::Result<Option<String>> {
    if let Some(machine) = of_upstream(client)
        .await?
        .iter()
        .find_map(|lease| Controller::of(lease).filter(|found| !found.has_stopped))
    {
        return Ok(Some(format!(
            "the controller {} runs upstream's k0s, or an old release: upgrade it first",
            machine.node
        )));
    }
    let all = with_witnesses(&Api::namespaced(client.clone(), NAMESPACE)).await?;
    let runs = |lease: &Lease| {
        let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
        renewed.is_some_and(|renewed| Timestamp::now() < renewed.0 + LEASE)
    };
    // Ignore the lease of a sole controller. It is not renewed, and that controller runs the same release as the calling command.
    let old =
        all.iter().find(|lease| all.len() > 1 && runs(lease) && !lease.annotations().contains_key(ON_TRIAL));
    Ok(old.map(|lease| {
        format!(
            "the controller {} runs a release that is too old for this operation: upgrade it first",
            lease.name_any().trim_start_matches(PREFIX)
        )
    }))
}

/// Returns the names of all controllers, including those of upstream k0s. Fails if a controller is stopped.
pub async fn all_running(client: &Client) -> anyhow::Result<Vec<String>> {
    let all = controller_list::leases(&Api::namespaced(client.clone(), NAMESPACE), "").await?;
    let (running, stopped): (Vec<_>, Vec<_>) = all.iter().partition(|lease| is_in_use(lease));
    // Compare by node name, because a machine whose address has changed has several leases. A single lease is always accepted,
    // because a sole controller does not renew its lease.
    let node = |lease: &Lease| lease.annotations().get(NODE).cloned().unwrap_or_else(|| lease.name_any());
    if let Some(lease) =
        stopped.iter().find(|lease| all.len() > 1 && running.iter().all(|other| node(other) != node(lease)))
    {
        anyhow::bail!(
            "the controller {} does not run: start it, or, if it is gone, run `k0s kubectl delete lease -n {NAMESPACE} {}`",
            node(lease),
            lease.name_any()
        );
    }
    Ok(running.into_iter().map(node).collect())
}

/// Counts this controller and the controllers whose leases have not expired. `others` holds the earlier observations of their
/// leases, and is updated.
pub fn count(
    all: &[Lease],
    own: &str,
    others: &mut BTreeMap<String, Sighting>,
    (clock, now): (Timestamp, Instant),
) -> Census {
    let mut earlier = std::mem::take(others);
    let mut has_had_several = all.iter().any(|lease| lease.annotations().contains_key(SEVERAL));
    let mut running = 1;
    for lease in all.iter().filter(|lease| key(lease) != own) {
        let sighting = Sighting::of(lease, earlier.remove(&key(lease)), clock, now);
        if sighting.is_held() && now < sighting.expires() {
            running += 1;
            // Require a renewal: a lease that is never renewed may be this controller's own, under an earlier name.
            has_had_several |= sighting.has_changed();
        }
        others.insert(key(lease), sighting);
    }
    let mut settings =
        all.iter().filter(|lease| key(lease) != own).filter_map(|lease| Controller::of(lease)?.settings);
    Census {
        running,
        has_had_several,
        is_hardened_elsewhere: settings.any(|settings| settings.is_hardened()),
    }
}

/// Releases this controller's lease, so that the other controllers notice at once that it has stopped.
pub async fn release(client: &Client, own: &str) {
    let leases: Api<Lease> = Api::namespaced(client.clone(), NAMESPACE);
    let patch = json!({"spec": {"holderIdentity": "", "renewTime": null}});
    let release = async {
        for lease in with_witnesses(&leases).await?.iter().filter(|lease| key(lease) == own) {
            api::merge(&leases, &lease.name_any(), patch.clone()).await?;
        }
        kube::Result::<()>::Ok(())
    };
    if let Err(error) = release.await {
        tracing::debug!("cannot release this controller's lease: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(identity: &str, renewed: i64) -> Lease {
        let renewed = format!("{:.6}", Timestamp::from_second(renewed).unwrap());
        let spec = json!({"holderIdentity": identity, "leaseDurationSeconds": 60, "renewTime": renewed});
        serde_json::from_value(json!({"metadata": {"name": lease(identity)}, "spec": spec})).unwrap()
    }

    #[test]
    fn leases_have_valid_names_whatever_the_address_and_the_host_name() {
        assert_eq!(["a-fd00::1", "a-fd00::"].map(lease), ["k0s-ctrl-a-fd00--1", "k0s-ctrl-a-fd00"]);
        assert_eq!(lease("a.b-10.0.0.1"), "k0s-ctrl-a.b-10.0.0.1");
        let [underscore, dot] = ["a_-10.0.0.1", "a.-10.0.0.1"].map(lease);
        assert!(underscore.starts_with("k0s-ctrl-a--10-0-0-1-") && dot.starts_with("k0s-ctrl-a--10-0-0-1-"));
        assert_ne!(underscore, dot);
    }

    #[test]
    fn controllers_count_while_their_leases_change_whatever_their_clocks_say() {
        let mut seen = BTreeMap::new();
        let clock = Timestamp::from_second(100_000).unwrap();
        let first = Instant::now();
        let mut counted = |all: &[Lease], now| {
            let Census { running, has_had_several, .. } = count(all, "k0s-ctrl-own", &mut seen, (clock, now));
            (running, has_had_several)
        };
        let all = |behind| [held("behind", behind), held("ahead", 900_000), held("dead", 99_990)];
        assert_eq!(counted(&all(1), first), (2, false));
        assert_eq!(counted(&all(1), first + LEASE), (1, false));
        assert_eq!(counted(&all(2), first + LEASE), (2, true));
        let mut own = held("own", 1);
        own.annotations_mut().insert(SEVERAL.to_owned(), "true".to_owned());
        assert_eq!(counted(&[own], first + LEASE), (1, true));
    }

    #[test]
    fn a_new_lease_has_the_address_in_its_name_only_beside_a_namesake() {
        let own = "k0s-ctrl-a-10.0.0.1";
        let plain = "k0s-ctrl-a";
        let now = Timestamp::now().as_second();
        let of = |key: &str, renewed| {
            let mut lease = held("a", renewed);
            lease.annotations_mut().insert(KEY.to_owned(), key.to_owned());
            vec![lease]
        };
        for (case, all, expected) in [
            ("first start", vec![], plain),
            ("restart", of(own, now), plain),
            ("takeover", vec![held("a", now)], plain),
            ("new address", of("other", 1), plain),
            ("namesake", of("other", now), own),
            ("release 100", vec![held("a-10.0.0.1", 1)], own),
        ] {
            assert_eq!(name(&all, own, "a"), expected, "{case}");
        }
    }
}
