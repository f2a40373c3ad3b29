//! Takes the archives of a series (the backups that one process writes), and triggers the deletion of old files.
//!
//! Invariant: the target and the datastore alone determine what is due, so any controller can continue after one is killed.

use std::io;
use std::time::Duration;

use backoff::Backoff;
use jiff::Timestamp;
use tokio::time::{Instant, sleep};
use worker::host::causes::with_causes;
use worker::host::timed::Deadline;
use worker::status::problems::Severity;

use super::catalog::{Catalog, Detail};
use super::condition::{BULK_WITHIN, InCharge, TARGET_WITHIN};
use super::files::Files;
use super::lineage::Lineage;
use super::names::ARCHIVE;
use super::record::{BackupRecord, Saved};
use super::route::Point;
use super::scheduled::Job;
use super::target::Target;
use super::term::Term;
use super::{plan_end, prune, take};
use crate::config::Schedule;
use crate::operation::rotation_record::RotationStore;

const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
/// Pause between two checks of the clock, the files and the records.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Interval at which the archiver checks that this process still owns the backup target, and that the newest archive is still there.
const OWNER_EVERY: Duration = Duration::from_secs(60);
/// Interval at which the backup target is checked for missing files.
const SURVEY_EVERY: Duration = Duration::from_secs(3600);
/// If a copy of a cluster has taken over the backup target, the original cluster has this much time to take the target back. The
/// copy deletes nothing during that time.
const PROBATION: Duration = Duration::from_secs(150);
/// The delay between a change of a file and the next archive, if `continuous` is off. Further changes often follow the first one.
const FILES_AFTER: Duration = Duration::from_secs(10);
/// A new series of backups begins after this time. Each series begins with an empty file (its link). So the newest link is
/// always recent, and a bucket that expires old files does not delete it.
const SERIES_MAX: Duration = Duration::from_hours(24);

struct Archiver<'a> {
    term: &'a Term<'a>,
    in_charge: &'a InCharge,
    /// An archive that was uploaded, but is not yet noted in the datastore's `BackupRecord`, for example because the datastore is full.
    unrecorded: Option<Saved>,
    files: Files,
    files_differ_since: Option<Instant>,
    /// The time at which the next archive is due.
    due: Timestamp,
    survey_at: Instant,
    owner_at: Instant,
    /// The deadline of the work in progress. Replacing it with the next deadline marks that work as finished.
    deadline: Deadline,
}

/// Takes archives until this series of backups must end, or until `is_over` returns true. It never interrupts an upload.
pub async fn run(term: &Term<'_>, in_charge: &InCharge, is_over: impl Fn() -> bool) {
    let files = Files::default();
    let now = Instant::now();
    let mut archiver = Archiver {
        term,
        in_charge,
        unrecorded: None,
        files,
        files_differ_since: None,
        due: Timestamp::MIN,
        survey_at: now,
        owner_at: now,
        deadline: round_deadline(),
    };
    let problem = in_charge.failure("an archive");
    let mut retry = RETRY;
    let mut again_at = now;
    let mut last_wish = 0;
    while !is_over() && term.now().is_some() && term.begun.elapsed() < SERIES_MAX {
        archiver.deadline = round_deadline();
        in_charge.note(|condition| condition.uptime = term.uptime());
        let record = BackupRecord::read(&term.datastore).await;
        let wish = record.as_ref().map_or(last_wish, |record| record.wanted_revision);
        if std::mem::replace(&mut last_wish, wish) != wish || again_at <= Instant::now() {
            match problem.unless(async { archiver.look(record?).await }.await) {
                Some(true) => retry.reset(),
                Some(false) => return,
                None => (archiver.survey_at, again_at) = (now, Instant::now() + retry.next_pause()),
            }
        }
        let until_due = archiver.due.duration_since(Timestamp::now()).try_into().unwrap_or(LOOK_EVERY);
        sleep(LOOK_EVERY.min(until_due)).await;
    }
}

fn round_deadline() -> Deadline {
    Deadline::new("the check of the backup target", TARGET_WITHIN)
}

/// Returns the time at which the cluster's next archive is due, or `None` if its newest series of backups needs an archive now.
pub fn next_due(
    lineage: &Lineage,
    saved: &Saved,
    (schedule, is_continuous): (&Schedule, bool),
    now: Timestamp,
) -> Option<Timestamp> {
    let head = lineage.place_of(&lineage.head()?.series)?;
    let newest = match is_continuous {
        true => lineage
            .line(head)
            .archives()
            .next_back()
            .filter(|archive| lineage.chain(head, archive, Point::Newest).after_gap.is_none())?,
        false => lineage.own_archives().rfind(|(place, _)| *place <= head)?.1,
    };
    // An archive dated in the future was taken with a different clock, so it does not count.
    let due = schedule.next_after(newest.time).unwrap_or(Timestamp::MAX);
    (newest.file.name == saved.name && newest.time <= now && now < due).then_some(due)
}

impl Archiver<'_> {
    /// Takes an archive or checks the target, if either is due. Returns false if this series of backups must end.
    async fn look(&mut self, mut record: BackupRecord) -> io::Result<bool> {
        let term = self.term;
        let job = self.term.job;
        if record.series != term.link.series || record.wants_adoption {
            return Ok(false);
        }
        if let Some(saved) = self.unrecorded.take() {
            record.saved.clone_from(&saved);
            self.record(saved).await;
        }
        if !job.settings.continuous {
            self.files.look(job, self.in_charge).await;
            let since = self.files_differ_since.unwrap_or_else(Instant::now);
            self.files_differ_since = (self.files.digest != record.saved.files).then_some(since);
        }
        let plan_end = plan_end::read(&term.datastore).await?;
        let is_wanted = record.wanted_revision > record.saved.revision
            || record.saved.recipients != job.recipients()
            || self.files_differ_since.is_some_and(|since| since.elapsed() >= FILES_AFTER)
            || !plan_end.is_empty() && plan_end != record.saved.plan_end
            || RotationStore::in_datastore(&job.paths).read().await?.0.lacks_archive;
        if is_wanted || self.due <= Timestamp::now() || self.survey_at <= Instant::now() {
            return self.round(record.saved, is_wanted).await;
        }
        if self.owner_at > Instant::now() {
            return Ok(true);
        }
        self.owner_at = Instant::now() + OWNER_EVERY;
        let target = job.target()?;
        let mut has_archive = false;
        target.list("", |name, _| has_archive |= name == record.saved.name).await?;
        if has_archive { term.is_owner(&target).await } else { self.round(record.saved, false).await }
    }

    async fn round(&mut self, mut saved: Saved, is_wanted: bool) -> io::Result<bool> {
        let term = self.term;
        let target = self.term.job.target()?;
        let settings = &self.term.job.settings;
        let schedule: Schedule = settings.schedule.parse().map_err(io::Error::other)?;
        let mut catalog = Catalog::read(&target, Detail::Outline).await?;
        let Some(lineage) = term.own_in(&catalog) else { return Ok(false) };
        self.in_charge.survey(lineage);
        let mut outcome = Ok(true);
        match next_due(lineage, &saved, (&schedule, settings.continuous), Timestamp::now())
            .filter(|_| !is_wanted)
        {
            Some(due) => self.due = due,
            None => {
                match self.take(&target).await {
                    Ok(new) => {
                        saved = new;
                        self.due = schedule.next_after(Timestamp::now()).unwrap_or(Timestamp::MAX);
                    }
                    // Delete old files even after this error, because a full target may have caused it.
                    Err(error) => outcome = Err(error),
                }
                // List the target again. Even a failed upload can take long, and an archive may have been pinned or lost during that time.
                catalog = match Catalog::read(&target, Detail::Outline).await {
                    Ok(present) => present,
                    Err(error) => return outcome.and(Err(error)),
                };
            }
        }
        self.survey_at = Instant::now() + SURVEY_EVERY;
        if term.may_be_copy && term.begun.elapsed() < PROBATION {
            self.survey_at = term.begun + PROBATION;
        } else if term.is_owner(&target).await? && self.prune(&target, &catalog, &saved).await {
            catalog = Catalog::read(&target, Detail::Outline).await?;
        }
        term.own_in(&catalog).inspect(|lineage| self.in_charge.survey(lineage));
        outcome
    }

    async fn take(&mut self, target: &Target) -> io::Result<Saved> {
        self.deadline = Deadline::new("the upload of an archive to the backup target", BULK_WITHIN);
        let job = self.term.job;
        let rotations = RotationStore::in_datastore(&self.term.job.paths);
        let (rotation, _) = rotations.read().await?;
        let plan_end = plan_end::read(&self.term.datastore).await?;
        take::check_current(&job.paths).await.map_err(|error| io::Error::other(with_causes(&error)))?;
        let write = |job: &Job, out: &mut dyn io::Write| {
            take::write_without_images(out, &job.paths, &job.current_configuration())
        };
        let archive = self.term.upload(target, ARCHIVE, write).await?;
        tracing::info!("saved the archive {} to {}", archive.file.name, job.settings.target);
        let saved = Saved {
            name: archive.file.name,
            revision: archive.revision,
            files: self.files.digest.clone(),
            recipients: job.recipients(),
            plan_end,
        };
        self.record(saved.clone()).await;
        if rotation.lacks_archive {
            rotations.update(&rotation, |rotation| rotation.lacks_archive = false).await?;
        }
        Ok(saved)
    }

    async fn record(&mut self, saved: Saved) {
        let recorded =
            BackupRecord::update(&self.term.datastore, |record| record.saved.clone_from(&saved)).await;
        self.unrecorded = recorded.is_err().then_some(saved);
    }

    /// Deletes expired files. Returns true if the target may have changed.
    async fn prune(&mut self, target: &Target, catalog: &Catalog, saved: &Saved) -> bool {
        self.deadline = Deadline::new("the deletion of old backups", BULK_WITHIN);
        let term = self.term;
        let pruned = prune::run(term.job, target, catalog, term.cluster(), (saved, term.uptime())).await;
        let message = pruned
            .as_ref()
            .err()
            .map(|error| format!("old files stay in {}: {error}", term.job.settings.target));
        let remedy = "allow k0s to delete files in the backup target. Alternatively, set spec.backup.appendOnly and let the bucket \
            expire old files";
        self.in_charge.old_files.show(Severity::Warning, message, remedy);
        pruned.unwrap_or(true)
    }
}
