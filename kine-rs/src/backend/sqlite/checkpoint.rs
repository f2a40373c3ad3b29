//! Runs checkpoints on a separate thread: committed pages move from the WAL into the database file while commits continue.
//!
//! A passive checkpoint blocks neither the writer nor readers. SQLite itself syncs the file only once the whole WAL has been
//! copied into it. The disk would then be busy for a tenth of a second, and every commit would wait. So this thread syncs after
//! each partial checkpoint, and sends the pages to the disk a few at a time. The connection is opened at the start, so a
//! checkpoint never needs a free file descriptor. A failed write or fsync stops the process, because the content of the disk is
//! then unknown.

use super::file::{connect, is_full};
use crate::os::background::write_out;
use crate::os::fatal::stop_process;
use rusqlite::{Connection, OpenFlags};
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

/// Size of the file range whose dirty pages are written to the disk at a time. A concurrent commit waits at most until this
/// much data is written.
const WRITTEN_BYTES: u64 = 1 << 20;

pub struct Checkpointer {
    /// Requests a checkpoint. The channel holds one request, so a second request changes nothing while the first waits. Setting this
    /// field to `None` ends the thread.
    ask: Option<SyncSender<()>>,
    /// Number of WAL pages that had been copied into the database file at the last checkpoint.
    moved_pages: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl Checkpointer {
    /// `file` is the open database file.
    pub fn start(path: &Path, file: Arc<File>) -> rusqlite::Result<Self> {
        let connection = connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        // This statement reads the schema, and so opens the WAL.
        connection.pragma_update(None, "synchronous", "FULL")?;
        let (ask, asked) = sync_channel(1);
        let moved_pages = Arc::new(AtomicU64::new(0));
        let moved = moved_pages.clone();
        let thread = std::thread::Builder::new()
            .name("kine-checkpoint".into())
            .spawn(move || run(&file, connection, &asked, &moved))
            .expect("a thread can be started while the process starts");
        Ok(Checkpointer { ask: Some(ask), moved_pages, thread: Some(thread) })
    }

    pub fn moved_pages(&self) -> u64 {
        self.moved_pages.load(Ordering::Relaxed)
    }

    pub fn ask(&self) {
        // Errors are ignored. A full channel means that a request is already waiting. A closed channel means that the checkpoint
        // thread is stopping the process.
        if let Some(ask) = &self.ask {
            ask.try_send(()).ok();
        }
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        self.ask = None;
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the checkpoint thread does not panic");
        }
    }
}

fn run(file: &File, connection: Connection, asked: &Receiver<()>, moved_pages: &AtomicU64) {
    while asked.recv().is_ok() {
        // The result has three columns: whether another checkpoint ran instead, the pages in the WAL, and the pages that
        // were copied.
        let checkpoint = "PRAGMA wal_checkpoint(PASSIVE)";
        match connection.query_row(checkpoint, [], |answer| answer.get::<_, i64>(2)) {
            Ok(moved) => {
                sync(file).unwrap_or_else(|error| stop(&error));
                moved_pages.store(moved.try_into().unwrap_or_default(), Ordering::Relaxed);
            }
            Err(error) if is_full(&connection, &error) => {}
            Err(error) => stop(&error),
        }
    }
}

/// Syncs the database, part by part.
fn sync(file: &File) -> io::Result<()> {
    let parts = file.metadata()?.len().div_ceil(WRITTEN_BYTES);
    for part in 0..parts {
        write_out(file, part * WRITTEN_BYTES, WRITTEN_BYTES)?;
    }
    file.sync_data()
}

fn stop(error: &dyn std::error::Error) -> ! {
    stop_process(&format!("the database could not be checkpointed: {error}"))
}
