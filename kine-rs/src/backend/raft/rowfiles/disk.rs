//! File operations for the row files. They use the real file system, or in tests a simulated disk that loses unsynced data.

use crate::os::background;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub type File = Box<dyn DiskFile>;

pub trait Disk: Send + Sync {
    /// Creates an empty file, replacing any existing file at `path`.
    fn create(&self, path: &Path) -> io::Result<File>;
    fn open(&self, path: &Path) -> io::Result<File>;
    /// Opens a directory. [`DiskFile::sync`] then makes the directory's entries durable.
    fn open_directory(&self, path: &Path) -> io::Result<File>;
    fn create_directory(&self, path: &Path) -> io::Result<()>;
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>>;
    fn exists(&self, path: &Path) -> bool;
    /// Renames a file or a directory.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    fn remove_directory(&self, path: &Path) -> io::Result<()>;

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.open_directory(path)?.sync()
    }

    /// True if the background work runs on threads. Otherwise it runs when the writer asks for it, so that a simulation is
    /// reproducible.
    fn has_threads(&self) -> bool {
        true
    }
}

pub trait DiskFile: Send + Sync {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    fn length(&self) -> io::Result<u64>;
    fn set_len(&self, length: u64) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;

    /// The real file, if there is one, for the functions in [`background`]. Durability never depends on those functions.
    fn of_system(&self) -> Option<&fs::File> {
        None
    }

    /// See [`background::write_out`].
    fn write_out(&self, from: u64, length: u64) -> io::Result<()> {
        self.of_system().map_or(Ok(()), |file| background::write_out(file, from, length))
    }

    /// See [`background::free`].
    fn free(&self) -> io::Result<()> {
        self.of_system().map_or_else(|| self.set_len(0), background::free)
    }
}

#[cfg(test)]
thread_local! {
    /// The disk that this thread uses instead of the real file system.
    pub static SIMULATED: std::cell::RefCell<Option<Arc<dyn Disk>>> = const { std::cell::RefCell::new(None) };
}

pub fn disk() -> Arc<dyn Disk> {
    #[cfg(test)]
    if let Some(simulated) = SIMULATED.with_borrow(Clone::clone) {
        return simulated;
    }
    Arc::new(System)
}

struct System;

impl Disk for System {
    fn create(&self, path: &Path) -> io::Result<File> {
        let file =
            fs::File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(path)?;
        Ok(Box::new(SystemFile { file, is_directory: false }))
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        let file = fs::File::options().read(true).write(true).open(path)?;
        Ok(Box::new(SystemFile { file, is_directory: false }))
    }

    fn open_directory(&self, path: &Path) -> io::Result<File> {
        Ok(Box::new(SystemFile { file: fs::File::open(path)?, is_directory: true }))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().mode(0o700).create(path)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }
}

struct SystemFile {
    file: fs::File,
    is_directory: bool,
}

impl DiskFile for SystemFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }

    fn sync(&self) -> io::Result<()> {
        if self.is_directory { self.file.sync_all() } else { self.file.sync_data() }
    }

    fn of_system(&self) -> Option<&fs::File> {
        Some(&self.file)
    }
}
