//! The two files for index images (saved copies of the key index): the image in use, and the next image while it is being written.
//!
//! Once an image is durable, the store records the image's random id ("names" the image). So a file cannot be mistaken for an
//! older or newer image, whichever of the two file names it has.

use super::paths::{directory_of, sync_directory};
use crate::backend::ImageStore;
use crate::mvcc::State;
use crate::mvcc::image::{self, ImageError, ImageId};
use crate::os::background::write_out;
use crate::os::fatal::note_image;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

/// No copy of the index is saved if less space than this would be left on the file system, because rows need the space more.
const SPACE_KEPT_BYTES: u64 = 256 << 20;

/// `current` is the file of the saved index that is in use. `new` is the file of the next saved index. That file is either being
/// written, or is about to replace `current` because the store has just recorded its id.
#[derive(Clone, Debug)]
pub struct ImageFiles {
    current: PathBuf,
    new: PathBuf,
    fsync: bool,
}

impl ImageFiles {
    pub fn new(current: PathBuf, new: PathBuf, fsync: bool) -> Self {
        note_image(&current);
        note_image(&new);
        ImageFiles { current, new, fsync }
    }

    /// Reads the saved index with this id. Returns `None` if neither file exists.
    pub fn read(&self, id: ImageId) -> Result<Option<State>, ImageError> {
        let mut why = None;
        for path in [&self.current, &self.new] {
            let mut file = match File::open(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                opened => opened?,
            };
            match image::read(id, &mut file) {
                Ok(state) => {
                    if *path == self.new {
                        std::fs::rename(&self.new, &self.current)?;
                    }
                    return Ok(Some(state));
                }
                Err(error) => why = Some(error),
            }
        }
        why.map_or(Ok(None), Err)
    }

    pub fn path(&self) -> &Path {
        &self.current
    }

    /// Removes an unfinished copy of the index, and also the current copy unless it was `used`.
    pub fn tidy(&self, used: bool) {
        for path in [&self.new, &self.current].into_iter().take(if used { 1 } else { 2 }) {
            if let Err(error) = remove(path) {
                tracing::warn!(file = %path.display(), %error, "failed to remove an unused saved copy of the key index");
            }
        }
    }
}

impl ImageStore for ImageFiles {
    fn write(&mut self, state: &State, cancelled: &AtomicBool) -> io::Result<ImageId> {
        let id = ImageId(rand::random());
        let written = self.write_new(state, id, cancelled);
        if written.is_err() {
            self.discard()?;
        }
        let named =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", self.new.display()));
        written.map(|()| id).map_err(named)
    }

    /// The rename needs no sync, because a start looks for the saved index under both names.
    fn adopt(&mut self) -> io::Result<()> {
        std::fs::rename(&self.new, &self.current)
    }

    fn discard(&mut self) -> io::Result<()> {
        remove(&self.new)
    }
}

impl ImageFiles {
    fn write_new(&self, state: &State, id: ImageId, cancelled: &AtomicBool) -> io::Result<()> {
        remove(&self.new)?;
        let file = File::options().write(true).create_new(true).mode(0o600).open(&self.new)?;
        let mut paced = Paced { file, len: 0, cancelled };
        image::write(state, id, &mut paced)?;
        if self.fsync {
            paced.file.sync_all()?;
            sync_directory(directory_of(&self.new))?;
        }
        Ok(())
    }
}

/// A writer that sends each part to the disk before it accepts the next part. Otherwise a commit that has to wait for the
/// file system's journal would wait until the whole index is written.
struct Paced<'a> {
    file: File,
    len: u64,
    cancelled: &'a AtomicBool,
}

impl Write for Paced<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(io::Error::other("the store is stopping"));
        }
        let space = rustix::fs::fstatvfs(&self.file)?;
        if space.f_bavail.saturating_mul(space.f_frsize) < SPACE_KEPT_BYTES {
            return Err(ErrorKind::StorageFull.into());
        }
        let written = self.file.write(bytes)?;
        write_out(&self.file, self.len, written as u64)?;
        self.len += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
