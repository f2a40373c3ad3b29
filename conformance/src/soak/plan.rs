//! The steps of a round, and their order. A fixed list of steps is shuffled, instead of picking each step at random. So one round
//! has every kind of step.

use super::Config;
use super::random::Random;

#[derive(Clone, Copy, Debug)]
pub enum Step {
    Grow,
    Rewrite,
    HotKeys,
    Transactions,
    DeleteRun,
    DeleteNearlyAll,
    GrantLease,
    RevokeLease,
    ExpireLeases,
    Compact(Distance, Mode),
    CompactInsideRun,
    Defragment,
    WatchHistory,
    Terminate,
    Kill,
    KillWriting(Role),
    LoseImage,
    Outage,
    Restore,
    BadLinks,
    Stalls,
}

/// How far behind the newest revision a compaction is.
#[derive(Clone, Copy, Debug)]
pub enum Distance {
    None,
    Short,
    Any,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Logical,
    /// The reply waits until the rows are removed.
    Physical,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
}

/// Number of `Grow` steps that fill an empty store of any size.
pub const GROWTHS_TO_FULL: usize = 8;
/// Rounds form cycles of this length. The last two rounds of a cycle have no compaction.
const CYCLE_ROUNDS: u64 = 6;

pub fn round(round: u64, config: &Config, random: &mut Random) -> Vec<Step> {
    let mut kinds = vec![
        (Step::Grow, 5),
        (Step::Rewrite, 2),
        (Step::HotKeys, 2),
        (Step::Transactions, 3),
        (Step::DeleteRun, 3),
        (Step::GrantLease, 1),
        (Step::RevokeLease, 1),
        (Step::ExpireLeases, 1),
        (Step::Defragment, 1),
        (Step::WatchHistory, 3),
        (Step::Terminate, 1),
        (Step::Kill, 1),
        (Step::KillWriting(Role::Leader), 1),
        (Step::LoseImage, usize::from(config.storage.has_image())),
        // A restore rebuilds all files. Make restores rare, so that a store's files can age for several rounds.
        (Step::Restore, usize::from(round == 0 || random.one_in(4))),
    ];
    if config.members > 1 {
        kinds.extend([(Step::KillWriting(Role::Follower), 1), (Step::Outage, 1)]);
    }
    let compacts = round % CYCLE_ROUNDS < CYCLE_ROUNDS - 2;
    if compacts {
        kinds.extend([
            (Step::Compact(Distance::None, random.pick(&[Mode::Logical, Mode::Physical])), 1),
            (Step::Compact(Distance::Short, random.pick(&[Mode::Logical, Mode::Physical])), 1),
            (Step::Compact(Distance::Any, Mode::Logical), 1),
            (Step::Compact(Distance::Any, Mode::Physical), 1),
            (Step::CompactInsideRun, 4),
        ]);
    }
    let mut mixed: Vec<Step> = kinds.into_iter().flat_map(|(step, times)| vec![step; times]).collect();
    random.shuffle(&mut mixed);

    let mut steps = vec![Step::Grow; GROWTHS_TO_FULL];
    steps.push(Step::GrantLease);
    steps.extend(mixed);
    if round == 0 || random.one_in(3) {
        // Keep the store nearly empty for only a few steps, because most steps need a full store.
        steps.extend([Step::DeleteNearlyAll, Step::Transactions]);
        if compacts {
            steps.push(Step::Compact(Distance::Short, Mode::Physical));
        }
        steps.push(random.pick(&[Step::Terminate, Step::Kill, Step::Defragment]));
        steps.extend([Step::Grow, Step::Grow]);
    }
    // Skip this step for a raft group: there, suspending a member causes an election, and the new leader gives each
    // lease its full time to live again.
    steps.extend((config.members == 1 && round.is_multiple_of(CYCLE_ROUNDS)).then_some(Step::Stalls));
    steps.extend(
        matches!(config.storage, super::Storage::Postgres | super::Storage::Mysql).then_some(Step::BadLinks),
    );
    steps
}
