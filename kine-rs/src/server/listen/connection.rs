//! Serving one connection: its TLS handshake, the limits of HTTP/2, and its end.

use super::bind::Security;
use super::slots::Slots;
use super::tls;
use super::tls::Acceptor;
use crate::api::reply::SEND_BUFFER_BYTES;
use crate::config::Connections;
use crate::server::grpc::services::Client;
use crate::server::http2::authority::AnyAuthority;
use crate::server::http2::coalesce;
use crate::server::http2::pings::Policed;
use crate::server::http2::stalls::{Draining, Tasks};
use crate::server::requests;
use crate::server::router::Router;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;

/// Address of a client on a Unix socket, as Go writes it.
const UNIX_CLIENT: &str = "@";
/// Time for a TLS handshake, or for the first byte that shows the protocol.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that an idle connection gets to shut down when it is closed to make room for a new connection.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);
/// HTTP/2 flow-control windows, which bound the bytes that the server buffers before it reads them. The connection's window is
/// much larger than a stream's window, because h2 closes a connection that has too many small frames waiting, as in a burst of
/// lease renewals. h2's budget for such frames is half of the connection's window, and each frame counts as up to 256 bytes.
const STREAM_WINDOW_BYTES: u32 = 64 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 3 << 20;
/// Limit on two counts: streams that a client resets before hyper has accepted them, and streams that the server resets because
/// of the client's errors. Above this limit the connection is closed ("rapid reset", CVE-2023-44487 and related attacks). A normal
/// burst of cancelled requests resets far fewer streams.
const RESETS_PENDING_MAX: usize = 1024;
const RESETS_FOR_ERRORS_MAX: usize = 1024;
/// Largest decoded size of one request's headers. This also bounds the number of CONTINUATION frames.
const HEADER_LIST_BYTES_MAX: u32 = 16 << 10;

pub enum Accepted {
    Tcp(TcpStream, SocketAddr),
    Unix(UnixStream),
}

/// Settings for the connections of one listener.
#[derive(Clone)]
pub struct ConnectionServer {
    pub router: Router,
    pub security: Security,
    pub options: Connections,
    pub requests: requests::All,
    pub slots: Arc<Slots>,
    pub closed: watch::Receiver<bool>,
}

impl ConnectionServer {
    pub async fn run(self, accepted: Accepted) {
        match accepted {
            Accepted::Tcp(stream, remote) => {
                if let Err(error) = stream.set_nodelay(true) {
                    return tracing::debug!(%error, "a client disconnected immediately");
                }
                let acceptor = match &self.security {
                    Security::Plain => None,
                    Security::Tls(acceptor) => Some(acceptor.clone()),
                    Security::Either(acceptor) => match begins_with_tls(&stream).await {
                        Some(tls) => tls.then(|| acceptor.clone()),
                        None => return,
                    },
                };
                // A dual-stack listener reports IPv4 clients by IPv4-mapped IPv6 addresses.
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
        // Health checks of load balancers connect and close at once, which deserves no warning.
        if error.kind() == std::io::ErrorKind::UnexpectedEof {
            tracing::debug!(remote_addr = remote, %error, "rejected connection on {who} endpoint");
        } else {
            tracing::warn!(remote_addr = remote, %error, "rejected connection on {who} endpoint");
        }
    }

    /// The shortest allowed time between two pings of a client. `None` if pings are not counted.
    fn ping_interval_min(&self, secure: bool) -> Option<Duration> {
        let beside_http = secure && self.router.serves_everything();
        let counted = self.options.pings_counted_beside_http || !beside_http;
        self.options.client_ping_interval_min.filter(|_| counted)
    }

    /// Serves a connection until it ends. Once `closed` is true, serves it only until its requests are done.
    async fn serve<S>(mut self, stream: S, client: Client)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let options = self.options;
        let stream = Draining::new(stream, client.connection.clone(), options.stall_max);
        let stream = Policed::new(stream, client.connection.clone(), self.ping_interval_min(client.secure));
        let stream = AnyAuthority::new(stream);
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
        // Write header names in title case, as Go does, because scripts compare them case-sensitively.
        builder
            .http1()
            .title_case_headers(true)
            .timer(TokioTimer::new())
            .header_read_timeout(HANDSHAKE_TIMEOUT);
        let requests = client.connection.clone();
        let (router, taken_over) = self.router.of_client(client);
        let (stream, turns) = coalesce::gather(stream, requests.clone());
        let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), router);
        tokio::pin!(connection);
        let result = loop {
            tokio::select! {
                result = turns.give(connection.as_mut()) => break result,
                () = is_true(&mut self.closed) => {
                    connection.as_mut().graceful_shutdown();
                    break turns.give(connection).await;
                }
                () = self.slots.wanted.notified() => {
                    if requests.is_idle() {
                        connection.as_mut().graceful_shutdown();
                        // Limit the wait, because the client may not answer.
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
    /// The content type of a TLS handshake record.
    const HANDSHAKE: u8 = 22;
    let mut first = [0];
    let peeked = tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await;
    matches!(peeked, Ok(Ok(1))).then_some(first[0] == HANDSHAKE)
}

/// Waits until the flag is true. If its sender is dropped before that, this never completes.
pub async fn is_true(flag: &mut watch::Receiver<bool>) {
    if flag.wait_for(|set| *set).await.is_err() {
        std::future::pending().await
    }
}
