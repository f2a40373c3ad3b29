//! The driver's access to row files: appends the batches that raft has committed, and marks rows as dead.
//!
//! Invariant: each file begins with all records of the store and ends with a commit. So a start needs only the newest file
//! whose beginning is intact, and the tables of the files before it.

#[cfg(test)]
mod tests;

use super::disk::disk;
use super::files::RowFiles;
use super::rewrite::Rewriter;
use super::segment::{Segment, begin, name};
use super::sync::{Request, Syncer};
use super::{FILE_BYTES, Options};
use crate::backend::files::lock::LockFile;
use crate::backend::files::row_format::{self, Applied, Commit, Header};
use crate::backend::interface::{CommitError, ReadError, RowReader, Rows, Size};
use crate::batch::{Batch, Bucket, Location, Record, StoredRecord, Version};
use crate::mvcc::State;
use crate::mvcc::image::ImageId;
use crate::threshold::Threshold;
use bytes::Bytes;
use raftstore::log::is_temporary;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The rows are synced after this many bytes have been written, so that the log can purge their entries.
const SYNC_BYTES: Threshold = Threshold::new(8 << 20, 8 << 10);
/// Size to which the write buffer shrinks after a large batch.
const BUFFER_BYTES_KEPT: usize = 1 << 20;
/// The number of bytes that are written to find out whether a full disk has space again.
const PROBE_BYTES: usize = 64 << 10;
/// If the next file cannot be created, the writer tries again after the last file has grown by this much.
const OVERRUN_BYTES: u64 = 1 << 20;

/// Key of a record that only the row files have. Its value is the index of a log entry (8 bytes) and the checksum of the
/// history up to that entry (4 bytes), both big endian.
pub const CHECKSUM: &[u8] = b"link";

pub struct RowWriter {
    options: Options,
    files: Arc<RowFiles>,
    current: Arc<Segment>,
    /// Offset of the next record.
    offset: u64,
    /// Offset at which the file is complete.
    complete_at: u64,
    commit: Commit,
    image: Option<ImageId>,
    buffer: Vec<u8>,
    unsynced: u64,
    syncer: Syncer,
    rewriter: Rewriter,
    _lock: LockFile,
}

/// The end of the last file.
pub struct Tail {
    pub current: Arc<Segment>,
    pub offset: u64,
    pub commit: Commit,
    pub image: Option<ImageId>,
}

impl RowWriter {
    /// `state` is the state that was read from the rows. `unsealed` are complete files that have no table yet.
    pub fn new(
        options: &Options,
        files: Arc<RowFiles>,
        tail: Tail,
        unsealed: Vec<(Arc<Segment>, Commit)>,
        state: State,
        lock: LockFile,
    ) -> RowWriter {
        let Tail { current, offset, commit, image } = tail;
        let rewriter = Rewriter::start(files.clone(), options, state);
        let ask = rewriter.asker();
        let syncer = Syncer::start(options.fsync, move || ask.ask());
        rewriter.follow(syncer.progress.clone());
        unsealed.into_iter().for_each(|(segment, commit)| syncer.ask(Request::Seal(segment, commit)));
        syncer.ask(Request::Sync(current.clone(), commit));
        RowWriter {
            options: options.clone(),
            files,
            current,
            offset,
            complete_at: options.file_bytes,
            commit,
            image,
            buffer: Vec::new(),
            unsynced: 0,
            syncer,
            rewriter,
            _lock: lock,
        }
    }

    /// Begins the next file if the last file is complete. `records` returns the store's records as of the last batch.
    pub fn rotate(&mut self, records: impl FnOnce() -> Vec<Record>) -> Result<(), CommitError> {
        FILE_BYTES.note(self.offset);
        if self.offset >= self.complete_at { self.begin_file(&records()) } else { Ok(()) }
    }

    /// Begins the next file if the last file has dead rows, because `defragment` removes dead rows only from complete files.
    pub fn set_garbage_apart(&mut self, records: impl FnOnce() -> Vec<Record>) -> Result<(), CommitError> {
        let usage = self.current.read(|table| table.usage);
        if usage.dead_values + usage.dead_tombstones > 0 { self.begin_file(&records()) } else { Ok(()) }
    }

    /// Stores batches that raft has committed. A power cut can remove them from the row files until `synced` returns at least their
    /// log index. `checksum` is the checksum of the history up to the last batch.
    pub fn store(
        &mut self,
        batches: &[Arc<Batch>],
        applied: Applied,
        checksum: Option<u32>,
    ) -> Result<(), CommitError> {
        self.buffer.clear();
        let (mut offsets, mut next_location) = (Vec::new(), self.commit.next_location);
        for batch in batches {
            for row in &batch.rows {
                offsets.push(self.buffer.len() as u64);
                row_format::put_row(&mut self.buffer, self.current.seed, &row.into());
                next_location = row.version.location + 1;
            }
            for record in &batch.records {
                row_format::put_stored(&mut self.buffer, self.current.seed, &record.to_stored());
            }
        }
        if let Some(checksum) = checksum {
            let value = Some([&applied.index.to_be_bytes()[..], &checksum.to_be_bytes()].concat());
            let record = StoredRecord { bucket: Bucket::Meta as i64, key: CHECKSUM.to_vec(), value };
            row_format::put_stored(&mut self.buffer, self.current.seed, &record);
        }
        let versions = batches.iter().flat_map(|batch| &batch.rows).map(|row| &row.version);
        self.append(versions.zip(offsets), Commit { applied, next_location })
    }

    /// The last log index whose effects survive a power cut.
    pub fn synced(&self) -> u64 {
        self.syncer.progress.applied.load(Ordering::Acquire)
    }

    /// Waits for the syncs that were asked for.
    pub fn wait_for_syncs(&self) {
        self.syncer.wait();
    }

    /// Writes the buffer, followed by a commit. `rows` lists the rows in the buffer with their offsets.
    fn append<'a>(
        &mut self,
        rows: impl IntoIterator<Item = (&'a Version, u64)>,
        commit: Commit,
    ) -> Result<(), CommitError> {
        row_format::put_commit(&mut self.buffer, self.current.seed, commit);
        if let Err(error) = self.current.file.write_all_at(&self.buffer, self.offset) {
            // Cut off the bytes that were written, so that they are not mistaken for records later.
            self.current.file.set_len(self.offset).map_err(failed)?;
            return Err(failed(error));
        }
        let (segment, offset) = (&self.current, self.offset);
        let size = self.buffer.len() as u64;
        let added = segment.write(|table| {
            let live = table.usage.live;
            for (version, at) in rows {
                table.push(segment.header.first, version, offset + at);
            }
            table.extend_to(offset + size);
            table.usage.live - live
        });
        self.files.live.fetch_add(added, Ordering::Relaxed);
        self.files.allocated.fetch_add(size, Ordering::Relaxed);
        (self.offset, self.commit) = (offset + size, commit);
        self.buffer.shrink_to(BUFFER_BYTES_KEPT);
        self.unsynced += size;
        if SYNC_BYTES.is_reached(self.unsynced) {
            self.unsynced = 0;
            self.syncer.ask(Request::Sync(self.current.clone(), commit));
        }
        Ok(())
    }

    fn begin_file(&mut self, records: &[Record]) -> Result<(), CommitError> {
        let old = self.current.header;
        let header = Header { sequence: old.sequence + 1, first: self.commit.next_location, ..old };
        let (segment, offset) = match begin(&self.options.dir, header, records, self.image, self.commit) {
            // Keep appending to the last file until there is disk space or a free file descriptor.
            Err(error) if is_temporary(&error) => {
                // The new file may not exist. If it cannot be removed, the next attempt or start replaces it.
                disk().remove_file(&self.options.dir.join(name(header.sequence))).ok();
                self.complete_at = self.offset + OVERRUN_BYTES;
                return Ok(());
            }
            begun => begun.map_err(failed)?,
        };
        // Don't count the copy of the store's records at the start of the file. With very many leases, that copy alone fills a file.
        self.complete_at = offset + self.options.file_bytes;
        let segment = Arc::new(segment);
        self.files.write().push(segment.clone());
        self.files.allocated.fetch_add(offset, Ordering::Relaxed);
        let complete = std::mem::replace(&mut self.current, segment);
        self.syncer.ask(Request::Seal(complete, self.commit));
        // Older files can be rewritten once the copy of the store's records at the start of the new file is durable.
        self.syncer.ask(Request::Sync(self.current.clone(), self.commit));
        (self.offset, self.unsynced) = (offset, 0);
        Ok(())
    }
}

fn failed(error: io::Error) -> CommitError {
    // A lack of file descriptors is treated like a full disk: in both cases nothing was stored.
    if is_temporary(&error) { CommitError::Full } else { CommitError::Fatal(error.to_string()) }
}

impl Rows for RowWriter {
    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        RowReader::load(&*self.files, versions)
    }

    fn remove(&mut self, locations: &[Location]) -> Result<(), CommitError> {
        self.files.remove(locations);
        Ok(())
    }

    fn name_image(&mut self, image: ImageId) -> Result<(), CommitError> {
        self.buffer.clear();
        row_format::put_image(&mut self.buffer, self.current.seed, image);
        self.append([], self.commit)?;
        self.image = Some(image);
        Ok(())
    }

    /// Only wakes the rewrite thread, which continues on its own. That thread is also woken whenever a file is completed.
    fn release_space(&mut self) -> Result<bool, CommitError> {
        self.rewriter.ask();
        Ok(false)
    }

    fn defragment(&mut self) -> Result<(), CommitError> {
        self.wait_for_syncs();
        self.rewriter.rewrite_all();
        Ok(())
    }

    fn probe_space(&mut self) -> Result<(), CommitError> {
        let path = self.options.dir.join("probe");
        let probe = || {
            let file = disk().create(&path)?;
            file.write_all_at(&[0; PROBE_BYTES], 0)?;
            file.sync()
        };
        let result = probe();
        match disk().remove_file(&path) {
            // If the probe failed, the file may not exist, so a failed removal matters only after a successful probe.
            Err(error) if result.is_ok() => Err(failed(error)),
            _ => result.map_err(failed),
        }
    }

    fn size(&self) -> Size {
        self.files.size()
    }
}
