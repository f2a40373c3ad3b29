//! The format of a row file: its header, its records, and the table at the end of a complete file. This module does no I/O.
//! The SQLite backend stores its rows as the same records.
//!
//! Every record's checksum is seeded with the id of the directory, so other data is never mistaken for a record.
//! `docs/internals/formats/row-files.md` has the layout byte by byte.

use crate::batch::{Location, RowRef, StoredRecord, Version};
use crate::mvcc::image::ImageId;
use crate::mvcc::tree::put_varint;
use bytes::{Buf, BufMut};

const MAGIC: &[u8; 8] = b"kinerows";
const END_MAGIC: &[u8; 8] = b"kineseal";
/// Format that this release reads and writes.
pub const FORMAT: u32 = 1;
pub const HEADER_BYTES: usize = 64;
pub const TRAILER_BYTES: usize = 72;
/// A record's header consists of its checksum, length and kind.
const RECORD_HEADER_BYTES: usize = 9;
/// Records begin at offsets that are multiples of this.
pub const ALIGNMENT: u64 = 8;
/// Limit on the size of a record's content. The limit exceeds the size of any raft log entry, so a record that claims to be
/// longer is damaged.
const CONTENT_BYTES_MAX: usize = 128 << 20;

/// The position in the raft log up to which all entries have been stored as rows and records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    pub index: u64,
    pub term: u64,
}

/// Marks the end of records that were written together. Records after the last commit are ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Commit {
    pub applied: Applied,
    pub next_location: Location,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The random id of the directory of row files.
    pub id: u64,
    pub sequence: u64,
    /// A lower bound of the locations (row numbers) in this file.
    pub first: Location,
}

impl Header {
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.put_slice(MAGIC);
        out.put_u32_le(FORMAT);
        out.put_u32_le(0);
        [self.id, self.sequence, self.first].into_iter().for_each(|number| out.put_u64_le(number));
        out.put_u32_le(crc32c::crc32c(&out[start..]));
        out.resize(start + HEADER_BYTES, 0);
    }

    /// Returns `Ok(None)` if this is not a row file, or its beginning was lost. `Err` holds the format number of a file that
    /// this release cannot read.
    pub fn decode(bytes: &[u8]) -> Result<Option<Header>, u32> {
        const CHECKED: usize = 40;
        let checksum =
            |bytes: &[u8]| bytes[CHECKED..CHECKED + 4] == crc32c::crc32c(&bytes[..CHECKED]).to_le_bytes();
        if bytes.len() < HEADER_BYTES || &bytes[..8] != MAGIC || !checksum(bytes) {
            return Ok(None);
        }
        let mut rest = &bytes[8..];
        match rest.get_u32_le() {
            FORMAT => {}
            format => return Err(format),
        }
        rest.advance(4);
        Ok(Some(Header { id: rest.get_u64_le(), sequence: rest.get_u64_le(), first: rest.get_u64_le() }))
    }
}

/// The seed for the checksums of all records in the directory with this id.
pub fn seed(id: u64) -> u32 {
    crc32c::crc32c(&id.to_le_bytes())
}

#[repr(u8)]
#[derive(Clone, Copy)]
enum Kind {
    Row = 1,
    Stored = 2,
    Image = 3,
    Commit = 4,
}

/// A record of a file.
#[derive(Debug, PartialEq)]
pub enum Record<'a> {
    Row(RowRef<'a>),
    Stored(StoredRecord),
    /// The id of the index image (the saved copy of the key index) that matches the rows.
    Image(ImageId),
    Commit(Commit),
}

pub fn put_row(out: &mut Vec<u8>, seed: u32, row: &RowRef<'_>) {
    put(out, seed, Kind::Row, |out| {
        let Version { mod_revision, create_revision, version, lease, location, .. } = row.version;
        for number in [location, mod_revision as u64, create_revision as u64, version as u64, lease as u64] {
            put_varint(out, number);
        }
        put_varint(out, row.sub as u64);
        put_varint(out, row.key.len() as u64);
        out.put_slice(row.key);
        out.put_slice(row.value);
    });
}

pub fn put_stored(out: &mut Vec<u8>, seed: u32, record: &StoredRecord) {
    put(out, seed, Kind::Stored, |out| {
        put_varint(out, record.bucket as u64);
        put_varint(out, record.key.len() as u64);
        out.put_slice(&record.key);
        out.put_u8(record.value.is_some().into());
        out.put_slice(record.value.as_deref().unwrap_or_default());
    });
}

pub fn put_image(out: &mut Vec<u8>, seed: u32, image: ImageId) {
    put(out, seed, Kind::Image, |out| out.put_slice(&image.0));
}

pub fn put_commit(out: &mut Vec<u8>, seed: u32, commit: Commit) {
    put(out, seed, Kind::Commit, |out| {
        for number in [commit.applied.index, commit.applied.term, commit.next_location] {
            put_varint(out, number);
        }
    });
}

fn put(out: &mut Vec<u8>, seed: u32, kind: Kind, content: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.put_u64_le(0);
    out.put_u8(kind as u8);
    content(out);
    let length = out.len() - start - RECORD_HEADER_BYTES;
    out[start + 4..start + 8].copy_from_slice(&(length as u32).to_le_bytes());
    let checksum = crc32c::crc32c_append(seed, &out[start + 4..]);
    out[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
    out.resize(out.len().next_multiple_of(ALIGNMENT as usize), 0);
}

/// Length of the record at the start of `bytes`. If `bytes` is too short to tell, returns the length of a record's header.
pub fn record_bytes(bytes: &[u8]) -> usize {
    let length =
        bytes.get(4..8).map_or(0, |length| u32::from_le_bytes(length.try_into().expect("four bytes")));
    // An impossible length means damage, which `read` will detect.
    RECORD_HEADER_BYTES + if length as usize <= CONTENT_BYTES_MAX { length as usize } else { 0 }
}

/// Returns the record at the start of `bytes`, and the distance to the next record. Returns `None` if the record is
/// damaged, incomplete or absent.
pub fn read(seed: u32, bytes: &[u8]) -> Option<(Record<'_>, usize)> {
    let end = record_bytes(bytes);
    let record = bytes.get(..end)?;
    if record[..4] != crc32c::crc32c_append(seed, &record[4..]).to_le_bytes() {
        return None;
    }
    let content = decode(record[8], &record[RECORD_HEADER_BYTES..])?;
    Some((content, end.next_multiple_of(ALIGNMENT as usize)))
}

fn decode(kind: u8, mut content: &[u8]) -> Option<Record<'_>> {
    let mut number = || take_varint(&mut content);
    if kind == Kind::Row as u8 {
        let [location, mod_revision, create_revision, version, lease, sub, key_len] =
            [number()?, number()?, number()?, number()?, number()?, number()?, number()?];
        let (key, value) = content.split_at_checked(usize::try_from(key_len).ok()?)?;
        let version = Version {
            location,
            mod_revision: mod_revision as i64,
            create_revision: create_revision as i64,
            version: version as i64,
            lease: lease as i64,
            value_len: value.len() as u32,
        };
        Some(Record::Row(RowRef { sub: sub as i64, version, key, value }))
    } else if kind == Kind::Stored as u8 {
        let (bucket, key_len) = (number()? as i64, number()?);
        let (key, value) = content.split_at_checked(usize::try_from(key_len).ok()?)?;
        let (is_some, value) = value.split_first()?;
        Some(Record::Stored(StoredRecord {
            bucket,
            key: key.to_vec(),
            value: (*is_some == 1).then(|| value.to_vec()),
        }))
    } else if kind == Kind::Image as u8 {
        Some(Record::Image(ImageId(content.try_into().ok()?)))
    } else if kind == Kind::Commit as u8 {
        let applied = Applied { index: number()?, term: number()? };
        Some(Record::Commit(Commit { applied, next_location: number()? }))
    } else {
        None
    }
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// The last bytes of a complete file. They follow the table of the file's rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trailer {
    /// Number of rows in the table.
    pub rows: u64,
    /// End of the records, where the table begins.
    pub records_end: u64,
    pub commit: Commit,
    /// This file replaces other row files, up to and including the file with this sequence number.
    pub replaces: u64,
    /// Revision of the first row, or 0 if the file has no rows.
    pub first_revision: i64,
}

impl Trailer {
    /// Appends the trailer to `out`, which must contain the table.
    pub fn encode(&self, seed: u32, out: &mut Vec<u8>) {
        let Commit { applied, next_location } = self.commit;
        out.put_slice(END_MAGIC);
        for number in [
            self.rows,
            self.records_end,
            applied.index,
            applied.term,
            next_location,
            self.replaces,
            self.first_revision as u64,
        ] {
            out.put_u64_le(number);
        }
        out.put_u32_le(0);
        out.put_u32_le(crc32c::crc32c_append(seed, out));
    }

    /// Decodes a trailer without checking its checksum. The checksum also covers the table, and `verifies` checks it.
    pub fn decode(bytes: &[u8]) -> Option<Trailer> {
        let mut rest = bytes.strip_prefix(END_MAGIC).filter(|_| bytes.len() == TRAILER_BYTES)?;
        let mut number = || rest.get_u64_le();
        let (rows, records_end) = (number(), number());
        let applied = Applied { index: number(), term: number() };
        let commit = Commit { applied, next_location: number() };
        Some(Trailer { rows, records_end, commit, replaces: number(), first_revision: number() as i64 })
    }
}

/// True if the checksum of a table and its trailer is correct.
pub fn verifies(seed: u32, table_and_trailer: &[u8]) -> bool {
    let Some((checked, checksum)) = table_and_trailer.split_last_chunk::<4>() else { return false };
    crc32c::crc32c_append(seed, checked).to_le_bytes() == *checksum
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Row;

    fn row() -> Row {
        let version = Version {
            location: 300,
            mod_revision: 7,
            create_revision: 5,
            version: 2,
            lease: -3,
            value_len: 5,
        };
        Row { sub: 1, key: "key".into(), version, value: "value".into() }
    }

    fn records() -> (Vec<u8>, usize) {
        let mut out = Vec::new();
        put_row(&mut out, 9, &(&row()).into());
        let removed = StoredRecord { bucket: 1, key: b"k".to_vec(), value: None };
        put_stored(&mut out, 9, &removed);
        put_stored(&mut out, 9, &StoredRecord { value: Some(Vec::new()), ..removed });
        put_image(&mut out, 9, ImageId([4; 16]));
        put_commit(&mut out, 9, Commit { applied: Applied { index: 4000, term: 2 }, next_location: 301 });
        (out, 5)
    }

    #[test]
    fn records_are_read_as_they_were_written() {
        let (bytes, count) = records();
        let (mut rest, mut found) = (&bytes[..], Vec::new());
        while !rest.is_empty() {
            let (record, size) = read(9, rest).expect("a whole record");
            found.push(record);
            rest = &rest[size..];
        }
        assert_eq!(found.len(), count);
        let Row { sub, key, version, value } = row();
        assert_eq!(found[0], Record::Row(RowRef { sub, version, key: &key, value: &value }));
        assert!(matches!(&found[1], Record::Stored(record) if record.value.is_none()));
        assert!(matches!(&found[2], Record::Stored(record) if record.value == Some(Vec::new())));
        assert!(matches!(&found[4], Record::Commit(commit) if commit.applied.index == 4000));
    }

    #[test]
    fn damaged_cut_or_foreign_records_are_never_read() {
        let mut bytes = Vec::new();
        put_row(&mut bytes, 9, &(&row()).into());
        let end = bytes.len();
        assert_eq!(read(8, &bytes), None);
        for at in 0..RECORD_HEADER_BYTES + 15 {
            for bit in 0..8 {
                bytes[at] ^= 1 << bit;
                assert_eq!(read(9, &bytes), None, "byte {at}");
                bytes[at] ^= 1 << bit;
            }
        }
        for cut in 0..end - 8 {
            assert!(read(9, &bytes[..cut]).is_none() && record_bytes(&bytes[..cut]) > cut);
        }
        assert_eq!(read(9, &[0; 64]), None);
    }

    #[test]
    fn headers_and_trailers_are_read_as_they_were_written() {
        let header = Header { id: 1, sequence: 2, first: 3 };
        let mut bytes = Vec::new();
        header.encode(&mut bytes);
        assert_eq!(Header::decode(&bytes), Ok(Some(header)));
        bytes[20] ^= 1;
        assert_eq!(Header::decode(&bytes), Ok(None));
        let trailer = Trailer {
            rows: 1,
            records_end: 2,
            commit: Commit { applied: Applied { index: 3, term: 4 }, next_location: 5 },
            replaces: 6,
            first_revision: 7,
        };
        let mut bytes = vec![1, 2, 3, 4, 5, 6, 7, 8];
        trailer.encode(9, &mut bytes);
        assert!(verifies(9, &bytes) && !verifies(8, &bytes));
        assert_eq!(Trailer::decode(&bytes[8..]), Some(trailer));
        bytes[0] ^= 1;
        assert!(!verifies(9, &bytes));
    }
}
