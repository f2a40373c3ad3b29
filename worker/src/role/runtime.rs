//! Keeps containerd running, and restarts it when its configuration changes. Pods keep running.
//!
//! `containerd::drop_ins` decides which of the user's files are used. This module starts containerd with each set of files that
//! `drop_ins` wants to try, and reports the rejected files.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::containerd::client::Client;
use super::containerd::drop_ins::{self, Found, Texts, Trial};
use super::containerd::{self, Containerd, database};
use crate::host::causes::with_causes;
use crate::status::problems::{Reporter, Severity};
use crate::supervise::{Group, StartError, State, error_line};

/// containerd starts before the kubelet, and stops after it.
const STAGE: usize = 0;
/// Interval of checking containerd's configuration for changes. A change counts once two checks in a row see the same content.
const LOOK_EVERY: Duration = Duration::from_secs(3);
/// Timeout for the check in which containerd only parses its configuration, without starting.
const CHECKED_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
#[error("containerd does not start: {0}")]
pub struct RuntimeError(String);

pub(super) struct Runtime {
    pub containerd: Containerd,
    /// Generation (hash) of the configuration files that a healthy containerd runs with.
    running: Option<u64>,
    /// The configuration files as they were at the last attempt to apply them.
    tried: Files,
    used: Texts,
    refused: BTreeMap<PathBuf, Reporter>,
    reporter: Reporter,
    database: Reporter,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Files {
    drop_ins: Found,
    /// The content of containerd's main configuration file, if the user manages that file.
    own: Option<Vec<u8>>,
}

struct Restart<'a> {
    containerd: &'a Containerd,
    group: &'a mut Group,
    running: &'a mut Option<u64>,
}

impl Runtime {
    pub fn new(containerd: Containerd) -> Runtime {
        let reporter = Reporter::new("containerd's configuration");
        Runtime {
            containerd,
            running: None,
            tried: Files::default(),
            used: Texts::new(),
            refused: BTreeMap::new(),
            reporter,
            database: Reporter::new("containerd's database"),
        }
    }

    /// Runs containerd with the current configuration files. Does nothing if it already runs with them. Cancel safe.
    pub async fn apply(&mut self, group: &mut Group) -> Result<(), RuntimeError> {
        self.tried = files(&self.containerd);
        let mut restart = Restart { containerd: &self.containerd, group, running: &mut self.running };
        let outcome = match self.tried.own {
            None => drop_ins::adopt(&self.tried.drop_ins, &self.used, &mut restart).await,
            // The user owns the main file, so that file decides which drop-ins are imported.
            Some(_) => {
                let all = self
                    .tried
                    .drop_ins
                    .iter()
                    .map(|(path, text)| (path.clone(), text.clone().unwrap_or_default()));
                restart.run_with(&all.collect()).await.map(|()| drop_ins::Outcome::default())
            }
        };
        let outcome = outcome.map_err(|reason| {
            let damage = database::damage(&self.containerd.paths);
            RuntimeError(damage.map_or(reason, |(message, remedy)| format!("{message}; {remedy}")))
        })?;
        self.report_database(group);
        self.refused.retain(|path, _| outcome.refused.contains_key(path));
        for (path, reason) in outcome.refused {
            let effect = if outcome.used.contains_key(&path) {
                "keeps this file's earlier settings"
            } else {
                "runs without this file"
            };
            let reporter =
                self.refused.entry(path.clone()).or_insert_with(|| Reporter::new(path.display().to_string()));
            reporter.report(
                Severity::Error,
                format!("containerd {effect}: {reason}"),
                "correct or remove the file",
            );
        }
        self.used = outcome.used;
        Ok(())
    }

    /// Reports damage that keeps containerd from running now, or else an earlier repair.
    pub fn report_database(&self, group: &Group) {
        let paths = &self.containerd.paths;
        let found = group.board().snapshot().into_iter().find(|found| found.name == containerd::NAME);
        match found.filter(|found| found.state != State::Ready).and_then(|_| database::damage(paths)) {
            Some((message, remedy)) => self.database.report(Severity::NotReady, message, remedy),
            None => database::report_repair(paths, &self.database),
        }
    }

    /// Waits until the files differ from those of the last attempt, and have stopped changing. Cancel safe.
    pub async fn changed(&self) {
        changed_from(&self.containerd, &self.tried).await;
    }

    /// Applies changed files. A further change cancels the attempt, so a corrected file never waits for a containerd that hangs.
    pub async fn follow_change(&mut self, group: &mut Group) {
        tracing::info!("containerd's configuration has changed; pods keep running while it restarts");
        let containerd = self.containerd.clone();
        let tried = files(&self.containerd);
        let applied = tokio::select! {
            applied = self.apply(group) => applied,
            () = changed_from(&containerd, &tried) => return,
        };
        let remedy = format!(
            "correct {} or the files that it imports",
            containerd.paths.containerd_config().display()
        );
        match applied {
            Ok(()) => self.reporter.resolve(),
            Err(error) if self.running.is_some() => {
                self.reporter.report(
                    Severity::Error,
                    format!("the changed configuration was not applied: {}", error.0),
                    remedy,
                );
            }
            Err(error) => self.reporter.report(Severity::NotReady, error.to_string(), remedy),
        }
    }
}

fn files(containerd: &Containerd) -> Files {
    let paths = &containerd.paths;
    let own = fs::read(paths.containerd_config()).ok().filter(|text| !containerd::is_managed(text));
    Files { drop_ins: drop_ins::find(&paths.containerd_drop_ins()), own }
}

async fn changed_from(containerd: &Containerd, tried: &Files) {
    let mut seen = None;
    loop {
        sleep(LOOK_EVERY).await;
        let found = files(containerd);
        if found != *tried && seen.as_ref() == Some(&found) {
            return;
        }
        seen = Some(found);
    }
}

impl Trial for Restart<'_> {
    async fn run_with(&mut self, drop_ins: &Texts) -> Result<(), String> {
        let component = self.containerd.component_with(drop_ins).map_err(|error| with_causes(&error))?;
        let generation = component.files_generation;
        match *self.running {
            Some(running) if running == generation => return Ok(()),
            Some(_) => self.check().await?,
            None => {}
        }
        *self.running = None;
        // Stop the old containerd first, so that it cannot answer the requests below.
        self.group.apply_stage(STAGE, Vec::new()).await.map_err(reason)?;
        let client = Client::new(&self.containerd.paths.containerd_socket());
        tokio::select! {
            started = self.group.apply_stage(STAGE, vec![component]) => started.map_err(reason)?,
            reason = client.until_without_cri() => return Err(reason),
        }
        *self.running = Some(generation);
        Ok(())
    }
}

impl Restart<'_> {
    /// Runs containerd only to parse its configuration. This catches most mistakes without a restart.
    async fn check(&self) -> Result<(), String> {
        let program = self.containerd.search.find(containerd::NAME).map_err(|error| error.to_string())?;
        let mut command = tokio::process::Command::new(program);
        command.arg("--config").arg(self.containerd.paths.containerd_config()).args(["config", "dump"]);
        match timeout(CHECKED_WITHIN, command.stdin(Stdio::null()).kill_on_drop(true).output()).await {
            // The error is the last line, after any warnings.
            Ok(Ok(output)) if !output.status.success() => {
                Err(String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or_default().to_owned())
            }
            // The check has passed or could not be run. The actual start reveals any remaining mistake.
            _ => Ok(()),
        }
    }
}

fn reason(error: StartError) -> String {
    match &error {
        StartError::Failed { last_log_lines, .. } if !last_log_lines.is_empty() => {
            error_line(last_log_lines).to_owned()
        }
        _ => with_causes(&error),
    }
}
