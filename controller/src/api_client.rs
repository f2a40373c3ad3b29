//! Client of this node's own kube-apiserver, as the cluster's administrator.
//!
//! Made from the certificates below `<data>/pki`, not from the kubeconfig beside them: a kubeconfig can name programs to execute,
//! and root may work on the data directory of another user. Invariant: every request ends within a time limit, and none is repeated.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body, Frame};
use hyper::{Request, Response};
use kube::client::ClientBuilder;
use kube::config::AuthInfo;
use kube::{Client, Config};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tokio::time::{Instant, timeout_at};
use tower::layer::layer_fn;
use tower::{BoxError, Service};
use worker::host::paths::Paths;
use worker::role::controller_health::Readyz;

use crate::config::Api;

/// Time for a connection to this machine.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Time for a request and its whole reply. The API server gives up on a write after 34 s, and its reason names the slow webhook.
const REQUEST_WITHIN: Duration = Duration::from_secs(36);
/// Time for a watch. The API server is asked to end it within five minutes.
const WATCH_WITHIN: Duration = Duration::from_secs(330);

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("cannot read {path}: is this the data directory of a controller (--data-dir)?")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} is not a PEM certificate")]
    Ca { path: PathBuf },
    #[error("cannot connect to the Kubernetes API")]
    Client(#[source] Box<kube::Error>),
}

/// Must be called inside of a runtime, which the client's connections need.
pub fn admin(paths: &Paths, api: &Api) -> Result<Client, ClientError> {
    client(paths, &api.local_url(), false)
}

/// Probe of the API server of any controller.
pub(crate) fn readyz(paths: &Paths, url: String) -> Readyz<'_> {
    Readyz::with(Box::new(move || Box::pin(std::future::ready(client(paths, &url, false).ok()))))
}

/// Client of another component on this machine, which has signed its certificate itself.
pub(crate) fn component(paths: &Paths, url: &str) -> Result<Client, ClientError> {
    client(paths, url, true)
}

fn client(paths: &Paths, url: &str, trusts_anyone: bool) -> Result<Client, ClientError> {
    let read = |file: &str| {
        let path = paths.pki(file);
        fs::read(&path).map_err(|source| ClientError::Read { path, source })
    };
    let ca: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read("ca.crt")?).collect();
    let ca = ca.map_err(|_| ClientError::Ca { path: paths.pki("ca.crt") })?;

    let mut config = Config::new(url.parse().expect("the configuration's addresses are valid"));
    config.root_cert = Some(ca.into_iter().map(|certificate| certificate.to_vec()).collect());
    config.accept_invalid_certs = trusts_anyone;
    config.connect_timeout = Some(CONNECT_WITHIN);
    config.auth_info = AuthInfo {
        client_certificate_data: Some(STANDARD.encode(read("admin.crt")?)),
        client_key_data: Some(STANDARD.encode(read("admin.key")?).into()),
        ..AuthInfo::default()
    };
    // kube would repeat a request for minutes while the API server cannot serve its kind.
    config.default_retry = false;
    let builder = ClientBuilder::try_from(config).map_err(|source| ClientError::Client(Box::new(source)))?;
    Ok(builder
        .with_layer(&layer_fn(|inner| TimeLimit { inner, request: REQUEST_WITHIN, watch: WATCH_WITHIN }))
        .build())
}

/// Ends a request whose reply is not complete in time.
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
        let (begun, limit) = (Instant::now(), if is_watch { self.watch } else { self.request });
        let head_limit = self.request;
        let late =
            |limit: Duration| BoxError::from(format!("the API server has not answered within {limit:?}"));
        let response = timeout_at(begun + head_limit, self.inner.call(request));
        Box::pin(async move {
            let (head, body) = response.await.map_err(|_| late(head_limit))??.into_parts();
            let frames = stream::try_unfold(body, move |mut body| async move {
                let frame = timeout_at(begun + limit, body.frame()).await.map_err(|_| late(limit))?;
                Ok::<_, BoxError>(frame.transpose()?.map(|frame| (frame, body)))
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
        let [request, watch] = [10, 20].map(Duration::from_millis);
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
