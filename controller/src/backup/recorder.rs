//! Sends every change of the datastore to the target.
//!
//! ```text
//! watch of all keys ─► batch ─► queue of files ─► target
//! ```
//! Invariant: within a series, each file begins with the revision after the last one's, and none is sent before the last has arrived. A
//! full queue stops the watch, never a write. If the datastore has compacted what is missing, a new series begins.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use proto::mvccpb::Event;
use sha2::digest::Output;
use sha2::{Digest, Sha256};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use worker::status::problems::{Reporter, Severity};

use super::catalog::{Catalog, Changes, cluster_of};
use super::changes::{self, Revision, revision_of};
use super::condition::InCharge;
use super::encryption;
use super::scheduled::Scheduled;
use crate::blocking::blocking;
use crate::datastore::client::{self, Client};

const SEND_AFTER: Duration = Duration::from_secs(3);
/// For changes of the keys below. The next controller must find the last revision that was sent, and the datastore keeps five minutes.
pub const SEND_QUIET_AFTER: Duration = Duration::from_secs(180);
const QUIET: [&[u8]; 4] =
    [b"/registry/leases/", b"/registry/masterleases/", b"/registry/peerserverleases/", b"compact_rev_key"];
/// What encryption adds to a file, with a few keys.
const ENCRYPTION_BYTES: usize = 8 << 10;
const QUEUED_FILES_MAX: usize = 3;
const KNOWN_LEASES_MAX: usize = 256;
const RETRY_AFTER: Duration = Duration::from_secs(2);

struct File {
    name: String,
    content: Bytes,
    /// Since when its oldest change waits, unless all are quiet.
    since: Option<Instant>,
}

/// Revisions that are in no file yet.
struct Batch {
    content: changes::Writer,
    first: i64,
    /// Time and events of the last revision.
    last: (Timestamp, Vec<Event>),
    due: Instant,
    since: Option<Instant>,
}

struct Recorder<'a> {
    scheduled: &'a Scheduled,
    datastore: Client,
    queue: mpsc::Sender<File>,
    in_charge: &'a InCharge,
    series: String,
    /// The last revision that was taken into a batch.
    revision: i64,
    /// The digest that this revision must have, if another process has sent it.
    tail: Option<String>,
    /// False until the series has a file, by which the next controller finds it.
    has_file: bool,
    batch: Option<Batch>,
    leases: BTreeMap<i64, i64>,
}

/// Announces each series before its first change.
pub(super) async fn run(
    scheduled: &Scheduled,
    announcer: &watch::Sender<String>,
    in_charge: &InCharge,
) -> Infallible {
    let (queue, files) = mpsc::channel(QUEUED_FILES_MAX);
    let record = async {
        let problem = Reporter::new("continuous backup");
        let mut recorder = loop {
            match Recorder::resume(scheduled, queue.clone(), in_charge).await {
                Ok(recorder) => break recorder,
                Err(error) => pause(&problem, scheduled, &error).await,
            }
        };
        loop {
            if let Err(error) = recorder.follow(announcer, &problem).await {
                pause(&problem, scheduled, &error).await;
            }
        }
    };
    tokio::select! {
        never = record => never,
        never = send(scheduled, files, in_charge) => never,
    }
}

async fn pause(problem: &Reporter, scheduled: &Scheduled, error: &io::Error) {
    let message = format!("cannot save changes to {}: {error}", scheduled.settings.target);
    problem.report(Severity::Error, message, "see spec.backup; k0s tries again");
    sleep(RETRY_AFTER).await;
}

async fn send(scheduled: &Scheduled, mut files: mpsc::Receiver<File>, in_charge: &InCharge) -> Infallible {
    let (problem, mut open) = (Reporter::new("continuous backup"), None);
    loop {
        let file = files.recv().await.expect("`run` has a sender");
        in_charge.note(|condition| condition.in_flight = file.since.map(Instant::into_std));
        loop {
            let sent = async {
                let target = open.take().map_or_else(|| scheduled.target(), Ok)?;
                target.put_bytes(&file.name, file.content.clone()).await.map(|()| target)
            };
            match sent.await {
                Ok(target) => break open = Some(target),
                Err(error) => pause(&problem, scheduled, &error).await,
            }
        }
        problem.resolve();
        in_charge.note(|condition| condition.in_flight = None);
    }
}

/// Returns the file as it is stored, after its digest.
async fn seal(compressed: Vec<u8>, keys: Vec<String>) -> io::Result<(Output<Sha256>, Vec<u8>)> {
    // Allocated here: each thread of the pool would keep the memory for itself after it is freed.
    let mut encrypted =
        Vec::with_capacity(if keys.is_empty() { 0 } else { compressed.len() + ENCRYPTION_BYTES });
    blocking(move || {
        if keys.is_empty() {
            return Ok((Sha256::digest(&compressed), compressed));
        }
        encryption::write(&mut encrypted, &keys, |out| out.write_all(&compressed))?;
        Ok((Sha256::digest(&encrypted), encrypted))
    })
    .await
}

/// Keeps the last file of each series.
fn note_end(ends: &mut BTreeMap<String, Changes>, file: &Changes) {
    if ends.get(&file.series).is_none_or(|end| end.last < file.last) {
        ends.insert(file.series.clone(), file.clone());
    }
}

/// The end of the newest series. `None` if that is ahead of the datastore, as on a disk that was rolled back: the revisions in between
/// will get other changes.
fn continued(ends: BTreeMap<String, Changes>, current: i64) -> Option<Changes> {
    ends.into_values().max_by_key(|end| end.time).filter(|end| end.last <= current)
}

impl<'a> Recorder<'a> {
    /// Goes on after the cluster's newest file.
    async fn resume(
        scheduled: &'a Scheduled,
        queue: mpsc::Sender<File>,
        in_charge: &'a InCharge,
    ) -> io::Result<Recorder<'a>> {
        let (cluster, mut ends) = (scheduled.cluster().await?, BTreeMap::new());
        let note = |file: &Changes| {
            if cluster_of(&file.series) == cluster {
                note_end(&mut ends, file);
            }
            false
        };
        Catalog::default().add_changes(&scheduled.target()?, note).await?;
        let datastore = Client::of(&scheduled.paths.datastore_socket())?;
        let current = datastore.revision().await?;
        let (series, revision, tail) = match continued(ends, current) {
            Some(file) => (file.series, file.last, Some(file.tail)),
            None => (scheduled.new_series().await?, current, None),
        };
        let has_file = tail.is_some();
        Ok(Recorder {
            scheduled,
            datastore,
            queue,
            in_charge,
            series,
            revision,
            tail,
            has_file,
            batch: None,
            leases: BTreeMap::new(),
        })
    }

    /// Returns after it has begun a new series.
    async fn follow(&mut self, announcer: &watch::Sender<String>, problem: &Reporter) -> io::Result<()> {
        let mut replies = self.datastore.watch(self.revision + i64::from(self.tail.is_none())).await?;
        problem.resolve();
        loop {
            if self.tail.is_none() {
                announcer.send_if_modified(|announced| {
                    *announced != self.series && {
                        announced.clone_from(&self.series);
                        true
                    }
                });
                let since = self.batch.as_ref().and_then(|batch| batch.since);
                self.in_charge.note(|condition| condition.collected = since.map(Instant::into_std));
            }
            let due = self.batch.as_ref().map(|batch| batch.due);
            let reply = tokio::select! {
                biased;
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    self.flush_unless_queued().await?;
                    continue;
                }
                reply = replies.message() => reply.map_err(client::failed)?,
            };
            let reply = reply.ok_or_else(|| io::Error::other("the datastore has ended the watch"))?;
            if reply.compact_revision > 0 {
                return self.begin_series().await;
            }
            if reply.canceled {
                return Err(io::Error::other(format!(
                    "the datastore has ended the watch: {}",
                    reply.cancel_reason
                )));
            }
            for events in reply.events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
                match &self.tail {
                    None => self.add(events).await?,
                    Some(tail) if *tail == changes::tail(events) => self.tail = None,
                    Some(_) => return self.begin_series().await,
                }
            }
        }
    }

    async fn begin_series(&mut self) -> io::Result<()> {
        self.flush().await?;
        (self.revision, self.series) = (self.datastore.revision().await?, self.scheduled.new_series().await?);
        (self.tail, self.has_file) = (None, false);
        tracing::info!(
            "the datastore cannot go on from the changes in the target: beginning the series {}",
            self.series
        );
        Ok(())
    }

    /// Takes the events of one revision.
    async fn add(&mut self, events: &[Event]) -> io::Result<()> {
        let (pairs, mut leases) = (events.iter().flat_map(|event| &event.kv), BTreeMap::new());
        let is_quiet = pairs.clone().all(|pair| QUIET.iter().any(|quiet| pair.key.starts_with(quiet)));
        let named: Vec<i64> = pairs.map(|pair| pair.lease).filter(|id| *id != 0).collect();
        for id in named {
            leases.insert(id, self.granted_seconds(id).await?);
        }
        let (now, time, first) = (Instant::now(), Timestamp::now(), self.revision + 1);
        let mut batch = match self.batch.take() {
            Some(batch) => batch,
            None => Batch {
                content: changes::Writer::new(&self.series, first)?,
                first,
                last: (time, Vec::new()),
                due: now + if self.has_file { SEND_QUIET_AFTER } else { SEND_AFTER },
                since: None,
            },
        };
        let revision = Revision { milliseconds: time.as_millisecond(), events: events.to_vec(), leases };
        // After an error, the watch brings the revisions of the batch again.
        batch.content.add(&revision).inspect_err(|_| self.revision = batch.first - 1)?;
        let batch = self.batch.insert(batch);
        self.revision = revision.number();
        batch.last = (time, revision.events);
        if !is_quiet {
            batch.due = batch.due.min(now + SEND_AFTER);
            batch.since.get_or_insert(now);
        }
        if batch.content.is_full() { self.flush().await } else { Ok(()) }
    }

    async fn granted_seconds(&mut self, lease: i64) -> io::Result<i64> {
        if let Some(seconds) = self.leases.get(&lease) {
            return Ok(*seconds);
        }
        if self.leases.len() == KNOWN_LEASES_MAX {
            self.leases.clear();
        }
        let seconds = self.datastore.granted_seconds(lease).await?;
        self.leases.insert(lease, seconds);
        Ok(seconds)
    }

    /// While the target is slow or absent, full files make the most of the queue.
    async fn flush_unless_queued(&mut self) -> io::Result<()> {
        match &mut self.batch {
            Some(batch) if self.queue.capacity() < QUEUED_FILES_MAX => {
                batch.due = Instant::now() + SEND_AFTER
            }
            _ => self.flush().await?,
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        let Some(Batch { content, first, last: (time, events), since, .. }) = self.batch.take() else {
            return Ok(());
        };
        let keys = self.scheduled.settings.encrypt_to.clone();
        let is_encrypted = !keys.is_empty();
        let packed = async { seal(content.finish()?, keys).await };
        // After an error, the watch brings these revisions again.
        let (sha256, stored) = packed.await.inspect_err(|_| self.revision = first - 1)?;
        let name = Changes::name(
            &self.series,
            (first, self.revision),
            time,
            &changes::tail(&events),
            &sha256,
            is_encrypted,
        );
        self.has_file = true;
        self.in_charge
            .note(|condition| condition.in_flight = condition.in_flight.or(since.map(Instant::into_std)));
        self.queue
            .send(File { name, content: stored.into(), since })
            .await
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::catalog::Stored;

    #[test]
    fn a_series_goes_on_only_from_its_end() {
        let mut ends = BTreeMap::new();
        for (series, last, second) in [("c-old", 90, 1), ("c-new", 20, 3), ("c-new", 10, 2)] {
            let (time, file) =
                (Timestamp::from_second(second).unwrap(), Stored { name: String::new(), size: 0 });
            note_end(
                &mut ends,
                &Changes { series: series.to_owned(), first: last, last, time, tail: String::new(), file },
            );
        }
        assert_eq!(
            [15, 20, 100].map(|current| continued(ends.clone(), current).map(|end| end.last)),
            [None, Some(20), Some(20)]
        );
    }
}
