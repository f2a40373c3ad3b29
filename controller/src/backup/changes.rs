//! The content of a file of changes: one zstd frame with a [`Header`] and [`Revision`]s, as length-prefixed protobuf messages.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use bytes::Bytes;
use jiff::Timestamp;
use prost::Message;
use proto::mvccpb::Event;
use sha2::{Digest, Sha256};

use super::names::Changes;

const FORMAT: u32 = 1;
const LEVEL: i32 = 1;
/// Uncompressed size at which a file is complete.
const FULL_BYTES: usize = 1 << 20;
/// Limit on the uncompressed size when reading. A file has about [`FULL_BYTES`], unless a single revision is larger.
const BYTES_MAX: u64 = 2 << 30;

#[derive(Message)]
struct Header {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(string, tag = "2")]
    series: String,
    #[prost(int64, tag = "3")]
    first: i64,
}

#[derive(Clone, Message)]
pub struct Revision {
    /// The time at which the controller saw this revision, in milliseconds since 1970.
    #[prost(int64, tag = "1")]
    pub milliseconds: i64,
    #[prost(message, repeated, tag = "2")]
    pub events: Vec<Event>,
    /// The granted TTL in seconds of each lease that the events name, by lease ID.
    #[prost(btree_map = "int64, int64", tag = "3")]
    pub leases: BTreeMap<i64, i64>,
}

pub fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}

/// Computes the digest of one revision's events. See [`Changes::tail`].
pub fn tail(events: &[Event]) -> String {
    let mut hash = Sha256::new();
    events.iter().for_each(|event| hash.update(event.encode_to_vec()));
    hex::encode(&hash.finalize()[..4])
}

impl Revision {
    pub fn number(&self) -> i64 {
        self.events.first().map_or(0, revision_of)
    }

    pub fn time(&self) -> Timestamp {
        Timestamp::from_millisecond(self.milliseconds).unwrap_or_default()
    }
}

/// Compresses the content of a file as it is added, so that only the compressed bytes are kept in memory.
pub struct Writer {
    frame: zstd::Encoder<'static, Vec<u8>>,
    message: Vec<u8>,
    /// Size of the content before compression.
    bytes: usize,
}

impl Writer {
    pub fn new(series: &str, first: i64) -> io::Result<Writer> {
        // Every buffer has the same capacity, so the allocator can reuse the memory of the previous one.
        let frame = zstd::Encoder::new(Vec::with_capacity(FULL_BYTES + FULL_BYTES / 8), LEVEL)?;
        let mut writer = Writer { frame, message: Vec::new(), bytes: 0 };
        writer.add(&Header { format: FORMAT, series: series.to_owned(), first })?;
        Ok(writer)
    }

    pub fn add(&mut self, message: &impl Message) -> io::Result<()> {
        self.message.clear();
        message.encode_length_delimited(&mut self.message)?;
        self.bytes += self.message.len();
        self.frame.write_all(&self.message)
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= FULL_BYTES
    }

    pub fn finish(self) -> io::Result<Vec<u8>> {
        self.frame.finish()
    }
}

/// Decodes a file of changes, and checks that its header and its revisions match the file name.
pub fn read(file: &Changes, compressed: impl Read) -> io::Result<Vec<Revision>> {
    let mut content = Vec::new();
    zstd::Decoder::new(compressed)?.take(BYTES_MAX).read_to_end(&mut content)?;
    let mut content = Bytes::from(content);
    let header = Header::decode_length_delimited(&mut content)?;
    if header.format != FORMAT {
        return Err(io::Error::other("it was written by a later release of k0s"));
    }
    let mut revisions = Vec::new();
    while !content.is_empty() {
        revisions.push(Revision::decode_length_delimited(&mut content)?);
    }
    match (&header.series, header.first, revisions.last().map(Revision::number))
        == (&file.series, file.first, Some(file.last))
    {
        true => Ok(revisions),
        false => {
            Err(io::Error::new(io::ErrorKind::InvalidData, "the changes in the file do not match its name"))
        }
    }
}
