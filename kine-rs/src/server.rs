//! The server. `App::bind` opens the store and binds the sockets of a `Config`. `App::serve` serves them until it is stopped.
//!
//! One listener speaks gRPC and HTTP: HTTP/2 requests with a gRPC content type go to the services, everything else to the
//! plain endpoints. Every connection is a task in a `JoinSet`. When the server stops, it transfers the raft leadership, stops
//! accepting connections, asks the open connections to finish, and closes the store last.

mod grpc;
mod handle;
mod http;
mod http2;
mod listen;
mod members;
mod requests;
mod router;

pub use grpc::{length, measured};
#[doc(hidden)]
pub use handle::Handle;
pub use http::gateway;

use crate::about::About;
use crate::api::Api;
use crate::api::caller::Authenticator;
use crate::api::slow::SlowLog;
use crate::auth::Tokens;
use crate::auth::jwt::JwtError;
use crate::auth::sessions;
use crate::backend::OpenError;
use crate::config::{Config, Connections, Listen, Listener, Serves};
use crate::metrics::Metrics;
use crate::store::auto_compaction::{self, AutoCompaction};
use crate::store::budget::{Budget, Share};
use crate::store::{Freshness, Store, StoreOptions, Threads};
use grpc::measured::Arrivals;
use listen::accept::Accept;
use listen::bind::{Bound, BoundListener, Security, bind_all};
use listen::connection::{ConnectionServer, is_true};
use listen::slots::Slots;
use listen::tls::Acceptor;
pub use listen::tls::{TlsError, is_cipher_suite, self_signed};
use listen::{descriptors, tls};
use members::{comparison, leader};
use router::Router;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

/// Time that a starting member waits for a leader before it serves clients anyway, as in etcd.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);
/// Time for another member to take over the leadership when this member stops. raft gives up a transfer after
/// one election timeout.
const HAND_OVER_MAX: Duration = Duration::from_secs(2);
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("cannot listen on {address}: {error}")]
    Listen { address: String, error: std::io::Error },
    #[error(transparent)]
    Tls(#[from] tls::TlsError),
    #[error(transparent)]
    AuthToken(#[from] JwtError),
    #[error("no listen address is given")]
    NoListener,
}

pub struct App {
    api: Api,
    threads: Threads,
    listeners: Vec<BoundListener>,
    slots: Arc<Slots>,
    auto_compaction: Option<AutoCompaction>,
    comparison_interval: Duration,
    router: Router,
    connections: Connections,
}

impl App {
    /// Opens the store and binds the sockets. Blocks while the store is opened.
    pub async fn bind(config: Config) -> Result<App, StartError> {
        if config.listen.is_empty() && config.others.is_empty() {
            return Err(StartError::NoListener);
        }
        let auth = Arc::new(Authenticator::load(&config.auth)?);
        let mut wanted: Vec<Listener> = Vec::new();
        for at in &config.listen {
            wanted.push(Listener { at: at.clone(), tls: config.tls.clone(), serves: Serves::Everything });
        }
        wanted.extend(config.others);
        let connections = config.connections;
        let slots_max = descriptors::raise_limit(connections.total_max, config.endpoint.member_files());
        let slots = Slots::new(slots_max, connections.idle_max);
        // Bind the sockets before the store is opened, so that a port in use is reported at once.
        let (of_members, wanted): (Vec<_>, Vec<_>) =
            wanted.into_iter().partition(|listener| listener.serves == Serves::Peers);
        let mut listeners = bind_all(wanted, config.reuse_port)?;
        let options = StoreOptions {
            cache_bytes: config.cache_bytes,
            reply_bytes: config.reply_bytes,
            watch_bytes: config.watch_bytes,
            progress_interval: config.progress_interval,
            metrics: Arc::new(Metrics::default()),
            slow: config.slow,
            quota_bytes: config.limits.quota_bytes,
            slow_apply: config.slow_requests.apply,
            lease_checkpoints: config.lease_checkpoints,
            session_ttl: match config.auth.tokens {
                Tokens::Simple { ttl } => ttl,
                Tokens::Jwt(_) => sessions::TTL_DEFAULT,
            },
        };
        let endpoint = config.endpoint.clone();
        let (store, threads) = tokio::task::spawn_blocking(move || Store::open(&endpoint, &options))
            .await
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
        if let Some(strangers) = store.strangers().filter(|_| !of_members.is_empty()) {
            let tls = of_members.iter().find_map(|listener| listener.tls.as_ref());
            let security = match tls {
                Some(tls) => Security::Either(Acceptor::new(tls)?),
                None => Security::Plain,
            };
            let bound = Bound::Members(Mutex::new(strangers));
            listeners.push(BoundListener { bound, security, serves: Serves::Peers });
        }
        if let Some(above) = config.defragment_above {
            give_back(&store, above).await;
        }
        let about = Arc::new(About {
            version: config.version,
            member_name: config.member_name,
            client_urls: config.client_urls,
            features: config.features,
        });
        let slow = SlowLog { limits: config.slow_requests, remote: Arc::from("") };
        let api = Api { store, limits: config.limits, about, auth, slow, requests: requests::All::default() };
        let arrivals = Arrivals {
            // A message that does not fit into the memory budget is refused and does not wait. A waiting message would occupy memory with
            // the part that was already received.
            share: Share::new(Budget::new(config.request_bytes, 0)),
            streams: Share::new(Budget::new(config.request_bytes, 0)),
            message_bytes_max: api.limits.message_bytes_max(),
            stall_max: connections.stall_max,
        };
        Ok(App {
            router: Router::new(api.clone(), Arc::new(config.http), arrivals),
            api,
            threads,
            listeners,
            slots,
            auto_compaction: config.auto_compaction,
            comparison_interval: config.comparison_interval,

            connections,
        })
    }

    pub(crate) fn handle(&self) -> Handle {
        let server = ConnectionServer {
            router: self.router.clone(),
            security: Security::Plain,
            options: self.connections,
            requests: self.api.requests.clone(),
            slots: self.slots.clone(),
            closed: watch::channel(false).1,
        };
        Handle { store: self.api.store.clone(), server, runtime: tokio::runtime::Handle::current() }
    }

    /// The TCP addresses for clients, with the real port where the configuration has 0.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.listeners
            .iter()
            .filter(|listener| matches!(listener.serves, Serves::Everything | Serves::Grpc))
            .filter_map(|listener| match &listener.bound {
                Bound::Tcp(listener) => listener.local_addr().ok(),
                Bound::Unix(..) | Bound::Lent(_) | Bound::Members(_) => None,
            })
            .collect()
    }

    /// Addresses of all listeners, with their real ports.
    pub fn listening(&self) -> Vec<Listen> {
        let at = |listener: &BoundListener| match &listener.bound {
            Bound::Tcp(listener) => listener.local_addr().ok().map(Listen::Tcp),
            Bound::Unix(_, path) => Some(Listen::Unix(path.clone())),
            Bound::Lent(_) | Bound::Members(_) => None,
        };
        self.listeners.iter().filter_map(at).collect()
    }

    /// Completes when the group's member list has this member's name and client URLs, or at once if the store is not replicated.
    pub fn listed(&self) -> impl Future<Output = ()> + use<> {
        let (group, here) = (self.api.store.group().cloned(), leader::here(&self.api.store, &self.api.about));
        async move {
            if let (Some(group), Some(here)) = (group, here) {
                leader::listed(group, here).await;
            }
        }
    }

    /// Serves until `stop` completes. Then calls `grace`, lets the requests in flight finish for at most that long, and closes
    /// the store.
    pub async fn serve(self, stop: impl Future<Output = ()>, grace: impl FnOnce() -> Duration) {
        let App { api, threads, listeners, slots, auto_compaction, comparison_interval, router, connections } =
            self;
        let (closing, closed) = watch::channel(false);
        let requests = api.requests.clone();
        let mut background = JoinSet::new();
        if let Some(options) = auto_compaction {
            background.spawn(auto_compaction::run(options, api.store.clone()));
        }

        if let Some(requests) = api.store.peer_requests() {
            background.spawn(members::serve::run(api.clone(), requests));
            background.spawn(api.store.clone().time_requests());
        }
        if let (Some(group), Some(here)) = (api.store.group(), leader::here(&api.store, &api.about)) {
            background.spawn(leader::publish(api.store.clone(), group.clone(), here));
            background.spawn(comparison::run(api.store.clone(), group.clone(), comparison_interval));
        }
        let mut acceptors = JoinSet::new();
        for BoundListener { bound, security, serves } in listeners {
            let (router, requests, closed) = (router.serving(serves), requests.clone(), closed.clone());
            let slots = slots.clone();
            let server = ConnectionServer {
                router,
                security,
                options: connections,
                requests,
                slots: slots.clone(),
                closed: closed.clone(),
            };
            let accept = Accept { server, slots };
            let store = api.store.clone();
            acceptors.spawn(async move {
                if !matches!(serves, Serves::Metrics | Serves::Peers) {
                    catch_up(&store, closed).await;
                }
                accept.run(bound).await;
            });
        }
        stop.await;
        // This member keeps serving until another member is the leader, so clients of the other members notice nothing.
        if let Some(group) = api.store.group()
            && tokio::time::timeout(HAND_OVER_MAX, group.resign()).await.is_err()
        {
            tracing::warn!("no other member took over the leadership before this member stopped");
        }
        let grace = grace();
        // End the watches first, because they would keep their connections open for the whole grace period.
        api.store.hub().close().await;
        closing.send_replace(true);
        let drained = async { while acceptors.join_next().await.is_some() {} };
        if tokio::time::timeout(grace, drained).await.is_err() {
            tracing::info!("closing connections that are still busy after {grace:?}");
        }
        acceptors.shutdown().await;
        background.shutdown().await;
        tokio::task::spawn_blocking(|| threads.stop())
            .await
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
    }
}

/// Waits until this member has every write that was acknowledged before the member started. So no client gets older data than
/// it has already seen. If no leader is found, the wait ends after `CATCH_UP_MAX`, because even stale data may help clients.
async fn catch_up(store: &Store, mut closed: watch::Receiver<bool>) {
    tokio::select! {
        read = tokio::time::timeout(CATCH_UP_MAX, store.read(Freshness::Linearizable)) => {
            if !matches!(read, Ok(Ok(_))) {
                tracing::warn!("no leader was found; clients are served, but they may read outdated data");
            }
        }
        () = is_true(&mut closed) => {}
    }
}

/// Defragments the database before anything is served, if it has at least `above` unused bytes.
async fn give_back(store: &Store, above: u64) {
    let Ok(size) = store.swept_size().await else { return };
    let unused = size.allocated.saturating_sub(size.in_use);
    if unused < above {
        tracing::info!(
            current_db_size_bytes = size.allocated,
            current_db_size_in_use_bytes = size.in_use,
            bootstrap_defrag_threshold_bytes = above,
            "Skipping defragmentation"
        );
        return;
    }
    match store.defragment().await {
        Ok(()) => tracing::info!(unused, above, "freed unused space of the database"),
        Err(error) => tracing::warn!(%error, "failed to free unused space of the database"),
    }
}
