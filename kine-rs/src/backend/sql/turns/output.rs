//! Appends this process's batches, and retries while the outcome is unknown.

use super::Session;
use crate::backend::interface::Event;
use crate::backend::sql::append::{Appending, Lock, append};
use crate::backend::sql::connection::{Connection, Value, quick, quick_for};
use crate::backend::sql::failure::{Failure, Kind};
use crate::backend::sql::last_batch::raise_floor;
use crate::backend::sql::tombstones::{BATCH_ROWS_MIN, Deferred};
use crate::backend::sql::{Place, proof};
use crate::batch::{Batch, Row};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Average bytes that a row takes in addition to its key and value.
const ROW_OVERHEAD: usize = 100;

pub enum Outcome {
    Stored,
    /// Another process has appended first.
    Outrun,
    /// The batch may or may not be stored. Either the database did not come back in time, or the batches from that period were
    /// already deleted.
    Unknown,
}

/// A batch that is being appended.
struct Outgoing<'a> {
    batch: &'a Batch,
    place: Place,
    /// The batch's rows, without the tombstones that are stored later.
    rows: Vec<&'a Row>,
    deferred: Option<Deferred>,
    was_sent: bool,
    /// The number of times that the database server had changed (`Learned::server_changes`) when the batch was made. The batch was
    /// never sent to the servers that were in use before then.
    server_changes: u64,
}

impl Session {
    pub(super) async fn append(&mut self, batch: &Arc<Batch>) -> Result<Outcome, Failure> {
        let mut outgoing = self.outgoing(batch);
        loop {
            let is_repeated = outgoing.was_sent;
            let attempt =
                if batch.is_empty() { self.confirm().await } else { self.try_append(&mut outgoing).await };
            self.turn.end().await;
            match attempt {
                Ok(Outcome::Stored) if !batch.is_empty() => {
                    self.committed();
                    self.reach(outgoing.place, Some(batch));
                    self.shared.allocated.fetch_add(bytes(&batch.rows) as u64, Ordering::Relaxed);
                    outgoing
                        .deferred
                        .into_iter()
                        .for_each(|deferred| self.store_later(deferred, batch.clone()));
                    return Ok(Outcome::Stored);
                }
                Ok(outcome) => return Ok(outcome),
                Err(failure) if matches!(failure.kind, Kind::Full | Kind::TooLarge) => {
                    if !is_repeated {
                        return Err(failure);
                    }
                    // This attempt has stored nothing, but an earlier attempt may have stored the batch.
                    tracing::warn!("{failure}");
                    return Ok(Outcome::Unknown);
                }
                Err(failure) if self.wait_for_retry(&failure).await => {}
                Err(_) => return Ok(Outcome::Unknown),
            }
        }
    }

    /// Finds out whether writes commit, with a batch that changes nothing.
    pub(super) async fn probe(&mut self, report: &mut dyn FnMut(Event)) -> Result<(), Failure> {
        let batch = Batch::default();
        let mut outgoing = self.outgoing(&batch);
        match self.try_append(&mut outgoing).await {
            Ok(Outcome::Stored) => report(self.absorb(&(outgoing.place, Bytes::new()), Vec::new())),
            // A full disk is not an outage: it has its own alarm, and deletions still work.
            Err(failure) if failure.kind == Kind::Full => report(Event::Full),
            Err(failure) => return Err(failure),
            // Another process has just committed.
            Ok(Outcome::Outrun | Outcome::Unknown) => {}
        }
        self.committed();
        Ok(())
    }

    fn outgoing<'a>(&self, batch: &'a Batch) -> Outgoing<'a> {
        let end = batch.rows.last().map_or(self.at.next_location, |last| last.version.location as i64 + 1);
        let place = self.at.followed_by(end);
        let deferred = BATCH_ROWS_MIN
            .is_reached(batch.rows.len())
            .then(|| Deferred::of(place.id, &batch.rows, &self.published()))
            .flatten();
        let rows = match &deferred {
            Some(deferred) => deferred
                .others(end)
                .iter()
                .map(|location| &batch.rows[(location - deferred.location) as usize])
                .collect(),
            None => batch.rows.iter().collect(),
        };
        let server_changes = self.address.learned().server_changes;
        Outgoing { batch, place, rows, deferred, was_sent: false, server_changes }
    }

    /// Handles an empty batch. It counts as stored if no other process has appended since the last batch that this process
    /// knows.
    async fn confirm(&mut self) -> Result<Outcome, Failure> {
        let mut connection = self.take_connection().await?;
        let newest = proof::look(&mut connection, &self.address, &self.shared).await?.newest;
        self.connection = Some(connection.into());
        Ok(if newest == self.at { Outcome::Stored } else { Outcome::Outrun })
    }

    async fn try_append(&mut self, outgoing: &mut Outgoing<'_>) -> Result<Outcome, Failure> {
        let mut connection = self.take_connection().await?;
        let excess = if self.is_contended() { self.link.excess(&outgoing.rows) } else { Vec::new() };
        if !excess.is_empty() {
            self.turn.end().await;
            self.link.send_ahead(&mut connection, &self.address, excess).await?;
        }
        let is_repeated = std::mem::replace(&mut outgoing.was_sent, true);
        let is_hopeless = !is_repeated && self.shared.seen() > self.at.seq;
        let outcome = if !is_hopeless && self.send(&mut connection, outgoing).await? {
            Outcome::Stored
        } else if is_repeated {
            // An earlier attempt may have stored the batch, although the answer to that attempt was lost.
            const ID: &str = "SELECT id FROM kine_batches WHERE seq = ?";
            match quick(&self.address, connection.numbers(ID, &[Value::Number(outgoing.place.seq)])).await? {
                Some([id]) if id == outgoing.place.id => Outcome::Stored,
                Some([_]) => Outcome::Outrun,
                None => Outcome::Unknown,
            }
        } else {
            Outcome::Outrun
        };
        let server_changes = self.address.learned().server_changes;
        if matches!(outcome, Outcome::Stored) && server_changes > self.server_changes {
            // If the database server has changed since this batch was made, the former server may have the batch too. Record the number
            // of server changes from when the batch was made. After such a change, the next batch then raises the floor (see `floor`) again.
            self.server_changes = outgoing.server_changes;
            raise_floor(&self.address, self.shared.cluster_id, outgoing.place);
        }
        self.connection = Some(connection.into());
        Ok(outcome)
    }

    /// Returns true if the batch was stored.
    async fn send(&mut self, connection: &mut Connection, outgoing: &Outgoing<'_>) -> Result<bool, Failure> {
        let (Outgoing { batch, place, rows, deferred, .. }, shared) = (outgoing, &self.shared);
        let appending = Appending {
            batch,
            rows,
            ahead: &self.link.ahead,
            record: deferred.as_ref().map(Deferred::to_record),
            place: *place,
            after: self.at.id,
            lock: if self.turn.is_held() { Lock::OfTurn } else { Lock::Awaited },
            wakes_as: self.is_contended().then_some(shared.process),
        };
        let begun = Instant::now();
        let is_stored =
            shared.health.writing(quick_for(rows.len(), &self.address, append(connection, &appending))).await;
        shared.metrics.append_seconds.observe(begun.elapsed().as_secs_f64());
        shared.metrics.batch_rows.observe(batch.rows.len() as f64);
        if self.link.ahead.is_empty() {
            self.link.measured(bytes(rows.iter().copied()), begun);
        }
        is_stored
    }

    fn store_later(&self, deferred: Deferred, batch: Arc<Batch>) {
        let (address, storing) = (self.address.clone(), self.storing.clone());
        self.background.spawn(async move {
            let _alone = storing.lock().await;
            let store = async {
                let mut connection = Connection::open(&address).await?;
                quick_for(batch.rows.len(), &address, deferred.store(&mut connection, &batch.rows)).await
            };
            if let Err(failure) = store.await {
                tracing::warn!("{failure}; the rows of a large deletion will be stored later");
            }
        });
    }
}

fn bytes<'a>(rows: impl IntoIterator<Item = &'a Row>) -> usize {
    rows.into_iter().map(|row| ROW_OVERHEAD + row.key.len() + row.value.len()).sum()
}
