//! Messages to the hub, and the types in them.

use super::create::Create;
use super::event::WatchRefusal;
use super::queue::Queue;
use crate::backend::interface::Changeset;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::oneshot;

pub(super) enum HubMessage {
    Publish {
        revision: i64,
        changesets: Vec<Arc<Changeset>>,
    },
    /// The store was replaced by a newer store. The changes between the two are available only from the new store's history.
    SkipTo {
        revision: i64,
    },
    Open {
        stream: u64,
        queue: Arc<Queue>,
    },
    /// Wakes the hub after a stream has ended, see `Closed`.
    Wake,
    Create {
        stream: u64,
        create: Create,
    },
    /// A watch that was refused before it reached the hub; answered here to keep the order.
    Refuse {
        stream: u64,
        refusal: WatchRefusal,
    },
    Cancel {
        stream: u64,
        watch_id: i64,
    },
    Progress {
        stream: u64,
    },
    CaughtUp {
        stream: u64,
        caught_up: Vec<CaughtUp>,
    },
    /// Asks for `HubCounts`. They are computed on request, so that delivering events updates no counters.
    Count {
        reply: oneshot::Sender<HubCounts>,
    },
    /// Sends the current revision to every watcher that wants progress notifications.
    NotifyAll,
    EndStreams,
    Stop,
}

/// Result of a catch-up for one watcher.
pub(super) struct CaughtUp {
    pub watcher: usize,
    pub cancelled: Arc<AtomicBool>,
    pub outcome: Outcome,
}

pub(super) enum Outcome {
    /// All events before the revision `next` were queued.
    Upto {
        next: i64,
    },
    Compacted {
        compact_revision: i64,
    },
}

/// Numbers of streams, watchers and events at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HubCounts {
    pub streams: usize,
    pub watchers: usize,
    /// Watchers that are behind.
    pub slow: usize,
    /// Events that wait for their clients.
    pub pending_events: usize,
}
