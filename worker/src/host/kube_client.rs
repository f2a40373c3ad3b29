//! Builds every Kubernetes API client, and defines their timeouts.
//!
//! Invariant: no request waits for ever. Callers provide the address and the credentials.

mod shared_connection;

use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body, Frame};
use hyper::{Request, Response};
use kube::client::{ClientBuilder, ConfigExt};
use kube::{Client, Config};
use tokio::time::{Instant, timeout_at};
use tower::layer::layer_fn;
use tower::timeout::TimeoutLayer;
use tower::{BoxError, Service, ServiceBuilder};

/// Timeout for connecting to a server on this machine.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Timeout for a request and its whole reply. It is longer than the 34 s after which the API server gives up on a write, so
/// that the client receives the server's error, which names the slow webhook.
const REQUEST_WITHIN: Duration = Duration::from_secs(36);
/// Timeout for a whole watch. The API server is asked to end a watch within five minutes.
const WATCH_WITHIN: Duration = Duration::from_secs(330);
/// Timeout for the start of a reply to a node's request.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
/// Read timeout of a node's connection. It is longer than the 290 s after which the server ends a watch.
const SILENT_MAX: Duration = Duration::from_secs(300);
/// Read timeout of a connection to a temporary API server.
const TEMPORARY_SILENT_MAX: Duration = Duration::from_secs(30);

static REQUESTS: AtomicU64 = AtomicU64::new(0);
static RECEIVED_BYTES: AtomicU64 = AtomicU64::new(0);

/// The traffic of this process's long-running clients since its start, for the metrics.
#[non_exhaustive]
pub struct Traffic {
    pub requests: u64,
    /// The size of the replies' bodies, including the events of watches.
    pub received_bytes: u64,
}

pub fn traffic() -> Traffic {
    Traffic {
        requests: REQUESTS.load(Ordering::Relaxed),
        received_bytes: RECEIVED_BYTES.load(Ordering::Relaxed),
    }
}

/// The purpose of a client, which determines its timeouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// A controller queries its own components. The whole reply has a timeout, which is long enough for slow webhooks.
    Controller,
    /// A node sends requests to a controller. The reply must begin soon, but may then take a long time on a slow network.
    Node,
    /// A command asks an API server that it has just started. Requests are repeated while that server is busy.
    TemporaryServer,
}

/// Must be called inside a Tokio runtime, which the client's connections need.
pub fn build(mut config: Config, usage: Usage) -> kube::Result<Client> {
    // With its default retries, kube would repeat a request for minutes while the API server cannot serve the requested kind.
    config.default_retry = usage == Usage::TemporaryServer;
    Ok(match usage {
        Usage::Controller => {
            config.connect_timeout = Some(CONNECT_WITHIN);
            let limit = layer_fn(|inner| TimeLimit { inner, request: REQUEST_WITHIN, watch: WATCH_WITHIN });
            ClientBuilder::try_from(config)?.with_layer(&limit).build()
        }
        Usage::Node => {
            config.read_timeout = Some(SILENT_MAX);
            ClientBuilder::try_from(config)?.with_layer(&TimeoutLayer::new(ANSWER_WITHIN)).build()
        }
        Usage::TemporaryServer => {
            config.read_timeout = Some(TEMPORARY_SILENT_MAX);
            ClientBuilder::try_from(config)?.build()
        }
    })
}

/// Builds a client for a node that shares its connection with the node's other such clients. It has the timeouts of
/// [`Usage::Node`], and cannot upgrade a connection, as `exec` would.
pub(crate) fn build_shared(config: &Config) -> kube::Result<Client> {
    let transport = shared_connection::transport(config)?;
    let send = tower::service_fn(move |request| {
        let response = transport.request(request);
        async { Ok::<_, BoxError>(response.await?.map(|body| body.map_err(BoxError::from))) }
    });
    let service = ServiceBuilder::new()
        .layer_fn(|inner| TimeLimit { inner, request: SILENT_MAX, watch: WATCH_WITHIN })
        .timeout(ANSWER_WITHIN)
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .service(send);
    Ok(ClientBuilder::new(service, config.default_namespace.clone()).build())
}

/// Ends a request whose reply is not complete in time, and counts the [`Traffic`].
struct TimeLimit<S> {
    inner: S,
    request: Duration,
    watch: Duration,
}

impl<S, Sent, Received> Service<Request<Sent>> for TimeLimit<S>
where
    S: Service<Request<Sent>, Response = Response<Received>, Error = BoxError, Future: Send + 'static>,
    Received: Body<Data = Bytes, Error = BoxError> + Send + Unpin + 'static,
{
    type Response = Response<StreamBody<BoxStream<'static, Result<Frame<Bytes>, BoxError>>>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Sent>) -> Self::Future {
        let is_watch = request.uri().query().unwrap_or_default().split('&').any(|pair| pair == "watch=true");
        REQUESTS.fetch_add(1, Ordering::Relaxed);
        let begun = Instant::now();
        let limit = if is_watch { self.watch } else { self.request };
        let head_limit = self.request;
        let late =
            |limit: Duration| BoxError::from(format!("the API server has not answered within {limit:?}"));
        let response = timeout_at(begun + head_limit, self.inner.call(request));
        Box::pin(async move {
            let (head, body) = response.await.map_err(|_| late(head_limit))??.into_parts();
            let frames = stream::try_unfold(body, move |mut body| async move {
                let frame = timeout_at(begun + limit, body.frame()).await.map_err(|_| late(limit))?;
                let frame = frame.transpose()?;
                let bytes = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
                RECEIVED_BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
                Ok::<_, BoxError>(frame.map(|frame| (frame, body)))
            });
            Ok(Response::from_parts(head, StreamBody::new(frames.fuse().boxed())))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tower::{ServiceExt, service_fn};

    use super::*;

    #[tokio::test]
    async fn replies_that_stall_end_in_time() {
        let request = Duration::from_millis(10);
        let watch = Duration::from_millis(20);
        for (uri, limit) in [("/silent", "10ms"), ("/a", "10ms"), ("/a?&watch=true", "20ms")] {
            let server = service_fn(|request: Request<()>| async move {
                if request.uri() == "/silent" {
                    pending::<()>().await;
                }
                Ok::<_, BoxError>(Response::new(StreamBody::new(stream::pending::<
                    Result<Frame<Bytes>, BoxError>,
                >())))
            });
            let reply = async {
                let response = TimeLimit { inner: server, request, watch }
                    .oneshot(Request::get(uri).body(()).unwrap())
                    .await?;
                BodyExt::collect(response.into_body()).await
            };
            let error = timeout_at(Instant::now() + REQUEST_WITHIN, reply).await.unwrap().unwrap_err();
            assert!(error.to_string().ends_with(limit), "{uri}: {error}");
        }
    }
}
