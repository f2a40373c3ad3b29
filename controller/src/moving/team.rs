//! The controllers of one move. Each writes its report and reads those of the others, which also shows that they are alive.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::operation::move_record::{Board, MoveRecord, Report, Step};

const REPORT_EVERY: Duration = Duration::from_secs(1);
const READ_EVERY: Duration = Duration::from_millis(100);
/// While clients wait, or are about to.
const READ_URGENTLY_EVERY: Duration = Duration::from_millis(10);
const SILENT_MAX: Duration = Duration::from_secs(20);

type Reports = BTreeMap<String, Report>;

pub struct Team<'a> {
    pub record: &'a MoveRecord,
    pub name: String,
    pub own: watch::Sender<Report>,
    pub all: watch::Sender<Reports>,
}

impl Team<'_> {
    pub fn leads(&self) -> bool {
        self.name == self.record.leader
    }

    /// Fails when the move has ended, or a controller is silent.
    pub async fn exchange(&self, board: &Board) -> Result<Infallible> {
        let begun = Instant::now();
        let expected = &self.record.controllers;
        let mut written = None::<(Report, Instant)>;
        let mut heard = BTreeMap::new();
        loop {
            let seen = board.read().await?;
            ensure!(
                seen.record.is_some_and(|record| record.id == self.record.id && record.state.is_in_flight()),
                "the move has ended"
            );
            ensure!(
                written.is_some() || !seen.reports.contains_key(&self.name),
                "it has restarted meanwhile"
            );
            for (name, report) in &seen.reports {
                let (revision, at) = heard.entry(name.clone()).or_insert((0, begun));
                if std::mem::replace(revision, report.revision) != report.revision {
                    *at = Instant::now();
                }
                ensure!(at.elapsed() < SILENT_MAX, "{name} has been silent for {SILENT_MAX:?}");
            }
            if heard.len() > expected.len() || heard.len() < expected.len() && begun.elapsed() > SILENT_MAX {
                bail!(
                    "the cluster has the controllers {}, but answers came from {}. Each must run this release of k0s; remove a member \
                     that is gone with `k0s etcd leave --peer-address`",
                    expected.join(", "),
                    Vec::from_iter(heard.into_keys()).join(", ")
                );
            }
            self.all.send_replace(seen.reports);
            let own = self.own.borrow().clone();
            if written.as_ref().is_none_or(|(last, at)| {
                (last.step, &last.invited, last.leaves_copy) != (own.step, &own.invited, own.leaves_copy)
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

    /// Waits until those of these names have taken a step.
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

    /// A function that reports how many of `total` bytes are done.
    pub fn progress(&self, work: &'static str, total: u64) -> impl Fn(u64) + Send + Sync + use<> {
        tracing::info!("moving the datastore: {work}");
        let own = self.own.clone();
        move |done| own.send_modify(|own| own.progress = Some((work.to_owned(), done.min(total), total)))
    }
}

/// `late` says what has not happened in time.
pub async fn within<T>(limit: Duration, late: &str, work: impl Future<Output = T>) -> Result<T> {
    timeout(limit, work).await.map_err(|_| anyhow!("{late} within {} s", limit.as_secs()))
}
