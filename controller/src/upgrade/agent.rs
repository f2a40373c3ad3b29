//! A machine's side of a Plan: follows the [`Signal`] on its own object.
//!
//! Invariant: the next step follows from the signal and from the record on the disk, so it is found again after any restart. Nothing is
//! downloaded or executed unless `authority` has found the signal in the Plan, and a command that the record names is only reported.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use kube::api::DynamicObject;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client};
use tokio::time::{sleep, timeout};
use worker::host::causes::with_causes;
use worker::host::files::{self, Access};
use worker::host::paths::Paths;
use worker::role::{self, profile};

use super::download::{self, Source};
use super::signal::{File, Phase, Role, Signal};
use super::{Record, State, Upgrade, Wanted, authority, guard, illness};
use crate::release::Release;

const RETRY_AFTER: Duration = Duration::from_secs(2);
/// Time after which the watch begins anew, with the newest certificate.
const WATCH_FOR: Duration = Duration::from_secs(1800);
/// Time for a machine to be healthy before its upgrade. The trial of another release could not be judged otherwise.
const HEALTHY_BEFORE_WITHIN: Duration = Duration::from_secs(120);

/// Returns a client with this machine's newest credentials, if it has any.
type Connect = Box<dyn Fn() -> BoxFuture<'static, Option<Client>> + Send + Sync>;

pub struct Agent {
    role: Role,
    name: String,
    paths: Paths,
    connect: Connect,
    /// The worker profile, which says whether the cluster allows upgrades.
    profile: Option<profile::Source>,
    /// A controller's Node takes images only.
    takes_k0s: bool,
    /// The configuration for the backup; `None` takes none.
    configuration: Option<String>,
    /// The file that was examined, with the id of its signal.
    prepared: Option<(String, Upgrade)>,
}

/// The phase that a step leads to, or the failure with its reason. `None`: the machine waits.
type Outcome = Result<Option<Phase>, (Phase, String)>;

fn failed(reason: impl ToString) -> (Phase, String) {
    (Phase::Failed, reason.to_string())
}

/// Waits until this machine's object has another signal, or none.
async fn withdrawal(objects: &Api<DynamicObject>, name: &str, signal: &Signal) {
    loop {
        sleep(RETRY_AFTER).await;
        if objects
            .get_metadata(name)
            .await
            .is_ok_and(|now| Signal::of(&now.metadata).as_ref() != Some(signal))
        {
            return;
        }
    }
}

impl Agent {
    pub fn of_controller(
        name: String,
        paths: &Paths,
        api: &crate::config::Api,
        configuration: Option<String>,
    ) -> Agent {
        let (own, api) = (paths.clone(), api.clone());
        let connect: Connect =
            Box::new(move || Box::pin(std::future::ready(crate::api_client::admin(&own, &api).ok())));
        Agent {
            role: Role::Controller,
            name,
            paths: paths.clone(),
            connect,
            profile: None,
            takes_k0s: true,
            configuration,
            prepared: None,
        }
    }

    pub fn of_node(options: &role::Options) -> Agent {
        let (paths, kubeconfig) = (options.paths.clone(), options.paths.kubelet_kubeconfig_in_use());
        let connect: Connect = Box::new(move || {
            let kubeconfig = kubeconfig.clone();
            Box::pin(async move { role::api_client::of_file(&kubeconfig).await.ok() })
        });
        let profile = profile::Source {
            profile: options.profile.clone(),
            release: options.release.clone(),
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
            prepared: None,
        }
    }

    pub async fn run(mut self) -> Infallible {
        loop {
            if let Some(client) = (self.connect)().await
                && let Err(error) = self.follow(&client).await
            {
                tracing::debug!("cannot follow this machine's signal: {error}");
            }
            sleep(RETRY_AFTER).await;
        }
    }

    /// Takes the steps that are due, and then waits for a change of the signal.
    async fn follow(&mut self, client: &Client) -> kube::Result<()> {
        let objects = &self.role.objects(client);
        loop {
            let seen = Signal::of(&objects.get_metadata(&self.name).await?.metadata);
            if let Some(signal) = &seen {
                let is_download = signal.phase() == Some(Phase::Downloading);
                let name = self.name.clone();
                let outcome = tokio::select! {
                    outcome = self.step(client, signal) => outcome?,
                    () = withdrawal(objects, &name, signal), if is_download => continue,
                };
                let next = match outcome {
                    Ok(phase) => phase.map(|phase| signal.in_phase(phase, "")),
                    Err((phase, reason)) => {
                        tracing::error!("the Plan {} has failed on this machine: {reason}", signal.plan_id);
                        Some(signal.in_phase(phase, &reason))
                    }
                };
                if let Some(next) = next {
                    // The step may have taken long.
                    let now = objects.get_metadata(&self.name).await?.metadata;
                    if Signal::of(&now) == seen {
                        next.write(objects, &now, None).await?;
                    }
                    continue;
                }
                if signal.phase() == Some(Phase::Restart) {
                    // The guard writes the record.
                    return Ok(());
                }
            }
            if seen.as_ref().and_then(Signal::phase) != Some(Phase::Cordoning) {
                self.prepared = None;
            }
            let mut changes = pin!(watcher::watch_object(objects.clone(), &self.name).default_backoff());
            let changed = async {
                while let Some(Ok(Some(object))) = changes.next().await
                    && Signal::of(&object.metadata) == seen
                {}
            };
            if timeout(WATCH_FOR, changed).await.is_err() {
                return Ok(());
            }
        }
    }

    async fn step(&mut self, client: &Client, signal: &Signal) -> kube::Result<Outcome> {
        Ok(match (signal.phase(), &signal.command.k0supdate) {
            (None | Some(Phase::Downloading | Phase::ApplyingUpdate), _) => match self.record(signal) {
                Ok(None) => match authority::confirm(client, self.role, &self.name, signal).await? {
                    Ok(confirmed) => self.obey(&confirmed).await,
                    Err(refusal) => Err(failed(format!("the signal is refused, because {refusal}"))),
                },
                recorded => recorded.map(|_| Some(Phase::Restart)),
            },
            (Some(Phase::Restart), Some(file)) => self.follow_trial(signal, file),
            _ => Ok(None),
        })
    }

    async fn obey(&mut self, signal: &Signal) -> Outcome {
        let is_allowed =
            |source: &profile::Source| source.cached().is_some_and(|profile| profile.accepts_upgrades);
        match (signal.phase(), &signal.command.k0supdate, &signal.command.airgapupdate) {
            _ if !self.profile.as_ref().is_none_or(is_allowed) => {
                Err(failed("the controllers have autopilot among their disabled components"))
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
                self.get_images(file).await.map(|()| Some(Phase::Completed))
            }
            (Some(Phase::ApplyingUpdate), Some(file), _) => self.apply(signal, file).await,
            _ => Ok(None),
        }
    }

    fn wanted(file: &File) -> Result<Wanted, (Phase, String)> {
        if file.sha256.trim().is_empty() {
            return Err(failed("the Plan has no sha256 for this platform"));
        }
        let version = (!file.forceupdate).then(|| file.version.clone());
        Ok(Wanted {
            source: Source::parse(&file.url).map_err(failed)?,
            sha256: Some(file.sha256.clone()),
            version,
        })
    }

    async fn prepare(&mut self, signal: &Signal, file: &File) -> Result<(), (Phase, String)> {
        if self.prepared.as_ref().is_some_and(|(id, _)| *id == signal.id()) {
            return Ok(());
        }
        self.prepared = None;
        if !self.takes_k0s {
            return Err(failed("this node is a controller: name it among the controllers"));
        }
        let installed = guard::announced(&self.paths)
            .ok_or_else(|| failed("this k0s has read standard input, so it cannot restart"))?;
        self.wait_until_healthy().await?;
        tracing::info!("getting {} for the Plan {}", file.version, signal.plan_id);
        let upgrade =
            Upgrade::prepare(&self.paths, installed, &Agent::wanted(file)?).await.map_err(|error| {
                let is_download = matches!(error, super::UpgradeError::Download(_));
                (if is_download { Phase::FailedDownload } else { Phase::Failed }, with_causes(&error))
            })?;
        self.prepared = Some((signal.id(), upgrade));
        Ok(())
    }

    async fn wait_until_healthy(&self) -> Result<(), (Phase, String)> {
        let begun = tokio::time::Instant::now();
        while let Some(reason) = super::status(&self.paths).await.as_ref().and_then(illness) {
            if begun.elapsed() > HEALTHY_BEFORE_WITHIN {
                return Err(failed(format!("it is not healthy before the upgrade: {reason}")));
            }
            sleep(RETRY_AFTER).await;
        }
        Ok(())
    }

    fn record(&self, signal: &Signal) -> Result<Option<Record>, (Phase, String)> {
        let record = Record::read(&self.paths).map_err(|error| failed(with_causes(&error)))?;
        Ok(record.filter(|record| record.id.starts_with(&signal.order())))
    }

    async fn apply(&mut self, signal: &Signal, file: &File) -> Outcome {
        self.prepare(signal, file).await?;
        let (id, upgrade) = self.prepared.take().expect("it was just prepared");
        if let Some(configuration) = self.configuration.clone() {
            upgrade.take_backup(configuration).await.map_err(|error| failed(with_causes(&error)))?;
        }
        upgrade.begin_trial(&id, signal.healthy_within()).map_err(|error| failed(with_causes(&error)))?;
        Ok(Some(Phase::Restart))
    }

    fn follow_trial(&self, signal: &Signal, file: &File) -> Outcome {
        match self.record(signal)? {
            Some(Record { state: State::Trial, starts: 0, to, .. }) => {
                tracing::info!("restarting to try {to}");
                super::restart(std::process::id()).map_err(failed)?;
                Ok(None)
            }
            Some(Record { state: State::Trial, .. }) => Ok(None),
            Some(Record { state: State::Installed, .. }) => Ok(Some(Phase::UnCordoning)),
            Some(Record { from, reason, .. }) => Err(failed(format!("went back to {from}: {reason}"))),
            // Upstream's Autopilot has installed this file.
            None if Release::parse(&file.version) == Some(Release::own()) => Ok(Some(Phase::UnCordoning)),
            None => Err(failed("it has no record of this upgrade")),
        }
    }

    /// Puts a bundle where the worker imports it.
    async fn get_images(&self, file: &File) -> Result<(), (Phase, String)> {
        let Wanted { source, sha256, .. } = Agent::wanted(file)?;
        let shown = source.to_string();
        let name = shown.rsplit('/').next().unwrap_or_default().trim_start_matches('.');
        let bundle = self.paths.images_dir().join(if name.is_empty() { "images.tar" } else { name });
        let partial = self.paths.images_dir().join("download.partial");
        let get = async {
            files::ensure_directory(&self.paths.images_dir(), Access::new(0o755))?;
            download::verified(&source, sha256.as_deref(), &self.paths.release_key(), &partial).await?;
            Ok(super::rename(&partial, &bundle)?)
        };
        get.await.map_err(|error: super::UpgradeError| (Phase::FailedDownload, with_causes(&error)))
    }
}
