//! The table of parts (reconcilers). It says which controllers run each part, and under which condition.
//!
//! Four more parts must also run while this machine's API server is down, so `node` starts them. They manage the keys of Secrets,
//! the controller's own keys, this machine's upgrades, and the list of servers behind a virtual IP.

use std::sync::Arc;

use crate::cluster::configuration::{self, ranges};
use crate::cluster::context::Context;
use crate::cluster::controllers::{agreement, endpoints, members, metrics_service, own_lease};
use crate::cluster::images::{registries, selection};
use crate::cluster::nodes::{
    addresses, approvals, cloud_provider, names, reachability, roles, worker_config,
};
use crate::cluster::runner::{Runner, Table};
use crate::cluster::{definitions, helm, leases, stacks};
use crate::rotation::leader;
use crate::upgrade::autopilot;
use crate::upgrade::context::{SharedFleet, with_fleet};
use crate::upgrade::releases::{control_node, drift, emulation_end, recorded_minor};
use crate::upgrade::rollback::cluster::ClusterRollback;
use crate::upgrade::trial::responder;

pub fn table() -> impl Table {
    let fleet = SharedFleet::default();
    move |cx: &Context| runners(cx, &fleet)
}

fn runners(cx: &Context, fleet: &SharedFleet) -> Vec<Runner> {
    let settings = &cx.settings;
    let mut each = Runner::default();
    let mut leader = Runner::holder_of(leases::LEADER);
    let runs = |component| !settings.disables(component);

    each.add("definitions", definitions::Definitions::new, true);
    each.add("controllers", own_lease::Controllers::new, settings.has_peers);
    each.add("control-node", control_node::OwnControlNode::new, runs("autopilot"));
    if settings.is_witness {
        return vec![each];
    }
    each.add("agreement", agreement::Agreement::new, settings.has_peers);
    each.add("configuration", configuration::Configuration::new, true);
    each.add("ranges", ranges::Ranges::new, true);
    each.add("nodes", reachability::Nodes::new, true);
    each.add("node-addresses", addresses::NodeAddresses::new, true);
    each.add("releases", with_fleet(fleet, drift::Releases::new), runs("autopilot"));
    // The name "retreat" must stay, because it is a label value in released metrics.
    each.add("retreat", with_fleet(fleet, ClusterRollback::new), runs("autopilot"));
    each.add("relay", with_fleet(fleet, autopilot::Relay::new), runs("autopilot"));
    each.add("members", members::EtcdMembers::new, settings.has_peers && cx.members().is_some());
    each.add(
        "release",
        with_fleet(fleet, recorded_minor::RecordedRelease::new),
        settings.kubernetes.is_some(),
    );
    each.add("emulation", emulation_end::EmulationEnd::new, cx.emulated.borrow().is_some());
    leader.add("first-configuration", configuration::FirstConfiguration::new, settings.has_dynamic_config);
    leader.add("endpoints", endpoints::ApiEndpoints::new, endpoints::address(cx).is_some());
    leader.add("images", selection::ImageNames::new, true);
    leader.add("registries", registries::Registries::new, true);
    leader.add("certificates", leader::Certificates::new, true);
    leader.add("inventory", stacks::Inventory::new, true);
    leader.add("manifests", stacks::Sources::new, true);
    leader.add("stacks", stacks::Stacks::new, true);
    leader.add("helm", helm::Charts::new, runs("helm"));
    if runs("autopilot") {
        let mut pilot = Runner::default();
        pilot.add("channels", with_fleet(fleet, autopilot::Channels::new), true);
        pilot.add("autopilot", with_fleet(fleet, autopilot::Pilot::new), true);
        let pilot = Arc::new(pilot);
        leader.work(move |cx| {
            let pilot = Arc::clone(&pilot);
            async move {
                match autopilot::lease::is_contested(&cx).await {
                    true => autopilot::lease::leadership(&cx).work(|| pilot.start(&cx)).await,
                    false => pilot.start(&cx).await,
                }
            }
        });
        leader.may_also_hold(autopilot::lease::leadership(cx));
    }
    leader.add("node-roles", roles::NodeRoles::new, runs("node-role"));
    leader.add("approvals", approvals::Approvals::new, runs("csr-approver"));
    leader.add("node-names", names::NodeNames::new, runs("system-rbac"));
    leader.add(
        "cloud-provider",
        cloud_provider::CloudProvider::new,
        settings.cloud_provider_period.is_some(),
    );
    leader.add("metrics-service", metrics_service::MetricsService::new, settings.metrics_port.is_some());

    let mut runners = vec![each, leader];
    for minor in worker_config::minors(settings.kubernetes) {
        let mut holder = Runner::holder_of(&worker_config::lease(minor));
        holder.add(
            "worker-config",
            move |cx, watches| worker_config::WorkerConfig::new(cx, watches, minor),
            true,
        );
        holder.add(
            "node-checks",
            responder::NodeChecks::new,
            minor == crate::config::release::Kubernetes::default().minor,
        );
        runners.push(holder);
    }
    if let Some(job) = settings.backup.clone() {
        let mut holder = Runner::holder_of(leases::BACKUP);
        holder.work(move |cx| {
            let job = job.clone();
            async move { job.run(&cx.activity.backup).await }
        });
        runners.push(holder);
    }
    runners
}
