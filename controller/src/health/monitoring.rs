//! The metrics port: one HTTPS port with the metrics of k0s, of its datastore and of each component.
//!
//! Invariant: k0s requests only the path `/metrics` from a component or the datastore, and only for a caller that `access` allows.
//! The port needs neither the API server nor a node, so it answers even when they are down.

mod access;
mod machine;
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
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tower::BoxError;
use worker::host::accept;
use worker::host::causes::with_causes;

use self::access::{Access, Caller, Verdict};
pub(crate) use self::machine::Machine;
pub(crate) use self::own::{Activity, certificates};
pub use self::sources::Sources;
use crate::os::https::{self, PerAddress};

pub const DEFAULT_PORT: u16 = 9444;
/// Limit of concurrent connections. Further connections wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 64;
/// Limit of concurrent connections from one address. Further connections are closed.
const CONNECTIONS_OF_ADDRESS_MAX: usize = 16;
/// Time limit for a connection, which carries a single request.
const SERVED_WITHIN: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
#[error(
    "cannot serve metrics on port {port}: stop the process that uses it, or choose another port (--metrics-port)"
)]
pub struct ListenError {
    port: u16,
    source: io::Error,
}

/// The bound metrics port. It answers requests once `run` is called.
pub struct MetricsPort {
    listener: TcpListener,
    service: Arc<Service>,
}

struct Service {
    machine: Machine,
    access: Access,
}

impl MetricsPort {
    pub async fn bind(port: u16, sources: Sources) -> Result<MetricsPort, ListenError> {
        MetricsPort::of(port, Machine::Controller(Box::new(sources), Activity::default())).await
    }

    pub(crate) async fn of(port: u16, machine: Machine) -> Result<MetricsPort, ListenError> {
        let address = match &machine {
            Machine::Controller(sources, _) => {
                sources.api.only_bind_to_address.then_some(sources.api.address)
            }
            Machine::Worker { .. } => None,
        };
        let listener = https::listen(address, port).await.map_err(|source| ListenError { port, source })?;
        Ok(MetricsPort { listener, service: Arc::new(Service { machine, access: Access::default() }) })
    }

    /// Runs until it is dropped.
    pub async fn run(self) {
        let connections = PerAddress::new(CONNECTIONS_OF_ADDRESS_MAX);
        let serve = |(stream, client): (TcpStream, SocketAddr)| {
            let counted = connections.count(client.ip());
            let service = Arc::clone(&self.service);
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
        let stream = https::handshake(stream, self.machine.tls()?).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let caller = certificate.and_then(|certificate| Caller::of_certificate(certificate));
        https::answer_once(stream, |request| self.answer(request, caller.clone())).await
    }

    async fn answer(&self, request: Request<Incoming>, caller: Option<Caller>) -> Response<Full<Bytes>> {
        if request.method() != Method::GET {
            return plain(StatusCode::METHOD_NOT_ALLOWED, "only GET is allowed\n");
        }
        let header = request.headers().get(AUTHORIZATION).and_then(|header| header.to_str().ok());
        let verdict = match caller.or_else(|| Caller::of_header(header?)) {
            Some(caller) => {
                self.access
                    .decide(&caller, async { access::ask(self.machine.client().await?, &caller).await })
                    .await
            }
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
                let text = "the Kubernetes API does not answer; a client certificate of the group system:monitoring works even without the API\n";
                return plain(StatusCode::SERVICE_UNAVAILABLE, text);
            }
        }
        match self.machine.read(request.uri().path()).await {
            Some(Ok(metrics)) => plain(StatusCode::OK, metrics),
            Some(Err(error)) => plain(StatusCode::BAD_GATEWAY, format!("{}\n", with_causes(&*error))),
            None => {
                plain(StatusCode::NOT_FOUND, format!("the paths are {}\n", self.machine.paths().join(", ")))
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
