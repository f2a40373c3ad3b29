//! Events that the store sends to the state machine, in the order of the log.
//!
//! The state machine reads them from one mailbox. Because the events are in order, the state machine need not compare indexes:
//! when it reads [`Event::Readable`], it has applied everything that the read must see, and when it reads [`Role::Leader`],
//! it has applied every entry of earlier leaders.

use crate::membership::Membership;
use crate::snapshot::SnapshotSink;
use bytes::Bytes;
use std::sync::Arc;

/// Identifies one append. The tickets are consecutive for as long as this member remains the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// Identifies a request for a linearizable read. A later request has a higher ticket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadTicket(pub u64);

pub enum Event {
    /// An entry is durable on a quorum and final.
    Committed {
        index: u64,
        term: u64,
        entry: CommittedEntry,
    },
    /// The append is certainly not in the log and never will be. Its commands may be evaluated again.
    Lost(Ticket),
    /// A snapshot replaced the log before the outcome of the append was known. Only the installed state shows the outcome.
    Unresolved(Ticket),
    Role(Role),
    /// The members changed with the entry at this index.
    Membership {
        index: u64,
        membership: Arc<Membership>,
    },
    /// This member has been removed from the cluster. It can't take part any more, not even after a restart.
    Removed,
    /// Every read up to `ticket` may be answered from the current state. If the state already has the entry at `index`, the reads
    /// may be answered at once, before the earlier events in the mailbox are handled.
    Readable {
        ticket: ReadTicket,
        index: u64,
    },
    /// The state machine must replace its state with a received snapshot. It installs the snapshot in one step, calls
    /// [`crate::Handle::installed`], and continues with the next event.
    Install(Install),
}

pub enum CommittedEntry {
    /// The entry was appended by this member, and the state machine still has the entry's bytes.
    Own(Ticket),
    Other(Bytes),
}

/// Role of this member in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// This member leads, and it has applied every entry of earlier leaders. It may append until the next role event.
    Leader(Leadership),
    Follower {
        leader: u64,
        term: u64,
    },
    /// No leader is known, or this member is in the middle of gaining or giving up the leadership.
    NoLeader {
        term: u64,
    },
}

/// Permission to append, which ends without notice when another member becomes leader. Later appends are reported as lost.
/// Once an append is lost, all later appends are lost too, because the state machine evaluated them on top of the lost append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    pub(crate) number: u64,
}

pub struct Install {
    pub index: u64,
    pub term: u64,
    pub membership: Arc<Membership>,
    /// The received file, complete, verified and synced.
    pub snapshot: Box<dyn SnapshotSink>,
}
