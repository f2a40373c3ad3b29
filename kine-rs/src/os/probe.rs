//! Finds out whether a disk still completes writes. Health checks need this when the store has had nothing to write.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::Mutex;

/// Time for which the result of a probe is reused, so that frequent checks don't wear the disk.
const VALID_FOR: Duration = Duration::from_secs(1);

pub struct DiskProbe {
    directories: Arc<[PathBuf]>,
    /// Time at which the last write completed. The lock is held during a write, so a hanging disk blocks only one thread.
    written_at: Arc<Mutex<Option<Instant>>>,
}

impl DiskProbe {
    pub fn of(directories: impl Into<Arc<[PathBuf]>>) -> DiskProbe {
        DiskProbe { directories: directories.into(), written_at: Arc::default() }
    }

    /// Completes when each directory's disk has answered a write, even with an error. This does not check for free space.
    pub async fn answers(&self) {
        let mut written_at = self.written_at.clone().lock_owned().await;
        if written_at.is_some_and(|at| at.elapsed() < VALID_FOR) {
            return;
        }
        let directories = self.directories.clone();
        let write = move || {
            directories.iter().for_each(|directory| drop(touch(directory)));
            *written_at = Some(Instant::now());
        };
        // An error means that the process is exiting.
        tokio::task::spawn_blocking(write).await.ok();
    }
}

fn touch(directory: &Path) -> io::Result<()> {
    let directory = File::open(directory)?;
    directory.set_modified(SystemTime::now())?;
    directory.sync_all()
}
