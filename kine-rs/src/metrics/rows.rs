//! Metrics of the accesses to a backend, and the log of slow accesses. `store::measured` reports the accesses.

pub use crate::compat::metrics_rows::*;

use super::{DISK_BUCKETS, counter, counters, histogram, histogram_opts, register};
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, Registry};
use std::time::{Duration, Instant, SystemTime};

/// Durations at which an access is logged as slow, at the levels info and warn. `None` turns a threshold off.
#[derive(Clone, Copy, Debug)]
pub struct SlowAccess {
    pub info: Option<Duration>,
    pub warn: Option<Duration>,
}

impl Default for SlowAccess {
    /// kine's thresholds.
    fn default() -> Self {
        SlowAccess { info: Some(Duration::from_secs(1)), warn: Some(Duration::from_secs(5)) }
    }
}

pub struct Rows {
    pub(crate) commit_seconds: Histogram,
    pub(crate) fsync_seconds: Histogram,
    pub(crate) defragment_seconds: Histogram,
    pub(crate) defragments: IntGauge,
    pub(crate) compaction_pause_ms: Histogram,
    pub(crate) reads: IntGauge,
    pub(crate) put_bytes: IntGauge,
    pub(crate) compacted_rows: IntCounter,
    pub(crate) last_compaction: IntGauge,
    pub(crate) commit: Access,
    pub(crate) load: Access,
    pub(crate) scan: Access,
    pub(crate) release: Access,
    pub(crate) defragment: Access,
}

/// The metrics for one kind of access, under kine's metric names.
pub(crate) struct Access {
    name: &'static str,
    succeeded: IntCounter,
    seconds: Histogram,
    totals: IntCounterVec,
    times: HistogramVec,
}

impl Rows {
    pub(super) fn new(registry: &Registry) -> Self {
        let labels = ["error_code", "name"];
        let totals = counters(registry, "kine_sql_total", "Accesses to the database", &labels);
        let times =
            histogram_opts("kine_sql_time_seconds", "Duration of accesses to the database", DISK_BUCKETS);
        let times = register(registry, HistogramVec::new(times, &labels).expect("the names are valid"));
        let access = |name| Access {
            name,
            succeeded: totals.with_label_values(&["", name]),
            seconds: times.with_label_values(&["", name]),
            totals: totals.clone(),
            times: times.clone(),
        };
        let gauge = |name, help| register(registry, IntGauge::new(name, help).expect("the name is valid"));
        Rows {
            commit_seconds: histogram(
                registry,
                "etcd_disk_backend_commit_duration_seconds",
                "Time to make a batch of commands durable",
                DISK_BUCKETS,
            ),
            // etcd syncs its log and its database separately. Here one commit does both, so dashboards can use either metric.
            fsync_seconds: histogram(
                registry,
                "etcd_disk_wal_fsync_duration_seconds",
                "Time to make a batch of commands durable",
                DISK_BUCKETS,
            ),
            defragments: gauge("etcd_disk_defrag_inflight", "Whether unused space is being freed"),
            compaction_pause_ms: histogram(
                registry,
                "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
                "Duration of a commit that drops compacted rows",
                (1.0, 2.0, 13),
            ),
            reads: gauge("etcd_mvcc_db_open_read_transactions", "Database reads in progress"),
            defragment_seconds: histogram(
                registry,
                "etcd_disk_backend_defrag_duration_seconds",
                "Time to free unused space",
                (0.1, 2.0, 13),
            ),
            put_bytes: gauge(
                "etcd_debugging_mvcc_total_put_size_in_bytes",
                "Bytes of keys and values put since the start",
            ),
            compacted_rows: counter(
                registry,
                "etcd_debugging_mvcc_db_compaction_keys_total",
                "Rows dropped by compaction",
            ),
            last_compaction: gauge(
                "etcd_debugging_mvcc_db_compaction_last",
                "When compaction last dropped rows, in seconds since 1970",
            ),
            commit: access("commit"),
            load: access("load"),
            scan: access("scan"),
            release: access("release_space"),
            defragment: access("defragment"),
        }
    }
}

impl Access {
    /// Runs and times an access. An error is counted with the label that `code` returns for it.
    pub(crate) fn run<T, E>(
        &self,
        slow: &SlowAccess,
        code: fn(&E) -> &'static str,
        access: impl FnOnce() -> Result<T, E>,
    ) -> (Result<T, E>, Duration) {
        let started = Instant::now();
        let result = access();
        let took = started.elapsed();
        self.count(slow, code, &result, took);
        (result, took)
    }

    pub(crate) fn count<T, E>(
        &self,
        slow: &SlowAccess,
        code: fn(&E) -> &'static str,
        result: &Result<T, E>,
        took: Duration,
    ) {
        match result {
            Ok(_) => {
                self.succeeded.inc();
                self.seconds.observe(took.as_secs_f64());
            }
            Err(error) => {
                let labels = [code(error), self.name];
                self.totals.with_label_values(&labels).inc();
                self.times.with_label_values(&labels).observe(took.as_secs_f64());
            }
        }
        // The message is the same as kine's, because people search their logs for it.
        let over = |limit: Option<Duration>| limit.is_some_and(|limit| took >= limit);
        if over(slow.info) {
            let (name, started) = (self.name, crate::os::timestamp::time((SystemTime::now() - took).into()));
            if over(slow.warn) {
                tracing::warn!(name, duration = ?took, started, "Slow SQL: {name}");
            } else {
                tracing::info!(name, duration = ?took, started, "Slow SQL: {name}");
            }
        }
    }
}
