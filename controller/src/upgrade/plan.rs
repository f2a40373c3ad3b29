//! The commands of a Plan in their order, and the rules for the Plan's status. This module does no I/O.
//!
//! Controllers are upgraded before workers, and one at a time. After a failure, no further machine begins its upgrade, and the
//! command fails once the upgrades in progress have finished. A completed Plan is *reopened* for workers that have missed it.
//! The failure of such a late worker affects no other machine.

use std::time::Duration;

use clap::ValueEnum;
use kube::ResourceExt;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::config::GoDuration;
use crate::config::release::Release;
use crate::kubernetes::resources::plan::{
    self as resource, Platforms, Progress, Roles, State, Status, Target, TargetState,
};
pub use crate::kubernetes::resources::plan::{ATTEMPT, PAUSED};
use crate::operation::turns::{self, Turn};
use crate::upgrade::HEALTHY_WITHIN;
use crate::upgrade::download::Source;
use crate::upgrade::preflight::Kind;
use crate::upgrade::signal::{self, File, Phase, Role, Signal};

/// Annotation of a Plan with the time limit for a drain, and for a new release to become healthy.
pub const TIMEOUT: &str = "autopilot.k0sproject.io/timeout";
/// Annotation of a Plan. If it is `true`, a failure does not roll back the other machines.
pub const KEEP: &str = "autopilot.k0sproject.io/keep-upgraded";
/// Annotation of a Plan with a comma-separated list of checks. The findings of these checks count only as warnings.
pub const IGNORE: &str = "autopilot.k0sproject.io/ignore";
/// Annotation of a completed Plan that was run again for workers that missed the upgrade. Its value is the Plan's `attempt`.
pub const REOPENED: &str = "autopilot.k0sproject.io/reopened";
/// Annotation of a Plan that has allowed a machine to restart. Its value is the Plan's `attempt`.
pub const RESTARTED: &str = "autopilot.k0sproject.io/restarted";
/// The time limit for a machine to notice the upgrade request (signal) in its annotation.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(300);
/// A generous time limit for a download, because the machine itself aborts a download that stalls.
const DOWNLOAD_WITHIN: Duration = Duration::from_secs(6 * 3600);
/// The time limit for the backup, and for stopping and starting k0s before and after the trial of the new release.
const RESTART_WITHIN: Duration = Duration::from_secs(900);
/// A command's description in the status is cut off after this many bytes.
const DESCRIPTION_BYTES_MAX: usize = 4096;

#[derive(Debug)]
pub struct Plan {
    pub id: String,
    /// Identifies this run of the Plan. It is a digest that changes when the spec changes or the Plan object is recreated.
    pub attempt: String,
    pub commands: Vec<Command>,
    pub is_paused: bool,
    pub keeps: bool,
    pub is_reopened: bool,
    ignored: String,
    timeout: Option<String>,
}

#[derive(Debug)]
pub struct Command {
    pub is_airgap: bool,
    pub version: String,
    pub is_forced: bool,
    pub platforms: Platforms,
    pub targets: Roles,
}

/// The leader's next step for a machine that has been sent its upgrade request (signal).
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    Wait,
    /// Check the other controllers, drain the node, and let the machine restart.
    Clear,
    Complete,
    Fail(String),
}

/// The name of a *hold*: an annotation of the Plan that forbids a machine to restart before the leader has drained it. The
/// annotation's value is the Plan's `attempt`.
pub fn hold(role: Role, name: &str) -> String {
    format!("{}/hold-{}", signal::GROUP, hex::encode(&Sha256::digest(format!("{role:?} {name}"))[..16]))
}

/// The time limit for the phase that this upgrade request (signal) is in.
pub fn limit(signal: &Signal) -> Duration {
    match signal.phase() {
        None => ANSWER_WITHIN,
        Some(Phase::Downloading) => DOWNLOAD_WITHIN,
        Some(Phase::Cordoning) => signal.healthy_within(),
        Some(_) => signal.healthy_within().saturating_add(RESTART_WITHIN),
    }
}

pub fn next(signal: &Signal, waited: Duration) -> Action {
    let limit = limit(signal);
    let message = signal.status.as_ref().map_or("", |status| &status.message);
    let late = |what: &str| Action::Fail(format!("{what} within {} s", limit.as_secs()));
    match signal.phase() {
        Some(Phase::Completed | Phase::UnCordoning) => Action::Complete,
        Some(Phase::Failed | Phase::FailedDownload) => Action::Fail(message.to_owned()),
        Some(Phase::Cordoning) if waited < limit => Action::Clear,
        _ if waited < limit => Action::Wait,
        None => late("the machine is down, or its k0s has no Autopilot: the machine has not answered"),
        Some(Phase::Downloading) => late("the machine has not finished its download"),
        Some(Phase::Cordoning) => late("the machine could not be restarted"),
        Some(Phase::ApplyingUpdate | Phase::Restart) => late("the machine has not come back"),
    }
}

impl Plan {
    pub fn of(object: &resource::Plan) -> Plan {
        let mut commands = Vec::new();
        for command in object.spec.commands.iter().cloned() {
            // The images come first, because a node needs them before it is upgraded.
            if let Some(resource::AirgapUpdate { version, platforms, workers }) = command.airgapupdate {
                commands.push(Command {
                    is_airgap: true,
                    version,
                    is_forced: false,
                    platforms,
                    targets: Roles { controllers: None, workers },
                });
            }
            if let Some(resource::K0sUpdate { version, forceupdate, platforms, targets }) = command.k0supdate
            {
                commands.push(Command {
                    is_airgap: false,
                    version,
                    is_forced: forceupdate == Some(true),
                    platforms,
                    targets,
                });
            }
        }
        let attempt = hex::encode(&Sha256::digest(format!("{:?} {}", object.uid(), json!(object.spec)))[..8]);
        Plan {
            id: object.spec.id.clone(),
            is_reopened: object.annotations().get(REOPENED) == Some(&attempt),
            keeps: object.annotations().get(KEEP).is_some_and(|value| value == "true"),
            ignored: object.annotations().get(IGNORE).cloned().unwrap_or_default(),
            attempt,
            commands,
            is_paused: object.annotations().get(PAUSED).is_some_and(|value| value == "true"),
            timeout: object.annotations().get(TIMEOUT).cloned(),
        }
    }

    /// The object's status, unless that status belongs to an earlier specification.
    pub fn status_in(&self, object: &resource::Plan) -> Option<Status> {
        object.status.clone().filter(|status| match object.annotations().get(ATTEMPT) {
            Some(attempt) => *attempt == self.attempt,
            // The status of a Plan that upstream's k0s has finished has no `attempt`. Such a Plan stays finished.
            None => status.state.is_final(),
        })
    }

    /// The prefix that [`Signal::id`] has for all upgrade requests (signals) of this Plan.
    pub fn upgrade(&self) -> String {
        format!("plan {} {} ", self.id, self.attempt)
    }

    pub fn ignored(&self) -> Result<Vec<Kind>, String> {
        let words = self.ignored.split(',').map(str::trim).filter(|word| !word.is_empty());
        let kinds: Result<_, _> = words.map(|word| Kind::from_str(word, true)).collect();
        kinds.map_err(|_| {
            format!(
                "the annotation {IGNORE} is {:?}: give removed-apis, budgets, or both separated by a comma",
                self.ignored
            )
        })
    }

    pub fn patience(&self) -> Duration {
        self.timeout().unwrap_or(HEALTHY_WITHIN)
    }

    fn timeout(&self) -> Result<Duration, String> {
        let Some(text) = &self.timeout else { return Ok(HEALTHY_WITHIN) };
        let timeout = text
            .parse::<GoDuration>()
            .ok()
            .and_then(|timeout| timeout.to_std())
            .filter(|timeout| timeout.as_secs() > 0);
        timeout.ok_or_else(|| format!("the annotation {TIMEOUT} is {text:?}: give a duration such as 10m"))
    }

    /// The initial status. A mistake in any command fails the Plan before it has changed anything.
    pub fn begin(&self) -> Status {
        let progress = |(id, command): (usize, &Command)| match self
            .timeout()
            .and(self.ignored())
            .and_then(|_| command.check())
        {
            Ok(()) => Progress { id, ..Progress::default() },
            Err(description) => {
                Progress { id, state: State::ApplyFailed, description, ..Progress::default() }
            }
        };
        let mut status = Status {
            commands: self.commands.iter().enumerate().map(progress).collect(),
            ..Status::default()
        };
        status.settle();
        status
    }

    /// Returns the upgrade request for the command `id`. `None` if there is no such command, or it has no file for the platform.
    pub fn signal(&self, id: usize, platform: &str) -> Option<Signal> {
        let command = self.commands.get(id)?;
        let file = Some(command.file(platform)?);
        let (k0supdate, airgapupdate) = if command.is_airgap { (None, file) } else { (file, None) };
        Some(Signal {
            plan_id: self.id.clone(),
            command: signal::Command { id, k0supdate, airgapupdate },
            attempt: self.attempt.clone(),
            seconds: self.timeout().ok().map(|timeout| timeout.as_secs()),
            ..Signal::default()
        })
    }
}

impl Command {
    pub fn file(&self, platform: &str) -> Option<File> {
        let download = self.platforms.get(platform)?;
        let [url, sha256, version] =
            [&download.url, &download.sha256, &self.version].map(|text| text.trim().to_owned());
        Some(File { url, sha256, version, forceupdate: self.is_forced })
    }

    /// The number of workers that are upgraded at a time.
    pub fn concurrent(&self) -> usize {
        let limit = self
            .targets
            .workers
            .as_ref()
            .and_then(|workers| workers.limits.as_ref()?.concurrent?.try_into().ok());
        limit.unwrap_or(1).max(1)
    }

    fn check(&self) -> Result<(), String> {
        let name = if self.is_airgap { "airgapupdate" } else { "k0supdate" };
        for platform in self.platforms.keys() {
            let File { url, sha256, version, forceupdate } =
                self.file(platform).expect("it is one of the keys");
            if !self.is_airgap && !forceupdate && Release::parse(&version).is_none() {
                return Err(format!(
                    "{name}.version is {version:?}: write it as `k0s version` of the new binary prints it"
                ));
            }
            let field = format!("{name}.platforms.{platform}");
            if !url.contains("://") {
                return Err(format!("{field}.url must begin with https://, http:// or file://"));
            }
            Source::parse(&url).map_err(|reason| format!("{field}.url: {reason}"))?;
            if !sha256.is_empty()
                && !hex::decode(&sha256).is_ok_and(|bytes| bytes.len() == Sha256::output_size())
            {
                return Err(format!(
                    "{field}.sha256 is {sha256:?}: give the 64 digits that `sha256sum` prints for the file"
                ));
            }
        }
        Ok(())
    }
}

impl Status {
    pub fn settle(&mut self) {
        let mut states =
            self.commands.iter().map(|command| command.state).filter(|state| *state != State::Completed);
        self.state =
            states.clone().find(|state| state.is_final()).or(states.next()).unwrap_or(State::Completed);
    }

    /// The index of the first command that is not completed.
    pub fn current(&self) -> Option<usize> {
        self.commands.iter().position(|command| command.state != State::Completed)
    }

    /// Sets the state and the description of the current command, or of the last command if all are completed.
    pub fn describe(&mut self, state: State, description: String) {
        let at = self.current().unwrap_or(self.commands.len().saturating_sub(1));
        if let Some(progress) = self.commands.get_mut(at) {
            (progress.state, progress.description) = (state, description);
        }
        self.settle();
    }

    /// All target machines in the order in which they are upgraded, each with the index of its command.
    pub fn targets(&self) -> impl Iterator<Item = (usize, (Role, String), TargetState)> {
        self.commands.iter().enumerate().flat_map(|(at, progress)| {
            let of_role = move |role| {
                progress
                    .targets(role)
                    .iter()
                    .map(move |target| (at, (role, target.name.clone()), target.state))
            };
            of_role(Role::Controller).chain(of_role(Role::Worker))
        })
    }

    pub fn failure(&self) -> Option<String> {
        let failed = self
            .commands
            .iter()
            .find(|command| command.state.is_final() && command.state != State::Completed)?;
        Some(format!("has failed: {}", failed.description))
    }
}

impl Progress {
    pub fn has_targets(&self) -> bool {
        self.k0supdate.is_some() || self.airgapupdate.is_some()
    }

    pub fn targets(&self, role: Role) -> &[Target] {
        let Some(targets) = self.k0supdate.as_ref().or(self.airgapupdate.as_ref()) else { return &[] };
        if role == Role::Controller { &targets.controllers } else { &targets.workers }
    }

    pub fn targets_mut(&mut self, role: Role) -> &mut [Target] {
        let Some(targets) = self.k0supdate.as_mut().or(self.airgapupdate.as_mut()) else { return &mut [] };
        if role == Role::Controller { &mut targets.controllers } else { &mut targets.workers }
    }

    pub fn set(&mut self, (role, name): &(Role, String), state: TargetState, now: &str) {
        for target in
            self.targets_mut(*role).iter_mut().filter(|target| target.name == *name && target.state != state)
        {
            (target.state, target.last_updated_timestamp) = (state, now.to_owned());
        }
    }

    pub fn has(&self, state: TargetState) -> bool {
        self.targets(Role::Controller)
            .iter()
            .chain(self.targets(Role::Worker))
            .any(|target| target.state == state)
    }

    /// The target machines whose upgrade is in progress or may begin. Each is given as its role and its index in that role's list.
    pub fn due(&self, concurrent: usize, is_reopened: bool) -> Vec<(Role, usize)> {
        if self.state.is_final() {
            return Vec::new();
        }
        let may_begin = is_reopened || !self.has(TargetState::SignalApplyFailed);
        let controllers = self.targets(Role::Controller).iter().enumerate().map(|(n, target)| {
            let progress = match target.state {
                TargetState::SignalPending => turns::Progress::Waiting,
                TargetState::SignalSent => turns::Progress::Restarting,
                _ => turns::Progress::Done,
            };
            turns::Controller::new((Role::Controller, n), progress)
        });
        match turns::next(controllers) {
            Turn::Taken(place) => return vec![place],
            Turn::Next(place) if may_begin => return vec![place],
            Turn::Next(_) | Turn::Blocked(_) => return Vec::new(),
            Turn::Finished => {}
        }
        let workers = |state| {
            let all = self.targets(Role::Worker).iter().enumerate();
            all.filter(move |(_, target)| target.state == state).map(|(n, _)| (Role::Worker, n))
        };
        let mut due: Vec<_> = workers(TargetState::SignalSent).collect();
        if may_begin {
            due.extend(workers(TargetState::SignalPending).take(concurrent.saturating_sub(due.len())));
        }
        due
    }

    /// Appends to the description why the machine `name` has just failed.
    pub fn fail(&mut self, name: &str, reason: &str) {
        let all = self.targets(Role::Controller).iter().chain(self.targets(Role::Worker));
        let is_first = all.filter(|target| target.state == TargetState::SignalApplyFailed).count() == 1;
        let earlier = if is_first { String::new() } else { format!("{}; ", self.description) };
        self.description = format!("{earlier}{name}: {reason}");
    }

    /// Derives the command's state from the states of its target machines. `notes` describe the upgrades that are in progress.
    pub fn settle(&mut self, notes: &[String], is_reopened: bool) {
        let has_failed = self.has(TargetState::SignalApplyFailed);
        let is_in_flight = self.has(TargetState::SignalSent);
        if !has_failed && !self.state.is_final() {
            self.description = notes.join("; ");
        }
        self.description.truncate(self.description.floor_char_boundary(DESCRIPTION_BYTES_MAX));
        self.state = match self.state {
            state if state.is_final() || is_in_flight => state,
            _ if has_failed && !is_reopened => State::ApplyFailed,
            state if self.has(TargetState::SignalPending) => state,
            _ => State::Completed,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::TargetState::{
        SignalApplyFailed as Failed, SignalCompleted as Done, SignalPending as Pending, SignalSent as Sent,
    };
    use super::*;

    fn progress(controllers: &[TargetState], workers: &[TargetState]) -> Progress {
        let targets = |states: &[TargetState]| {
            states.iter().map(|state| Target { state: *state, ..Target::default() }).collect()
        };
        let mut progress = Progress {
            k0supdate: Some(resource::Targets {
                controllers: targets(controllers),
                workers: targets(workers),
            }),
            ..Progress::default()
        };
        progress.settle(&[], false);
        progress
    }

    #[test]
    fn controllers_go_first_and_alone_and_nothing_begins_after_a_failure() {
        let controller = |n| (Role::Controller, n);
        let worker = |n| (Role::Worker, n);
        for (progress, due, state) in [
            (progress(&[Done, Pending, Pending], &[Pending]), vec![controller(1)], State::SchedulableWait),
            (progress(&[Pending, Sent], &[Pending]), vec![controller(1)], State::SchedulableWait),
            (
                progress(&[Done], &[Pending, Sent, Pending]),
                vec![worker(1), worker(0)],
                State::SchedulableWait,
            ),
            (progress(&[Done], &[Failed, Sent, Pending]), vec![worker(1)], State::SchedulableWait),
            (progress(&[Failed, Pending], &[Pending]), vec![], State::ApplyFailed),
            (progress(&[Done], &[Done]), vec![], State::Completed),
        ] {
            assert_eq!((progress.due(2, false), progress.state), (due, state), "{progress:?}");
        }
    }

    #[test]
    fn every_phase_of_a_machine_ends_in_time() {
        let phases = [Phase::Downloading, Phase::Cordoning, Phase::ApplyingUpdate, Phase::Restart];
        for signal in
            phases.map(|phase| Signal::default().in_phase(phase, "")).into_iter().chain([Signal::default()])
        {
            assert!(matches!(next(&signal, Duration::ZERO), Action::Wait | Action::Clear));
            assert!(matches!(next(&signal, limit(&signal)), Action::Fail(_)));
        }
    }

    #[test]
    fn a_mistake_in_a_later_command_fails_the_plan_at_once() {
        let right = json!({"url": "https://example.com/k0s", "sha256": "0".repeat(64)});
        for (version, file, expected) in [
            (
                "v1.37.4+k0s.101",
                json!({"url": right["url"], "sha256": "ab"}),
                "k0supdate.platforms.linux-amd64.sha256 is \"ab\"",
            ),
            (
                "v1.37.4+k0s.101",
                json!({"url": "example.com/k0s", "sha256": right["sha256"]}),
                "url must begin with",
            ),
            ("latest", right.clone(), "k0supdate.version is \"latest\""),
        ] {
            let commands = json!([
                {"airgapupdate": {"platforms": {"linux-amd64": right}}},
                {"k0supdate": {"version": version, "platforms": {"linux-amd64": file}}},
            ]);
            let object = serde_json::from_value(json!({"spec": {"commands": commands}})).unwrap();
            let status = Plan::of(&object).begin();
            assert_eq!(status.state, State::ApplyFailed);
            assert!(status.failure().unwrap().contains(expected), "{status:?}");
        }
    }

    /// Machines on different releases compare `attempt` during an upgrade, so all releases must compute the same digest.
    #[test]
    fn the_attempt_is_a_digest_of_the_specification_as_it_was_written() {
        let spec = r#"{"commands":[{"k0supdate":{"ofTheFuture":1}}],"id":"a"}"#;
        let object = serde_json::from_str(&format!(r#"{{"metadata":{{"uid":"u"}},"spec":{spec}}}"#)).unwrap();
        assert_eq!(
            Plan::of(&object).attempt,
            hex::encode(&Sha256::digest(format!("Some(\"u\") {spec}"))[..8])
        );
    }
}
