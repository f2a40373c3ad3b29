//! Rolls the cluster back when a Plan has failed or was deleted half way: the workers first, then one controller at a time.
//!
//! Every controller runs this part, because the leader may by then run a release that cannot roll back a cluster. All controllers
//! reach the same decisions. A controller never orders another controller to roll back, except a witness. It gives the order to
//! itself or to a witness only when the other controllers are healthy. No node is drained, so pods keep running.

use std::time::Duration;

use kube::Api;
use serde_json::json;
use tokio::time::Instant;

use crate::config::release::Release;
use crate::kubernetes::reconcile::{Decision, Failure, Memory, Part, Subject, Watches, api, named};
use crate::kubernetes::resources::plan::{self as resource, State};
use crate::operation::machine_release::ROLLBACK_ORDER;
use crate::operation::rollout::{self, Rollout, Stage};
use crate::operation::turns::{self, Rank};
use crate::upgrade::autopilot::{checks, drain, events, rights};
use crate::upgrade::context::Context;
use crate::upgrade::fleet::{self, Fleet, Id, Member};
use crate::upgrade::plan::{KEEP, Plan};
use crate::upgrade::signal::Role;

const SUBJECT: &str = "upgrade of the cluster";
/// Time to wait for a deleted Plan to be created again. Under upstream's k0s, every change of a Plan requires deleting it first.
const REPLACED_WITHIN: Duration = Duration::from_secs(20);
/// Time after which the controllers no longer wait for workers that cannot roll back.
const WORKERS_BACK_WITHIN: Duration = Duration::from_secs(300);
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The maximum number of machines that are ordered to roll back in one round.
const ORDERS_MAX: usize = 5;

pub struct ClusterRollback {
    cx: Context,
    plans: Api<resource::Plan>,
    seen: Memory<Option<(Progress, Instant)>>,
}

/// The progress of a rollback: whether the Plan exists, the stage, and the number of machines to roll back.
type Progress = (bool, Stage, usize);

pub struct Facts {
    object: Option<resource::Plan>,
    rollout: Rollout,
    fleet: Fleet,
    /// Name of this controller.
    own: String,
    /// The time since the rollback last made progress.
    waited: Duration,
}

#[derive(Debug)]
pub enum Step {
    /// Writes the rollout (the record of the last upgrade). If it is too late for a rollback, writes the stage `Ended` instead.
    Record(Box<Rollout>),
    /// Orders the machine to roll back the upgrade with this id.
    Order(Id, String),
    /// Uncordons the nodes that the rollout (the record of the last upgrade) lists, and removes them from that list.
    Uncordon(Box<Rollout>),
}

impl ClusterRollback {
    pub fn new(cx: Context, watches: &mut Watches) -> ClusterRollback {
        let plans = cx.define(watches);
        watches.changes(cx.all::<kube::api::PartialObjectMeta<resource::Plan>>(), named(resource::NAME));
        watches.changes(Rollout::api(&cx.client), named(rollout::NAME));
        watches.value(&cx.fleet);
        ClusterRollback { cx, plans, seen: Memory::default() }
    }

    async fn uncordon(&self, mut rollout: Rollout) -> Result<(), Failure> {
        for node in std::mem::take(&mut rollout.to_uncordon) {
            drain::uncordon(&self.cx.client, &node).await?;
        }
        Ok(rollout.write(&self.cx.client).await?)
    }

    async fn record(&self, mut rollout: Rollout) -> Result<(), Failure> {
        let cx = &self.cx;
        let fleet = Fleet::read(&self.cx.client).await?;
        if rollout.stage == Stage::RollingBack
            && let Some(reason) = fleet.point_of_no_return(&cx.client, &rollout).await?
        {
            (rollout.stage, rollout.reason) = (Stage::Ended, reason);
        }
        rollout.write(&cx.client).await?;
        let upgraded = fleet::named(fleet.upgraded(&rollout).iter().map(|(id, _)| &id.1));
        let (reason, what) = if rollout.stage == Stage::RollingBack {
            ("GoingBack", "is being rolled back")
        } else {
            ("Kept", "stays")
        };
        if !upgraded.is_empty() && !rollout.reason.is_empty() {
            let message = format!("the new release {what} on {upgraded}, because {}", rollout.reason);
            tracing::warn!("{message}");
            let object = self
                .plans
                .get_opt(resource::NAME)
                .await?
                .unwrap_or(resource::Plan::new(resource::NAME, Default::default()));
            events::tell(cx, &object, vec![events::warning(reason, message)]).await;
        }
        Ok(())
    }
}

/// Returns the rollout (the record of the last upgrade) in its next stage, if the stage must change. This is called only after
/// the leader has closed the upgrade requests (signals) of all machines.
fn next_stage(Facts { object, rollout, fleet, waited, .. }: &Facts) -> Option<Rollout> {
    let is_running = rollout.stage == Stage::Running;
    let ended = |rollout, reason: String| Rollout { stage: Stage::Ended, reason, ..rollout };
    let rolled_back = |rollout: Rollout, reason| match rollout.keeps {
        true => ended(rollout, format!("the Plan has the annotation {KEEP}")),
        false => Rollout { stage: Stage::RollingBack, reason, ..rollout },
    };
    let Some(object) = object else {
        let mut targets =
            fleet.0.iter().filter(|(id, member)| rollout.machines.contains(&id.1) && !member.is_off);
        let is_done = targets.all(|(_, member)| member.release() == Release::parse(&rollout.to));
        return (is_running && *waited >= REPLACED_WITHIN).then(|| match is_done {
            true => {
                ended(rollout.clone(), "every machine had this release when the Plan was deleted".to_owned())
            }
            false => rolled_back(rollout.clone(), "the Plan was deleted".to_owned()),
        });
    };
    // A Plan from before a restore counts as failed, but that does not mean that any machine has failed.
    if resource::is_history(object) {
        return is_running.then(|| ended(rollout.clone(), String::new()));
    }
    let plan = Plan::of(object);
    let status = plan.status_in(object)?;
    let own = Rollout { keeps: plan.keeps, ..rollout.continued_by(&plan.attempt, plan.upgrade()) };
    // A leader that runs `+k0s.100` writes no rollout record, so machines may have been upgraded without such a record.
    let is_unrecorded =
        rollout.attempt != plan.attempt && !plan.is_reopened && !fleet.upgraded(&own).is_empty();
    match status.failure() {
        Some(failure) => {
            (is_running || is_unrecorded).then(|| rolled_back(own, format!("the Plan {} {failure}", plan.id)))
        }
        None => {
            (is_running && status.state == State::Completed).then(|| ended(rollout.clone(), String::new()))
        }
    }
}

/// Chooses the machine that this controller orders to roll back now: either itself or a witness. A witness needs such an order
/// because it does not run this code. It comes first, because controllers that are back on the previous release might not give
/// it the order.
fn controller_in_turn<'a>(controllers: Vec<(&'a Id, &'a Member)>, own: &str) -> Option<(&'a Id, &'a Member)> {
    let described = controllers.into_iter().map(|(id, member)| turns::Controller {
        name: (id, member),
        progress: if member.has_rollback_order {
            turns::Progress::Restarting
        } else {
            turns::Progress::Waiting
        },
        rank: if member.is_witness { Rank::Ordinary } else { Rank::Last },
        fault: None,
    });
    turns::next(described).holder().filter(|(id, member)| id.1 == own || member.is_witness)
}

impl Part for ClusterRollback {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let own = self.cx.settings.control_node();
        let fleet = self.cx.fleet()?;
        if fleet.0.values().any(|member| member.has_open_signal) {
            // A machine still has an open upgrade request (signal). The Plan changes often and may be large, so do not read the Plan
            // until the leader has closed the last request.
            *self.seen.get() = None;
            return Ok(Facts {
                object: None,
                rollout: Rollout::default(),
                fleet,
                own,
                waited: Duration::ZERO,
            });
        }
        // Read the rollout (the record of the last upgrade) before the Plan, so that the Plan is never the older of the two.
        let rollout = Rollout::read(&self.cx.client).await?;
        let object = self.plans.get_opt(resource::NAME).await?;
        let fleet = self.cx.fleet()?;
        let mut seen = self.seen.get();
        let now = (object.is_some(), rollout.stage, fleet.to_roll_back(&rollout).len());
        seen.take_if(|(last, _)| *last != now || fleet.0.values().any(|member| member.has_open_signal));
        let waited = seen.get_or_insert((now, Instant::now())).1.elapsed();
        Ok(Facts { object, rollout, fleet, own, waited })
    }

    fn decide(facts: Facts, decision: &mut Decision<Step>) {
        let subject = Subject::warning(SUBJECT);
        let to_roll_back = facts.fleet.to_roll_back(&facts.rollout);
        let is_deleted = facts.object.is_none() && facts.rollout.stage == Stage::Running;
        decision.again_after = (is_deleted || !to_roll_back.is_empty()).then_some(LOOK_EVERY);
        if facts.fleet.0.values().any(|member| member.has_open_signal) {
            return;
        }
        if !facts.rollout.to_uncordon.is_empty() {
            decision.step(subject, Step::Uncordon(Box::new(facts.rollout)));
            return;
        }
        if let Some(next) = next_stage(&facts) {
            decision.step(subject, Step::Record(Box::new(next)));
            return;
        }
        if !to_roll_back.is_empty() {
            let names = fleet::named(to_roll_back.iter().map(|(id, _)| &id.1));
            let remedy = "run `k0s status` on one of these machines to see what its rollback is waiting for";
            decision.problem(
                subject.clone().remedy(remedy),
                format!("the upgrade is being rolled back on {names}"),
            );
        }
        let (controllers, mut due): (Vec<_>, Vec<_>) =
            to_roll_back.into_iter().partition(|(id, _)| id.0 == Role::Controller);
        if due.is_empty() || facts.waited > WORKERS_BACK_WITHIN {
            due.extend(controller_in_turn(controllers, &facts.own));
        }
        // Order powered-off workers to roll back now. By the time they are powered on, there may be no controller that can give the order.
        let rolled_back =
            facts.fleet.0.iter().filter(|(_, member)| facts.rollout.rolls_back(&member.standing.upgrade));
        due.extend(rolled_back.filter(|(_, member)| member.is_off));
        for (id, member) in due.into_iter().filter(|(_, member)| !member.has_rollback_order).take(ORDERS_MAX)
        {
            decision.step(
                subject.clone().key(format!("{id:?}")),
                Step::Order(id.clone(), member.standing.upgrade.clone()),
            );
        }
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        let (cx, ((role, name), upgrade)) = match step {
            Step::Record(rollout) => return self.record(Rollout::clone(rollout)).await,
            Step::Uncordon(rollout) => return self.uncordon(Rollout::clone(rollout)).await,
            Step::Order(id, upgrade) => (&self.cx, (id, upgrade)),
        };
        if *role == Role::Worker {
            rights::grant(&cx.client).await?;
        } else {
            let others: Vec<_> = cx
                .fleet()?
                .of_role(*role)
                .map(|(other, _)| other.clone())
                .filter(|other| other != name)
                .collect();
            if let Some(reason) = checks::obstacle_to_turn(cx, name, &others).await? {
                return Err(Failure::Transient(format!(
                    "the controller {name} cannot roll back while {reason}"
                )));
            }
        }
        api::merge(
            &role.objects(&cx.client),
            name,
            json!({"metadata": {"annotations": {ROLLBACK_ORDER: upgrade}}}),
        )
        .await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::machine_release::MachineRelease;

    /// The facts as the controller `c1` sees them after the Plan was deleted.
    fn facts(stage: Stage, upgraded: &[&str]) -> Facts {
        let machines = ["c0", "c1", "w"].map(str::to_owned);
        let member = |name: &String| {
            let [runs, upgrade] =
                if upgraded.contains(&name.as_str()) { ["1.2.4", "plan a 1"] } else { ["1.2.3", ""] }
                    .map(str::to_owned);
            let role = if name == "w" { Role::Worker } else { Role::Controller };
            (
                (role, name.clone()),
                Member {
                    standing: MachineRelease { runs, upgrade, ..MachineRelease::default() },
                    ..Member::default()
                },
            )
        };
        let fleet = Fleet(machines.iter().map(member).collect());
        let rollout = Rollout {
            stage,
            upgrades: vec!["plan a ".to_owned()],
            to: "1.2.4".to_owned(),
            machines: machines.into(),
            ..Rollout::default()
        };
        Facts { object: None, rollout, fleet, own: "c1".to_owned(), waited: REPLACED_WITHIN }
    }

    #[test]
    fn half_an_upgrade_rolls_back_with_the_workers_first_and_the_controllers_in_turn() {
        for (stage, upgraded, expected) in [
            (Stage::Running, &["c0"][..], &["stage: RollingBack"][..]),
            (Stage::Running, &["c0", "c1", "w"], &["stage: Ended"]),
            (Stage::Ended, &["c1"], &[]),
            (Stage::RollingBack, &["c1", "w"], &["Order((Worker", "on c1, w"]),
            (Stage::RollingBack, &["c0", "c1"], &["on c0, c1"]),
            (Stage::RollingBack, &["c1"], &["Order((Controller", "on c1"]),
            (Stage::RollingBack, &[], &[]),
        ] {
            Decision::of::<ClusterRollback>(facts(stage, upgraded)).assert(expected);
        }
        Decision::of::<ClusterRollback>(Facts { waited: Duration::ZERO, ..facts(Stage::Running, &["c0"]) })
            .assert(&[]);
        let mut kept = facts(Stage::Running, &["c0"]);
        kept.rollout.keeps = true;
        Decision::of::<ClusterRollback>(kept).assert(&["stage: Ended"]);
    }

    #[test]
    fn a_plan_that_a_restore_has_ended_rolls_nothing_back() {
        let mut object = resource::Plan::new(resource::NAME, Default::default());
        let failed = resource::Progress { state: State::ApplyFailed, ..Default::default() };
        object.status = Some(resource::Status { state: State::ApplyFailed, commands: vec![failed] });
        let with =
            |object: &resource::Plan| Facts { object: Some(object.clone()), ..facts(Stage::Running, &["w"]) };
        Decision::of::<ClusterRollback>(with(&object)).assert(&["stage: RollingBack"]);
        let mark = (resource::HISTORY.to_owned(), resource::edition(&object.metadata));
        object.metadata.annotations = Some([mark].into());
        Decision::of::<ClusterRollback>(with(&object)).assert(&["stage: Ended"]);
        object.metadata.generation = Some(2);
        Decision::of::<ClusterRollback>(with(&object)).assert(&["stage: RollingBack"]);

        let mut restored = facts(Stage::Ended, &["w"]);
        restored.rollout.to_uncordon.push("c0".to_owned());
        Decision::of::<ClusterRollback>(restored).assert(&["Uncordon("]);
    }

    #[test]
    fn a_witness_gets_its_order_from_the_controllers_before_they_roll_back() {
        let mut facts = facts(Stage::RollingBack, &["c1"]);
        let controller = facts.fleet.0[&(Role::Controller, "c1".to_owned())].clone();
        facts
            .fleet
            .0
            .insert((Role::Controller, "witness".to_owned()), Member { is_witness: true, ..controller });
        Decision::of::<ClusterRollback>(facts).assert(&["Order((Controller, \"witness\")", "on c1, witness"]);
    }
}
