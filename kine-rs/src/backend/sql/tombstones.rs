//! The tombstones of a large deletion are *deferred*: they are stored after their batch, so that nobody waits for them.
//!
//! In place of the tombstones, the batch commits a short record that identifies the deleted keys among the keys that were live
//! before the batch. Every process knows the live keys, and derives the same rows from the record. The writer then inserts the rows
//! and removes the record. If the writer dies, another process or the next start does these two steps.
//!
//! Invariant: while such a record exists, no process scans `kine_rows` or removes rows from that table. A process of release
//! `+k0s.100` cannot read the record, so it waits.

use super::append;
use super::connection::{Connection, Value, with_values};
use crate::batch::{Row, StoredRecord, Version};
use crate::mvcc::State;
use crate::mvcc::tree::Span;
use crate::threshold::Threshold;
use bytes::Bytes;
use prost::Message;
use sqlx::Error;
use std::ops::Range;

/// The bucket in `kine_records` for the records that describe deferred tombstones. A record's name is the id of its batch.
pub const BUCKET: i64 = -2;
/// A batch with fewer rows than this is stored at once, with its tombstones.
pub const BATCH_ROWS_MIN: Threshold = Threshold::new(4096, 32);
const RUN_ROWS_MIN: usize = 8;
/// Rows that are inserted by one transaction.
const PIECE_ROWS: usize = 2048;

#[derive(Clone, Message)]
pub struct Deferred {
    #[prost(int64, tag = "1")]
    id: i64,
    /// Location of the batch's first row.
    #[prost(int64, tag = "2")]
    pub location: i64,
    #[prost(message, repeated, tag = "3")]
    runs: Vec<Run>,
}

/// Successive tombstones of one revision, whose keys ascend.
#[derive(Clone, Message)]
struct Run {
    #[prost(uint64, tag = "1")]
    location: u64,
    #[prost(int64, tag = "2")]
    revision: i64,
    #[prost(int64, tag = "3")]
    sub: i64,
    #[prost(bytes = "bytes", tag = "4")]
    first_key: Bytes,
    /// Run-length encoding of the live keys, starting at `first_key`. The numbers alternately count deleted keys and kept keys.
    #[prost(uint32, repeated, tag = "5")]
    counts: Vec<u32>,
    #[prost(fixed32, tag = "6")]
    checksum: u32,
}

impl Deferred {
    /// Finds the tombstones among the `rows` of batch `id` that can be stored after the batch. `before` is the state before the
    /// batch. Returns `None` if all rows should be stored at once.
    pub fn of(id: i64, rows: &[Row], before: &State) -> Option<Deferred> {
        let mut runs = Vec::new();
        for mut rest in rows.chunk_by(|row, next| {
            row.version.is_tombstone() && next.version.is_tombstone() && row.key < next.key
        }) {
            while rest.len() >= RUN_ROWS_MIN {
                let run = Run::at_start_of(rest, before);
                rest = &rest[run.len().max(1)..];
                runs.extend((run.len() >= RUN_ROWS_MIN).then_some(run));
            }
        }
        (!runs.is_empty()).then(|| Deferred { id, location: rows[0].version.location as i64, runs })
    }

    pub fn from_record(value: &[u8]) -> Result<Deferred, Error> {
        Deferred::decode(value).map_err(|error| Error::Decode(error.into()))
    }

    pub fn to_record(&self) -> StoredRecord {
        StoredRecord {
            bucket: BUCKET,
            key: self.id.to_be_bytes().to_vec(),
            value: Some(self.encode_to_vec()),
        }
    }

    /// Locations of the rows that are stored together with the batch, and not later. `end` is the first location after the batch.
    pub fn others(&self, end: i64) -> Vec<i64> {
        let starts = [self.location].into_iter().chain(self.runs.iter().map(|run| run.locations().end));
        let ends = self.runs.iter().map(|run| run.locations().start).chain([end]);
        starts.zip(ends).flat_map(|(start, end)| start..end).collect()
    }

    /// Makes the tombstones from the state before the batch.
    pub fn rows(&self, before: &State) -> Result<Vec<Row>, Error> {
        let mut rows = Vec::new();
        for run in &self.runs {
            let first = rows.len();
            let mut are_deleted =
                run.counts.iter().enumerate().flat_map(|(at, count)| (0..*count).map(move |_| at % 2 == 0));
            walk(before, &run.first_key, |key| {
                let Some(is_deleted) = are_deleted.next() else { return false };
                if is_deleted {
                    let (sub, version) = run.nth(rows.len() - first);
                    rows.push(Row { sub, key: Bytes::copy_from_slice(key), version, value: Bytes::new() });
                }
                true
            });
            if (rows.len() - first, checksum(&rows[first..])) != (run.len(), run.checksum) {
                return Err(Error::Decode(
                    format!(
                        "the deletion at revision {} refers to keys that are not in the datastore",
                        run.revision
                    )
                    .into(),
                ));
            }
        }
        Ok(rows)
    }

    /// Inserts the tombstones, which are among `rows`, and removes the record. Other processes may be doing the same.
    pub async fn store(&self, connection: &mut Connection, rows: &[Row]) -> Result<(), Error> {
        let name = self.id.to_be_bytes();
        let record = [Value::Number(BUCKET), Value::Bytes(&name)];
        let record =
            with_values("FROM kine_records WHERE bucket = ? AND name = ?", &record, connection.is_postgres());
        for run in &self.runs {
            let first = rows.partition_point(|row| row.version.location < run.location);
            for piece in rows[first..first + run.len()].chunks(PIECE_ROWS) {
                if !append::insert_while(connection, piece, &record).await? {
                    return Ok(());
                }
            }
        }
        // Remove the record only if all rows exist, because a proxy may have switched to a server that lacks some of the rows.
        let end = self.runs.last().map_or(self.location, |run| run.locations().end);
        let count = format!(
            "SELECT COUNT(*) FROM kine_rows WHERE location >= {} AND location < {end}",
            self.location
        );
        connection.run(format!("DELETE {record} AND ({count}) = {}", end - self.location)).await
    }
}

impl Run {
    /// Builds the longest possible `Run` of tombstones from the start of `rows`. The run ends at a key that was created in this
    /// same batch.
    fn at_start_of(rows: &[Row], before: &State) -> Run {
        let Row { sub, key, version, .. } = rows[0].clone();
        let mut run = Run {
            location: version.location,
            revision: version.mod_revision,
            sub,
            first_key: key,
            ..Run::default()
        };
        let (mut counts, mut taken) = (vec![0], 0);
        walk(before, &run.first_key, |key| {
            let fits = |row: &&Row| key <= &row.key[..] && (row.sub, row.version) == run.nth(taken);
            let Some(row) = rows.get(taken).filter(fits) else { return false };
            let is_deleted = key == row.key;
            if is_deleted != (counts.len() % 2 == 1) {
                counts.push(0);
            }
            *counts.last_mut().expect("it begins with one") += 1;
            taken += usize::from(is_deleted);
            true
        });
        (run.counts, run.checksum) = (counts, checksum(&rows[..taken]));
        run
    }

    fn len(&self) -> usize {
        self.counts.iter().step_by(2).map(|count| *count as usize).sum()
    }

    fn locations(&self) -> Range<i64> {
        self.location as i64..self.location as i64 + self.len() as i64
    }

    /// The `sub` number and the version of the run's tombstone with index `at`.
    fn nth(&self, at: usize) -> (i64, Version) {
        (
            self.sub + at as i64,
            Version {
                mod_revision: self.revision,
                location: self.location + at as u64,
                ..Version::default()
            },
        )
    }
}

fn walk(state: &State, start: &[u8], mut visit: impl FnMut(&[u8]) -> bool) {
    state.walk(Span { start, end: None }, state.revision, |key, _| visit(key));
}

fn checksum(rows: &[Row]) -> u32 {
    rows.iter().fold(0, |sum, row| crc32c::crc32c_append(sum, &row.key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::Rebuild;

    #[test]
    fn scattered_deletions_are_made_again_from_the_earlier_keys_and_from_no_others() {
        let key = |number: u64| Bytes::from(format!("k{number:03}"));
        let without = |missing: &[u64]| {
            let mut rebuild = Rebuild::new(&[]);
            for location in (1..300).filter(|number| !missing.contains(number)) {
                rebuild.row(
                    &key(location),
                    Version {
                        location,
                        mod_revision: 2,
                        create_revision: 2,
                        version: 1,
                        ..Version::default()
                    },
                );
            }
            rebuild.finish()
        };
        let tombstone = |(sub, number)| {
            let version = Version { location: 300 + sub as u64, mod_revision: 3, ..Version::default() };
            Row { sub, key: key(number), version, value: Bytes::new() }
        };
        let mut rows: Vec<Row> =
            (0..).zip((200..250).chain((10..150).filter(|number| number % 3 > 0))).map(tombstone).collect();
        // The batch has created this key itself.
        let before = without(&[220]);
        let record = Deferred::of(7, &rows, &before).unwrap().to_record();
        let deferred = Deferred::from_record(&record.value.unwrap()).unwrap();
        assert_eq!(deferred.others(300 + rows.len() as i64), [320]);
        rows.remove(20);
        assert_eq!(deferred.rows(&before).unwrap(), rows);
        assert!(deferred.rows(&without(&[220, 12])).is_err());
    }
}
