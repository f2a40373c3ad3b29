//! The hub: owner of every watch registration, and the fan-out.
//!
//! Invariants: a watcher that is live has, in its stream's queue or on the wire, every event up to the hub's revision; the
//! hub's revision only grows; answers to a stream's requests are queued in the order of the requests.
//!
//! The hub never waits, neither for a client nor for the disk, because the driver waits for the hub. A watcher whose queue is
//! full, or whose previous value is not in memory, falls behind: `catch_up` feeds it on other threads until it is live again.

mod check;
mod missed;

use super::budget::WatchBudget;
use super::create::Create;
use super::event::{Events, Item, WatchRefusal};
use super::handle::{Closed, HubHandle};
use super::history::History;
use super::index::{Index, Watched};
use super::message::{HubCounts, HubMessage};
use super::queue::Queue;
use super::recent::{Entry, RecentChanges};
use crate::apply::Identity;
use crate::backend::interface::{Changeset, KeyChange, RowReader};
use crate::backend::pin::Pins;
use crate::invariant::enforce_in_tests;
use crate::mvcc::State;
use crate::store::budget::has_place;
use crate::store::cache::ValueCache;
use arc_swap::ArcSwap;
use proto::etcdserverpb::WatchResponse;
use proto::mvccpb::KeyValue;
use slab::Slab;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Most messages that may wait for the hub. When the mailbox is full, the driver or the client waits.
const MAILBOX_MAX: usize = 4096;
/// Limit on the watchers of all streams together. Each watcher takes a few hundred bytes. The last quarter of the limit is
/// reserved for streams with few watchers.
const WATCHERS_MAX: usize = 1 << 20;
/// Limit on distinct watched ranges that are neither a key nor a prefix. The last quarter of the limit is reserved for streams
/// with few such ranges.
const IRREGULAR_RANGES_MAX: usize = 8 << 10;
/// The events of one revision may take this fraction (one quarter) of the free memory of watches.
const REVISION_PART: usize = 4;
/// The events of one revision may always take this many bytes, however little memory is free.
const REVISION_BYTES_MIN: usize = 256 << 10;

pub struct Hub {
    mailbox: mpsc::Receiver<HubMessage>,
    closed: Closed,
    core: Core,
}

type Map<K, V> = HashMap<K, V, foldhash::fast::RandomState>;

struct Core {
    identity: Identity,
    published: Arc<ArcSwap<State>>,
    cache: Arc<ValueCache>,
    reader: Arc<dyn RowReader>,
    to_self: mpsc::Sender<HubMessage>,
    progress_interval: Duration,
    revision: i64,
    streams: Map<u64, Registered>,
    watchers: Slab<Watcher>,
    index: Index,
    recent: RecentChanges,
    /// The cache of history blocks. The streams that catch up share it, and it is dropped when the last of them is done.
    history: Weak<History>,
    jobs: JoinSet<()>,
    progress_watchers: usize,
    /// Streams that have requested a progress notification. Each entry has the newest readable revision at the time of the request.
    asked: VecDeque<(i64, u64)>,
    memory: WatchBudget,
    pins: Pins,
}

struct Registered {
    queue: Arc<Queue>,
    watchers: Map<i64, usize>,
    next_id: i64,
    /// Number of the stream's watchers that are behind.
    behind_count: usize,
    /// Watchers that are behind and not in a running catch-up.
    behind: BTreeSet<usize>,
    /// Number of the stream's watchers whose range is irregular, i.e. neither a key nor a prefix.
    irregular: usize,
    /// The highest start revision of any watcher that was created on this stream.
    latest_start: i64,
    catching_up: bool,
    progress_wanted: bool,
}

struct Watcher {
    stream: u64,
    watch_id: i64,
    create: Create,
    /// The first revision that the watcher has not received yet.
    next: i64,
    standing: Standing,
    cancelled: Arc<AtomicBool>,
    /// True if the watcher has got an event since the last progress tick.
    busy: bool,
}

/// The events can't be built now: a previous value must be read from the disk, or they are too large to build at once.
struct NotInMemory;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Live,
    Behind,
    /// The watcher's next revision was compacted, and the client was notified. The watch id stays in use until the client
    /// cancels the watch.
    Compacted,
}

impl Hub {
    pub fn new(
        identity: Identity,
        published: Arc<ArcSwap<State>>,
        cache: Arc<ValueCache>,
        reader: Arc<dyn RowReader>,
        progress_interval: Duration,
        memory: WatchBudget,
    ) -> (Hub, HubHandle) {
        let (to_self, mailbox) = mpsc::channel(MAILBOX_MAX);
        let closed = Closed::default();
        let handle = HubHandle::new(to_self.clone(), closed.clone(), memory.clone());
        let revision = published.load().revision;
        let core = Core {
            identity,
            published,
            cache,
            reader,
            to_self,
            progress_interval,
            revision,
            streams: Map::default(),
            watchers: Slab::new(),
            index: Index::default(),
            recent: RecentChanges::default(),
            history: Weak::new(),
            jobs: JoinSet::new(),
            progress_watchers: 0,
            asked: VecDeque::new(),
            memory,
            pins: Pins::default(),
        };
        (Hub { mailbox, closed, core }, handle)
    }

    /// Lets watchers pin a large revision, so that compaction does not remove its rows while they read them.
    pub(crate) fn pinning(mut self, pins: Pins) -> Hub {
        self.core.pins = pins;
        self
    }

    /// Runs on the calling thread until stopped.
    pub fn run(self) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .max_blocking_threads(2)
            .thread_name("kine-catch-up")
            .build()
            .expect("a runtime can be built while the process starts");
        runtime.block_on(self.serve());
    }

    async fn serve(mut self) {
        let core = &mut self.core;
        let mut tick = tokio::time::Instant::now() + core.progress_interval;
        loop {
            let message = if core.progress_watchers > 0 {
                tokio::select! {
                    message = self.mailbox.recv() => message,
                    () = tokio::time::sleep_until(tick) => {
                        core.tick();
                        tick = tokio::time::Instant::now() + core.progress_interval;
                        continue;
                    }
                }
            } else {
                self.mailbox.recv().await
            };
            while let Some(finished) = core.jobs.try_join_next() {
                finished.expect("a catch-up does not panic");
            }
            self.closed.take().into_iter().for_each(|stream| core.close(stream));
            match message {
                Some(HubMessage::Stop) | None => break,
                Some(message) => {
                    let idle_before = core.progress_watchers == 0;
                    core.handle(message);
                    enforce_in_tests(|| core.check());
                    if idle_before && core.progress_watchers > 0 {
                        tick = tokio::time::Instant::now() + core.progress_interval;
                    }
                }
            }
        }
        for stream in core.streams.values() {
            stream.queue.close();
        }
        core.jobs.shutdown().await;
    }
}

impl Core {
    fn count(&self) -> HubCounts {
        HubCounts {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            slow: self.watchers.iter().filter(|(_, watcher)| watcher.standing == Standing::Behind).count(),
            pending_events: self.streams.values().map(|stream| stream.queue.event_count()).sum(),
        }
    }

    fn handle(&mut self, message: HubMessage) {
        match message {
            HubMessage::Publish { revision, changesets } => self.publish(revision, changesets),
            HubMessage::SkipTo { revision } => self.skip_to(revision),
            // The stream may have ended before this message arrived.
            HubMessage::Open { queue, .. } if queue.is_closed() => {}
            HubMessage::Open { stream, queue } => drop(self.streams.insert(stream, Registered::new(queue))),
            HubMessage::Wake => {}
            HubMessage::Create { stream, create } => self.create(stream, create),
            HubMessage::Refuse { stream, refusal } => self.refuse(stream, refusal),
            HubMessage::Cancel { stream, watch_id } => self.cancel(stream, watch_id),
            HubMessage::Progress { stream } => {
                self.asked.push_back((self.readable(), stream));
                self.take_asked();
            }
            HubMessage::CaughtUp { stream, caught_up } => self.caught_up(stream, caught_up),
            // The receiver may have been dropped.
            HubMessage::Count { reply } => drop(reply.send(self.count())),
            // Tick twice, because the first tick skips watchers that have had events.
            HubMessage::NotifyAll => (0..2).for_each(|_| self.tick()),
            HubMessage::EndStreams => self.streams.values().for_each(|stream| stream.queue.close()),
            HubMessage::Stop => {}
        }
    }

    fn publish(&mut self, revision: i64, changesets: Vec<Arc<Changeset>>) {
        for changeset in changesets {
            // Use a temporary entry, so that only the queues keep the encoded events. The events are twice as large as the changes.
            self.deliver(&mut Entry::new(changeset.clone()));
            self.recent.push(changeset);
        }
        self.revision = revision;
        self.take_asked();
        let compact_revision = self.published.load().compact_revision;
        while let Some(outdated) = self.recent.pop_outdated(compact_revision) {
            outdated.replaced().for_each(|location| self.cache.remove(location));
        }
    }

    /// The newest revision that clients can read. Its changes may reach the hub a moment later.
    fn readable(&self) -> i64 {
        self.revision.max(self.published.load().revision)
    }

    /// Handles the waiting progress requests that are due. A request is due once the hub has reached the revision that
    /// clients could read when the request arrived.
    fn take_asked(&mut self) {
        while let Some((_, stream)) = self.asked.pop_front_if(|(readable, _)| *readable <= self.revision) {
            if let Some(registered) = self.streams.get_mut(&stream)
                && !registered.watchers.is_empty()
            {
                registered.progress_wanted = true;
                self.answer_progress(stream);
            }
        }
    }

    fn skip_to(&mut self, revision: i64) {
        let first_missed = self.revision + 1;
        (self.revision, self.recent) = (revision, RecentChanges::default());
        let live = self.watchers.iter().filter(|(_, watcher)| watcher.standing == Standing::Live);
        let missing = live.filter(|(_, watcher)| watcher.next <= revision).map(|(key, _)| key);
        for key in missing.collect::<Vec<_>>() {
            self.fall_behind(key, self.watchers[key].next.max(first_missed));
        }
        self.take_asked();
    }

    /// Queues one changeset's events for every live watcher they concern.
    fn deliver(&mut self, entry: &mut Entry) {
        let revision = entry.changeset.revision;
        let changes = entry.changeset.clone();
        let (mut concerned, mut crowded): (Vec<(usize, u32)>, _) = (Vec::new(), BTreeSet::new());
        let concerned_max = self.revision_bytes_max() / size_of::<(usize, u32)>();
        for (at, change) in changes.changes.iter().enumerate() {
            self.index.matching(&change.key, |watcher| match at == 0 || concerned.len() < concerned_max {
                true => concerned.push((watcher, at as u32)),
                false => drop(crowded.insert(watcher)),
            });
        }
        for key in crowded {
            if self.watchers[key].standing == Standing::Live && self.watchers[key].next <= revision {
                self.fall_behind(key, revision);
            }
        }
        if changes.changes.len() > 1 {
            concerned.sort_unstable();
        }
        for events in concerned.chunk_by(|a, b| a.0 == b.0) {
            let key = events[0].0;
            let watcher = &self.watchers[key];
            if watcher.standing != Standing::Live || watcher.next > revision {
                continue;
            }
            match self.encode_for(watcher, entry, events.iter().map(|(_, at)| *at)) {
                Ok(Some(events)) => self.queue_events(key, revision, events),
                Ok(None) => {}
                Err(NotInMemory) => self.fall_behind(key, revision),
            }
        }
    }

    fn revision_bytes_max(&self) -> usize {
        (self.memory.free() / REVISION_PART).max(REVISION_BYTES_MIN)
    }

    /// The events of `changes` that pass the watcher's filters, encoded; `None` when none do.
    fn encode_for(
        &self,
        watcher: &Watcher,
        entry: &mut Entry,
        changes: impl ExactSizeIterator<Item = u32> + Clone,
    ) -> Result<Option<Events>, NotInMemory> {
        let bytes = |at| watcher.create.event_bytes(&entry.changeset.changes[at as usize]);
        if changes.len() > 1 && changes.clone().map(bytes).sum::<usize>() > self.revision_bytes_max() {
            return Err(NotInMemory);
        }
        let compact_revision = self.published.load().compact_revision;
        let mut events = Vec::new();
        for at in changes {
            let change = &entry.changeset.changes[at as usize];
            if !watcher.create.wants(&change.version) {
                continue;
            }
            // As in etcd, a value from before the compact revision is not returned, even if it is still stored.
            let readable = change.version.mod_revision > compact_revision;
            let prev_kv = watcher.create.prev_kv && readable;
            events.push(entry.encoded(at as usize, prev_kv, &self.memory, |change| self.prev_kv(change))?);
        }
        Ok(match events.len() {
            0 => None,
            1 => events.pop().map(Events::One),
            _ => Some(Events::Many(events.into())),
        })
    }

    fn prev_kv(&self, change: &KeyChange) -> Result<Option<KeyValue>, NotInMemory> {
        let Some(old) = change.old else { return Ok(None) };
        let values = self.cache.load(&[old], |_| Err(NotInMemory))?;
        Ok(values.into_iter().next().map(|value| old.key_value(change.key.clone(), value)))
    }

    fn queue_events(&mut self, key: usize, revision: i64, events: Events) {
        let watcher = &mut self.watchers[key];
        let Some(stream) = self.streams.get(&watcher.stream) else { return };
        let fragment = watcher.create.fragment;
        watcher.busy = true;
        if stream.queue.try_push(Item::Events { watch_id: watcher.watch_id, revision, fragment, events }) {
            watcher.next = revision + 1;
        } else {
            self.fall_behind(key, revision);
        }
    }

    fn create(&mut self, stream: u64, create: Create) {
        let revision = self.readable();
        if create.start_revision < 0 {
            return self.refuse(stream, WatchRefusal::NegativeStart);
        }
        if let Watched::Range { start, end: Some(end) } = &create.watched
            && end <= start
        {
            return self.refuse(stream, WatchRefusal::EmptyRange);
        }
        let Some(registered) = self.streams.get_mut(&stream) else { return };
        let is_irregular = create.watched.is_irregular();
        let has_room = has_place(self.watchers.len(), WATCHERS_MAX, registered.watchers.len())
            && (!is_irregular
                || self.index.has_irregular(&create.watched)
                || has_place(self.index.irregular(), IRREGULAR_RANGES_MAX, registered.irregular));
        if !has_room {
            return self.refuse(stream, WatchRefusal::TooManyWatchers);
        }
        let Some(watch_id) = registered.claim_id(create.watch_id) else {
            return self.refuse(stream, WatchRefusal::DuplicateId);
        };
        let header = Some(self.identity.header(revision));
        registered.queue.push(Item::Answer(WatchResponse {
            header,
            watch_id,
            created: true,
            ..Default::default()
        }));
        let next = if create.start_revision == 0 { revision + 1 } else { create.start_revision };
        self.progress_watchers += usize::from(create.progress_notify);
        let key = self.watchers.insert(Watcher {
            stream,
            watch_id,
            next,
            standing: Standing::Live,
            cancelled: Arc::default(),
            busy: false,
            create,
        });
        registered.watchers.insert(watch_id, key);
        registered.irregular += usize::from(is_irregular);
        registered.latest_start = registered.latest_start.max(self.watchers[key].create.start_revision);
        self.index.insert(&self.watchers[key].create.watched, key);
        self.bring_live(key);
    }

    fn refuse(&mut self, stream: u64, refusal: WatchRefusal) {
        if let Some(registered) = self.streams.get(&stream) {
            registered.queue.push(Item::Refused { revision: self.revision, refusal });
        }
    }

    fn cancel(&mut self, stream: u64, watch_id: i64) {
        let Some(registered) = self.streams.get_mut(&stream) else { return };
        let Some(key) = registered.watchers.remove(&watch_id) else { return };
        registered.behind.remove(&key);
        registered.behind_count -= usize::from(self.watchers[key].standing == Standing::Behind);
        registered.irregular -= usize::from(self.watchers[key].create.watched.is_irregular());
        let header = Some(self.identity.header(self.revision));
        let answer = WatchResponse { header, watch_id, canceled: true, ..Default::default() };
        let queue = registered.queue.clone();
        let watcher = self.forget(key);
        queue.cancel(&watcher.cancelled, Some(Item::Answer(answer)));
        self.answer_progress(stream);
    }

    fn close(&mut self, stream: u64) {
        let Some(registered) = self.streams.remove(&stream) else { return };
        for key in registered.watchers.into_values() {
            let watcher = self.forget(key);
            registered.queue.cancel(&watcher.cancelled, None);
        }
    }

    fn forget(&mut self, key: usize) -> Watcher {
        let watcher = self.watchers.remove(key);
        self.index.remove(&watcher.create.watched, key);
        self.progress_watchers -= usize::from(watcher.create.progress_notify);
        watcher
    }

    /// Answers a pending progress request once every watcher of the stream has all events up to the hub's revision.
    fn answer_progress(&mut self, stream: u64) {
        let Some(registered) = self.streams.get_mut(&stream) else { return };
        if !registered.progress_wanted {
            return;
        }
        if registered.behind_count > 0 {
            return;
        }
        registered.progress_wanted = false;
        // As etcd: a watcher that starts in the future gets no progress before its start.
        let started = |key: &usize| {
            let watcher = &self.watchers[*key];
            watcher.standing == Standing::Compacted || watcher.create.start_revision <= self.revision
        };
        if registered.latest_start <= self.revision || registered.watchers.values().all(started) {
            let header = Some(self.identity.header(self.revision));
            let answer = WatchResponse { header, watch_id: -1, ..Default::default() };
            registered.queue.push(Item::Answer(answer));
        }
    }

    /// Sends the periodic progress notification to watchers that asked for it and have had no event since the last tick.
    fn tick(&mut self) {
        for (_, watcher) in &mut self.watchers {
            let quiet = !std::mem::take(&mut watcher.busy);
            let due = watcher.create.progress_notify
                && watcher.standing == Standing::Live
                && watcher.create.start_revision <= self.revision;
            if quiet
                && due
                && let Some(registered) = self.streams.get(&watcher.stream)
            {
                let header = Some(self.identity.header(self.revision));
                let answer = WatchResponse { header, watch_id: watcher.watch_id, ..Default::default() };
                // Skip the notification if the queue is full, because the queued events also show progress.
                registered.queue.try_push(Item::Answer(answer));
            }
        }
    }
}

impl Registered {
    fn new(queue: Arc<Queue>) -> Self {
        Registered {
            queue,
            watchers: Map::default(),
            next_id: 0,
            behind_count: 0,
            behind: BTreeSet::new(),
            irregular: 0,
            latest_start: 0,
            catching_up: false,
            progress_wanted: false,
        }
    }

    /// Returns the id for a new watch, or `None` if the wanted id is taken.
    fn claim_id(&mut self, wanted: i64) -> Option<i64> {
        if wanted != 0 {
            return (!self.watchers.contains_key(&wanted)).then_some(wanted);
        }
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Some(self.next_id - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::Endpoint;
    use crate::batch::Version;
    use bytes::Bytes;
    use futures::FutureExt;

    /// Pops the waiting answer and returns its revision. Panics if the queue has an event instead.
    fn answered(queue: &Queue) -> Option<i64> {
        match queue.pop().now_or_never()?? {
            Item::Answer(WatchResponse { header, .. }) => header.map(|header| header.revision),
            other => panic!("{other:?}"),
        }
    }

    /// Clients can read a state a moment before the hub gets its changes.
    #[test]
    fn answers_are_no_older_than_what_clients_have_read() {
        let opened = Endpoint::Memory.open().unwrap();
        let published = Arc::new(ArcSwap::from_pointee(State::default()));
        let (cache, memory) = (Arc::new(ValueCache::new(0)), WatchBudget::new(1 << 20));
        let queue = Arc::new(Queue::new(memory.clone()));
        let (hub, _handle) =
            Hub::new(opened.identity, published.clone(), cache, opened.reader, Duration::MAX, memory);
        let mut core = hub.core;
        core.handle(HubMessage::Open { stream: 0, queue: queue.clone() });
        let mut state = State::default();
        state.revision = 2;
        published.store(Arc::new(state));
        core.handle(HubMessage::Create { stream: 0, create: Create::of(b"k", b"") });
        assert_eq!(answered(&queue), Some(2));
        core.handle(HubMessage::Progress { stream: 0 });
        assert_eq!(answered(&queue), None);
        let version = Version { mod_revision: 2, ..Version::default() };
        let change = KeyChange { key: Bytes::from_static(b"k"), version, value: Bytes::new(), old: None };
        let changesets = vec![Arc::new(Changeset { revision: 2, changes: vec![change] })];
        core.handle(HubMessage::Publish { revision: 2, changesets });
        assert_eq!(answered(&queue), Some(2));
    }

    #[test]
    fn replaced_values_leave_the_memory_with_the_next_compaction() {
        let opened = Endpoint::Memory.open().unwrap();
        let published = Arc::new(ArcSwap::from_pointee(State::default()));
        let (cache, memory) = (Arc::new(ValueCache::new(1 << 20)), WatchBudget::new(1 << 20));
        let (hub, _handle) =
            Hub::new(opened.identity, published.clone(), cache.clone(), opened.reader, Duration::MAX, memory);
        let mut core = hub.core;
        let mut put = |revision: i64| {
            let version = |revision| Version {
                mod_revision: revision,
                location: revision as u64,
                ..Version::default()
            };
            let value = Bytes::from_static(b"v");
            cache.insert(version(revision).location, value.clone());
            let change = KeyChange {
                key: "k".into(),
                version: version(revision),
                value,
                old: Some(version(revision - 1)),
            };
            core.publish(revision, vec![Arc::new(Changeset { revision, changes: vec![change] })]);
        };
        (2..1000).for_each(&mut put);
        assert!(cache.get(2).is_some());
        let mut state = State::default();
        state.compact_revision = 600;
        published.store(Arc::new(state));
        put(1000);
        assert!(cache.get(2).is_none() && cache.get(599).is_some());
        assert!(!core.recent.reaches(2) && core.recent.reaches(600));
    }
}
