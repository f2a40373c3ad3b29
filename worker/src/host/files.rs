//! Writes files atomically. A file already has its final mode and owner when it appears.
//!
//! Invariant: a reader sees the old content or the new content, never a part, and a secret is never readable by more accounts than
//! its final mode allows. This module writes all files that k0s keeps outside of its datastore, and does not interpret them.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use atomic_file::{Draft, PublishError, directory_of};
pub use payload::is_trusted;

use crate::host::accounts::User;

/// The account that a file belongs to. The file's group is always root's: the primary group of a system user may be `nogroup`,
/// whose other members are unrelated programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub uid: u32,
}

const ROOT_GROUP: u32 = 0;

impl Owner {
    pub const ROOT: Owner = Owner { uid: 0 };
}

impl From<&User> for Owner {
    fn from(user: &User) -> Owner {
        Owner { uid: user.uid }
    }
}

/// Mode and owner of a file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Access {
    pub mode: u32,
    /// With `None`, the file belongs to the user who runs k0s. Only root can change a file's owner.
    pub owner: Option<Owner>,
}

impl Access {
    pub const fn new(mode: u32) -> Self {
        Access { mode, owner: None }
    }

    pub const fn owned_by(mode: u32, owner: Option<Owner>) -> Self {
        Access { mode, owner }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}")]
pub struct FileError {
    pub action: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

impl FileError {
    pub fn on(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FileError {
        move |source| FileError { action, path: path.to_owned(), source }
    }
}

/// Ensures that `path` has exactly this content and access. A file with the right content is not rewritten and keeps its times.
pub fn ensure(path: &Path, content: &[u8], access: Access) -> Result<(), FileError> {
    match fs::read(path) {
        Ok(existing) if existing == content => set_access(path, access),
        _ => replace(path, content, access),
    }
}

/// Writes a temporary file beside the target, syncs it, and renames it over the target.
pub fn replace(path: &Path, content: &[u8], access: Access) -> Result<(), FileError> {
    replace_with(path, access, |file| file.write_all(content).map_err(FileError::on("write", path)))
}

/// Like [`replace`], but the closure `write` streams the content into the file.
pub fn replace_with<E: From<FileError>>(
    path: &Path,
    access: Access,
    write: impl FnOnce(&mut File) -> Result<(), E>,
) -> Result<(), E> {
    let temporary = temporary_beside(path);
    // The file is created private, and gets its wider mode only when owner and content are in place.
    let mut draft =
        Draft::create(&temporary, atomic_file::PRIVATE).map_err(FileError::on("create", &temporary))?;
    write(draft.file())?;
    set_access_of(draft.file(), &temporary, access)?;
    Ok(draft.publish(path).map_err(|error| match error {
        PublishError::Sync(source) => FileError::on("sync", &temporary)(source),
        PublishError::Rename(source) => FileError::on("write", path)(source),
        PublishError::SyncDirectory(source) => FileError::on("sync directory", directory_of(path))(source),
    })?)
}

/// Creates a directory with the given mode and owner. Missing parents get the default mode.
pub fn ensure_directory(path: &Path, access: Access) -> Result<(), FileError> {
    fs::create_dir_all(path).map_err(FileError::on("create directory", path))?;
    set_access(path, access)
}

/// Checks that files can be created in a directory. Fails on a read-only file system, too.
pub fn check_writable(directory: &Path) -> Result<(), FileError> {
    let wanted = rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK;
    rustix::fs::accessat(rustix::fs::CWD, directory, wanted, rustix::fs::AtFlags::EACCESS)
        .map_err(|errno| FileError::on("write to", directory)(errno.into()))
}

/// The first directory on the way to `path` (itself included) that `user` may not enter.
pub fn closed_directory<'a>(path: &'a Path, user: &User) -> Option<&'a Path> {
    let mut way: Vec<&Path> = path.ancestors().collect();
    way.reverse();
    way.into_iter().find(|directory| fs::metadata(directory).is_ok_and(|found| !may_enter(&found, user)))
}

fn may_enter(directory: &Metadata, user: &User) -> bool {
    let group = directory.gid();
    let execute = match directory.uid() {
        _ if user.uid == 0 => return true,
        owner if owner == user.uid => 0o100,
        _ if group == user.gid || user.groups.contains(&group) => 0o010,
        _ => 0o001,
    };
    directory.mode() & execute != 0
}

/// Sets the umask to 022, whatever umask k0s was started with. Components inherit it, and containers depend on it.
pub fn use_usual_umask() {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
}

/// Corrects mode and owner where they differ: a data directory may come from a backup or from another release.
///
/// A link that another user has made is refused, because that user could point it at any file of the machine.
pub fn set_access(path: &Path, access: Access) -> Result<(), FileError> {
    let open = |flags| {
        let file = OpenOptions::new().read(true).custom_flags(libc::O_PATH | flags).open(path)?;
        Ok((file.metadata()?, file))
    };
    let opened = open(libc::O_NOFOLLOW).and_then(|(found, file)| match found.is_symlink() {
        false => Ok(file),
        true if is_trusted(&found) => open(0).map(|(_, file)| file),
        true => Err(io::Error::other(format!(
            "it is a symbolic link that belongs to another user (uid {}): remove the link",
            found.uid()
        ))),
    });
    set_access_of(&opened.map_err(FileError::on("inspect", path))?, path, access)
}

/// Sets mode and owner through the descriptor, because the file at `path` may have been replaced since it was opened.
fn set_access_of(file: &File, path: &Path, access: Access) -> Result<(), FileError> {
    let found = file.metadata().map_err(FileError::on("inspect", path))?;
    let opened = format!("/proc/self/fd/{}", file.as_raw_fd());
    if let Some(owner) = access.owner
        && (found.uid(), found.gid()) != (owner.uid, ROOT_GROUP)
    {
        std::os::unix::fs::chown(&opened, Some(owner.uid), Some(ROOT_GROUP))
            .map_err(FileError::on("change the owner of", path))?;
    }
    if found.permissions().mode() & 0o7777 != access.mode {
        fs::set_permissions(&opened, fs::Permissions::from_mode(access.mode))
            .map_err(FileError::on("change the mode of", path))?;
    }
    Ok(())
}

/// Syncs a file that another program has written, and its directory entry.
pub fn sync(path: &Path) -> Result<(), FileError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(FileError::on("sync", path))?;
    let directory = directory_of(path);
    atomic_file::sync_directory(directory).map_err(FileError::on("sync directory", directory))
}

fn temporary_beside(path: &Path) -> PathBuf {
    let name = path.file_name().expect("every file k0s writes has a name");
    path.with_file_name(format!(".{}.new", name.to_string_lossy()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_file_has_content_mode_and_no_leftover() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        fs::write(&path, "old").unwrap();
        replace(&path, b"new", Access::new(0o640)).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn ensure_corrects_a_mode_that_is_too_wide_without_rewriting() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        fs::write(&path, "same").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).unwrap();
        let inode = fs::metadata(&path).unwrap().ino();
        ensure(&path, b"same", Access::new(0o600)).unwrap();
        let after = fs::metadata(&path).unwrap();
        assert_eq!((after.mode() & 0o777, after.ino()), (0o600, inode));
    }

    #[test]
    fn error_names_the_file() {
        let error = replace(Path::new("/nonexistent/dir/file"), b"x", Access::new(0o600)).unwrap_err();
        assert_eq!(error.to_string(), "cannot create /nonexistent/dir/.file.new");
    }

    #[test]
    fn directory_that_a_user_cannot_enter_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("data/pki");
        fs::create_dir_all(&inner).unwrap();
        let closed = dir.path().join("data");
        let stranger = User { uid: 4_000_000_000, gid: 4_000_000_000, groups: Vec::new() };
        let own = User { uid: rustix::process::geteuid().as_raw(), ..stranger.clone() };
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(closed_directory(&inner, &stranger), None);
        fs::set_permissions(&closed, fs::Permissions::from_mode(0o700)).unwrap();
        assert_eq!(closed_directory(&inner, &stranger), Some(closed.as_path()));
        assert_eq!(closed_directory(&inner, &own), None);
    }

    #[test]
    fn access_is_not_set_through_a_link_of_another_user() {
        if !testkit::requirement::is_root("access_is_not_set_through_a_link_of_another_user") {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        let link = dir.path().join("link");
        fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        set_access(&link, Access::new(0o600)).unwrap();
        std::os::unix::fs::lchown(&link, Some(64_001), None).unwrap();
        set_access(&link, Access::new(0o666)).unwrap_err();
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
    }
}
