//! Receives a whole store from elsewhere. The store is written to a separate directory, which then replaces the rows
//! atomically.
//!
//! Two leaders can send a store at the same time, if one of them does not know yet that it has lost the leadership. So each
//! receiver has its own directory, which is removed when the receiver is dropped.

use super::Options;
use super::disk::disk;
use super::error::OpenError;
use super::fill::{Filler, WriteSpeed};
use super::segment;
use crate::backend::files::paths::{beside, directory_of};
use crate::backend::files::row_format::{Applied, Commit, Header};
use crate::batch::{Batch, Location, Record, RowRef};
use crate::mvcc::State;
use crate::os::priority;
use std::io;
use std::path::{Path, PathBuf};

/// Part of the name of each directory that a received store is written to.
const RECEIVED: &str = ".received";

/// Suffix of the old rows' directory while a received store replaces it.
const REPLACED: &str = ".replaced";
/// The suffix that earlier releases use instead of `REPLACED`. Operators also use this suffix for their own copies, so a
/// directory with it is never removed.
const REPLACED_EARLIER: &str = ".old";

pub struct Receiver {
    options: Options,
    speed: WriteSpeed,
    /// Directory that the store is written to. Each receiver has its own.
    new: PathBuf,
    next: Header,
    /// The file that rows go to.
    filler: Option<Filler>,
    records: Vec<Record>,
    next_location: Location,
}

impl Receiver {
    /// Begins a new directory beside the rows.
    pub fn begin(options: &Options, speed: WriteSpeed) -> Result<Receiver, OpenError> {
        let next_location = State::default().next_location;
        let next = Header { id: rand::random(), sequence: 1, first: next_location };
        let new = beside(&options.dir, &format!("{RECEIVED}.{:016x}", next.id));
        let created = disk().create_directory(&new);
        created.map_err(|error| OpenError::io(&new, error))?;
        Ok(Receiver {
            options: options.clone(),
            speed,
            next,
            filler: None,
            records: Vec::new(),
            next_location,
            new,
        })
    }

    /// Adds the rows and records of a batch. The rows keep their locations.
    pub fn add(&mut self, batch: &Batch) -> Result<(), OpenError> {
        self.records.extend_from_slice(&batch.records);
        let added = batch.rows.iter().try_for_each(|row| self.add_row(&row.into()));
        added.map_err(|error| OpenError::io(&self.new, error))
    }

    /// Adds a row, which gets the next location.
    pub fn append(&mut self, mut row: RowRef<'_>) -> Result<(), OpenError> {
        row.version.location = self.next_location;
        self.add_row(&row).map_err(|error| OpenError::io(&self.new, error))
    }

    /// Raises the location of the store's next row to at least `location`.
    pub fn skip_to(&mut self, location: Location) {
        self.next_location = self.next_location.max(location);
    }

    pub fn record(&mut self, record: Record) {
        self.records.push(record);
    }

    /// The directory that the store is written to.
    pub(super) fn dir(&self) -> &Path {
        &self.new
    }

    fn add_row(&mut self, row: &RowRef<'_>) -> io::Result<()> {
        let location = row.version.location;
        let is_far = location - self.next.first > u64::from(u32::MAX);
        if self.filler.as_ref().is_some_and(|filler| is_far || filler.bytes() >= self.options.file_bytes) {
            self.complete_file()?;
        }
        if self.filler.is_none() {
            self.next.first = location;
            let path = self.new.join(segment::name(self.next.sequence));
            self.filler = Some(Filler::begin(path, self.next, self.speed)?);
        }
        let filler = self.filler.as_mut().expect("it was begun");
        filler.row(row);
        self.next_location = location + 1;
        filler.flush()
    }

    fn complete_file(&mut self) -> io::Result<()> {
        if let Some(filler) = self.filler.take() {
            let commit = Commit { applied: Applied::default(), next_location: self.next_location };
            filler.finish(commit, self.next.sequence, self.options.fsync)?;
            self.next.sequence += 1;
            self.next.first = self.next_location;
        }
        Ok(())
    }

    /// Completes the store and makes it durable.
    pub fn finish(&mut self, applied: Applied) -> Result<(), OpenError> {
        self.complete(applied).map_err(|error| OpenError::io(&self.new, error))
    }

    fn complete(&mut self, applied: Applied) -> io::Result<()> {
        self.complete_file()?;
        let commit = Commit { applied, next_location: self.next_location };
        let (segment, _) = segment::begin(&self.new, self.next, &self.records, None, commit)?;
        if self.options.fsync {
            segment.file.sync()?;
            disk().sync_directory(&self.new)?;
        }
        Ok(())
    }

    /// Replaces the rows with the received store, which must be complete. The rows must not be open. A crash leaves either the
    /// old rows or the new ones.
    pub fn replace(self) -> Result<(), OpenError> {
        let dir = &self.options.dir;
        let exchange = || {
            if disk().exists(dir) {
                disk().rename(dir, &beside(dir, REPLACED))?;
            }
            disk().rename(&self.new, dir)?;
            if self.options.fsync {
                disk().sync_directory(directory_of(dir))?;
            }
            remove(&beside(dir, REPLACED))
        };
        exchange().map_err(|error| OpenError::io(dir, error))
    }
}

impl Drop for Receiver {
    /// Removes the received store, unless `replace` has moved it into place.
    fn drop(&mut self) {
        let dir = std::mem::take(&mut self.new);
        if self.speed == WriteSpeed::Full {
            // If this fails, the next start removes the directory.
            remove(&dir).ok();
        } else if disk().exists(&dir) {
            // If no thread can be started, the next start removes the directory.
            std::thread::Builder::new().name("kine-discard".into()).spawn(move || discard(&dir)).ok();
        }
    }
}

/// Removes a directory of files gradually, because a fast removal would delay commits.
fn discard(dir: &Path) {
    priority::yield_to_others();
    let freed =
        disk().list(dir).and_then(|files| files.iter().try_for_each(|file| disk().open(file)?.free()));
    if let Err(error) = freed.and_then(|()| remove(dir)) {
        tracing::warn!(dir = %dir.display(), %error, "cannot remove an unused copy of the store; the next start tries again");
    }
}

/// Cleans up after a `replace` that a crash has interrupted. If the new rows were not in place yet, the old rows are
/// restored.
pub fn complete(dir: &Path) -> io::Result<()> {
    let old = beside(dir, REPLACED);
    if disk().exists(&old) && !disk().exists(dir) {
        disk().rename(&old, dir)?;
        disk().sync_directory(directory_of(dir))?;
    }
    remove(&old)
}

/// Like [`complete`], but for a `replace` that was interrupted while an earlier release ran.
pub fn complete_earlier(dir: &Path) -> Result<(), OpenError> {
    let old = beside(dir, REPLACED_EARLIER);
    if !disk().exists(&old) || disk().exists(dir) || has_earlier(dir) {
        return Ok(());
    }
    let renamed = disk().rename(&old, dir).and_then(|()| disk().sync_directory(directory_of(dir)));
    renamed.map_err(|error| OpenError::io(dir, error))
}

/// True if a member's rows are under another name: they were set aside, or `replace` was interrupted.
pub fn has_earlier(dir: &Path) -> bool {
    is_set_aside(dir) || (!disk().exists(dir) && disk().exists(&beside(dir, REPLACED)))
}

/// Removes the directories that the receivers of an earlier process left behind. No receiver may exist during the call.
pub fn remove_received(dir: &Path) -> Result<(), OpenError> {
    let begin = beside(dir, RECEIVED);
    let begin = begin.file_name().unwrap_or_default().as_encoded_bytes();
    let remove_all = || {
        for path in disk().list(directory_of(dir))? {
            if path.file_name().unwrap_or_default().as_encoded_bytes().starts_with(begin) {
                remove(&path)?;
            }
        }
        Ok(())
    };
    remove_all().map_err(|error| OpenError::io(dir, error))
}

/// Renames the directory of damaged rows, so that this member can fetch the rows of another member. The damaged rows are
/// kept until the new rows have arrived.
pub fn set_aside(dir: &Path) -> Result<(), OpenError> {
    let exchange = || {
        if is_set_aside(dir) {
            // An earlier start has already set the damaged rows aside, and no rows have been received since.
            remove(dir)?;
        } else {
            disk().rename(dir, &beside(dir, ".damaged"))?;
        }
        disk().sync_directory(directory_of(dir))
    };
    exchange().map_err(|error| OpenError::io(dir, error))
}

/// True if damaged rows were set aside, and no data from another member has replaced them yet.
pub fn is_set_aside(dir: &Path) -> bool {
    disk().exists(&beside(dir, ".damaged"))
}

/// Removes the damaged rows that were set aside, if there are any.
pub fn forget_damaged(dir: &Path) -> io::Result<()> {
    remove(&beside(dir, ".damaged"))
}

fn remove(dir: &Path) -> io::Result<()> {
    match disk().remove_directory(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::raft::rowfiles::{lock, open};
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    #[test]
    fn stores_that_arrive_at_the_same_time_do_not_mix() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { dir: dir.path().join("state.rows"), fsync: false, file_bytes: 1 << 20 };
        let index = || {
            let lock = lock(&options.dir).unwrap();
            open(&options, &dir.path().join("state.db"), Arc::default(), lock, 0).unwrap().state.index
        };
        let receive = || {
            let mut receiver = Receiver::begin(&options, WriteSpeed::Gentle).unwrap();
            receiver.add(&Batch { records: State::default().records(), ..Batch::default() }).unwrap();
            receiver
        };
        let (mut old, mut new) = (receive(), receive());
        new.finish(Applied { index: 9, term: 2 }).unwrap();
        old.finish(Applied { index: 5, term: 1 }).unwrap();
        let unfinished = receive();
        new.replace().unwrap();
        assert_eq!(index(), 9);

        let (unwanted, deadline) = (old.new.clone(), Instant::now() + Duration::from_secs(60));
        drop(old);
        while unwanted.exists() {
            assert!(Instant::now() < deadline, "{} stays", unwanted.display());
            std::thread::yield_now();
        }
        // Simulate a killed process. The next start removes the directory that it left behind.
        let left = unfinished.new.clone();
        std::mem::forget(unfinished);
        assert!(left.exists());
        remove_received(&options.dir).unwrap();
        assert!(!left.exists());

        // A crash in the middle of `replace` leaves the old rows.
        std::fs::rename(&options.dir, beside(&options.dir, REPLACED)).unwrap();
        assert_eq!(index(), 9);
        // A copy that an operator has made must not be removed.
        std::fs::create_dir(beside(&options.dir, ".old")).unwrap();
        assert_eq!(index(), 9);
        assert!(beside(&options.dir, ".old").exists());
    }
}
