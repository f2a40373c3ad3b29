//! Predicts whether kubectl will connect to the cluster, and whether that will fail. kubectl replaces the k0s process, so k0s
//! cannot explain the failure afterwards.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use kube::config::Kubeconfig;
use worker::status::Components;
use worker::supervise::State;

use super::is_flag;
use crate::cli::instance::{Located, Role};
use crate::plan::KUBE_APISERVER;

const CONNECTED_WITHIN: Duration = Duration::from_secs(1);

/// Says whether a command line of kubectl connects to the cluster of the administrator's kubeconfig.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Connects {
    Never,
    /// The command may connect: it is a plugin, a dry run, or a command that kubectl can answer from its cache.
    Perhaps,
    /// The command connects, and reports a failed connection with its own output or exit status. Scripts may rely on these.
    AndReportsFailure,
    Always,
}

impl Connects {
    pub fn of(arguments: &[OsString]) -> Connects {
        const NEVER: &str = "__complete __completeNoDesc completion config help kustomize options plugin";
        const ALWAYS: &str = "annotate apply attach auth autoscale certificate cluster-info cordon cp create debug delete \
            describe drain edit events exec expose get label logs patch port-forward replace rollout run scale set taint top \
            uncordon wait";
        let has = |flags: &[&str]| {
            let mut given = arguments.iter().take_while(|argument| *argument != "--");
            given.any(|argument| flags.iter().any(|flag| is_flag(argument, flag)))
        };
        let Some(command) = command(arguments) else { return Connects::Never };
        let is_among = |names: &str| names.split(' ').any(|name| command == name);
        if is_among(NEVER) || has(&["--client", "--help", "-h", "--local", "--server", "-s"]) {
            Connects::Never
        } else if has(&["--dry-run", "--context", "--cluster"])
            || arguments.iter().any(|argument| argument.as_bytes().starts_with(b"-s"))
        {
            Connects::Perhaps
        } else if is_among("diff version") {
            Connects::AndReportsFailure
        } else if is_among(ALWAYS) {
            Connects::Always
        } else {
            Connects::Perhaps
        }
    }
}

/// Returns the first argument that is neither a flag nor the name of a namespace.
fn command(arguments: &[OsString]) -> Option<&OsString> {
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        if argument == "-n" || argument == "--namespace" {
            rest.next();
        } else if !argument.as_bytes().starts_with(b"-") {
            return Some(argument);
        }
    }
    None
}

/// Returns true only if the API of this controller or witness is certain to be down. An API server that is not ready may still
/// answer, and kubectl then helps to find out why.
pub fn is_api_down(located: &Located) -> bool {
    if !matches!(located.role(), Some(Role::Controller | Role::Witness)) {
        return false;
    }
    // Ask the supervisor first, because kube-apiserver logs an error for each connection without a TLS handshake.
    let is_ready = || {
        let components =
            located.ask_briefly::<Components>("/components?maxCount=0").unwrap_or_default().components;
        components.iter().any(|component| component.name == KUBE_APISERVER && component.state == State::Ready)
    };
    // An API server may run without k0s, as after `--init-only` or when k0s was killed.
    let is_stopped = located.is_stopped();
    (is_stopped || !is_ready()) && refuses_connections(located).unwrap_or(is_stopped)
}

fn refuses_connections(located: &Located) -> Option<bool> {
    let kubeconfig = Kubeconfig::read_from(located.paths.admin_kubeconfig()).ok()?;
    let server = kubeconfig.clusters.into_iter().next()?.cluster?.server?;
    let mut addresses = server.strip_prefix("https://")?.to_socket_addrs().ok()?;
    // The IPv6 address of localhost is not available on a machine without IPv6.
    Some(addresses.all(|address| {
        TcpStream::connect_timeout(&address, CONNECTED_WITHIN).is_err_and(|error| {
            matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::AddrNotAvailable)
        })
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_that_work_without_a_cluster_are_known() {
        for (expected, lines) in [
            (Connects::Never, &["", "--help", "version --client", "get --help", "-n a config view"][..]),
            (Connects::Never, &["-s https://x get ns", "__complete get po"]),
            (Connects::Perhaps, &["create ns a --dry-run=client", "krew list", "get ns -shttps://x"]),
            (Connects::AndReportsFailure, &["version", "diff -f a"]),
            (Connects::Always, &["get ns", "-n kube-system get pods", "exec p -- ls --help"]),
        ] {
            for line in lines {
                let arguments: Vec<_> = line.split_whitespace().map(OsString::from).collect();
                assert_eq!(Connects::of(&arguments), expected, "{line}");
            }
        }
    }
}
