//! Works out the [`Situation`] of a command: the role of this machine, the state of its k0s, and whether this user may use k0s.
//!
//! This module only observes. `cli::needs` compares these facts with what a command needs, and writes the advice for the user.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::FlockOperation;
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use worker::status::problems::Severity;
use worker::status::{Status, client};

use super::Located;
use crate::config::Source;
use crate::datastore::{self, Standing};
use crate::machine::service;
use crate::run::witness_note;

/// The time limit is short, because the answer is only used to improve an error message. But it must outlast the waits of the
/// status itself, which are longest while k0s is starting.
const ANSWER_WITHIN: Duration = datastore::condition::ANSWERED_WITHIN.saturating_mul(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Controller,
    Witness,
    Worker,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Running,
    /// k0s answers on its status socket, but is not ready yet because it waits for something.
    Starting,
    /// k0s has locked its directories, but has no status socket or no keys yet.
    Preparing,
    /// A k0s process uses the data directory, but this command does not know its run directory or its status socket.
    Elsewhere,
    /// The service is started but has no process, for example between two failed starts.
    Failing,
    /// k0s is stopped, and `k0s start` starts it.
    StoppedService,
    /// k0s is stopped, and has no service.
    Stopped,
    /// This controller has left its cluster, and refuses to start.
    Removed,
    NotInstalled,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Situation {
    /// `None` if k0s is not installed, or if this user cannot see enough of it.
    pub role: Option<Role>,
    pub state: State,
    /// A file or directory which shows that this k0s belongs to another user.
    pub foreign: Option<PathBuf>,
    /// True if the administrator's certificate has been issued.
    pub has_keys: bool,
}

impl Located {
    /// This may ask the running k0s and the service manager, so it must not be called inside a Tokio runtime.
    pub fn situation(&self) -> Situation {
        let role = self.role();
        let has_keys = self.paths.pki("admin.crt").exists();
        let state = match self.is_stopped() {
            true => self.state_without_process(role),
            false => self.state_of_process(),
        };
        let lacks_keys = state == State::Starting && role != Some(Role::Worker) && !has_keys;
        let state = if lacks_keys { State::Preparing } else { state };
        Situation { role, state, foreign: self.foreign(), has_keys }
    }

    /// Returns the same role as [`Located::situation`], but only reads files.
    pub fn role(&self) -> Option<Role> {
        let paths = &self.paths;
        if self.running.as_ref().is_some_and(|running| running.node_config.is_null()) {
            return Some(Role::Worker);
        }
        if witness_note::read(paths).is_some() {
            return Some(Role::Witness);
        }
        for file in [paths.database_dir(), paths.pki("admin.crt"), paths.pki("ca.key")] {
            if file.try_exists().ok()? {
                return Some(Role::Controller);
            }
        }
        if paths.kubelet_kubeconfig().exists() {
            return Some(Role::Worker);
        }
        if self.running.is_some() {
            return Some(Role::Controller);
        }
        self.service().map(|service| match service.role {
            service::Role::Controller => Role::Controller,
            service::Role::Worker => Role::Worker,
        })
    }

    /// Returns true if nothing suggests that a k0s process uses these directories.
    pub fn is_stopped(&self) -> bool {
        self.running.is_none() && self.hidden.is_none() && !is_locked(&self.paths.data_dir) && !self.listens()
    }

    /// Returns a file or directory which shows that this k0s belongs to another user. For root it returns `None`.
    pub fn foreign(&self) -> Option<PathBuf> {
        if crate::cli::is_root() {
            return None;
        }
        let data_dir = &self.paths.data_dir;
        match data_dir.metadata() {
            Ok(found) => (found.uid() != rustix::process::geteuid().as_raw()).then(|| data_dir.clone()),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Some(data_dir.clone()),
            Err(_) => self.hidden.clone().or_else(|| Some(self.service()?.file())),
        }
    }

    /// Asks the running k0s for a document. Returns `None` unless it answers soon.
    pub fn ask_briefly<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        let asked =
            async { tokio::time::timeout(ANSWER_WITHIN, client::get(&self.paths.status_socket, path)).await };
        serde_json::from_slice(&crate::cli::runtime().ok()?.block_on(asked).ok()?.ok()?).ok()
    }

    fn listens(&self) -> bool {
        UnixStream::connect(&self.paths.status_socket).is_ok()
    }

    fn state_of_process(&self) -> State {
        if self.listens() {
            let status = self.ask_briefly::<Status>("/status");
            let mut problems = status.into_iter().flat_map(|status| status.problems);
            let waits = problems.any(|problem| problem.severity == Severity::Waiting);
            return if waits { State::Starting } else { State::Running };
        }
        let has_wrong_socket = self
            .running
            .as_ref()
            .is_some_and(|running| running.k0s_vars.status_socket_path != self.paths.status_socket);
        match is_locked(&self.paths.runtime_lock()) && !has_wrong_socket {
            true => State::Preparing,
            false => State::Elsewhere,
        }
    }

    fn state_without_process(&self, role: Option<Role>) -> State {
        match self.service() {
            _ if self.has_left() => State::Removed,
            Some(service) if service.is_active().unwrap_or(false) => State::Failing,
            Some(_) => State::StoppedService,
            None if role.is_some() => State::Stopped,
            None => State::NotInstalled,
        }
    }

    fn has_left(&self) -> bool {
        let source =
            Some(self.config_file()).filter(|file| file.exists()).map_or(Source::Default, Source::File);
        let datastore =
            self.config(&source).ok().and_then(|config| config.spec.datastore(&self.paths.data_dir).ok());
        datastore.is_some_and(|found| matches!(datastore::standing(&found, &self.paths), Ok(Standing::Left)))
    }
}

/// Returns true if a process holds the lock on `path`. Every user can test the lock on the data directory. The test takes the
/// lock for a moment, which is harmless because a k0s that starts at that moment tries again.
pub fn is_locked(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| {
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK)
    })
}
