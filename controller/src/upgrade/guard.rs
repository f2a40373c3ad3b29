//! Runs a new release on trial, as a child of the old release, and decides which of them stays.
//!
//! The service manager starts the installed binary, which is the old release. If the upgrade record asks for a trial, that
//! process becomes the *guard*: it runs the new binary with its own arguments, and watches the child's status. After a failed
//! trial, the old release runs the node itself. After a successful trial, the guard installs the new binary. It stays as the
//! parent until the next start, because the service manager watches this process.

pub(crate) mod before;

use std::env;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use futures::FutureExt;
use payload::{LAUNCHED_FROM, in_place_of_this};
use rustix::process::{Pid, Signal, kill_process, kill_process_group, set_parent_process_death_signal};
use sd_notify::NotifyState;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};
use worker::host::causes::with_causes;
use worker::host::executables::installed_file;
use worker::host::files::{self, Access};
use worker::host::logs;
use worker::host::paths::Paths;
use worker::status::problems::{Reporter, Severity};

use self::before::Before;
use super::{Installed, remove};
use crate::datastore::level::LEVEL;
pub use crate::datastore::level::datastore_level;
use crate::operation::upgrade_record::{self, UpgradeRecord, UpgradeState};
use crate::os::failure_log::FailureLog;
use crate::os::signals::{Request, Signals};
use crate::os::systemd::{feed_watchdog, notify};

/// The environment variable in which a guard tells its child the path of the installed binary.
pub const INSTALLED_AS: &str = "K0S_INSTALLED_AS";
const WRITE_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// The exit status with which a k0s asks its parent process (the guard) for a restart.
const RESTART_STATUS: i32 = 75;

/// The maximum number of starts during one trial. More starts suggest that the new release crashes the machine.
const STARTS_MAX: u32 = 3;
/// Time for which the new release must stay healthy without interruption.
const HEALTHY_FOR: Duration = Duration::from_secs(20);
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The time limit for stopping a release that has failed its trial.
const STOP_WITHIN: Duration = Duration::from_secs(40);

/// The path of the k0s binary that the service manager runs.
pub fn installed() -> io::Result<Installed> {
    env::var_os(INSTALLED_AS).map_or_else(installed_file, |file| Ok(file.into())).map(Installed)
}

/// True if this process is the child of an earlier release.
pub(super) fn is_guarded() -> bool {
    env::var_os(INSTALLED_AS).is_some()
}

/// Writes the path of the installed binary for `k0s upgrade`, and reports an upgrade that was rolled back. The caller must have
/// locked the directories.
pub fn announce(paths: &Paths, is_repeatable: bool) -> Reporter {
    // A k0s that has read its configuration or token from standard input cannot restart itself, so it announces no path.
    let announced = match installed() {
        Ok(Installed(file)) if is_repeatable => {
            files::replace(&paths.installed_as(), file.as_os_str().as_encoded_bytes(), Access::new(0o600))
        }
        _ => remove(&paths.installed_as()),
    };
    if let Err(error) = announced {
        tracing::warn!("{}", with_causes(&error));
    }
    let problem = Reporter::new("upgrade");
    if let Ok(Some(UpgradeRecord { state: UpgradeState::RolledBack, from, to, reason, .. })) =
        UpgradeRecord::read(paths)
        && from == crate::config::release::K0S
        && reason != upgrade_record::BY_HAND
    {
        problem.report(
            Severity::Warning,
            format!("{to} was rolled back: {reason}"),
            "remove the cause, and upgrade again",
        );
    }
    problem
}

/// The installed binary of the running k0s. `None` if that k0s cannot be upgraded while it runs.
pub fn announced(paths: &Paths) -> Option<Installed> {
    let file = paths.installed_as();
    let is_trusted = std::fs::symlink_metadata(&file).is_ok_and(|found| files::is_trusted(&found));
    std::fs::read_to_string(file).ok().filter(|_| is_trusted).map(|file| Installed(PathBuf::from(file)))
}

/// Replaces this process with a new start of the installed binary. All components must be stopped already. Returns only
/// if the replacement fails.
pub fn start_again(installed: &Installed) -> io::Error {
    logs::flush();
    if is_guarded() {
        std::process::exit(RESTART_STATUS);
    }
    in_place_of_this(&installed.0).env_remove(LAUNCHED_FROM).env_remove(logs::REPEATS_START).exec()
}

/// Runs a pending trial, if there is one. Returns when this process must run the node itself.
pub async fn run(paths: &Paths) -> io::Result<()> {
    if is_guarded() {
        return Ok(());
    }
    let (Ok(Some(mut record)), Ok(own)) = (UpgradeRecord::read(paths), installed()) else { return Ok(()) };
    // A second k0s on the same directories is refused later in its start. It must not touch the trial of the running k0s.
    if super::status(paths).await.is_some() {
        return Ok(());
    }
    if own.0 != record.installed {
        if record.state == UpgradeState::Trial {
            // Record the trial as rolled back. Otherwise a Plan would restart k0s forever.
            let reason = format!(
                "the new release was not tried, because k0s runs from {}, not from {}",
                own.0.display(),
                record.installed.display()
            );
            super::note_rollback(paths, record, reason).map_err(io::Error::other)?;
        }
        return Ok(());
    }
    if record.state == UpgradeState::Trial && worker::host::paths::same_file(&own.on_trial(), &own.0) {
        // The new binary is already installed, so the power failed after the trial and before the record was written.
        record.state = UpgradeState::Installed;
        record.write(paths).map_err(io::Error::other)?;
    }
    if record.state == UpgradeState::Trial {
        let reason = try_new_file(paths, &own, &mut record).await;
        tracing::error!(
            "rolling back to {}, because the new release {} has failed its trial run: {reason}",
            record.from,
            record.to
        );
        // Remove the new binary first, because that frees disk space for the record.
        remove(&own.on_trial()).map_err(io::Error::other)?;
        if let Err(error) = super::note_rollback(paths, record, reason) {
            tracing::error!("{}", with_causes(&error));
        }
        // Restart this process, because it has changed its signal handling as the guard, and the new release has unpacked its own programs.
        return Err(start_again(&own));
    }
    remove(&own.on_trial()).ok();
    Ok(())
}

/// Returns only if the trial fails, with the reason.
async fn try_new_file(paths: &Paths, own: &Installed, record: &mut UpgradeRecord) -> String {
    if record.starts >= STARTS_MAX {
        return format!("the new release was started {STARTS_MAX} times without becoming healthy");
    }
    record.starts += 1;
    if let Err(error) = record.write(paths) {
        return with_causes(&error);
    }
    tracing::info!("trying the new release {}; it has {} s to become healthy", record.to, record.seconds);
    let mut guard = match Guard::start(&own.on_trial(), own) {
        Ok(guard) => guard,
        Err(error) => return format!("the new binary cannot be run: {error}"),
    };
    notify(NotifyState::Ready).await;
    if let Some(timeout) = sd_notify::watchdog_enabled() {
        tokio::spawn(feed_watchdog(timeout));
    }
    let pid = guard.pid;
    let mut has_answered = false;
    let verdict = tokio::select! {
        verdict = watch_health(paths, record, &mut has_answered) => verdict,
        status = guard.wait() => {
            // The child may have exited on request, because `k0s stop` signals it directly.
            let was_asked = has_answered && (status.success() || status.code() == Some(RESTART_STATUS));
            if guard.is_stopping || was_asked {
                end_like(status, own);
            }
            kill_process_group(pid, Signal::KILL).ok();
            return format!("the new release has exited ({status}); `k0s logs k0s` may say why");
        }
    };
    // `k0s upgrade --rollback` may have ended the trial a moment ago.
    let is_wanted = UpgradeRecord::read(paths).is_ok_and(|now| now.as_ref() == Some(record));
    if is_wanted {
        if let Err(reason) = verdict.and_then(|()| install(own)) {
            guard.end().await;
            return reason;
        }
    } else {
        guard.end().await;
        end_like(ExitStatus::from_raw(RESTART_STATUS << 8), own);
    }
    let noted = note_installation(paths, record).then(|()| std::future::pending());
    tokio::select! {
        biased;
        never = noted => never,
        status = guard.wait() => end_like(status, own),
    }
}

/// Records that the new release is installed. Retries the write until it succeeds, for example when the disk has free space
/// again. Until then, the trial blocks other operations.
async fn note_installation(paths: &Paths, trial: &UpgradeRecord) {
    let installed = UpgradeRecord { state: UpgradeState::Installed, ..trial.clone() };
    let mut failures = FailureLog::new("cannot record that the new release is installed");
    while failures.note(installed.write(paths).map_err(|error| with_causes(&error))).is_none() {
        tokio::time::sleep(WRITE_AGAIN_AFTER).await;
        // A rollback may have replaced the upgrade record during the pause.
        if UpgradeRecord::read(paths).is_ok_and(|now| now.as_ref() != Some(trial)) {
            return;
        }
    }
    tracing::info!("{} is healthy, and is now installed as {}", trial.to, trial.installed.display());
}

/// Installs the new binary that was on trial. Returns an error only if the old release is still installed afterwards.
fn install(own: &Installed) -> Result<(), String> {
    match own.replace_by(&own.on_trial()) {
        Err(error) if super::has_same_content(&own.on_trial(), &own.0).unwrap_or(false) => {
            tracing::warn!("{}", with_causes(&error));
            Ok(())
        }
        replaced => replaced.map_err(|error| with_causes(&error)),
    }
}

async fn watch_health(paths: &Paths, record: &UpgradeRecord, has_answered: &mut bool) -> Result<(), String> {
    let started = Instant::now();
    let within = Duration::from_secs(record.seconds);
    let before = Before::read(paths, &record.id);
    let mut healthy_since = None;
    loop {
        sleep(LOOK_EVERY).await;
        let status = super::status(paths).await;
        *has_answered |= status.is_some();
        match status.map_or(Some("k0s does not answer".to_owned()), |status| before.illness(status)) {
            None if healthy_since.get_or_insert_with(Instant::now).elapsed() >= HEALTHY_FOR => return Ok(()),
            None => {}
            Some(reason) if started.elapsed() >= within => {
                return Err(format!("the new release is not healthy after {} s: {reason}", within.as_secs()));
            }
            Some(_) => healthy_since = None,
        }
    }
}

/// Exits with the child's status, or restarts if the child has asked for a restart.
fn end_like(status: ExitStatus, own: &Installed) -> ! {
    if status.code() == Some(RESTART_STATUS) {
        tracing::error!("cannot run {}: {}", own.0.display(), start_again(own));
    }
    logs::flush();
    std::process::exit(status.code().unwrap_or(1))
}

struct Guard {
    child: Child,
    pid: Pid,
    signals: Signals,
    /// This process was asked to stop.
    is_stopping: bool,
}

impl Guard {
    fn start(new: &Path, own: &Installed) -> io::Result<Guard> {
        let signals = Signals::listen()?;
        let mut command = Command::from(in_place_of_this(new));
        command.env(INSTALLED_AS, &own.0).env(LEVEL, kine_rs::batch::LEVEL.to_string());
        command.env_remove(LAUNCHED_FROM).env_remove(logs::REPEATS_START).env_remove("NOTIFY_SOCKET");
        // SAFETY: the closure makes one system call, and allocates nothing.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
        // In its own process group, the child gets Ctrl-C only once, from the guard. A second signal would make the child kill
        // its components.
        let child = command.process_group(0).spawn()?;
        let pid = child.id().and_then(|pid| Pid::from_raw(pid as i32)).ok_or(io::ErrorKind::NotFound)?;
        Ok(Guard { child, pid, signals, is_stopping: false })
    }

    /// Passes signals on until the child exits. Cancel safe.
    async fn wait(&mut self) -> ExitStatus {
        loop {
            let signal = tokio::select! {
                status = self.child.wait() => return status.expect("it is a child of this process"),
                request = self.signals.next() => match request {
                    Request::Restart => super::RESTART,
                    Request::Stop(_) => Signal::TERM,
                },
            };
            self.is_stopping |= signal == Signal::TERM;
            kill_process(self.pid, signal).ok();
        }
    }

    /// Stops the child. If this process is asked to stop while it waits for the child, this process exits, too.
    async fn end(&mut self) {
        kill_process(self.pid, Signal::TERM).ok();
        timeout(STOP_WITHIN, self.wait()).await.ok();
        kill_process_group(self.pid, Signal::KILL).ok();
        self.wait().await;
        if self.is_stopping {
            logs::flush();
            std::process::exit(0);
        }
    }
}
