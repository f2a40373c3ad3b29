//! The state of the scheduled backups, for `k0s status` and the metrics of every controller.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use tokio::time::sleep;
use worker::host::paths::Paths;
use worker::status::problems::{self, Reporter, Severity};
use worker::status::{self, Reach};

use super::lineage::Lineage;
use super::names::{Kind, shown};
use super::record::{BackupRecord, Report};
use super::route::Point;
use crate::config::BackupSpec;
use crate::datastore::client::Client;
use crate::os::failure_log::FailureLog;

/// The subject under which `k0s status` reports problems with backups.
pub const SUBJECT: &str = "backup";
const OF_CHANGES: &str = "continuous backup";
/// An operation on the backup target is reported as overdue if it takes longer than this. A directory on a network file system
/// can hang without an error.
pub const TARGET_WITHIN: Duration = Duration::from_secs(120);
/// Like `TARGET_WITHIN`, for the work that grows with the cluster or the target: writing an archive, and deleting old files.
pub const BULK_WITHIN: Duration = Duration::from_secs(3600);
const SHARE_EVERY: Duration = Duration::from_secs(2);
/// The pause between two writes of the `BackupRecord`, if the only news is that the backups reach a later state. If only the
/// uptime has changed, the pause is `UPTIME_EVERY`.
const PROGRESS_EVERY: Duration = Duration::from_secs(30);
const UPTIME_EVERY: Duration = Duration::from_secs(600);
/// An archive counts as dated in the future only if it is ahead by more than this. The controllers' clocks differ by less.
const FUTURE_MIN: Duration = Duration::from_secs(300);

#[derive(Default)]
pub struct Condition {
    is_in_charge: bool,
    is_continuous: bool,
    pub report: Report,
    pub uptime: Duration,
    /// The arrival time of the oldest unsent change. `collected` covers the changes that are not in a file yet, and `in_flight`
    /// covers the file that is being uploaded.
    pub collected: Option<Instant>,
    pub in_flight: Option<Instant>,
}

/// A shared handle to the [`Condition`], which exists only on a controller with `spec.backup`.
#[derive(Clone, Default)]
pub struct Monitor(Arc<Mutex<Option<Condition>>>);

/// A guard that exists while this controller is the one that takes the backups.
pub struct InCharge {
    monitor: Monitor,
    target: String,
    pub old_files: Reporter,
    pub named_files: Reporter,
    rival: Reporter,
    future: Reporter,
}

/// Reports a "cannot save …" problem in the status.
pub struct Failure(Reporter, String);

impl Failure {
    /// Reports the problem if `outcome` is an error, and resolves the problem otherwise.
    pub fn unless<T>(&self, outcome: io::Result<T>) -> Option<T> {
        let message = outcome.as_ref().err().map(|error| format!("{}: {error}", self.1));
        self.0.show(Severity::Error, message, "check spec.backup (k0s keeps retrying)");
        outcome.ok()
    }
}

fn text(time: Timestamp) -> String {
    format!("{time:.0}")
}

impl InCharge {
    pub fn new(monitor: &Monitor, settings: &BackupSpec) -> InCharge {
        let [old_files, named_files, rival, future] = [SUBJECT; 4].map(Reporter::new);
        let in_charge = InCharge {
            monitor: monitor.clone(),
            target: settings.target.clone(),
            old_files,
            named_files,
            rival,
            future,
        };
        in_charge.note(|condition| {
            (condition.is_in_charge, condition.is_continuous) = (true, settings.continuous)
        });
        in_charge
    }

    pub fn note(&self, change: impl FnOnce(&mut Condition)) {
        change(self.monitor.lock().get_or_insert_default());
    }

    pub fn failure(&self, what: &str) -> Failure {
        let subject = if what == "changes" { OF_CHANGES } else { SUBJECT };
        Failure(Reporter::new(subject), format!("cannot save {what} to {}", self.target))
    }

    /// Notes that the upload of changes has stopped. The reported lag grows until the upload resumes.
    pub fn pause(&self) {
        self.note(|now| now.collected = now.in_flight.take().or(now.collected).or(Some(Instant::now())));
    }

    /// Notes that the changes up to `time` have reached the target.
    pub fn has_sent(&self, time: Timestamp) {
        self.note(|condition| {
            condition.in_flight = None;
            if let Some(reach) = condition.report.reach.as_mut().filter(|reach| reach.is_continuous) {
                reach.newest = text(time);
            }
        });
    }

    /// Updates the report and the problems from a listing of the target.
    pub fn survey(&self, lineage: &Lineage) {
        self.note(|condition| {
            condition.report.last_archive =
                lineage.own_archives().next_back().map(|(_, archive)| text(archive.time));
            condition.report.reach = reach(lineage, condition.is_continuous);
        });
        let rival = lineage.open_rival().map(|place| {
            format!(
                "a copy of this cluster has written its own backups to the same target (series {}), so a restore will ask which backups \
                 to use",
                lineage.series[place].name
            )
        });
        self.rival.show(
            Severity::Error,
            rival,
            "configure another backup target in the copied cluster, then run `k0s backup adopt` in this cluster",
        );
        let future = lineage.archives().find(|(_, archive)| archive.time > Timestamp::now() + FUTURE_MIN);
        let future = future.map(|(_, archive)| {
            format!("the archive {} is dated {}, in the future", archive.file.name, shown(archive.time))
        });
        self.future.show(
            Severity::Warning,
            future,
            "check this machine's clock. If the clock is right, do nothing: the archive will expire like any other",
        );
    }
}

fn reach(lineage: &Lineage, is_continuous: bool) -> Option<Reach> {
    let head = lineage.place_of(&lineage.head()?.series)?;
    let own = lineage.own_archives().collect::<Vec<_>>();
    let line = lineage.line(head);
    let newest = lineage.chain_from(*own.last()?);
    // The newest archive may have a later revision than the uploaded changes.
    let sent = line.last_changes().map_or(0, |file| file.last);
    let unbroken =
        line.archives().find(|archive| lineage.chain(head, archive, Point::Newest).end().1 >= sent);
    let unbroken = unbroken.filter(|_| is_continuous && newest.after_gap.is_none());
    let gap = own
        .windows(2)
        .find(|pair| Some(pair[1].1) == unbroken)
        .map(|pair| [lineage.chain_from(pair[0]).end().0, pair[1].1.time]);
    let resumed =
        lineage.links().rfind(|link| link.kind == Kind::Resumed && link.shared > 0 && line.has(&link.series));
    let pause = resumed.and_then(|link| {
        Some([lineage.line(lineage.place_of(&link.parent)?).last_changes()?.time, link.time])
    });
    Some(Reach {
        writer: rustix::system::uname().nodename().to_string_lossy().into_owned(),
        oldest: text(own[0].1.time),
        newest: text(newest.end().0),
        is_continuous: unbroken.is_some(),
        last_gap: gap.map(|times| times.map(text)),
        last_pause: pause.map(|times| times.map(text)),
    })
}

impl Drop for InCharge {
    fn drop(&mut self) {
        self.note(|condition| {
            *condition = Condition { report: condition.report.clone(), ..Condition::default() }
        });
    }
}

impl Monitor {
    pub fn current(&self) -> Option<status::Backup> {
        self.lock().as_ref().map(|condition| {
            let lag =
                condition.in_flight.or(condition.collected).map_or(0, |since| since.elapsed().as_secs());
            status::Backup {
                last_archive: condition.report.last_archive.clone(),
                lag_seconds: condition.is_continuous.then_some(lag),
            }
        })
    }

    pub fn reach(&self) -> Option<Reach> {
        self.lock().as_ref()?.report.reach.clone()
    }

    /// Shares the backup status through the datastore. The controller that takes the backups writes the status, and the other
    /// controllers read it.
    pub async fn share(self, paths: Paths) {
        let mut of_other = Vec::new();
        let mut written = Instant::now();
        self.lock().get_or_insert_default();
        let datastore = match Client::of(&paths.datastore_socket()) {
            Ok(datastore) => datastore,
            Err(error) => {
                tracing::error!("cannot share the state of the backups with the other controllers: {error}");
                return std::future::pending().await;
            }
        };
        let mut failures =
            FailureLog::new("cannot share the state of the backups with the other controllers");
        loop {
            failures.note(self.exchange(&datastore, &mut of_other, &mut written).await);
            sleep(SHARE_EVERY).await;
        }
    }

    async fn exchange(
        &self,
        datastore: &Client,
        of_other: &mut Vec<Reporter>,
        written: &mut Instant,
    ) -> io::Result<()> {
        let stored = BackupRecord::read(datastore).await?.report;
        let (mut report, uptime) = match self.lock().get_or_insert_default() {
            condition if condition.is_in_charge => (condition.report.clone(), condition.uptime),
            condition => {
                of_other.resize_with(stored.problems.len(), || Reporter::new(SUBJECT));
                for (reporter, problem) in of_other.iter().zip(&stored.problems) {
                    reporter.report(problem.severity, &problem.message, &problem.remedy);
                }
                condition.report = stored;
                return Ok(());
            }
        };
        of_other.clear();
        report.problems = problems::current();
        report.problems.retain(|problem| [SUBJECT, OF_CHANGES].contains(&problem.subject.as_str()));
        let writer = |report: &Report| report.reach.as_ref().map(|reach| reach.writer.clone());
        let is_news = (&report.problems, &report.last_archive, writer(&report))
            != (&stored.problems, &stored.last_archive, writer(&stored));
        if is_news || written.elapsed() > if report == stored { UPTIME_EVERY } else { PROGRESS_EVERY } {
            BackupRecord::update(datastore, |record| {
                (record.report, record.uptime) = (report.clone(), record.uptime.max(uptime))
            })
            .await?;
            *written = Instant::now();
        }
        Ok(())
    }

    /// Waits until the last changes have reached the target, but for a few seconds at most. Called before k0s stops.
    pub async fn until_sent(&self) {
        const WITHIN: Duration = Duration::from_secs(5);
        const LOOK_EVERY: Duration = Duration::from_millis(50);
        let is_waiting = || {
            self.lock()
                .as_ref()
                .is_some_and(|now| now.is_continuous && now.in_flight.or(now.collected).is_some())
        };
        let begun = Instant::now();
        while is_waiting() && begun.elapsed() < WITHIN {
            sleep(LOOK_EVERY).await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Condition>> {
        self.0.lock().expect("no holder panics")
    }
}
