//! The trait through which the raft store calls the state machine, which owns the replicated state.

use crate::event::Event;
use crate::request::Request;
use crate::snapshot::{SnapshotSink, SnapshotSource};
use crate::socket::Socket;
use std::io;
use std::time::Duration;

/// The replicated state, as the store sees it. The store calls it from its own threads.
pub trait StateMachine: Send + Sync + 'static {
    /// Receives events in the order of the log. It must not block, and should put them into the mailbox of the thread that owns
    /// the state. The store limits the size of unapplied events, so the mailbox needs no limit of its own.
    fn deliver(&self, events: Vec<Event>);

    /// Receives a request from another member, or from this member when it leads. It must not block.
    fn request(&self, request: Request);

    /// Opens a view of the newest applied state, which doesn't change while the source exists. It may block.
    fn open_snapshot(&self) -> io::Result<Box<dyn SnapshotSource>>;

    /// Begins a new file for a snapshot that the leader sends. It may block.
    fn receive_snapshot(&self) -> io::Result<Box<dyn SnapshotSink>>;

    /// Called at each heartbeat to detect a hanging state machine. Returns false if the previous call woke the state machine,
    /// but the state machine has made no progress since then. It must not block.
    fn works(&self) -> bool {
        true
    }

    /// Receives a connection to the peer address if its caller does not speak the members' protocol.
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
        /// True if the batch moved the beginning of the log.
        has_checkpoint: bool,
    },
    Sent {
        to: u64,
        bytes: usize,
    },
    /// A message was dropped, because there was no connection or too many messages were queued on the connection.
    NotSent {
        to: u64,
        is_heartbeat: bool,
    },
    Received {
        from: u64,
        bytes: usize,
    },
    /// A connection from member `from` has broken, or carried invalid data.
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
    /// The number of snapshots being sent to member `to` has changed.
    SnapshotsToSend {
        to: u64,
        change: i64,
    },
    /// The number of snapshots being received from member `from` has changed.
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
    /// A snapshot was received. `sync` is the part of `time` that was spent making it durable.
    SnapshotReceived {
        from: u64,
        time: Duration,
        sync: Duration,
    },
}
