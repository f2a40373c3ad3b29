//! Frees the space of dead rows, which compaction has made unnecessary. The live rows of neighbouring files that are mostly dead
//! are copied into one new file, which replaces those files.
//!
//! No deleted key may reappear when a start has to read all rows. So a dead tombstone is dropped only when no older file has
//! dead values any more, or together with those values. A row becomes dead through a record: a compaction, or the id of a saved
//! copy of the key index. That record is written before the row is marked as dead, and is made durable before the row is dropped.

use super::Options;
use super::disk::disk;
use super::files::RowFiles;
use super::fill::{Filler, WriteSpeed};
use super::segment::{self, Segment};
use super::sync::Progress;
use super::table::{Entry, Usage};
use crate::backend::files::paths::directory_of;
use crate::backend::files::row_format::Commit;
use crate::mvcc::State;
use crate::os::priority;
use crate::threshold::Threshold;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Pause after a failure, such as a full disk.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Rows copied at a time.
const ROWS_MAX: Threshold = Threshold::new(256, 4);
/// Dead tombstones must stay while older files have dead values. They may take up 1/N of the store, where N is this number.
/// Above that, the oldest file with dead values is rewritten, even if it has only a few.
const TOMBSTONES_SHARE: u64 = 16;
/// Files with old objects collect dead rows slowly, so a large store would grow for hours before half of such a file is dead.
/// These files are therefore rewritten early if the dead rows exceed two limits: 1/N of the store, where N is this number, and the
/// size of [`DEAD_FILES_MIN`] files.
const DEAD_SHARE: u64 = 10;
const DEAD_FILES_MIN: u64 = 2;
/// Limits the early rewrites, which are those of files that are less than half dead. They copy at most 1/N of the bytes that
/// clients write, where N is this number, and at most [`EARLY_FILES_MAX`] files one after the other.
const EARLY_SHARE: u64 = 2;
const EARLY_FILES_MAX: u64 = 2;

pub struct Rewriter {
    asker: Asker,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    /// Locked by the thread that rewrites files: either the background thread or the caller of `rewrite_all`.
    task: Mutex<Task>,
    /// True while the caller of `rewrite_all` waits for or holds the lock of `task`. The background thread then pauses.
    is_wanted: AtomicBool,
    progress: OnceLock<Arc<Progress>>,
}

#[derive(Clone)]
pub struct Asker(SyncSender<Request>);

enum Request {
    /// Looks for files that are worth rewriting.
    Look,
    End,
}

impl Asker {
    pub fn ask(&self) {
        // If the channel is full, a request is waiting already.
        self.0.try_send(Request::Look).ok();
    }
}

impl Rewriter {
    /// Starts the rewriter. It first marks as dead all rows that `state` does not list.
    pub fn start(files: Arc<RowFiles>, options: &Options, state: State) -> Rewriter {
        let (requests, asked) = sync_channel(1);
        let Options { fsync, file_bytes, .. } = *options;
        let task = Task {
            files,
            fsync,
            file_bytes,
            unmarked: Some(state),
            replaced: VecDeque::new(),
            failed_at: None,
            allowance: Allowance::default(),
        };
        let shared = Arc::new(Shared {
            task: Mutex::new(task),
            is_wanted: AtomicBool::new(false),
            progress: OnceLock::new(),
        });
        let of_thread = shared.clone();
        let run = move || {
            priority::yield_to_others();
            drop(of_thread.task());
            while let Ok(Request::Look) = asked.recv() {
                of_thread.rewrite(Goal::Worthwhile);
            }
        };
        let thread =
            disk().has_threads().then(|| std::thread::Builder::new().name("kine-rewrite".into()).spawn(run));
        let thread = thread.transpose().expect("a thread can be started while the process starts");
        Rewriter { asker: Asker(requests), shared, thread }
    }

    pub fn asker(&self) -> Asker {
        self.asker.clone()
    }

    /// Connects the rewriter to the sync thread's progress. Each file begins with a copy of the store's records, such as leases. A
    /// file is rewritten only once that copy is durable in a later file.
    pub fn follow(&self, progress: Arc<Progress>) {
        assert!(self.shared.progress.set(progress).is_ok(), "there is one writer");
    }

    pub fn ask(&self) {
        match self.thread {
            Some(_) => self.asker.ask(),
            None => self.shared.rewrite(Goal::Worthwhile),
        }
    }

    /// Rewrites all complete files that have dead rows. This runs on the calling thread, because all writes wait until it ends, and
    /// the low-priority background thread would take minutes on a busy machine.
    pub fn rewrite_all(&self) {
        self.shared.is_wanted.store(true, Ordering::Relaxed);
        self.shared.rewrite(Goal::All);
        self.shared.is_wanted.store(false, Ordering::Relaxed);
    }
}

impl Drop for Rewriter {
    fn drop(&mut self) {
        // The thread has ended only if it panicked, which `join` reports.
        self.asker.0.send(Request::End).ok();
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the thread that rewrites files does not panic");
        }
    }
}

impl Shared {
    /// Locks the task. The first call also marks the rows that were already dead at the start.
    fn task(&self) -> MutexGuard<'_, Task> {
        let mut task = self.task.lock().expect("no rewrite panics");
        if let Some(state) = task.unmarked.take() {
            task.files.keep_only(&state);
        }
        task
    }

    fn rewrite(&self, goal: Goal) {
        let mut task = self.task();
        let Some(progress) = self.progress.get() else { return };
        let is_paused = |task: &Task| {
            self.is_wanted.load(Ordering::Relaxed)
                || task.failed_at.is_some_and(|at| at.elapsed() < RETRY_AFTER)
        };
        while (goal == Goal::All || !is_paused(&task))
            && let Some(run) = task.choose(goal, progress.sequence.load(Ordering::Acquire))
        {
            if let Err(error) = task.replace(&run) {
                let file = run.segments[0].path.display();
                tracing::warn!(%file, %error, "failed to rewrite a row file; its unused space will be freed later");
                task.failed_at = Some(Instant::now());
                return;
            }
            // Free the old files gradually. A file that a reader still holds is freed when that reader closes it.
            for old in run.segments.into_iter().filter_map(Arc::into_inner) {
                if let Err(error) = old.file.free() {
                    tracing::debug!(file = %old.path.display(), %error, "cannot free an old row file gradually, so it is freed all at once");
                }
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// Rewrite the files that would shrink by at least half. Rewrite further files while dead rows exceed the limit [`DEAD_SHARE`].
    Worthwhile,
    All,
}

struct Task {
    files: Arc<RowFiles>,
    fsync: bool,
    file_bytes: u64,
    /// The state from the start of the process. It is kept until all rows that it does not list have been marked as dead.
    unmarked: Option<State>,
    /// Files that were replaced and are still on the disk, the oldest first.
    replaced: VecDeque<PathBuf>,
    failed_at: Option<Instant>,
    allowance: Allowance,
}

/// The number of bytes that may be copied by early rewrites, which are those of files that are less than half dead.
#[derive(Default)]
struct Allowance {
    bytes: u64,
    /// Sequence number of the newest file when the allowance last grew.
    sequence: Option<u64>,
}

impl Allowance {
    /// Deducts `bytes` from the allowance, which grows with each file that clients fill. Returns false if the allowance is too small.
    fn take(&mut self, bytes: u64, newest: u64, file_bytes: u64) -> bool {
        let filled = self.sequence.replace(newest).map_or(0, |known| newest.saturating_sub(known));
        self.bytes = (self.bytes + filled * file_bytes / EARLY_SHARE).min(EARLY_FILES_MAX * file_bytes);
        self.bytes.checked_sub(bytes).map(|left| self.bytes = left).is_some()
    }
}

/// Neighbouring files to rewrite.
struct Run {
    segments: Vec<Arc<Segment>>,
    /// All files before `segments`.
    older: Vec<Arc<Segment>>,
}

impl Run {
    /// Returns, for each file, the byte ranges of the rows to copy.
    ///
    /// While this runs, the driver keeps marking compacted rows as dead, always a value before its tombstone. So the marks are read in
    /// the opposite order, from the newest file to the oldest: if a tombstone is seen as dead, the values before it are seen as
    /// dead too.
    fn kept(&self) -> Vec<Vec<Range<u64>>> {
        let marks = |segment: &Arc<Segment>| segment.read(|table| table.entries.clone());
        let marks: Vec<Vec<Entry>> = self.segments.iter().rev().map(marks).collect();
        let keeps_tombstones = self.older.iter().any(|older| older.read(|table| table.usage.dead_values > 0));
        let stays = |entry: &Entry| !entry.is_dead() || keeps_tombstones && entry.is_tombstone();
        let kept = |(segment, marks): (&Arc<Segment>, &Vec<Entry>)| {
            let places = (0..marks.len()).filter(|at| stays(&marks[*at]));
            segment.read(|table| places.map(|at| table.span(at)).collect())
        };
        self.segments.iter().zip(marks.iter().rev()).map(kept).collect()
    }
}

impl Task {
    /// Chooses the next files to rewrite, among those with a sequence number below `newest`.
    fn choose(&mut self, goal: Goal, newest: u64) -> Option<Run> {
        let segments = self.files.read().clone();
        let is_complete = |segment: &&Arc<Segment>| {
            segment.header.sequence < newest && segment.is_sealed.load(Ordering::Acquire)
        };
        let complete: Vec<(&Arc<Segment>, Usage)> = segments
            .iter()
            .take_while(is_complete)
            .map(|segment| (segment, segment.read(|table| table.usage)))
            .collect();
        let first_dirty = complete.iter().position(|(_, usage)| usage.dead_values > 0);
        let is_clean_before = |at: usize| first_dirty.is_none_or(|dirty| at <= dirty);
        let gain = |at: usize| {
            let usage = complete[at].1;
            usage.dead_values + if is_clean_before(at) { usage.dead_tombstones } else { 0 }
        };
        let is_worthwhile = |at: usize| match goal {
            // A file without rows can always be removed. It has only records, such as leases, and later files repeat the records
            // that still apply.
            _ if complete[at].1 == Usage::default() => true,
            Goal::Worthwhile => gain(at) > 0 && gain(at) >= complete[at].1.live,
            Goal::All => gain(at) > 0,
        };
        let waiting: u64 = complete.iter().map(|(_, usage)| usage.dead_tombstones).sum();
        let allocated = self.files.size().allocated;
        let crowded = waiting > allocated / TOMBSTONES_SHARE;
        let early = || {
            let dead: u64 = (0..complete.len()).map(gain).sum();
            if dead <= (allocated / DEAD_SHARE).max(DEAD_FILES_MIN * self.file_bytes) {
                return None;
            }
            let share = |at: usize| gain(at) as f64 / complete[at].1.live.max(1) as f64;
            let emptiest = (0..complete.len()).max_by(|one, other| share(*one).total_cmp(&share(*other)))?;
            self.allowance.take(complete[emptiest].1.live, newest, self.file_bytes).then_some(emptiest)
        };
        let worthwhile = (0..complete.len()).find(|at| is_worthwhile(*at));
        let begin = worthwhile.or(first_dirty.filter(|_| crowded)).or_else(early)?;
        let mut live = complete[begin].1.live;
        let mut end = begin + 1;
        while end < complete.len() && is_worthwhile(end) && live + complete[end].1.live <= self.file_bytes {
            live += complete[end].1.live;
            end += 1;
        }
        let first = complete[begin].0.header.first;
        let last = |segment: &Segment| {
            segment.read(|table| table.entries.last().map_or(0, |entry| u64::from(entry.delta)))
        };
        // The table stores each location in 32 bits, relative to the file's first location.
        while end > begin + 1 {
            let segment = complete[end - 1].0;
            if segment.header.first + last(segment) - first <= u64::from(u32::MAX) {
                break;
            }
            end -= 1;
        }
        Some(Run { segments: segments[begin..end].to_vec(), older: segments[..begin].to_vec() })
    }

    fn replace(&mut self, run: &Run) -> io::Result<()> {
        // First remove files that an earlier rewrite replaced. Their dead values are no longer counted anywhere, and no
        // tombstone may be dropped while those values are on disk.
        self.remove_replaced()?;
        let kept = run.kept();
        if self.fsync {
            // Sync the records (such as compactions) that made these rows dead, before the rows are dropped.
            let newest = self.files.read().last().cloned();
            newest.map_or(Ok(()), |newest| newest.file.sync())?;
        }
        let new = if kept.iter().all(Vec::is_empty) {
            None
        } else {
            let written = self.write(run, &kept);
            if written.is_err() {
                // If this removal fails, the next start removes the file.
                disk().remove_file(&temporary(&run.segments[0])).ok();
            }
            Some(Arc::new(written?))
        };
        self.exchange(run, new.as_ref());
        let replaced = run.segments.iter().skip(usize::from(new.is_some()));
        self.replaced.extend(replaced.map(|segment| segment.path.clone()));
        self.remove_replaced()
    }

    /// Removes the replaced files, oldest first, so that a tombstone never disappears before the older values of its key.
    fn remove_replaced(&mut self) -> io::Result<()> {
        while let Some(path) = self.replaced.front() {
            match disk().remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => self.sync_name(path)?,
            }
            self.replaced.pop_front();
        }
        Ok(())
    }

    fn sync_name(&self, path: &Path) -> io::Result<()> {
        if self.fsync { disk().sync_directory(directory_of(path)) } else { Ok(()) }
    }

    /// Writes the new file, and gives it the name of the first file that it replaces.
    fn write(&self, run: &Run, kept: &[Vec<Range<u64>>]) -> io::Result<Segment> {
        let first = &run.segments[0];
        let mut filler = Filler::begin(temporary(first), first.header, WriteSpeed::Gentle)?;
        for (segment, kept) in run.segments.iter().zip(kept) {
            for spans in kept.chunks(ROWS_MAX.get()) {
                ROWS_MAX.note(spans.len());
                segment.visit(spans, &mut |_, row| filler.row(&row)).map_err(io::Error::other)?;
                filler.flush()?;
            }
        }
        let replaces = run.segments[run.segments.len() - 1].header.sequence;
        // The commit record can be empty, because a start takes the log position from the store's last file.
        let mut new = filler.finish(Commit::default(), replaces, self.fsync)?;
        disk().rename(&new.path, &first.path)?;
        self.sync_name(&first.path)?;
        new.path.clone_from(&first.path);
        Ok(new)
    }

    /// Replaces the old files with the new file in the readers' list. Rows that were marked as dead during the rewrite are marked
    /// in the new file too.
    fn exchange(&self, run: &Run, new: Option<&Arc<Segment>>) {
        let mut segments = self.files.write();
        let sequence = run.segments[0].header.sequence;
        let at = segments.iter().position(|segment| segment.header.sequence == sequence);
        let at = at.expect("only the holder of the task takes files out of the list");
        let (mut freed, mut live) = (0, 0);
        for old in &run.segments {
            old.read(|table| {
                (freed, live) = (freed + table.end, live + table.usage.live);
                let Some(new) = new else { return };
                let shift = (old.header.first - new.header.first) as u32;
                new.write(|new| {
                    table.entries.iter().filter(|entry| entry.is_dead()).for_each(|dead| {
                        new.remove(dead.delta + shift);
                    });
                });
            });
        }
        let (taken, lives) = new.map_or((0, 0), |new| new.read(|table| (table.end, table.usage.live)));
        segments.splice(at..at + run.segments.len(), new.cloned());
        self.files.allocated.fetch_add(taken.wrapping_sub(freed), Ordering::Relaxed);
        self.files.live.fetch_add(lives.wrapping_sub(live), Ordering::Relaxed);
    }
}

fn temporary(segment: &Segment) -> PathBuf {
    segment.path.with_file_name(format!("{}.new", segment::name(segment.header.sequence)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::files::row_format::Header;
    use crate::batch::{RowRef, Version};

    #[test]
    fn a_tombstone_stays_if_its_value_dies_in_an_older_file_after_the_run_was_chosen() {
        let dir = tempfile::tempdir().unwrap();
        let file = |location: u64, version| {
            let header = Header { id: 1, sequence: location, first: location };
            let path = dir.path().join(segment::name(location));
            let mut filler = Filler::begin(path, header, WriteSpeed::Full).unwrap();
            let version =
                Version { mod_revision: 1 + location as i64, version, location, ..Version::default() };
            filler.row(&RowRef { sub: 0, version, key: b"key", value: b"" });
            Arc::new(filler.finish(Commit::default(), location, false).unwrap())
        };
        let (value, tombstone) = (file(1, 1), file(2, 0));
        let files = RowFiles::default();
        files.replace(vec![value.clone(), tombstone.clone()]);
        let run = Run { segments: vec![tombstone.clone()], older: vec![value.clone()] };
        files.remove(&[1, 2]);
        assert_eq!(run.kept()[0].len(), 1);
        let together = Run { segments: vec![value, tombstone], older: Vec::new() };
        assert!(together.kept().iter().all(Vec::is_empty));
    }
}
