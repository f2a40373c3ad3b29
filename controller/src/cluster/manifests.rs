//! The directory `<data>/manifests`: reads its stacks, writes those of k0s, and notices changes.
//!
//! Each directory in it is a stack and has the stack's name. Its objects are in the `*.yaml` files directly inside.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{sleep, timeout};
use worker::host::files::{self, Access, FileError};

use super::objects;
use crate::config::document::{self, DocumentError};

const DIRECTORY_MODE: u32 = 0o755;
const FILE_MODE: u32 = 0o644;
/// Stacks that upstream k0s applies from memory. It ignores directories of these names, which old releases have left.
const NOT_FROM_FILES: [&str; 6] =
    ["api-config", "autopilot", "bootstraprbac", "etcd-member", "helm", "windows"];
/// Time without changes after which files are read: an editor may write them in several steps.
const QUIET: Duration = Duration::from_secs(1);
/// Limit of waiting for such a time.
const QUIET_WITHIN: Duration = Duration::from_secs(10);
/// Pause between two looks where the kernel reports no changes.
const LOOK_EVERY: Duration = Duration::from_secs(15);

/// The files of one stack by their path, in the order of their names.
#[derive(Debug)]
pub struct Files(BTreeMap<PathBuf, Vec<u8>>);

#[derive(Debug, thiserror::Error)]
#[error("{path} {source}")]
pub struct UnreadableManifest {
    path: PathBuf,
    source: DocumentError,
}

impl Files {
    pub fn checksum(&self) -> [u8; 32] {
        let mut hasher = Sha256::new();
        for (path, content) in &self.0 {
            hasher.update(path.as_os_str().as_encoded_bytes());
            hasher.update(content.len().to_le_bytes());
            hasher.update(content);
        }
        hasher.finalize().into()
    }

    /// All objects, or an error for the first file that cannot be read: half a stack would remove the other half.
    pub fn objects(&self) -> Result<Vec<Value>, UnreadableManifest> {
        let mut objects = Vec::new();
        for (path, content) in &self.0 {
            let documents = document::parse_all(content)
                .map_err(|source| UnreadableManifest { path: path.clone(), source })?;
            objects.extend(documents.into_iter().flat_map(objects::flattened));
        }
        Ok(objects)
    }
}

/// Reads every stack.
pub fn read(directory: &Path) -> Result<BTreeMap<String, Files>, FileError> {
    let mut stacks = BTreeMap::new();
    for stack in entries(directory)? {
        let Some(name) = stack.file_name().and_then(|name| name.to_str()) else { continue };
        if !stack.is_dir() || name.starts_with('.') || NOT_FROM_FILES.contains(&name) {
            continue;
        }
        let mut files = BTreeMap::new();
        for file in entries(&stack)? {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            if name.ends_with(".yaml") && !name.starts_with('.') && !file.is_dir() {
                let content = fs::read(&file).map_err(FileError::on("read", &file))?;
                files.insert(file, content);
            }
        }
        stacks.insert(name.to_owned(), Files(files));
    }
    Ok(stacks)
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>, FileError> {
    let failed = |error| FileError::on("read directory", directory)(error);
    let entries = fs::read_dir(directory).map_err(failed)?;
    entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<_>>().map_err(failed)
}

/// Writes the file of a stack, or removes it if there are no objects. Files that the user put beside it stay.
pub fn write(path: &Path, objects: Option<&[Value]>) -> Result<(), FileError> {
    let directory = path.parent().expect("it is a file in the directory of its stack");
    let Some(objects) = objects else {
        return match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(FileError::on("remove", path)(error))
            }
            _ => {
                // It stays if the user has files in it.
                fs::remove_dir(directory).unwrap_or_default();
                Ok(())
            }
        };
    };
    let documents: Vec<String> = objects
        .iter()
        .map(|object| document::write(object.as_object().expect("every object is a mapping")))
        .collect();
    files::ensure_directory(directory, Access::new(DIRECTORY_MODE))?;
    files::ensure(path, documents.join("---\n").as_bytes(), Access::new(FILE_MODE))
}

/// Reports changes below the directory.
pub struct Changes(Option<AsyncFd<OwnedFd>>);

impl Changes {
    pub fn new() -> Changes {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).map_err(io::Error::from);
        // SAFETY: the `OwnedFd` is open, moves into the `AsyncFd`, and is only borrowed from there.
        let register = |fd| unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) };
        match inotify.and_then(|fd| Ok(register(fd)?)) {
            Ok(inotify) => Changes(Some(inotify)),
            Err(error) => {
                tracing::warn!(
                    "polling for changed manifests every {LOOK_EVERY:?}: no inotify instance: {error}"
                );
                Changes(None)
            }
        }
    }

    /// Includes the directory and those in it. Call it before reading them, so that no change is missed.
    pub fn watch(&mut self, directory: &Path) {
        let Some(inotify) = &self.0 else { return };
        let flags = WatchFlags::CLOSE_WRITE
            | WatchFlags::CREATE
            | WatchFlags::DELETE
            | WatchFlags::DELETE_SELF
            | WatchFlags::MOVE
            | WatchFlags::MOVE_SELF;
        let stacks = entries(directory).unwrap_or_default().into_iter().filter(|path| path.is_dir());
        for path in stacks.chain([directory.to_owned()]) {
            match inotify::add_watch(inotify, &path, flags) {
                // It was removed a moment ago.
                Ok(_) | Err(Errno::NOENT) => {}
                Err(error) => {
                    tracing::warn!(
                        "polling for changed manifests every {LOOK_EVERY:?}: cannot watch {}: {error}",
                        path.display()
                    );
                    self.0 = None;
                    return;
                }
            }
        }
    }

    /// Waits for a change, and then until no more follow.
    pub async fn settled(&self) {
        self.next().await;
        let quiet = async { while timeout(QUIET, self.next()).await.is_ok() {} };
        // Files that change all the time are read at some point, too.
        timeout(QUIET_WITHIN, quiet).await.unwrap_or_default();
    }

    async fn next(&self) {
        let Some(inotify) = &self.0 else { return sleep(LOOK_EVERY).await };
        let mut events = [MaybeUninit::uninit(); 4096];
        loop {
            let Ok(mut readable) = inotify.readable().await else { return sleep(LOOK_EVERY).await };
            match rustix::io::read(inotify, &mut events) {
                Err(Errno::WOULDBLOCK) => readable.clear_ready(),
                Err(Errno::INTR) => {}
                _ => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn written_manifests_are_read_and_a_users_files_survive_their_removal() {
        let dir = tempfile::tempdir().unwrap();
        let object = |name: &str| json!({"kind": "A", "metadata": {"name": name}, "text": "a\n  b\n"});
        let path = dir.path().join("dns/dns.yaml");
        write(&path, Some(&[object("x"), object("y")])).unwrap();
        fs::write(dir.path().join("dns/mine.yaml"), "kind: List\nitems: [{kind: B}]\n---\n").unwrap();
        fs::write(dir.path().join("dns/notes.txt"), "[").unwrap();
        fs::create_dir(dir.path().join("helm")).unwrap();

        let stacks = read(dir.path()).unwrap();
        assert_eq!(stacks.keys().collect::<Vec<_>>(), ["dns"]);
        assert_eq!(stacks["dns"].objects().unwrap(), [object("x"), object("y"), json!({"kind": "B"})]);
        let before = stacks["dns"].checksum();

        write(&path, None).unwrap();
        let stacks = read(dir.path()).unwrap();
        assert_eq!(stacks["dns"].objects().unwrap(), [json!({"kind": "B"})]);
        assert_ne!(stacks["dns"].checksum(), before);
        fs::remove_file(dir.path().join("dns/mine.yaml")).unwrap();
        fs::remove_file(dir.path().join("dns/notes.txt")).unwrap();
        write(&path, None).unwrap();
        assert!(read(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn one_broken_file_makes_the_whole_stack_unreadable() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("s")).unwrap();
        fs::write(dir.path().join("s/a.yaml"), "kind: A").unwrap();
        fs::write(dir.path().join("s/b.yaml"), "kind: A\n---\na: 1\na: 2\n").unwrap();
        let error = read(dir.path()).unwrap()["s"].objects().unwrap_err().to_string();
        assert!(error.contains("s/b.yaml line 4, column 1: field \"a\" is given twice"), "{error}");
    }

    #[tokio::test]
    async fn changes_of_files_in_a_stack_are_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let stack = dir.path().join("s");
        fs::create_dir(&stack).unwrap();
        let mut changes = Changes::new();
        changes.watch(dir.path());
        fs::write(stack.join("a.yaml"), "").unwrap();
        changes.next().await;
        fs::remove_dir_all(&stack).unwrap();
        changes.next().await;
    }
}
