//! Virtual IPs that the controllers share by VRRP, as configured in `spec.network.controlPlaneLoadBalancing`.
//!
//! ```text
//! packet ◄─► link (sockets, addresses) ◄─► router ◄─► election (pure)        proxy: connections to the healthy API servers
//! ```
//! Invariant: an address has a lifetime of three advertisement intervals, so the kernel removes it if this process dies or hangs.
//! The packets are the same as those of keepalived with upstream's settings, so k0s and keepalived can share an address.

mod election;
mod interface;
mod leftovers;
mod link;
pub mod packet;
mod proxy;
mod router;
mod servers;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use worker::host::paths::Paths;

use crate::config::{Cidr, ClusterSpec};
use crate::kubernetes::reconcile::Driver;

/// Time for the proxy's connections to close before the virtual address is removed. Once the address is gone, a client would
/// notice the lost connection only by its own timeout.
const CLOSED_WITHIN: Duration = Duration::from_millis(20);

pub(crate) const SEVERAL_HOLDERS: &str = "give the controllers the same vrrpInstances, and let VRRP (IP protocol 112) pass between them. If the network has no multicast, set unicastPeers";
pub(crate) const SILENT: &str = "check the firewall of the controller that holds the address. \
    Look in `iptables -t nat -S` for a REDIRECT rule left by upstream k0s. Make sure that no other machine has the address";

/// True if the proxy or kube-apiserver listens on the virtual addresses.
pub(crate) fn leads_to_api(spec: &ClusterSpec) -> bool {
    !spec.api.only_bind_to_address
        || spec.network.keepalived().is_some_and(|settings| !settings.disable_load_balancer)
}

/// The tasks that hold the virtual addresses. Dropping this value releases the addresses.
#[derive(Debug, Default)]
pub struct VirtualAddresses {
    routers: JoinSet<()>,
    proxy: JoinSet<()>,
}

/// The machine that advertises each address, as far as this controller knows. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct Holders(watch::Sender<BTreeMap<IpAddr, Option<Holder>>>);

#[derive(Clone, Copy)]
struct Holder {
    source: IpAddr,
    is_own: bool,
}

impl Holders {
    fn set(&self, addresses: &[Cidr], holder: Option<Holder>) {
        self.0.send_modify(|all| all.extend(addresses.iter().map(|address| (address.address(), holder))));
    }

    /// The addresses that this controller holds.
    pub fn own(&self) -> Vec<String> {
        self.0
            .borrow()
            .iter()
            .filter(|(_, holder)| holder.is_some_and(|holder| holder.is_own))
            .map(|(address, _)| address.to_string())
            .collect()
    }

    pub fn current(&self) -> BTreeMap<String, String> {
        self.0
            .borrow()
            .iter()
            .filter_map(|(address, holder)| Some((address.to_string(), holder.as_ref()?.source.to_string())))
            .collect()
    }
}

impl VirtualAddresses {
    /// Starts nothing if the configuration has no virtual address. Errors are reported as problems in the status, and the failed
    /// step is retried.
    pub(crate) fn start_on(
        spec: &ClusterSpec,
        paths: &Paths,
        driver: Driver,
        holders: &Holders,
    ) -> VirtualAddresses {
        let mut started = VirtualAddresses::default();
        let Some(settings) = spec.network.keepalived() else { return started };
        started.routers.spawn(leftovers::remove_redirects(spec.clone(), paths.clone()));
        let (readiness, is_ready) = watch::channel(false);
        for router in settings.routers() {
            let run = router::run(router, spec.api.address, is_ready.clone(), holders.clone());
            started.routers.spawn(async { match run.await {} });
        }
        let probe = proxy::follow_readiness(paths.clone(), spec.api.local_url(), readiness);
        started.routers.spawn(async { match probe.await {} });
        for address in spec.network.virtual_addresses().into_iter().filter(|_| leads_to_api(spec)) {
            let probe =
                proxy::report_silence((address, spec.api.port.get()).into(), paths.clone(), is_ready.clone());
            started.routers.spawn(async { match probe.await {} });
        }
        if !settings.disable_load_balancer {
            let run = proxy::run(spec.clone(), paths.clone(), is_ready, driver);
            started.proxy.spawn(async { match run.await {} });
        }
        started
    }

    /// Hands the addresses to another controller.
    pub async fn stop(&mut self) {
        if !self.proxy.is_empty() {
            self.proxy.shutdown().await;
            tokio::time::sleep(CLOSED_WITHIN).await;
        }
        self.routers.shutdown().await;
    }
}
