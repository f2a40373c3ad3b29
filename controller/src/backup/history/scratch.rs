//! Private temporary directories that last as long as a command. They hold a cluster's keys, so each command also removes the
//! directories that a killed command has left.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, Once};

use anyhow::Context;
use tempfile::TempDir;
use worker::host::paths::{PathChoices, Paths};

use crate::os::signals::Signals;

const PREFIX: &str = "k0s-scratch-";
/// This file is created once the directory is locked.
const MARK: &str = "locked";
/// The exit status that shells report for an interrupted command.
const INTERRUPTED: i32 = 130;

static OWN: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());
static CALLER_HAS_SIGNALS: AtomicBool = AtomicBool::new(false);

pub struct Scratch {
    directory: TempDir,
    _lock: File,
}

impl Scratch {
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the paths of a data directory inside this directory, for restoring a copy of a cluster.
    pub fn paths(&self) -> anyhow::Result<Paths> {
        let choices = PathChoices { data_dir: Some(self.path().join("data")), ..PathChoices::default() };
        Ok(Paths::resolve(choices, false)?)
    }
}

pub fn directory() -> anyhow::Result<Scratch> {
    static LISTENER: Once = Once::new();
    LISTENER.call_once(|| drop(std::thread::spawn(remove_at_signal)));
    // Default to /var/tmp, because /tmp is often in memory.
    let parent = std::env::var_os("TMPDIR").map_or(PathBuf::from("/var/tmp"), PathBuf::from);
    for entry in fs::read_dir(&parent).into_iter().flatten().flatten() {
        let is_ours = entry.file_name().to_string_lossy().starts_with(PREFIX)
            && entry
                .metadata()
                .is_ok_and(|found| found.is_dir() && found.uid() == rustix::process::geteuid().as_raw());
        if is_ours
            && entry.path().join(MARK).exists()
            && File::open(entry.path()).is_ok_and(|found| found.try_lock().is_ok())
        {
            fs::remove_dir_all(entry.path()).ok();
        }
    }
    let make = || {
        let directory = tempfile::Builder::new()
            .prefix(PREFIX)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(&parent)?;
        OWN.lock().expect("no holder panics").push(directory.path().to_owned());
        let lock = File::open(&directory)?;
        lock.lock()?;
        fs::write(directory.path().join(MARK), "").map(|()| Scratch { directory, _lock: lock })
    };
    make().with_context(|| {
        format!(
            "cannot create a temporary directory in {}: name another directory in TMPDIR",
            parent.display()
        )
    })
}

/// From now on, a Unix signal such as SIGINT neither removes the directories nor ends the process. The caller must handle the
/// signals, and drop each [`Scratch`].
pub fn leave_signals_to_caller() {
    CALLER_HAS_SIGNALS.store(true, Ordering::SeqCst);
}

fn remove_at_signal() -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut signals = runtime.block_on(async { Signals::listen() })?;
    runtime.block_on(signals.stop());
    if CALLER_HAS_SIGNALS.load(Ordering::SeqCst) {
        return Ok(());
    }
    for directory in OWN.lock().expect("no holder panics").iter() {
        fs::remove_dir_all(directory).ok();
    }
    std::process::exit(INTERRUPTED)
}
