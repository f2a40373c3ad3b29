//! Collects records into batches for the log, and handles the batches that have been written.
//!
//! Invariant: the log performs one [`Write`] at a time, in the order in which they were made.

use super::{Applied, FOUNDING_INDEX, Machine, Position, WRITE_MESSAGES_MAX};
use crate::event::{Event, Install};
use crate::log::{Checkpoint, Condition, Kind, Log, Place, Record, Vote, is_temporary};
use crate::rules::{Rule, broken};
use crate::vfs::{Vfs, VfsFile};
use bytes::Bytes;
use prost::Message as _;
use std::{fmt, io};

/// Records to write in one batch. The log performs one `Write` at a time.
#[derive(Default)]
pub struct Write {
    pub records: Vec<Record>,
    /// Size of the payloads of the entries among `records`.
    pub(super) entries_bytes: usize,
    /// Files that hold only entries up to this index are no longer needed.
    pub release: Option<u64>,
    /// Number of the last `Ready` of raft-rs that is completely on disk after this write.
    pub(super) number: u64,
    /// Snapshot that the state machine installs after this write and before the next one.
    pub(super) install: Option<Install>,
}

/// A finished [`Write`].
pub struct Written<F> {
    number: u64,
    entries: Vec<(u64, u64, Place<F>)>,
    vote: Option<(u64, u64)>,
    install: Option<Install>,
}

impl<V: Vfs> Log<V> {
    /// Writes and syncs the batch, then releases the files that the batch has made unnecessary.
    ///
    /// # Errors
    /// If the write can be retried, the error hands it back in [`WriteError::again`].
    pub fn perform(&mut self, write: Write) -> Result<Written<V::File>, WriteError> {
        if let Some(index) = write.release.filter(|_| broken(Rule::SyncStartBeforeRelease)) {
            self.release(index)?;
        }
        let places = match self.write(&write.records) {
            Err(error) if is_temporary(&error) => return Err(WriteError { error, again: Some(write) }),
            written => written?,
        };
        if let Some(index) = write.release {
            self.release(index)?;
        }
        Ok(write.finish(places))
    }
}

/// A [`Write`] that failed.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub struct WriteError {
    pub error: io::Error,
    /// The write, if it had no effect and can be retried. The retry must come before any other write.
    pub again: Option<Write>,
}

impl From<io::Error> for WriteError {
    fn from(error: io::Error) -> Self {
        WriteError { error, again: None }
    }
}

impl fmt::Debug for Write {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Write of {} records", self.records.len())
    }
}

impl Write {
    fn finish<F>(self, places: Vec<Place<F>>) -> Written<F> {
        let vote = self.records.iter().rfind(|record| record.kind == Kind::Vote);
        let vote = vote.map(|record| (record.term, vote_of(record)));
        let entries = self.records.into_iter().zip(places).filter(|(record, _)| record.kind.is_entry());
        let entries = entries.map(|(record, place)| (record.index, record.term, place)).collect();
        Written { number: self.number, entries, vote, install: self.install }
    }
}

fn vote_of(record: &Record) -> u64 {
    record.payload[..].try_into().map_or(0, u64::from_le_bytes)
}

impl<F: VfsFile> Machine<F> {
    /// Takes in a finished write.
    pub fn written(&mut self, written: Written<F>) {
        (self.busy, self.progress.write_ticks) = (written.install.is_some(), 0);
        self.events.extend(written.install.map(Event::Install));
        for (index, term, place) in written.entries {
            self.node.mut_store().placed(index, term, place);
        }
        if let Some(vote) = written.vote {
            self.persisted_vote = vote;
        }
        self.persisted(written.number);
        self.turn();
    }

    /// Takes the next batch for the log, if there is anything to write and the previous batch is finished.
    pub fn take_write(&mut self) -> Option<Write> {
        if self.busy || self.unwritten[0].records.is_empty() {
            return None;
        }
        self.busy = true;
        if self.unwritten.len() > 1 {
            return self.unwritten.pop_front();
        }
        let number = self.ready;
        Some(Write { number, ..std::mem::take(&mut self.unwritten[0]) })
    }

    /// Returns a record of the newest vote. Its commit index is capped at `last`, the last entry before this record in the log.
    /// With a higher commit index, a restart after a crash could treat old entries as committed, although they were about to be
    /// replaced.
    pub(super) fn vote_up_to(&self, last: u64) -> Record {
        let state = &self.node.store().hard_state;
        let last = if broken(Rule::CommitAfterEntries) { u64::MAX } else { last };
        vote_record(Vote { term: state.term, member: state.vote, commit: state.commit.min(last) })
    }

    /// Returns copies of the newest records of the vote and of the quarantine (the ban on voting). A write that releases files needs
    /// these copies, because the originals may be in those files.
    pub(super) fn vote_again(&self) -> Vec<Record> {
        let records = [self.vote_up_to(u64::MAX), quarantine_record(self.quarantine)];
        if broken(Rule::CarryVoteOver) || self.answers.is_some() { Vec::new() } else { records.into() }
    }

    /// Adds the commit index to the next write. After a restart, that index determines the membership until there is a leader.
    pub fn note_commit(&mut self) {
        let records = self.vote_again();
        self.open_write().records.extend(records);
    }

    /// Adds an entry of the newest `Ready` to the open write. If that fills the write, opens a new write.
    pub(super) fn write_entry(&mut self, record: Record) {
        let (number, bytes_max) = (self.ready - 1, WRITE_MESSAGES_MAX * self.settings.message_bytes);
        let write = self.open_write();
        write.entries_bytes += record.payload.len();
        write.records.push(record);
        if write.entries_bytes >= bytes_max {
            write.number = number;
            self.unwritten.push_back(Write::default());
        }
    }

    pub(super) fn open_write(&mut self) -> &mut Write {
        self.unwritten.back_mut().expect("there is always a write to add to")
    }

    pub(super) fn nothing_to_write(&self) -> bool {
        self.unwritten.iter().all(|write| write.records.is_empty())
    }
}

/// Builds a checkpoint record, which stores a position in the log, its membership, and the extra fields in `condition`.
pub fn checkpoint(kind: Kind, at: &Position, mut condition: Condition) -> Record {
    condition.state.take_if(|state| *state >= at.index || broken(Rule::KnowNeededState));
    let payload = [at.membership.encode_to_vec(), condition.encode_to_vec()].concat();
    Record { kind, term: at.term, index: at.index, payload: payload.into() }
}

/// The last entry that the state machine must have applied to continue from this checkpoint.
pub fn needed(at: &Checkpoint) -> u64 {
    // A newly founded cluster begins with an empty state, or with the state that the founding member had before.
    let otherwise = if at.index == FOUNDING_INDEX { 0 } else { at.index };
    Condition::decode(&at.membership[..]).ok().and_then(|condition| condition.state).unwrap_or(otherwise)
}

/// Returns the log position from which the state machine continues. This is the log's start if the state lacks only entries that
/// are never delivered to the state machine.
pub fn place(start: &Checkpoint, state: Applied) -> Applied {
    let reaches_start = (needed(start)..=start.index).contains(&state.index);
    if reaches_start { Applied { index: start.index, term: start.term } } else { state }
}

pub fn quarantine_record(index: u64) -> Record {
    Record { kind: Kind::Quarantine, term: 0, index, payload: Bytes::new() }
}

pub fn vote_record(vote: Vote) -> Record {
    let payload = Bytes::copy_from_slice(&vote.member.to_le_bytes());
    Record { kind: Kind::Vote, term: vote.term, index: vote.commit, payload }
}
