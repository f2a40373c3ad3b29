//! Events that the store sends to the state machine, in the order of the log.
//!
//! The state machine reads them from one mailbox. Because every event is in its place, the state machine needs no index
//! arithmetic: when it reads [`Event::Readable`], it has applied everything that the read must see, and when it reads
//! [`Role::Leader`], it has applied every entry of earlier leaders.

use crate::membership::Membership;
use crate::snapshot::SnapshotSink;
use bytes::Bytes;
use std::sync::Arc;

/// Names one append. Tickets of one leadership grow by one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// Names a request for a linearizable read. Tickets grow.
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
    /// A snapshot has replaced the log before the outcome of the append was known. The installed state tells whether it is in.
    Unresolved(Ticket),
    Role(Role),
    /// The members changed with the entry at this index.
    Membership {
        index: u64,
        membership: Arc<Membership>,
    },
    /// This member has been removed from the cluster. It can't take part any more, not even after a restart.
    Removed,
    /// Every read request up to this ticket may be answered from the state as it is now. A state that has the entry at the index may
    /// answer them at once, ahead of the events that wait.
    Readable {
        ticket: ReadTicket,
        index: u64,
    },
    /// The state is to be replaced by a received snapshot. The state machine installs it in one step, reports
    /// [`crate::Handle::installed`], and goes on with the next event.
    Install(Install),
}

pub enum CommittedEntry {
    /// The entry was appended here, and the state machine still has its bytes.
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
    /// No leader is known, or this member is becoming or ceasing to be one.
    NoLeader {
        term: u64,
    },
}

/// Permission to append. It ends without notice when another member becomes leader; appends that come later are reported as
/// lost, and so are all appends after the first lost one, because the state machine evaluated them on top of it.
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
