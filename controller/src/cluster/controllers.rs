//! The controllers that run: each renews a lease of its own, and counts those of all.
//!
//! The number decides how many konnectivity servers an agent connects to. Invariant: once two controllers have run side by side, their
//! leases record that, so that the settings of nodes do not change when one of them stops.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::context::Context;
use super::desired::Census;
use super::leases::{self, ADDRESS, NODE, ON_TRIAL, SEVERAL};
use super::{helm, objects};
use crate::reconcile::leadership::{LEASE, NAMESPACE, RENEW_EVERY, Sighting};
use crate::reconcile::{Decision, Describe, Failure, Memory, Part, Subject, Watches, api, named};
use crate::upgrade::Record;

const SUBJECT: &str = "lease of this controller";

pub struct Controllers {
    cx: Context,
    leases: Api<Lease>,
    others: Memory<BTreeMap<String, Sighting>>,
}

pub struct Facts {
    census: Census,
    published: Option<Census>,
    are_elections_spared: bool,
}

#[derive(Debug)]
pub enum Step {
    Publish(Census),
    Renew(Census),
}

impl Controllers {
    pub fn new(cx: Context, watches: &mut Watches) -> Controllers {
        let (leases, elections) = (cx.within::<Lease>(NAMESPACE), cx.settings.elections.clone());
        watches.on(stream::once(async move { elections.resumed().await }));
        // Not its renewals, each of which would cause the next.
        watches.cache(leases.clone(), named(&cx.own_lease()), |lease| lease.annotations().get(NODE).cloned());
        Controllers { cx, leases, others: Memory::default() }
    }

    fn lease(&self, census: Census) -> Value {
        let (machine, charts) = (self.cx.machine(), helm::summary(&self.cx.own.spec.extensions.helm));
        let mut annotations = BTreeMap::from([(NODE, machine.node), (helm::ANNOTATION, charts)]);
        annotations.insert(ON_TRIAL, Record::is_on_trial(&self.cx.settings.paths).to_string());
        annotations.extend(machine.address.map(|address| (ADDRESS, address.to_string())));
        annotations.extend(census.has_had_several.then(|| (SEVERAL, "true".to_owned())));
        json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": self.cx.own_lease(), "labels": objects::common_labels("controller"), "annotations": annotations},
            "spec": {
                "holderIdentity": self.cx.identity(),
                "leaseDurationSeconds": LEASE.as_secs(),
                "renewTime": format!("{:.6}", Timestamp::now()),
            },
        })
    }
}

impl Part for Controllers {
    type Facts = Facts;
    type Step = Step;
    const WITHIN: Duration = RENEW_EVERY;

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let all = leases::list(&self.leases).await.describe("cannot renew it")?;
        Ok(Facts {
            census: leases::count(
                &all,
                &self.cx.own_lease(),
                &mut self.others.get(),
                (Timestamp::now(), Instant::now()),
            ),
            published: self.cx.desired.borrow().census,
            are_elections_spared: self.cx.settings.elections.are_spared(),
        })
    }

    fn decide(Facts { census, published, are_elections_spared }: Facts, decision: &mut Decision<Step>) {
        if published != Some(census) {
            decision.step(Subject::warning("number of controllers"), Step::Publish(census));
        }
        decision.step(Subject::warning(SUBJECT), Step::Renew(census));
        decision.again_after = (!are_elections_spared || census.running > 1).then_some(RENEW_EVERY);
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        match *step {
            Step::Publish(census) => {
                self.cx.desired.send_if_modified(|desired| desired.take(census));
                tracing::info!("{} controllers are running", census.running);
                Ok(())
            }
            Step::Renew(census) => {
                api::apply(&self.leases, &self.lease(census)).await.map(drop).describe("cannot renew it")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_controller_that_is_spared_its_elections_stops_renewing() {
        let census = |running| Census { running, has_had_several: false };
        for (running, are_elections_spared, expected, goes_on) in [
            (1, true, &["Renew"][..], false),
            (1, false, &["Renew"], true),
            (2, true, &["Publish", "Renew"], true),
        ] {
            let decision = Decision::of::<Controllers>(Facts {
                census: census(running),
                published: Some(census(1)),
                are_elections_spared,
            });
            decision.assert(expected);
            assert_eq!(decision.again_after.is_some(), goes_on);
        }
    }
}
