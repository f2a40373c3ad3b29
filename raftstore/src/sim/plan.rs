//! The plan of a simulator run: its seed, its members, and the kinds of faults that it injects.

use super::random::{Random, mix};
use std::collections::BTreeSet;
use std::fmt;

/// Kinds of faults. Each seed uses some of them, and `shrink` removes them one by one from a failed run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trouble {
    Crash,
    PowerFailure,
    Partition,
    OneWayPartition,
    Loss,
    Duplicates,
    Delay,
    Pause,
    SlowDisk,
    SlowState,
    ClockSkew,
    Members,
    Transfer,
    Damage,
    FullDisk,
    /// Much time passes at once.
    ClockJump,
    /// The members are far apart.
    Distance,
    /// Every disk needs 50 ms for a sync.
    SlowSyncs,
    /// A disk completes no write for a long time.
    HangingDisk,
    /// A state machine hangs for a long time.
    HangingState,
    /// The links from a member pass only small messages.
    SmallMessages,
    /// A disk is rolled back to an older copy. Raft survives that only while nothing else goes wrong, see [`Plan::half_dead`].
    OlderCopy,
    /// The first founder has different data from the other founders, or no data.
    OtherFounder,
}

impl Trouble {
    /// The kinds of faults that can be combined in one run.
    pub const ALL: [Trouble; 22] = [
        Trouble::Crash,
        Trouble::PowerFailure,
        Trouble::Partition,
        Trouble::OneWayPartition,
        Trouble::Loss,
        Trouble::Duplicates,
        Trouble::Delay,
        Trouble::Pause,
        Trouble::SlowDisk,
        Trouble::SlowState,
        Trouble::ClockSkew,
        Trouble::Members,
        Trouble::Transfer,
        Trouble::Damage,
        Trouble::FullDisk,
        Trouble::ClockJump,
        Trouble::Distance,
        Trouble::SlowSyncs,
        Trouble::HangingDisk,
        Trouble::HangingState,
        Trouble::SmallMessages,
        Trouble::OtherFounder,
    ];

    /// True if this fault lasts for the whole run. Such faults are chosen more rarely, because they leave time for only a few writes.
    pub(super) fn lasts(self) -> bool {
        matches!(self, Trouble::Distance | Trouble::SlowSyncs | Trouble::OtherFounder)
    }
}

#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub trouble: BTreeSet<Trouble>,
    pub founders: u64,
    /// Virtual time during which faults are injected. It is followed by a period without faults, of at most the same length.
    pub seconds: u64,
    /// If true, only one member has a fault at a time. So a majority is always healthy, and writes must continue.
    pub is_one_at_a_time: bool,
}

impl Plan {
    pub fn new(seed: u64) -> Plan {
        let mut random = Random::new(mix(seed));
        let mut happens = |trouble: &Trouble| random.percent(if trouble.lasts() { 15 } else { 45 });
        let trouble = Trouble::ALL.into_iter().filter(&mut happens).collect();
        Plan {
            seed,
            trouble,
            founders: [1, 3, 3, 3, 5][random.below(5) as usize],
            seconds: 20,
            is_one_at_a_time: false,
        }
    }

    /// A plan with five founding members and every temporary kind of fault.
    pub fn harsh(seed: u64) -> Plan {
        let plan = Plan::new(seed);
        let happens = |trouble: &Trouble| !trouble.lasts() || plan.trouble.contains(trouble);
        Plan { trouble: Trouble::ALL.into_iter().filter(happens).collect(), founders: 5, ..plan }
    }

    /// A plan in which the members stall one after the other, usually the leader. A stalled member answers, but makes no progress.
    pub fn half_dead(seed: u64) -> Plan {
        let trouble =
            [Trouble::HangingDisk, Trouble::HangingState, Trouble::SmallMessages, Trouble::OlderCopy];
        Plan {
            seed,
            trouble: trouble.into(),
            founders: 3 + 2 * (seed % 2),
            seconds: 40,
            is_one_at_a_time: true,
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "seed {}, {} members, {} s, {:?}", self.seed, self.founders, self.seconds, self.trouble)
    }
}
