//! Finds out whether a disk still completes writes, for health checks of a store that has had nothing to write.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::Mutex;

/// Time for which a completed write counts, so that frequent checks don't wear the disk.
const VALID_FOR: Duration = Duration::from_secs(1);

pub struct DiskProbe {
    directories: Arc<[PathBuf]>,
    /// When the last write was completed. It is locked during a write, so a disk that hangs holds one thread.
    written_at: Arc<Mutex<Option<Instant>>>,
}

impl DiskProbe {
    pub fn of(directories: impl Into<Arc<[PathBuf]>>) -> DiskProbe {
        DiskProbe { directories: directories.into(), written_at: Arc::default() }
    }

    /// Completes when each directory's disk has answered a write. Whether it has space is not the question here.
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
        // An error means that the process exits.
        tokio::task::spawn_blocking(write).await.ok();
    }
}

fn touch(directory: &Path) -> io::Result<()> {
    let directory = File::open(directory)?;
    directory.set_modified(SystemTime::now())?;
    directory.sync_all()
}
