//! The durable log: records in segment files, appended in batches with one sync each.
//!
//! Invariant: when [`Log::write`] returns, the batch and everything before it survive a power failure.
//! [`crate::machine`] decides what is written, and the thread that owns the [`Log`] carries it out; nothing else touches the
//! files. The log doesn't know what entries mean, and it never changes a record that was written: a newer record with the
//! same index replaces the older one. docs/internals/formats/raft-log.md describes the files byte by byte.
//!
//! An error is fatal unless [`is_temporary`] says otherwise: the caller ends the process, because it is unknown which bytes have
//! reached the disk. After a temporary error, such as a full disk, the same batch can be written again.

mod blocks;
pub mod inspect;
mod open;
mod record;
mod segment;
#[cfg(test)]
mod tests;

pub use open::{Checkpoint, Condition, Contents, Damage, OpenError, Slot, Vote};
pub use record::{Kind, Record};
pub use segment::Owner;

use crate::rules::{Rule, broken};
use crate::vfs::{Vfs, VfsFile};
use blocks::Blocks;
use bytes::Bytes;
use segment::SEGMENT_HEADER_BYTES;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Space reserved for a segment file. A batch that doesn't fit in the rest of a segment begins the next one.
pub const SEGMENT_BYTES: usize = 32 << 20;

/// Largest payload of an entry.
pub const ENTRY_BYTES_MAX: usize = 64 << 20;

/// Position of an entry's payload in the segment files.
pub struct Place<F> {
    file: Arc<F>,
    seed: u32,
    offset: u64,
    record_bytes: u32,
}

impl<F> Clone for Place<F> {
    fn clone(&self) -> Self {
        Place { file: Arc::clone(&self.file), ..*self }
    }
}

impl<F: VfsFile> Place<F> {
    /// Reads the payload again and verifies it.
    pub fn read(&self) -> io::Result<Bytes> {
        let mut bytes = vec![0; self.record_bytes as usize];
        let count = self.file.read_at(self.offset, &mut bytes)?;
        match segment::record_at(self.seed, &bytes[..count], 0) {
            Some(header) => {
                let payload = record::HEADER_BYTES..record::HEADER_BYTES + header.payload_bytes as usize;
                Ok(Bytes::from(bytes).slice(payload))
            }
            None => {
                let text = format!(
                    "the raft log is damaged: the record at offset {} fails verification",
                    self.offset
                );
                Err(io::Error::new(io::ErrorKind::InvalidData, text))
            }
        }
    }
}

impl<F> Place<F> {
    pub fn record_bytes(&self) -> usize {
        self.record_bytes as usize
    }

    /// True if the record has no payload.
    pub fn is_empty(&self) -> bool {
        self.record_bytes as usize == record::HEADER_BYTES
    }
}

struct Segment<F> {
    sequence: u64,
    file: Arc<F>,
    /// Highest index of an entry in the file; zero if it holds none.
    last_index: u64,
}

/// The writing side of the log. One thread owns it.
pub struct Log<V: Vfs> {
    vfs: V,
    owner: Owner,
    segment_bytes: usize,
    /// The files that hold the log; the last one is written to.
    segments: VecDeque<Segment<V::File>>,
    /// The file for the next segment. It already has that segment's file name.
    next: Option<Arc<V::File>>,
    /// True if `next` is a recycled file, which has held an older segment.
    next_is_recycled: bool,
    blocks: Blocks,
    /// Sequence number of the newest segment file that was, or is being, created in advance.
    preparing: u64,
    /// When the current segment is filled up to this offset, the file for the next segment is created.
    prepare_from: usize,
    seed: u32,
    offset: usize,
    previous: u32,
    buffer: Vec<u8>,
    /// Time that the last sync took.
    sync_time: Duration,
    /// True if the last batch has a checkpoint.
    has_checkpoint: bool,
}

impl<V: Vfs> Log<V> {
    /// Writes the records as one batch and syncs them. Returns a place for each record.
    ///
    /// # Errors
    /// After a temporary error, no part of the batch counts as written, and the caller must retry it before any other batch.
    pub fn write(&mut self, records: &[Record]) -> io::Result<Vec<Place<V::File>>> {
        let size: usize = records.iter().map(|record| record::record_bytes(record.payload.len())).sum();
        if self.offset > SEGMENT_HEADER_BYTES && self.offset + size > self.segment_bytes {
            self.begin_segment()?;
        }
        let begins_file = self.offset == SEGMENT_HEADER_BYTES;
        self.buffer.clear();
        if begins_file {
            self.buffer.extend_from_slice(&segment::header(self.owner, self.current().sequence));
        }
        let start = if begins_file { 0 } else { self.offset };
        let batch = u32::try_from(self.offset).expect("a segment is shorter than 4 GiB");
        let mut places = Vec::with_capacity(records.len());
        let previous = self.previous;
        for record in records {
            let offset = (start + self.buffer.len()) as u64;
            self.previous = record.write(self.seed, self.previous, batch, &mut self.buffer);
            let record_bytes = record::record_bytes(record.payload.len()) as u32;
            places.push(Place {
                file: Arc::clone(&self.current().file),
                seed: self.seed,
                offset,
                record_bytes,
            });
        }
        let current = self.segments.back_mut().expect("a log has a current segment");
        let zeroed = self.blocks.zero_ahead(&*current.file, start..start + self.buffer.len());
        if let Err(error) = zeroed.and_then(|()| current.file.write_at(start as u64, &self.buffer)) {
            self.previous = previous;
            // Clear the buffer, so that this failed batch is not reported as the last batch.
            self.buffer.clear();
            return Err(error);
        }
        let has = |kind| records.iter().any(|record| record.kind == kind);
        self.has_checkpoint = has(Kind::Start) || has(Kind::Reset);
        if !(broken(Rule::SyncVotes) && has(Kind::Vote) || broken(Rule::SyncEntries) && has(Kind::Entry)) {
            let started = Instant::now();
            // A failed sync is never a temporary error, because the kernel may have dropped the data.
            current.file.sync().map_err(io::Error::other)?;
            self.sync_time = started.elapsed();
        }
        let entries = records.iter().filter(|record| record.kind.is_entry()).map(|record| record.index);
        current.last_index = current.last_index.max(entries.max().unwrap_or(0));
        self.offset = start + self.buffer.len();
        self.buffer.shrink_to(BUFFER_BYTES_KEPT);
        Ok(places)
    }

    /// Releases the files at the beginning of the log that hold only entries up to `index`. The caller must have written a
    /// [`Kind::Start`] or [`Kind::Reset`] record for this index or a later index, so that a restart does not expect those entries.
    pub fn release(&mut self, index: u64) -> io::Result<()> {
        while self.segments.len() > 1 && self.segments[0].last_index <= index {
            let old = self.segments.pop_front().expect("the log has more than one segment");
            // Do not recycle the file if the next segment already has a file, or that file is being created.
            if self.next.is_some() || self.preparing == self.current().sequence + 1 {
                self.vfs.remove(&segment::name(old.sequence))?;
                continue;
            }
            // Recycle the file. Overwriting allocated blocks changes no metadata, so each later sync is faster.
            self.vfs.rename(&segment::name(old.sequence), &segment::name(self.current().sequence + 1))?;
            self.vfs.sync_names()?;
            (self.next, self.next_is_recycled) = (Some(old.file), true);
        }
        Ok(())
    }

    /// Returns a job that creates the file for the next segment in advance, if that file is due.
    ///
    /// The job can run on another thread, and its result must be passed to [`Log::prepared`]. Until then, a write that needs the
    /// file fails and has to be retried. If no job was requested, such a write creates the file itself.
    pub fn preparation(&mut self) -> Option<impl FnOnce() -> io::Result<Arc<V::File>> + Send + use<V>> {
        let sequence = self.current().sequence + 1;
        if self.next.is_some() || self.preparing == sequence || self.offset < self.prepare_from {
            return None;
        }
        self.preparing = sequence;
        let (vfs, bytes) = (self.vfs.clone(), self.segment_bytes);
        Some(move || create(&vfs, sequence, bytes))
    }

    /// Takes in the result of [`Log::preparation`].
    ///
    /// # Errors
    /// Returns the job's error unless it is temporary. After a temporary error, a new job is offered once more data is written.
    pub fn prepared(&mut self, file: io::Result<Arc<V::File>>) -> io::Result<()> {
        match file {
            Ok(file) => self.next = Some(file),
            Err(error) if is_temporary(&error) => {
                self.preparing = 0;
                self.prepare_from = self.offset + self.segment_bytes / 16;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Space reserved for each file.
    pub fn segment_bytes(&self) -> usize {
        self.segment_bytes
    }

    /// File and offset at which the last batch begins. `None` if no batch was written since the log was opened.
    #[cfg(any(test, feature = "simulator"))]
    pub fn last_batch(&self) -> Option<(String, usize)> {
        let begin = self.offset.saturating_sub(self.buffer.len());
        (!self.buffer.is_empty()).then(|| (segment::name(self.current().sequence), begin))
    }

    /// Size of the last batch, and the time that its sync took.
    pub fn last_write(&self) -> (usize, Duration) {
        (self.buffer.len(), self.sync_time)
    }

    /// True if the last batch has moved the beginning of the log.
    pub fn wrote_checkpoint(&self) -> bool {
        self.has_checkpoint
    }

    /// Number of bytes that the log's files take.
    pub fn bytes(&self) -> u64 {
        (self.segments.len() as u64 + u64::from(self.next.is_some())) * self.segment_bytes as u64
    }

    fn current(&self) -> &Segment<V::File> {
        self.segments.back().expect("a log has a current segment")
    }

    fn begin_segment(&mut self) -> io::Result<()> {
        let sequence = self.current().sequence + 1;
        let file = match self.next.take() {
            Some(file) => file,
            None if self.preparing == sequence => return Err(io::ErrorKind::WouldBlock.into()),
            None => create(&self.vfs, sequence, self.segment_bytes)?,
        };
        self.segments.push_back(Segment { sequence, file, last_index: 0 });
        let is_recycled = std::mem::take(&mut self.next_is_recycled);
        self.blocks = Blocks::reserved(if is_recycled { 0 } else { self.segment_bytes });
        self.prepare_from = self.segment_bytes / 2;
        self.seed = segment::seed(self.owner, sequence);
        self.offset = SEGMENT_HEADER_BYTES;
        Ok(())
    }
}

/// Reads the owner of the log in this directory from the segment headers.
pub fn owner(vfs: &impl Vfs) -> io::Result<Option<Owner>> {
    for name in vfs.names()?.iter().filter(|name| segment::sequence(name).is_some()) {
        let mut header = [0; SEGMENT_HEADER_BYTES];
        vfs.open(name)?.read_at(0, &mut header)?;
        if let Some((_, owner)) = segment::read_header(&header) {
            return Ok(Some(owner));
        }
    }
    Ok(None)
}

/// Removes all files of the log.
pub fn remove(vfs: &impl Vfs) -> io::Result<()> {
    for name in vfs.names()?.iter().filter(|name| segment::sequence(name).is_some()) {
        vfs.remove(name)?;
    }
    vfs.sync_names()
}

/// True if a retry can succeed: there is no space or no free file descriptor, or another thread is still creating the file.
pub fn is_temporary(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull, WouldBlock};
    let errno = error.raw_os_error().map(rustix::io::Errno::from_raw_os_error);
    matches!(error.kind(), StorageFull | QuotaExceeded | WouldBlock)
        || matches!(errno, Some(rustix::io::Errno::MFILE | rustix::io::Errno::NFILE))
}

/// Creates a segment's file durably.
fn create<V: Vfs>(vfs: &V, sequence: u64, bytes: usize) -> io::Result<Arc<V::File>> {
    let name = segment::name(sequence);
    let file = match vfs.create(&name, bytes as u64) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => vfs.open(&name)?,
        Err(error) => {
            // Remove the file, because its space may be only partly reserved. If the file was never created, the removal fails harmlessly.
            vfs.remove(&name).ok();
            return Err(error);
        }
        Ok(file) => file,
    };
    file.sync().map_err(io::Error::other)?;
    if !broken(Rule::SyncNames) {
        vfs.sync_names()?;
    }
    Ok(Arc::new(file))
}

/// Size to which the write buffer shrinks after a large batch.
const BUFFER_BYTES_KEPT: usize = 1 << 20;
