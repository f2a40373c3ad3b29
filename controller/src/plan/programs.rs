//! Asks each program that k0s will run which release it is. Programs from `--bin-dir` or PATH may be of any release.
//!
//! A program that is missing, does not answer or does not match the others causes a warning, and the start continues. The checks
//! that refuse a start are in `skew`.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use worker::host::executables::{self, SearchPath};
use worker::host::paths::{Paths, same_file};

use crate::config::release::{Kubernetes, Release};
use crate::plan::{KUBE_APISERVER, KUBE_CONTROLLER_MANAGER, KUBE_SCHEDULER};

const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// The oldest minor release that k0s is tested with.
const MINOR_MIN: u32 = 33;
const HELM_MIN: u32 = 4;
pub const KUBELET: &str = "kubelet";
/// The only place where an official kubelet looks for containerd, from 1.37 on.
pub const DEFAULT_CONTAINERD_SOCKET: &str = "/run/containerd/containerd.sock";

/// One of Kubernetes' programs.
#[derive(Debug, Clone)]
pub struct Program {
    pub file: PathBuf,
    /// `None` if the program's `--version` output names no release.
    pub release: Option<Kubernetes>,
}

impl Program {
    /// Asks a program for its release. Returns `None` if the program is missing. Our own builds, which are embedded in the k0s
    /// binary, need not be unpacked or run for this.
    pub async fn ask(paths: &Paths, name: &str) -> Option<Program> {
        if is_inside(paths, name) {
            return Some(Program {
                file: paths.staged_bin_dir().join(name),
                release: Some(Kubernetes::default()),
            });
        }
        let file = SearchPath::of(paths).find(name).ok()?;
        let said = output(&file, &["--version"]).await;
        Some(Program { release: said.trim().strip_prefix("Kubernetes ").and_then(Kubernetes::parse), file })
    }

    /// Returns a warning if k0s does not know this program's release.
    pub fn doubt(&self) -> Option<String> {
        let file = self.file.display();
        let own = Kubernetes::default();
        match self.release {
            None => Some(format!(
                "{file} prints no Kubernetes version with --version: k0s assumes {own}, and cannot check version skew"
            )),
            Some(release) if !(MINOR_MIN..=own.minor).contains(&release.minor) => Some(format!(
                "{file} is Kubernetes {release}, but this k0s supports only 1.{MINOR_MIN} to 1.{}: \
                 that binary may refuse the arguments that k0s gives it, and add-ons may not work",
                own.minor
            )),
            Some(_) => None,
        }
    }

    /// Returns a warning if Kubernetes' version skew policy does not allow this program as a client of kube-apiserver `server`.
    pub fn misfit(&self, name: &str, server: Kubernetes) -> Option<String> {
        let release = self.release?;
        let older_max = if name == KUBELET { 3 } else { 1 };
        (release.minor > server.minor || server.minor - release.minor > older_max).then(|| {
            format!(
                "{} is Kubernetes {release}, which an API server of {server} does not support. So {name} may wait for APIs that do \
                 not exist: use a {name} of version 1.{}",
                self.file.display(),
                server.minor
            )
        })
    }
}

fn is_inside(paths: &Paths, name: &str) -> bool {
    // If the k0s binary embeds the official programs instead of our own builds, it does not contain `k0s-decode`.
    let payload = executables::installed_file().ok().and_then(|file| payload::Payload::open(&file).ok()?);
    payload.is_some_and(|payload| payload.has("k0s-decode"))
        && paths.bin_dir.as_ref().is_none_or(|dir| !dir.join(name).exists())
}

/// Warnings about the programs of a control plane. `runs` says whether a component is enabled.
pub async fn warnings(paths: &Paths, server: &Program, runs: impl Fn(&str) -> bool) -> Vec<String> {
    let mut warnings = Vec::from_iter(server.doubt());
    let search = SearchPath::of(paths);
    for name in
        [KUBE_APISERVER, KUBE_CONTROLLER_MANAGER, KUBE_SCHEDULER].into_iter().filter(|name| runs(name))
    {
        let Ok(file) = search.find(name) else { continue };
        warnings.extend(absence(paths, name, &file));
        if !same_file(&file, &server.file)
            && let Some(client) = Program::ask(paths, name).await
        {
            warnings.extend(
                server.release.and_then(|server| client.misfit(name, server)).or_else(|| client.doubt()),
            );
        }
    }
    if runs("helm") && !is_inside(paths, "helm") {
        warnings.extend(unusable_helm(&search).await);
    }
    warnings
}

/// Returns a warning if the program is missing from `--bin-dir` and was found elsewhere.
pub fn absence(paths: &Paths, name: &str, found: &Path) -> Option<String> {
    let expected = paths.bin_dir.as_ref()?.join(name);
    (expected != found).then(|| {
        format!("{} is missing or not executable, so k0s runs {}", expected.display(), found.display())
    })
}

async fn unusable_helm(search: &SearchPath) -> Option<String> {
    let file = match search.find("helm") {
        Ok(file) => file,
        Err(missing) => return Some(format!("no chart can be installed, because {missing}")),
    };
    let said = output(&file, &["version", "--short"]).await;
    Release::parse(&said).is_none_or(|release| release.kubernetes[0] < HELM_MIN).then(|| {
        format!(
            "no chart can be installed, because {} has the version {:?}: replace it with Helm {HELM_MIN}",
            file.display(),
            said.trim()
        )
    })
}

/// Returns the program's standard output, or an empty string if the program cannot be run or does not exit in time.
async fn output(file: &Path, arguments: &[&str]) -> String {
    let mut command = Command::new(file);
    command.args(arguments).env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    let ended =
        tokio::time::timeout(ANSWER_WITHIN, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    ended
        .ok()
        .and_then(Result::ok)
        .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_may_be_older_than_the_server_but_never_newer() {
        let release = |minor| Kubernetes { minor, patch: 0 };
        let allowed = |name| -> Vec<u32> {
            let program = |minor| Program { file: PathBuf::new(), release: Some(release(minor)) };
            (30..40).filter(|minor| program(*minor).misfit(name, release(36)).is_none()).collect()
        };
        assert_eq!((allowed(KUBELET), allowed(KUBE_SCHEDULER)), (vec![33, 34, 35, 36], vec![35, 36]));
    }
}
