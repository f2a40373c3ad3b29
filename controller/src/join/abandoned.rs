//! Asks another controller whether it has abandoned a store with `k0s datastore rollback`.
//!
//! ```text
//! GET /v1beta1/abandoned-datastores/<cluster id in hexadecimal>  ──►  204 if it has, 404 otherwise
//! ```
//! The request needs no token, because only the controllers know the id and the reply has no content. The server is authenticated
//! by its certificate. `moving::rollback::lookout` sends the request, and `api` answers it.

use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use worker::host::http;
use worker::host::paths::Paths;

use crate::datastore::members::host;

/// Size limit of the reply. The longest valid reply is one line of text.
const ANSWER_BYTES_MAX: usize = 1024;

pub(super) fn path(cluster_id: u64) -> String {
    format!("/v1beta1/abandoned-datastores/{cluster_id:x}")
}

/// Returns true if the controller at `address`, the `host:port` of its join API, has abandoned the store with this id.
/// The caller must apply a timeout.
pub async fn ask(paths: &Paths, address: &str, cluster_id: u64) -> Result<bool> {
    let roots = tls_setup::roots(tls_setup::certificates(&paths.pki("ca.crt"))?)?;
    let tls =
        TlsConnector::from(Arc::new(tls_setup::client().with_root_certificates(roots).with_no_client_auth()));
    let name = ServerName::try_from(host(address).to_owned())?;
    let stream = tls.connect(name, TcpStream::connect(address).await?).await?;
    let request = Request::get(path(cluster_id));
    let (status, _) = http::send(TokioIo::new(stream), request, Bytes::new(), ANSWER_BYTES_MAX)
        .await
        .map_err(anyhow::Error::from_boxed)?;
    Ok(status == StatusCode::NO_CONTENT)
}
