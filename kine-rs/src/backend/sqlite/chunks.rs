//! The table `rows`: chunks of rows, in the order of their locations.
//!
//! A chunk holds one or more consecutive rows of a batch, each with a checksum, in the same format as in row files. It is
//! stored under the location and revision of its last row. Storing several rows in one table entry makes lists, snapshots and
//! removals cheap, and leaves no page half empty. A chunk is never changed: when some of its rows are removed, the remaining
//! rows become a new chunk.

use crate::backend::files::row_format::{self, Record};
use crate::batch::{Location, Row, RowRef};
use crate::threshold::Threshold;
use rusqlite::types::Type;
use rusqlite::{Connection, OptionalExtension};

/// Bytes at which a chunk is complete. Reading one value reads its whole chunk.
const CHUNK_BYTES: Threshold = Threshold::new(4096, 512);
/// `visit` skips over up to this many unneeded rows to reach the next wanted row. For a larger gap it starts a new query.
const GAP_MAX: Threshold = Threshold::new(64, 4);
/// Limit on the memory that one removal uses for the rows that remain from partly removed chunks.
const REST_BYTES_MAX: usize = 1 << 20;

/// The seed for the checksums of rows.
fn seed() -> u32 {
    row_format::seed(0)
}

#[derive(Debug, thiserror::Error)]
#[error("the rows up to row {0} are damaged")]
struct Damaged(Location);

/// Puts rows into chunks.
#[derive(Default)]
pub(super) struct Packer {
    rows: Vec<u8>,
    /// Location and revision of the last row.
    last: (Location, i64),
}

impl Packer {
    /// Adds the next row, in the caller's transaction.
    pub fn add(&mut self, connection: &Connection, row: &RowRef<'_>) -> rusqlite::Result<()> {
        if CHUNK_BYTES.is_exceeded(self.rows.len() + row.key.len() + row.value.len()) {
            self.finish(connection)?;
        }
        self.push(row);
        Ok(())
    }

    fn push(&mut self, row: &RowRef<'_>) {
        row_format::put_row(&mut self.rows, seed(), row);
        self.last = (row.version.location, row.version.mod_revision);
    }

    /// Writes the last, incomplete chunk, if there is one.
    pub fn finish(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        if !self.rows.is_empty() {
            let (location, revision) = self.last;
            connection
                .prepare_cached("INSERT INTO rows (location, revision, data) VALUES (?1, ?2, ?3)")?
                .execute((location, revision, self.rows.as_slice()))?;
            self.rows.clear();
        }
        Ok(())
    }
}

/// Removes rows in the caller's transaction, ignoring rows that are already gone. `locations` must be in ascending order.
///
/// The remaining rows of the affected chunks are written again afterwards, all together. If they were written one by one,
/// they would be scattered among the freed pages. Every later use of such a free page would then rewrite a whole disk block for
/// one page.
pub(super) fn remove(connection: &Connection, mut locations: &[Location]) -> rusqlite::Result<()> {
    let mut last_within = connection.prepare_cached("SELECT max(location) FROM rows WHERE location <= ?1")?;
    let mut delete = connection.prepare_cached("DELETE FROM rows WHERE location BETWEEN ?1 AND ?2")?;
    // The location right after the last chunk that was handled.
    let mut boundary = None;
    let (mut rests, mut rest_bytes) = (Vec::new(), 0);
    while let Some(&first) = locations.first() {
        let mut last = None;
        if boundary == Some(first) {
            // Chunks whose rows are all being removed are deleted without being read.
            let consecutive = (first..).zip(locations).take_while(|(expected, found)| expected == *found);
            last = last_within.query_row([first + consecutive.count() as Location - 1], |row| row.get(0))?;
            last = last.filter(|last| *last >= first);
        }
        if let Some(last) = last {
            delete.execute([first, last])?;
        } else {
            let Some((end, rest)) = take_chunk(connection, locations)? else { break };
            (last, rest_bytes) = (Some(end), rest_bytes + rest.rows.len());
            rests.push(rest);
        }
        if rest_bytes >= REST_BYTES_MAX {
            rests.drain(..).try_for_each(|mut rest| rest.finish(connection))?;
            rest_bytes = 0;
        }
        let Some(last) = last else { break };
        locations = &locations[locations.partition_point(|location| *location <= last)..];
        boundary = Some(last + 1);
    }
    rests.iter_mut().try_for_each(|rest| rest.finish(connection))
}

/// Deletes the chunk that contains `removed[0]`. Returns the chunk's last location and its remaining rows, or `None` if the
/// table ends before that location.
fn take_chunk(connection: &Connection, removed: &[Location]) -> rusqlite::Result<Option<(Location, Packer)>> {
    let mut find = connection
        .prepare_cached("SELECT location, data FROM rows WHERE location >= ?1 ORDER BY location LIMIT 1")?;
    let found = find.query_row([removed[0]], |chunk| Ok((chunk.get(0)?, chunk.get(1)?))).optional()?;
    let Some((last, data)): Option<(Location, Vec<u8>)> = found else { return Ok(None) };
    let mut rest = Packer::default();
    each_row(last, &data, &mut |row| {
        if removed.binary_search(&row.version.location).is_err() {
            rest.push(&row);
        }
        true
    })?;
    connection.prepare_cached("DELETE FROM rows WHERE location = ?1")?.execute([last])?;
    Ok(Some((last, rest)))
}

/// Calls `each` for the rows of a chunk until it returns false. Returns false if `each` stopped the walk.
fn each_row<'a>(
    last: Location,
    mut data: &'a [u8],
    each: &mut dyn FnMut(RowRef<'a>) -> bool,
) -> rusqlite::Result<bool> {
    let seed = seed();
    while !data.is_empty() {
        let Some((Record::Row(row), size)) = row_format::read(seed, data) else {
            return Err(rusqlite::Error::FromSqlConversionFailure(1, Type::Blob, Damaged(last).into()));
        };
        if !each(row) {
            return Ok(false);
        }
        data = data.get(size..).unwrap_or_default();
    }
    Ok(true)
}

/// Calls `each` for every row in order, starting at the location `from`. Stops when `each` returns false.
pub(super) fn walk(
    connection: &Connection,
    from: Location,
    each: &mut dyn FnMut(RowRef<'_>) -> bool,
) -> rusqlite::Result<()> {
    let mut statement = connection
        .prepare_cached("SELECT location, data FROM rows WHERE location >= ?1 ORDER BY location")?;
    let mut chunks = statement.query([from])?;
    while let Some(chunk) = chunks.next()? {
        let data = chunk.get_ref(1)?.as_blob()?;
        if !each_row(chunk.get(0)?, data, &mut |row| row.version.location < from || each(row))? {
            break;
        }
    }
    Ok(())
}

/// Calls `each` for every row at `locations`, with the row's value and its index in `locations`. The locations must ascend.
/// Returns the first location that has no row.
pub(super) fn visit(
    connection: &Connection,
    locations: &[Location],
    each: &mut dyn FnMut(usize, &[u8]),
) -> rusqlite::Result<Option<Location>> {
    let mut statement = connection
        .prepare_cached("SELECT location, data FROM rows WHERE location >= ?1 ORDER BY location")?;
    let mut next = 0;
    while next < locations.len() {
        let wanted = locations[next];
        let mut chunks = statement.query([wanted])?;
        // Chunks are keyed by the location of their last row, so a row is in the first chunk whose key is at or above its location.
        loop {
            let Some(chunk) = chunks.next()? else { return Ok(Some(locations[next])) };
            let last: Location = chunk.get(0)?;
            if last < locations[next] {
                if GAP_MAX.is_exceeded(locations[next] - last) {
                    break;
                }
                continue;
            }
            each_row(last, chunk.get_ref(1)?.as_blob()?, &mut |row| {
                // `locations` may contain the same location several times.
                while locations.get(next) == Some(&row.version.location) {
                    each(next, row.value);
                    next += 1;
                }
                locations.get(next).is_some_and(|location| *location <= last)
            })?;
            match locations.get(next) {
                None => return Ok(None),
                Some(missing) if *missing <= last => return Ok(Some(*missing)),
                Some(_) => {}
            }
        }
    }
    Ok(None)
}

/// The location of the last row, or 0 if there are no rows.
pub(super) fn last_location(connection: &Connection) -> rusqlite::Result<Location> {
    connection.prepare_cached("SELECT coalesce(max(location), 0) FROM rows")?.query_row([], |row| row.get(0))
}

/// Finds the location of the first row at or above `revision` by binary search. Revisions ascend with locations.
pub(super) fn first_location(connection: &Connection, revision: i64) -> rusqlite::Result<Location> {
    let (mut low, mut high) = (0, last_location(connection)? + 1);
    let mut statement = connection.prepare_cached(
        "SELECT location, revision FROM rows WHERE location >= ?1 ORDER BY location LIMIT 1",
    )?;
    while low < high {
        let middle = low + (high - low) / 2;
        let found: Option<(Location, i64)> =
            statement.query_row([middle], |row| Ok((row.get(0)?, row.get(1)?))).optional()?;
        match found {
            Some((location, found)) if found < revision => low = location + 1,
            // `None` means that the last rows were removed after the bounds were read.
            Some(_) | None => high = middle,
        }
    }
    // The chunk that was found may begin with rows of earlier revisions, so skip those.
    let mut first = low;
    walk(connection, low, &mut |row| {
        let is_before = row.version.mod_revision < revision;
        first = row.version.location + u64::from(is_before);
        is_before
    })?;
    Ok(first)
}

/// Reads at most `rows_max` rows without their values, starting at the location `from`.
pub(super) fn heads(connection: &Connection, from: Location, rows_max: usize) -> rusqlite::Result<Vec<Row>> {
    let mut heads = Vec::new();
    if rows_max > 0 {
        walk(connection, from, &mut |row| {
            heads.push(row.head());
            heads.len() < rows_max
        })?;
    }
    Ok(heads)
}

#[cfg(test)]
mod tests {
    use super::super::tables::ROWS;
    use super::*;
    use crate::batch::Version;

    /// Creates a table from triples of a row's location, revision and value length.
    fn table(rows: &[(Location, i64, usize)]) -> Connection {
        let connection = Connection::open_in_memory().unwrap();
        connection.execute_batch(ROWS).unwrap();
        let mut packer = Packer::default();
        for &(location, mod_revision, len) in rows {
            let version = Version { location, mod_revision, value_len: len as u32, ..Version::default() };
            let value = vec![location as u8; len];
            packer.add(&connection, &RowRef { sub: 0, version, key: b"k", value: &value }).unwrap();
        }
        packer.finish(&connection).unwrap();
        connection
    }

    fn locations(connection: &Connection, from: Location) -> Vec<Location> {
        heads(connection, from, usize::MAX).unwrap().iter().map(|row| row.version.location).collect()
    }

    fn chunks(connection: &Connection) -> Vec<Location> {
        let mut statement = connection.prepare("SELECT location FROM rows ORDER BY location").unwrap();
        statement.query_map([], |row| row.get(0)).unwrap().collect::<Result<_, _>>().unwrap()
    }

    #[test]
    fn rows_share_chunks_up_to_their_size() {
        let small: Vec<_> = (1..=10).map(|location| (location, location as i64, 1000)).collect();
        let connection = table(&small);
        assert_eq!(chunks(&connection), [4, 8, 10]);
        assert_eq!(chunks(&table(&[(1, 1, 10), (2, 2, 9000), (3, 3, 10)])), [1, 2, 3]);
        assert_eq!(locations(&connection, 0), (1..=10).collect::<Vec<_>>());
        assert_eq!(locations(&connection, 7), [7, 8, 9, 10]);
        assert!(locations(&table(&[]), 0).is_empty());
    }

    #[test]
    fn first_location_is_found_among_gaps_within_chunks_and_in_an_empty_table() {
        assert_eq!(first_location(&table(&[]), 1).unwrap(), 0);
        let rows = [(5, 2, 3000), (6, 2, 3000), (9, 3, 10), (11, 4, 10), (20, 7, 5000)];
        let connection = table(&rows);
        for (revision, expected) in [(1, 5), (2, 5), (3, 9), (4, 11), (5, 20), (7, 20)] {
            assert_eq!(first_location(&connection, revision).unwrap(), expected, "{revision}");
        }
        assert!(locations(&connection, first_location(&connection, 8).unwrap()).is_empty());
    }

    #[test]
    fn removed_rows_are_gone_and_the_others_of_their_chunks_stay() {
        let rows: Vec<_> = (1..=12).map(|location| (location, location as i64, 1000)).collect();
        let connection = table(&rows);
        remove(&connection, &[2, 4, 5, 6, 7, 8]).unwrap();
        assert_eq!(
            (locations(&connection, 0), chunks(&connection)),
            (vec![1, 3, 9, 10, 11, 12], vec![3, 12])
        );
        // Removing rows again does no harm, nor does removing rows that never existed.
        remove(&connection, &[4, 5, 12, 13, 90]).unwrap();
        assert_eq!((locations(&connection, 0), chunks(&connection)), (vec![1, 3, 9, 10, 11], vec![3, 11]));
    }

    #[test]
    fn any_rows_can_be_removed_and_any_of_the_others_later() {
        const ROWS: Location = 9;
        let rows: Vec<_> = (1..=ROWS).map(|location| (location, location as i64, 1300)).collect();
        assert_eq!(chunks(&table(&rows)), [3, 6, 9]);
        for subset in 0..1 << ROWS {
            let connection = table(&rows);
            let (removed, kept): (Vec<_>, Vec<_>) =
                (1..=ROWS).partition(|location| subset >> (location - 1) & 1 == 1);
            remove(&connection, &removed).unwrap();
            assert_eq!(locations(&connection, 0), kept);
            let (later, kept) = kept.split_at(kept.len() / 2);
            remove(&connection, later).unwrap();
            assert_eq!(locations(&connection, 0), kept);
        }
    }

    #[test]
    fn values_are_found_by_location_and_missing_ones_named() {
        let rows: Vec<_> = (1..=400).map(|location| (location, location as i64, 900)).collect();
        let connection = table(&rows);
        let found = |wanted: &[Location]| {
            let mut found = Vec::new();
            let missing =
                visit(&connection, wanted, &mut |at, value| found.push((at, value.len(), value[0]))).unwrap();
            (found, missing)
        };
        let value = |at, location: u8| (at, 900, location);
        assert_eq!(
            found(&[2, 2, 3, 17, 200]),
            (vec![value(0, 2), value(1, 2), value(2, 3), value(3, 17), value(4, 200)], None)
        );
        remove(&connection, &[3, 4, 399, 400]).unwrap();
        assert_eq!(found(&[2, 3, 5]), (vec![value(0, 2)], Some(3)));
        assert_eq!(found(&[2, 400]), (vec![value(0, 2)], Some(400)));
    }

    #[test]
    fn a_flipped_bit_is_found() {
        let connection = table(&[(1, 1, 100), (2, 2, 100)]);
        let data: Vec<u8> = connection.query_row("SELECT data FROM rows", [], |row| row.get(0)).unwrap();
        for at in [0, 5, 8, 20, 60, data.len() / 2 + 30] {
            let mut bad = data.clone();
            bad[at] ^= 4;
            connection.execute("UPDATE rows SET data = ?1", [bad]).unwrap();
            let error = heads(&connection, 0, 10).unwrap_err();
            assert!(error.to_string().contains("the rows up to row 2 are damaged"), "{error}");
        }
    }
}
