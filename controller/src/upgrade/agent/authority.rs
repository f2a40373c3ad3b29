//! Checks a machine's upgrade request (signal) against the Plan, which only administrators and the leader may write.
//!
//! Invariant: a signal counts only while a running Plan has the same command, and lists this machine as unfinished in its status.
//! For the restart, it must also be this machine's turn. So a signal that was forged, changed, copied from another machine or
//! kept from an earlier Plan permits nothing. `agent` calls this before every step that downloads or executes a file.

use std::time::Duration;

use kube::{Client, ResourceExt};
use tokio::time::sleep;

use crate::config::release;
use crate::kubernetes::resources::plan::{self as resource, TargetState};
use crate::upgrade::plan::{self, ATTEMPT, Plan};
use crate::upgrade::signal::{Phase, Role, Signal};

/// The Plan is read this many times before an upgrade request (signal) is refused. The permission to read the Plan takes a moment
/// to reach an API server. Also, a leader that runs `+k0s.100` writes the Plan's status only after it has sent the request.
const LOOKS_MAX: u32 = 10;
const LOOK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("there is no Plan that this machine may read")]
    NoPlan,
    #[error("the Plan has no command that matches the request")]
    OtherCommand,
    #[error("the Plan's status does not say that it is this machine's turn")]
    NotDue,
    #[error("the leader has not drained this machine")]
    Held,
}

/// Checks the upgrade request (signal) against the Plan. Returns the request, with the full URL and the trial's time limit taken
/// from the Plan. The outer error means that the API has not answered.
pub async fn confirm(
    client: &Client,
    role: Role,
    name: &str,
    signal: &Signal,
) -> kube::Result<Result<Signal, Refusal>> {
    let plans = resource::Plan::api(client);
    let mut looks = 1;
    loop {
        let verdict = match plans.get(resource::NAME).await {
            Ok(object) => check(&object, role, name, signal),
            Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => Err(Refusal::NoPlan),
            Err(error) => return Err(error),
        };
        if verdict.is_ok() || looks == LOOKS_MAX {
            return Ok(verdict);
        }
        looks += 1;
        sleep(LOOK_EVERY).await;
    }
}

pub(crate) fn check(
    object: &resource::Plan,
    role: Role,
    name: &str,
    signal: &Signal,
) -> Result<Signal, Refusal> {
    let plan = Plan::of(object);
    let at = signal.command.id;
    let planned = plan.signal(at, &format!("linux-{}", release::architecture()));
    let planned = planned.filter(|planned| planned.asks_the_same_as(signal)).ok_or(Refusal::OtherCommand)?;
    let is_set = |annotation: &str| object.annotations().get(annotation) == Some(&plan.attempt);
    let status = object.status.clone().unwrap_or_default();
    let mut targets = status.commands.get(at).into_iter().flat_map(|command| command.targets(role));
    let is_due = targets.find(|target| target.name == name).is_some_and(|target| match target.state {
        TargetState::SignalPending => signal.phase() != Some(Phase::ApplyingUpdate),
        state => state == TargetState::SignalSent,
    });
    if !is_set(ATTEMPT) || status.state.is_final() || status.failure().is_some() || !is_due {
        return Err(Refusal::NotDue);
    }
    if signal.phase() == Some(Phase::ApplyingUpdate) && is_set(&plan::hold(role, name)) {
        return Err(Refusal::Held);
    }
    Ok(Signal { seconds: planned.seconds, command: planned.command, ..signal.clone() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A Plan that is upgrading the worker named `due`, and that worker's upgrade request (signal).
    fn running() -> (resource::Plan, Signal) {
        let platform = format!("linux-{}", release::architecture());
        let command =
            json!({"k0supdate": {"platforms": {&platform: {"url": "file:///k0s", "sha256": "00"}}}});
        let workers = [("done", "SignalCompleted"), ("due", "SignalSent"), ("later", "SignalPending")]
            .map(|(name, state)| json!({"name": name, "state": state, "lastUpdatedTimestamp": ""}));
        let status = json!({"state": "SchedulableWait", "commands": [{"k0supdate": {"workers": workers}}]});
        let mut object = serde_json::from_value::<resource::Plan>(
            json!({"spec": {"id": "a", "commands": [command]}, "status": status}),
        )
        .unwrap();
        let plan = Plan::of(&object);
        object.annotations_mut().insert(ATTEMPT.to_owned(), plan.attempt.clone());
        (object, plan.signal(0, &platform).unwrap())
    }

    #[test]
    fn a_signal_counts_only_on_the_machine_whose_turn_it_is() {
        let (object, signal) = running();
        assert_eq!(check(&object, Role::Worker, "due", &signal), Ok(signal.clone()));
        assert_eq!(check(&object, Role::Worker, "later", &signal), Ok(signal.clone()));
        let restart = signal.in_phase(Phase::ApplyingUpdate, "");
        assert_eq!(check(&object, Role::Worker, "later", &restart), Err(Refusal::NotDue));
        for name in ["done", "other"] {
            assert_eq!(check(&object, Role::Worker, name, &signal), Err(Refusal::NotDue));
        }
        assert_eq!(check(&object, Role::Controller, "due", &signal), Err(Refusal::NotDue));
    }

    #[test]
    fn a_signal_that_differs_from_the_running_plan_is_refused() {
        let changed = |change: fn(&mut resource::Plan, &mut Signal)| {
            let (mut object, mut signal) = running();
            change(&mut object, &mut signal);
            check(&object, Role::Worker, "due", &signal)
        };
        for refused in [
            changed(|_, signal| signal.command.k0supdate.as_mut().unwrap().sha256.push('1')),
            changed(|_, signal| signal.command.airgapupdate = signal.command.k0supdate.take()),
            changed(|_, signal| signal.command.id = 1),
            changed(|object, _| object.metadata.uid = Some("made again".to_owned())),
        ] {
            assert_eq!(refused, Err(Refusal::OtherCommand));
        }
        assert_eq!(
            changed(|object, _| object.status.as_mut().unwrap().state = resource::State::ApplyFailed),
            Err(Refusal::NotDue)
        );
        assert_eq!(changed(|object, _| object.annotations_mut().clear()), Err(Refusal::NotDue));
        assert_eq!(changed(|_, signal| signal.seconds = Some(1)), Ok(running().1));
    }

    #[test]
    fn a_machine_downloads_before_its_drain_and_restarts_after_it() {
        let (drained, signal) = running();
        let mut held = drained.clone();
        held.annotations_mut().insert(plan::hold(Role::Worker, "due"), signal.attempt.clone());
        let refusal = |object, phase| check(object, Role::Worker, "due", &signal.in_phase(phase, "")).err();
        assert_eq!(refusal(&held, Phase::Downloading), None);
        assert_eq!(refusal(&held, Phase::ApplyingUpdate), Some(Refusal::Held));
        assert_eq!(refusal(&drained, Phase::ApplyingUpdate), None);
    }
}
