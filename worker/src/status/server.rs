//! Server of the status socket.
//!
//! Invariant: each reply is made from a snapshot, and requests change nothing. Only the owner of the socket can connect, and that user
//! may see the whole status. `run` spawns the server. It ends when its task is dropped, and the socket file is then removed.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::host::accept;
use crate::supervise::ComponentStatus;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use time::OffsetDateTime;
use tokio::net::UnixListener;

use super::refresh::Refresh;
use super::report::all_problems;
use super::{Backup, Components, ConnectionStatus, Database, Datastore, Extended, Status, connection};

/// The socket has this mode in upstream k0s too. Connecting needs write permission, which only the owner has.
const MODE: u32 = 0o755;
/// Limit on concurrent clients. Further clients wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 16;
/// Timeout for a request to arrive, so that an idle client does not occupy a connection slot.
const REQUEST_WITHIN: Duration = Duration::from_secs(5);
/// Number of entries per component if the request has no `maxCount`, as in upstream.
const ENTRIES_DEFAULT: usize = 1;

type Extend = Box<dyn Fn(Status) -> Extended + Send + Sync>;

/// Source of the replies.
pub struct StatusSource {
    /// The fields that do not change.
    pub status: Status,
    /// The kubelet's kubeconfig; `None` if this node runs no pods.
    pub kubeconfig: Option<PathBuf>,
    pub database: Box<dyn Fn() -> Option<Database> + Send + Sync>,
    /// Examines the datastore, and reports its problems.
    pub datastore: Box<dyn Fn() -> BoxFuture<'static, Option<Datastore>> + Send + Sync>,
    pub backup: fn() -> Option<Backup>,
    pub node: Refresh,
    pub components: Box<dyn Fn() -> Vec<ComponentStatus> + Send + Sync>,
}

#[derive(Debug, thiserror::Error)]
pub enum StatusServerError {
    #[error("{path} exists but is not a socket: remove it or choose another --status-socket")]
    NotASocket { path: PathBuf },
    #[error("another process answers on {path}: choose another --status-socket")]
    InUse { path: PathBuf },
    #[error("cannot listen on {path}")]
    Bind { path: PathBuf, source: io::Error },
}

/// A bound status socket. It answers requests once [`StatusServer::run`] is called.
#[derive(Debug)]
pub struct StatusServer {
    listener: UnixListener,
    file: SocketFile,
}

#[derive(Debug)]
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.0)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(file = %self.0.display(), %error, "cannot remove the status socket");
        }
    }
}

fn is_empty_file(found: &fs::Metadata) -> bool {
    found.is_file() && found.len() == 0
}

impl StatusServer {
    /// Binds the socket, replacing an empty file or a socket that an earlier k0s left.
    pub fn bind(path: &Path) -> Result<StatusServer, StatusServerError> {
        let failed = |source| StatusServerError::Bind { path: path.to_owned(), source };
        match fs::symlink_metadata(path) {
            Ok(found) if !found.file_type().is_socket() && !is_empty_file(&found) => {
                return Err(StatusServerError::NotASocket { path: path.to_owned() });
            }
            Ok(found) if found.file_type().is_socket() && UnixStream::connect(path).is_ok() => {
                return Err(StatusServerError::InUse { path: path.to_owned() });
            }
            Ok(_) => fs::remove_file(path).map_err(failed)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(failed(error)),
        }
        let listener = UnixListener::bind(path).map_err(failed)?;
        let file = SocketFile(path.to_owned());
        fs::set_permissions(path, fs::Permissions::from_mode(MODE)).map_err(failed)?;
        Ok(StatusServer { listener, file })
    }

    /// Runs until it is dropped.
    pub async fn run(self, source: StatusSource) {
        self.run_extended(
            source,
            Box::new(|status| Extended { status, holders: Default::default(), reach: None }),
        )
        .await;
    }

    /// Like `run`, with a closure that adds further fields to each status.
    #[doc(hidden)]
    pub async fn run_extended(self, source: StatusSource, extend: Extend) {
        let _removed_at_the_end = self.file;
        let source = Arc::new((source, extend));
        let serve = |(stream, _)| {
            let source = Arc::clone(&source);
            async move {
                let service = service_fn(|request: Request<Incoming>| {
                    let source = Arc::clone(&source);
                    let (request, _) = request.into_parts();
                    async move { Ok::<_, std::convert::Infallible>(answer(&request, &source.0, &source.1).await) }
                });
                let served = hyper::server::conn::http1::Builder::new()
                    .timer(TokioTimer::new())
                    .header_read_timeout(REQUEST_WITHIN)
                    .serve_connection(TokioIo::new(stream), service)
                    .await;
                if let Err(error) = served {
                    tracing::debug!(%error, "a client of the status socket disconnected");
                }
            }
        };
        accept::connections("status socket", CONNECTIONS_MAX, || self.listener.accept(), serve).await;
    }
}

async fn answer(request: &Parts, source: &StatusSource, extend: &Extend) -> Response<Full<Bytes>> {
    if request.method != Method::GET {
        return plain(StatusCode::METHOD_NOT_ALLOWED, "only GET is supported\n");
    }
    match request.uri.path() {
        "/status" => json(&extend(status(source).await)),
        "/components" => {
            let Some(entries) = entries_max(request.uri.query()) else {
                return plain(StatusCode::BAD_REQUEST, "maxCount must be a number\n");
            };
            json(&Components::new((source.components)(), OffsetDateTime::now_utc(), entries))
        }
        _ => plain(StatusCode::NOT_FOUND, "the known paths are /status and /components\n"),
    }
}

async fn status(source: &StatusSource) -> Status {
    let connection = async {
        match &source.kubeconfig {
            Some(kubeconfig) => connection::of_kubelet(kubeconfig).await,
            None => ConnectionStatus::default(),
        }
    };
    let (worker_to_api, datastore, ()) = tokio::join!(connection, (source.datastore)(), source.node.now());
    let problems = all_problems((source.components)());
    let ready = Some(!problems.iter().any(|problem| problem.severity.prevents_readiness()));
    Status {
        worker_to_api,
        database: (source.database)(),
        backup: (source.backup)(),
        datastore,
        ready,
        problems,
        ..source.status.clone()
    }
}

fn entries_max(query: Option<&str>) -> Option<usize> {
    let value = query.unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("maxCount="));
    value.map_or(Some(ENTRIES_DEFAULT), |number| number.parse().ok())
}

fn json(document: &impl serde::Serialize) -> Response<Full<Bytes>> {
    let body = serde_json::to_vec(document).expect("the documents have string keys and plain values only");
    let mut response = Response::new(Full::new(body.into()));
    let json = hyper::header::HeaderValue::from_static("application/json");
    response.headers_mut().insert(hyper::header::CONTENT_TYPE, json);
    response
}

fn plain(status: StatusCode, text: &'static str) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from_static(text.as_bytes())));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::instance::K0sVars;
    use crate::host::paths::{PathChoices, Paths};
    use crate::status::client;

    fn source(paths: &Paths) -> StatusSource {
        let status = Status {
            version: "v1.37.3+k0s.0".into(),
            pid: std::process::id(),
            parent_pid: 1,
            role: "controller".into(),
            sys_init: String::new(),
            stub_file: String::new(),
            output: String::new(),
            workloads: false,
            single_node: false,
            args: vec!["k0s".into()],
            worker_to_api: Default::default(),
            cluster_config: serde_json::json!({"spec": {}}),
            k0s_vars: K0sVars::new(paths, "id".into(), None),
            database: None,
            ready: None,
            problems: Vec::new(),
            datastore: None,
            backup: None,
        };
        let kubeconfig = Some(paths.kubelet_kubeconfig_in_use());
        StatusSource {
            status,
            kubeconfig,
            database: Box::new(|| None),
            datastore: Box::new(|| Box::pin(async { None })),
            backup: || None,
            node: Refresh::default(),
            components: Box::new(Vec::new),
        }
    }

    #[tokio::test]
    async fn socket_answers_with_upstreams_keys_and_replaces_a_stale_one() {
        let dir = tempfile::tempdir().unwrap();
        let choices = PathChoices { run_dir: Some(dir.path().to_owned()), ..Default::default() };
        let paths = Paths::resolve(choices, true).unwrap();
        // Leave a stale socket file, as a killed k0s does.
        drop(std::os::unix::net::UnixListener::bind(&paths.status_socket).unwrap());

        let server = StatusServer::bind(&paths.status_socket).unwrap();
        let task = tokio::spawn(server.run(source(&paths)));
        let answer = client::get(&paths.status_socket, "/status").await.unwrap();
        let json: serde_json::Value = serde_json::from_slice(&answer).unwrap();
        let mut keys: Vec<_> = json.as_object().unwrap().keys().map(String::as_str).collect();
        keys.sort_unstable();
        assert_eq!(
            keys.join(" "),
            "Args ClusterConfig K0sVars Output PPid Pid Problems Ready Role SingleNode StubFile SysInit Version \
             WorkerToAPIConnectionStatus Workloads"
        );
        assert_eq!(
            json["WorkerToAPIConnectionStatus"]["Message"],
            "this node has not joined the cluster yet"
        );
        let components = client::get(&paths.status_socket, "/components?maxCount=2").await.unwrap();
        assert_eq!(components, br#"{"healthProbes":{},"events":{},"components":[]}"#.as_slice());
        for (path, code) in [("/nothing", "404"), ("/components?maxCount=x", "400")] {
            let error = client::get(&paths.status_socket, path).await.unwrap_err();
            assert!(error.to_string().contains(code), "{error}");
        }

        let error = StatusServer::bind(&paths.status_socket).unwrap_err();
        assert!(matches!(error, StatusServerError::InUse { .. }), "{error}");
        task.abort();
        assert!(task.await.unwrap_err().is_cancelled());
        assert!(!paths.status_socket.exists());
    }

    #[test]
    fn regular_file_in_place_of_the_socket_is_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("precious");
        fs::write(&path, "data").unwrap();
        assert!(matches!(StatusServer::bind(&path), Err(StatusServerError::NotASocket { .. })));
        assert_eq!(fs::read(&path).unwrap(), b"data");
    }
}
