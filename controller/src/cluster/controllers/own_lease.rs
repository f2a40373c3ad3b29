//! Counts the running controllers: each controller renews a lease of its own, and counts the leases of all.
//!
//! The count decides how many konnectivity servers an agent connects to. Invariant: once two controllers have run at the same
//! time, their leases record that fact, so that the nodes' settings do not change when one controller stops.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use tokio::time::Instant;
use worker::status::report::{self, Report};

use crate::cluster::context::Context;
use crate::cluster::desired::Census;
use crate::cluster::leases::{self, ADDRESS, NODE, ON_TRIAL, SEVERAL};
use crate::cluster::{helm, objects};
use crate::health::monitoring::Activity;
use crate::kubernetes::controller_list::{Controller, NAMES, SETTINGS, WITNESS};
use crate::kubernetes::reconcile::leadership::{LEASE, NAMESPACE, RENEW_EVERY, Sighting};
use crate::kubernetes::reconcile::{Decision, Describe, Failure, Memory, Part, Subject, Watches, all, api};
use crate::operation::upgrade_record::UpgradeRecord;
use crate::virtual_address::SEVERAL_HOLDERS;

const SUBJECT: &str = "lease of this controller";
/// Renewal interval while a new release is being tested (on trial). It is short because other operations wait until the lease
/// shows that the trial has ended.
const TRIAL_RENEWED_EVERY: Duration = Duration::from_secs(1);

pub struct Controllers {
    cx: Context,
    leases: Api<Lease>,
    others: Memory<BTreeMap<String, Sighting>>,
    /// The other leases that claim a virtual IP of this controller. Each has the resource version at which its claim was first seen.
    rivals: Memory<BTreeMap<String, Option<String>>>,
}

pub struct Facts {
    /// Name of this controller's lease.
    name: String,
    census: Census,
    published: Option<Census>,
    are_elections_spared: bool,
    is_on_trial: bool,
    /// A virtual IP that this controller holds, and the name of another machine that also holds it.
    rival: Option<(String, String)>,
    /// The other controllers that do not run. It is empty with raft, because the datastore's monitor reports its members.
    down: Vec<Controller>,
}

#[derive(Debug)]
pub enum Step {
    Publish(Census),
    Renew(String, Census),
    Announce,
}

impl Controllers {
    pub fn new(cx: Context, watches: &mut Watches) -> Controllers {
        let leases = cx.within::<Lease>(NAMESPACE);
        let elections = cx.elections.clone();
        watches.on(stream::once(async move { elections.resumed().await }));
        // Leave the renewal time out of the cache, or each renewal would trigger the next one.
        watches.cache(leases.clone(), all().labels(leases::LABELS), |lease| {
            Some((leases::key(&lease), Controller::of(&lease)?))
        });
        Controllers { cx, leases, others: Memory::default(), rivals: Memory::default() }
    }

    /// Finds another controller that holds one of our virtual IPs. Its lease counts only after a renewal that still names the address,
    /// because the previous holder may have lost the address or crashed since it wrote the lease.
    fn rival(&self, all: &[Lease]) -> Option<(String, String)> {
        let own = self.cx.activity.holders.own();
        let others = self.others.get();
        let mut rivals = self.rivals.get();
        let mut earlier = std::mem::take(&mut *rivals);
        let mut found = None;
        let runs = |lease: &&Lease| {
            others
                .get(&leases::key(lease))
                .is_some_and(|seen| seen.is_held() && Instant::now() < seen.expires())
        };
        for lease in all.iter().filter(runs) {
            let holds = Report::in_object(&json!(lease)).unwrap_or_default().holds;
            let Some(address) = holds.into_iter().find(|address| own.contains(address)) else { continue };
            let first = earlier.remove(&lease.name_any()).unwrap_or(lease.resource_version());
            if first != lease.resource_version() {
                found = Controller::of(lease).map(|machine| (address, machine.node));
            }
            rivals.insert(lease.name_any(), first);
        }
        found
    }

    fn lease(&self, name: &str, census: Census) -> Value {
        let machine = self.cx.listed();
        let charts = helm::summary(&self.cx.own.spec.extensions.helm);
        let mut annotations =
            BTreeMap::from([(leases::KEY, self.cx.key()), (NODE, machine.node), (helm::ANNOTATION, charts)]);
        annotations.insert(ON_TRIAL, UpgradeRecord::is_on_trial(&self.cx.settings.paths).to_string());
        let Activity { holders, components, .. } = &self.cx.activity;
        let report =
            Report::of(report::all_problems(components.iter().flat_map(|board| board.snapshot()).collect()));
        annotations.insert(report::ANNOTATION, Report { holds: holders.own(), ..report }.to_annotation());
        annotations.extend(machine.address.map(|address| (ADDRESS, address.to_string())));
        annotations.insert(NAMES, json!(machine.names).to_string());
        annotations.extend(machine.settings.map(|settings| (SETTINGS, json!(settings).to_string())));
        annotations.extend(census.has_had_several.then(|| (SEVERAL, "true".to_owned())));
        json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": name, "labels": objects::common_labels(if self.cx.settings.is_witness { WITNESS } else { "controller" }), "annotations": annotations},
            "spec": {
                "holderIdentity": self.cx.identity(),
                "leaseDurationSeconds": LEASE.as_secs(),
                "renewTime": format!("{:.6}", Timestamp::now()),
            },
        })
    }
}

/// Returns the controllers that have stopped, or whose leases have expired. `others` has the last observation of every lease
/// except this controller's own.
fn not_running(all: &[Lease], others: &BTreeMap<String, Sighting>, now: Instant) -> Vec<Controller> {
    let runs = |lease: &&Lease| {
        others.get(&leases::key(lease)).is_none_or(|seen| seen.is_held() && now < seen.expires())
    };
    // A machine whose address has changed has several leases.
    let running = Vec::from_iter(all.iter().filter(runs).filter_map(Controller::of).map(|found| found.node));
    all.iter().filter_map(Controller::of).filter(|found| !running.contains(&found.node)).collect()
}

impl Part for Controllers {
    type Facts = Facts;
    type Step = Step;
    const WITHIN: Duration = RENEW_EVERY;

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let is_on_trial = UpgradeRecord::is_on_trial(&self.cx.settings.paths);
        if self.cx.settings.is_witness {
            // Nothing on a witness depends on the number of controllers.
            let census = Census::default();
            let all = leases::with_witnesses(&self.leases).await.describe("cannot renew it")?;
            return Ok(Facts {
                name: leases::name(&all, &self.cx.key(), &self.cx.settings.host_name),
                census,
                published: Some(census),
                are_elections_spared: false,
                is_on_trial,
                rival: None,
                down: Vec::new(),
            });
        }
        let mut all = leases::list(&self.leases).await.describe("cannot renew it")?;
        let name = leases::name(&all, &self.cx.key(), &self.cx.settings.host_name);
        // A lease that this controller is about to take over must not be counted as another controller.
        for lease in all.iter_mut().filter(|lease| lease.name_any() == name) {
            lease.annotations_mut().insert(leases::KEY.to_owned(), self.cx.key());
        }
        let census =
            leases::count(&all, &self.cx.key(), &mut self.others.get(), (Timestamp::now(), Instant::now()));
        let down = match self.cx.members() {
            Some(_) => Vec::new(),
            None => not_running(&all, &self.others.get(), Instant::now()),
        };
        Ok(Facts {
            name,
            down,
            census,
            rival: self.rival(&all),
            published: self.cx.desired.borrow().census,
            are_elections_spared: self.cx.elections.are_spared(),
            is_on_trial,
        })
    }

    fn decide(
        Facts { name, census, published, are_elections_spared, is_on_trial, rival, down }: Facts,
        decision: &mut Decision<Step>,
    ) {
        if let Some((address, other)) = rival {
            let subject = Subject::error(format!("virtual address {address}")).remedy(SEVERAL_HOLDERS);
            decision.problem(
                subject,
                format!(
                    "{other} also holds this address: the two controllers do not receive each other's VRRP packets"
                ),
            );
        }
        for Controller { node, lease, .. } in down {
            let remedy = format!(
                "start k0s on that controller; if the controller is gone for good, run `k0s kubectl -n {NAMESPACE} delete lease {lease}`"
            );
            decision.problem(
                Subject::warning("other controllers").key(lease).remedy(remedy),
                format!("{node} does not run"),
            );
        }
        if published != Some(census) {
            decision.step(Subject::warning("number of controllers"), Step::Publish(census));
        }
        decision.step(Subject::warning(SUBJECT), Step::Renew(name, census));
        if are_elections_spared {
            decision.step(Subject::warning("leases of the components"), Step::Announce);
        }
        let pause = if is_on_trial { TRIAL_RENEWED_EVERY } else { RENEW_EVERY };
        decision.again_after = (!are_elections_spared || census.running > 1).then_some(pause);
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        match *step {
            Step::Announce => super::sole_leader::announce(&self.cx).await.describe("cannot create them"),
            Step::Publish(census) => {
                self.cx.desired.send_if_modified(|desired| desired.take(census));
                match census.running {
                    1 => tracing::info!("1 controller is running"),
                    running => tracing::info!("{running} controllers are running"),
                }
                Ok(())
            }
            Step::Renew(ref name, census) => api::apply(&self.leases, &self.lease(name, census))
                .await
                .map(drop)
                .describe("cannot renew it"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_that_have_stopped_or_crashed_are_shown() {
        let clock = Timestamp::from_second(1_800_000_000).unwrap();
        let lease = |(name, node, holder, age): (&str, &str, &str, u64)| {
            let renewed = format!("{:.6}", clock - Duration::from_secs(age));
            serde_json::from_value::<Lease>(json!({
                "metadata": {"name": format!("k0s-ctrl-{name}"), "annotations": {NODE: node}},
                "spec": {"holderIdentity": holder, "leaseDurationSeconds": 60, "renewTime": renewed},
            }))
            .unwrap()
        };
        let all = [
            ("own", "own", "own", 900),
            ("well", "well", "well", 5),
            ("well-before", "well", "well", 900),
            ("crashed", "crashed", "crashed", 61),
            ("stopped", "stopped", "", 5),
        ]
        .map(lease);
        let now = Instant::now();
        let mut others = BTreeMap::new();
        let census = leases::count(&all, &leases::key(&all[0]), &mut others, (clock, now));
        let decision = Decision::of::<Controllers>(Facts {
            is_on_trial: false,
            name: String::new(),
            rival: None,
            down: not_running(&all, &others, now),
            census,
            published: Some(census),
            are_elections_spared: false,
        });
        decision.assert(&["Renew", "crashed does not run", "stopped does not run"]);
    }

    #[test]
    fn only_a_controller_that_is_spared_its_elections_stops_renewing() {
        let census = |running| Census { running, ..Census::default() };
        for (running, are_elections_spared, expected, goes_on) in [
            (1, true, &["Renew", "Announce"][..], false),
            (1, false, &["Renew"], true),
            (2, true, &["Publish", "Renew", "Announce"], true),
        ] {
            let decision = Decision::of::<Controllers>(Facts {
                is_on_trial: false,
                name: String::new(),
                rival: None,
                down: Vec::new(),
                census: census(running),
                published: Some(census(1)),
                are_elections_spared,
            });
            decision.assert(expected);
            assert_eq!(decision.again_after.is_some(), goes_on);
        }
    }
}
