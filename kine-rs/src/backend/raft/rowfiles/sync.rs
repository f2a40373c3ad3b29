//! Makes rows durable in the background, while the raft log still has them.
//!
//! The thread appends a file's table of rows only after all records of the file are durable. So a table proves that no record
//! before it is missing. A failed sync stops the process. If there is no space for a table, the table is written later. Until
//! then, no later data counts as durable, and the raft log keeps the entries of that data.

use super::disk::{File, disk};
use super::segment::Segment;
use crate::backend::files::paths::directory_of;
use crate::backend::files::row_format::Commit;
use crate::os::fatal::stop_process;
use raftstore::log::is_temporary;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

/// The number of bytes that are written to the disk at a time. A write to the raft log, for which clients wait, then queues
/// behind at most this much data.
const PART_BYTES: u64 = 256 << 10;
/// Pause after each `PART_BYTES` of a write, unless more requests are waiting. Without the pause, a sync of the raft log would
/// wait for much data in the disk's cache.
const PAUSE: Duration = Duration::from_millis(2);

/// Capacity of the request queue. When it is full, the writer waits for the disk.
const REQUESTS_MAX: usize = 16;

/// Pause before retrying to write a table that did not fit on the disk.
const RETRY_AFTER: Duration = Duration::from_secs(1);

pub enum Request {
    /// Makes the file durable up to this commit.
    Sync(Arc<Segment>, Commit),
    /// Makes the file durable up to this commit, and then appends its table.
    Seal(Arc<Segment>, Commit),
    /// Replies when all earlier requests are done, or are blocked by a lack of space.
    Wait(SyncSender<()>),
}

/// Progress of the thread.
#[derive(Default)]
pub struct Progress {
    /// The last log index whose effects survive a power cut.
    pub applied: AtomicU64,
    /// Each file begins with a copy of the store's records, such as leases. This is the sequence number of the newest file in which
    /// that copy is durable. The records in older files are no longer needed.
    pub sequence: AtomicU64,
}

pub struct Syncer {
    pub progress: Arc<Progress>,
    /// Setting this to `None` ends the thread.
    requests: Option<SyncSender<Request>>,
    thread: Option<JoinHandle<()>>,
    /// The requests that the next call of `wait` runs. This is used only on a simulated disk, which has no threads.
    deferred: Mutex<Vec<Request>>,
}

impl Syncer {
    /// `sealed` is called after each file that was completed.
    pub fn start(fsync: bool, sealed: impl Fn() + Send + 'static) -> Syncer {
        let (requests, asked) = sync_channel(REQUESTS_MAX);
        let progress = Arc::<Progress>::default();
        if !disk().has_threads() {
            return Syncer { progress, requests: None, thread: None, deferred: Mutex::default() };
        }
        let told = progress.clone();
        let thread = std::thread::Builder::new()
            .name("kine-sync".into())
            .spawn(move || run(fsync, &asked, &told, &sealed))
            .expect("a thread can be started while the process starts");
        Syncer { progress, requests: Some(requests), thread: Some(thread), deferred: Mutex::default() }
    }

    pub fn ask(&self, request: Request) {
        match &self.requests {
            Some(requests) => requests.send(request).expect("the thread ends after its channel"),
            None => self.deferred.lock().expect("there is one writer").push(request),
        }
    }

    /// Waits until everything that was asked for is done.
    pub fn wait(&self) {
        if self.thread.is_none() {
            let (requests, asked) = channel();
            for request in self.deferred.lock().expect("there is one writer").drain(..) {
                requests.send(request).expect("the receiver is here");
            }
            drop(requests);
            return run(true, &asked, &self.progress, &|| ());
        }
        let (done, is_done) = sync_channel(1);
        self.ask(Request::Wait(done));
        is_done.recv().expect("the thread answers before it ends");
    }
}

impl Drop for Syncer {
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the sync thread does not panic");
        }
    }
}

fn run(fsync: bool, asked: &Receiver<Request>, progress: &Progress, sealed: &dyn Fn()) {
    let mut files = Syncing { fsync, written: (0, 0), names: None };
    let mut waiting = VecDeque::new();
    loop {
        match asked.recv_timeout(if waiting.is_empty() { Duration::MAX } else { RETRY_AFTER }) {
            Ok(request) => waiting.push_back(request),
            Err(RecvTimeoutError::Timeout) => {}
            // Nothing is lost, because the log still has everything that is not durable here.
            Err(RecvTimeoutError::Disconnected) => return,
        }
        while let Some(request) = waiting.pop_front() {
            let (segment, commit, seals) = match &request {
                Request::Sync(segment, commit) => (segment, *commit, false),
                Request::Seal(segment, commit) => (segment, *commit, true),
                Request::Wait(done) => {
                    // The waiter may have given up.
                    done.send(()).ok();
                    continue;
                }
            };
            let is_new = segment.header.sequence > progress.sequence.load(Ordering::Relaxed);
            let pause = || {
                if waiting.is_empty() {
                    waiting.extend(asked.recv_timeout(PAUSE));
                }
            };
            match files.make_durable(segment, is_new, seals.then_some(commit), pause) {
                Ok(()) => {}
                Err(error) if is_temporary(&error) => {
                    tracing::warn!(file = %segment.path.display(), %error, "cannot finish writing a row file yet; trying again");
                    waiting.push_front(request);
                    answer_waiters(&mut waiting);
                    break;
                }
                Err(error) => {
                    stop_process(&format!("{} could not be synced to disk: {error}", segment.path.display()))
                }
            }
            progress.sequence.fetch_max(segment.header.sequence, Ordering::Release);
            progress.applied.store(commit.applied.index, Ordering::Release);
            if seals {
                sealed();
            }
        }
    }
}

/// Answers all `Wait` requests now, because the driver must not block until the disk has space.
fn answer_waiters(waiting: &mut VecDeque<Request>) {
    waiting.retain(|request| match request {
        Request::Wait(done) => {
            done.send(()).ok();
            false
        }
        Request::Sync(..) | Request::Seal(..) => true,
    });
}

struct Syncing {
    fsync: bool,
    /// Sequence number of the last file, and the offset up to which it was written out.
    written: (u64, u64),
    /// The directory, kept open so that later syncs need no free file descriptor.
    names: Option<File>,
}

impl Syncing {
    /// Syncs a file, and appends its table if the file is `complete`. Only an error while writing the table can be temporary.
    fn make_durable(
        &mut self,
        segment: &Segment,
        is_new: bool,
        complete: Option<Commit>,
        pause: impl FnMut(),
    ) -> io::Result<()> {
        let begin = if self.written.0 == segment.header.sequence { self.written.1 } else { 0 };
        let end = segment.read(|table| table.end);
        if self.fsync {
            // A failed sync is never treated as temporary, because the kernel may have dropped the data.
            sync(segment, begin..end, pause).map_err(io::Error::other)?;
            if is_new {
                self.sync_names(segment)?;
            }
        }
        self.written = (segment.header.sequence, end);
        let Some(commit) = complete else { return Ok(()) };
        segment.seal(commit, segment.header.sequence, self.fsync).inspect_err(|_| {
            // Free the space of a partly written table. If this fails, the next start truncates the file.
            segment.file.set_len(end).ok();
        })
    }

    fn sync_names(&mut self, segment: &Segment) -> io::Result<()> {
        let names = match &mut self.names {
            Some(names) => names,
            none => none.insert(disk().open_directory(directory_of(&segment.path))?),
        };
        names.sync().map_err(io::Error::other)
    }
}

fn sync(segment: &Segment, new: Range<u64>, mut pause: impl FnMut()) -> io::Result<()> {
    for begin in new.clone().step_by(PART_BYTES as usize) {
        segment.file.write_out(begin, PART_BYTES.min(new.end - begin))?;
        pause();
    }
    segment.file.sync()
}
