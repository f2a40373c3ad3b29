//! The main loop of the controller that is in charge of `spec.backup`. It writes one series of backups after the other.

use std::convert::Infallible;
use std::time::Duration;

use backoff::Backoff;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use worker::host::timed::Deadline;
use worker::status::problems::{Reporter, Severity};

use super::condition::{InCharge, Monitor, SUBJECT, TARGET_WITHIN};
use super::ownership::Refusal;
use super::record::BackupRecord;
use super::scheduled::Job;
use super::term::Term;
use super::{archiver, files, recorder};
use crate::config::Location;
use crate::os::failure_log::FailureLog;

/// The pauses between retries are far shorter than five minutes, which is how long the datastore keeps changes.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(10));
/// If the target belongs to another cluster, it is checked again after this pause.
const FOREIGN_EVERY: Duration = Duration::from_secs(600);
const ADOPTION_EVERY: Duration = Duration::from_secs(1);

impl Job {
    pub async fn run(&self, monitor: &Monitor) -> Infallible {
        let in_charge = InCharge::new(monitor, &self.settings);
        let place = Reporter::new("spec.backup.target");
        if matches!(self.location(), Ok(Location::Directory(path)) if path.starts_with(&self.paths.data_dir))
        {
            let message = "is inside the data directory: `k0s reset` deletes it, and it is lost with the cluster's disk";
            place.report(Severity::Warning, message, "choose a directory on another disk, or a bucket");
        }
        let mut last = None;
        loop {
            let term = Box::pin(self.next_term(last, &in_charge)).await;
            tracing::info!(
                "writing a new series of backups ({}) to {}",
                term.link.series,
                self.settings.target
            );
            Box::pin(serve(&term, &in_charge)).await;
            last = Some(term);
        }
    }

    async fn next_term(&self, mut last: Option<Term<'_>>, in_charge: &InCharge) -> Term<'_> {
        let failure = in_charge.failure(if self.settings.continuous { "changes" } else { "an archive" });
        let refusal = Reporter::new(SUBJECT);
        let mut retry = RETRY;
        in_charge.pause();
        loop {
            let deadline = Deadline::new("the opening of the backup target", TARGET_WITHIN);
            let begun = Term::begin(self, last.as_ref()).await;
            drop(deadline);
            match failure.unless(begun) {
                None => sleep(retry.next_pause()).await,
                Some(Ok(term)) => {
                    refusal.resolve();
                    return term;
                }
                Some(Err(reason)) => {
                    let message = format!("nothing is saved to {}: {reason}", self.settings.target);
                    let remedy = "if this cluster should take over the target with its current content, run `k0s backup adopt`. \
                        Otherwise fix the target, or correct spec.backup";
                    refusal.report(Severity::Error, message, remedy);
                    in_charge.note(|condition| condition.report = Default::default());
                    let may_return = reason == Refusal::Replaced;
                    last.take_if(|_| !may_return);
                    timeout(
                        if may_return { retry.next_pause() } else { FOREIGN_EVERY },
                        self.until_adopted(),
                    )
                    .await
                    .ok();
                }
            }
        }
    }

    async fn until_adopted(&self) {
        let mut failures = FailureLog::new("cannot read the state of the backups from the datastore");
        let read = || async { BackupRecord::read(&self.datastore()?).await };
        while !failures.note(read().await).is_some_and(|record| record.wants_adoption) {
            sleep(ADOPTION_EVERY).await;
        }
    }
}

/// Writes one series of backups. Either the archiver or the recorder can end the series, and the other one then completes its uploads.
async fn serve(term: &Term<'_>, in_charge: &InCharge) {
    let is_over = watch::Sender::new(false);
    let is_continuous = term.job.settings.continuous;
    let archives = async {
        archiver::run(term, in_charge, || *is_over.borrow()).await;
        is_over.send_replace(true);
    };
    let changes = async {
        if is_continuous {
            recorder::run(term, in_charge, is_over.subscribe()).await;
            in_charge.pause();
            is_over.send_replace(true);
        }
    };
    tokio::select! {
        _ = futures::future::join(archives, changes) => {}
        never = files::send(term, in_charge), if is_continuous => match never {},
    }
}
