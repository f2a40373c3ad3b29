//! The paths of the metrics port, and where each one reads its metrics.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use hyper::Request;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tower::BoxError;
use worker::host::http;
use worker::host::paths::Paths;
use worker::host::ports::PortClaim;
use worker::supervise::ComponentStatus;

use super::own;
use crate::config::Api;
use crate::kubernetes::api_client;

pub const PATH: &str = "/metrics";
const DATASTORE: &str = "/metrics/etcd";
const API_SERVER: &str = "/metrics/kube-apiserver";
const DATASTORE_BYTES_MAX: usize = 16 << 20;
/// Time limit for reading one source. It is below Prometheus's timeout of 10 s, so that Prometheus receives the reason for a failure.
const READ_WITHIN: Duration = Duration::from_secs(9);

pub struct Sources {
    pub paths: Paths,
    pub api: Api,
    /// The ports of the running components.
    pub ports: watch::Receiver<Vec<PortClaim>>,
    pub components: Box<dyn Fn() -> Vec<ComponentStatus> + Send + Sync>,
}

impl Sources {
    pub(super) fn paths(&self) -> Vec<String> {
        let always = [PATH, DATASTORE, API_SERVER].map(str::to_owned);
        always.into_iter().chain(self.others().map(|(path, _)| path)).collect()
    }

    /// Path and URL of each component besides the API server.
    fn others(&self) -> impl Iterator<Item = (String, String)> {
        let ports = self.ports.borrow().clone();
        ports.into_iter().filter(|claim| claim.port != 0).filter_map(|claim| {
            let scheme = match claim.configured_by {
                "spec.konnectivity.adminPort" => "http",
                setting if setting.ends_with("[secure-port]") => "https",
                _ => return None,
            };
            let address = claim.address.filter(|address| !address.is_unspecified());
            let address = SocketAddr::new(address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), claim.port);
            Some((format!("{PATH}/{}", claim.component), format!("{scheme}://{address}")))
        })
    }

    /// Returns the metrics at `path`, or `None` if the metrics port has no such path.
    pub(super) async fn read(&self, path: &str, activity: &own::Activity) -> Option<Result<Bytes, BoxError>> {
        let url = self.others().find(|(other, _)| other == path).map(|(_, url)| url);
        let read = async {
            let client = match (path, url) {
                (PATH, _) => {
                    return Some(own::metrics(&self.paths, &(self.components)(), activity).map(Bytes::from));
                }
                (DATASTORE, _) => return Some(self.of_datastore().await),
                (API_SERVER, _) => api_client::admin(&self.paths, &self.api),
                (_, url) => api_client::component(&self.paths, &url?),
            };
            Some(async { Ok(client?.request_text(Request::get(PATH).body(Vec::new())?).await?.into()) }.await)
        };
        let late = |_| Some(Err(format!("no answer within {READ_WITHIN:?}").into()));
        timeout(READ_WITHIN, read).await.unwrap_or_else(late)
    }

    async fn of_datastore(&self) -> Result<Bytes, BoxError> {
        let socket = UnixStream::connect(self.paths.datastore_socket()).await?;
        let (status, body) = http::get(TokioIo::new(socket), PATH, DATASTORE_BYTES_MAX).await?;
        if status.is_success() { Ok(body) } else { Err(format!("the datastore answers {status}").into()) }
    }
}
