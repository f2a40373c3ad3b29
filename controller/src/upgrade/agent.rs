//! A machine's side of a Plan: follows the upgrade request ([`Signal`]) in the annotations of the machine's Node or ControlNode.
//!
//! Invariant: the next step depends only on the signal and on the upgrade record on disk, so it is found again after any restart.
//! Nothing is downloaded or executed unless `authority` has found the signal in the Plan. A command that already appears in the
//! record is not run again, and only its result is reported.

pub(crate) mod authority;
mod own_release;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::{Client, ResourceExt};
use worker::host::causes::with_causes;
use worker::host::paths::Paths;
use worker::role::{self, profile};

use self::own_release::OwnRelease;
use super::artifacts::bundles::{self, Bundle, DISCARD_ORDER};
use super::artifacts::expected::Older;
use super::artifacts::fetch::{Fetcher, Planned};
use super::download::Source;
use super::guard::before::Before;
use super::preflight::skew;
use super::signal::{File, Phase, Role, Signal};
use super::{Upgrade, Wanted, guard, plan};
use crate::config::release::Release;
use crate::kubernetes::reconcile::{
    Cache, Connect, Decision, Describe, Driver, Failure, Memory, Part, Subject, Watches, api, named,
};
use crate::operation::upgrade_record::{UpgradeRecord, UpgradeState};
use crate::os::fault;

const SUBJECT: &str = "upgrade of this machine";
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The number of attempts to write this machine's report while other writers change its Node or ControlNode. After the last
/// attempt, the whole step is repeated.
const REPORTS_MAX: u32 = 20;

pub struct Agent {
    role: Role,
    name: String,
    paths: Paths,
    connect: Connect,
    /// The worker profile, which says whether the cluster allows upgrades.
    profile: Option<profile::Source>,
    /// False for the agent of a controller's Node, which accepts only images and no k0s binary.
    takes_k0s: bool,
    /// The configuration for the backup before an upgrade. If it is `None`, no backup is taken.
    configuration: Option<String>,
    /// The upgrade whose binary was downloaded and examined, with the id of the upgrade request (signal) that asked for it.
    prepared: Memory<Option<(String, Upgrade)>>,
}

/// The phase that a step leads to, or the failure with its reason. `Ok(None)` means that the machine waits.
type Outcome = Result<Option<Phase>, (Phase, String)>;

fn failed(reason: impl ToString) -> (Phase, String) {
    (Phase::Failed, reason.to_string())
}

/// Runs the agent as a [`Part`].
struct Follower {
    agent: Agent,
    /// The machine's upgrade request (signal). The second value is set if the machine is ordered to remove the image bundles of a
    /// failed Plan, and identifies that Plan's attempt.
    orders: Cache<(Option<Signal>, Option<String>)>,
}

struct Facts {
    signal: Option<Signal>,
    record: Result<Option<UpgradeRecord>, String>,
    /// True if this process has examined the binary that the upgrade request (signal) names, but has not begun that binary's trial.
    is_prepared: bool,
    /// Set if this machine still has image bundles from a failed Plan. It identifies the Plan's attempt.
    failed_attempt: Option<String>,
}

#[derive(Debug)]
enum Step {
    /// Does what the upgrade request (signal) asks for, if the Plan confirms the request.
    Obey(Signal),
    Report(Outcome, Signal),
    /// Takes over from upstream's agent, which has installed this binary: uncordons the node, and reports completion.
    Succeed(Signal),
    /// Restarts k0s for the trial of this release.
    Restart(String),
    /// Drops a prepared upgrade. This step also cancels a download in progress.
    Forget,
    /// Removes the image bundles that this attempt of a Plan has added.
    DiscardBundles(String),
}

impl Part for Follower {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let (cached, discard_order) = self.orders.only()?.unwrap_or_default();
        let failed_attempt =
            discard_order.filter(|attempt| !bundles::added_by(&self.agent.paths, attempt).is_empty());
        // Read the upgrade request (signal) from the API. The cache may lack this machine's last report, and no step may be
        // taken twice.
        let signal = match cached {
            Some(_) => {
                let objects = self.agent.role.objects(&self.agent.client().await?);
                Signal::of(
                    &objects
                        .get_metadata(&self.agent.name)
                        .await
                        .describe("cannot read this machine's Autopilot signal")?
                        .metadata,
                )
            }
            None => None,
        };
        let record = UpgradeRecord::read(&self.agent.paths).map_err(|error| with_causes(&error));
        let is_prepared = signal.as_ref().is_some_and(|signal| self.agent.has_prepared(signal));
        Ok(Facts { signal, record, is_prepared, failed_attempt })
    }

    fn decide(Facts { signal, record, is_prepared, failed_attempt }: Facts, decision: &mut Decision<Step>) {
        let subject = Subject::warning(SUBJECT);
        if let Some(attempt) = failed_attempt {
            decision.step(subject.clone().key("bundles"), Step::DiscardBundles(attempt));
        }
        let Some(signal) = signal else {
            decision.step(subject, Step::Forget);
            return;
        };
        let phase = signal.phase();
        let id = signal.id();
        let within = plan::limit(&signal);
        let record = record.map(|record| record.filter(|record| record.id.starts_with(&signal.order())));
        let step = match (phase, record) {
            // k0s has restarted while this machine waited for its turn. Download the binary again now, so that the download does not
            // happen between the drain and the restart.
            (Some(Phase::Cordoning), Ok(None)) if !is_prepared => {
                Step::Report(Ok(Some(Phase::Downloading)), signal)
            }
            (Some(Phase::Cordoning), _) => return,
            (Some(Phase::UnCordoning | Phase::Completed | Phase::Failed | Phase::FailedDownload), _) => {
                Step::Forget
            }
            (_, Err(reason)) => Step::Report(Err(failed(reason)), signal),
            // The new binary is identical to the installed one, so k0s restarts without a trial.
            (Some(Phase::Restart), Ok(None)) if is_prepared => Step::Restart(signal.message().to_owned()),
            (Some(Phase::Restart), Ok(record)) => {
                // Poll, because no watch fires when the guard (the old release's process) writes the upgrade record to disk.
                decision.again_after = Some(LOOK_EVERY);
                let Some(step) = follow_trial(signal, record) else { return };
                step
            }
            (_, Ok(Some(_))) => Step::Report(Ok(Some(Phase::Restart)), signal),
            (_, Ok(None)) => Step::Obey(signal),
        };
        let task = decision.step(subject, step).within(within);
        if phase == Some(Phase::Downloading) {
            task.edition(id);
        }
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        let agent = &self.agent;
        match step {
            Step::Obey(signal) => {
                let verdict =
                    authority::confirm(&agent.client().await?, agent.role, &agent.name, signal).await;
                let outcome = match verdict.describe("cannot read the Plan")? {
                    Ok(confirmed) => agent.obey(&confirmed).await,
                    Err(refusal) => {
                        Err(failed(format!("the upgrade request (signal) is refused, because {refusal}")))
                    }
                };
                agent.report(signal, &outcome).await.describe("cannot report the state of the upgrade")
            }
            Step::Report(outcome, signal) => {
                agent.report(signal, outcome).await.describe("cannot report the state of the upgrade")
            }
            Step::Succeed(signal) => {
                agent.uncordon().await.describe("cannot uncordon this machine's node")?;
                agent
                    .report(signal, &Ok(Some(Phase::Completed)))
                    .await
                    .describe("cannot report the state of the upgrade")
            }
            Step::Restart(release) => {
                tracing::info!("restarting to try {release}");
                super::restart(std::process::id()).describe("cannot restart")
            }
            Step::Forget => {
                *agent.prepared.get() = None;
                Ok(())
            }
            Step::DiscardBundles(attempt) => bundles::discard(&agent.paths, attempt)
                .map_err(|error| with_causes(&error))
                .describe("cannot remove the image bundles of a failed Plan"),
        }
    }
}

fn follow_trial(signal: Signal, record: Option<UpgradeRecord>) -> Option<Step> {
    let file = signal.command.k0supdate.as_ref()?;
    let outcome = match record {
        Some(UpgradeRecord { state: UpgradeState::Trial, starts, to, .. }) => {
            return (starts == 0).then_some(Step::Restart(to));
        }
        Some(UpgradeRecord { state: UpgradeState::Installed, .. }) => Ok(Some(Phase::UnCordoning)),
        Some(UpgradeRecord { from, reason, .. }) => Err(failed(format!("rolled back to {from}: {reason}"))),
        None if Release::parse(signal.message()) == Some(Release::own()) => Ok(Some(Phase::UnCordoning)),
        None if Release::parse(&file.version) == Some(Release::own())
            || file.forceupdate && signal.attempt.is_empty() =>
        {
            return Some(Step::Succeed(signal));
        }
        None => Err(failed("the machine has no record of this upgrade")),
    };
    Some(Step::Report(outcome, signal))
}

impl Agent {
    pub fn of_controller(
        name: String,
        paths: &Paths,
        api: &crate::config::Api,
        configuration: Option<String>,
    ) -> Agent {
        let own = paths.clone();
        let api = api.clone();
        let connect: Connect = Arc::new(move || {
            Box::pin(std::future::ready(crate::kubernetes::api_client::admin(&own, &api).ok()))
        });
        Agent {
            role: Role::Controller,
            name,
            paths: paths.clone(),
            connect,
            profile: None,
            takes_k0s: true,
            configuration,
            prepared: Memory::default(),
        }
    }

    pub(crate) fn of_worker(options: &role::Config) -> Agent {
        let paths = options.paths.clone();
        let kubeconfig = options.paths.kubelet_kubeconfig_in_use();
        let connect: Connect = Arc::new(move || {
            let kubeconfig = kubeconfig.clone();
            Box::pin(async move { role::api_client::shared_of_file(&kubeconfig).await.ok() })
        });
        let profile = profile::Source {
            profile: options.profile.clone(),
            release: options.kubernetes_minor.clone(),
            paths: paths.clone(),
        };
        let takes_k0s = matches!(options.join, role::bootstrap::Join::Cluster(_));
        let name = options.kubelet.node_name();
        Agent {
            role: Role::Worker,
            name,
            paths,
            connect,
            profile: Some(profile),
            takes_k0s,
            configuration: None,
            prepared: Memory::default(),
        }
    }

    pub async fn run(self) -> Infallible {
        self.run_on(Driver::default()).await
    }

    pub(crate) async fn run_on(self, driver: Driver) -> Infallible {
        let machine = own_release::Machine {
            role: self.role,
            name: self.name.clone(),
            paths: self.paths.clone(),
            connect: Arc::clone(&self.connect),
        };
        let takes_k0s = self.takes_k0s;
        let new = |watches: &mut Watches| {
            let role = self.role;
            let connect = Arc::clone(&self.connect);
            let orders = watches.reconnecting(
                connect,
                move |client| role.objects(&client),
                named(&self.name),
                |machine| {
                    Some((Signal::of(&machine.metadata), machine.annotations().get(DISCARD_ORDER).cloned()))
                },
            );
            Follower { agent: self, orders }
        };
        tokio::select! {
            never = driver.run("upgrade", new) => never,
            never = driver.run("own-release", |watches| OwnRelease::new(machine, watches)), if takes_k0s => never,
        }
    }

    async fn client(&self) -> Result<Client, Failure> {
        (self.connect)().await.ok_or_else(|| Failure::Transient("this machine has no credentials".to_owned()))
    }

    async fn uncordon(&self) -> Result<(), Failure> {
        let client = self.client().await?;
        let node = match self.role {
            Role::Controller => {
                super::fleet::node_of(&self.role.objects(&client).get_metadata(&self.name).await?.metadata)
            }
            Role::Worker => Some(self.name.clone()),
        };
        if let Some(node) = node {
            api::optional(kube::Api::<Node>::all(client).uncordon(&node).await)?;
        }
        Ok(())
    }

    async fn report(&self, signal: &Signal, outcome: &Outcome) -> Result<(), Failure> {
        let next = match outcome {
            Ok(None) => return Ok(()),
            Ok(Some(phase @ (Phase::Cordoning | Phase::Restart))) => signal
                .in_phase(*phase, self.prepared.get().as_ref().map_or("", |(_, upgrade)| &upgrade.version)),
            Ok(Some(phase)) => signal.in_phase(*phase, ""),
            Err((phase, reason)) => {
                tracing::error!("the Plan {} has failed on this machine: {reason}", signal.plan_id);
                signal.in_phase(*phase, reason)
            }
        };
        fault::step(format_args!("report the phase {:?}", next.phase()))?;
        // Get a new client and read the object again, because the step may have taken a long time.
        let objects = self.role.objects(&self.client().await?);
        let mut attempts = 0;
        loop {
            let now = objects.get_metadata(&self.name).await?.metadata;
            if Signal::of(&now).as_ref() != Some(signal) {
                return Ok(());
            }
            attempts += 1;
            match next.write(&objects, &now, None).await {
                Err(error) if api::is_conflict(&error) && attempts < REPORTS_MAX => {}
                written => return Ok(written?),
            }
        }
    }

    async fn obey(&self, signal: &Signal) -> Outcome {
        let is_allowed =
            |source: &profile::Source| source.cached().is_some_and(|profile| profile.accepts_upgrades);
        match (signal.phase(), &signal.command.k0supdate, &signal.command.airgapupdate) {
            _ if !self.profile.as_ref().is_none_or(is_allowed) => {
                Err(failed("autopilot is disabled on the controllers (--disable-components)"))
            }
            (None, Some(file), _)
                if !file.forceupdate && Release::parse(&file.version) == Some(Release::own()) =>
            {
                Ok(Some(Phase::Completed))
            }
            (None, ..) => Ok(Some(Phase::Downloading)),
            (Some(Phase::Downloading), Some(file), _) => {
                self.prepare(signal, file).await.map(|()| Some(Phase::Cordoning))
            }
            (Some(Phase::Downloading), None, Some(file)) => {
                self.get_images(signal, file).await.map(|()| Some(Phase::Completed))
            }
            (Some(Phase::ApplyingUpdate), Some(file), _) => self.apply(signal, file).await,
            _ => Ok(None),
        }
    }

    fn wanted(file: &File, paths: &Paths) -> Result<Wanted, (Phase, String)> {
        let source = Source::parse(&file.url).map_err(failed)?;
        let sha256 = Some(file.sha256.clone()).filter(|sha256| !sha256.trim().is_empty());
        // With a release key, the download requires a signature, so it needs no checksum.
        if sha256.is_none() && !paths.release_key().exists() {
            if !source.is_protected() {
                return Err(failed(format!(
                    "the Plan has no sha256 for {source}, so the file could be tampered with in transit: add the sha256, or use https"
                )));
            }
            tracing::warn!(
                "the Plan has no sha256 for {source}, and this machine has no release key: the file is used without verification"
            );
        }
        Ok(Wanted { source, sha256, version: (!file.forceupdate).then(|| file.version.clone()) })
    }

    fn has_prepared(&self, signal: &Signal) -> bool {
        self.prepared.get().as_ref().is_some_and(|(id, _)| *id == signal.id())
    }

    async fn prepare(&self, signal: &Signal, file: &File) -> Result<(), (Phase, String)> {
        if self.has_prepared(signal) {
            return Ok(());
        }
        *self.prepared.get() = None;
        if !self.takes_k0s {
            return Err(failed("this node is a controller: list it under targets.controllers in the Plan"));
        }
        let installed = guard::announced(&self.paths).ok_or_else(|| {
            failed("this k0s has read standard input at its start, so it cannot restart itself")
        })?;
        tracing::info!("getting {} for the Plan {}", file.version, signal.plan_id);
        let fetcher = self.fetcher(signal).await;
        let wanted = Agent::wanted(file, &self.paths)?;
        let prepare = async {
            super::refuse_own_rotation(&self.paths)?;
            let upgrade =
                Upgrade::prepare_with(&fetcher, installed, &wanted, Older::by_version(&file.version)).await?;
            if let Some(bundle) = upgrade.images(&fetcher, &wanted.source).await? {
                bundle.install().await?;
            }
            Ok(upgrade)
        };
        let upgrade = prepare.await.map_err(|error| {
            let is_download = matches!(error, super::UpgradeError::Download(_));
            (if is_download { Phase::FailedDownload } else { Phase::Failed }, with_causes(&error))
        })?;
        *self.prepared.get() = Some((signal.id(), upgrade));
        Ok(())
    }

    async fn apply(&self, signal: &Signal, file: &File) -> Outcome {
        self.prepare(signal, file).await?;
        // If `forceupdate` names the binary that is already installed, only restart k0s. Then the last real upgrade can still be
        // rolled back.
        if self.prepared.get().as_ref().is_some_and(|(_, upgrade)| upgrade.is_installed()) {
            return Ok(Some(Phase::Restart));
        }
        let (id, upgrade) = self.prepared.get().take().expect("it was just prepared");
        if let Some(client) = (self.connect)().await.filter(|_| self.role == Role::Worker) {
            skew::of_worker(&client, &upgrade.version).await.map_or(Ok(()), |reason| Err(failed(reason)))?;
        }
        Before::observe(&self.paths)
            .await
            .write(&self.paths, &id)
            .map_err(|error| failed(with_causes(&error)))?;
        if let Some(configuration) = self.configuration.clone() {
            upgrade.take_backup(configuration).await.map_err(|error| failed(with_causes(&error)))?;
        }
        upgrade.begin_trial(&id, signal.healthy_within()).map_err(|error| failed(with_causes(&error)))?;
        Ok(Some(Phase::Restart))
    }

    async fn get_images(&self, signal: &Signal, file: &File) -> Result<(), (Phase, String)> {
        let wanted = Agent::wanted(file, &self.paths)?;
        let get = async { Bundle::get(&self.fetcher(signal).await, &wanted).await?.install().await };
        get.await.map_err(|error| (Phase::FailedDownload, with_causes(&error)))
    }

    async fn fetcher<'a>(&'a self, signal: &'a Signal) -> Fetcher<'a> {
        let planned = |client| Planned { client, attempt: &signal.attempt, role: self.role };
        Fetcher { paths: &self.paths, planned: (self.connect)().await.map(planned) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_obeyed_once_and_then_only_reported() {
        let mut signal = Signal::default();
        signal.command.k0supdate = Some(File::default());
        let record = |(state, starts)| {
            let [from, to, reason] = ["old", "new", "ill"].map(str::to_owned);
            UpgradeRecord {
                id: signal.id(),
                installed: "/k0s".into(),
                from,
                to,
                seconds: 1,
                starts,
                state,
                reason,
            }
        };
        for (phase, recorded, expected) in [
            (Phase::Downloading, None, &["Obey("][..]),
            (Phase::Cordoning, None, &["Report(Ok(Some(Downloading))"]),
            (Phase::ApplyingUpdate, None, &["Obey("]),
            (Phase::ApplyingUpdate, Some((UpgradeState::Installed, 1)), &["Report(Ok(Some(Restart))"]),
            (Phase::Restart, Some((UpgradeState::Trial, 0)), &["Restart(\"new\")"]),
            (Phase::Restart, Some((UpgradeState::Trial, 1)), &[]),
            (Phase::Restart, Some((UpgradeState::Installed, 1)), &["UnCordoning"]),
            (Phase::Restart, Some((UpgradeState::RolledBack, 1)), &["rolled back to old: ill"]),
            (Phase::Restart, None, &["has no record"]),
            (Phase::Failed, None, &["Forget"]),
        ] {
            Decision::of::<Follower>(Facts {
                signal: Some(signal.in_phase(phase, "")),
                record: Ok(recorded.map(record)),
                is_prepared: false,
                failed_attempt: None,
            })
            .assert(expected);
        }
        signal.command.k0supdate =
            Some(File { version: crate::config::release::K0S.to_owned(), ..File::default() });
        Decision::of::<Follower>(Facts {
            signal: Some(signal.in_phase(Phase::Restart, "")),
            record: Ok(None),
            is_prepared: false,
            failed_attempt: None,
        })
        .assert(&["Succeed("]);
    }

    #[test]
    fn a_machine_that_has_its_file_waits_for_its_turn() {
        let signal = Some(Signal::default().in_phase(Phase::Cordoning, ""));
        Decision::of::<Follower>(Facts { signal, record: Ok(None), is_prepared: true, failed_attempt: None })
            .assert(&[]);
    }

    #[test]
    fn the_installed_file_causes_one_restart_and_no_trial() {
        let mut signal = Signal { attempt: "a".to_owned(), ..Signal::default() };
        signal.command.k0supdate = Some(File { forceupdate: true, ..File::default() });
        for (told, is_prepared, expected) in [
            (crate::config::release::K0S, true, "Restart(\"v"),
            (crate::config::release::K0S, false, "Report(Ok(Some(UnCordoning))"),
            ("", false, "has no record"),
        ] {
            let signal = Some(signal.in_phase(Phase::Restart, told));
            Decision::of::<Follower>(Facts { signal, record: Ok(None), is_prepared, failed_attempt: None })
                .assert(&[expected]);
        }
    }

    #[test]
    fn a_file_without_a_checksum_needs_a_protected_transport() {
        let machine = crate::datastore::tests::Machine::without_keys();
        let is_taken = |url: &str| {
            Agent::wanted(&File { url: url.to_owned(), ..File::default() }, &machine.paths).is_ok()
        };
        assert!(
            ["https://a/k0s", "file:///k0s", "http://localhost/k0s", "http://[::1]:80/k0s"]
                .into_iter()
                .all(is_taken)
        );
        assert!(
            !["http://a/k0s", "http://localhost.example.com/k0s", "http://localhost@10.0.0.1/k0s"]
                .into_iter()
                .any(is_taken)
        );
    }
}
