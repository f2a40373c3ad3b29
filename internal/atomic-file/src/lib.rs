//! Replaces a file or a link atomically, by creating it under a temporary name and renaming it when it is complete.
//!
//! Invariant: a reader sees the old content or the new content, never a part. Callers choose the temporary name, because other
//! code must know it to skip leftovers. Callers also make sure that a file has one writer at a time.
//!
//! The raft log and the row files do not use this crate: they write through traits, so that simulations can crash them at
//! every step. This crate is internal to the workspace. Its API may change in any release.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

/// Mode of a file that only its owner may read.
pub const PRIVATE: u32 = 0o600;

/// A file that is being written under its temporary name. Dropping this value removes the file, unless it was published.
#[derive(Debug)]
pub struct Draft {
    file: File,
    name: TemporaryName,
}

#[derive(Debug)]
struct TemporaryName {
    path: PathBuf,
    is_published: bool,
}

/// The step of [`Draft::publish`] that failed.
#[derive(Debug)]
pub enum PublishError {
    Sync(io::Error),
    Rename(io::Error),
    /// The new file is in place, but a power failure may bring the old file back.
    SyncDirectory(io::Error),
}

impl Draft {
    /// Creates an empty file with `mode`, reduced by the umask. `temporary` must be in the same directory as the final file.
    pub fn create(temporary: &Path, mode: u32) -> io::Result<Draft> {
        // Remove a leftover file, which may be a link, have a wider mode, or belong to another user. If the leftover cannot be
        // removed, creating the new file fails.
        fs::remove_file(temporary).ok();
        let file = File::options().write(true).create_new(true).mode(mode).open(temporary)?;
        Ok(Draft { file, name: TemporaryName { path: temporary.to_owned(), is_published: false } })
    }

    pub fn file(&mut self) -> &mut File {
        &mut self.file
    }

    /// Syncs the file, renames it to `target`, and syncs the directory.
    pub fn publish(self, target: &Path) -> Result<(), PublishError> {
        self.file.sync_all().map_err(PublishError::Sync)?;
        self.publish_unsynced(target).map_err(PublishError::Rename)?;
        sync_directory(directory_of(target)).map_err(PublishError::SyncDirectory)
    }

    /// Renames the file to `target` without syncing. Use this if the file need not survive a power failure, or the caller syncs.
    pub fn publish_unsynced(mut self, target: &Path) -> io::Result<()> {
        // Close the file first, because a program cannot be executed while it is open for writing.
        drop(self.file);
        fs::rename(&self.name.path, target)?;
        self.name.is_published = true;
        Ok(())
    }
}

impl Drop for TemporaryName {
    fn drop(&mut self) {
        if !self.is_published {
            // Ignore a failure here. The caller reports the original error, and the next attempt removes a leftover file.
            fs::remove_file(&self.path).ok();
        }
    }
}

impl From<PublishError> for io::Error {
    fn from(error: PublishError) -> io::Error {
        let (PublishError::Sync(error) | PublishError::Rename(error) | PublishError::SyncDirectory(error)) =
            error;
        error
    }
}

/// Durably replaces `target` with a [`PRIVATE`] file.
pub fn replace(target: &Path, content: &[u8], temporary: &Path) -> io::Result<()> {
    let mut draft = Draft::create(temporary, PRIVATE)?;
    draft.file().write_all(content)?;
    Ok(draft.publish(target)?)
}

/// Makes `link` a symbolic link to `original`, replacing any file of that name. Does not sync.
pub fn replace_link(original: &Path, link: &Path) -> io::Result<()> {
    replace_name(link, |temporary| symlink(original, temporary))
}

/// As [`replace_link`], with a hard link.
pub fn replace_hard_link(original: &Path, link: &Path) -> io::Result<()> {
    replace_name(link, |temporary| fs::hard_link(original, temporary))
}

fn replace_name(link: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let temporary = partial(link);
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    create(&temporary)?;
    fs::rename(&temporary, link)
}

/// The temporary name `<target>.partial`, which the import of image bundles skips.
pub fn partial(target: &Path) -> PathBuf {
    target.with_added_extension("partial")
}

/// Returns the directory that contains `path`, or the working directory for a bare name.
pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Syncs a directory, so that the files that were created, renamed or removed in it survive a power failure.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn an_unpublished_draft_leaves_only_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("file");
        fs::write(&target, "old").unwrap();
        let draft = || Draft::create(&partial(&target), PRIVATE).unwrap();
        let found = || (fs::read_to_string(&target).unwrap(), fs::read_dir(&dir).unwrap().count());
        draft().file().write_all(b"new").unwrap();
        assert_eq!(found(), ("old".to_owned(), 1));
        assert!(matches!(draft().publish(&target.join("below")), Err(PublishError::Rename(_))));
        assert_eq!(found(), ("old".to_owned(), 1));
    }

    #[test]
    fn a_leftover_link_is_not_written_through() {
        let dir = tempfile::tempdir().unwrap();
        let [target, other] = ["file", "other"].map(|name| dir.path().join(name));
        fs::write(&other, "other").unwrap();
        symlink(&other, partial(&target)).unwrap();
        replace(&target, b"secret", &partial(&target)).unwrap();
        assert_eq!([&target, &other].map(|file| fs::read_to_string(file).unwrap()), ["secret", "other"]);
        assert_eq!(target.symlink_metadata().unwrap().mode() & 0o777, PRIVATE);
    }

    #[test]
    fn a_link_replaces_a_file_despite_a_leftover() {
        let dir = tempfile::tempdir().unwrap();
        let [link, leftover] = ["a.pem", "a.pem.partial"].map(|name| dir.path().join(name));
        fs::write(&link, "").unwrap();
        fs::write(&leftover, "").unwrap();
        replace_link(Path::new("b"), &link).unwrap();
        assert_eq!((link.read_link().unwrap(), leftover.exists()), ("b".into(), false));
    }
}
