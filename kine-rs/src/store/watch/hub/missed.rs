//! Watchers that have missed events. They get the events from the recent changes in memory, or fall behind until `catch_up`
//! has read the events from the disk.

use super::{Core, NotInMemory, Standing};
use crate::store::watch::catch_up::{Behind, Job};
use crate::store::watch::event::{Events, Item};
use crate::store::watch::history::History;
use crate::store::watch::message::{CaughtUp, HubMessage, Outcome};
use crate::store::watch::recent::RecentChanges;
use crate::threshold::Threshold;
use bytes::Bytes;
use proto::etcdserverpb::{ResponseHeader, WatchResponse};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Size of responses with events that a watcher missed.
const RESPONSE_BYTES: Threshold = Threshold::new(512 << 10, 512);

/// Events that a watcher missed, for one response.
struct Missed {
    /// The first revision that the response covers.
    next: i64,
    bytes: usize,
    events: Vec<Bytes>,
}

impl Core {
    /// Sends a watcher the events that it has missed: from the recent changes in memory if they reach back far enough,
    /// otherwise from history.
    pub(super) fn bring_live(&mut self, key: usize) {
        let watcher = &self.watchers[key];
        let (stream, next) = (watcher.stream, watcher.next);
        if next > self.revision {
            return self.stand(key, Standing::Live);
        }
        let compact_revision = self.published.load().compact_revision;
        if next < compact_revision {
            return self.tell_compacted(key, compact_revision);
        }
        if !self.recent.reaches(next) {
            return self.fall_behind(key, next);
        }
        self.stand(key, Standing::Live);
        let mut recent = std::mem::take(&mut self.recent);
        self.feed_recent(key, &mut recent);
        self.recent = recent;
        self.answer_progress(stream);
    }

    /// Queues the events that a watcher missed, in responses of whole revisions. If they do not all fit, the
    /// watcher falls behind.
    fn feed_recent(&mut self, key: usize, recent: &mut RecentChanges) {
        let watcher = &self.watchers[key];
        let (watched, first) = (watcher.create.watched.clone(), watcher.next);
        let mut missed = Missed { next: first, bytes: 0, events: Vec::new() };
        for run in recent.from(first) {
            for changes in run.places(&watched, first).chunk_by(|a, b| a.0 == b.0) {
                let entry = &mut run.entries[changes[0].0 as usize];
                let revision = entry.changeset.revision;
                match self.encode_for(&self.watchers[key], entry, changes.iter().map(|(_, at)| *at)) {
                    Ok(None) => {}
                    Ok(Some(encoded)) => {
                        missed.bytes += encoded.as_slice().iter().map(Bytes::len).sum::<usize>();
                        missed.events.extend_from_slice(encoded.as_slice());
                    }
                    Err(NotInMemory) => {
                        if missed.events.is_empty() || self.queue_missed(key, missed) {
                            self.fall_behind(key, revision);
                        }
                        return;
                    }
                }
                if RESPONSE_BYTES.is_reached(missed.bytes) {
                    if !self.queue_missed(key, missed) {
                        return;
                    }
                    missed = Missed { next: revision + 1, bytes: 0, events: Vec::new() };
                }
            }
        }
        if missed.events.is_empty() || self.queue_missed(key, missed) {
            self.watchers[key].next = self.revision + 1;
        }
    }

    /// Queues missed events as one response. Returns false if there was no room, in which case the watcher is behind again.
    fn queue_missed(&mut self, key: usize, missed: Missed) -> bool {
        let watcher = &mut self.watchers[key];
        watcher.busy = true;
        let Some(stream) = self.streams.get(&watcher.stream) else { return false };
        let fragment = watcher.create.fragment;
        let events = Events::Many(missed.events.into());
        let item = Item::Events { watch_id: watcher.watch_id, revision: self.revision, fragment, events };
        let queued = stream.queue.try_push(item);
        if !queued {
            self.fall_behind(key, missed.next);
        }
        queued
    }

    /// Marks a watcher as behind, so that `catch_up` sends it the events from the history, starting at revision `next`.
    pub(super) fn fall_behind(&mut self, key: usize, next: i64) {
        self.stand(key, Standing::Behind);
        let watcher = &mut self.watchers[key];
        watcher.next = next;
        let stream = watcher.stream;
        if let Some(registered) = self.streams.get_mut(&stream) {
            registered.behind.insert(key);
            self.catch_up(stream);
        }
    }

    fn stand(&mut self, key: usize, standing: Standing) {
        let watcher = &mut self.watchers[key];
        let before = std::mem::replace(&mut watcher.standing, standing);
        if let Some(registered) = self.streams.get_mut(&watcher.stream) {
            registered.behind_count += usize::from(standing == Standing::Behind);
            registered.behind_count -= usize::from(before == Standing::Behind);
        }
    }

    /// Starts a catch-up job for the stream's watchers that are behind, unless such a job is already running.
    fn catch_up(&mut self, stream: u64) {
        let Some(registered) = self.streams.get_mut(&stream) else { return };
        if registered.catching_up || registered.behind.is_empty() {
            return;
        }
        registered.catching_up = true;
        let behind = std::mem::take(&mut registered.behind);
        let watchers = behind
            .into_iter()
            .map(|key| {
                let watcher = &self.watchers[key];
                Behind {
                    watcher: key,
                    watch_id: watcher.watch_id,
                    create: watcher.create.clone(),
                    next: watcher.next,
                    cancelled: watcher.cancelled.clone(),
                }
            })
            .collect();
        let history = self.history.upgrade().unwrap_or_else(|| Arc::new(History::new(self.reader.clone())));
        self.history = Arc::downgrade(&history);
        let job = Job {
            watchers,
            queue: registered.queue.clone(),
            published: self.published.clone(),
            cache: self.cache.clone(),
            history,
            memory: self.memory.clone(),
            pins: self.pins.clone(),
        };
        let to_hub = self.to_self.clone();
        self.jobs.spawn(async move {
            if let Some(caught_up) = job.run().await {
                // An error means that the hub has stopped.
                drop(to_hub.send(HubMessage::CaughtUp { stream, caught_up }).await);
            }
        });
    }

    pub(super) fn caught_up(&mut self, stream: u64, caught_up: Vec<CaughtUp>) {
        if let Some(registered) = self.streams.get_mut(&stream) {
            registered.catching_up = false;
        }
        for CaughtUp { watcher, cancelled, outcome } in caught_up {
            // The slab key of a cancelled watcher may belong to another watcher by now.
            if cancelled.load(Ordering::Acquire) {
                continue;
            }
            match outcome {
                Outcome::Upto { next } => {
                    self.watchers[watcher].next = next;
                    self.bring_live(watcher);
                }
                Outcome::Compacted { compact_revision } => self.tell_compacted(watcher, compact_revision),
            }
        }
        self.catch_up(stream);
        self.answer_progress(stream);
    }

    fn tell_compacted(&mut self, key: usize, compact_revision: i64) {
        self.stand(key, Standing::Compacted);
        let watcher = &self.watchers[key];
        let (stream, watch_id) = (watcher.stream, watcher.watch_id);
        let answer = WatchResponse {
            // As in etcd, the header of this response has no revision.
            header: Some(ResponseHeader { revision: 0, ..self.identity.header(0) }),
            watch_id,
            canceled: true,
            compact_revision,
            ..Default::default()
        };
        if let Some(registered) = self.streams.get(&stream) {
            registered.queue.push(Item::Answer(answer));
        }
        self.answer_progress(stream);
    }
}
