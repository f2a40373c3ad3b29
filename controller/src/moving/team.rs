//! The controllers of one move. Each controller writes its own report and reads the reports of the others, which also show that
//! those controllers are alive.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::decide;
use super::roll_call::RollCall;
use crate::operation::move_record::{Board, MoveRecord, Report, Step};
use crate::operation::turns;

const REPORT_EVERY: Duration = Duration::from_secs(1);
const READ_EVERY: Duration = Duration::from_millis(100);
/// The interval between two reads of the controllers' reports. It applies shortly before the switch to the new store, and while
/// the clients wait for that switch.
const READ_URGENTLY_EVERY: Duration = Duration::from_millis(10);

type Reports = BTreeMap<String, Report>;

pub struct Team<'a> {
    pub record: &'a MoveRecord,
    /// The revision at which the record was written.
    pub begun_at: i64,
    pub name: String,
    pub own: watch::Sender<Report>,
    pub all: watch::Sender<Reports>,
}

impl Team<'_> {
    pub fn leads(&self) -> bool {
        self.name == self.record.leader
    }

    /// Keeps writing this controller's report and reading the others. Fails when the move has ended, or a controller is silent.
    pub async fn exchange(&self, board: &Board) -> Result<Infallible> {
        let begun = Instant::now();
        let mut roll_call = RollCall::default();
        let mut written = None::<(Report, Instant)>;
        loop {
            let seen = board.read().await?;
            roll_call.check(self.record, &seen, begun.elapsed())?;
            ensure!(
                written.is_some() || !seen.reports.contains_key(&self.name),
                "it has restarted during the move"
            );
            self.all.send_replace(seen.reports);
            let own = self.own.borrow().clone();
            if written.as_ref().is_none_or(|(last, at)| {
                (last.step, &last.invited, last.leaves_copy, last.hash)
                    != (own.step, &own.invited, own.leaves_copy, own.hash)
                    || at.elapsed() > REPORT_EVERY
            }) {
                board.report(&self.name, &own).await?;
                written = Some((own, Instant::now()));
            } else {
                let is_urgent = self
                    .all
                    .borrow()
                    .get(&self.record.leader)
                    .is_some_and(|leader| leader.step >= Step::Joined);
                sleep(if is_urgent { READ_URGENTLY_EVERY } else { READ_EVERY }).await;
            }
        }
    }

    /// Reports a step, and waits until all controllers have taken it.
    pub async fn meet(&self, step: Step) {
        self.own.send_modify(|own| own.step = step);
        self.until(|all| {
            (all.len() == self.record.controllers.len() && all.values().all(|report| report.step >= step))
                .then_some(())
        })
        .await;
    }

    /// Waits until it is this controller's turn to take a step that restarts something. No controller is skipped. If a controller
    /// stops reporting, the move fails.
    pub async fn turn(&self, step: Step) {
        self.until(|all| {
            turns::next(decide::queue(all, step, &self.name)).holder().filter(|name| *name == self.name)
        })
        .await;
    }

    /// Waits until the selected controllers have taken `step`. `is_meant` selects the controllers by name.
    pub async fn after(&self, step: Step, is_meant: impl Fn(&String) -> bool) {
        self.until(|all| {
            all.iter().all(|(name, report)| !is_meant(name) || report.step >= step).then_some(())
        })
        .await;
    }

    pub async fn until<T>(&self, find: impl Fn(&Reports) -> Option<T>) -> T {
        let mut all = self.all.subscribe();
        loop {
            if let Some(found) = find(&all.borrow_and_update()) {
                return found;
            }
            all.changed().await.expect("`self` has the sender");
        }
    }

    /// The names and peer addresses of the other controllers.
    pub fn others(&self) -> Vec<(String, String)> {
        let all = self.all.borrow();
        all.iter()
            .filter(|(name, _)| **name != self.name)
            .map(|(name, report)| (name.clone(), report.peer_address.clone()))
            .collect()
    }

    /// Logs a warning, and passes it on to `k0s datastore move`.
    pub fn warn(&self, warning: String) {
        tracing::warn!("moving the datastore: {warning}");
        self.own.send_modify(|own| own.warnings.push(warning));
    }

    /// Returns a function that reports how many of `total` bytes are done.
    pub fn progress(&self, work: &'static str, total: u64) -> impl Fn(u64) + Send + Sync + use<> {
        tracing::info!("moving the datastore: {work}");
        let own = self.own.clone();
        move |done| own.send_modify(|own| own.progress = Some((work.to_owned(), done.min(total), total)))
    }
}

/// Runs `work` with a time limit. `late` begins the error message, and says what has not happened in time.
pub async fn within<T>(limit: Duration, late: &str, work: impl Future<Output = T>) -> Result<T> {
    timeout(limit, work).await.map_err(|_| anyhow!("{late} within {} s", limit.as_secs()))
}
