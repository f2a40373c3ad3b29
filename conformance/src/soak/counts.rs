//! Counts of what happened in a soak test. They summarize a run, and prove that it reached the cases that it should test.

use std::collections::BTreeMap;
use std::fmt;

/// A count whose name ends in `Max` is the largest number seen. All other counts are sums.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Count {
    Rounds,
    KeysMax,
    BytesMax,
    /// Changes since the last compaction.
    HistoryMax,
    Writes,
    Creates,
    Updates,
    EmptyValues,
    LargestValues,
    HotWrites,
    GuardsHeld,
    GuardsFailed,
    DeletedRunMax,
    DeletionsOfNearlyAll,
    KeysRevoked,
    KeysExpired,
    LogicalCompactions,
    PhysicalCompactions,
    Defragmentations,
    Terminations,
    Kills,
    LeaderKills,
    FollowerKills,
    /// Writes that got no reply because a server was killed.
    UnansweredWrites,
    /// Writes without a reply that turned out to be stored. The next variant counts those that turned out not to be stored.
    UnknownWritesStored,
    UnknownWritesDropped,
    UnavailableReplies,
    StartsWithoutImage,
    /// Restarts after which a member had to receive the leader's snapshot.
    SnapshotsInstalled,
    Restores,
    Gets,
    Pages,
    KeysOnlyPages,
    CountsOnly,
    KeysCompared,
    ReadsAtOldRevisions,
    CompactedReads,
    LeasesCompared,
    FullComparisons,
    Events,
    EventsWithPrevKv,
    WatchesOfHistory,
    CompactedWatches,
}

#[derive(Clone, Debug, Default)]
pub struct Counts(BTreeMap<Count, usize>);

impl Counts {
    pub fn of(&self, count: Count) -> usize {
        self.0.get(&count).copied().unwrap_or(0)
    }

    pub(super) fn add(&mut self, count: Count, number: usize) {
        *self.0.entry(count).or_default() += number;
    }

    pub(super) fn raise(&mut self, count: Count, number: usize) {
        self.0.insert(count, self.of(count).max(number));
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(count, number)| writeln!(out, "{number:>14}  {count:?}"))
    }
}
