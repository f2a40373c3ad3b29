//! The driver's access to the database: takes in batches of other processes, appends its own, and waits if the database can't be reached
//! for a moment.
//!
//! After any error the connection is dropped: with it ends the transaction that it may have been in. Only then is the statement
//! tried again, on a new one. A batch whose outcome is unknown is appended again under its id, which stores it once.

use super::address::Address;
use super::append::{Appending, append};
use super::connection::{Columns, Connection, Idle, Value, is_read_only, quick, quick_for, steadily};
use super::failure::{Failure, Kind};
use super::load::{self, Loaded, columns};
use super::proof;
use super::reader::{missing, pieces, values};
use super::shared::Shared;
use super::tend::Defragmenter;
use super::{Place, REPORT_INTERVAL, RETRY_AFTER, schema};
use crate::about::REQUEST_TIMEOUT;
use crate::backend::interface::{
    Appended, CommitError, Defragmentation, Event, Listener, Log, NotNow, ReadError, Rows, Size, Ticket,
};
use crate::batch::{Batch, LEVEL, Location, Row, Version};
use crate::mvcc::image::ImageId;
use crate::os::fatal::stop_process;
use crate::threshold::Threshold;
use bytes::Bytes;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// Batches taken in at a time.
const BATCHES_MAX: Threshold = Threshold::new(64, 4);
/// Pause between attempts to reach a database that has been away for long. Commands are refused in between.
const RETRY_RARELY: Duration = Duration::from_secs(1);
/// Time for which a database may lack the last batch that this process knows. A replica that took over can still be applying what it
/// has received from the server before it.
const LACKS_MAX: Duration = Duration::from_secs(30);
/// Bytes of a row beside its key and value, on average.
const ROW_OVERHEAD: usize = 100;

/// Batches from a number on, each with whether the server is read-only.
macro_rules! batches {
    ($database:ident) => {
        concat!(
            "SELECT seq, id, next_location, effects, CASE WHEN ",
            is_read_only!($database),
            " THEN 1 ELSE 0 END FROM kine_batches WHERE seq >= ? ORDER BY seq LIMIT ?"
        )
    };
}

pub struct Turns {
    runtime: Runtime,
    session: Session,
    /// Outcome of the last batch, if it was not stored.
    outcome: Option<Event>,
    last_ticket: u64,
    /// Compacted rows that are still to be removed.
    garbage: Vec<i64>,
    defragmenter: Defragmenter,
}

struct Session {
    address: Arc<Address>,
    shared: Arc<Shared>,
    connection: Option<Idle>,
    /// The last batch that the driver knows.
    at: Place,
    term: u64,
    /// Another process was faster: the next turn holds the lock from its beginning.
    wants_lock: bool,
    is_locked: bool,
    outage: Option<Outage>,
    /// Since when the database has answered without having the last batch that is known here.
    lacks_since: Option<Instant>,
}

/// The database can't be used.
struct Outage {
    since: Instant,
    last_attempt: Instant,
    reported: Instant,
    /// The reason that was logged last.
    reason: String,
}

/// Reason why a turn can't go on.
enum Trouble {
    Failure(Failure),
    /// Batches or rows that this process has not taken in are gone.
    TooFarBehind,
}

impl From<Failure> for Trouble {
    fn from(failure: Failure) -> Self {
        Trouble::Failure(failure)
    }
}

impl Turns {
    pub fn new(address: Arc<Address>, shared: Arc<Shared>, at: Place, term: u64) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let session = Session {
            address,
            shared,
            connection: None,
            at,
            term,
            wants_lock: false,
            is_locked: false,
            outage: None,
            lacks_since: None,
        };
        Turns {
            runtime: runtime.expect("a runtime can be built while the process starts"),
            session,
            outcome: None,
            last_ticket: 0,
            garbage: Vec::new(),
            defragmenter: Defragmenter::default(),
        }
    }

    /// Reports an outcome with the next turn, as if the batch had been in flight.
    fn later(&mut self, event: fn(Ticket) -> Event) -> Appended {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        self.outcome = Some(event(ticket));
        Appended::Pending(ticket)
    }
}

impl Log for Turns {
    /// The releases of the other processes are unknown, so only the first kinds of records are written.
    fn level(&self) -> u32 {
        1
    }

    fn listen(&mut self, listener: Listener) {
        if self.session.shared.listener.set(listener).is_err() {
            unreachable!("there is one driver");
        }
    }

    fn begin(&mut self, report: &mut dyn FnMut(Event)) -> Result<(), NotNow> {
        let Self { runtime, session, outcome, .. } = self;
        // The driver has published everything that was reported before.
        session.shared.publish(session.at.seq);
        outcome.take().into_iter().for_each(&mut *report);
        if session.shared.take_doubt() {
            (session.connection, session.is_locked) = (None, false);
        }
        let may_append = if session.needs_work() { runtime.block_on(session.begin(report)) } else { Ok(()) };
        if may_append.is_ok()
            && let Some(number) = session.shared.readable(session.at.seq)
        {
            report(Event::Readable(number));
        }
        may_append
    }

    fn append(&mut self, batch: &Arc<Batch>) -> Result<Appended, CommitError> {
        let Self { runtime, session, .. } = self;
        match runtime.block_on(session.append(batch)) {
            Ok(Outcome::Stored) => Ok(Appended::Durable),
            Ok(Outcome::Outrun) => Ok(self.later(Event::Lost)),
            Ok(Outcome::Unknown) => Ok(self.later(Event::Unresolved)),
            Err(failure) if failure.kind == Kind::Full => {
                tracing::error!("{failure}");
                Err(CommitError::Full)
            }
            Err(failure) => {
                tracing::warn!("{failure}");
                Err(CommitError::TooLarge)
            }
        }
    }
}

enum Outcome {
    Stored,
    /// Another process has appended first.
    Outrun,
    /// The batch may be stored or not: the database did not come back in time, or the batches of that time are forgotten.
    Unknown,
}

impl Session {
    fn needs_work(&self) -> bool {
        self.connection.is_none() || self.is_locked || self.wants_lock || self.shared.seen() > self.at.seq
    }

    fn reach(&mut self, place: Place) {
        self.at = place;
        self.shared.set_known(place);
    }

    /// Waits a moment after a failure. Returns false once the database has been away for too long.
    async fn wait_for_retry(&mut self, failure: &Failure) -> bool {
        (self.connection, self.is_locked) = (None, false);
        let now = Instant::now();
        let address = &self.address;
        let outages = &self.shared.metrics.outages;
        let outage = self.outage.get_or_insert_with(|| {
            outages.inc();
            Outage { since: now, last_attempt: now, reported: now, reason: String::new() }
        });
        outage.last_attempt = now;
        let is_long = now - outage.since >= REQUEST_TIMEOUT;
        if !is_long && outage.reason != failure.reason {
            outage.reason = failure.reason.clone();
            tracing::warn!("{failure}");
        }
        if now - outage.reported >= REPORT_INTERVAL {
            outage.reported = now;
            tracing::error!(
                "{failure}; unreachable for {} s, writes are refused",
                (now - outage.since).as_secs()
            );
        }
        if is_long {
            return false;
        }
        tracing::debug!("{address}: trying again");
        tokio::time::sleep(RETRY_AFTER).await;
        true
    }

    fn recovered(&mut self) {
        if let Some(outage) = self.outage.take() {
            tracing::warn!(
                "{}: in use again after {:.1} s",
                self.address,
                outage.since.elapsed().as_secs_f32()
            );
        }
    }

    async fn begin(&mut self, report: &mut dyn FnMut(Event)) -> Result<(), NotNow> {
        let is_hopeless = |outage: &Outage| {
            outage.since.elapsed() >= REQUEST_TIMEOUT && outage.last_attempt.elapsed() < RETRY_RARELY
        };
        if self.connection.is_none() && self.outage.as_ref().is_some_and(is_hopeless) {
            return Err(NotNow::NoLeader);
        }
        loop {
            match self.try_begin(report).await {
                Ok(()) => {
                    self.recovered();
                    return Ok(());
                }
                Err(Trouble::TooFarBehind) => match self.reload().await {
                    Ok(state) => report(Event::Replaced(Box::new(state))),
                    Err(failure) if self.wait_for_retry(&failure).await => {}
                    Err(_) => return Err(NotNow::NoLeader),
                },
                Err(Trouble::Failure(failure)) => {
                    if !self.wait_for_retry(&failure).await {
                        return Err(NotNow::NoLeader);
                    }
                }
            }
        }
    }

    async fn try_begin(&mut self, report: &mut dyn FnMut(Event)) -> Result<(), Trouble> {
        let address = self.address.clone();
        // An outage in between begins it anew.
        let lacks_since = self.lacks_since.take();
        let mut connection = self.take_connection().await?;
        // The last turn has appended nothing.
        if std::mem::take(&mut self.is_locked) {
            quick(&address, connection.unlock("ROLLBACK")).await?;
        }
        if std::mem::take(&mut self.wants_lock) {
            let _timer = self.shared.metrics.lock_seconds.start_timer();
            quick(&address, connection.lock()).await?;
            self.is_locked = true;
        }
        let seen = self.shared.seen();
        while self.take_in(&mut connection, lacks_since, report).await? {}
        if self.at.seq < seen {
            // Another connection leads to a server that is further.
            self.shared.unsee(self.at.seq);
            address.doubt_server();
            return Err(Failure::incomplete(&address).into());
        }
        self.connection = Some(connection.into());
        Ok(())
    }

    /// Takes in batches of other processes. Returns true if there may be more.
    async fn take_in(
        &mut self,
        connection: &mut Connection,
        lacks_since: Option<Instant>,
        report: &mut dyn FnMut(Event),
    ) -> Result<bool, Trouble> {
        let address = self.address.clone();
        const ROWS: &str = concat!(columns!(), "WHERE location >= ? AND location < ? ORDER BY location");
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
            Some((first, _)) if *first == self.at => {}
            Some((first, _)) if first.seq > self.at.seq => return Err(Trouble::TooFarBehind),
            _ => {
                // A standby, or the database of another store, says nothing about lost commits.
                proof::look(connection, &address, &self.shared).await?;
                let since = *self.lacks_since.insert(lacks_since.unwrap_or_else(Instant::now));
                // Another batch in its place never goes away.
                let is_lost = !batches.is_empty() || since.elapsed() >= LACKS_MAX;
                address.doubt_server();
                let failure =
                    if is_lost { self.halt(connection).await } else { Failure::incomplete(&address) };
                return Err(failure.into());
            }
        }
        let is_full = BATCHES_MAX.is_reached(batches.len());
        let (first, last) = (self.at.next_location, batches[batches.len() - 1].0);
        let mut batches = batches.into_iter().skip(1).peekable();
        let mut rows = Vec::new();
        // Reports each batch as soon as its rows have arrived, so that every attempt gets further, however slow the connection is.
        let mut add = |row: Option<Row>| {
            rows.extend(row);
            while let Some((place, effects)) =
                batches.next_if(|(place, _)| place.next_location == self.at.next_location + rows.len() as i64)
            {
                let batch = Arc::new(self.batch(&effects, std::mem::take(&mut rows)));
                self.reach(place);
                report(Event::Absorb { index: place.seq as u64, batch });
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
            // Compaction was faster.
            return Err(Trouble::TooFarBehind);
        }
        Ok(is_full)
    }

    fn batch(&self, effects: &Bytes, rows: Vec<Row>) -> Batch {
        if effects.is_empty() {
            return Batch { term: self.term, rows, ..Batch::default() };
        }
        match Batch::decode(effects.clone(), LEVEL) {
            Ok(batch) => Batch { rows, ..batch },
            Err(error) => stop_process(&format!("{}: a batch of another process: {error}", self.address)),
        }
    }

    /// The database does not have the last batch that this process knows. No process may go on with it until a person has decided.
    /// Revisions that clients have seen are not used again then, and all watches begin anew. Returns only when it must be tried again.
    async fn halt(&self, connection: &mut Connection) -> Failure {
        match quick(&self.address, schema::halt(connection, self.revision() + 1)).await {
            Ok(()) => stop_process(&format!("{}: {}", self.address, schema::LOST)),
            Err(failure) => failure,
        }
    }

    /// The newest revision that clients of this process can have seen.
    fn revision(&self) -> i64 {
        self.shared.listener.get().map_or(0, |listener| (listener.pin)().0.revision)
    }

    async fn reload(&mut self) -> Result<crate::mvcc::State, Failure> {
        tracing::warn!("{}: this process is too far behind and reads all rows again", self.address);
        let mut connection = Connection::open(&self.address).await?;
        proof::prove_order(&mut connection, &self.address, &self.shared).await?;
        let loaded = load::load(&mut connection, self.term).await;
        let Loaded { state, place } = loaded.map_err(|error| self.address.failure(error))?;
        if state.revision < self.revision() {
            return Err(self.halt(&mut connection).await);
        }
        self.reach(place);
        (self.connection, self.is_locked) = (Some(connection.into()), false);
        Ok(state)
    }

    async fn append(&mut self, batch: &Batch) -> Result<Outcome, Failure> {
        let last = batch.rows.last().map(|last| last.version.location as i64 + 1);
        let place = Place {
            seq: self.at.seq + 1,
            id: rand::random_range(1..i64::MAX),
            next_location: last.unwrap_or(self.at.next_location),
        };
        let mut was_sent = false;
        loop {
            let is_repeated = was_sent;
            let attempt = if batch.is_empty() {
                self.confirm().await
            } else {
                self.try_append(batch, place, &mut was_sent).await
            };
            match attempt {
                Ok(Outcome::Stored) => {
                    self.recovered();
                    if !batch.is_empty() {
                        self.reach(place);
                        let bytes: usize = batch.rows.iter().map(|row| row.key.len() + row.value.len()).sum();
                        let bytes = bytes + batch.rows.len() * ROW_OVERHEAD;
                        self.shared.allocated.fetch_add(bytes as u64, Ordering::Relaxed);
                    }
                    return Ok(Outcome::Stored);
                }
                Ok(outcome) => {
                    self.shared.metrics.outrun.inc();
                    self.wants_lock = true;
                    return Ok(outcome);
                }
                Err(failure) if matches!(failure.kind, Kind::Full | Kind::TooLarge) => {
                    (self.connection, self.is_locked) = (None, false);
                    if is_repeated {
                        // This attempt has stored nothing, but an earlier one may have.
                        tracing::warn!("{failure}");
                        return Ok(Outcome::Unknown);
                    }
                    return Err(failure);
                }
                Err(failure) => {
                    if !self.wait_for_retry(&failure).await {
                        return Ok(Outcome::Unknown);
                    }
                }
            }
        }
    }

    /// A batch without content is stored if no other process has appended since the last batch that is known here.
    async fn confirm(&mut self) -> Result<Outcome, Failure> {
        let mut connection = self.take_connection().await?;
        let newest = proof::look(&mut connection, &self.address, &self.shared).await?.newest;
        if std::mem::take(&mut self.is_locked) {
            quick(&self.address, connection.unlock("ROLLBACK")).await?;
        }
        self.connection = Some(connection.into());
        Ok(if newest == self.at { Outcome::Stored } else { Outcome::Outrun })
    }

    async fn try_append(
        &mut self,
        batch: &Batch,
        place: Place,
        was_sent: &mut bool,
    ) -> Result<Outcome, Failure> {
        let mut connection = self.take_connection().await?;
        let is_repeated = std::mem::replace(was_sent, true);
        let is_locked = std::mem::take(&mut self.is_locked);
        let wakes_as = (self.shared.peers.load(Ordering::Relaxed) > 0).then_some(self.shared.process);
        let appending = Appending { batch, place, after: self.at.id, is_locked, wakes_as };
        let timer = self.shared.metrics.append_seconds.start_timer();
        let is_stored =
            quick_for(batch.rows.len(), &self.address, append(&mut connection, &appending)).await?;
        timer.observe_duration();
        self.shared.metrics.batch_rows.observe(batch.rows.len() as f64);
        if is_locked {
            quick(&self.address, connection.unlock("COMMIT")).await?;
        }
        let outcome = if is_stored {
            Outcome::Stored
        } else if is_repeated {
            // An earlier attempt may have stored it, although its answer was lost.
            const ID: &str = "SELECT id FROM kine_batches WHERE seq = ?";
            let seq = [Value::Number(place.seq)];
            match quick(&self.address, connection.numbers(ID, &seq)).await? {
                Some([id]) if id == place.id => Outcome::Stored,
                Some([_]) => Outcome::Outrun,
                None => Outcome::Unknown,
            }
        } else {
            Outcome::Outrun
        };
        self.connection = Some(connection.into());
        Ok(outcome)
    }

    async fn take_connection(&mut self) -> Result<Connection, Failure> {
        if let Some(connection) = self.connection.take().and_then(Idle::wake) {
            return Ok(connection);
        }
        // It was lost with the connection.
        self.is_locked = false;
        Connection::open(&self.address).await
    }

    /// Reads values in the middle of a turn. If the lock is lost with the connection, `append` finds out whether another process was
    /// faster.
    async fn load(&mut self, versions: &[Version]) -> Result<Vec<(usize, Bytes)>, Failure> {
        loop {
            let attempt = async {
                let mut connection = self.take_connection().await?;
                let found = quick(&self.address, values(&mut connection, versions)).await?;
                self.connection = Some(connection.into());
                Ok(found)
            };
            match attempt.await {
                Ok(found) => {
                    self.recovered();
                    return Ok(found);
                }
                Err(failure) if self.wait_for_retry(&failure).await => {}
                Err(failure) => return Err(failure),
            }
        }
    }

    async fn remove(&mut self, locations: &[i64]) -> Result<(), Failure> {
        let mut connection = self.take_connection().await?;
        // In a database that was put back to an older state, these rows can be live.
        proof::prove(&mut connection, &self.address, &self.shared).await?;
        for piece in locations.chunks(1024) {
            let remove = connection.query_among("DELETE FROM kine_rows WHERE location", piece, |_| Ok(()));
            quick(&self.address, remove).await?;
        }
        self.connection = Some(connection.into());
        Ok(())
    }
}

impl Rows for Turns {
    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        let Self { runtime, session, .. } = self;
        let mut loaded = vec![Bytes::new(); versions.len()];
        for piece in pieces(versions) {
            let versions = &versions[piece.clone()];
            let found = runtime.block_on(session.load(versions));
            let found = found.map_err(|failure| ReadError::Io(failure.to_string()))?;
            if let Some(location) = missing(versions, &found) {
                return Err(ReadError::Gone(location));
            }
            found.into_iter().for_each(|(at, value)| loaded[piece.start + at] = value);
        }
        Ok(loaded)
    }

    /// Rows that can't be removed now are removed with the next ones, or after the next start.
    fn remove(&mut self, locations: &[Location]) -> Result<(), CommitError> {
        self.garbage.extend(locations.iter().map(|location| *location as i64));
        match self.runtime.block_on(self.session.remove(&self.garbage)) {
            Ok(()) => self.garbage.clear(),
            Err(failure) => tracing::debug!("{failure}; compacted rows will be removed later"),
        }
        Ok(())
    }

    fn name_image(&mut self, _: ImageId) -> Result<(), CommitError> {
        unreachable!("the index has no images here")
    }

    /// The database does it by itself.
    fn release_space(&mut self) -> Result<bool, CommitError> {
        Ok(false)
    }

    fn defragment(&mut self) -> Result<(), CommitError> {
        unreachable!("it runs beside the driver")
    }

    fn defragment_beside(&mut self) -> Option<Defragmentation> {
        Some(self.defragmenter.start(&self.session.address, &self.session.shared))
    }

    fn probe_space(&mut self) -> Result<(), CommitError> {
        let Self { runtime, session, .. } = self;
        let probe = async {
            let mut connection = session.take_connection().await?;
            let write = async {
                connection.execute("DELETE FROM kine_records WHERE bucket = -1", &[]).await?;
                let value = [Value::Bytes(&[0; 64 << 10])];
                connection.execute("INSERT INTO kine_records VALUES (-1, 'probe', ?)", &value).await?;
                connection.execute("DELETE FROM kine_records WHERE bucket = -1", &[]).await
            };
            quick(&session.address, write).await?;
            session.connection = Some(connection.into());
            Ok::<_, Failure>(())
        };
        runtime.block_on(probe).map_err(|_| CommitError::Full)
    }

    fn size(&self) -> Size {
        let allocated = self.session.shared.allocated.load(Ordering::Relaxed);
        Size { allocated, in_use: allocated }
    }
}

impl Drop for Turns {
    /// Removes this process from the list of those that use the database.
    fn drop(&mut self) {
        let Self { runtime, session, .. } = self;
        if let Some(mut connection) = session.connection.take().and_then(Idle::wake) {
            let process = [Value::Number(session.shared.process)];
            let leave = connection.execute("DELETE FROM kine_peers WHERE id = ?", &process);
            if let Err(failure) = runtime.block_on(async { quick(&session.address, leave).await }) {
                tracing::debug!("{failure}");
            }
        }
    }
}
