//! Reads rows for threads other than the driver, on a small pool of connections. A result is used only after a check that its
//! connection leads to a server with the newest commit (see `proof`).

use super::address::{Address, Route};
use super::connection::{Columns, Connection, Idle, Value, quick};
use super::failure::Failure;
use super::load::{self, columns};
use super::proof::{Sight, prove};
use super::shared::Shared;
use super::{Background, RETRY_AFTER};
use crate::about::REQUEST_TIMEOUT;
use crate::backend::interface::{ReadError, RowReader, ScanFrom};
use crate::batch::{Location, Record, Row, RowRef, Version};
use crate::threshold::Threshold;
use bytes::Bytes;
use sqlx::Error;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Most connections for reads. If all are in use, a thread waits for a free connection.
const CONNECTIONS_MAX: usize = 4;
/// Limits on the rows, and on the bytes of values, that one statement reads.
const ROWS_MAX: Threshold = Threshold::new(1000, 32);
const BYTES_MAX: Threshold = Threshold::new(8 << 20, 8 << 10);
/// Time for which a scan waits until the tombstones of a large deletion are stored.
const TOMBSTONES_WITHIN: Duration = Duration::from_secs(50);

pub struct Reader {
    address: Arc<Address>,
    idle: Mutex<Vec<Idle>>,
    connections: Semaphore,
    background: Arc<Background>,
    shared: Arc<Shared>,
}

impl Reader {
    pub fn new(address: Arc<Address>, background: Arc<Background>, shared: Arc<Shared>) -> Self {
        Reader {
            address,
            idle: Mutex::default(),
            connections: Semaphore::new(CONNECTIONS_MAX),
            background,
            shared,
        }
    }

    /// Runs `scan` in one transaction, which begins by checking that the server has the newest commit (see `proof`). Within one
    /// transaction, a proxy sends all statements to one server, and compaction removes no row between the statements. A scan needs
    /// these guarantees, because it cannot tell whether a row is missing.
    fn in_one_view<T>(
        &self,
        mut scan: impl AsyncFnMut(&mut Connection, &Sight) -> Result<T, Error>,
    ) -> Result<T, ReadError> {
        let mut attempt = async |connection: &mut Connection, address: &Address| {
            let begin = if connection.is_postgres() {
                "START TRANSACTION ISOLATION LEVEL REPEATABLE READ"
            } else {
                "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; START TRANSACTION"
            };
            quick(address, connection.run(begin.to_owned())).await?;
            let sight = prove(connection, address, &self.shared).await?;
            let found = if sight.lacks_tombstones {
                None
            } else {
                Some(quick(address, scan(connection, &sight)).await?)
            };
            quick(address, connection.run("COMMIT".to_owned())).await?;
            Ok(found)
        };
        let begun = Instant::now();
        while begun.elapsed() < TOMBSTONES_WITHIN {
            match self.read(&mut attempt)? {
                Some(found) => return Ok(found),
                None => std::thread::sleep(RETRY_AFTER),
            }
        }
        Err(ReadError::Io(format!("{}: a large deletion is still being stored; try again", self.address)))
    }

    /// Runs `read`, and retries it on a new connection during an outage. It retries at least once even after `REQUEST_TIMEOUT`,
    /// because a silently dropped connection is noticed only when a statement times out.
    fn read<T>(
        &self,
        mut read: impl AsyncFnMut(&mut Connection, &Address) -> Result<T, Failure>,
    ) -> Result<T, ReadError> {
        let (started, history) = (Instant::now(), self.shared.history.load(Ordering::Acquire));
        let mut attempt = async || {
            let _permit = self.connections.acquire().await.expect("the semaphore is never closed");
            let idle = self.idle().pop();
            // Rows never change, so any server that has the last known batch has the right rows.
            let address = self.address.by(if self.shared.health.report().outage.is_some() {
                Route::Any
            } else {
                Route::Writable
            });
            let mut connection = Connection::from_idle(idle, &address).await?;
            let result = read(&mut connection, &address).await?;
            if self.shared.history.load(Ordering::Acquire) != history {
                return Err(Failure::refused(&address, "the requested revision no longer exists".to_owned()));
            }
            let mut idle = self.idle();
            idle.push(connection.into());
            self.shared.metrics.idle_connections.set(idle.len() as i64);
            Ok::<_, Failure>(result)
        };
        self.background.handle().block_on(async {
            let mut is_first = true;
            loop {
                match attempt().await {
                    Err(failure)
                        if failure.is_outage()
                            && (std::mem::take(&mut is_first) || started.elapsed() < REQUEST_TIMEOUT) =>
                    {
                        // The other idle connections are older, and probably broken as well.
                        self.idle().clear();
                        tokio::time::sleep(RETRY_AFTER).await;
                    }
                    outcome => return outcome.map_err(|failure| ReadError::Io(failure.to_string())),
                }
            }
        })
    }

    /// True if another process has compacted, and the published state does not show it yet.
    async fn is_compacted_unseen(&self, connection: &mut Connection, sight: &Sight) -> Result<bool, Error> {
        let is_behind = sight.newest.seq > self.shared.published();
        let Some(listener) = self.shared.listener.get().filter(|_| is_behind) else { return Ok(false) };
        let (record, mut compacted) = (Record::CompactRevision(0).to_stored(), i64::MIN);
        let take = |row: &dyn Columns| {
            compacted = row.bytes(0)?.as_ref().try_into().map_or(i64::MIN, i64::from_be_bytes);
            Ok(())
        };
        let name = [Value::Number(record.bucket), Value::Bytes(&record.key)];
        connection.query("SELECT value FROM kine_records WHERE bucket = ? AND name = ?", &name, take).await?;
        Ok(compacted > (listener.pin)().0.compact_revision)
    }

    fn idle(&self) -> std::sync::MutexGuard<'_, Vec<Idle>> {
        self.idle.lock().expect("no holder of the connections panics")
    }
}

/// Reads the non-empty values of `versions`, in any order, each with its index in `versions`.
pub async fn values(connection: &mut Connection, versions: &[Version]) -> Result<Vec<(usize, Bytes)>, Error> {
    let mut order: Vec<usize> = (0..versions.len()).filter(|&at| versions[at].value_len > 0).collect();
    order.sort_unstable_by_key(|&at| versions[at].location);
    let mut found = Vec::with_capacity(order.len());
    let mut locations: Vec<i64> = order.iter().map(|&at| versions[at].location as i64).collect();
    locations.dedup();
    let take = |row: &dyn Columns| {
        let (location, value) = (row.number(0)? as Location, Bytes::copy_from_slice(&row.bytes(1)?));
        // Several entries of `versions` may have the same location.
        let first = order.partition_point(|&at| versions[at].location < location);
        let same = order[first..].iter().take_while(|&&at| versions[at].location == location);
        found.extend(same.map(|&at| (at, value.clone())));
        Ok(())
    };
    connection.query_among("SELECT location, value FROM kine_rows WHERE location", &locations, take).await?;
    Ok(found)
}

/// Location of the first version whose value is not in `found`.
pub fn missing(versions: &[Version], found: &[(usize, Bytes)]) -> Option<Location> {
    let mut wanted: Vec<bool> = versions.iter().map(|version| version.value_len > 0).collect();
    found.iter().for_each(|(at, _)| wanted[*at] = false);
    wanted.iter().position(|is_missing| *is_missing).map(|at| versions[at].location)
}

/// Splits `versions` into ranges that are small enough for one statement each.
pub fn pieces(versions: &[Version]) -> impl Iterator<Item = std::ops::Range<usize>> {
    let mut start = 0;
    std::iter::from_fn(move || {
        let (mut end, mut bytes) = (start, 0);
        while end < versions.len() && !ROWS_MAX.is_reached(end - start) && !BYTES_MAX.is_reached(bytes) {
            bytes += u64::from(versions[end].value_len);
            end += 1;
        }
        let piece = start..end;
        start = end;
        (!piece.is_empty()).then_some(piece)
    })
}

impl RowReader for Reader {
    fn visit(&self, versions: &[Version], each: &mut dyn FnMut(usize, &[u8])) -> Result<(), ReadError> {
        for piece in pieces(versions) {
            let versions = &versions[piece.clone()];
            let found = self.read(async |connection, address| {
                let found = quick(address, values(connection, versions)).await?;
                // Check the server, because a server with another history would have other values at the same locations.
                prove(connection, address, &self.shared).await?;
                Ok(found)
            })?;
            if let Some(location) = missing(versions, &found) {
                return Err(ReadError::Gone(location));
            }
            found.iter().for_each(|(at, value)| each(piece.start + at, value));
        }
        Ok(())
    }

    fn visit_rows(
        &self,
        from: ScanFrom,
        rows_max: usize,
        bytes_max: usize,
        each: &mut dyn FnMut(RowRef<'_>),
    ) -> Result<(), ReadError> {
        let rows = self.in_one_view(async |connection, _| {
            let mut rows = Vec::new();
            if let Some(bounds) = bounds(&heads(connection, from, rows_max).await?, bytes_max) {
                let take = |row: &dyn Columns| {
                    rows.push(load::row(row)?);
                    Ok(())
                };
                const ROWS: &str = concat!(columns!(), "WHERE location BETWEEN ? AND ? ORDER BY location");
                connection.query(ROWS, &bounds, take).await?;
            }
            Ok(rows)
        })?;
        rows.iter().map(RowRef::from).for_each(each);
        Ok(())
    }

    /// Fails with `Gone` while another process's compaction is not yet published here. The compacted rows may already be
    /// removed, and a watcher would silently miss their events.
    fn scan_heads(&self, from: ScanFrom, rows_max: usize) -> Result<Vec<Row>, ReadError> {
        let (rows, is_compacted) = self.in_one_view(async |connection, sight| {
            Ok((heads(connection, from, rows_max).await?, self.is_compacted_unseen(connection, sight).await?))
        })?;
        if is_compacted {
            // Pause here, because the caller retries at once.
            std::thread::sleep(RETRY_AFTER);
            return Err(ReadError::Gone(rows.first().map_or(0, |row| row.version.location)));
        }
        Ok(rows)
    }
}

/// Reads rows without their values.
async fn heads(connection: &mut Connection, from: ScanFrom, rows_max: usize) -> Result<Vec<Row>, Error> {
    const HEADS: &str =
        "SELECT location, revision, create_revision, version, lease, sub, name, OCTET_LENGTH(value)
                         FROM kine_rows WHERE location >= ? ORDER BY location LIMIT ?";
    let start = match from {
        ScanFrom::Location(location) => location as i64,
        ScanFrom::Revision(revision) => first_location(connection, revision).await?,
    };
    let mut rows = Vec::new();
    let take = |row: &dyn Columns| {
        let version = load::version(row, row.number(7)?)?;
        let key = Bytes::copy_from_slice(&row.bytes(6)?);
        rows.push(Row { sub: row.number(5)?, key, version, value: Bytes::new() });
        Ok(())
    };
    connection.query(HEADS, &[Value::Number(start), Value::Number(rows_max as i64)], take).await?;
    Ok(rows)
}

/// Locations of the first and the last row to read. Reading ends at the row with which the values reach `bytes_max` in total,
/// or else at the last row of `heads`.
fn bounds(heads: &[Row], bytes_max: usize) -> Option<[Value<'static>; 2]> {
    let mut bytes = 0;
    let last = heads.iter().find(|row| {
        bytes += row.version.value_len as usize;
        bytes >= bytes_max
    });
    Some([heads.first()?, last.or(heads.last())?].map(|row| Value::Number(row.version.location as i64)))
}

/// Finds the first location at or above `revision` by binary search. Revisions ascend with locations.
async fn first_location(connection: &mut Connection, revision: i64) -> Result<i64, Error> {
    const BOUNDS: &str = "SELECT COALESCE(MIN(location), 0), COALESCE(MAX(location) + 1, 0) FROM kine_rows";
    const NEXT: &str =
        "SELECT location, revision FROM kine_rows WHERE location >= ? ORDER BY location LIMIT 1";
    let [mut low, mut high] = connection.numbers(BOUNDS, &[]).await?.ok_or(Error::RowNotFound)?;
    while low < high {
        let middle = low + (high - low) / 2;
        match connection.numbers(NEXT, &[Value::Number(middle)]).await? {
            Some([location, found]) if found < revision => low = location + 1,
            Some(_) | None => high = middle,
        }
    }
    Ok(low)
}
