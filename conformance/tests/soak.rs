//! Runs one round of the soak test on every storage, with enough keys for an index of three levels. `cargo xtask soak` runs the
//! test at full size. To reproduce a failure, give that command the flags from the failure's message.

use conformance::soak::{self, Config, Count, Length, Storage};

/// A full branch of the index has 24 leaves of 64 keys.
const BRANCH_KEYS: usize = 24 * 64;
const KEYS: usize = 5000;
const BYTES: u64 = 4_000_000;

/// The counts that must be above zero after every run.
const ALWAYS: [Count; 31] = [
    Count::Creates,
    Count::Updates,
    Count::EmptyValues,
    Count::LargestValues,
    Count::HotWrites,
    Count::GuardsHeld,
    Count::GuardsFailed,
    Count::DeletionsOfNearlyAll,
    Count::KeysRevoked,
    Count::KeysExpired,
    Count::LogicalCompactions,
    Count::PhysicalCompactions,
    Count::Defragmentations,
    Count::Terminations,
    Count::Kills,
    Count::UnansweredWrites,
    Count::Restores,
    Count::Gets,
    Count::Pages,
    Count::KeysOnlyPages,
    Count::CountsOnly,
    Count::KeysCompared,
    Count::ReadsAtOldRevisions,
    Count::CompactedReads,
    Count::LeasesCompared,
    Count::FullComparisons,
    Count::Events,
    Count::EventsWithPrevKv,
    Count::WatchesOfHistory,
    Count::CompactedWatches,
    Count::Rounds,
];

async fn check(storage: Storage, members: usize, seed: u64, also: &[Count]) {
    let length = Length::Rounds(1);
    let config = Config { storage, members, seed, keys: KEYS, bytes: BYTES, length, verbose: false };
    let counts = soak::run(&config).await.unwrap_or_else(|error| panic!("{error:#}"));
    for count in ALWAYS.iter().chain(also) {
        assert!(counts.of(*count) > 0, "seed {seed} has no {count:?}:\n{counts}");
    }
    assert!(counts.of(Count::KeysMax) >= KEYS, "seed {seed} never fills the store:\n{counts}");
    for count in [Count::HistoryMax, Count::DeletedRunMax] {
        assert!(counts.of(count) > BRANCH_KEYS, "{count:?} of seed {seed} fits into one branch:\n{counts}");
    }
}

#[tokio::test]
async fn sqlite_answers_as_the_model() {
    check(Storage::Sqlite, 1, 1, &[Count::StartsWithoutImage]).await;
}

#[tokio::test]
async fn raft_answers_as_the_model() {
    check(Storage::Raft, 1, 2, &[Count::StartsWithoutImage]).await;
}

#[tokio::test]
async fn a_group_of_three_answers_as_the_model() {
    let also =
        [Count::StartsWithoutImage, Count::LeaderKills, Count::FollowerKills, Count::SnapshotsInstalled];
    check(Storage::Raft, 3, 3, &also).await;
}

#[tokio::test]
async fn postgres_answers_as_the_model() {
    check(Storage::Postgres, 1, 4, &[]).await;
}

#[tokio::test]
async fn mysql_answers_as_the_model() {
    check(Storage::Mysql, 1, 5, &[]).await;
}

#[tokio::test]
async fn the_model_answers_as_etcd() {
    check(Storage::Etcd, 1, 6, &[]).await;
}
