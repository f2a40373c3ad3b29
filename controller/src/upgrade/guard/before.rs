//! The faults that this machine had before its upgrade, `<data>/upgrade/before.json`. They do not count against the new release.
//!
//! The old release writes the file, and both releases read it. `+k0s.100` does not write it, and upgrades only a healthy machine.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use worker::host::files::{self, FileError};
use worker::host::paths::Paths;
use worker::status::Status;
use worker::status::problems::Problem;
use worker::status::report::TRIAL;

use crate::operation::baseline::Baseline;
use crate::operation::upgrade_record;

/// A problem that ends within this time is not recorded. Such short problems are usual after a start or a drain.
const SETTLES_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_secs(2);

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Before {
    /// The id of the upgrade.
    id: String,
    /// The subjects of the problems that kept the machine from being ready.
    problems: Vec<String>,
    /// The result of `k0s check` before a manual upgrade. For a Plan, that result is stored in the cluster's record of the Plan.
    pub baseline: Option<Baseline>,
}

fn file(paths: &Paths) -> PathBuf {
    paths.upgrade_dir().join("before.json")
}

impl Before {
    pub async fn observe(paths: &Paths) -> Before {
        let end = Instant::now() + SETTLES_WITHIN;
        loop {
            let mut problems =
                crate::upgrade::status(paths).await.map(|status| status.problems).unwrap_or_default();
            problems.retain(|problem| problem.severity.prevents_readiness() && problem.subject != TRIAL);
            if problems.is_empty() || Instant::now() > end {
                problems.iter().for_each(|problem| {
                    tracing::warn!(
                        "this problem existed before the upgrade, so it will not cause a rollback: {problem}"
                    )
                });
                return Before {
                    problems: problems.into_iter().map(|problem| problem.subject).collect(),
                    ..Before::default()
                };
            }
            sleep(LOOK_EVERY).await;
        }
    }

    pub fn write(self, paths: &Paths, id: &str) -> Result<(), FileError> {
        upgrade_record::make_directory(paths)?;
        let text = serde_json::json!(Before { id: id.to_owned(), ..self }).to_string();
        files::replace(&file(paths), text.as_bytes(), crate::upgrade::SECRET)
    }

    pub fn read(paths: &Paths, id: &str) -> Before {
        let read = std::fs::read(file(paths)).ok().and_then(|text| serde_json::from_slice(&text).ok());
        read.filter(|before: &Before| before.id == id).unwrap_or_default()
    }

    pub fn is_new(&self, problem: &Problem) -> bool {
        problem.severity.prevents_readiness() && !self.problems.contains(&problem.subject)
    }

    /// Like [`crate::upgrade::illness`], but ignores the problems that the machine had before the upgrade.
    pub fn illness(&self, mut status: Status) -> Option<String> {
        let is_explained = status.problems.iter().any(|problem| problem.severity.prevents_readiness());
        status.problems.retain(|problem| self.is_new(problem));
        // Sort the trial's own problem ("has not passed `k0s check` yet") last, because that check waits until the other problems end.
        status.problems.sort_by_key(|problem| (problem.severity, problem.subject == TRIAL));
        if is_explained && status.problems.is_empty() {
            status.ready = Some(true);
        }
        crate::upgrade::illness(&status)
    }
}
