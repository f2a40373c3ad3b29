//! Helm commands for one release, and the repair of a release after an interrupted or failed command.

use std::time::Duration;

use kube::{Api, Client};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::program::{COMMAND_WITHIN, Home, Program};
use super::stored::Stored;
use crate::kubernetes::reconcile::{Failure, api};

/// Description of a Helm revision. That revision applies new settings to the objects that a failed installation has left.
const ADJUSTED: &str = "k0s has prepared another attempt at the installation";
/// Helm applies its timeout to each of these steps: hooks before, resources, hooks after.
const TIMED_STEPS: u32 = 3;

/// A line of `helm history`.
#[derive(Deserialize)]
pub struct Revision {
    pub revision: u64,
    status: String,
    #[serde(default)]
    description: String,
}

pub struct Release {
    pub home: Home,
    pub name: String,
    pub namespace: String,
    timeout: Duration,
}

pub fn change_within(timeout: Duration) -> Duration {
    timeout.saturating_mul(TIMED_STEPS).saturating_add(COMMAND_WITHIN)
}

impl Release {
    pub async fn of(
        program: &Program,
        (name, namespace): (String, String),
        timeout: Duration,
    ) -> Result<Release, String> {
        Ok(Release { home: program.home().await?, name, namespace, timeout })
    }

    /// Rolls back a previously deployed release that an interrupted operation has left in an intermediate state.
    pub async fn repair(&self, history: &[Revision]) -> Result<(), String> {
        match history.last() {
            // Helm can upgrade a failed release, and an upgrade may be the only way to fix the cause.
            Some(last) if last.status == "failed" => Ok(()),
            _ => self.roll_back(history).await,
        }
    }

    /// Prepares an unsuccessful installation for `helm install --replace`, which runs the installation hooks again.
    ///
    /// Uninstalling instead would delete the chart's CRDs and volumes, with all the data that others have put there. A new
    /// installation adopts the existing objects but removes none of their fields, so an upgrade without hooks first removes the
    /// fields that are no longer wanted.
    pub async fn prepare_replacement(
        &self,
        client: &Client,
        history: &[Revision],
        flags: &[String],
        source: &str,
    ) -> Result<(), Failure> {
        self.mark_failed(client, history).await?;
        let release: Value = self.read(&["status"]).await?;
        let mut hooks = release["hooks"].as_array().into_iter().flatten();
        let is_before_objects = hooks.any(|hook| {
            hook["events"].as_array().is_some_and(|events| events.contains(&"pre-install".into()))
                && ["Running", "Failed"].iter().any(|phase| hook["last_run"]["phase"] == *phase)
        });
        let quiet = ["--reset-values", "--no-hooks", "--wait=hookOnly", &format!("--description={ADJUSTED}")]
            .map(str::to_owned);
        let flags = [flags, &quiet].concat();
        // A failure of this upgrade is ignored, because the installation that follows reports the same problem.
        if !is_before_objects
            && let Some(last) = history.last()
            && let Some(next) = self.rendered(&flags, source).await
        {
            self.stored(client).spare_data(last.revision, &next).await?;
            self.change("upgrade", &flags, Some(source)).await.ok();
            self.mark_failed(client, &self.history().await?).await?;
        }
        Ok(())
    }

    /// The manifest that an upgrade would apply.
    async fn rendered(&self, flags: &[String], source: &str) -> Option<String> {
        let flags = [flags, &["--dry-run=server", "--output=json"].map(str::to_owned)].concat();
        let release: Value =
            serde_json::from_slice(&self.run("upgrade", &flags, Some(source)).await.ok()?).ok()?;
        Some(release["manifest"].as_str()?.to_owned())
    }

    fn stored(&self, client: &Client) -> Stored<'_> {
        Stored {
            secrets: Api::namespaced(client.clone(), &api::path_segment(&self.namespace)),
            release: &self.name,
        }
    }

    async fn mark_failed(&self, client: &Client, history: &[Revision]) -> Result<(), Failure> {
        // Mark all revisions as failed, because a superseded revision would be mistaken for a valid target of a rollback.
        for revision in history.iter().filter(|revision| revision.status != "failed") {
            self.stored(client).mark_failed(revision.revision).await?;
        }
        Ok(())
    }

    /// Rolls back to the last deployed revision, unless there is none or it is already the newest revision.
    pub async fn roll_back(&self, history: &[Revision]) -> Result<(), String> {
        let is_whole =
            history.last().is_none_or(|last| ["deployed", "uninstalled"].contains(&last.status.as_str()));
        let Some(good) = last_good(history).filter(|_| !is_whole) else { return Ok(()) };
        tracing::warn!("rolling the release {} back to its revision {good}", self.name);
        self.change("rollback", &["--server-side=false".to_owned()], Some(&good.to_string())).await
    }

    /// Uninstalls the release. If that fails and the release was never deployed, it retries without hooks. The hooks of a
    /// deployed release may protect data, so they are never skipped.
    pub async fn uninstall(&self, was_deployed: bool) -> Result<(), String> {
        tracing::info!("uninstalling the release {}", self.name);
        let flags = ["--ignore-not-found", "--no-hooks"].map(str::to_owned);
        match self.change("uninstall", &flags[..1], None).await {
            Err(_) if !was_deployed => self.change("uninstall", &flags, None).await,
            ended => ended,
        }
    }

    /// Returns the revisions, oldest first. The list is empty if the release does not exist.
    pub async fn history(&self) -> Result<Vec<Revision>, String> {
        match self.read(&["history"]).await {
            Err(_) if self.is_missing().await => Ok(Vec::new()),
            history => history,
        }
    }

    /// Asks `helm list`, because `helm history` has the same exit status for a missing release as for any other failure.
    async fn is_missing(&self) -> bool {
        let namespace = format!("--namespace={}", self.namespace);
        let filter = format!("--filter=^{}$", regex::escape(&self.name));
        let states =
            ["--deployed", "--failed", "--pending", "--superseded", "--uninstalled", "--uninstalling"];
        let listed = self
            .home
            .run(&[&["list", "--short", &namespace, &filter][..], &states].concat(), COMMAND_WITHIN)
            .await;
        listed.is_ok_and(|names| names.trim_ascii().is_empty())
    }

    pub async fn read<T: DeserializeOwned>(&self, command: &[&str]) -> Result<T, String> {
        let namespace = format!("--namespace={}", self.namespace);
        let arguments = [command, &["--output=json", &namespace, "--", &self.name]].concat();
        let output = self.home.run(&arguments, COMMAND_WITHIN).await?;
        serde_json::from_slice(&output).map_err(|error| format!("cannot read Helm's output: {error}"))
    }

    pub async fn change(&self, command: &str, flags: &[String], operand: Option<&str>) -> Result<(), String> {
        self.run(command, flags, operand).await.map(drop)
    }

    async fn run(&self, command: &str, flags: &[String], operand: Option<&str>) -> Result<Vec<u8>, String> {
        let common =
            [format!("--namespace={}", self.namespace), format!("--timeout={}ms", self.timeout.as_millis())];
        let mut arguments = vec![command];
        arguments.extend(flags.iter().chain(&common).map(String::as_str));
        arguments.extend(["--", &self.name].into_iter().chain(operand));
        self.home.run(&arguments, change_within(self.timeout)).await
    }
}

/// Returns the revision to roll back to. A deployed revision is preferred, because a failed rollback marks the revision before
/// it as superseded even if that revision was never deployed.
fn last_good(history: &[Revision]) -> Option<u64> {
    let last = |status| history.iter().rev().find(|revision| revision.status == status);
    last("deployed").or_else(|| last("superseded")).map(|revision| revision.revision)
}

/// True if the release exists, and no installation of it has succeeded.
pub fn is_unfinished(history: &[Revision]) -> bool {
    history.last().is_some_and(|last| {
        last.status != "uninstalled" && (last.description == ADJUSTED || last_good(history).is_none())
    })
}
