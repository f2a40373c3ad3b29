//! Length and size of the experiments, and the units of their figures.

use std::time::Duration;

use crate::goals::Metric;
use crate::load::{Pace, Plan};

pub type Figures = Vec<(Metric, f64)>;

/// Durations and sizes of a run. The sizes that the goals name (1 M keys, 64 clients) are the same in full and quick runs.
#[derive(Debug, Clone, Copy)]
pub struct Effort {
    pub warm_up: Duration,
    pub duration: Duration,
    pub idle: Duration,
    pub keys: u64,
    /// Keys that are updated while their history is compacted.
    pub churned_keys: u64,
}

impl Effort {
    pub const FULL: Self = Self {
        warm_up: Duration::from_secs(2),
        duration: Duration::from_secs(8),
        idle: Duration::from_secs(20),
        keys: 1_000_000,
        churned_keys: 100_000,
    };
    pub const QUICK: Self = Self {
        warm_up: Duration::from_secs(1),
        duration: Duration::from_secs(3),
        idle: Duration::from_secs(5),
        keys: 1_000_000,
        churned_keys: 20_000,
    };

    pub fn closed(&self) -> Plan {
        Plan { pace: Pace::Closed, warm_up: self.warm_up, duration: self.duration }
    }

    /// Returns a short measuring plan. It is for slow experiments whose results vary little, which would otherwise dominate a run.
    pub fn brief(&self) -> Plan {
        Plan { pace: Pace::Closed, warm_up: self.warm_up / 4, duration: self.duration / 4 }
    }
}

pub const CLIENTS: u64 = 64;
pub const CREATE_BYTES: usize = 1024;
/// Pause in which a server finishes the work that follows its start (Go's first garbage collections, a first checkpoint).
pub const SETTLE: Duration = Duration::from_secs(2);

pub fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

pub fn us(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e6
}

/// Converts to megabytes of 1,000,000 bytes, the unit of the project's goals.
pub fn mb(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}
