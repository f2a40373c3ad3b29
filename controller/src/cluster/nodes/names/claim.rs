//! A machine's claim to the name of a node, and the decision about it. Pure.

use std::time::Duration;

use k8s_openapi::api::certificates::v1::CertificateSigningRequestSpec;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use rustls_pki_types::CertificateSigningRequestDer;
use rustls_pki_types::pem::PemObject;
use sha2::{Digest, Sha256};
use tokio::time::Instant;
use worker::role::identity::check_name;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use crate::cluster::leases;

/// Annotation of a node's Lease: SHA-256 of its machine's public key.
pub const MACHINE: &str = "k0s.k0sproject.io/machine";
/// The kubelet's default lease duration. A machine that has not renewed its Lease for this long counts as silent.
pub const NODE_LEASE: Duration = Duration::from_secs(40);
/// Extra time for which a name's holder keeps the name, if the holder was seen running while another machine asked for that name.
/// The holder can therefore reboot without losing its name.
const REBOOT: Duration = Duration::from_secs(60);
const RENAME: &str = "give the new machine a host name of its own";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    pub name: String,
    /// Fingerprint of the machine's public key. The API server has checked that the request is signed with that key.
    pub machine: String,
}

/// The Node and the Lease that currently have the requested name.
#[derive(Debug, Default)]
pub struct Holder {
    pub node: Option<Node>,
    pub lease: Option<Lease>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the name {0} belongs to a controller; {RENAME}")]
    Controller(String),
    #[error(
        "the name {name} belongs to a controller; {RENAME}, or, if that controller is gone for good, run `k0s kubectl -n \
         kube-node-lease delete lease {lease}`"
    )]
    OtherController { name: String, lease: String },
    #[error("the name {0} is reserved for a lease of the controllers; {RENAME}")]
    Reserved(String),
    #[error("the name {0} belongs to another machine, which is running; {RENAME}, or stop the other one")]
    Living(String),
    #[error(
        "the name {0} belongs to another machine; {RENAME}, or free the name with `k0s kubectl delete node {0}`"
    )]
    Kept(String),
}

impl Claim {
    /// Returns the claim in a request, or `None` unless the request was made with a worker token and is for exactly one node.
    /// The signer checks the usages, and that there are no other names.
    pub fn of(spec: &CertificateSigningRequestSpec) -> Option<Claim> {
        spec.groups.iter().flatten().find(|group| *group == "system:bootstrappers")?;
        // Accept only one PEM block. With several, the signer might read a different block than this code does.
        let begin = b"-----BEGIN";
        (spec.request.0.windows(begin.len()).filter(|text| text == begin).count() == 1).then_some(())?;
        let der = CertificateSigningRequestDer::from_pem_slice(&spec.request.0).ok()?;
        let request = X509CertificationRequest::from_der(&der).ok()?.1.certification_request_info;
        let organizations: Vec<_> = request.subject.iter_organization().map(|found| found.as_str()).collect();
        let names: Vec<_> = request.subject.iter_common_name().map(|found| found.as_str()).collect();
        let ([Ok("system:nodes")], [Ok(name)]) = (&organizations[..], &names[..]) else { return None };
        let name = name.strip_prefix("system:node:").filter(|name| check_name(name).is_ok())?;
        Some(Claim { name: name.to_owned(), machine: hex::encode(Sha256::digest(request.subject_pki.raw)) })
    }

    pub fn decide(&self, holder: &Holder, is_silent: bool, is_strict: bool) -> Result<(), Refusal> {
        let name = self.name.clone();
        // Refuse the names of the controllers' Leases. A node may write the Lease that has the node's name, and the controllers'
        // Leases are in the same namespace.
        if [leases::LEADER, leases::BACKUP].contains(&name.as_str())
            || [leases::PREFIX, leases::WORKER_CONFIG].iter().any(|prefix| name.starts_with(prefix))
        {
            return Err(Refusal::Reserved(name));
        }
        match (&holder.node, &holder.lease) {
            (_, Some(lease)) if lease.annotations().get(MACHINE) == Some(&self.machine) => Ok(()),
            (None, None) => Ok(()),
            // The Lease still has an owner reference, so its Node was deleted and the name is free.
            (None, Some(lease)) if !lease.owner_references().is_empty() => Ok(()),
            (Some(_), _) if is_strict => Err(Refusal::Kept(name)),
            _ if is_silent => Ok(()),
            _ => Err(Refusal::Living(name)),
        }
    }
}

/// Tracks how long this leader has seen no renewal of a node's Lease. The renewal time in the Lease cannot be used for that,
/// because it comes from another machine's clock.
#[derive(Debug)]
pub struct Silence {
    renewed: Option<Timestamp>,
    long_from: Instant,
}

impl Silence {
    pub fn of(holder: &Holder, last: Option<Silence>, clock: Timestamp, now: Instant) -> Silence {
        let spec = holder.lease.as_ref().and_then(|lease| lease.spec.clone()).unwrap_or_default();
        let renewed = spec.renew_time.map(|time| time.0);
        let duration = NODE_LEASE
            .max(Duration::from_secs(spec.lease_duration_seconds.unwrap_or(0).unsigned_abs().into()));
        let mut conditions =
            holder.node.iter().filter_map(|node| node.status.as_ref()?.conditions.as_ref()).flatten();
        // `Unknown` means that kube-controller-manager has already noticed the node's silence.
        let is_lost = conditions.any(|condition| condition.type_ == "Ready" && condition.status == "Unknown");
        let wait = match last {
            Some(last) if last.renewed == renewed => return last,
            Some(_) => duration + REBOOT,
            None if is_lost && renewed.is_none_or(|renewed| renewed < clock - (duration + REBOOT)) => {
                Duration::ZERO
            }
            None => duration,
        };
        Silence { renewed, long_from: now + wait }
    }

    pub fn is_long(&self, now: Instant) -> bool {
        now >= self.long_from
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use rcgen::{CertificateParams, DnType, KeyPair};
    use serde_json::{from_value, json};

    use super::*;

    fn holder(ready: &str, renewed: i64) -> Holder {
        let metadata = json!({"annotations": {MACHINE: "first"}});
        let renewed = format!("{:.6}", Timestamp::from_second(renewed).unwrap());
        Holder {
            node: from_value(json!({"status": {"conditions": [{"type": "Ready", "status": ready}]}}))
                .unwrap(),
            lease: from_value(json!({"metadata": metadata, "spec": {"renewTime": renewed}})).unwrap(),
        }
    }

    #[test]
    fn a_name_goes_to_another_machine_only_when_it_is_free() {
        let node = holder("True", 0);
        let nobody = Holder::default();
        let [promised, mut deleted] = [(); 2].map(|()| Holder { node: None, ..holder("True", 0) });
        deleted.lease.as_mut().unwrap().owner_references_mut().push(Default::default());
        let living = || Err(Refusal::Living("box".into()));
        for (machine, holder, is_silent, is_strict, expected) in [
            ("second", &nobody, false, true, Ok(())),
            ("first", &node, false, true, Ok(())),
            ("second", &node, false, false, living()),
            ("second", &node, true, false, Ok(())),
            ("second", &node, true, true, Err(Refusal::Kept("box".into()))),
            ("second", &promised, false, false, living()),
            ("second", &promised, true, true, Ok(())),
            ("second", &deleted, false, true, Ok(())),
        ] {
            let claim = Claim { name: "box".into(), machine: machine.into() };
            assert_eq!(claim.decide(holder, is_silent, is_strict), expected, "{machine}, {holder:?}");
        }
        for name in [leases::LEADER, "k0s-ctrl-a", "k0s-worker-config-1.38"] {
            assert!(
                Claim { name: name.into(), machine: String::new() }.decide(&nobody, true, false).is_err()
            );
        }
    }

    #[test]
    fn neither_a_wrong_clock_nor_a_wrong_condition_makes_a_node_silent() {
        let clock = Timestamp::from_second(1000).unwrap();
        let now = Instant::now();
        let seen = |ready, renewed, last| Silence::of(&holder(ready, renewed), last, clock, now);
        assert!(seen("Unknown", 1, None).is_long(now));
        assert!(!seen("True", 1, None).is_long(now) && !seen("Unknown", 999, None).is_long(now));
        assert!(seen("True", 1, Some(seen("True", 1, None))).is_long(now + NODE_LEASE));
        let renewed = seen("True", 2, Some(seen("True", 1, None)));
        assert!(!renewed.is_long(now + NODE_LEASE) && renewed.is_long(now + NODE_LEASE + REBOOT));
    }

    #[test]
    fn only_a_token_that_asks_for_one_node_has_a_claim() {
        let name = |group: &str, organization, common_name, blocks| {
            let mut subject = CertificateParams::default();
            subject.distinguished_name.push(DnType::OrganizationName, organization);
            subject.distinguished_name.push(DnType::CommonName, common_name);
            let pem = subject.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
            let request = ByteString(pem.repeat(blocks).into());
            let groups = Some(vec![group.to_owned()]);
            Claim::of(&CertificateSigningRequestSpec { request, groups, ..Default::default() })
                .map(|claim| claim.name)
        };
        let token = "system:bootstrappers";
        assert_eq!(name(token, "system:nodes", "system:node:box", 1).unwrap(), "box");
        assert_eq!(name("system:nodes", "system:nodes", "system:node:box", 1), None);
        assert_eq!(name(token, "system:masters", "system:node:box", 1), None);
        assert_eq!(name(token, "system:nodes", "system:node:../box", 1), None);
        assert_eq!(name(token, "system:nodes", "system:node:box", 2), None);
    }
}
