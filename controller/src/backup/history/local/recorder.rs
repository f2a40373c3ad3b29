//! Writes the changes of the datastore to the local history.
//!
//! Invariant: each frame (a block of changes) begins where the previous frame ended, or is marked as following a gap. A slow disk
//! only pauses the watch, and never delays a write to the datastore.

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use proto::mvccpb::Event;
use proto::mvccpb::event::EventType;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};
use worker::host::timed::Deadline;
use worker::status::problems::{Reporter, Severity};

use super::segments::{self, Entry, Frame, Writer};
use super::{changes_from, is_kept};
use crate::backup::changes::{self, revision_of};
use crate::backup::history::manager;
use crate::datastore::client::{self, Client};
use crate::os::blocking::blocking;
use crate::os::failure_log::FailureLog;

const WRITE_AFTER: Duration = Duration::from_millis(250);
/// Revisions that change no recorded key are written after this delay. After a restart, the recorder must still find its last
/// written revision in the datastore. So the delay must be below the five minutes for which the datastore keeps changes.
const WRITE_QUIET_AFTER: Duration = Duration::from_mins(2);
/// Pending entries are written immediately when they reach this size.
const PENDING_BYTES_MAX: usize = 1 << 20;
const MAKE_ROOM_EVERY: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// A write to the disk is reported as overdue if it takes longer than this.
const WRITE_WITHIN: Duration = Duration::from_secs(120);

enum Fault {
    Disk(io::Error),
    /// This error is only logged, because `k0s status` already shows problems of the datastore.
    Datastore(io::Error),
}

struct Recorder {
    datastore: Client,
    /// `None` only while a blocking task uses the writer.
    writer: Option<Writer>,
    /// The next frame (block of changes) to be written, without its entries.
    frame: Frame,
    entries: Vec<Entry>,
    pending_bytes: usize,
    /// The events of the frame's last revision, if it has one.
    last_events: Vec<Event>,
    due: Option<Instant>,
}

pub async fn run(socket: &Path, directory: PathBuf) -> Infallible {
    let problem = Reporter::new("local history");
    let mut failures = FailureLog::new("cannot read the datastore's changes for the local history");
    loop {
        let attempt = async {
            let mut recorder = Recorder::open(socket, directory.clone()).await?;
            problem.resolve();
            recorder.run(&mut failures).await
        };
        match attempt.await {
            Err(Fault::Datastore(error)) => drop(failures.note(Err::<(), _>(error))),
            Err(Fault::Disk(error)) => problem.report(
                Severity::Warning,
                format!("changes cannot be undone on this controller, because k0s cannot keep the local history in {}: {error}", directory.display()),
                "free some space, or set spec.history.enabled to false",
            ),
        }
        sleep(RETRY_AFTER).await;
    }
}

impl Recorder {
    async fn open(socket: &Path, directory: PathBuf) -> Result<Recorder, Fault> {
        let open = move || {
            let mut writer = Writer::new(directory)?;
            writer.make_room()?;
            segments::last_frame(&writer.directory).map(|last| (writer, last))
        };
        let (writer, last) = blocking(open).await.map_err(Fault::Disk)?;
        let mut recorder = Recorder {
            datastore: Client::of(socket).map_err(Fault::Datastore)?,
            writer: Some(writer),
            frame: last.as_ref().map(following).unwrap_or_default(),
            entries: Vec::new(),
            pending_bytes: 0,
            last_events: Vec::new(),
            due: None,
        };
        let current = recorder.datastore.revision().await.map_err(Fault::Datastore)?;
        if last.is_none_or(|last| last.last > current) {
            recorder.begin_anew().await?;
        }
        Ok(recorder)
    }

    async fn run(&mut self, failures: &mut FailureLog) -> Result<Infallible, Fault> {
        loop {
            let followed = self.follow(failures).await;
            self.write().await?;
            followed?;
            self.begin_anew().await?;
        }
    }

    async fn begin_anew(&mut self) -> Result<(), Fault> {
        let revision = self.datastore.revision().await.map_err(Fault::Datastore)?;
        let begun = Timestamp::now().as_millisecond();
        self.frame = Frame { after: revision, last: revision, begun, follows_gap: true, ..Frame::default() };
        self.due = Some(Instant::now());
        self.write().await
    }

    /// Records changes until there is a gap, and then returns `Ok`. A gap means that the datastore has compacted the next
    /// changes, or that its history differs from the recorded one.
    async fn follow(&mut self, failures: &mut FailureLog) -> Result<(), Fault> {
        let is_comparable = !self.frame.tail.is_empty();
        let start = if is_comparable { self.frame.last } else { self.frame.last + 1 };
        let mut replies = self.datastore.watch_as(changes_from(start)).await.map_err(Fault::Datastore)?;
        let mut upkeep = interval(MAKE_ROOM_EVERY);
        upkeep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let reply = tokio::select! {
                biased;
                () = sleep_until(self.due.unwrap_or_else(Instant::now)), if self.due.is_some() => {
                    self.write().await?;
                    continue;
                }
                _ = upkeep.tick() => {
                    self.on_disk(Writer::make_room).await?;
                    continue;
                }
                reply = replies.message() => reply.map_err(client::failed).map_err(Fault::Datastore)?,
            };
            let mut reply = match reply {
                Some(reply) if reply.compact_revision > 0 => return Ok(()),
                Some(reply) if !reply.canceled => reply,
                _ => return Err(Fault::Datastore(io::Error::other("the datastore has ended the watch"))),
            };
            failures.note(Ok::<_, io::Error>(()));
            let now = Timestamp::now();
            for events in reply.events.chunk_by_mut(|a, b| revision_of(a) == revision_of(b)) {
                if !self.add(events, now) {
                    return Ok(());
                }
            }
            if self.pending_bytes >= PENDING_BYTES_MAX {
                self.write().await?;
            }
        }
    }

    /// Adds the events of one revision. Returns false if they do not continue the history.
    fn add(&mut self, events: &mut [Event], now: Timestamp) -> bool {
        let revision = revision_of(&events[0]);
        if revision <= self.frame.last {
            events.iter_mut().for_each(|event| event.prev_kv = None);
            return changes::tail(events) == self.frame.tail;
        }
        let kept_before = self.entries.len();
        for event in events.iter_mut() {
            let previous = event.prev_kv.take().map(|pair| pair.value);
            let Some(pair) = event.kv.as_ref().filter(|pair| is_kept(&pair.key)) else { continue };
            if previous.is_none() && pair.version != 1 {
                // A compaction has just removed the key's previous value, so the history has a gap here.
                self.entries.truncate(kept_before);
                return false;
            }
            // Count the size of the new value too, because the entry keeps the whole watch reply in memory.
            self.pending_bytes +=
                pair.key.len() + pair.value.len() + previous.as_ref().map_or(0, |value| value.len());
            self.entries.push(Entry {
                milliseconds: now.as_millisecond(),
                revision,
                key: pair.key.clone(),
                previous,
                is_deletion: event.r#type() == EventType::Delete,
                manager: manager::of(&pair.value, now),
            });
        }
        if self.due.is_none() || kept_before == 0 && !self.entries.is_empty() {
            let wait = if self.entries.is_empty() { WRITE_QUIET_AFTER } else { WRITE_AFTER };
            self.due = Some(Instant::now() + wait);
        }
        self.frame.last = revision;
        self.last_events.clear();
        self.last_events.extend(events.iter_mut().map(std::mem::take));
        true
    }

    async fn write(&mut self) -> Result<(), Fault> {
        if self.due.take().is_none() {
            return Ok(());
        }
        if !self.last_events.is_empty() {
            self.frame.tail = changes::tail(&std::mem::take(&mut self.last_events));
        }
        let next = following(&self.frame);
        let frame = std::mem::replace(&mut self.frame, next);
        let entries = std::mem::take(&mut self.entries);
        self.pending_bytes = 0;
        self.on_disk(move |writer| writer.append(&frame.with_entries(entries)?)).await
    }

    async fn on_disk(
        &mut self,
        work: impl FnOnce(&mut Writer) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Fault> {
        let _deadline = Deadline::new("a write to the local history", WRITE_WITHIN);
        let mut writer = self.writer.take().expect("the last task has returned it");
        let (done, writer) = blocking(move || (work(&mut writer), writer)).await;
        self.writer = Some(writer);
        done.map_err(Fault::Disk)
    }
}

/// Returns the empty frame that follows `frame`.
fn following(frame: &Frame) -> Frame {
    let begun = Timestamp::now().as_millisecond();
    Frame { after: frame.last, last: frame.last, tail: frame.tail.clone(), begun, ..Frame::default() }
}
