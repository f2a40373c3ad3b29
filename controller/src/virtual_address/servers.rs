//! Gives the proxy the list of the cluster's API servers. Invariant: the list is never empty, and never has a virtual address.

use std::future::ready;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kube::Api;
use tokio::sync::watch;
use worker::host::paths::Paths;
use worker::role::load_balancer::Servers;

use crate::config::ClusterSpec;
use crate::kubernetes::reconcile::{Cache, Connect, Decision, Failure, Part, Subject, Watches, named};
use crate::kubernetes::{api_client, api_servers};

const SUBJECT: &str = "API servers behind the virtual address";

pub struct ServerList {
    listed: Cache<Servers>,
    shared: Vec<IpAddr>,
    of_proxy: watch::Sender<Servers>,
}

pub struct Facts {
    listed: Servers,
    /// The virtual addresses.
    shared: Vec<IpAddr>,
}

impl ServerList {
    pub fn new(
        spec: &ClusterSpec,
        paths: &Paths,
        of_proxy: watch::Sender<Servers>,
        watches: &mut Watches,
    ) -> ServerList {
        let paths = paths.clone();
        let api = spec.api.clone();
        let connect: Connect = Arc::new(move || Box::pin(ready(api_client::admin(&paths, &api).ok())));
        let listed = watches.reconnecting(
            connect,
            |client| Api::namespaced(client, "default"),
            named("kubernetes"),
            |endpoints| Some(api_servers::addresses(&endpoints)),
        );
        ServerList { listed, shared: spec.network.virtual_addresses(), of_proxy }
    }
}

impl Part for ServerList {
    type Facts = Facts;
    type Step = Servers;

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        Ok(Facts { listed: self.listed.only()?.unwrap_or_default(), shared: self.shared.clone() })
    }

    fn decide(Facts { mut listed, shared }: Facts, decision: &mut Decision<Servers>) {
        // An operator's own list of API servers may contain a virtual address, which would lead back to the proxy.
        listed.retain(|server| server.parse().is_ok_and(|server: SocketAddr| !shared.contains(&server.ip())));
        if !listed.is_empty() {
            decision.step(Subject::warning(SUBJECT), listed);
        }
    }

    async fn act(&self, servers: &Servers) -> Result<(), Failure> {
        self.of_proxy.send_if_modified(|last| std::mem::replace(last, servers.clone()) != *servers);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proxy_gets_only_real_servers_and_keeps_its_list_without_any() {
        for (listed, expected) in [
            ("10.0.0.9:6443 10.0.0.1:6443", &[r#"["10.0.0.1:6443"]"#][..]),
            ("10.0.0.9:6443", &[]),
            ("", &[]),
        ] {
            let listed = listed.split_whitespace().map(str::to_owned).collect();
            Decision::of::<ServerList>(Facts { listed, shared: vec![[10, 0, 0, 9].into()] }).assert(expected);
        }
    }
}
