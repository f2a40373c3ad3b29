//! Sends a whole store to another member, and receives it there.
//!
//! The stream begins with the store's position in the log: index and term, 8 bytes each. Encoded batches follow, each preceded
//! by its length in 4 bytes. The first batch has all records, and its `Link` describes the end of the store's history. The other
//! batches have the rows, in the order of their locations. Numbers are big endian. The stream is cut into chunks regardless of
//! where a batch ends.

use super::rowfiles::{Applied, OpenError, Receiver};
use crate::backend::interface::RowReader;
use crate::backend::kept::KeptRows;
use crate::backend::pin::Pin;
use crate::batch::{Batch, LEVEL, Link};
use crate::mvcc::ReadView;
use crate::threshold::Threshold;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use raftstore::snapshot::{CHUNK_BYTES_MAX, SnapshotSink, SnapshotSource};
use std::any::Any;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes of values read at a time.
const BYTES_MAX: Threshold = Threshold::new(512 << 10, 4 << 10);
const LENGTH_BYTES: usize = 4;
const PLACE_BYTES: usize = 16;

static RECEIVED_BYTES: AtomicU64 = AtomicU64::new(0);

/// The number of bytes received so far in the latest transfer of a store to this process. The sender does not know the total size.
pub fn received_bytes() -> u64 {
    RECEIVED_BYTES.load(Ordering::Relaxed)
}

/// The sending side, which encodes all rows and records of a pinned view.
pub struct Outgoing {
    view: ReadView,
    pin: Pin,
    reader: Arc<dyn RowReader>,
    /// `None` after the last row.
    pass: Option<KeptRows>,
    pending: BytesMut,
}

impl Outgoing {
    pub fn new(view: ReadView, pin: Pin, reader: Arc<dyn RowReader>) -> Self {
        let mut outgoing =
            Outgoing { view, pin, reader, pass: Some(KeptRows::default()), pending: BytesMut::new() };
        outgoing.pending.put_u64(outgoing.view.index);
        outgoing.pending.put_u64(outgoing.view.term);
        outgoing
            .put(&Batch { records: outgoing.view.records(), ..Batch::default() }, Some(outgoing.view.link()));
        outgoing
    }

    fn put(&mut self, batch: &Batch, end: Option<Link>) {
        let bytes = batch.encode_after(1, end);
        self.pending.put_u32(bytes.len() as u32);
        self.pending.extend_from_slice(&bytes);
    }

    fn read_rows(&mut self, mut pass: KeptRows) -> io::Result<()> {
        self.pin.touch().map_err(io::Error::other)?;
        let Some(rows) = pass.next(&self.view, &*self.reader, BYTES_MAX.get()).map_err(io::Error::other)?
        else {
            self.pass = None;
            return Ok(());
        };
        self.pass = Some(pass);
        BYTES_MAX.note(rows.iter().map(|row| row.value.len()).sum::<usize>());
        // The rows of one batch must have consecutive locations.
        for run in rows.chunk_by(|a, b| a.version.location + 1 == b.version.location) {
            self.put(&Batch { rows: run.to_vec(), ..Batch::default() }, None);
        }
        Ok(())
    }
}

impl SnapshotSource for Outgoing {
    fn index(&self) -> u64 {
        self.view.index
    }

    fn next(&mut self) -> io::Result<Option<Bytes>> {
        while self.pending.len() < CHUNK_BYTES_MAX
            && let Some(pass) = self.pass
        {
            self.read_rows(pass)?;
        }
        let piece = self.pending.split_to(self.pending.len().min(CHUNK_BYTES_MAX));
        Ok((!piece.is_empty()).then(|| piece.freeze()))
    }
}

/// The receiving side, which writes the stream into new row files.
pub struct Incoming {
    receiver: Receiver,
    /// `None` until the beginning of the stream has come.
    applied: Option<Applied>,
    /// The revision, next location and checksum at the end of the store's history. Older releases don't send this.
    end: Option<Link>,
    pending: BytesMut,
}

impl Incoming {
    pub fn new(receiver: Receiver) -> Self {
        RECEIVED_BYTES.store(0, Ordering::Relaxed);
        Incoming { receiver, applied: None, end: None, pending: BytesMut::new() }
    }

    /// Replaces this member's rows with the received files, which must be complete.
    pub fn replace(self) -> Result<(), OpenError> {
        self.receiver.replace()
    }
}

impl SnapshotSink for Incoming {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        RECEIVED_BYTES.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        self.pending.extend_from_slice(chunk);
        if self.applied.is_none() && self.pending.len() >= PLACE_BYTES {
            self.applied = Some(Applied { index: self.pending.get_u64(), term: self.pending.get_u64() });
        }
        while self.applied.is_some()
            && let Some(mut length) = self.pending.get(..LENGTH_BYTES)
        {
            let end = LENGTH_BYTES + length.get_u32() as usize;
            if self.pending.len() < end {
                break;
            }
            let batch = self.pending.split_to(end).freeze().slice(LENGTH_BYTES..);
            let (batch, end) = Batch::decode_linked(batch, LEVEL).map_err(io::Error::other)?;
            self.end = self.end.or(end);
            self.receiver.add(&batch).map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn finish(&mut self) -> io::Result<()> {
        match self.applied {
            Some(applied) if self.pending.is_empty() => {
                // The newest rows may have been compacted, but their locations must not be used again.
                self.receiver.skip_to(self.end.map_or(0, |end| end.location));
                self.receiver.finish(applied).map_err(io::Error::other)
            }
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    fn index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index)
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::memory;
    use crate::backend::pin::Pins;
    use crate::batch::{Record, Row, Version};
    use std::time::Instant;

    #[test]
    fn rows_that_compaction_removes_meanwhile_are_not_sent() {
        let mut opened = memory::open();
        let row = |location: u64, key: &'static str, version| {
            let mod_revision = location as i64 + 1;
            let version = Version { mod_revision, version, location, ..Version::default() };
            Row { sub: 0, key: key.into(), version, value: Bytes::new() }
        };
        let first = opened.state.next_location;
        let rows = vec![
            row(first, "deleted", 1),
            row(first + 1, "deleted", 0),
            row(first + 2, "kept", 1),
            row(first + 3, "kept", 2),
        ];
        let compacted = Record::CompactRevision(first as i64 + 4);
        let batch = Arc::new(Batch { rows, records: vec![compacted], ..Batch::default() });
        opened.state.absorb(&batch);
        opened.storage.append(&batch).unwrap();
        let pin = Pins::default().take(0, Instant::now(), None);
        let mut outgoing = Outgoing::new(Arc::new(opened.state), pin, opened.reader);
        let mut sent = BytesMut::new();
        while let Some(piece) = outgoing.next().unwrap() {
            sent.extend_from_slice(&piece);
        }
        let mut sent = sent.freeze().slice(PLACE_BYTES..);
        let mut locations = Vec::new();
        while sent.has_remaining() {
            let length = sent.get_u32() as usize;
            let batch = Batch::decode(sent.split_to(length), LEVEL).unwrap();
            locations.extend(batch.rows.iter().map(|row| row.version.location));
        }
        assert_eq!(locations, [first + 3]);
    }
}
