//! Feeds the watchers of one stream from history, until they have every event that was published when this catch-up job began.
//!
//! The job reads the history in bounded steps, and loads only the values of watched keys. It takes a step only while the stream's
//! queue has room, so a client that does not read costs nothing but its queue. If the queue fills up before all watchers got a
//! step, the step is read again for the others. The job only reports how far it got, and the hub decides which watchers are live.

use super::budget::WatchBudget;
use super::create::Create;
use super::event::{Events, Item, change};
use super::history::{Block, Extent, History};
use super::long::{Long, Source};
use super::message::{CaughtUp, Outcome};
use super::queue::{Outgoing, Queue};
use super::recent::Entry;
use crate::backend::interface::{Changeset, KeyChange, ReadError, RowReader};
use crate::backend::pin::Pins;
use crate::mvcc::{ReadView, State, Version};
use crate::store::cache::ValueCache;
use crate::threshold::Threshold;
use arc_swap::ArcSwap;
use bytes::Bytes;
use proto::mvccpb::KeyValue;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// Bytes of events built in one step. This is also the approximate size of one response.
const STEP_BYTES_MAX: Threshold = Threshold::new(512 << 10, 2 << 10);

pub struct Behind {
    pub watcher: usize,
    pub watch_id: i64,
    pub create: Create,
    pub next: i64,
    pub cancelled: Arc<AtomicBool>,
}

pub struct Job {
    pub watchers: Vec<Behind>,
    pub queue: Arc<Queue>,
    pub published: Arc<ArcSwap<State>>,
    pub cache: Arc<ValueCache>,
    pub history: Arc<History>,
    pub memory: WatchBudget,
    pub pins: Pins,
}

/// The watched changes in one block of the history.
struct Step {
    block: Arc<Block>,
    /// The revision to continue with.
    next: i64,
    /// For each change in `entry`, its position in the block.
    places: Vec<usize>,
    entry: Entry,
    /// Set instead of the changes if a single revision is too large for a step.
    large: Option<Extent>,
}

impl Job {
    /// Runs the job. Returns `None` if the stream has closed, or was closed because the database could not be read.
    pub async fn run(mut self) -> Option<Vec<CaughtUp>> {
        let mut done = Vec::new();
        self.watchers.sort_by_key(|behind| behind.watch_id);
        // Stop at the current revision. The hub delivers everything after it when it makes the watchers live again.
        let upto = self.published.load().revision;
        while let Some(from) = self.watchers.iter().map(|behind| behind.next).min()
            && from <= upto
        {
            if !self.queue.room().await {
                return None;
            }
            let step = tokio::task::spawn_blocking(move || {
                let lost = self.step(from, upto);
                (self, lost)
            });
            let (job, lost) = step.await.expect("a step of catching up does not panic");
            match lost {
                Ok(lost) => done.extend(lost),
                Err(error) => {
                    // The client then resumes its watch from the last revision that it got.
                    tracing::error!(%error, "closing a watch stream: cannot read past events from the database");
                    job.queue.close();
                    return None;
                }
            }
            self = job;
        }
        done.extend(self.watchers.into_iter().map(|behind| {
            let next = behind.next;
            behind.finish(Outcome::Upto { next })
        }));
        Some(done)
    }

    /// Reads one step of the history, and queues its events for as many watchers as the queue has room for. Returns the watchers
    /// whose next revision has been compacted. Blocks.
    fn step(&mut self, from: i64, upto: i64) -> Result<Vec<CaughtUp>, ReadError> {
        let (view, pin) = crate::store::pin(&self.pins, &self.published, None);
        let step = match self.read(&view, from, upto) {
            // This step's rows were compacted. Watchers that need them are cancelled below, and the others continue later.
            Err(ReadError::Gone(_)) => None,
            read => Some(read?),
        };
        // Rows below the compact revision may have been dropped while they were read.
        let compact_revision = self.published.load().compact_revision;
        let (lost, kept) = std::mem::take(&mut self.watchers)
            .into_iter()
            .partition(|behind| behind.next.max(from) < compact_revision);
        self.watchers = kept;
        if let Some(mut step) = step {
            let (next, reader, memory) = (step.next, self.history.reader.clone(), self.memory.clone());
            let large =
                step.large.take().map(|extent| Arc::new(Source { extent, view, pin, reader, memory }));
            for behind in self.watchers.iter_mut().filter(|behind| behind.next < next) {
                let load = |change: &KeyChange| prev_kv(&self.cache, self.history.reader.as_ref(), change);
                match &large {
                    Some(source) if source.extent.may_concern(&behind.create.watched) => {
                        let long = Long::new(source.clone(), behind.create.clone(), behind.watch_id, upto);
                        self.queue.push_unless(&behind.cancelled, Outgoing::Long(Box::new(long)));
                    }
                    Some(_) => {}
                    None => behind.feed(&mut step, upto, &self.queue, &self.memory, load)?,
                }
                behind.next = next;
                if !self.queue.has_room() {
                    break;
                }
            }
        }
        let lost = Vec::into_iter(lost).map(|behind| behind.finish(Outcome::Compacted { compact_revision }));
        Ok(lost.collect())
    }

    /// Reads the changes of watched keys, starting at revision `from`. A revision is never split.
    fn read(&self, view: &ReadView, from: i64, upto: i64) -> Result<Step, ReadError> {
        let block = self.history.block(from, upto)?;
        let mut next = block.next.min(upto + 1);
        let mut is_watched = vec![false; block.rows.len()];
        for Behind { create, next: first, .. } in &self.watchers {
            block.places(&create.watched, *first..next).for_each(|place| is_watched[place] = true);
        }
        let mut places: Vec<usize> = (0..is_watched.len()).filter(|&place| is_watched[place]).collect();
        let mut changes: Vec<KeyChange> =
            places.iter().map(|&place| change(view, block.rows[place].clone())).collect();
        let costliest =
            self.watchers.iter().max_by_key(|behind| behind.create.prev_kv).expect("a step has watchers");
        let (mut bytes, mut large) = (0, block.large.clone().filter(|extent| extent.revision <= upto));
        let too_many = |(at, change): &(usize, &KeyChange)| {
            bytes += costliest.create.event_bytes(change);
            STEP_BYTES_MAX.is_exceeded(bytes) && *at > 0
        };
        if let Some((_, change)) = changes.iter().enumerate().find(too_many) {
            next = change.version.mod_revision;
            changes.retain(|change| change.version.mod_revision < next);
            places.truncate(changes.len());
            if changes.is_empty() {
                large = Some(Extent::of(
                    &block.rows[block.rows.partition_point(|row| row.version.mod_revision < next)..],
                ));
                next += 1;
            }
        }
        let versions: Vec<Version> = changes.iter().map(|change| change.version).collect();
        let values = self.cache.look_up(&versions, |missing| self.history.reader.load(missing))?;
        changes.iter_mut().zip(values).for_each(|(change, value)| change.value = value);
        let entry = Entry::new(Arc::new(Changeset { revision: next, changes }));
        Ok(Step { block, next, places, entry, large })
    }
}

impl Behind {
    fn finish(self, outcome: Outcome) -> CaughtUp {
        CaughtUp { watcher: self.watcher, cancelled: self.cancelled, outcome }
    }

    /// Queues one response with all events that the step has for this watcher.
    fn feed(
        &self,
        step: &mut Step,
        revision: i64,
        queue: &Queue,
        memory: &WatchBudget,
        load: impl Fn(&KeyChange) -> Result<Option<KeyValue>, ReadError>,
    ) -> Result<(), ReadError> {
        let create = &self.create;
        let Step { block, next, places, entry, .. } = step;
        let mut events: Vec<Bytes> = Vec::new();
        for place in block.places(&create.watched, self.next..*next) {
            if create.wants(&block.rows[place].version) {
                let at = places.binary_search(&place).expect("the step has what its watchers watch");
                events.push(entry.encoded(at, create.prev_kv, memory, &load)?);
            }
        }
        if !events.is_empty() {
            let events = Events::Many(events.into());
            let (watch_id, fragment) = (self.watch_id, create.fragment);
            queue.push_unless(
                &self.cancelled,
                Outgoing::Item(Item::Events { watch_id, revision, fragment, events }),
            );
        }
        Ok(())
    }
}

/// Loads the previous key-value of a change. As in etcd, there is none once compaction has removed its row.
fn prev_kv(
    cache: &ValueCache,
    reader: &dyn RowReader,
    change: &KeyChange,
) -> Result<Option<KeyValue>, ReadError> {
    let Some(old) = change.old else { return Ok(None) };
    match cache.load(&[old], |missing| reader.load(missing)) {
        Ok(values) => Ok(values.into_iter().next().map(|value| old.key_value(change.key.clone(), value))),
        Err(ReadError::Gone(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::interface::{RowRef, ScanFrom};

    struct Failing(fn() -> ReadError);

    impl RowReader for Failing {
        fn visit(&self, _: &[Version], _: &mut dyn FnMut(usize, &[u8])) -> Result<(), ReadError> {
            Err(self.0())
        }

        fn visit_rows(
            &self,
            _: ScanFrom,
            _: usize,
            _: usize,
            _: &mut dyn FnMut(RowRef<'_>),
        ) -> Result<(), ReadError> {
            Err(self.0())
        }
    }

    #[test]
    fn a_previous_value_that_cannot_be_read_is_an_error_unless_it_was_compacted() {
        let old = Version { mod_revision: 2, version: 1, location: 1, value_len: 1, ..Version::default() };
        let change =
            KeyChange { key: "k".into(), version: Version::default(), value: Bytes::new(), old: Some(old) };
        let read = |error| prev_kv(&ValueCache::new(1 << 20), &Failing(error), &change);
        assert!(matches!(read(|| ReadError::Io("bad sector".into())), Err(ReadError::Io(_))));
        assert!(matches!(read(|| ReadError::Gone(1)), Ok(None)));
    }
}
