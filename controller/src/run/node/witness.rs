//! `k0s controller --witness`: a member of the datastore with the cluster's keys, and without a control plane.
//!
//! The API's port on loopback leads to the API servers of the controllers. So commands, upgrades, rotations of keys and a kubelet work as on
//! a controller. The vote depends on none of that.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{OptionFuture, join_all, join3, join4};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep;
use worker::host::paths::Paths;
use worker::role::controller_health::{self, Pace};
use worker::role::load_balancer::{First, LoadBalancer};
use worker::status::problems::{Reporter, Severity};

use super::{CLUSTER, Node, beside};
use crate::cluster::{self, Roster};
use crate::config::{self, join_host_port};
use crate::datastore;
use crate::datastore::client::Client;
use crate::datastore::members::Members;
use crate::join::entry::Wanted;
use crate::kubernetes::api_client;
use crate::os::accounts::Accounts;
use crate::rotation::certificates::Certificates;
use crate::rotation::own_keys::{Order, OwnKeys};
use crate::run::kubelet::Fitted;
use crate::run::prepare::{authorities, claim_kubelet_directory};
use crate::run::{ControllerOptions, RunError, facts, kubelet_certificate};

/// No API server reads here.
const CACHE_BYTES: usize = 256 << 10;
const PACE: Pace = Pace { ask_every: Duration::from_secs(2), healthy_within: Duration::from_secs(4) };
const LIST_EVERY: Duration = Duration::from_secs(5);
/// Each API server keeps a key with its address here, unless the cluster has an external address.
const ADVERTISED: &str = "/registry/masterleases/";

impl Node {
    pub(super) async fn run_as_witness(
        &mut self,
        options: &ControllerOptions,

        is_ready: oneshot::Sender<()>,
    ) -> Result<Infallible, RunError> {
        let (ControllerOptions { paths, .. }, spec) = (options, &options.config.spec);
        let config::Datastore::Raft { peer_address, .. } = &options.datastore else {
            unreachable!("the flags were checked")
        };

        options.worker.iter().try_for_each(claim_kubelet_directory)?;
        let accounts = Accounts::of_this_process(&spec.install_config.users)?;
        let (authorities, place) = authorities(options, Wanted::Place).await?;
        let mut certificates =
            Certificates::issue(authorities, paths.clone(), facts::of_pki(options, accounts.clone())).await?;
        kubelet_certificate::provide(options, certificates.cluster_ca());
        let client_urls = vec![kine_rs::backend::WITNESS_URL.to_owned()];
        let base = kine_rs::config::Config { client_urls, cache_bytes: CACHE_BYTES, ..Default::default() };
        self.start_datastore(options, &accounts, place, base).await?;
        self.serve_metrics(options, watch::channel(Vec::new()).1).await?;

        let (config, settings) = (
            Arc::new(options.config.clone()),
            facts::of_cluster(options, &facts::of_plan(options, accounts), None),
        );
        self.follow_upgrades(options, &config, &settings, None);
        let (own_keys, orders) = OwnKeys::new(paths, spec, Roster::new(&settings, spec.api.address).own());
        let (handle, reconciler) =
            cluster::task::new(config, settings, self.shared(options), crate::run::parts::table());
        self.tasks.spawn(CLUSTER, reconciler);
        let kubelet = OptionFuture::from(options.worker_config().map(Fitted::new)).await;

        let Node { worker, tasks, cluster, activity, starting, in_use, .. } = self;
        let cluster = cluster.insert(handle);
        let vote = async {
            let members = Members::of(&paths.datastore_socket());
            members.wait_until_voter(&config::peer_url(peer_address)).await;
            datastore::existing::remember(&options.datastore, paths)?;
            own_keys.catch_up(&mut certificates).await;
            let servers =
                watch::Sender::new(api_servers(paths, spec.api.port.get()).await.unwrap_or_default());
            tracing::info!("all components are ready: this witness votes");
            starting.resolve();
            is_ready.send(()).ok();
            let rotation = Box::pin(activity.driver.run("own-keys", |_| own_keys));
            Ok(join3(
                relay_api(paths, spec.api.port.get(), servers),
                keep_certificates(certificates, orders, cluster),
                rotation,
            )
            .await
            .0)
        };
        tokio::select! {
            ended = vote => ended,
            ended = beside(options, worker, kubelet.as_ref(), tasks, in_use.subscribe()) => ended,
        }
    }
}

async fn keep_certificates(
    mut certificates: Certificates,
    mut orders: mpsc::Receiver<Order>,
    cluster: &cluster::task::Handle,
) -> Infallible {
    let problem = Reporter::new("witness");
    loop {
        cluster.use_new_credentials();
        tokio::select! {
            () = certificates.renewed() => {}
            Some(order) = orders.recv() => match order {
                Order::Change(change, answer) => drop(answer.send(certificates.change(*change).await)),
                Order::Halt(reason) => problem.report(Severity::NotReady, reason, ""),
            },
        }
    }
}

async fn relay_api(paths: &Paths, port: u16, servers: watch::Sender<Vec<String>>) -> Infallible {
    let (avoided, problem) = (watch::Sender::default(), Reporter::new("witness"));
    let balancer = loop {
        match LoadBalancer::bind(port, servers.subscribe(), avoided.subscribe(), First::Next).await {
            Ok(balancer) => break balancer,
            Err(error) => problem.report(
                Severity::Error,
                format!("cannot relay the API on port {port} of loopback: {error}"),
                "stop the program that has this port",
            ),
        }
        sleep(LIST_EVERY).await;
    };
    problem.resolve();
    let list = async {
        loop {
            sleep(LIST_EVERY).await;
            if let Some(found) = api_servers(paths, port).await.filter(|found| *found != *servers.borrow()) {
                servers.send_replace(found);
            }
        }
    };
    // The datastore's monitor reports a controller that is gone.
    let reported = watch::Sender::default();
    let probe = |server: &str| api_client::readyz(paths, format!("https://{server}"));
    let first_answer = async {
        loop {
            sleep(LIST_EVERY).await;
            let known = servers.borrow().clone();
            let asked = known.iter().map(|server| async { PACE.is_healthy(&mut probe(server)).await });
            if join_all(asked).await.contains(&true) {
                return problem.resolve();
            }
            problem.report(
                Severity::Warning,
                format!("votes, but no API server answers among {known:?}"),
                "run a controller without --witness; this machine needs its spec.api.port, and must reach that port",
            );
        }
    };
    join4(
        list,
        first_answer,
        controller_health::follow(servers.subscribe(), &reported, &avoided, PACE, probe),
        balancer.run(),
    )
    .await
    .0
}

/// `host:port` of the API servers: the addresses that they advertise, and those of the other voters.
async fn api_servers(paths: &Paths, port: u16) -> Option<Vec<String>> {
    let members = Members::of(&paths.datastore_socket());
    let (group, witnesses) = tokio::try_join!(members.known(), members.witnesses()).ok()?;
    let urls = group
        .members
        .iter()
        .filter(|member| !witnesses.contains(&member.id))
        .flat_map(|member| &member.peer_urls);
    let peers =
        urls.filter_map(|url| Some(format!("{}:{port}", url.strip_prefix("https://")?.rsplit_once(':')?.0)));
    let keys = Client::of(&paths.datastore_socket()).ok()?.names(ADVERTISED).await.ok()?;
    let advertised =
        keys.iter().filter_map(|key| str::from_utf8(&key[ADVERTISED.len()..]).ok()?.parse::<IpAddr>().ok());
    Some(Vec::from_iter(BTreeSet::from_iter(
        peers.chain(advertised.map(|address| join_host_port(address, port))),
    )))
}
