//! The table of parts: who runs each, and when.
//!
//! Four further parts must run while this machine's API server does not, so `run` starts them: the keys of Secrets, its own keys, the agent
//! of upgrades and the list of servers behind a virtual address.

use std::convert::Infallible;
use std::future::pending;

use futures::future::{BoxFuture, join, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::*;
use crate::reconcile::leadership::Leadership;
use crate::reconcile::{Part, Watches};

fn table(cx: &Context) -> Vec<Runner> {
    let (settings, mut each, mut leader) =
        (&cx.settings, Runner::default(), Runner::holder_of(leases::LEADER));
    let runs = |component| !settings.disables(component);

    each.add("definitions", definitions::Definitions::new, true);
    each.add("controllers", controllers::Controllers::new, settings.has_peers);
    each.add("control-node", control_node::OwnControlNode::new, runs("autopilot"));
    if cx.setup.is_witness {
        return vec![each];
    }
    each.add("configuration", configuration::Configuration::new, true);
    each.add("ranges", ranges::Ranges::new, true);
    each.add("nodes", nodes::Nodes::new, true);
    each.add("releases", releases::Releases::new, runs("autopilot"));
    each.add("retreat", autopilot::Retreat::new, runs("autopilot"));
    each.add("relay", autopilot::Relay::new, runs("autopilot"));
    each.add("members", members::EtcdMembers::new, settings.has_peers && cx.members().is_some());
    each.add("release", recorded_release::RecordedRelease::new, cx.setup.kubernetes.is_some());
    each.add("emulation", emulation_end::EmulationEnd::new, cx.setup.emulated.borrow().is_some());
    leader.add("first-configuration", configuration::FirstConfiguration::new, settings.has_dynamic_config);
    leader.add("endpoints", endpoints::ApiEndpoints::new, endpoints::address(cx).is_some());
    leader.add("images", image_names::ImageNames::new, true);
    leader.add("registries", registries::Registries::new, true);
    leader.add("certificates", certificates::Certificates::new, true);
    leader.add("inventory", stacks::Inventory::new, true);
    leader.add("manifests", stacks::Sources::new, true);
    leader.add("stacks", stacks::Stacks::new, true);
    leader.add("helm", helm::Charts::new, runs("helm"));
    if runs("autopilot") {
        leader.work(|cx| async move {
            let mut pilot = Runner::default();
            pilot.add("channels", autopilot::Channels::new, true);
            pilot.add("autopilot", autopilot::Pilot::new, true);
            let work = || together(pilot.parts.iter().map(|start| start(cx.clone())).collect());
            match autopilot::lease::is_contested(&cx).await {
                true => autopilot::lease::leadership(&cx).work(work).await,
                false => work().await,
            }
        });
    }
    leader.add("node-roles", node_roles::NodeRoles::new, runs("node-role"));
    leader.add("approvals", approvals::Approvals::new, runs("csr-approver"));
    leader.add("node-names", node_names::NodeNames::new, runs("system-rbac"));
    leader.add(
        "cloud-provider",
        cloud_provider::CloudProvider::new,
        settings.cloud_provider_period.is_some(),
    );
    leader.add("metrics-service", metrics_service::MetricsService::new, settings.metrics_port.is_some());

    let mut runners = vec![each, leader];
    for minor in worker_config::minors(cx.setup.kubernetes) {
        let mut holder = Runner::holder_of(&worker_config::lease(minor));
        holder.add(
            "worker-config",
            move |cx, watches| worker_config::WorkerConfig::new(cx, watches, minor),
            true,
        );
        holder.add(
            "node-checks",
            node_checks::NodeChecks::new,
            minor == crate::release::Kubernetes::default().minor,
        );
        runners.push(holder);
    }
    if let Some(scheduled) = settings.backup.clone() {
        let job = crate::backup::Job {
            scheduled,
            later: cx.own.later_backup(),
            config_file: cx.setup.config_file.clone(),
            own_stacks: cx.own_stacks(),
        };
        let mut holder = Runner::holder_of(leases::BACKUP);
        holder.work(move |cx| {
            let job = job.clone();
            async move { job.run(&cx.activity.backup).await }
        });
        runners.push(holder);
    }
    runners
}

pub async fn run(cx: Context) -> Infallible {
    together(table(&cx).iter().map(|runner| runner.run(&cx).boxed()).collect()).await
}

/// Lets the other controllers take over at once.
pub async fn release_leases(cx: &Context) {
    if cx.settings.has_peers {
        let held: Vec<_> = table(cx)
            .iter()
            .filter_map(|runner| runner.leadership(cx))
            .chain([autopilot::lease::leadership(cx)])
            .collect();
        join(leases::release(&cx.client, &cx.key()), join_all(held.iter().map(Leadership::release))).await;
    }
}

type Start = Box<dyn Fn(Context) -> BoxFuture<'static, Infallible> + Send + Sync>;

/// The parts that the holder of a lease runs, or, without one, every controller.
#[derive(Default)]
struct Runner {
    lease: Option<String>,
    parts: Vec<Start>,
}

impl Runner {
    fn holder_of(lease: &str) -> Runner {
        Runner { lease: Some(lease.to_owned()), parts: Vec::new() }
    }

    fn add<P: Part + 'static>(
        &mut self,
        name: &'static str,
        new: impl Fn(Context, &mut Watches) -> P + Copy + Send + Sync + 'static,
        is_wanted: bool,
    ) {
        if is_wanted {
            self.work(move |cx| async move {
                cx.activity.driver.run(name, |watches| new(cx.clone(), watches)).await
            });
        }
    }

    fn work<F: Future<Output = Infallible> + Send + 'static>(
        &mut self,
        work: impl Fn(Context) -> F + Send + Sync + 'static,
    ) {
        self.parts.push(Box::new(move |cx| work(cx).boxed()));
    }

    fn leadership(&self, cx: &Context) -> Option<Leadership> {
        let lease = self.lease.as_ref().filter(|_| cx.settings.has_peers)?;
        Some(Leadership::new(&cx.client, lease, &cx.identity(), cx.settings.elections.clone()))
    }

    async fn run(&self, cx: &Context) -> Infallible {
        let work = || {
            let cx = cx.anew();
            together(self.parts.iter().map(|start| start(cx.clone())).collect())
        };
        match self.leadership(cx) {
            Some(leadership) => leadership.work(work).await,
            None => work().await,
        }
    }
}

async fn together(mut work: FuturesUnordered<BoxFuture<'_, Infallible>>) -> Infallible {
    work.next().await;
    pending().await
}
