//! Opening of the log: finds the records in the segment files and replays them into [`Contents`].
//!
//! Opening changes nothing but the tail of the last batch: the part that a crash has torn is cut off, and the rest is synced. So
//! opening may itself be interrupted and repeated. Damage to bytes that had been durable is never cut off silently.

use super::blocks::Blocks;
use super::record::{HEADER_BYTES, Kind};
use super::segment::{self, Found, Owner, SEGMENT_HEADER_BYTES};
use super::{Log, Place, SEGMENT_BYTES, Segment};
use crate::vfs::{Vfs, VfsFile};
use bytes::Bytes;
use prost::Message as _;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

/// A point in the log, and the encoded membership in force there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    pub index: u64,
    pub term: u64,
    pub membership: Bytes,
}

/// Extra fields of a checkpoint record, which follow the membership in the same protobuf message.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Condition {
    /// The last entry that the state machine must have applied to continue from this checkpoint. Any later entries up to the
    /// checkpoint are membership changes or the empty first entries of new leaders, which the state machine never sees. `None` means
    /// that it must have applied all entries.
    #[prost(uint64, optional, tag = "15")]
    pub state: Option<u64>,
    /// Has the same effect as a [`Kind::Quarantine`] record (a ban on voting) after the checkpoint. It is a field, because a crash
    /// could lose a separate record.
    #[prost(uint64, tag = "16")]
    pub quarantine: u64,
    /// See [`Contents::vote_is_lost`].
    #[prost(bool, tag = "17")]
    pub vote_is_lost: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    pub term: u64,
    /// The member that this member voted for in this term, or zero if it has not voted.
    pub member: u64,
    pub commit: u64,
}

/// An entry of the log without its payload.
pub struct Slot<F> {
    pub kind: Kind,
    pub term: u64,
    pub place: Place<F>,
}

/// Contents of the files.
pub struct Contents<F> {
    /// The log holds the entries after this point.
    pub start: Checkpoint,
    pub entries: VecDeque<Slot<F>>,
    pub vote: Vote,
    /// True if damage may have destroyed a newer vote. [`crate::machine`] then works out in which terms the member may vote again.
    pub vote_is_lost: bool,
    /// The highest index that the member may have acknowledged to a leader, even if that entry has been lost.
    pub reached: u64,
    /// Snapshot that the state machine was about to install.
    pub incoming: Option<Checkpoint>,
    /// The member must not vote until it has the entries up to this index again. Zero if it may vote.
    pub quarantine: u64,
    /// True if the last batch was incomplete and has been cut off.
    pub torn: bool,
    /// Set if entries are missing because of damage. [`crate::start::repair`] must resolve this before the contents are used.
    pub hole: Option<Hole<F>>,
}

impl<F> Contents<F> {
    /// Term of the entry at `index`, which may also be the index of `start`.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        match index.checked_sub(self.start.index)? {
            0 => Some(self.start.term),
            number => self.entries.get(number as usize - 1).map(|slot| slot.term),
        }
    }
}

/// A log in two parts, with damage between them. `Contents::entries` is the second part.
pub struct Hole<F> {
    pub damage: Damage,
    /// True if only payloads of entries are damaged. Otherwise a vote or a membership change may be lost, and the log has to
    /// be reset.
    pub repairable: bool,
    /// True if the damage may have destroyed entries whose indexes are unknown.
    hides_entries: bool,
    /// Index of the first entry before the damage.
    pub first: u64,
    pub entries: VecDeque<Slot<F>>,
    /// Index of the first entry after the damage, or [`UNKNOWN`] if no entry follows.
    pub goes_on: u64,
}

/// Size of a vote record's payload.
const VOTE_BYTES: usize = 8;

/// Placeholder for the index of the first entry after damage, until such an entry is found.
pub const UNKNOWN: u64 = u64::MAX;

/// Damaged bytes in the log: they were synced to disk, but can't be read back.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the raft log is damaged: {file} fails verification at offset {offset}")]
pub struct Damage {
    pub file: String,
    pub offset: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{file}: {error}")]
    Io { file: String, error: io::Error },
    #[error("{dir} lacks a part of the raft log: expected entry {expected}, but found entry {found}")]
    Missing { dir: String, expected: u64, found: u64 },
    #[error("{file} belongs to member {:x} of cluster {:x}, not to this member", owner.member, owner.cluster)]
    Foreign { file: String, owner: Owner },
}

impl<V: Vfs> Log<V> {
    /// Opens the log in the directory, or begins an empty one.
    pub fn open(vfs: V, owner: Owner) -> Result<(Log<V>, Contents<V::File>), OpenError> {
        Log::open_with(vfs, owner, SEGMENT_BYTES)
    }

    pub fn open_with(
        vfs: V,
        owner: Owner,
        segment_bytes: usize,
    ) -> Result<(Log<V>, Contents<V::File>), OpenError> {
        Log::open_up_to(vfs, owner, segment_bytes, u64::MAX)
    }

    /// Reads the log again. If the log has only one segment, the reserved space after its records is not read.
    pub fn reopen(self) -> Result<(Log<V>, Contents<V::File>), OpenError> {
        let end = if self.segments.len() == 1 { self.offset as u64 } else { u64::MAX };
        Log::open_up_to(self.vfs, self.owner, self.segment_bytes, end)
    }

    /// Opens the log, reading each file only up to offset `end`. No file may have a record after that offset.
    fn open_up_to(
        vfs: V,
        owner: Owner,
        segment_bytes: usize,
        end: u64,
    ) -> Result<(Log<V>, Contents<V::File>), OpenError> {
        let io = |name: &str| {
            let file = vfs.describe(name);
            move |error| OpenError::Io { file, error }
        };
        let mut sequences: Vec<u64> =
            vfs.names().map_err(io(""))?.iter().filter_map(|name| segment::sequence(name)).collect();
        sequences.sort_unstable();
        let mut replay = Replay::default();
        let mut log = Log {
            owner,
            segment_bytes,
            segments: VecDeque::new(),
            next: None,
            next_is_recycled: false,
            blocks: Blocks::reserved(segment_bytes),
            preparing: 0,
            prepare_from: segment_bytes / 2,
            seed: 0,
            offset: SEGMENT_HEADER_BYTES,
            previous: 0,
            buffer: Vec::new(),
            sync_time: std::time::Duration::ZERO,
            has_checkpoint: false,
            vfs: vfs.clone(),
        };
        for sequence in sequences {
            let name = segment::name(sequence);
            let file = Arc::new(vfs.open(&name).map_err(io(&name))?);
            let bytes = read(&*file, end).map_err(io(&name))?;
            if let Some((_, other)) = segment::read_header(&bytes).filter(|(_, other)| *other != owner) {
                return Err(OpenError::Foreign { file: vfs.describe(&name), owner: other });
            }
            let seed = segment::seed(owner, sequence);
            let scan = segment::scan(seed, &bytes);
            let (Some(first), Some(last)) = (scan.records.first(), scan.records.last()) else {
                // A file without a record was prepared for later use, or a crash has torn its first batch.
                log.next.get_or_insert(file);
                continue;
            };
            if segment::read_header(&bytes).is_none() {
                // The records prove that this member owns the file. Rewrite the segment header, because a damaged identity file is
                // restored from that header.
                file.write_at(0, &segment::header(owner, sequence))
                    .and_then(|()| file.sync())
                    .map_err(io(&name))?;
                tracing::warn!("the header of {} was damaged; rewriting it", vfs.describe(&name));
            }
            if let Some(before) = log.segments.back() {
                // A segment begins only after the previous one was synced to its end, so a break in the checksum chain is damage.
                if first.header.previous != log.previous || before.sequence + 1 != sequence {
                    let file = vfs.describe(&segment::name(before.sequence));
                    let files = sequence.saturating_sub(before.sequence) as usize;
                    let bytes = (files * segment_bytes).saturating_sub(log.offset);
                    replay.damage(Damage { file, offset: log.offset as u64 }, bytes, None);
                }
            }
            let (mut last_index, mut from) = (0, 0);
            for gap in &scan.gaps {
                last_index = last_index.max(replay.take(&file, seed, &bytes, &scan.records[from..gap.after]));
                let damage = Damage { file: vfs.describe(&name), offset: gap.offset as u64 };
                replay.damage(damage, gap.bytes, gap.entry);
                from = gap.after;
            }
            last_index = last_index.max(replay.take(&file, seed, &bytes, &scan.records[from..]));
            log.next = None;
            log.segments.push_back(Segment { sequence, file, last_index });
            (log.seed, log.offset, log.previous) = (seed, scan.end, last.header.checksum);
            replay.contents.torn = scan.torn;
        }
        replay.close_hole();
        let expected = replay.contents.start.index + 1;
        if replay.contents.hole.is_none() && !replay.contents.entries.is_empty() && replay.first != expected {
            return Err(OpenError::Missing { dir: vfs.describe(""), expected, found: replay.first });
        }
        log.complete(&io)?;
        Ok((log, replay.contents))
    }

    /// Makes the kept records durable, or creates the first segment.
    fn complete<E>(&mut self, io: &dyn Fn(&str) -> E) -> Result<(), OpenError>
    where
        E: FnOnce(io::Error) -> OpenError + 'static,
    {
        if let Some(current) = self.segments.back() {
            current.file.sync().map_err(io(&segment::name(current.sequence)))?;
            // A crash may have come between renaming a released file and syncing the directory. Sync it now, or the next
            // segment could be lost together with its name.
            return self.vfs.sync_names().map_err(io(""));
        }
        let name = segment::name(1);
        let file = match self.next.take() {
            Some(file) => file,
            None => Arc::new(self.vfs.create(&name, self.segment_bytes as u64).map_err(io(&name))?),
        };
        self.vfs.sync_names().map_err(io(""))?;
        self.seed = segment::seed(self.owner, 1);
        self.segments.push_back(Segment { sequence: 1, file, last_index: 0 });
        Ok(())
    }
}

pub fn read(file: &impl VfsFile, end: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; file.length()?.min(end) as usize];
    let count = file.read_at(0, &mut bytes)?;
    bytes.truncate(count);
    Ok(bytes)
}

/// Replays the records in their order. For each index, and for the vote, the newest record counts.
struct Replay<F> {
    contents: Contents<F>,
    /// Index of the first entry in `contents.entries`.
    first: u64,
}

impl<F> Default for Replay<F> {
    fn default() -> Self {
        let contents = Contents {
            start: Checkpoint::default(),
            entries: VecDeque::new(),
            vote: Vote::default(),
            vote_is_lost: false,
            reached: 0,
            incoming: None,
            quarantine: 0,
            torn: false,
            hole: None,
        };
        Replay { contents, first: 1 }
    }
}

impl<F> Replay<F> {
    /// Replays one segment and returns the highest index of an entry in it.
    fn take(&mut self, file: &Arc<F>, seed: u32, bytes: &[u8], records: &[Found]) -> u64 {
        let mut last_index = 0;
        for Found { offset, header } in records {
            let payload = offset + HEADER_BYTES..;
            let payload = &bytes[payload][..header.payload_bytes as usize];
            // Only checkpoint records have the extra fields of a `Condition`.
            let condition = || Condition::decode(payload).unwrap_or_default();
            let checkpoint = || Checkpoint {
                index: header.index,
                term: header.term,
                membership: Bytes::copy_from_slice(payload),
            };
            match header.kind {
                Kind::Entry | Kind::Change => {
                    let place = Place {
                        file: Arc::clone(file),
                        seed,
                        offset: *offset as u64,
                        record_bytes: header.record_bytes() as u32,
                    };
                    self.entry(header.index, Slot { kind: header.kind, term: header.term, place });
                    last_index = last_index.max(header.index);
                }
                Kind::Vote => {
                    let member = payload.try_into().map_or(0, u64::from_le_bytes);
                    self.contents.vote = Vote { term: header.term, member, commit: header.index };
                    self.contents.vote_is_lost = false;
                }
                Kind::Start => {
                    if condition().quarantine > 0 {
                        self.contents.quarantine = condition().quarantine;
                    }
                    self.start(checkpoint());
                }
                Kind::Reset => {
                    self.contents.entries.clear();
                    self.contents.hole = None;
                    self.contents.quarantine = condition().quarantine;
                    self.contents.vote_is_lost |= condition().vote_is_lost;
                    self.contents.incoming = None;
                    self.contents.reached = header.index;
                    self.first = header.index + 1;
                    self.contents.start = checkpoint();
                }
                Kind::Incoming => self.contents.incoming = Some(checkpoint()),
                Kind::Quarantine => self.contents.quarantine = header.index,
            }
        }
        last_index
    }

    fn entry(&mut self, index: u64, slot: Slot<F>) {
        let next = self.first + self.contents.entries.len() as u64;
        if self.contents.entries.is_empty() || index < self.first || index > next {
            self.contents.entries.clear();
            self.first = index;
        }
        self.contents.reached = index;
        self.contents.entries.truncate((index - self.first) as usize);
        self.contents.entries.push_back(slot);
    }

    fn start(&mut self, start: Checkpoint) {
        let known = self.first != UNKNOWN;
        if known && (self.first <= start.index || self.contents.entries.is_empty()) {
            let passed = (start.index + 1).saturating_sub(self.first) as usize;
            self.contents.entries.drain(..passed.min(self.contents.entries.len()));
            self.first = start.index + 1;
        }
        self.contents.reached = self.contents.reached.max(start.index);
        self.contents.start = start;
    }

    /// Notes damage at the current position, after which entries may be missing. Only the first damage is reported. If only the
    /// payload of an entry is damaged, `entry` is that entry's index.
    fn damage(&mut self, damage: Damage, bytes: usize, entry: Option<u64>) {
        let is_payload = entry.is_some();
        // A damaged range with exactly the size of a vote record cannot contain an entry. An entry's payload is either empty or longer
        // than a vote's payload.
        let hides_entries = !is_payload && bytes != HEADER_BYTES + VOTE_BYTES;
        self.contents.vote_is_lost |= !is_payload;
        self.contents.reached += if is_payload { 1 } else { bytes.div_ceil(HEADER_BYTES) as u64 };
        let mut entries = std::mem::take(&mut self.contents.entries);
        // When the damaged entry was written, it replaced all existing entries with the same or a higher index.
        let replaced = entry.unwrap_or(UNKNOWN);
        if let Some(hole) = &mut self.contents.hole {
            hole.repairable &= is_payload;
            hole.hides_entries |= hides_entries;
            hole.entries.truncate(replaced.min(self.first).saturating_sub(hole.first) as usize);
        } else {
            entries.truncate(replaced.saturating_sub(self.first) as usize);
            self.contents.hole = Some(Hole {
                damage,
                repairable: is_payload,
                hides_entries,
                first: self.first,
                entries,
                goes_on: UNKNOWN,
            });
        }
        self.first = UNKNOWN;
    }

    /// Joins the two parts of the log if no entry is missing between them. That is the case if the damaged record was older than
    /// the log's start, or if a newer record has replaced the damaged record.
    fn close_hole(&mut self) {
        let Some(mut hole) = self.contents.hole.take() else { return };
        let start = self.contents.start.index;
        // If a snapshot was received before the damage, the damage may hide the snapshot's reset record. That record made the
        // earlier entries invalid.
        let may_lack_reset = !hole.repairable && self.contents.incoming.is_some();
        if self.contents.start.membership.is_empty() || self.contents.vote_is_lost || may_lack_reset {
            // Keep the hole: the log's beginning, a reset or a vote may be lost. If the member has lost its vote, it could vote twice
            // in one term.
            self.contents.hole = Some(hole);
            return;
        }
        if self.first <= start + 1 {
            return;
        }
        let next = hole.first + hole.entries.len() as u64;
        let before = (hole.first..=next).contains(&self.first).then(|| (self.first - hole.first) as usize);
        // An entry in the damaged range may have replaced an earlier entry, unless the terms on both sides of the damage are equal.
        let fits = |before: &usize| {
            let term = before.checked_sub(1).map(|last| hole.entries[last].term);
            !hole.hides_entries || term.is_none_or(|term| term == self.contents.entries[0].term)
        };
        // If the entries before the damage begin later than the log's start, then the damaged record had advanced that start, and
        // the earlier files have been removed.
        let reaches_start = hole.first <= start + 1;
        if reaches_start
            && !self.contents.entries.is_empty()
            && let Some(before) = before.filter(fits)
        {
            hole.entries.truncate(before);
            hole.entries.append(&mut self.contents.entries);
            (self.contents.entries, self.first) = (hole.entries, hole.first);
            let passed = (start + 1).saturating_sub(self.first) as usize;
            self.contents.entries.drain(..passed.min(self.contents.entries.len()));
            self.first = self.first.max(start + 1);
            return;
        }
        hole.goes_on = self.first;
        self.contents.hole = Some(hole);
    }
}
