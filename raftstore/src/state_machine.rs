//! The trait that the owner of the state implements.

use crate::event::Event;
use crate::request::Request;
use crate::snapshot::{SnapshotSink, SnapshotSource};
use crate::socket::Socket;
use std::io;
use std::time::Duration;

/// The replicated state, as the store sees it. The store calls it from its own threads.
pub trait StateMachine: Send + Sync + 'static {
    /// Takes events in the order of the log. It must not block: it puts them into the mailbox of the thread that owns the state.
    /// The store limits how much is on its way, so the mailbox needs no limit of its own.
    fn deliver(&self, events: Vec<Event>);

    /// Takes a request from another member, or from this one when it leads. It must not block.
    fn request(&self, request: Request);

    /// Opens a view of the newest applied state, which doesn't change while the source exists. It may block.
    fn open_snapshot(&self) -> io::Result<Box<dyn SnapshotSource>>;

    /// Begins a new file for a snapshot that the leader sends. It may block.
    fn receive_snapshot(&self) -> io::Result<Box<dyn SnapshotSink>>;

    /// Asked at each heartbeat: false if the state machine has stood still since the last call, although it was woken then. It must not block.
    fn works(&self) -> bool {
        true
    }

    /// Takes a connection to the members' address that doesn't begin as a member's: the caller speaks something else.
    fn stranger(&self, _socket: Socket) {}

    /// Takes a measurement, for metrics. It must not block.
    fn observe(&self, _measured: Measured) {}
}

/// Measurements of the store. Members are named by their ids.
#[derive(Clone, Copy, Debug)]
pub enum Measured {
    /// A batch was written to the log and synced.
    LogWritten {
        bytes: usize,
        write: Duration,
        sync: Duration,
        /// True if it has moved the beginning of the log.
        has_checkpoint: bool,
    },
    Sent {
        to: u64,
        bytes: usize,
    },
    /// A message was dropped, because there was no connection or too many messages waited for it.
    NotSent {
        to: u64,
        is_heartbeat: bool,
    },
    Received {
        from: u64,
        bytes: usize,
    },
    /// A connection from this member has broken, or had something on it that no member sends.
    NotReceived {
        from: u64,
    },
    Connected {
        here: u64,
        from: u64,
    },
    Disconnected {
        here: u64,
        from: u64,
    },
    /// The member has answered a heartbeat.
    RoundTrip {
        to: u64,
        time: Duration,
    },
    /// The number of snapshots on their way to this member has changed.
    SnapshotsToSend {
        to: u64,
        change: i64,
    },
    /// The number of snapshots on their way from this member has changed.
    SnapshotsToReceive {
        from: u64,
        change: i64,
    },
    SnapshotNotReceived {
        from: u64,
    },
    SnapshotSent {
        to: u64,
        time: Duration,
        arrived: bool,
    },
    /// `sync` is the part of the time that made it durable.
    SnapshotReceived {
        from: u64,
        time: Duration,
        sync: Duration,
    },
}
