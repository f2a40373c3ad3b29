//! File operations of the log: a trait, and its implementation for a real directory.
//!
//! The log does all of its input and output through [`Vfs`], so that the simulator can run the same code over a disk that
//! loses and tears writes that were not synced. Only [`crate::log`] and [`crate::identity`] call it.
//! A [`Vfs`] is one flat directory. It neither retries nor interprets errors: its callers do.

use rustix::io::Errno;
use std::fs;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// One flat directory of files.
pub trait Vfs: Clone + Send + Sync + 'static {
    type File: VfsFile;

    /// Creates the file and reserves `bytes` of space for it. Fails if it exists.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Self::File>;
    fn open(&self, name: &str) -> io::Result<Self::File>;
    /// Renames a file atomically, and replaces any file that already has the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    fn names(&self) -> io::Result<Vec<String>>;
    /// Makes created, renamed and removed names durable.
    fn sync_names(&self) -> io::Result<()>;
    /// The file's full name, for messages.
    fn describe(&self, name: &str) -> String;
}

pub trait VfsFile: Send + Sync + 'static {
    /// Reads until the buffer is full or the file ends, and returns the number of bytes read.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;
    /// Writes all bytes. They are durable only after [`VfsFile::sync`].
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes everything written so far durable. The caller must not retry a failed sync: the kernel may have dropped the data.
    fn sync(&self) -> io::Result<()>;
    fn length(&self) -> io::Result<u64>;
}

/// A directory of the real file system. Files are readable by their owner only.
#[derive(Clone, Debug)]
pub struct Disk {
    dir: PathBuf,
    /// The directory is kept open, so that it can be synced even when the process has no free file descriptors.
    names: Arc<fs::File>,
}

impl Disk {
    /// Opens the directory and creates it, with mode 0700, if it is missing.
    pub fn open(dir: &Path) -> io::Result<Disk> {
        if !dir.is_dir() {
            std::os::unix::fs::DirBuilderExt::mode(fs::DirBuilder::new().recursive(true), 0o700)
                .create(dir)?;
            if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                fs::File::open(parent)?.sync_all()?;
            }
        }
        Ok(Disk { dir: dir.to_owned(), names: Arc::new(fs::File::open(dir)?) })
    }
}

impl Vfs for Disk {
    type File = fs::File;

    fn create(&self, name: &str, bytes: u64) -> io::Result<fs::File> {
        let mut options = fs::OpenOptions::new();
        let options = options.read(true).write(true).create_new(true).mode(0o600);
        let file = options.open(self.dir.join(name))?;
        if bytes > 0 {
            match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes) {
                // Some file systems and sandboxes can't reserve space, or interrupt every attempt. The file then grows with
                // each write, which is slower but correct.
                Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) => {}
                result => result?,
            }
        }
        Ok(file)
    }

    fn open(&self, name: &str) -> io::Result<fs::File> {
        fs::OpenOptions::new().read(true).write(true).open(self.dir.join(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.dir.join(from), self.dir.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.dir.join(name))
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let names =
            fs::read_dir(&self.dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    }

    fn sync_names(&self) -> io::Result<()> {
        self.names.sync_all()
    }

    fn describe(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }
}

impl VfsFile for fs::File {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut read = 0;
        while read < buffer.len() {
            match FileExt::read_at(self, &mut buffer[read..], offset + read as u64) {
                Ok(0) => break,
                Ok(count) => read += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(read)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
}
