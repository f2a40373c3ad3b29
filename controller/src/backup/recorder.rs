//! Sends every change of the datastore to the backup target, as a series of files.
//!
//! ```text
//! watch of all keys ─► batch ─► queue of files ─► target
//! ```
//! Invariant: within a series, each file begins with the revision after the previous file's last, and is not sent before the
//! previous file has arrived. A full queue only pauses the watch, and never delays a write to the datastore. If the datastore has
//! compacted changes that were not sent yet, a new series begins.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use proto::mvccpb::Event;
use sha2::digest::Output;
use sha2::{Digest, Sha256};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use worker::host::timed::Deadline;

use super::changes::{self, Revision, revision_of};
use super::condition::{Failure, InCharge, TARGET_WITHIN};
use super::names::Changes;
use super::term::Term;
use super::{encryption, record};
use crate::datastore::client;
use crate::os::blocking::blocking;

pub const SEND_AFTER: Duration = Duration::from_secs(3);
/// Changes that touch only the keys in `QUIET` are sent after this delay. If another controller takes over the backups, it must
/// still find the last sent revision in the datastore. So the delay must be below the five minutes for which changes are kept.
pub const SEND_QUIET_AFTER: Duration = Duration::from_secs(180);
const QUIET: [&[u8]; 5] = [
    b"/registry/leases/",
    b"/registry/masterleases/",
    b"/registry/peerserverleases/",
    b"compact_rev_key",
    record::KEY.as_bytes(),
];
/// The number of bytes that encryption to a few keys adds to a file.
const ENCRYPTION_BYTES: usize = 8 << 10;
const QUEUED_FILES_MAX: usize = 3;
const KNOWN_LEASES_MAX: usize = 256;
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// Before it sends a file, this process checks that it still owns the target, unless the last check is more recent than this.
const OWNER_EVERY: Duration = Duration::from_secs(10);

struct File {
    name: String,
    /// The time of the file's last change.
    time: Timestamp,
    content: Bytes,
    /// The arrival time of the file's oldest change, not counting changes of [`QUIET`] keys. `None` if the file has
    /// only changes of such keys.
    since: Option<Instant>,
}

/// Revisions that have not been written to a file yet.
struct Batch {
    content: changes::Writer,
    first: i64,
    /// Time and events of the last revision.
    last: (Timestamp, Vec<Event>),
    due: Instant,
    since: Option<Instant>,
}

struct Recorder<'a> {
    term: &'a Term<'a>,
    queue: mpsc::Sender<File>,
    in_charge: &'a InCharge,
    /// The last revision that was taken into a batch.
    revision: i64,
    /// False until this series of backups has its first file of changes. If another controller takes over the backups, it needs such
    /// a file to continue from.
    has_file: bool,
    batch: Option<Batch>,
    leases: BTreeMap<i64, i64>,
}

/// Sends changes until this series of backups cannot continue, or `is_over` becomes true. Returns after the last file was sent.
pub async fn run(term: &Term<'_>, in_charge: &InCharge, mut is_over: watch::Receiver<bool>) {
    let (queue, files) = mpsc::channel(QUEUED_FILES_MAX);
    let record = async {
        let problem = in_charge.failure("changes");
        let mut recorder = Recorder {
            term,
            queue,
            in_charge,
            revision: term.after,
            has_file: false,
            batch: None,
            leases: BTreeMap::new(),
        };
        loop {
            let followed = recorder.follow(&mut is_over, &problem).await;
            // Flush even if the datastore has failed: these may be its last changes.
            if problem.unless(recorder.flush().await.and(followed)).is_some() {
                break;
            }
            sleep(RETRY_AFTER).await;
        }
        drop(recorder);
        std::future::pending().await
    };
    tokio::select! {
        () = record => {}
        () = send(term, files, in_charge) => {}
    }
}

/// Uploads the queued files. Returns after the last file, or when this process no longer owns the target.
async fn send(term: &Term<'_>, mut files: mpsc::Receiver<File>, in_charge: &InCharge) {
    let problem = in_charge.failure("changes");
    let mut open = None;
    let mut checked = Instant::now();
    while let Some(file) = files.recv().await {
        in_charge.note(|condition| condition.in_flight = file.since.map(Instant::into_std));
        loop {
            let sent = async {
                let _deadline = Deadline::new("the upload of changes to the backup target", TARGET_WITHIN);
                let target = open.take().map_or_else(|| term.job.target(), Ok)?;
                if checked.elapsed() > OWNER_EVERY {
                    if !term.is_owner(&target).await? {
                        return Ok(None);
                    }
                    checked = Instant::now();
                }
                target.put_bytes(&file.name, file.content.clone()).await.map(|()| Some(target))
            };
            match problem.unless(sent.await) {
                Some(None) => return,
                Some(target) => break open = target,
                None => sleep(RETRY_AFTER).await,
            }
        }
        in_charge.has_sent(file.time);
    }
}

/// Encrypts a file if there are keys. Returns the digest of the result, and the result.
async fn seal(compressed: Vec<u8>, keys: Vec<String>) -> io::Result<(Output<Sha256>, Vec<u8>)> {
    // Allocate the buffer on this thread. In the blocking pool, the allocator would keep the freed memory separately for each thread.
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

impl Recorder<'_> {
    /// Collects the datastore's changes until this series of backups ends.
    async fn follow(&mut self, is_over: &mut watch::Receiver<bool>, problem: &Failure) -> io::Result<()> {
        let mut replies = self.term.datastore.watch(self.revision + 1).await?;
        problem.unless(Ok(()));
        let mut has_had_events = false;
        let mut end = pin!(async { drop(is_over.wait_for(|is_over| *is_over).await) });
        loop {
            let (since, due) = self.batch.as_ref().map(|batch| (batch.since, batch.due)).unzip();
            self.in_charge.note(|condition| condition.collected = since.flatten().map(Instant::into_std));
            let reply = tokio::select! {
                biased;
                () = &mut end => return Ok(()),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    self.flush_unless_queued().await?;
                    continue;
                }
                reply = replies.message() => reply,
            };
            // A move of the datastore to another storage ends all watches. Do not report that as a failure.
            if reply.is_err() && std::mem::take(&mut has_had_events) {
                self.flush().await?;
                replies = self.term.datastore.watch(self.revision + 1).await?;
                continue;
            }
            let reply = reply.map_err(client::failed)?;
            let reply = reply.ok_or_else(|| io::Error::other("the datastore has ended the watch"))?;
            if reply.compact_revision > 0 {
                tracing::warn!(
                    "the datastore has compacted changes that the target lacks, so k0s will save a new archive"
                );
                return Ok(());
            }
            if reply.canceled {
                return Err(io::Error::other(format!(
                    "the datastore has ended the watch: {}",
                    reply.cancel_reason
                )));
            }
            let Some(time) = self.term.now() else { return Ok(()) };
            for events in reply.events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
                self.add(events, time).await?;
                has_had_events = true;
            }
        }
    }

    /// Adds the events of one revision to the batch.
    async fn add(&mut self, events: &[Event], time: Timestamp) -> io::Result<()> {
        let pairs = events.iter().flat_map(|event| &event.kv);
        let mut leases = BTreeMap::new();
        let is_quiet = pairs.clone().all(|pair| QUIET.iter().any(|quiet| pair.key.starts_with(quiet)));
        let named: Vec<i64> = pairs.map(|pair| pair.lease).filter(|id| *id != 0).collect();
        for id in named {
            leases.insert(id, self.granted_seconds(id).await?);
        }
        let now = Instant::now();
        let first = self.revision + 1;
        let mut batch = match self.batch.take() {
            Some(batch) => batch,
            None => Batch {
                content: changes::Writer::new(&self.term.link.series, first)?,
                first,
                last: (time, Vec::new()),
                due: now + if self.has_file { SEND_QUIET_AFTER } else { SEND_AFTER },
                since: None,
            },
        };
        let revision = Revision { milliseconds: time.as_millisecond(), events: events.to_vec(), leases };
        // After an error, rewind, so that the next watch delivers the batch's revisions again.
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
        let seconds = self.term.datastore.granted_seconds(lease).await?;
        self.leases.insert(lease, seconds);
        Ok(seconds)
    }

    /// Flushes the batch, unless files are already queued. So while the target is slow or unreachable, the batch keeps growing. The
    /// queue has room for a fixed number of files, so larger files let it hold more changes.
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
        let keys = self.term.job.settings.encrypt_to.clone();
        let is_encrypted = !keys.is_empty();
        let packed = async { seal(content.finish()?, keys).await };
        // After an error, rewind, so that the next watch delivers these revisions again.
        let (sha256, stored) = packed.await.inspect_err(|_| self.revision = first - 1)?;
        let name = Changes::name(
            &self.term.link.series,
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
            .send(File { name, time, content: stored.into(), since })
            .await
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}
