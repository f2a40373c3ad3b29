//! Reports this machine's release and its previous release to the cluster, and rolls the machine back when the cluster does.
//!
//! Invariant: a rollback order on the machine's object only triggers a check. The machine rolls back only if the cluster's rollout
//! (the ConfigMap `k0s-upgrade`) names the same upgrade as the machine's own record. An account that may only change Nodes cannot
//! write the rollout.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use serde_json::json;
use worker::host::causes::with_causes;
use worker::host::paths::Paths;

use crate::config::release;
use crate::kubernetes::reconcile::{
    Cache, Connect, Decision, Describe, Failure, Part, Subject, Watches, api, named,
};
use crate::operation::machine_release::{MachineRelease, RELEASE, ROLLBACK_ORDER};
use crate::operation::rollout::Rollout;
use crate::operation::upgrade_record::{UpgradeRecord, UpgradeState};
use crate::upgrade::rollback::machine;
use crate::upgrade::signal::Role;
use crate::upgrade::{Installed, guard};

const SUBJECT: &str = "release of this machine";
const TRIAL_CHECKED_EVERY: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(120));

impl MachineRelease {
    /// The release to report. `None` during a trial, because `+k0s.100` would not correct the annotation if the trial failed.
    fn own(paths: &Paths) -> Option<MachineRelease> {
        let runs = release::K0S.to_owned();
        match UpgradeRecord::read(paths).ok().flatten() {
            Some(UpgradeRecord { state: UpgradeState::Trial, .. }) => None,
            Some(UpgradeRecord { state: UpgradeState::Installed, id, from, to, installed, .. })
                if (to == runs || guard::is_guarded())
                    && Installed(installed.clone()).previous().is_file() =>
            {
                Some(MachineRelease { runs, upgrade: id, previous: from })
            }
            _ => Some(MachineRelease { runs, ..MachineRelease::default() }),
        }
    }
}

pub struct Machine {
    pub role: Role,
    pub name: String,
    pub paths: Paths,
    pub connect: Connect,
}

pub struct OwnRelease {
    machine: Machine,
    told: Cache<(Option<MachineRelease>, bool)>,
}

#[derive(Debug)]
pub enum Step {
    Tell(MachineRelease),
    RollBack(MachineRelease),
}

impl OwnRelease {
    pub fn new(machine: Machine, watches: &mut Watches) -> OwnRelease {
        let role = machine.role;
        let connect = Arc::clone(&machine.connect);
        let told = watches.reconnecting(
            connect,
            move |client| role.objects(&client),
            named(&machine.name),
            |object| Some(MachineRelease::of(&object.metadata)),
        );
        OwnRelease { machine, told }
    }
}

impl Part for OwnRelease {
    /// Three facts: the machine's actual release, the release on its Node or ControlNode, and whether that object has a rollback order.
    type Facts = (Option<MachineRelease>, (Option<MachineRelease>, bool));
    type Step = Step;
    const WITHIN: Duration = Duration::from_secs(900);

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Self::Facts, Failure> {
        Ok((MachineRelease::own(&self.machine.paths), self.told.only()?.ok_or(Failure::Unknown)?))
    }

    fn decide((own, (told, has_rollback_order)): Self::Facts, decision: &mut Decision<Step>) {
        match own {
            None => decision.again_after = Some(TRIAL_CHECKED_EVERY),
            Some(own) if told.as_ref() != Some(&own) => {
                _ = decision.step(Subject::warning(SUBJECT), Step::Tell(own))
            }
            Some(own) if has_rollback_order => {
                _ = decision.step(Subject::warning(SUBJECT), Step::RollBack(own)).retry(RETRY)
            }
            Some(_) => {}
        }
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        let Machine { role, name, paths, connect } = &self.machine;
        let client = connect()
            .await
            .ok_or_else(|| Failure::Transient("this machine has no credentials".to_owned()))?;
        let objects = role.objects(&client);
        let tell = |standing: &MachineRelease| {
            api::merge(
                &objects,
                name,
                json!({"metadata": {"annotations": {RELEASE: json!(standing).to_string(), ROLLBACK_ORDER: null}}}),
            )
        };
        let (Step::Tell(own) | Step::RollBack(own)) = step;
        let rollout = match step {
            Step::RollBack(_) => {
                Some(Rollout::read(&client).await.describe("cannot confirm the order to roll back")?)
            }
            Step::Tell(_) => None,
        };
        let Some(Rollout { reason, .. }) = rollout.filter(|rollout| rollout.rolls_back(&own.upgrade)) else {
            return tell(own).await.map(drop).describe("cannot report the release to the cluster");
        };
        let failure = format!("cannot roll back to {}", own.previous);
        let installed =
            guard::announced(paths).ok_or("this k0s cannot restart itself".to_owned()).describe(&failure)?;
        machine::examine(paths, &installed).await.describe(&failure)?;
        tracing::warn!("rolling back to {}, because {reason}", own.previous);
        machine::roll_back(paths, &installed, reason)
            .map_err(|error| with_causes(&error))
            .describe(&failure)?;
        // A worker reports the previous release now, because `+k0s.100` would not report it after the rollback. A controller need not
        // do so. It counts as rolled back only when it runs again, and every release then updates the controller's ControlNode.
        if *role == Role::Worker {
            tell(&MachineRelease { runs: own.previous.clone(), ..MachineRelease::default() }).await.ok();
        }
        crate::upgrade::restart(std::process::id()).describe("cannot restart")?;
        pending().await
    }
}
