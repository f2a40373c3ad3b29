//! Runs Helm as a child process, with a private, empty home directory for each operation.
//!
//! Invariant: the child is killed when its caller is dropped or k0s exits, so two leaders never work on a release at once.

use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Signal, set_parent_process_death_signal};
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::timeout;
use worker::host::causes::without_objects;
use worker::host::executables::SearchPath;
use worker::host::paths::Paths;
use worker::supervise::component_environment;

use crate::config::{HIDDEN, Secret, hidden_in, spellings};
use crate::os::blocking::blocking;

/// Time limit for a Helm command that does not wait for pods.
pub const COMMAND_WITHIN: Duration = Duration::from_secs(180);
/// A password shorter than this is not redacted. Redacting it would also garble other words, and so reveal the password.
const HIDDEN_BYTES_MIN: usize = 6;
const ERROR_BYTES_MAX: usize = 1500;

pub struct Program {
    paths: Paths,
    environment: Vec<(String, String)>,
}

/// The home directory of one operation. It is deleted when this value is dropped.
pub struct Home {
    directory: TempDir,
    executable: PathBuf,
    /// Relative chart paths are resolved against this directory.
    data_dir: PathBuf,
    environment: Vec<(String, String)>,
    secrets: Vec<Secret>,
}

impl Program {
    /// Also removes the home directories that a killed k0s process has left behind.
    pub fn new(paths: &Paths, api_address: IpAddr) -> Program {
        fs::remove_dir_all(homes(paths)).ok();
        let inherited = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let mut environment = component_environment("helm", inherited, &paths.staged_bin_dir());
        let direct = environment
            .iter()
            .filter(|(name, _)| name.eq_ignore_ascii_case("NO_PROXY"))
            .map(|(_, hosts)| hosts.clone());
        let direct = direct.chain([api_address.to_string()]).collect::<Vec<_>>().join(",");
        environment.push(("NO_PROXY".to_owned(), direct));
        environment.push(("KUBECONFIG".to_owned(), paths.admin_kubeconfig().display().to_string()));
        Program { paths: paths.clone(), environment }
    }

    pub async fn home(&self) -> Result<Home, String> {
        let paths = self.paths.clone();
        let environment = self.environment.clone();
        blocking(move || {
            let executable = SearchPath::of(&paths).find("helm").map_err(|error| error.to_string())?;
            let homes = homes(&paths);
            let directory = DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&homes)
                .and_then(|()| TempDir::new_in(&homes));
            let directory = directory
                .map_err(|error| format!("cannot create a directory in {}: {error}", homes.display()))?;
            Ok(Home { directory, executable, data_dir: paths.data_dir, environment, secrets: Vec::new() })
        })
        .await
    }
}

/// Returns the parent of the home directories. It is not in the run directory, which is in memory and can be too small for a
/// repository index.
fn homes(paths: &Paths) -> PathBuf {
    paths.data_dir.join("helm-operations")
}

impl Home {
    /// Writes a file into the home directory, and returns its path.
    pub fn write(&self, name: &str, content: &[u8]) -> Result<String, String> {
        let path = self.directory.path().join(name);
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(content))
            .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        Ok(path.display().to_string())
    }

    /// Makes `run` redact this secret in its error messages.
    pub fn hide(&mut self, secret: &str) {
        self.secrets.extend((secret.len() >= HIDDEN_BYTES_MIN).then(|| secret.to_owned().into()));
    }

    pub async fn update_repository(&self) -> Result<(), String> {
        self.run(&["repo", "update"], COMMAND_WITHIN).await.map(drop)
    }

    /// Returns the standard output, or Helm's error in one line.
    pub async fn run(&self, arguments: &[impl AsRef<str>], within: Duration) -> Result<Vec<u8>, String> {
        let home = self.directory.path();
        let mut command = Command::new(&self.executable);
        command.args(arguments.iter().map(AsRef::as_ref)).current_dir(&self.data_dir);
        command.env_clear().envs(self.environment.iter().cloned());
        command.envs(
            ["HOME", "TMPDIR", "HELM_CONFIG_HOME", "HELM_CACHE_HOME", "HELM_DATA_HOME"]
                .map(|name| (name, home)),
        );
        command
            .env("HELM_REGISTRY_CONFIG", home.join("registry.json"))
            .stdin(Stdio::null())
            .kill_on_drop(true);
        // SAFETY: the closure makes one system call, and allocates nothing.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
        let output = timeout(within, command.process_group(0).output()).await;
        let output = output.map_err(|_| format!("Helm has not finished within {within:?}"))?;
        let output = output.map_err(|error| format!("cannot run {}: {error}", self.executable.display()))?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        // `helm repo update` prints the cause of a failure only to standard output.
        let causes = String::from_utf8_lossy(&output.stdout);
        let causes = causes.lines().filter(|line| line.starts_with('\t'));
        let errors = String::from_utf8_lossy(&output.stderr);
        let error = errors.find("Error: ").map_or(&*errors, |start| &errors[start + "Error: ".len()..]);
        let mut reason = error.lines().chain(causes).map(str::trim).collect::<Vec<_>>().join(" ");
        reason = without_objects(&reason);
        for spelling in self.secrets.iter().flat_map(|secret| spellings(secret.reveal())) {
            reason = reason.replace(&*spelling, HIDDEN);
        }
        reason = reason.replace(" (try 'helm repo update')", "");
        reason = reason.split(' ').map(hidden_in).collect::<Vec<_>>().join(" ");
        reason.truncate(reason.floor_char_boundary(ERROR_BYTES_MAX));
        Err(if reason.is_empty() { format!("Helm has failed: {}", output.status) } else { reason })
    }
}
