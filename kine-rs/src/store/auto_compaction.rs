//! Automatic compaction: decides when to compact, and up to which revision.
//!
//! One rule covers kine's method and both modes of etcd. The current revision is recorded at the start and after each `tick`.
//! Once in `every` ticks, the store is compacted up to the revision recorded `window` ticks ago, but the newest `retain`
//! revisions are always kept. `Plan` makes the decisions and has no clock. `run` calls it at each tick and proposes ordinary
//! compactions. A failed compaction is retried at the next tick.

use crate::apply::Command;
use crate::auth::Caller;
use crate::store::{ProposeError, Store};
use std::collections::VecDeque;
use std::time::Duration;

/// etcd's interval between compactions in the mode `revision`.
const REVISION_TICK: Duration = Duration::from_secs(5 * 60);
/// In the mode `periodic`, etcd compacts at least this often.
const PERIOD_MAX: Duration = Duration::from_secs(60 * 60);
/// etcd records the revision this many times in each period.
const TICKS_PER_PERIOD: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AutoCompaction {
    tick: Duration,
    /// Random variation of a tick's length, in percent, upwards or downwards.
    jitter_percent: u32,
    window: usize,
    every: usize,
    retain: i64,
}

impl AutoCompaction {
    /// kine's method: after every interval, compacts up to the revision at the end of the previous interval, but keeps the newest
    /// `retain` revisions.
    pub fn interval(interval: Duration, jitter_percent: u32, retain: i64) -> Self {
        AutoCompaction { tick: interval, jitter_percent, window: 1, every: 1, retain }
    }

    /// etcd's mode `periodic`: history of this much time is kept.
    pub fn periodic(retention: Duration) -> Self {
        let tick = retention.min(PERIOD_MAX) / TICKS_PER_PERIOD as u32;
        let window = (retention.as_nanos() / tick.as_nanos().max(1)) as usize;
        AutoCompaction { tick, jitter_percent: 0, window, every: TICKS_PER_PERIOD, retain: 0 }
    }

    /// etcd's mode `revision`: this many revisions are kept.
    pub fn revision(retain: i64) -> Self {
        AutoCompaction { tick: REVISION_TICK, jitter_percent: 0, window: 0, every: 1, retain }
    }

    fn next_tick(&self) -> Duration {
        let jitter = f64::from(self.jitter_percent) / 100.0;
        self.tick.mul_f64(1.0 + jitter * rand::random_range(-1.0..=1.0))
    }
}

/// Compacts until the store stops.
pub async fn run(options: AutoCompaction, store: Store) {
    let mut plan = Plan::new(&options, store.view().revision);
    let compactions = &store.metrics().compactions;
    loop {
        tokio::time::sleep(options.next_tick()).await;
        let view = store.view();
        plan.note(view.revision);
        // As in etcd, only the leader compacts. Followers record revisions too, because they may become the leader.
        let due = if store.leads() { plan.due(view.revision, view.compact_revision) } else { None };
        drop(view);
        let Some(revision) = due else { continue };
        match store.propose(Caller::Server, Command::Compact { revision }).await {
            Ok(_) => {
                plan.done();
                compactions.success.inc();
                tracing::info!(revision, "finished auto compaction");
            }
            Err(ProposeError::Stopped) => return,
            Err(error) => {
                compactions.failure.inc();
                tracing::warn!(revision, %error, "auto compaction failed");
            }
        }
    }
}

struct Plan {
    /// Revisions of the last ticks, the oldest first; at most `window + 1`.
    noted: VecDeque<i64>,
    ticks_to_go: usize,
    window: usize,
    every: usize,
    retain: i64,
}

impl Plan {
    fn new(options: &AutoCompaction, current: i64) -> Self {
        Plan {
            noted: VecDeque::from([current]),
            ticks_to_go: 0,
            window: options.window,
            every: options.every,
            retain: options.retain,
        }
    }

    /// Records a tick, at which the store has the revision `current`.
    fn note(&mut self, current: i64) {
        self.noted.push_back(current);
        self.ticks_to_go = self.ticks_to_go.saturating_sub(1);
        if self.noted.len() > self.window + 1 {
            self.noted.pop_front();
        }
    }

    /// The revision to compact to. `None` if it is not yet time, or if there is nothing to compact.
    fn due(&self, current: i64, compacted: i64) -> Option<i64> {
        if self.noted.len() <= self.window || self.ticks_to_go > 0 {
            return None;
        }
        let target = self.noted[0].min(current - self.retain);
        (target > compacted.max(0)).then_some(target)
    }

    /// Records a successful compaction.
    fn done(&mut self) {
        self.ticks_to_go = self.every;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Plan {
        fn tick(&mut self, current: i64, compacted: i64) -> Option<i64> {
            self.note(current);
            let due = self.due(current, compacted);
            if due.is_some() {
                self.done();
            }
            due
        }
    }

    #[test]
    fn an_interval_compacts_to_the_revision_of_the_tick_before_and_retains_the_newest() {
        let mut plan = Plan::new(&AutoCompaction::interval(Duration::from_secs(1), 0, 10), 100);
        assert_eq!(plan.tick(105, 0), Some(95));
        assert_eq!(plan.tick(300, 95), Some(105));
        assert_eq!(plan.tick(300, 105), Some(290));
        assert_eq!(plan.tick(300, 290), None);
    }

    #[test]
    fn a_period_keeps_history_for_its_whole_time() {
        let options = AutoCompaction::periodic(Duration::from_secs(100));
        assert_eq!(options.tick, Duration::from_secs(10));
        let mut plan = Plan::new(&options, 5);
        let targets: Vec<_> = (1..=20).map(|tick| plan.tick(tick * 10, 0)).collect();
        assert_eq!(targets[..9], [None; 9]);
        assert_eq!(targets[9], Some(5));
        assert_eq!(targets[10..19], [None; 9]);
        assert_eq!(targets[19], Some(100));
    }

    #[test]
    fn a_compaction_that_fails_is_due_again_at_the_next_tick() {
        let mut plan = Plan::new(&AutoCompaction::periodic(Duration::from_secs(100)), 5);
        (1..=10).for_each(|tick| plan.note(tick * 10));
        assert_eq!(plan.due(100, 0), Some(5));
        assert_eq!(plan.tick(110, 0), Some(10));
        assert_eq!(plan.tick(120, 10), None);
    }

    #[test]
    fn a_number_of_revisions_is_kept() {
        let mut plan = Plan::new(&AutoCompaction::revision(1000), 1);
        assert_eq!(plan.tick(900, 0), None);
        assert_eq!(plan.tick(1500, 0), Some(500));
    }
}
