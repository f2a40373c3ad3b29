//! Metrics of a store in a PostgreSQL or MySQL database that several processes share. Statements are counted and timed elsewhere,
//! in the metric `kine_sql_time_seconds` that all backends have.

use super::{counter, histogram, register};
use prometheus::{Histogram, IntCounter, IntGauge, Registry};

/// Histogram buckets for round trips over a network and to a disk: 0.25 ms to 4 s.
const ROUND_TRIP_BUCKETS: (f64, f64, usize) = (0.00025, 2.0, 15);

pub struct Database {
    pub registry: Registry,
    pub append_seconds: Histogram,
    pub batch_rows: Histogram,
    pub lock_seconds: Histogram,
    pub lag_seconds: Histogram,
    pub outrun: IntCounter,
    pub outages: IntCounter,
    pub idle_connections: IntGauge,
}

impl Default for Database {
    fn default() -> Self {
        let registry = Registry::new();
        let time = |name, help| histogram(&registry, name, help, ROUND_TRIP_BUCKETS);
        let idle = IntGauge::new("kine_database_idle_connections", "Idle connections for reads");
        Database {
            append_seconds: time(
                "kine_database_append_seconds",
                "Duration of the database round trip that stores a batch of writes",
            ),
            batch_rows: histogram(
                &registry,
                "kine_database_batch_rows",
                "Number of key changes stored in one database round trip",
                (1.0, 2.0, 13),
            ),
            lock_seconds: time(
                "kine_database_lock_seconds",
                "Time that this process has waited for other processes to finish their writes",
            ),
            lag_seconds: time(
                "kine_database_lag_seconds",
                "Time from noticing the writes of another process until this process serves them",
            ),
            outrun: counter(
                &registry,
                "kine_database_outrun_total",
                "Batches of writes that were evaluated again, because another process wrote first",
            ),
            outages: counter(
                &registry,
                "kine_database_outages_total",
                "Number of times that the database became unreachable",
            ),
            idle_connections: register(&registry, idle.expect("the name is valid")),
            registry,
        }
    }
}
