//! Runs a node that `assembly` has prepared: claims its name, starts the kubelet, and then runs the loops that keep the node working.
//!
//! This is the last step of a start. The loops are futures of one task, so they all end when [`Worker::run_with`] is dropped.

use std::convert::Infallible;
use std::future::pending;

use tokio::sync::{Notify, mpsc};

use super::assembly::{Assembled, ManagedRuntime};
use super::bootstrap::Join;
use super::changes::{follow_machine, follow_profile};
use super::kubelet::Kubelet;
use super::machine::Machine;
use super::name_claim::NameClaim;
use super::registration::Registration;
use super::resolved::Resolved;
use super::runtime::Runtime;
use super::trust::Trust;
use super::{KUBELET_STAGE, Worker, WorkerError, deprecations, readiness, registries, system_images};
use crate::host::ports;

impl Worker {
    pub(super) async fn run_assembled(
        &mut self,
        node: &Assembled<'_>,
        managed: Option<ManagedRuntime>,
        ready: impl AsyncFnOnce(),
    ) -> Result<Infallible, WorkerError> {
        let Resolved { config, name, .. } = node.resolved;
        let machine = Machine::detect(config, &node.profile, node.has_own_cloud_provider.subscribe(), name)?;
        let claim = NameClaim::new(&node.connection, &config.kubelet.root_dir, name)?;
        let access = &node.connection.access;
        if matches!(config.join, Join::Cluster(_)) && !access.has_certificate() {
            claim.get_certificate(&self.readiness).await?;
            access.joined(&config.paths).await?;
        } else {
            claim.wait_for_other_holder(&self.readiness).await;
        }
        self.start_kubelet(node.kubelet(&machine)?).await?;
        ready().await;

        let mut runtime = None;
        if let Some(managed) = managed {
            runtime = Some(managed.runtime);
            self.tasks.spawn(async move { match managed.bundles.follow().await {} });
        }
        self.run_loops(node, runtime, machine, &claim).await
    }

    async fn start_kubelet(&mut self, kubelet: Kubelet) -> Result<(), WorkerError> {
        for overridden in &kubelet.overridden {
            tracing::warn!("{overridden}");
        }
        self.launcher.reclaim(&kubelet.component).await?;
        ports::check(&kubelet.ports)?;
        Ok(self.group.apply_stage(KUBELET_STAGE, vec![kubelet.component]).await?)
    }

    async fn run_loops(
        &mut self,
        node: &Assembled<'_>,
        runtime: Option<Runtime>,
        machine: Machine<'_>,
        claim: &NameClaim<'_>,
    ) -> Result<Infallible, WorkerError> {
        let Worker { group, controllers, readiness, refresh, .. } = self;
        let Assembled { resolved, connection, profile, .. } = node;
        let Resolved { config, name, source, .. } = resolved;
        let joined = async {
            connection.access.joined(&config.paths).await?;
            Ok(claim.record().await)
        };
        let deprecations = async {
            if config.own_runtime.is_some() {
                return pending().await;
            }
            deprecations::follow(
                &connection.access,
                &connection.server,
                name,
                &config.paths.containerd_socket(),
            )
            .await
        };
        // `Trust` and `Registration` wait for the result of each restart anyway, so they can also wait for room in the queue.
        let (restarts, asked) = mpsc::channel(1);
        let examined = readiness::Node {
            name,
            connection,
            profile,
            components: group.board(),
            runtime: config.runtime_client(),
            config,
            source,
            search_path: resolved.path_of_components(),
            registration: Registration::new(restarts.clone()),
        };
        let renewed = Notify::new();
        let trust = Trust { config, connection, claim, name, restarts };
        tokio::select! {
            ended = joined => ended,
            never = Box::pin(trust.follow()) => match never {},
            never = Box::pin(super::dns_relay::run()) => match never {},
            never = Box::pin(super::pod_dns::follow(config, profile)) => match never {},
            never = deprecations => match never {},
            never = system_images::report(config, connection, name) => match never {},
            never = Box::pin(registries::follow(config, connection)) => match never {},
            never = Box::pin(readiness::follow(examined, readiness, refresh)) => match never {},
            never = follow_profile(node, &renewed, controllers) => match never {},
            never = follow_machine(group, runtime, machine, node, (asked, &renewed)) => match never {},
        }
    }
}
