//! `k0s controller --witness`: a member of the datastore with the cluster's keys, and without a control plane.
//!
//! A witness relays the API's port on loopback to the controllers' API servers. So commands, upgrades, rotations of keys and a
//! kubelet work as they do on a controller. The witness votes even if none of those work.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use futures::future::{OptionFuture, join_all, join4};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep;
use worker::host::causes::with_causes;
use worker::host::paths::Paths;
use worker::role::controller_health::{self, Pace};
use worker::role::load_balancer::{First, LoadBalancer};
use worker::status::problems::{Reporter, Severity};

use super::{Node, beside};
use crate::cluster::task::Handle;
use crate::cluster::{ControllerSettings, Roster};
use crate::config::{self, join_host_port};
use crate::datastore;
use crate::datastore::client::Client;
use crate::datastore::members::{Member, Members, Place};
use crate::join::entry::Wanted;
use crate::kubernetes::api_client;
use crate::os::accounts::Accounts;
use crate::os::failure_log::FailureLog;
use crate::rotation::certificates::Certificates;
use crate::rotation::own_keys::{Order, OwnKeys};
use crate::run::components::Resources;
use crate::run::kubelet::Fitted;
use crate::run::prepare::{authorities, claim_kubelet_directory};
use crate::run::{ControllerOptions, RunError, facts, kubelet_certificate, witness_note};

/// The datastore's cache is small, because no API server reads from a witness.
const CACHE_BYTES: usize = 256 << 10;
const PACE: Pace = Pace { ask_every: Duration::from_secs(2), healthy_within: Duration::from_secs(4) };
const LIST_EVERY: Duration = Duration::from_secs(5);
/// Each API server keeps a key with its address under this prefix, unless the cluster has an external address.
const ADVERTISED: &str = "/registry/masterleases/";

/// Everything that is decided before the datastore opens.
struct Configured {
    accounts: Accounts,
    /// The new membership in the raft group, if this witness has just joined.
    place: Option<Place>,
    certificates: Certificates,
    settings: ControllerSettings,
}

impl Node {
    pub(super) async fn run_as_witness(
        &mut self,
        options: &ControllerOptions,
        is_ready: oneshot::Sender<()>,
    ) -> Result<Infallible, RunError> {
        let configured = configure(options).await?;
        let handle = self.assemble_witness(options, &configured).await?;
        let kubelet = OptionFuture::from(options.worker.clone().map(Fitted::new)).await;

        let Node { group, worker, tasks, cluster, channels, starting, .. } = self;
        let resources = Resources { group, cluster: cluster.insert(handle), options, channels };
        let ready = || {
            starting.resolve();
            is_ready.send(()).ok();
        };
        tokio::select! {
            ended = vote(resources, configured, ready) => ended,
            ended = beside(options, worker, kubelet.as_ref(), tasks, channels.in_use.subscribe()) => ended,
        }
    }

    async fn assemble_witness(
        &mut self,
        options: &ControllerOptions,
        configured: &Configured,
    ) -> Result<Handle, RunError> {
        let Configured { accounts, place, settings, .. } = configured;
        let client_urls = vec![kine_rs::backend::WITNESS_URL.to_owned()];
        let base = kine_rs::config::Config { client_urls, cache_bytes: CACHE_BYTES, ..Default::default() };
        self.start_datastore(options, accounts, place.clone(), base).await?;
        self.serve_metrics(options).await?;
        self.follow_upgrades(options, settings, None);
        Ok(self.start_parts(options, settings.clone()))
    }
}

async fn configure(options: &ControllerOptions) -> Result<Configured, RunError> {
    options.worker.iter().try_for_each(claim_kubelet_directory)?;
    let accounts = Accounts::of_this_process(&options.config.spec.install_config.users)?;
    let (authorities, place) = authorities(options, Wanted::Place).await?;
    let request = facts::of_pki(options, accounts.clone());
    let certificates = Certificates::issue(authorities, options.paths.clone(), request).await?;
    kubelet_certificate::provide(options, certificates.cluster_ca());
    let settings = facts::of_cluster(options, &facts::of_plan(options, accounts.clone()), None);
    Ok(Configured { accounts, place, certificates, settings })
}

/// Calls `ready` when this witness votes. From then on it relays the API and keeps its keys up to date.
async fn vote(
    resources: Resources<'_>,
    configured: Configured,
    ready: impl FnOnce(),
) -> Result<Infallible, RunError> {
    let Resources { options, cluster, channels, .. } = resources;
    let Configured { mut certificates, settings, .. } = configured;
    let paths = &options.paths;
    let spec = &options.config.spec;
    let config::Datastore::Raft { peer_address, .. } = &options.datastore else {
        unreachable!("the flags were checked")
    };
    let (own_keys, orders) = OwnKeys::new(paths, spec, Roster::new(&settings, spec.api.address).own());
    let members = Members::of(&paths.datastore_socket());
    members.wait_until_voter(&config::peer_url(peer_address)).await;
    datastore::existing::remember(&options.datastore, paths)?;
    own_keys.catch_up(&mut certificates).await;
    let port = spec.api.port.get();
    // Ignore a failure here. `relay_api` lists the servers again, and logs the error.
    let servers = watch::Sender::new(api_servers(paths, port).await.unwrap_or_default());
    let mut failures =
        FailureLog::new("cannot save the list of controllers that k0s commands on this machine use");
    failures.note(note_controllers(paths).await);
    tracing::info!("all components are ready: this witness votes");
    ready();
    let rotation = Box::pin(channels.activity.driver.run("own-keys", |_| own_keys));
    let note = async {
        loop {
            sleep(LIST_EVERY).await;
            failures.note(note_controllers(paths).await);
        }
    };
    Ok(join4(
        relay_api(paths, port, servers),
        keep_certificates(certificates, orders, cluster),
        rotation,
        note,
    )
    .await
    .0)
}

async fn keep_certificates(
    mut certificates: Certificates,
    mut orders: mpsc::Receiver<Order>,
    cluster: &Handle,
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
    let avoided = watch::Sender::default();
    let problem = Reporter::new("witness");
    let balancer = loop {
        match LoadBalancer::bind(port, servers.subscribe(), avoided.subscribe(), First::Next).await {
            Ok(balancer) => break balancer,
            Err(error) => problem.report(
                Severity::Error,
                format!("cannot relay the API on port {port} of loopback: {error}"),
                "stop the program that uses this port",
            ),
        }
        sleep(LIST_EVERY).await;
    };
    problem.resolve();
    let list = async {
        let mut failures = FailureLog::new("cannot list the API servers");
        loop {
            sleep(LIST_EVERY).await;
            if let Some(found) =
                failures.note(api_servers(paths, port).await).filter(|found| *found != *servers.borrow())
            {
                servers.send_replace(found);
            }
        }
    };
    // Report no unreachable servers from here, because the datastore's monitor already reports a controller that is gone.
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
                format!("votes, but no API server answers at the addresses {known:?}"),
                "run a controller without --witness; this witness must have the same spec.api.port as that controller, and must be able to \
                 reach that port",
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

async fn note_controllers(paths: &Paths) -> Result<(), String> {
    witness_note::write(paths, &controllers(paths).await?).map_err(|error| with_causes(&error))
}

/// The other members of the datastore that are not witnesses.
async fn controllers(paths: &Paths) -> Result<Vec<Member>, String> {
    let members = Members::of(&paths.datastore_socket());
    let (mut group, witnesses, own) =
        tokio::try_join!(members.known(), members.witnesses(), members.status())
            .map_err(|error| with_causes(&error))?;
    // Exclude this member by its id, because a witness that has just joined may not be listed as a witness yet.
    group.members.retain(|member| !witnesses.contains(&member.id) && member.id != own.member_id());
    Ok(group.members)
}

/// `host:port` of the API servers: the addresses that the servers advertise, and the addresses of the other voters.
async fn api_servers(paths: &Paths, port: u16) -> Result<Vec<String>, String> {
    let controllers = controllers(paths).await?;
    let urls = controllers.iter().flat_map(|member| &member.peer_urls);
    let peers =
        urls.filter_map(|url| Some(format!("{}:{port}", url.strip_prefix("https://")?.rsplit_once(':')?.0)));
    let listed = async { Client::of(&paths.datastore_socket())?.names(ADVERTISED).await };
    let keys = listed.await.map_err(|error| with_causes(&error))?;
    let advertised =
        keys.iter().filter_map(|key| str::from_utf8(&key[ADVERTISED.len()..]).ok()?.parse::<IpAddr>().ok());
    Ok(Vec::from_iter(BTreeSet::from_iter(
        peers.chain(advertised.map(|address| join_host_port(address, port))),
    )))
}
