//! Keeps the objects of all stacks in the cluster as the manifests are: those of k0s and those of the user.
//!
//! Invariant: a stack is deleted only if this controller has seen its directory disappear, or if it is one of k0s' own that was
//! turned off. Another controller's manifests may be missing here, and their objects must survive a change of the leader. Stacks of
//! k0s stay as they are until the cluster's configuration is known.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use kube::Client;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::addons::{self, Addon, Inputs};
use super::applier::Applier;
use super::manifests::{self, Changes};
use super::{Desired, Settings, api, bootstrap_rbac, configuration};
use crate::blocking::blocking;
use crate::config::{self, ClusterConfig, Provider};

/// Pause after an error; doubled with each one that follows.
const RETRY_AFTER: Duration = Duration::from_secs(2);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

pub struct Stacks<'a> {
    settings: &'a Settings,
    applier: Applier,
    /// True if the configuration of the stacks of k0s is known.
    has_configuration: bool,
    /// Stacks whose directories were seen.
    states: BTreeMap<String, State>,
}

/// The last attempt to apply a stack.
struct State {
    checksum: [u8; 32],
    /// Time of the next attempt and the pause before it, if this one has failed.
    retry: Option<(Instant, Duration)>,
    /// The last errors. They are not logged again until they change.
    errors: Vec<String>,
}

/// Applies the stacks, and again whenever a manifest, the configuration or the number of nodes changes.
pub async fn run(
    client: &Client,
    settings: &Settings,
    mut desired: watch::Receiver<Desired>,
    mut nodes: watch::Receiver<Option<u32>>,
) -> Infallible {
    let applier = loop {
        match Applier::new(client.clone()).await {
            Ok(applier) => break applier,
            Err(error) => tracing::warn!("cannot list the objects of stacks: {}", api::reason(&error)),
        }
        sleep(RETRY_AFTER).await;
    };
    let mut stacks = Stacks { settings, applier, has_configuration: false, states: BTreeMap::new() };
    // Otherwise each start would reduce the replicas for a moment.
    let mut nodes_now = listed(&mut nodes).await;
    let mut changes = Changes::new();
    let directory = settings.paths.manifests_dir();
    loop {
        let current = desired.borrow_and_update().clone();
        if let Some(config) = &current.of_objects() {
            let inputs = Inputs {
                config,
                disabled: &settings.disabled,
                nodes: nodes_now,
                controllers: current.controllers,
                has_konnectivity: settings.has_konnectivity,
            };
            stacks.write_addons(&inputs).await;
            stacks.has_configuration = true;
        }
        changes.watch(&directory);
        stacks.apply_all().await;
        tokio::select! {
            () = changes.settled() => {}
            Ok(()) = desired.changed() => {}
            number = listed(&mut nodes) => nodes_now = number,
            () = stacks.next_retry() => {}
        }
    }
}

/// The next number of nodes that differs from the last.
async fn listed(nodes: &mut watch::Receiver<Option<u32>>) -> u32 {
    loop {
        if nodes.changed().await.is_err() {
            return std::future::pending().await;
        }
        if let Some(number) = *nodes.borrow_and_update() {
            return number;
        }
    }
}

impl Stacks<'_> {
    /// Writes the manifests of k0s' own stacks where all manifests are.
    async fn write_addons(&mut self, inputs: &Inputs<'_>) {
        let mut addons = addons::all(inputs);
        if let Some(problem) = self.changed_provider(inputs.config) {
            tracing::error!("{problem}");
            addons.retain(|addon| addon.stack != addons::KUBE_ROUTER);
        }
        if inputs.nodes == 0 && !self.applier.has(addons::METRICS_SERVER) {
            // Kubernetes deletes no namespace while an API has no server, and this one needs a node to run on.
            addons.retain(|addon| addon.stack != addons::METRICS_SERVER);
        }
        let mut files = Vec::new();
        for Addon { stack, file, objects } in addons {
            match objects {
                Ok(objects) => {
                    files.push((self.settings.paths.manifests_dir().join(stack).join(file), objects))
                }
                // The manifest stays as it was.
                Err(error) => tracing::error!("stack {stack}: {error}"),
            }
        }
        let written = blocking(move || {
            let write =
                |(path, objects): (PathBuf, Option<Vec<Value>>)| manifests::write(&path, objects.as_deref());
            files.into_iter().map(write).collect::<Vec<_>>()
        });
        for error in written.await.into_iter().filter_map(Result::err) {
            tracing::error!("{error}: {}", error.source);
        }
    }

    /// Removing the pod network of a running cluster would cut off every pod.
    fn changed_provider(&self, config: &ClusterConfig) -> Option<String> {
        let provider = config.spec.network.provider;
        let is_disabled = self.settings.disables("network-provider");
        let has_kube_router = self.applier.has(addons::KUBE_ROUTER);
        (provider != Provider::KubeRouter && has_kube_router && !is_disabled)
            .then(|| format!("cannot change CNI provider from {} to {provider}", Provider::KubeRouter))
    }

    async fn apply_all(&mut self) {
        let directory: PathBuf = self.settings.paths.manifests_dir();
        let mut found = match blocking(move || manifests::read(&directory)).await {
            Ok(found) => found,
            Err(error) => return tracing::error!("{error}: {}", error.source),
        };
        if !self.settings.disables("system-rbac") {
            let objects = bootstrap_rbac::objects();
            self.apply(bootstrap_rbac::STACK, [0; 32], || Ok(objects)).await;
        }
        if self.settings.has_dynamic_config {
            self.apply(configuration::DEFINITION_STACK, [0; 32], || Ok(vec![config::definition()])).await;
        }
        if self.settings.disables("applier-manager") {
            return;
        }
        let mut own = BTreeSet::from(addons::STACKS);
        if !self.has_configuration {
            // Files of an earlier time as the leader may be older than the objects.
            found.retain(|stack, _| !own.contains(stack.as_str()));
            own.clear();
        }
        for (stack, files) in &found {
            self.apply(stack, files.checksum(), || files.objects().map_err(|error| error.to_string())).await;
        }
        own.retain(|stack| self.applier.has(stack));
        let is_built_in =
            |stack: &str| [bootstrap_rbac::STACK, configuration::DEFINITION_STACK].contains(&stack);
        let seen = self.states.keys().map(String::as_str).filter(|stack| !is_built_in(stack));
        let gone: BTreeSet<String> =
            seen.chain(own).filter(|stack| !found.contains_key(*stack)).map(str::to_owned).collect();
        for stack in gone {
            self.apply(&stack, [0; 32], || Ok(Vec::new())).await;
            if self.states.get(&stack).is_some_and(|state| state.retry.is_none()) {
                self.states.remove(&stack);
            }
        }
    }

    /// Applies a stack if it has changed, or if it is time for another attempt.
    async fn apply(
        &mut self,
        stack: &str,
        checksum: [u8; 32],
        objects: impl FnOnce() -> Result<Vec<Value>, String>,
    ) {
        let last = self.states.get(stack).filter(|last| last.checksum == checksum);
        let is_due = |last: &State| last.retry.is_some_and(|(at, _)| at <= Instant::now());
        if last.is_some_and(|last| !is_due(last)) {
            return;
        }
        let pause = last.and_then(|last| last.retry).map_or(RETRY_AFTER, |(_, pause)| pause * 2);
        let pause = pause.min(RETRY_AFTER_MAX);
        let errors: Vec<String> = match objects() {
            Ok(objects) => {
                let number = objects.len();
                let errors = self.applier.apply(stack, objects).await;
                if errors.is_empty() {
                    tracing::info!("stack {stack} has {number} objects");
                }
                errors.iter().map(ToString::to_string).collect()
            }
            Err(error) => vec![error],
        };
        if self.states.get(stack).is_none_or(|last| last.errors != errors) {
            for error in &errors {
                tracing::error!("stack {stack}: {error}");
            }
        }
        let retry = (!errors.is_empty()).then(|| (Instant::now() + pause, pause));
        self.states.insert(stack.to_owned(), State { checksum, retry, errors });
    }

    /// Waits until a stack that has failed is due again.
    async fn next_retry(&self) {
        match self.states.values().filter_map(|state| state.retry).min() {
            Some((at, _)) => sleep_until(at).await,
            None => std::future::pending().await,
        }
    }
}
