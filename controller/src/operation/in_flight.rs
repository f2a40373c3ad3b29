//! Recognises the operations in flight by their records, and says how each one is finished or cancelled. Pure.
//!
//! Invariant: this module needs only records that `+k0s.101` also writes. So it also sees operations that this earlier release has
//! begun without asking the `gate`.

#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use kube::ResourceExt;

use super::gate::{InFlight, Operation, Restarted};
use super::machine_release::MachineRelease;
use super::move_record::Seen;
use super::rollout::{self, Rollout, Stage};
use super::rotation_record::{Phase, RotationRecord};
use super::upgrade_record::{UpgradeRecord, UpgradeState};
use crate::datastore::members::Member;
use crate::kubernetes::controller_list::{ADDRESS, NODE, ON_TRIAL};
use crate::kubernetes::reconcile::leadership::NAMESPACE;
use crate::kubernetes::resources::control_node::ControlNode;
use crate::kubernetes::resources::plan::{self, Plan, TargetState};

/// A controller that is silent for this long during an upgrade trial is considered dead, and no longer blocks other operations.
const TRIAL_SILENT_MAX: Duration = Duration::from_secs(15 * 60);

/// The records that could be read. A record that does not exist has its default value.
#[derive(Default)]
pub struct Records {
    /// The address of this controller.
    pub own: Option<IpAddr>,
    pub own_upgrade: Option<UpgradeRecord>,
    pub rotation: RotationRecord,
    pub moving: Seen,
    /// True if the datastore has the alarm with which an export blocks all writes.
    pub is_fenced: bool,
    pub members: Vec<Member>,
    pub plan: Option<Plan>,
    pub rollout: Rollout,
    pub control_nodes: Vec<ControlNode>,
    pub leases: Vec<Lease>,
    pub now: Timestamp,
}

impl Records {
    pub fn in_flight(&self) -> Vec<InFlight> {
        let plan = self.plan();
        let by_plan = plan.as_ref().and_then(|plan| plan.restarts);
        let by_hand =
            self.own_trial().into_iter().chain(self.other_trials()).filter(|trial| trial.restarts != by_plan);
        let rollback = self.cluster_rollback(plan.as_ref());
        let others = [self.export(), self.moving(), rotation(&self.rotation), rollback, plan];
        others.into_iter().flatten().chain(by_hand).chain(self.join()).collect()
    }

    fn export(&self) -> Option<InFlight> {
        self.is_fenced.then(|| InFlight {
            operation: Operation::Export,
            progress: "the cluster refuses all writes".to_owned(),
            remedy:
                "start upstream's k0s on the exported data, or cancel the export with `k0s etcd alarm disarm`"
                    .to_owned(),
            restarts: None,
        })
    }

    fn moving(&self) -> Option<InFlight> {
        let record = self.moving.record.as_ref().filter(|record| record.state.is_in_flight())?;
        let work = match self.moving.reports.get(&record.leader).and_then(|leader| leader.progress.as_ref()) {
            Some((work, done, total)) if *total > 0 => format!("{work}, {} %", done * 100 / total),
            Some((work, ..)) => work.clone(),
            None => "checking all controllers".to_owned(),
        };
        Some(InFlight {
            operation: Operation::Move,
            progress: format!("the cluster is being moved to {} ({work})", record.to),
            remedy: "wait for the move to finish, or cancel it with `k0s datastore move --cancel`".to_owned(),
            restarts: None,
        })
    }

    fn plan(&self) -> Option<InFlight> {
        let object = self.plan.as_ref()?;
        let status = object.status.clone().unwrap_or_default();
        if status.state.is_final() {
            return None;
        }
        let updates = || status.commands.iter().filter_map(|command| command.k0supdate.as_ref());
        let machines = || updates().flat_map(|targets| targets.controllers.iter().chain(&targets.workers));
        let done = machines().filter(|target| target.state == TargetState::SignalCompleted).count();
        let mut progress =
            format!("the Plan {:?} has upgraded {done} of {} machines", object.spec.id, machines().count());
        let in_turn = updates()
            .flat_map(|targets| &targets.controllers)
            .find(|target| target.state == TargetState::SignalSent);
        progress.extend(in_turn.map(|target| format!(", and is upgrading the controller {}", target.name)));
        let address_of =
            |name: &str| self.control_nodes.iter().find(|node| node.name_any() == name)?.status.address();
        Some(InFlight {
            operation: Operation::Plan,
            progress,
            remedy: format!(
                "wait for the Plan to finish, or cancel it with `k0s kubectl delete plan {}`, which rolls back the upgraded machines",
                plan::NAME
            ),
            restarts: in_turn.map(|target| Restarted { address: address_of(&target.name) }),
        })
    }

    /// Recognises a rollback of the cluster by the ControlNodes alone. The controllers roll back after the workers.
    fn cluster_rollback(&self, plan: Option<&InFlight>) -> Option<InFlight> {
        let has_upgrade = |node: &&ControlNode| {
            // An earlier release does not update the release annotation. So ignore the annotation unless it names the release that the
            // machine runs now.
            let told =
                MachineRelease::of(&node.metadata).0.filter(|told| told.runs == node.status.k0s_version);
            told.is_some_and(|told| self.rollout.covers(&told.upgrade))
        };
        let upgraded =
            Vec::from_iter(self.control_nodes.iter().filter(has_upgrade).map(ResourceExt::name_any));
        let first = upgraded.first()?;
        let names = upgraded.join(", ");
        let progress = match self.rollout.stage {
            Stage::RollingBack => format!("these controllers have yet to roll back: {names}"),
            Stage::Running if plan.is_none() => {
                format!("the Plan has ended halfway, and these controllers may roll back: {names}")
            }
            Stage::Running | Stage::Ended => return None,
        };
        Some(InFlight {
            operation: Operation::ClusterRollback,
            progress,
            remedy: format!(
                "wait for the rollback to finish, remove a controller that is gone with `k0s kubectl delete controlnode {first}`, or \
                 cancel the rollback with `k0s kubectl delete configmap -n {} {}`",
                rollout::SYSTEM,
                rollout::NAME
            ),
            restarts: None,
        })
    }

    fn own_trial(&self) -> Option<InFlight> {
        let record = self.own_upgrade.as_ref().filter(|record| record.state == UpgradeState::Trial)?;
        Some(InFlight {
            operation: Operation::Upgrade,
            progress: format!("this controller is trying the new release {}", record.to),
            remedy: "wait for the end of the trial, or cancel the upgrade with `k0s upgrade --rollback`"
                .to_owned(),
            restarts: Some(Restarted { address: self.own }),
        })
    }

    /// Returns the upgrade trials that run on other controllers. Leases without a holder count too, because a controller gives up
    /// its lease while it restarts.
    fn other_trials(&self) -> impl Iterator<Item = InFlight> {
        self.leases.iter().filter_map(|lease| {
            lease.annotations().get(ON_TRIAL).filter(|value| *value == "true")?;
            let address = lease.annotations().get(ADDRESS).and_then(|address| address.parse().ok());
            if address == self.own
                || last_sign_of_life(lease).is_none_or(|time| time + TRIAL_SILENT_MAX < self.now)
            {
                return None;
            }
            let name = lease.name_any();
            Some(InFlight {
                operation: Operation::Upgrade,
                progress: format!(
                    "the controller {} is testing a new release in an upgrade",
                    lease.annotations().get(NODE).unwrap_or(&name)
                ),
                remedy: format!(
                    "wait for the end of the trial, or cancel it on that controller with `k0s upgrade --rollback`. If that machine is \
                     gone, run `k0s kubectl delete lease -n {NAMESPACE} {name}`"
                ),
                restarts: Some(Restarted { address }),
            })
        })
    }

    fn join(&self) -> Option<InFlight> {
        let url = self.members.iter().find(|member| member.is_learner)?.peer_urls.first()?;
        let host = url.split_once("://")?.1.rsplit_once(':')?.0.trim_matches(['[', ']']);
        Some(InFlight {
            operation: Operation::Join,
            progress: format!("the member at {host} has not caught up yet"),
            remedy: format!(
                "wait for the new member to catch up, or cancel the join with `k0s etcd leave --peer-address {host}`"
            ),
            restarts: None,
        })
    }
}

pub fn rotation(record: &RotationRecord) -> Option<InFlight> {
    let remedy = match record.phase {
        Phase::Done => return None,
        Phase::Trust => {
            "follow the rotation with `k0s certificate status`, or cancel it with `k0s certificate cancel`"
        }
        Phase::Issue | Phase::Renew if record.keys.is_empty() => {
            "the rotation finishes by itself, and `k0s certificate rotate` waits until it has finished"
        }
        Phase::Issue | Phase::Renew => {
            "when `k0s certificate status` shows the phase Waiting, finish the rotation with `k0s certificate drop-old`"
        }
        Phase::Waiting => "finish it with `k0s certificate drop-old`",
        Phase::Drop => {
            "the rotation finishes by itself, and `k0s certificate drop-old` waits until it has finished"
        }
    };
    let activity = if record.activity.is_empty() { record.phase.meaning() } else { &record.activity };
    Some(InFlight {
        operation: Operation::Rotation,
        progress: format!("it is in the phase {:?} ({activity})", record.phase),
        remedy: remedy.to_owned(),
        restarts: None,
    })
}

/// The time of the last renewal or, for a lease that was given up, of the last write.
fn last_sign_of_life(lease: &Lease) -> Option<Timestamp> {
    let renewed = lease.spec.as_ref().and_then(|spec| Some(spec.renew_time.as_ref()?.0));
    renewed.or_else(|| lease.managed_fields().iter().filter_map(|entry| Some(entry.time.as_ref()?.0)).max())
}
