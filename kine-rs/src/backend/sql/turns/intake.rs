//! Applies the batches of other processes to the state ("absorbs" them), and reloads the whole store when that is not possible.

use super::Session;
use crate::backend::interface::Event;
use crate::backend::sql::connection::{Columns, Connection, Value, is_read_only, quick, steadily};
use crate::backend::sql::failure::Failure;
use crate::backend::sql::load::{self, Loaded, columns};
use crate::backend::sql::tombstones::{self, BATCH_ROWS_MIN, Deferred};
use crate::backend::sql::{Place, floor, loss, proof, schema};
use crate::batch::{Batch, LEVEL, Row};
use crate::os::fatal::stop_process;
use crate::threshold::Threshold;
use bytes::Bytes;
use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Number of other processes' batches that are applied at a time.
const BATCHES_MAX: Threshold = Threshold::new(64, 4);
/// If catching up takes longer than this, the process publishes the batches that it has so far. It then does not lock out the
/// other processes (see `turn`), because it is not ready to append.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

/// Query for the batches from a given number on. The last column says whether the server is read-only.
macro_rules! batches {
    ($database:ident) => {
        concat!(
            "SELECT seq, id, next_location, effects, CASE WHEN ",
            is_read_only!($database),
            " THEN 1 ELSE 0 END FROM kine_batches WHERE seq >= ? ORDER BY seq LIMIT ?"
        )
    };
}

/// Reason why the driver's turn cannot continue.
pub enum Trouble {
    Failure(Failure),
    /// The database has already deleted batches or rows that this process has not applied yet.
    TooFarBehind,
    /// The database has lost batches that this process had seen, and the store continues without them.
    Resumed,
}

impl From<Failure> for Trouble {
    fn from(failure: Failure) -> Self {
        Trouble::Failure(failure)
    }
}

/// The head of a batch: its `Place`, and its encoded content without the rows.
type Head = (Place, Bytes);

impl Session {
    /// Applies the new batches of other processes to the state. Returns false if this process is still behind.
    pub(super) async fn catch_up(&mut self, report: &mut dyn FnMut(Event)) -> Result<bool, Trouble> {
        // Clear the start time of the wait for a missing batch. The wait then starts over if this attempt fails for another reason,
        // such as an outage.
        let lacks_since = self.lacks_since.take();
        let mut connection = self.take_connection().await?;
        let (seen, begun) = (self.shared.seen(), Instant::now());
        let has_all = loop {
            let heads = self.heads(&mut connection, lacks_since).await?;
            let Some((newest, _)) = heads.get(1..).and_then(<[Head]>::last) else { break true };
            self.contended = Some(Instant::now());
            self.shared.saw(newest.seq);
            let is_large =
                |pair: &[Head]| BATCH_ROWS_MIN.is_reached(pair[1].0.next_location - pair[0].0.next_location);
            match heads.windows(2).position(is_large) {
                // The driver must first publish the state that precedes the large batch.
                Some(0) if self.shared.published() != self.at.seq => break false,
                Some(0) => self.take_in_large(&mut connection, &heads[1], report).await?,
                before => {
                    self.take_in(&mut connection, &heads[1..=before.unwrap_or(heads.len() - 1)], report)
                        .await?
                }
            }
            let is_in_time = begun.elapsed() < CATCH_UP_MAX;
            if !is_in_time || self.at == *newest && !BATCHES_MAX.is_reached(heads.len()) {
                break is_in_time;
            }
        };
        if has_all && self.at.seq < seen {
            // Another connection has seen a later batch. So that connection leads to a server that is ahead of this connection's
            // server.
            self.shared.unsee(self.at.seq);
            self.address.doubt_server();
            return Err(Failure::incomplete(&self.address).into());
        }
        self.connection = Some(connection.into());
        Ok(has_all)
    }

    /// Reads batches without their rows, beginning with the last batch that this process knows.
    async fn heads(
        &mut self,
        connection: &mut Connection,
        lacks_since: Option<Instant>,
    ) -> Result<Vec<Head>, Trouble> {
        let address = self.address.clone();
        let (mut batches, mut is_read_only) = (Vec::new(), false);
        let take = |row: &dyn Columns| {
            let place = Place { seq: row.number(0)?, id: row.number(1)?, next_location: row.number(2)? };
            is_read_only = row.number(4)? != 0;
            batches.push((place, Bytes::copy_from_slice(&row.bytes(3)?)));
            Ok(())
        };
        let from = [Value::Number(self.at.seq), Value::Number(BATCHES_MAX.get() as i64)];
        let sql = if connection.is_postgres() { batches!(postgres) } else { batches!(mysql) };
        quick(&address, connection.query(sql, &from, take)).await?;
        if is_read_only {
            return Err(proof::read_only(&address).into());
        }
        match batches.first() {
            Some((first, _)) if *first == self.at => Ok(batches),
            Some((first, _)) if first.seq > self.at.seq => Err(Trouble::TooFarBehind),
            _ => {
                // First make sure that this is not a standby or another store's database. On such a server, a missing batch would not mean
                // that commits were lost.
                proof::look(connection, &address, &self.shared).await?;
                let since = *self.lacks_since.insert(lacks_since.unwrap_or_else(Instant::now));
                // The missing batch can still arrive if the database's newest batch is older. It cannot arrive if another batch already has
                // the same sequence number.
                if batches.is_empty() && since.elapsed() < loss::lacks_max(&address) {
                    address.doubt_server();
                    return Err(Failure::incomplete(&address).into());
                }
                self.accept_loss(connection).await?;
                Err(Trouble::Resumed)
            }
        }
    }

    async fn take_in(
        &mut self,
        connection: &mut Connection,
        heads: &[Head],
        report: &mut dyn FnMut(Event),
    ) -> Result<(), Trouble> {
        const ROWS: &str = concat!(columns!(), "WHERE location >= ? AND location < ? ORDER BY location");
        let (address, first, last) = (self.address.clone(), self.at.next_location, heads[heads.len() - 1].0);
        let (mut heads, mut rows) = (heads.iter().peekable(), Vec::new());
        // Report each batch as soon as its rows have arrived, so that every attempt makes progress, however slow the
        // connection is.
        let mut add = |row: Option<Row>| {
            rows.extend(row);
            while let Some(head) =
                heads.next_if(|(place, _)| place.next_location == self.at.next_location + rows.len() as i64)
            {
                report(self.absorb(head, std::mem::take(&mut rows)));
            }
        };
        add(None);
        if last.next_location > first {
            let count = Cell::new(0);
            let take = |row: &dyn Columns| {
                let row = load::row(row)?;
                let is_next = row.version.location as i64 == first + count.replace(count.get() + 1) as i64;
                if is_next {
                    add(Some(row));
                }
                Ok(())
            };
            let bounds = [Value::Number(first), Value::Number(last.next_location)];
            steadily(&count, &address, connection.query(ROWS, &bounds, take)).await?;
        }
        if self.at != last {
            // Compaction has already removed some of the rows.
            return Err(Trouble::TooFarBehind);
        }
        Ok(())
    }

    /// Applies another process's batch with a large deletion, whose tombstones may not be stored yet.
    async fn take_in_large(
        &mut self,
        connection: &mut Connection,
        head: &Head,
        report: &mut dyn FnMut(Event),
    ) -> Result<(), Trouble> {
        let (address, place) = (self.address.clone(), head.0);
        let Some(record) =
            quick(&address, connection.record(tombstones::BUCKET, &place.id.to_be_bytes())).await?
        else {
            return self.take_in(connection, std::slice::from_ref(head), report).await;
        };
        let deferred = Deferred::from_record(&record).map_err(|error| address.failure(error))?;
        let mut rows = deferred.rows(&self.published()).map_err(|_| Trouble::TooFarBehind)?;
        let (others, count) = (deferred.others(place.next_location), Cell::new(0));
        if !others.is_empty() {
            let take = |row: &dyn Columns| {
                count.update(|count| count + 1);
                load::row(row).map(|row| rows.push(row))
            };
            steadily(
                &count,
                &address,
                connection.query_among(concat!(columns!(), "WHERE location"), &others, take),
            )
            .await?;
            rows.sort_by_key(|row| row.version.location);
        }
        if count.get() != others.len() {
            return Err(Trouble::TooFarBehind);
        }
        report(self.absorb(head, rows));
        Ok(())
    }

    pub(super) fn absorb(&mut self, (place, effects): &Head, rows: Vec<Row>) -> Event {
        let batch = match (!effects.is_empty()).then(|| Batch::decode(effects.clone(), LEVEL)) {
            None => Batch { term: self.term, rows, ..Batch::default() },
            Some(Ok(batch)) => Batch { rows, ..batch },
            Some(Err(error)) => stop_process(&format!(
                "{}: cannot decode a batch of writes from another process: {error}",
                self.address
            )),
        };
        self.reach(*place, Some(&batch));
        Event::Absorb { index: place.seq as u64, batch: Arc::new(batch) }
    }

    /// Handles the case that the database has lost batches that this process knows. With `fenced_failover` the store continues
    /// without those batches. Otherwise the tables are blocked for all processes, and this process exits.
    async fn accept_loss(&mut self, connection: &mut Connection) -> Result<(), Failure> {
        self.turn.end().await;
        if self.address.settings().has_fenced_failover {
            floor::check(connection, &self.address).await?;
            return loss::resume(connection, &self.address, self.known()).await;
        }
        quick(&self.address, loss::halt(connection, self.known())).await?;
        stop_process(&format!("{}: {}", self.address, schema::LOST))
    }

    pub(super) async fn reload(
        &mut self,
        is_resumed: bool,
        report: &mut dyn FnMut(Event),
    ) -> Result<(), Failure> {
        self.disconnect();
        let mut connection = self.take_connection().await?;
        if is_resumed {
            proof::look(&mut connection, &self.address, &self.shared).await?;
        } else {
            tracing::warn!(
                "{}: this process is too far behind the database, so it reads all rows again",
                self.address
            );
            proof::prove_order(&mut connection, &self.address, &self.shared).await?;
        }
        let Loaded { state, place } =
            load::load(&mut connection, self.term).await.map_err(|error| self.address.failure(error))?;
        if state.compact_revision > self.revision {
            self.shared.begin_history(place.seq);
        } else if is_resumed || state.revision < self.revision {
            self.accept_loss(&mut connection).await?;
            return Err(Failure::incomplete(&self.address));
        }
        // Drop the rows queued for removal, because their compaction may be among the lost batches. The driver finds
        // compacted rows again.
        self.garbage.clear();
        (self.revision, self.lacks_since, self.connection) = (state.revision, None, Some(connection.into()));
        self.reach(place, None);
        report(Event::Replaced(Box::new(state)));
        Ok(())
    }
}
