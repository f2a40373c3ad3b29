//! Adapts a node's configuration to its kubelet, which may be another build or release than ours.
//!
//! cAdvisor, inside the kubelet, asks containerd which pod a container belongs to. Our kubelet reads containerd's socket from an
//! environment variable. Other kubelets have a flag for it up to 1.36, and later ones use only containerd's default path.

use std::convert::Infallible;
use std::fs;
use std::future::pending;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use worker::host::causes::with_causes;
use worker::host::paths::same_file;
use worker::role;
use worker::status::problems::{Reporter, Severity};

use crate::config::release::Kubernetes;
use crate::kubernetes::reconcile::api;
use crate::os::failure_log::FailureLog;
use crate::plan::programs::{self, DEFAULT_CONTAINERD_SOCKET, KUBELET, Program};

const FLAG_UNTIL_MINOR: u32 = 36;
const ASK_EVERY: Duration = Duration::from_secs(10);

pub(super) struct Fitted {
    pub config: role::Config,
    program: Option<Program>,
    _link: Option<SocketLink>,
}

impl Fitted {
    pub async fn new(mut config: role::Config) -> Fitted {
        config.k0s_number = Some(crate::config::release::NUMBER.parse().expect("it is a number"));
        let program = Program::ask(&config.paths, KUBELET).await;
        let mut link = None;
        if let Some(kubelet @ Program { file, release }) = &program {
            for warning in programs::absence(&config.paths, KUBELET, file).into_iter().chain(kubelet.doubt())
            {
                tracing::warn!("{warning}");
            }
            let is_ours = same_file(file, &file.with_file_name("k0s-decode"));
            let socket = config.paths.containerd_socket();
            match release.unwrap_or_default().minor {
                _ if is_ours || config.own_runtime.is_some() => {}
                ..=FLAG_UNTIL_MINOR => drop(
                    config
                        .kubelet
                        .extra_args
                        .entry("containerd".to_owned())
                        .or_insert(socket.display().to_string()),
                ),
                _ => link = Some(SocketLink::new(socket, file)),
            }
        }
        Fitted { config, program, _link: link }
    }

    /// Reports a version skew between the kubelet and the cluster's API server, for as long as it lasts.
    pub async fn compare_with_server(&self) -> Infallible {
        let problem = Reporter::new("version skew");
        let mut failures = FailureLog::new("cannot get the version of the API server");
        let server = async || {
            let kubeconfig = self.config.paths.kubelet_kubeconfig_in_use();
            let client =
                role::api_client::of_file(&kubeconfig).await.map_err(|error| with_causes(&*error))?;
            let version = client.apiserver_version().await.map_err(|error| api::reason(&error))?.git_version;
            Kubernetes::parse(&version).ok_or_else(|| format!("{version:?} is not a version of Kubernetes"))
        };
        while let Some(kubelet) = &self.program {
            // A new node has no kubeconfig until it has joined.
            let has_joined = self.config.paths.kubelet_kubeconfig_in_use().exists();
            let server = if has_joined { failures.note(server().await) } else { None };
            match server.map(|server| kubelet.misfit(KUBELET, server)) {
                Some(Some(misfit)) => problem.report(Severity::Warning, misfit, ""),
                Some(None) => break,
                None => {}
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
        problem.resolve();
        pending().await
    }
}

/// A symbolic link from containerd's default socket path to our socket. It exists as long as k0s runs.
struct SocketLink {
    socket: PathBuf,
    problem: Reporter,
}

impl SocketLink {
    fn new(socket: PathBuf, kubelet: &Path) -> SocketLink {
        let link = SocketLink { socket, problem: Reporter::new("metrics of containers") };
        let path = Path::new(DEFAULT_CONTAINERD_SOCKET);
        if link.socket != path
            && !link.exists()
            && let Err(error) =
                fs::create_dir_all(path.with_file_name("")).and_then(|()| symlink(&link.socket, path))
        {
            link.problem.report(
                Severity::Warning,
                format!("the metrics have no pod names, because {} queries only {DEFAULT_CONTAINERD_SOCKET}, and k0s cannot create a link there \
                    ({error})", kubelet.display()),
                "stop the other containerd and restart k0s, or use the kubelet that comes with k0s",
            );
        }
        link
    }

    fn exists(&self) -> bool {
        fs::read_link(DEFAULT_CONTAINERD_SOCKET).is_ok_and(|target| target == self.socket)
    }
}

impl Drop for SocketLink {
    fn drop(&mut self) {
        if self.exists() {
            fs::remove_file(DEFAULT_CONTAINERD_SOCKET).ok();
        }
    }
}
