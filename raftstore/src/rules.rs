//! Rules that tests can break on purpose, to show that the simulator detects each violation.
//!
//! In a build without the simulator [`broken`] is a constant and costs nothing.

/// A rule of the store. Breaking any of them loses data, repeats it, shows old data as new, or stops the cluster for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(any(test, feature = "simulator")), allow(dead_code))]
pub enum Rule {
    /// A vote is synced before it is sent.
    SyncVotes,
    /// Entries are synced before they are acknowledged to the leader.
    SyncEntries,
    /// The commit index is written after the entries that it covers.
    CommitAfterEntries,
    /// A member acknowledges entries only after they are written.
    AnswerAfterWriting,
    /// A restarted member remembers whom it voted for.
    RememberVote,
    /// A member that may have lost its newest vote asks all others for their terms.
    AskForTerms,
    /// A member that has lost entries which it had acknowledged doesn't vote until it has them again.
    VoteWithCompleteLog,
    /// An election attempt leaves the previous attempt enough time to finish.
    LeaveTimeForElections,
    /// The vote is written again before the file that holds it is released.
    CarryVoteOver,
    /// A write is acknowledged after a quorum has it.
    AcknowledgeAfterCommit,
    /// A linearizable read asks the quorum.
    AskBeforeReading,
    /// A read waits until everything that the quorum knew is applied.
    ApplyBeforeReading,
    /// Each read index request has a unique context.
    FreshReadContexts,
    /// The answer to a read index request counts even if a later request has been sent.
    AcceptLateAnswers,
    /// After a restart, delivery continues after the last applied entry.
    ApplyOnce,
    /// Membership changes in the log still apply after a restart.
    RememberMembers,
    /// A member answers the members that were added while it was offline.
    AnswerNewMembers,
    /// A learner doesn't count for the quorum.
    LearnersDoNotVote,
    /// An append may be evaluated only on a state that includes all earlier entries.
    AppendUnderOwnLeadership,
    /// An append is lost only when another entry has taken its place.
    LostMeansLost,
    /// The log is purged only up to the last entry that the state machine has synced.
    PurgeBelowDurable,
    /// Files are removed after the log's new start is on disk.
    SyncStartBeforeRelease,
    /// A new file's name is synced before the file is relied on.
    SyncNames,
    /// The records of a torn batch never reappear after new records have been written.
    CheckChain,
    /// The log is reset after a snapshot.
    ResetAfterSnapshot,
    /// A snapshot carries the membership in force at its index.
    SnapshotMembership,
    /// An interrupted installation of a snapshot is completed after a restart.
    CompleteInstallation,
    /// A state counts as complete if it lacks only membership changes and the empty first entries of new leaders.
    KnowNeededState,
    /// A leader that makes no progress steps down in favour of members that can make progress.
    YieldWhenStalled,
    /// A heartbeat commits only entries that are known to match the leader's log.
    CommitCheckedEntries,
    /// Members ignore messages from members with another history.
    KeepHistoriesApart,
}

#[cfg(any(test, feature = "simulator"))]
impl Rule {
    pub const ALL: [Rule; 31] = [
        Rule::SyncVotes,
        Rule::SyncEntries,
        Rule::CommitAfterEntries,
        Rule::AnswerAfterWriting,
        Rule::RememberVote,
        Rule::AskForTerms,
        Rule::VoteWithCompleteLog,
        Rule::LeaveTimeForElections,
        Rule::CarryVoteOver,
        Rule::AcknowledgeAfterCommit,
        Rule::AskBeforeReading,
        Rule::ApplyBeforeReading,
        Rule::FreshReadContexts,
        Rule::AcceptLateAnswers,
        Rule::ApplyOnce,
        Rule::RememberMembers,
        Rule::AnswerNewMembers,
        Rule::LearnersDoNotVote,
        Rule::AppendUnderOwnLeadership,
        Rule::LostMeansLost,
        Rule::PurgeBelowDurable,
        Rule::SyncStartBeforeRelease,
        Rule::SyncNames,
        Rule::CheckChain,
        Rule::ResetAfterSnapshot,
        Rule::SnapshotMembership,
        Rule::CompleteInstallation,
        Rule::KnowNeededState,
        Rule::YieldWhenStalled,
        Rule::CommitCheckedEntries,
        Rule::KeepHistoriesApart,
    ];
}

#[cfg(not(any(test, feature = "simulator")))]
pub const fn broken(_: Rule) -> bool {
    false
}

#[cfg(any(test, feature = "simulator"))]
pub use switch::{break_rule, broken};

#[cfg(any(test, feature = "simulator"))]
mod switch {
    use super::Rule;
    use std::cell::Cell;

    thread_local! {
        static BROKEN: Cell<Option<Rule>> = const { Cell::new(None) };
    }

    pub fn broken(rule: Rule) -> bool {
        BROKEN.get() == Some(rule)
    }

    /// Breaks this rule, and no other, in everything that this thread does from now on.
    pub fn break_rule(rule: Option<Rule>) {
        BROKEN.set(rule);
    }
}
