//! The metrics port: one HTTPS port with the metrics of k0s, of its datastore and of each component.
//!
//! Invariant: nothing but `/metrics` of a source is ever asked for, and only for a caller that `access` allows. The port needs neither
//! the API server nor a node, so it answers when they are down.

mod access;
mod own;
mod sources;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tower::BoxError;
use worker::host::accept;
use worker::host::causes::with_causes;

use self::access::{Access, Caller, Verdict};
pub(crate) use self::own::Activity;
pub use self::sources::Sources;
use crate::https::{self, PerAddress};
use crate::pki::journal::Journal;
use crate::pki::succession::Key;

pub const DEFAULT_PORT: u16 = 9444;
/// Connections at a time; more wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 64;
/// Connections of one address at a time; more are closed.
const CONNECTIONS_OF_ADDRESS_MAX: usize = 16;
/// For a connection, which has one request.
const SERVED_WITHIN: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
#[error(
    "cannot serve metrics on port {port}: stop the process that uses it, or choose another port (--metrics-port)"
)]
pub struct ListenError {
    port: u16,
    source: io::Error,
}

/// Bound, and answering once it is run.
pub struct MetricsPort {
    listener: TcpListener,
    service: Arc<Service>,
}

struct Service {
    sources: Sources,
    access: Access,
    activity: Activity,
}

impl MetricsPort {
    pub async fn bind(port: u16, sources: Sources) -> Result<MetricsPort, ListenError> {
        MetricsPort::with_activity(port, sources, Activity::default()).await
    }

    pub(crate) async fn with_activity(
        port: u16,
        sources: Sources,
        activity: Activity,
    ) -> Result<MetricsPort, ListenError> {
        let address = sources.api.only_bind_to_address.then_some(sources.api.address);
        let listener = https::listen(address, port).await.map_err(|source| ListenError { port, source })?;
        Ok(MetricsPort {
            listener,
            service: Arc::new(Service { sources, access: Access::default(), activity }),
        })
    }

    /// Runs until it is dropped.
    pub async fn run(self) {
        let connections = PerAddress::new(CONNECTIONS_OF_ADDRESS_MAX);
        let serve = |(stream, client): (TcpStream, SocketAddr)| {
            let (counted, service) = (connections.count(client.ip()), Arc::clone(&self.service));
            async move {
                let Some(_counted) = counted else { return };
                let served = timeout(SERVED_WITHIN, service.serve(stream)).await;
                if let Err(reason) = served.unwrap_or_else(|late| Err(late.into())) {
                    tracing::debug!(%client, %reason, "a client of the metrics port disconnected");
                }
            }
        };
        accept::connections("metrics port", CONNECTIONS_MAX, || self.listener.accept(), serve).await;
    }
}

impl Service {
    async fn serve(&self, stream: TcpStream) -> Result<(), BoxError> {
        let stream = https::handshake(stream, self.tls()?).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let caller = certificate.and_then(|certificate| Caller::of_certificate(certificate));
        https::answer_once(stream, |request| self.answer(request, caller.clone())).await
    }

    /// Has the API server's certificate, which is renewed while k0s runs. Clients are those of the cluster's own CA, not of its chain.
    fn tls(&self) -> Result<ServerConfig, BoxError> {
        let pki = |file| self.sources.paths.pki(file);
        let certificates = tls_setup::certificates(&pki("server.crt"))?;
        let change = Journal::read(&self.sources.paths.pki_dir())?
            .and_then(|mut journal| journal.changes.remove(&Key::Cluster));
        let own = match change {
            Some(change) => vec![change.old, change.new.public],
            None => vec![std::fs::read_to_string(pki("ca.crt"))?],
        };
        let ca = tls_setup::roots(
            own.iter().flat_map(|chain| CertificateDer::from_pem_slice(chain.as_bytes())).collect(),
        )?;
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::new(ca), Arc::new(tls_setup::provider()));
        Ok(tls_setup::server()
            .with_client_cert_verifier(clients.allow_unauthenticated().build()?)
            .with_single_cert(certificates, PrivateKeyDer::from_pem_file(pki("server.key"))?)?)
    }

    async fn answer(&self, request: Request<Incoming>, caller: Option<Caller>) -> Response<Full<Bytes>> {
        if request.method() != Method::GET {
            return plain(StatusCode::METHOD_NOT_ALLOWED, "only GET is allowed\n");
        }
        let header = request.headers().get(AUTHORIZATION).and_then(|header| header.to_str().ok());
        let verdict = match caller.or_else(|| Caller::of_header(header?)) {
            Some(caller) => self.access.decide(&caller, access::ask(&self.sources, &caller)).await,
            None => Verdict::Unknown,
        };
        match verdict {
            Verdict::Allowed => {}
            Verdict::Unknown => {
                return plain(
                    StatusCode::UNAUTHORIZED,
                    "give a client certificate or a valid token of this cluster\n",
                );
            }
            Verdict::Forbidden => {
                return plain(StatusCode::FORBIDDEN, "bind this user to the ClusterRole system:monitoring\n");
            }
            Verdict::Undecided => {
                let text = "the Kubernetes API does not answer; a client certificate of the group system:monitoring works without it\n";
                return plain(StatusCode::SERVICE_UNAVAILABLE, text);
            }
        }
        match self.sources.read(request.uri().path(), &self.activity).await {
            Some(Ok(metrics)) => plain(StatusCode::OK, metrics),
            Some(Err(error)) => plain(StatusCode::BAD_GATEWAY, format!("{}\n", with_causes(&*error))),
            None => {
                plain(StatusCode::NOT_FOUND, format!("the paths are {}\n", self.sources.paths().join(", ")))
            }
        }
    }
}

fn plain(status: StatusCode, text: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    let format = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, format);
    response
}
