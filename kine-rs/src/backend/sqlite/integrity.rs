//! Checks that run in the background, because they would delay the first requests too much. One is SQLite's own check of a
//! large file. The other compares all rows with an index that was loaded from its saved copy (see `index`).
//!
//! If a check finds damage, it stops the process, because the store's answers could be wrong. The checks end early when the store
//! is closed.

use super::blocks::read_in_blocks;
use super::file::{check_integrity, connect};
use super::index::{Unusable, compare};
use crate::backend::files::image_files::ImageFiles;
use crate::mvcc::State;
use crate::os::fatal::stop_process;
use crate::os::priority;
use rusqlite::{Connection, InterruptHandle, OpenFlags};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

/// Requests SQLite's check of all pages of the file.
pub(super) struct Pages;

/// The key index as it was loaded from its saved copy, and the files of that copy.
pub(super) struct LoadedIndex {
    pub(super) state: State,
    pub(super) files: ImageFiles,
}

pub struct IntegrityCheck {
    closing: Arc<AtomicBool>,
    interrupt: Option<InterruptHandle>,
    thread: Option<JoinHandle<()>>,
}

impl IntegrityCheck {
    /// Starts the checks on a thread. Returns `None` if there is nothing to check.
    pub(super) fn start(
        path: PathBuf,
        pages: Option<Pages>,
        index: Option<LoadedIndex>,
    ) -> rusqlite::Result<Option<Self>> {
        if pages.is_none() && index.is_none() {
            return Ok(None);
        }
        let closing = Arc::new(AtomicBool::new(false));
        let connection = connect(&path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
        read_in_blocks(&connection);
        let interrupt = connection.get_interrupt_handle();
        let told = closing.clone();
        let run = move || {
            priority::yield_to_others();
            let stop = |reason: &str| {
                if !told.load(Ordering::Acquire) {
                    stop_process(reason);
                }
            };
            if let Some(Pages) = pages {
                match check_integrity(&path, &connection) {
                    Ok(()) => tracing::info!(database = %path.display(), "integrity check passed"),
                    Err(error) => return stop(&error.to_string()),
                }
            }
            if let Some(index) = index {
                check_index(&connection, &index, stop);
            }
        };
        let thread = std::thread::Builder::new()
            .name("kine-check".into())
            .spawn(run)
            .expect("a thread can be started while the process starts");
        Ok(Some(IntegrityCheck { closing, interrupt: Some(interrupt), thread: Some(thread) }))
    }
}

/// Compares the index with all rows. If they differ, removes the saved copy of the index before stopping the process, so that
/// the next start cannot use that copy.
fn check_index(connection: &Connection, index: &LoadedIndex, stop: impl Fn(&str)) {
    let LoadedIndex { state, files } = index;
    let file = files.path().display();
    match compare(connection, state) {
        Ok(()) => tracing::info!(%file, "the key index matches the rows of the database"),
        Err(Unusable::Sqlite(error)) => stop(&format!("index {file} cannot be checked: {error}")),
        Err(why) => {
            files.tidy(false);
            stop(&format!(
                "index {file}: {why}. The index file was removed, and the next start reads all rows"
            ));
        }
    }
}

impl Drop for IntegrityCheck {
    fn drop(&mut self) {
        self.closing.store(true, Ordering::Release);
        if let Some(interrupt) = self.interrupt.take() {
            interrupt.interrupt();
        }
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the integrity check does not panic");
        }
    }
}
