//! Entries of the log as raft-rs sees them: recent ones in memory, older ones by their place in the files.
//!
//! Invariant: entries are contiguous from `start.index + 1`, and an entry stays in memory at least until it has been written.
//! [`super::Machine`] adds entries as raft-rs hands them out, before they are written; this file never writes.

use super::history::{History, Position};
use crate::log::{Contents, Kind, Place};
use crate::membership::Membership;
use crate::rules::{Rule, broken};
use crate::vfs::VfsFile;
use crate::wire::entry;
use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;

/// Most bytes of written payloads that are kept in memory for followers that lack them.
const CACHED_BYTES_MAX: usize = 8 << 20;

struct Stored<F> {
    kind: Kind,
    term: u64,
    /// At least one of `payload` and `place` is present. Both are present from the write until the payload is evicted from memory.
    payload: Option<Bytes>,
    place: Option<Place<F>>,
}

impl<F> Stored<F> {
    fn is_empty(&self) -> bool {
        let payload = self.payload.as_ref().map(Bytes::is_empty);
        payload.or(self.place.as_ref().map(Place::is_empty)).unwrap_or(true)
    }

    fn bytes(&self) -> usize {
        let payload = self.payload.as_ref().map(Bytes::len);
        payload.or(self.place.as_ref().map(Place::record_bytes)).unwrap_or(0)
    }

    /// Bytes not yet written to the log.
    fn unwritten_bytes(&self) -> usize {
        if self.place.is_some() { 0 } else { self.payload.as_ref().map_or(0, Bytes::len) }
    }
}

pub struct Entries<F> {
    pub start: Position,
    stored: VecDeque<Stored<F>>,
    /// The payloads of all entries at or after this index are in memory.
    cached_from: u64,
    cached_bytes: usize,
    /// Size of all entries, in memory or not.
    bytes: usize,
    /// Size of the payloads that have not been written to the log yet.
    pub unwritten_bytes: usize,
    /// The last entry delivered to the state machine. Entries up to this index are read only to send them to other members.
    delivered: u64,
    /// Index of the last entry that could not be read when it was to be sent to another member.
    unreadable: Cell<u64>,
    pub hard_state: HardState,
    /// The membership at the log position from which raft-rs starts.
    pub initial: Arc<Membership>,
    /// Snapshots that can be sent, by receiver, and the receivers that wait for a snapshot.
    pub offers: RefCell<Offers>,
}

/// Snapshots for members whose next entry is no longer in the log.
#[derive(Default)]
pub struct Offers {
    pub ready: Vec<(u64, Position)>,
    pub wanted: Vec<u64>,
    /// Receivers for whom a snapshot is being opened.
    pub opening: Vec<u64>,
}

impl<F: VfsFile> Entries<F> {
    pub fn new(history: &History, contents: Contents<F>, applied: u64) -> Entries<F> {
        let start = history.start();
        let stored: VecDeque<Stored<F>> = contents
            .entries
            .into_iter()
            .map(|slot| Stored { kind: slot.kind, term: slot.term, payload: None, place: Some(slot.place) })
            .collect();
        let last = start.index + stored.len() as u64;
        let hard_state = HardState {
            term: contents.vote.term,
            vote: if broken(Rule::RememberVote) { 0 } else { contents.vote.member },
            // Damage may have destroyed entries that the commit index covers. Applied entries are always committed.
            commit: contents.vote.commit.clamp(applied, last),
            ..HardState::default()
        };
        Entries {
            initial: history.latest(),
            start,
            bytes: stored.iter().map(Stored::bytes).sum(),
            stored,
            cached_from: last + 1,
            cached_bytes: 0,
            unwritten_bytes: 0,
            delivered: applied,
            unreadable: Cell::new(0),
            hard_state,
            offers: RefCell::default(),
        }
    }

    pub fn last(&self) -> u64 {
        self.start.index + self.stored.len() as u64
    }

    pub fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.start.index {
            return Some(self.start.term);
        }
        self.stored.get(self.slot(index)?).map(|stored| stored.term)
    }

    fn slot(&self, index: u64) -> Option<usize> {
        index.checked_sub(self.start.index + 1).map(|slot| slot as usize)
    }

    /// Adds an entry that raft-rs has accepted. It replaces all existing entries with the same or a higher index.
    pub fn push(&mut self, index: u64, term: u64, kind: Kind, payload: Bytes) {
        let slot = self.slot(index).expect("raft-rs replaces no entry that the state machine has applied");
        while self.stored.len() > slot {
            let stored = self.stored.pop_back().expect("the loop's condition says so");
            self.uncount(&stored);
        }
        assert_eq!(slot, self.stored.len(), "entries are contiguous");
        self.cached_from = self.cached_from.min(index);
        self.cached_bytes += payload.len();
        self.bytes += payload.len();
        self.unwritten_bytes += payload.len();
        self.stored.push_back(Stored { kind, term, payload: Some(payload), place: None });
    }

    /// Records where an entry was written in the files, unless a newer entry has replaced it during the write.
    pub fn placed(&mut self, index: u64, term: u64, place: Place<F>) {
        let stored = self.slot(index).and_then(|slot| self.stored.get_mut(slot));
        if let Some(stored) = stored.filter(|stored| stored.term == term) {
            let unwritten = stored.unwritten_bytes();
            stored.place = Some(place);
            self.unwritten_bytes -= unwritten;
        }
    }

    /// True if the entry is delivered to the state machine. Membership changes and the empty first entry of a leader are not.
    pub fn is_visible(&self, index: u64) -> bool {
        let stored = self.slot(index).and_then(|slot| self.stored.get(slot));
        stored.is_some_and(|stored| stored.kind == Kind::Entry && !stored.is_empty())
    }

    fn uncount(&mut self, stored: &Stored<F>) {
        self.bytes -= stored.bytes();
        self.unwritten_bytes -= stored.unwritten_bytes();
        self.cached_bytes -= stored.payload.as_ref().map_or(0, Bytes::len);
    }

    /// Frees the payloads that have been both written and delivered. Payloads after the index `replicated` are kept, up to
    /// `CACHED_BYTES_MAX`, because a follower still needs them.
    pub fn evict(&mut self, delivered: u64, replicated: u64) {
        self.delivered = delivered;
        while self.cached_from <= delivered
            && (self.cached_from <= replicated || self.cached_bytes > CACHED_BYTES_MAX)
        {
            let slot = self.slot(self.cached_from).expect("cached entries follow the log's start");
            let Some(stored) = self.stored.get_mut(slot).filter(|stored| stored.place.is_some()) else {
                return;
            };
            let before = stored.bytes();
            self.cached_bytes -= stored.payload.take().map_or(0, |payload| payload.len());
            self.bytes = self.bytes - before + stored.bytes();
            self.cached_from += 1;
        }
    }

    pub fn read(&self, index: u64) -> std::io::Result<(Kind, u64, Bytes)> {
        let slot = self.slot(index).expect("the caller reads entries of the log");
        let stored = &self.stored[slot];
        let payload = match (&stored.payload, &stored.place) {
            (Some(payload), _) => payload.clone(),
            (None, place) => place.as_ref().expect("an entry is in memory until it has a place").read()?,
        };
        Ok((stored.kind, stored.term, payload))
    }

    /// Reads an entry without which this member can't continue. If that fails the process exits, and the next start repairs the log.
    pub fn read_needed(&self, index: u64) -> (Kind, u64, Bytes) {
        self.read(index).unwrap_or_else(|error| {
            let reason = format!("cannot read entry {index} of the raft log: {error}");
            console::stop_process("stopping: the next start repairs the raft log", &reason)
        })
    }

    /// Reads an entry for raft-rs. A failure is reported as `Compacted`, which makes raft-rs send a snapshot instead. raft-rs
    /// panics on any other error.
    fn read_for_raft(&self, index: u64) -> raft::Result<(Kind, u64, Bytes)> {
        if index > self.delivered {
            return Ok(self.read_needed(index));
        }
        self.read(index).map_err(|error| {
            if self.unreadable.replace(index) != index {
                tracing::error!(index, %error, "cannot read an entry of the raft log; members that need this entry will get a snapshot instead");
            }
            StorageError::Compacted.into()
        })
    }

    /// Returns the highest index, at most `limit`, up to which the log can be purged so that `kept` bytes remain. Returns `None` if
    /// the purge would free less than `step` bytes.
    pub fn purgeable(&self, limit: u64, kept: usize, step: usize) -> Option<u64> {
        let limit = self.offers.borrow().ready.iter().map(|(_, at)| at.index).fold(limit, u64::min);
        let mut room = self.bytes.checked_sub(kept).filter(|room| *room >= step)?;
        let (mut last, before) = (self.start.index, room);
        for stored in &self.stored {
            if last >= limit || stored.bytes() > room {
                break;
            }
            room -= stored.bytes();
            last += 1;
        }
        (before - room >= step).then_some(last)
    }

    /// Forgets the entries up to the new start.
    pub fn start_after(&mut self, start: Position) {
        let passed = (start.index - self.start.index) as usize;
        for _ in 0..passed {
            let stored = self.stored.pop_front().expect("the new start is an entry of the log");
            self.uncount(&stored);
        }
        self.start = start;
        self.cached_from = self.cached_from.max(self.start.index + 1);
    }

    /// Drops all entries after a snapshot, and restarts the log at `start`.
    pub fn reset(&mut self, start: Position) {
        self.stored.clear();
        (self.bytes, self.cached_bytes, self.unwritten_bytes) = (0, 0, 0);
        self.cached_from = start.index + 1;
        self.start = start;
    }
}

impl<F: VfsFile> Storage for Entries<F> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        // Until a new member gets a snapshot, it knows the addresses but not the voters. It may vote, but must never start an
        // election, or two new members could elect each other and begin a cluster without data.
        let conf_state = if self.last() == 0 { ConfState::default() } else { self.initial.conf_state() };
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.start.index {
            return Err(StorageError::Compacted.into());
        }
        let (limit, mut size) = (max_size.into().unwrap_or(u64::MAX), 0);
        let mut entries = Vec::with_capacity((high - low).min(64) as usize);
        for index in low..high {
            let (kind, term, payload) = self.read_for_raft(index)?;
            size += payload.len() as u64 + 32;
            if size > limit && !entries.is_empty() {
                break;
            }
            entries.push(entry(index, term, kind, payload));
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.start.index {
            return Err(StorageError::Compacted.into());
        }
        self.term_at(index).ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.start.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Offers the snapshot that was opened for member `to`, or asks for a snapshot to be opened.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let mut offers = self.offers.borrow_mut();
        let at = offers
            .ready
            .iter()
            .position(|(member, at)| *member == to && at.index >= request_index.max(self.start.index));
        let Some(at) = at else {
            offers.ready.retain(|(member, _)| *member != to);
            if !offers.wanted.contains(&to) && !offers.opening.contains(&to) {
                offers.wanted.push(to);
            }
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        };
        Ok(snapshot(&offers.ready[at].1))
    }
}

/// Builds the snapshot metadata for raft-rs. The snapshot's content is sent on a separate channel.
pub fn snapshot(at: &Position) -> Snapshot {
    let mut snapshot = Snapshot::default();
    let metadata = snapshot.mut_metadata();
    metadata.index = at.index;
    metadata.term = at.term;
    metadata.set_conf_state(at.membership.conf_state());
    snapshot
}

#[cfg(test)]
mod tests {
    use crate::machine::cluster::Cluster;

    /// For each member, whether it has payloads in memory.
    fn have_payloads(cluster: &mut Cluster) -> [bool; 3] {
        cluster.pass(2);
        [1, 2, 3].map(|id| cluster.machine(id).node.store().cached_bytes > 0)
    }

    #[test]
    fn payloads_stay_in_memory_only_while_a_follower_lacks_them() {
        let mut cluster = Cluster::new(None);
        cluster.write(1, 3);
        assert_eq!(have_payloads(&mut cluster), [false; 3]);
        cluster.away = 3;
        cluster.write(1, 3);
        assert_eq!(have_payloads(&mut cluster), [true, false, false]);
        cluster.away = 0;
        assert_eq!(have_payloads(&mut cluster), [false; 3]);
    }
}
