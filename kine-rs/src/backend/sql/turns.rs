//! The driver's access to the database. It applies the batches of other processes to the state, appends this process's batches,
//! and waits during short outages.
//!
//! After any error the connection is dropped, which ends any transaction on it. Only then is the statement tried again, on a
//! new connection. A batch whose outcome is unknown is appended again with the same id, so it is stored only once.

mod intake;
mod output;

use super::address::Address;
use super::connection::{Connection, Idle, Value, quick};
use super::failure::{Failure, Kind};
use super::last_batch::{LastBatch, raise_floor};
use super::link::Link;
use super::loss::Known;
use super::reader::{missing, pieces, values};
use super::shared::Shared;
use super::tend::Defragmenter;
use super::turn::Turn;
use super::{Place, REPORT_INTERVAL, RETRY_AFTER, floor, proof};
use crate::about::REQUEST_TIMEOUT;
use crate::backend::interface::{
    Appended, CommitError, Defragmentation, Event, Listener, Log, NotNow, ReadError, Rows, Size, Ticket,
};
use crate::batch::{Batch, Location, Version};
use crate::mvcc::image::ImageId;
use crate::mvcc::{ReadView, State};
use bytes::Bytes;
use intake::Trouble;
use output::Outcome;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, Runtime};

/// Pause between attempts to reach a database that has been unreachable for a long time. Commands are refused during the pause.
const RETRY_RARELY: Duration = Duration::from_secs(1);
/// Waiting commands fail if this process has lost the race to append this many times, and the commands have also waited for
/// `REQUEST_TIMEOUT`.
const ATTEMPTS_MAX: u32 = 5;
/// After another process has appended a batch, this process expects more such batches for this long. By the end of that time,
/// the module `tend` has discovered the other process.
const CONTENDED_FOR: Duration = Duration::from_secs(30);
/// Compacted rows that are removed by one statement.
const REMOVED_TOGETHER_MAX: usize = 1024;

pub struct Turns {
    runtime: Runtime,
    session: Session,
    /// Outcome of the last batch, if it was not stored.
    outcome: Option<Event>,
    last_ticket: u64,
    defragmenter: Defragmenter,
}

struct Session {
    address: Arc<Address>,
    shared: Arc<Shared>,
    connection: Option<Idle>,
    /// The last batch that the driver knows.
    at: Place,
    revision: i64,
    term: u64,
    last_batch: LastBatch,
    /// The value of `Learned::server_changes` when this process last raised the floor (the batch that every server must contain,
    /// see `floor`).
    server_changes: u64,
    turn: Turn,
    link: Link,
    /// When the waiting commands first lost the race to append against another process, and how often they have lost it.
    outrun: Option<(Instant, u32)>,
    /// The time at which this process last applied a batch of another process.
    contended: Option<Instant>,
    /// Locations of compacted rows that are still to be removed. `remove_at` is the earliest time for the next attempt.
    garbage: VecDeque<i64>,
    remove_at: Instant,
    background: Handle,
    /// Held while tombstones are stored in the background.
    storing: Arc<tokio::sync::Mutex<()>>,
    outage: Option<Outage>,
    /// The time at which the database was first found to lack the last batch that this process knows.
    lacks_since: Option<Instant>,
}

/// A period in which the database cannot be used.
struct Outage {
    since: Instant,
    last_attempt: Instant,
    reported: Instant,
    /// The reason that was logged last.
    reason: String,
}

impl Turns {
    pub fn new(
        address: Arc<Address>,
        shared: Arc<Shared>,
        state: &State,
        last_batch: LastBatch,
        background: Handle,
    ) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let server_changes = address.learned().server_changes;
        let mut session = Session {
            at: shared.known(),
            link: Link::new(shared.process),
            address,
            shared,
            connection: None,
            revision: state.revision,
            term: state.term,
            last_batch,
            server_changes,
            turn: Turn::default(),
            outrun: None,
            contended: None,
            garbage: VecDeque::new(),
            remove_at: Instant::now(),
            background,
            storing: Arc::default(),
            outage: None,
            lacks_since: None,
        };
        session.reach(session.at, None);
        Turns {
            runtime: runtime.expect("a runtime can be built while the process starts"),
            session,
            outcome: None,
            last_ticket: 0,
            defragmenter: Defragmenter::default(),
        }
    }

    /// Reports a batch as being in flight, although its outcome is known. The driver gets that outcome, `event`, in its next turn.
    fn later(&mut self, event: fn(Ticket) -> Event) -> Appended {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        self.outcome = Some(event(ticket));
        Appended::Pending(ticket)
    }
}

impl Log for Turns {
    /// The releases of the other processes are unknown, so only records of level 1, which every release knows, are written.
    fn level(&self) -> u32 {
        1
    }

    fn round_bytes_max(&self) -> Option<usize> {
        self.session.is_contended().then(|| self.session.link.round_bytes())
    }

    fn listen(&mut self, listener: Listener) {
        if self.session.shared.listener.set(listener).is_err() {
            unreachable!("there is one driver");
        }
    }

    fn begin(&mut self, report: &mut dyn FnMut(Event)) -> Result<(), NotNow> {
        let Self { runtime, session, outcome, .. } = self;
        // The driver has by now published all batches that this backend has reported to it.
        session.shared.publish(session.at.seq);
        session.outrun.take_if(|_| !matches!(outcome, Some(Event::Lost(_))));
        outcome.take().into_iter().for_each(&mut *report);
        if session.shared.take_doubt() {
            session.disconnect();
        }
        if !session.garbage.is_empty() && session.outrun.is_none() {
            runtime.block_on(session.remove_garbage());
        }
        let may_append = if session.needs_work() { runtime.block_on(session.begin(report)) } else { Ok(()) };
        if let Some(number) = session.shared.readable(session.at.seq) {
            report(Event::Readable(number));
        }
        may_append
    }

    fn append(&mut self, batch: &Arc<Batch>) -> Result<Appended, CommitError> {
        let Self { runtime, session, .. } = self;
        match runtime.block_on(session.append(batch)) {
            Ok(Outcome::Stored) => Ok(Appended::Durable),
            Ok(Outcome::Outrun) => {
                session.shared.metrics.outrun.inc();
                let (since, attempts) = session.outrun.get_or_insert((Instant::now(), 0));
                *attempts += 1;
                if *attempts < ATTEMPTS_MAX || since.elapsed() < REQUEST_TIMEOUT {
                    return Ok(self.later(Event::Lost));
                }
                tracing::warn!(
                    "{}: writes have failed after {attempts} attempts, because another process wrote first each time. Check the network \
                     connection to the database",
                    session.address
                );
                Ok(self.later(Event::Unresolved))
            }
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

impl Session {
    fn needs_work(&self) -> bool {
        self.connection.is_none()
            || self.turn.is_held()
            || self.outrun.is_some()
            || self.link.has_parcels()
            || self.needs_probe()
            || self.shared.seen() > self.at.seq
    }

    fn needs_probe(&self) -> bool {
        self.outage.is_some() || self.shared.wants_probe.load(Ordering::Acquire)
    }

    fn is_contended(&self) -> bool {
        self.shared.peers.load(Ordering::Relaxed) > 0
            || self.contended.is_some_and(|at| at.elapsed() < CONTENDED_FOR)
    }

    fn known(&self) -> Known {
        Known { place: self.at, revision: self.revision }
    }

    fn reach(&mut self, place: Place, batch: Option<&Batch>) {
        if floor::era(place) != floor::era(self.at) {
            raise_floor(&self.address, self.shared.cluster_id, place);
        }
        self.at = place;
        self.revision =
            batch.and_then(|batch| batch.rows.last()).map_or(self.revision, |row| row.version.mod_revision);
        self.shared.set_known(place);
        self.last_batch.note(self.known());
    }

    fn published(&self) -> ReadView {
        (self.shared.listener.get().expect("the driver listens before its first turn").pin)().0
    }

    fn disconnect(&mut self) {
        self.connection = None;
        self.turn.disconnect();
    }

    /// Waits a moment after a failure. Returns false once the database has been unusable for too long.
    async fn wait_for_retry(&mut self, failure: &Failure) -> bool {
        self.disconnect();
        self.shared.health.write_failed(failure);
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
            let reason = self.shared.health.report().outage.map(|outage| outage.reason).unwrap_or_default();
            tracing::error!(
                "{address}: {reason}. The database has been unusable for {} s, and writes are refused",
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

    /// Records a commit, which ends any outage. A successful read would not be enough, because a database can answer but refuse
    /// writes.
    fn committed(&mut self) {
        self.shared.wants_probe.store(false, Ordering::Release);
        self.shared.health.committed();
        if let Some(outage) = self.outage.take() {
            self.shared.disturbances.waited(outage.since);
            tracing::warn!(
                "{}: the database is in use again after {:.1} s",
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
            let attempt = match self.try_begin(report).await {
                Ok(()) => return Ok(()),
                Err(Trouble::TooFarBehind) => self.reload(false, report).await,
                Err(Trouble::Resumed) => self.reload(true, report).await,
                Err(Trouble::Failure(failure)) => Err(failure),
            };
            if let Err(failure) = attempt
                && !self.wait_for_retry(&failure).await
            {
                return Err(NotNow::NoLeader);
            }
        }
    }

    async fn try_begin(&mut self, report: &mut dyn FnMut(Event)) -> Result<(), Trouble> {
        let (address, shared) = (self.address.clone(), self.shared.clone());
        // Release the lock on `kine_head` from the previous turn. It is still held if nothing was appended during that turn.
        self.turn.end().await;
        if self.outrun.is_some() {
            self.turn.prepare(&address).await?;
        }
        if !self.catch_up(report).await? {
            shared.wake();
            return Ok(());
        }
        if self.needs_probe() {
            self.probe(report).await?;
        }
        if self.outrun.is_some() {
            let timer = shared.metrics.lock_seconds.start_timer();
            shared.health.writing(self.turn.take(&address)).await?;
            timer.observe_duration();
            self.catch_up(report).await?;
            // Wake the driver again, so that it releases the turn's lock even if the clients of the waiting commands have gone.
            shared.wake();
        } else if self.link.has_parcels() {
            let mut connection = self.take_connection().await?;
            self.link.clear(&mut connection, &address).await?;
            self.connection = Some(connection.into());
        }
        Ok(())
    }

    async fn take_connection(&mut self) -> Result<Connection, Failure> {
        self.shared.check_rivals(&self.address)?;
        Connection::from_idle(self.connection.take(), &self.address).await
    }

    /// Reads values while commands are evaluated.
    async fn load(&mut self, versions: &[Version]) -> Result<Vec<(usize, Bytes)>, Failure> {
        loop {
            let attempt = async {
                let mut connection = self.take_connection().await?;
                let found = quick(&self.address, values(&mut connection, versions)).await?;
                self.connection = Some(connection.into());
                Ok(found)
            };
            match attempt.await {
                Ok(found) => return Ok(found),
                Err(failure) if self.wait_for_retry(&failure).await => {}
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Removes the next piece of the compacted rows, unless there is an outage or the last attempt has just failed.
    async fn remove_garbage(&mut self) {
        if self.outage.is_some() || Instant::now() < self.remove_at {
            return;
        }
        self.turn.end().await;
        let piece: Vec<i64> = self.garbage.iter().copied().take(REMOVED_TOGETHER_MAX).collect();
        let removed = self.remove(&piece).await;
        match removed
            .inspect_err(|failure| tracing::debug!("{failure}; compacted rows will be removed later"))
        {
            Ok(true) => drop(self.garbage.drain(..piece.len())),
            Ok(false) | Err(_) => return self.remove_at = Instant::now() + RETRY_RARELY,
        }
        if !self.garbage.is_empty() {
            self.shared.wake();
        }
    }

    /// Deletes rows. Returns false if they must stay for now, because deferred tombstones are still being stored.
    async fn remove(&mut self, locations: &[i64]) -> Result<bool, Failure> {
        let mut connection = self.take_connection().await?;
        // Check the server first, because these rows can be live in a database that was restored to an older state.
        let may_remove = !proof::prove(&mut connection, &self.address, &self.shared).await?.lacks_tombstones;
        if may_remove {
            let remove =
                connection.query_among("DELETE FROM kine_rows WHERE location", locations, |_| Ok(()));
            self.shared.health.writing(quick(&self.address, remove)).await?;
        }
        self.connection = Some(connection.into());
        Ok(may_remove)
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

    /// Rows that can't be removed now are removed in later turns, or after the next start.
    fn remove(&mut self, locations: &[Location]) -> Result<(), CommitError> {
        self.session.garbage.extend(locations.iter().map(|location| *location as i64));
        self.runtime.block_on(self.session.remove_garbage());
        Ok(())
    }

    fn name_image(&mut self, _: ImageId) -> Result<(), CommitError> {
        unreachable!("the index has no images here")
    }

    /// Does nothing, because the database manages its free space itself.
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
    /// Removes this process from `kine_peers`. If this process has left temporary values (parcels, see `link`) in the database, the
    /// other processes later remove both the parcels and the entry in `kine_peers`.
    fn drop(&mut self) {
        let Self { runtime, session, .. } = self;
        if let Some(mut connection) =
            session.connection.take().and_then(Idle::wake).filter(|_| !session.link.has_parcels())
        {
            let process = [Value::Number(session.shared.process)];
            let leave = connection.execute("DELETE FROM kine_peers WHERE id = ?", &process);
            if let Err(failure) = runtime.block_on(async { quick(&session.address, leave).await }) {
                tracing::debug!("{failure}");
            }
        }
    }
}
