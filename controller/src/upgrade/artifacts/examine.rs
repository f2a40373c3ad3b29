//! Examines a new k0s binary before anything is stopped. It must run on this machine, be a release that may follow the running
//! one, accept the configuration, and have enough disk space.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use payload::{LAUNCHED_FROM, Payload};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;
use worker::host::causes::with_causes;
use worker::host::instance::{self, Instance};
use worker::host::paths::Paths;
use worker::status::Status;

use super::expected::Expected;
use crate::config::release::Release;
use crate::upgrade::guard;

/// An environment variable that makes `config validate` use the flags of the running k0s, because the upgrade restarts k0s with
/// those flags. A variable is used instead of a flag, because the new binary may be of a release that would reject the flag.
pub const FOR_RESTART: &str = "K0S_VALIDATE_FOR_RESTART";
const COMMAND_WITHIN: Duration = Duration::from_secs(300);
/// Disk space that must be left for the datastore and the logs.
const SPARE_BYTES: u64 = 100_000_000;
const OUTPUT_BYTES_MAX: usize = 500;

/// Returns the binary's release. An error is the rest of a sentence that begins with the binary's name.
pub async fn new_file(file: &Path, expected: &Expected, paths: &Paths) -> Result<String, String> {
    let unpacked_bytes =
        Payload::open(file).map_err(|error| format!("is damaged: {}", with_causes(&error)))?;
    let unpacked_bytes = unpacked_bytes.map(|payload| payload.unpacked_bytes());
    if unpacked_bytes.is_none() && worker::host::executables::has_programs_inside() {
        return Err("is not a full k0s binary: it has no programs inside, or is truncated".to_owned());
    }
    let version = run(Command::new(file).arg("version"), b"").await;
    let version = version.map_err(|reason| format!("does not run on this machine: {reason}"))?;
    expected.check(&version, Release::own())?;
    check_room(paths, unpacked_bytes.unwrap_or(0) + SPARE_BYTES)?;
    if Release::parse(&version) > Some(Release::own()) {
        kubelet_arguments(file, paths).await?;
    }
    configuration(file, paths).await.map(|()| version).map_err(|error| error.to_string())
}

/// Each message is the rest of a sentence that begins with the binary's name.
#[derive(Debug, thiserror::Error)]
pub enum ValidationError {
    /// The binary could not be run, so the configuration may still be valid.
    #[error("cannot be tried: {0}")]
    NotTried(String),
    #[error("refuses this controller's configuration: {0}")]
    Refused(String),
}

/// Makes the binary `file` validate the configuration of the controller that runs here.
pub async fn configuration(file: &Path, paths: &Paths) -> Result<(), ValidationError> {
    if let Ok(Instance::Running(running)) = instance::of_running_instance(paths)
        && !running.node_config.is_null()
    {
        // Validate the configuration file as it is now, because that is what the next start reads.
        let configured = std::fs::read(&running.k0s_vars.startup_config_path);
        validate(file, paths, &configured.unwrap_or_default()).await?;
    }
    Ok(())
}

/// Asks the kubelet of a newer release to check the arguments of the worker that runs on this machine.
async fn kubelet_arguments(file: &Path, paths: &Paths) -> Result<(), String> {
    let has_arguments = |status: Status| {
        status.role == "worker" && status.args.iter().any(|word| word.starts_with("--kubelet-extra-args"))
    };
    if !crate::upgrade::status(paths).await.is_some_and(has_arguments) {
        return Ok(());
    }
    validate(file, paths, b"").await.map_err(|error| match error {
        ValidationError::Refused(reason) => format!("refuses this worker's flags: {reason}"),
        not_tried @ ValidationError::NotTried(_) => not_tried.to_string(),
    })
}

async fn validate(file: &Path, paths: &Paths, configuration: &[u8]) -> Result<(), ValidationError> {
    let mut validate = Command::new(file);
    validate.args(["config", "validate", "--config=-", "--data-dir"]).arg(&paths.data_dir);
    validate.arg("--run-dir").arg(&paths.run_dir).env(FOR_RESTART, "1");
    if let Ok(Some(payload)) = Payload::open(file) {
        let room = check_room(paths, payload.unpacked_bytes());
        room.map_err(|reason| ValidationError::NotTried(format!("it {reason}")))?;
    }
    // Use a temporary cache. Otherwise the new release would leave another copy of its programs in the user's cache.
    let cache = tempfile::tempdir_in(&paths.data_dir)
        .map_err(|error| ValidationError::NotTried(error.to_string()))?;
    validate.env("XDG_CACHE_HOME", cache.path());
    run(&mut validate, configuration).await.map(drop).map_err(ValidationError::Refused)
}

fn check_room(paths: &Paths, needed: u64) -> Result<(), String> {
    let Ok(disk) = rustix::fs::statvfs(&paths.data_dir) else { return Ok(()) };
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    match free < needed {
        true => Err(format!(
            "needs {} MB in {}, which has {} MB free: free some space",
            needed / 1_000_000,
            paths.data_dir.display(),
            free / 1_000_000
        )),
        false => Ok(()),
    }
}

/// Returns the command's output, or the reason why it has failed.
async fn run(command: &mut Command, input: &[u8]) -> Result<String, String> {
    command.env_remove(LAUNCHED_FROM).env_remove(guard::INSTALLED_AS).kill_on_drop(true);
    let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = spawned.map_err(|error| error.to_string())?;
    let mut stdin = child.stdin.take().expect("it is a pipe");
    let ended = async {
        // Ignore a write error, because the command may exit without reading its input.
        stdin.write_all(input).await.ok();
        drop(stdin);
        child.wait_with_output().await
    };
    let output = timeout(COMMAND_WITHIN, ended)
        .await
        .map_err(|_| format!("it has not exited within {COMMAND_WITHIN:?}"))?;
    let output = output.map_err(|error| error.to_string())?;
    let end_of = |bytes: &[u8]| {
        String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(OUTPUT_BYTES_MAX)..]).trim().to_owned()
    };
    match output.status.success() {
        true => Ok(end_of(&output.stdout)),
        false => Err(format!("{} ({})", end_of(&output.stderr), output.status).trim().to_owned()),
    }
}
