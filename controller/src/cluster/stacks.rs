//! Keeps the objects of all stacks in the cluster as the manifests are: those of k0s and those of the user.
//!
//! Invariant: a stack is deleted only if this controller has seen its directory disappear, or if it is one of k0s' own that was
//! turned off. Another controller's manifests may be missing here, and their objects must survive a change of the leader. Stacks of
//! k0s stay as they are until the cluster's configuration, its nodes, its images and its controllers are known.
//!
//! This file decides which stacks exist; `schedule` decides when each is applied.

mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::join;
use kube::Client;
use tokio::sync::watch;
use tokio::time::sleep;
use worker::status::problems::{Reporter, Severity};

use super::addons::{self, Inputs, calico};
use super::applier::Applier;
use super::image_choice::{self, Chosen};
use super::image_names;
use super::manifests::{self, Changes, Files};
use super::{Desired, Settings, api, bootstrap_rbac, configuration};
use crate::blocking::blocking;
use crate::config::{self, ClusterConfig, Provider};
use crate::release::Kubernetes;
use schedule::{Schedule, Source};

/// Pause before the directory of manifests is written and read again after an error.
const RETRY_AFTER: Duration = Duration::from_secs(10);

struct Stacks<'a> {
    client: &'a Client,
    settings: &'a Settings,
    applier: &'a Applier,
    schedule: Schedule<'a>,
    /// Stacks of k0s that are turned off. `None` until their configuration is known.
    turned_off: Option<BTreeSet<&'static str>>,
    /// False once it is known that the stacks with Calico's names are the user's.
    owns_calico: bool,
    /// Files that were logged as ignored.
    ignored: BTreeSet<PathBuf>,
    own_problem: Reporter,
    directory_problem: Reporter,
}

/// Applies the stacks, and again whenever a manifest, the configuration or the number of nodes changes.
pub async fn run(
    client: &Client,
    settings: &Settings,
    desired: watch::Receiver<Desired>,
    nodes: watch::Receiver<Option<u32>>,
    images: (Kubernetes, watch::Receiver<Option<Chosen>>),
) -> Infallible {
    let applier = Applier::new(client.clone());
    // Workloads show which of k0s' own stacks are installed. Other kinds may take long, or never answer.
    applier.take_inventory(|kind| kind.group == "apps" && kind.kind != "ControllerRevision").await;
    let stacks = Stacks {
        client,
        settings,
        applier: &applier,
        schedule: Schedule::new(&applier),
        turned_off: None,
        owns_calico: true,
        ignored: BTreeSet::new(),
        own_problem: Reporter::new("manifests of k0s"),
        directory_problem: Reporter::new("manifests"),
    };
    join(stacks.follow(desired, nodes, images), applier.take_inventory(|_| true)).await.0
}

impl Stacks<'_> {
    async fn follow(
        mut self,
        mut desired: watch::Receiver<Desired>,
        mut nodes: watch::Receiver<Option<u32>>,
        (kubernetes, mut images): (Kubernetes, watch::Receiver<Option<Chosen>>),
    ) -> Infallible {
        let mut changes = Changes::new();
        loop {
            let current = desired.borrow_and_update().clone();
            let nodes_now = *nodes.borrow_and_update();
            let mut has_failed = false;
            let chosen = images.borrow_and_update().clone();
            if let (Some(config), Some(nodes), Some(chosen)) = (&mut current.of_objects(), nodes_now, chosen)
            {
                image_choice::use_in(&mut config.spec.images, kubernetes, &chosen.choices);
                let inputs = Inputs {
                    config,
                    disabled: &self.settings.disabled,
                    nodes,
                    controllers: current.controllers,
                    has_had_several_controllers: current.has_had_several(),
                    has_konnectivity: self.settings.has_konnectivity,
                };
                has_failed = !self.write_addons(&inputs, &chosen).await;
            }
            changes.watch(&self.settings.paths.manifests_dir());
            self.add_built_in().await;
            if !self.settings.disables("applier-manager") {
                has_failed |= !self.read().await;
            }
            tokio::select! {
                () = changes.settled() => {}
                Ok(()) = desired.changed() => {}
                Ok(()) = nodes.changed() => {}
                Ok(()) = images.changed() => {}
                () = self.schedule.work() => {}
                () = sleep(RETRY_AFTER), if has_failed => {}
            }
        }
    }

    /// Writes the manifests of k0s' own stacks where all manifests are. Returns false if a file could not be written.
    async fn write_addons(&mut self, inputs: &Inputs<'_>, images: &Chosen) -> bool {
        let mut addons = addons::all(inputs);
        for addon in addons.iter_mut().filter(|addon| images.is_provisional && addon.stack != addons::CALICO)
        {
            addon.objects.iter_mut().flatten().for_each(|objects| image_names::hold_back(objects));
        }
        let mut problems = Vec::new();
        self.owns_calico = inputs.config.spec.network.provider == Provider::Calico;
        if let Some(problem) = self.changed_provider(inputs.config).await {
            problems.push(problem);
            self.owns_calico = true;
            addons.retain(|addon| ![addons::KUBE_ROUTER, addons::CALICO].contains(&addon.stack));
        }
        let calico = addons.iter_mut().find(|addon| addon.stack == addons::CALICO);
        if let Some(Ok(Some(objects))) = calico.map(|addon| &mut addon.objects) {
            if let Err(error) = calico::keep_running_pods(self.client, objects).await {
                let message = format!("cannot read Calico's workloads: {}", api::reason(&error));
                self.own_problem.report(Severity::Warning, message, "");
                return false;
            }
            if !self.settings.disables("applier-manager") {
                self.schedule.set(addons::CALICO_DEFINITIONS, Source::BuiltIn(calico::definitions)).await;
            }
        }
        if inputs.nodes == 0 && !self.applier.ledger().has(addons::METRICS_SERVER) {
            // Kubernetes deletes no namespace while an API has no server, and this one needs a node to run on.
            addons.retain(|addon| addon.stack != addons::METRICS_SERVER);
        }
        let (mut files, mut turned_off) = (Vec::new(), BTreeSet::new());
        for addon in addons {
            let (stack, directory) = (addon.stack, self.settings.paths.manifests_dir().join(addon.stack));
            turned_off.extend(matches!(addon.objects, Ok(None)).then_some(stack));
            match addon.into_files() {
                Ok(own) => {
                    files.extend(own.into_iter().map(|(file, objects)| (directory.join(file), objects)))
                }
                // The manifest stays as it was.
                Err(error) => problems.push(format!("stack {stack}: {error}")),
            }
        }
        self.turned_off = Some(turned_off);
        let errors: Vec<_> = blocking(move || {
            files
                .iter()
                .filter_map(|(path, objects)| manifests::write(path, objects.as_deref()).err())
                .collect()
        })
        .await;
        problems.extend(errors.iter().map(|error| format!("{error}: {}", error.source)));
        match problems.is_empty() {
            true => self.own_problem.resolve(),
            false => self.own_problem.report(Severity::Error, problems.join("; "), ""),
        }
        errors.is_empty()
    }

    /// Removing the pod network of a running cluster, or adding a second one, would cut off every pod.
    async fn changed_provider(&mut self, config: &ClusterConfig) -> Option<String> {
        if self.settings.disables("network-provider") {
            return None;
        }
        let provider = config.spec.network.provider;
        let installed = if self.applier.ledger().has(addons::KUBE_ROUTER) {
            Provider::KubeRouter
        } else if self.applier.ledger().has_object(addons::CALICO, "DaemonSet", calico::NODE) {
            Provider::Calico
        } else {
            return None;
        };
        if (installed, provider) == (Provider::Calico, Provider::Custom) {
            // It may be the user's own Calico. It stays in either case.
            super::pod_network::replaced_provider(self.client, provider.as_str()).await.ok()??;
        }
        (installed != provider).then(|| super::pod_network::refusal(installed, provider.as_str()))
    }

    async fn add_built_in(&mut self) {
        if !self.settings.disables("system-rbac") {
            self.schedule.set(bootstrap_rbac::STACK, Source::BuiltIn(bootstrap_rbac::objects)).await;
        }
        if self.settings.has_dynamic_config {
            let source = Source::BuiltIn(|| vec![config::definition()]);
            self.schedule.set(configuration::DEFINITION_STACK, source).await;
        }
    }

    /// Gives the schedule the stacks as they are on the disk. Returns false if the directory could not be read.
    async fn read(&mut self) -> bool {
        let directory = self.settings.paths.manifests_dir();
        let mut found = match blocking(move || manifests::read(&directory)).await {
            Ok(found) => found,
            Err(error) => {
                let message = format!("{error}: {}", error.source);
                self.directory_problem.report(Severity::Error, message, "all stacks stay as they are");
                return false;
            }
        };
        self.directory_problem.resolve();
        for (path, why) in found.ignored.iter().filter(|(path, _)| !self.ignored.contains(*path)) {
            tracing::warn!("{} is not applied: {why}", path.display());
        }
        self.ignored = found.ignored.into_keys().collect();

        if self.owns_calico {
            // Files that upstream k0s has left. The definitions are applied from memory.
            found.stacks.remove(addons::CALICO_DEFINITIONS);
        }
        let of_calico: &[&str] =
            if self.owns_calico { &[addons::CALICO, addons::CALICO_DEFINITIONS] } else { &[] };
        let is_own = |stack: &str| addons::STACKS.contains(&stack) || of_calico.contains(&stack);
        let mut gone = self.schedule.with_files();
        gone.retain(|stack| !is_own(stack));
        gone.extend(self.turned_off.iter().flatten().map(|stack| (*stack).to_owned()));
        gone.retain(|stack| !found.stacks.contains_key(stack));
        let (mut own, users): (BTreeMap<String, Files>, _) =
            found.stacks.into_iter().partition(|(stack, _)| is_own(stack));
        if self.turned_off.is_none() {
            // Files of an earlier time as the leader may be older than the objects.
            own.clear();
        }
        for (stack, files) in own.into_iter().chain(users) {
            self.schedule.set(&stack, Source::Files(files)).await;
        }
        for stack in gone {
            self.schedule.set(&stack, Source::Gone).await;
        }
        true
    }
}
