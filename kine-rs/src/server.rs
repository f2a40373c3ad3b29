//! The server: `Config` -> `App` (store open, sockets bound, nothing served) -> `serve` -> drained and closed.
//!
//! One listener speaks gRPC and HTTP: HTTP/2 requests with a gRPC content type go to the services, everything else to the
//! plain endpoints. Every connection is a task of one set; a stop hands the leadership over, ends accepting, asks connections to finish,
//! and closes the store last.

mod grpc;
mod http;
mod http2;
mod listen;
mod members;

pub use grpc::{length, measured};
pub use http::gateway;

use crate::about::About;
use crate::api::Api;
use crate::api::caller::Authenticator;
use crate::api::reply::SEND_BUFFER_BYTES;
use crate::api::slow::SlowLog;
use crate::auth::Tokens;
use crate::auth::jwt::JwtError;
use crate::auth::sessions;
use crate::backend::OpenError;
use crate::config::{Config, Connections, Http, Listen, Listener, Serves};
use crate::metrics::Metrics;
use crate::os::{tcp_socket, unix_socket};
use crate::store::auto_compaction::{self, AutoCompaction};
use crate::store::budget::{Budget, Share};
use crate::store::{Freshness, Store, StoreOptions, Threads};
use grpc::measured::Arrivals;
use grpc::requests;
use grpc::router::Router;
use grpc::services::Client;
use http2::coalesce;
use http2::pings::Policed;
use http2::stalls::{Draining, Tasks};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use listen::accept::{Accept, Accepted, Places, is_true};
use listen::tls::Acceptor;
pub use listen::tls::{TlsError, is_cipher_suite, self_signed};
use listen::{descriptors, tls};
use members::{comparison, tunnel};
use std::future::Future;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::JoinSet;

/// Time for a member to find a leader before it serves clients without one, as in etcd.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);
/// Time for another member to take the leadership over when this one stops. raft gives it one election timeout.
const HAND_OVER_MAX: Duration = Duration::from_secs(2);
/// Address of a client on a Unix socket, as Go writes it.
const UNIX_CLIENT: &str = "@";
/// Time for a TLS handshake, or for the first byte that shows the protocol.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for an idle connection to end when it is closed to make room.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);
/// Bytes that a client may send before they are read: the server keeps them. The connection's window is so much larger because h2 ends a
/// connection with many small frames in it, as a burst of lease renewals has: with half of the window, for which a frame counts 256 bytes.
const STREAM_WINDOW_BYTES: u32 = 64 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 3 << 20;
/// Streams that a client may reset before hyper has taken them on, and those that are reset for its mistakes: with more, the
/// connection ends ("rapid reset", CVE-2023-44487 and its kin). Many more than one burst of cancelled requests has.
const RESETS_PENDING_MAX: usize = 1024;
const RESETS_FOR_ERRORS_MAX: usize = 1024;
/// Headers of one request, as they are decoded; also bounds how many CONTINUATION frames they may come in.
const HEADER_LIST_BYTES_MAX: u32 = 16 << 10;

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
    doors: Vec<Door>,
    places: Arc<Places>,
    auto_compaction: Option<AutoCompaction>,
    comparison_interval: Duration,
    http: Arc<Http>,
    connections: Connections,
    request_bytes: usize,
}

/// A bound listener, what it speaks and what it serves.
struct Door {
    bound: Bound,
    security: Security,
    serves: Serves,
}

/// Encryption of a listener.
#[derive(Clone)]
enum Security {
    Plain,
    Tls(Acceptor),
    /// The client's first byte decides.
    Either(Acceptor),
}

enum Bound {
    Tcp(TcpListener),
    /// Its file is removed when the listener goes.
    Unix(UnixListener, PathBuf),
    /// The raft group listens, and hands on callers who are no members.
    Members(Mutex<mpsc::Receiver<raftstore::Socket>>),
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
        let places_max = descriptors::raise_limit(connections.total_max, config.endpoint.member_files());
        let places = Places::new(places_max, connections.idle_max);
        // The sockets are bound before the store is opened, because a port in use is found at once.
        let (of_members, wanted): (Vec<_>, Vec<_>) =
            wanted.into_iter().partition(|listener| listener.serves == Serves::Peers);
        let mut doors = open(wanted, config.reuse_port)?;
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
            doors.push(Door { bound, security, serves: Serves::Peers });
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
        Ok(App {
            api: Api {
                store,
                leader: None,
                limits: config.limits,
                about,
                auth,
                slow,
                requests: requests::All::default(),
            },
            threads,
            doors,
            places,
            auto_compaction: config.auto_compaction,
            comparison_interval: config.comparison_interval,
            http: Arc::new(config.http),
            connections,
            request_bytes: config.request_bytes,
        })
    }

    /// The TCP addresses for clients, with the real port where the configuration has 0.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.doors
            .iter()
            .filter(|door| matches!(door.serves, Serves::Everything | Serves::Grpc))
            .filter_map(|door| match &door.bound {
                Bound::Tcp(listener) => listener.local_addr().ok(),
                Bound::Unix(..) | Bound::Members(_) => None,
            })
            .collect()
    }

    /// Addresses of all listeners, with their real ports.
    pub fn listening(&self) -> Vec<Listen> {
        let at = |door: &Door| match &door.bound {
            Bound::Tcp(listener) => listener.local_addr().ok().map(Listen::Tcp),
            Bound::Unix(_, path) => Some(Listen::Unix(path.clone())),
            Bound::Members(_) => None,
        };
        self.doors.iter().filter_map(at).collect()
    }

    /// Completes when clients can find this member through the others; at once if the store is not replicated.
    pub fn listed(&self) -> impl Future<Output = ()> + use<> {
        let (group, here) = (self.api.store.group().cloned(), tunnel::here(&self.api.store, &self.api.about));
        async move {
            if let (Some(group), Some(here)) = (group, here) {
                tunnel::listed(group, here).await;
            }
        }
    }

    /// Serves until `stop` is done; then lets requests under way finish for at most `grace` (asked at that moment), and
    /// closes the store.
    pub async fn serve(self, stop: impl Future<Output = ()>, grace: impl FnOnce() -> Duration) {
        let App {
            api,
            threads,
            doors,
            places,
            auto_compaction,
            comparison_interval,
            http,
            connections,
            request_bytes,
        } = self;
        let (closing, closed) = watch::channel(false);
        let requests = api.requests.clone();
        let mut background = JoinSet::new();
        if let Some(options) = auto_compaction {
            background.spawn(auto_compaction::run(options, api.store.clone()));
        }
        let arrivals = Arrivals {
            // A message that does not fit is refused. If it waited, it would keep the memory of the part that has arrived.
            share: Share::new(Budget::new(request_bytes, 0)),
            streams: Share::new(Budget::new(request_bytes, 0)),
            message_bytes_max: api.limits.message_bytes_max(),
            stall_max: connections.stall_max,
        };
        let router = Router::new(api.clone(), http, arrivals);
        if let Some(requests) = api.store.peer_requests() {
            background.spawn(tunnel::serve(router.services().clone(), requests));
        }
        if let (Some(group), Some(here)) = (api.store.group(), tunnel::here(&api.store, &api.about)) {
            background.spawn(tunnel::publish(api.store.clone(), group.clone(), here));
            background.spawn(comparison::run(api.store.clone(), group.clone(), comparison_interval));
        }
        let mut acceptors = JoinSet::new();
        for Door { bound, security, serves } in doors {
            let (router, requests, closed) = (router.serving(serves), requests.clone(), closed.clone());
            let places = places.clone();
            let reception = Reception {
                router,
                security,
                options: connections,
                requests,
                places: places.clone(),
                closed: closed.clone(),
            };
            let accept = Accept { reception, places };
            let store = api.store.clone();
            acceptors.spawn(async move {
                if !matches!(serves, Serves::Metrics | Serves::Peers) {
                    catch_up(&store, closed).await;
                }
                accept.run(bound).await;
            });
        }
        stop.await;
        // This member serves until another one leads, so clients of the other members notice nothing.
        if let Some(group) = api.store.group()
            && tokio::time::timeout(HAND_OVER_MAX, group.resign()).await.is_err()
        {
            tracing::warn!("no other member has taken the leadership over");
        }
        let grace = grace();
        // Watches end first: they would hold their connections until the grace is over.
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

/// Waits until this member has everything that was acknowledged before it started, so that no client reads an older state than it has seen
/// before. Without a leader, clients are served after a while: what this member has may help them.
async fn catch_up(store: &Store, mut closed: watch::Receiver<bool>) {
    tokio::select! {
        read = tokio::time::timeout(CATCH_UP_MAX, store.read(Freshness::Linearizable)) => {
            if !matches!(read, Ok(Ok(_))) {
                tracing::warn!("no leader was found; clients are served, but what they read may be old");
            }
        }
        () = is_true(&mut closed) => {}
    }
}

/// Gives unused space back before anything is served, if there is so much of it.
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
        Ok(()) => tracing::info!(unused, above, "unused space of the database was given back"),
        Err(error) => tracing::warn!(%error, "unused space of the database stays"),
    }
}

/// Binds the listeners; two that differ only in TLS become one that accepts both.
fn open(mut wanted: Vec<Listener>, reuse_port: bool) -> Result<Vec<Door>, StartError> {
    let mut doors = Vec::new();
    while !wanted.is_empty() {
        let Listener { at, tls, serves } = wanted.remove(0);
        let shared = matches!(at, Listen::Tcp(address) if address.port() != 0);
        let is_twin = |other: &Listener| {
            shared && (&other.at, other.serves) == (&at, serves) && other.tls.is_some() != tls.is_some()
        };
        let twin = wanted.iter().position(is_twin).map(|twin| wanted.remove(twin));
        let security = match (tls, twin) {
            (None, None) => Security::Plain,
            (Some(tls), None) => Security::Tls(Acceptor::new(&tls)?),
            (Some(tls), Some(_)) | (None, Some(Listener { tls: Some(tls), .. })) => {
                Security::Either(Acceptor::new(&tls)?)
            }
            (None, Some(Listener { tls: None, .. })) => unreachable!("twins differ in TLS"),
        };
        let failed = |error| StartError::Listen { address: at.to_string(), error };
        let bound = match &at {
            Listen::Tcp(address) => {
                let listener = tcp_socket::bind(*address, reuse_port).and_then(TcpListener::from_std);
                Bound::Tcp(listener.map_err(failed)?)
            }
            Listen::Unix(path) => Bound::Unix(bind_unix(path).map_err(failed)?, path.clone()),
        };
        doors.push(Door { bound, security, serves });
    }
    Ok(doors)
}

impl Drop for Bound {
    fn drop(&mut self) {
        if let Bound::Unix(_, path) = self
            && let Err(error) = std::fs::remove_file(&*path)
        {
            tracing::debug!(path = %path.display(), %error, "socket file was gone already");
        }
    }
}

fn bind_unix(path: &Path) -> std::io::Result<UnixListener> {
    let listener = unix_socket::bind(path)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Settings for the connections of one listener.
#[derive(Clone)]
struct Reception {
    router: Router,
    security: Security,
    options: Connections,
    requests: requests::All,
    places: Arc<Places>,
    closed: watch::Receiver<bool>,
}

impl Reception {
    async fn run(self, accepted: Accepted) {
        match accepted {
            Accepted::Tcp(stream, remote) => {
                if let Err(error) = stream.set_nodelay(true) {
                    return tracing::debug!(%error, "a client left at once");
                }
                let acceptor = match &self.security {
                    Security::Plain => None,
                    Security::Tls(acceptor) => Some(acceptor.clone()),
                    Security::Either(acceptor) => match begins_with_tls(&stream).await {
                        Some(tls) => tls.then(|| acceptor.clone()),
                        None => return,
                    },
                };
                // A listener for both families shows IPv4 addresses as those of IPv6.
                let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
                self.secured(stream, acceptor, remote.to_string().into()).await;
            }
            Accepted::Unix(stream) => {
                let acceptor = match &self.security {
                    Security::Plain => None,
                    Security::Tls(acceptor) | Security::Either(acceptor) => Some(acceptor.clone()),
                };
                self.secured(stream, acceptor, UNIX_CLIENT.into()).await;
            }
        }
    }

    async fn secured<S>(self, stream: S, acceptor: Option<Acceptor>, remote: Arc<str>)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let Some(acceptor) = acceptor else {
            let client = Client { remote, ..self.client() };
            return self.serve(stream, client).await;
        };
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
            Ok(Ok(stream)) => {
                let certificate_name = tls::certificate_name(&stream);
                let client = Client { remote, secure: true, certificate_name, ..self.client() };
                self.serve(stream, client).await;
            }
            Ok(Err(error)) => self.rejected(&remote, &error),
            Err(_) => self.rejected(&remote, &std::io::ErrorKind::TimedOut.into()),
        }
    }

    fn client(&self) -> Client {
        Client { connection: requests::Connection::new(self.requests.clone()), ..Client::default() }
    }

    fn rejected(&self, remote: &str, error: &std::io::Error) {
        let who = if self.router.is_for_peers() { "peer" } else { "client" };
        // Probes of load balancers connect and leave: nothing to warn of.
        if error.kind() == std::io::ErrorKind::UnexpectedEof {
            tracing::debug!(remote_addr = remote, %error, "rejected connection on {who} endpoint");
        } else {
            tracing::warn!(remote_addr = remote, %error, "rejected connection on {who} endpoint");
        }
    }

    /// The least time between two pings of a client; `None`: they are not counted.
    fn ping_interval_min(&self, secure: bool) -> Option<Duration> {
        let beside_http = secure && self.router.serves_everything();
        let counted = self.options.pings_counted_beside_http || !beside_http;
        self.options.client_ping_interval_min.filter(|_| counted)
    }

    /// Serves a connection until it ends; after `closed`, until its requests are done.
    async fn serve<S>(mut self, stream: S, client: Client)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let options = self.options;
        let stream = Draining::new(stream, client.connection.clone(), options.stall_max);
        let stream = Policed::new(stream, client.connection.clone(), self.ping_interval_min(client.secure));
        let mut builder = Builder::new(Tasks { stall_max: options.stall_max });
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(options.concurrent_streams_max)
            .max_pending_accept_reset_streams(RESETS_PENDING_MAX)
            .max_local_error_reset_streams(RESETS_FOR_ERRORS_MAX)
            .max_header_list_size(HEADER_LIST_BYTES_MAX)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .keep_alive_interval(options.ping_interval)
            .keep_alive_timeout(options.ping_timeout);
        // As Go writes them: scripts compare names of headers as they are.
        builder
            .http1()
            .title_case_headers(true)
            .timer(TokioTimer::new())
            .header_read_timeout(HANDSHAKE_TIMEOUT);
        let requests = client.connection.clone();
        let (router, taken_over) = self.router.of_client(client);
        let (stream, turns) = coalesce::gather(stream);
        let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), router);
        tokio::pin!(connection);
        let result = loop {
            tokio::select! {
                result = turns.give(connection.as_mut()) => break result,
                () = is_true(&mut self.closed) => {
                    connection.as_mut().graceful_shutdown();
                    break turns.give(connection).await;
                }
                () = self.places.wanted.notified() => {
                    if requests.is_idle() {
                        connection.as_mut().graceful_shutdown();
                        // A client that does not answer is not waited for.
                        let goodbye = turns.give(connection);
                        break tokio::time::timeout(GOODBYE_TIMEOUT, goodbye).await.unwrap_or(Ok(()));
                    }
                }
            }
        };
        if let Err(error) = result {
            tracing::debug!(%error, "connection ended");
        }
        if let Some(session) = taken_over.take() {
            session(Box::pin(async move { is_true(&mut self.closed).await })).await;
        }
    }
}

/// True if the client begins with a TLS handshake; `None` if it sends nothing.
async fn begins_with_tls(stream: &TcpStream) -> Option<bool> {
    /// A record of TLS that holds a handshake.
    const HANDSHAKE: u8 = 22;
    let mut first = [0];
    let peeked = tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await;
    matches!(peeked, Ok(Ok(1))).then_some(first[0] == HANDSHAKE)
}
