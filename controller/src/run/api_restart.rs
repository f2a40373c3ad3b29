//! Kills kube-apiserver, so that its supervisor restarts it, in two cases in which it does not recover by itself: after an outage
//! of an external etcd, and after a repair of the raft member's data.

use std::future::pending;
use std::time::Duration;

use futures::future::select_ok;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use worker::host::paths::Paths;
use worker::role::controller_health::Pace;
use worker::supervise::StatusBoard;

use crate::config::Datastore;
use crate::kubernetes::api_client;
use crate::plan;

const PACE: Pace = Pace { ask_every: Duration::from_secs(1), healthy_within: Duration::from_secs(1) };
/// kube-apiserver is restarted only if etcd was down for at least this long. After an outage, kube-apiserver waits for gRPC's
/// backoff before it reconnects. That backoff grows to two minutes, but after a short outage it takes less time than a restart.
const OUTAGE_MIN: Duration = Duration::from_secs(6);
const CONNECT_EVERY: Duration = Duration::from_millis(500);
const REPAIR_LOOK_EVERY: Duration = Duration::from_secs(5);

/// `url` is the URL of this controller's API server.
pub(super) async fn follow(datastore: Datastore, paths: Paths, url: String, board: StatusBoard) {
    loop {
        let reason = match &datastore {
            Datastore::ExternalEtcd(external) => {
                etcd_returned(&external.endpoints, &paths, &url).await;
                "the external etcd is back, and kube-apiserver could otherwise take up to two minutes to reconnect"
            }
            Datastore::Raft { .. } => {
                repaired(&paths).await;
                "its cache may have data that the datastore has replaced"
            }
            _ => pending().await,
        };
        let server = board.snapshot().into_iter().find(|component| component.name == plan::KUBE_APISERVER);
        if let Some(pid) = server.and_then(|server| Pid::from_raw(server.pid?.try_into().ok()?)) {
            tracing::warn!("restarting kube-apiserver: {reason}");
            // Ignore an error, because the process may have exited meanwhile.
            kill_process(pid, Signal::KILL).ok();
        }
    }
}

/// Completes when etcd is back after an outage. This function connects to etcd only while the Kubernetes API is not ready,
/// because etcd logs each connection.
async fn etcd_returned(endpoints: &[String], paths: &Paths, url: &str) {
    let places: Vec<_> =
        endpoints.iter().map(|url| url.rsplit("://").next().unwrap_or(url).trim_end_matches('/')).collect();
    let is_reachable = async || {
        let attempts = select_ok(
            places.iter().map(|place| Box::pin(TcpStream::connect(place.to_string()))).collect::<Vec<_>>(),
        );
        matches!(timeout(PACE.healthy_within, attempts).await, Ok(Ok(_)))
    };
    let mut api = api_client::readyz(paths, url.to_owned());
    loop {
        sleep(PACE.ask_every).await;
        if places.is_empty() || PACE.is_healthy(&mut api).await {
            continue;
        }
        let since = Instant::now();
        while !is_reachable().await {
            sleep(CONNECT_EVERY).await;
        }
        if since.elapsed() >= OUTAGE_MIN {
            return;
        }
    }
}

async fn repaired(paths: &Paths) {
    let evidence = kine_rs::backend::evidence_directory(&paths.database());
    let kept_at = || evidence.metadata().and_then(|found| found.created().or(found.modified())).ok();
    let before = kept_at();
    while kept_at().is_none_or(|at| Some(at) == before) {
        sleep(REPAIR_LOOK_EVERY).await;
    }
}
