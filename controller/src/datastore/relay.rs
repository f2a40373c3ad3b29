//! Connections to a real etcd, and a relay that forwards the datastore's socket to that etcd.
//!
//! Because of the relay, kube-apiserver connects to the same address before and after a move.

use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode, Uri, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::watch_server::{Watch, WatchServer};
use proto::etcdserverpb::{WatchProgressRequest, WatchRequest, WatchResponse};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};
use tower::{BoxError, ServiceExt};
use worker::host::causes::with_causes;

use crate::config::ExternalCluster;
use crate::os::failure_log::FailureLog;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// etcd closes a connection with more than one ping in five seconds.
const PING_EVERY: Duration = Duration::from_secs(10);
/// Time for etcd to send its current revision to each watch before the relay ends the watches. Otherwise an idle watch could not
/// resume after a compaction.
const PROGRESS_WITHIN: Duration = Duration::from_millis(300);
/// Limit of client connections. kube-apiserver may open one for each kind of object. Further connections wait.
const CONNECTIONS_MAX: usize = 4096;
const ACCEPT_AGAIN_AFTER: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub struct Etcd {
    urls: Vec<String>,
    /// The CA, the certificate and its key. They are read for each connection.
    tls: Option<[PathBuf; 3]>,
    /// Counter with which successive connections rotate through the URLs.
    turn: Arc<AtomicUsize>,
}

trait Connection: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Connection for T {}

impl Etcd {
    pub fn new(urls: Vec<String>, tls: Option<[PathBuf; 3]>) -> Etcd {
        Etcd { urls, tls, turn: Arc::default() }
    }

    pub fn external(external: &ExternalCluster, data_dir: &Path) -> Etcd {
        let files = [&external.ca_file, &external.client_cert_file, &external.client_key_file];
        Etcd::new(
            external.endpoints.clone(),
            (!files[0].is_empty()).then(|| files.map(|file| data_dir.join(file))),
        )
    }

    /// Returns a channel that connects at the first request, and again after a failure.
    pub fn channel(&self) -> Channel {
        let etcd = self.clone();
        // etcd takes the user name from the client certificate only if the scheme is https.
        let origin = if self.tls.is_some() { "https://localhost" } else { "http://localhost" };
        Endpoint::from_static("http://localhost")
            .origin(Uri::from_static(origin))
            .http2_keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(PING_EVERY)
            .connect_with_connector_lazy(tower::service_fn(move |_| etcd.clone().connect()))
    }

    async fn connect(self) -> io::Result<TokioIo<Box<dyn Connection>>> {
        let first = self.turn.fetch_add(1, Ordering::Relaxed);
        let mut failures = Vec::new();
        for url in (0..self.urls.len()).map(|next| &self.urls[(first + next) % self.urls.len()]) {
            match timeout(CONNECT_WITHIN, self.connect_to(url)).await {
                Ok(Ok(connection)) => return Ok(TokioIo::new(connection)),
                Ok(Err(error)) => failures.push(format!("{url}: {error}")),
                Err(_) => failures.push(format!("{url}: no answer")),
            }
        }
        Err(io::Error::other(failures.join(", ")))
    }

    async fn connect_to(&self, url: &str) -> Result<Box<dyn Connection>, BoxError> {
        if let Some(path) = url.strip_prefix("unix://") {
            return Ok(Box::new(UnixStream::connect(path).await?));
        }
        let url: Uri = url.parse()?;
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let stream = TcpStream::connect((host, url.port_u16().ok_or("the URL has no port")?)).await?;
        stream.set_nodelay(true)?;
        let mut tls = match (&self.tls, url.scheme_str()) {
            (_, Some("http")) | (None, None) => return Ok(Box::new(stream)),
            (None, _) => tls_setup::client()
                .with_root_certificates(tls_setup::roots(tls_setup::system_authorities())?)
                .with_no_client_auth(),
            (Some([ca, certificate, key]), _) => tls_setup::client()
                .with_root_certificates(tls_setup::roots(tls_setup::certificates(ca)?)?)
                .with_client_auth_cert(
                    tls_setup::certificates(certificate)?,
                    PrivateKeyDer::from_pem_file(key)?,
                )?,
        };
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let name = ServerName::try_from(host.to_owned())?;
        Ok(Box::new(tokio_rustls::TlsConnector::from(Arc::new(tls)).connect(name, stream).await?))
    }

    /// Relays until `closed` is true. Then the requests in flight are answered, and all watches end.
    pub fn serve(
        &self,
        listener: std::os::unix::net::UnixListener,
        closed: watch::Receiver<bool>,
    ) -> io::Result<JoinHandle<()>> {
        let listener = UnixListener::from_std(listener)?;
        let etcd = self.clone();
        Ok(tokio::spawn(async move {
            let mut connections = JoinSet::new();
            let mut failures = FailureLog::new("the datastore's socket cannot accept a connection");
            loop {
                tokio::select! {
                    biased;
                    () = is_true(closed.clone()) => break,
                    Some(_) = connections.join_next() => {}
                    accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match failures.note(accepted) {
                        Some((client, _)) => {
                            connections.spawn(Relay { etcd: etcd.channel(), closed: closed.clone() }.serve(client));
                        }
                        None => sleep(ACCEPT_AGAIN_AFTER).await,
                    },
                }
            }
            connections.join_all().await;
        }))
    }
}

/// The relay for one client connection.
#[derive(Clone)]
struct Relay {
    etcd: Channel,
    closed: watch::Receiver<bool>,
}

impl Relay {
    async fn serve(self, client: UnixStream) {
        let closed = self.closed.clone();
        let mut builder = Builder::new(TokioExecutor::new());
        // Do not limit the streams here, because etcd enforces its own limit.
        builder.http2().max_concurrent_streams(None).max_pending_accept_reset_streams(CONNECTIONS_MAX);
        let service = hyper::service::service_fn(move |request| self.clone().answer(request).boxed());
        let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(client), service));
        tokio::select! {
            _ = connection.as_mut() => return,
            () = is_true(closed) => connection.as_mut().graceful_shutdown(),
        }
        connection.await.ok();
    }

    async fn answer(self, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        let is_grpc = request.version() == Version::HTTP_2;
        let plain = |text: String| {
            let mut response = Response::new(Body::new(Full::<bytes::Bytes>::from(text)));
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            response
        };
        match request.uri().path() {
            "/etcdserverpb.Watch/Watch" => WatchServer::new(self).oneshot(request).await,
            "/members/progress" => Ok(plain(
                "etcd does not report the progress of its members: first finish the move with `k0s datastore move --to raft`"
                    .to_owned(),
            )),
            _ => Ok(self.etcd.oneshot(request.map(Body::new)).await.unwrap_or_else(|error| match is_grpc {
                true => unreachable_etcd(&error).into_http(),
                false => plain(with_causes(&error)),
            })),
        }
    }
}

#[tonic::async_trait]
impl Watch for Relay {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: tonic::Request<Streaming<WatchRequest>>,
    ) -> Result<tonic::Response<Self::WatchStream>, Status> {
        let progress =
            WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) };
        let last = stream::once(is_true(self.closed.clone()).map(|()| progress));
        let (metadata, extensions, requests) = request.into_parts();
        let (sender, sent) = futures::channel::mpsc::channel(0);
        let passing = stream::select(requests.scan((), |(), request| ready(request.ok())), last)
            .map(Ok)
            .forward(sender)
            .then(|_| std::future::pending::<()>());
        let request = tonic::Request::from_parts(metadata, extensions, sent);
        let mut etcd = WatchClient::new(self.etcd.clone()).max_decoding_message_size(usize::MAX);
        // End with the code `Unavailable`, because clients resume a watch only after that code.
        let responses =
            stream::once(async move { etcd.watch(request).await.map(tonic::Response::into_inner) })
                .try_flatten()
                .map_err(|status| std::error::Error::source(&status).map(unreachable_etcd).unwrap_or(status))
                .take_until(passing)
                .take_until(is_true(self.closed.clone()).then(|()| sleep(PROGRESS_WITHIN)))
                .chain(stream::iter([Err(Status::unavailable("the relay has ended the watch"))]));
        Ok(tonic::Response::new(responses.boxed()))
    }
}

fn unreachable_etcd(error: &(dyn std::error::Error + 'static)) -> Status {
    Status::unavailable(format!("etcd is unreachable: {}", with_causes(error)))
}

/// Waits until the flag is true, or until its sender is dropped.
async fn is_true(mut flag: watch::Receiver<bool>) {
    flag.wait_for(|is_set| *is_set).await.ok();
}
