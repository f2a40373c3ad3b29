//! Detects changes of the manifests through inotify, and by polling where inotify can miss a change.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::{Stream, stream};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{sleep, timeout};

use super::{entries, is_hidden};

/// Files are read only after this long without a change, because an editor may write them in several steps.
const QUIET: Duration = Duration::from_secs(1);
/// Maximum time to wait for a period of [`QUIET`] without changes.
const QUIET_WITHIN: Duration = Duration::from_secs(10);
/// Polling interval for cases in which the kernel reports no changes.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Reports changes below the directory.
pub struct Changes {
    inotify: Option<AsyncFd<OwnedFd>>,
    /// True if there are symlinks, or if the directory is missing. A link's target can appear or be replaced without an event,
    /// when any directory on its path changes. A missing directory can also appear without an event.
    must_poll: bool,
}

impl Changes {
    /// Returns a stream that yields an item whenever the directory must be read again.
    pub fn below(directory: PathBuf) -> impl Stream<Item = ()> {
        let mut changes = Changes::new();
        changes.watch(&directory);
        stream::unfold((changes, directory), |(mut changes, directory)| async {
            changes.settled().await;
            changes.watch(&directory);
            Some(((), (changes, directory)))
        })
    }

    fn new() -> Changes {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).map_err(io::Error::from);
        // SAFETY: the `OwnedFd` is open, moves into the `AsyncFd`, and is only borrowed from there.
        let register = |fd| unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) };
        match inotify.and_then(|fd| Ok(register(fd)?)) {
            Ok(inotify) => Changes { inotify: Some(inotify), must_poll: false },
            Err(error) => {
                tracing::warn!(
                    "polling for changed manifests every {LOOK_EVERY:?}: no inotify instance: {error}"
                );
                Changes { inotify: None, must_poll: false }
            }
        }
    }

    /// Watches the directory, its subdirectories, and the targets of their symlinks. Call this before reading them, so that no
    /// change is missed.
    fn watch(&mut self, directory: &Path) {
        let Some(inotify) = &self.inotify else { return };
        let flags = WatchFlags::CLOSE_WRITE
            | WatchFlags::CREATE
            | WatchFlags::DELETE
            | WatchFlags::DELETE_SELF
            | WatchFlags::MOVE
            | WatchFlags::MOVE_SELF;
        let visible =
            |path: &Path| entries(path).unwrap_or_default().into_iter().filter(|path| !is_hidden(path));
        let mut paths = vec![directory.to_owned()];
        for stack in visible(directory).filter(|path| path.is_dir() || path.is_symlink()) {
            paths.extend(visible(&stack).filter(|file| file.is_symlink()));
            paths.push(stack);
        }
        self.must_poll = !directory.exists() || paths.iter().any(|path| path.is_symlink());
        for path in paths {
            match inotify::add_watch(inotify, &path, flags) {
                // Ignore these errors here, because they are reported when the path is read.
                Ok(_) | Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::ACCESS) => {}
                Err(error) => {
                    tracing::warn!(
                        "polling for changed manifests every {LOOK_EVERY:?}: cannot watch {}: {error}",
                        path.display()
                    );
                    self.inotify = None;
                    return;
                }
            }
        }
    }

    /// Waits for a change, and then until no more follow.
    async fn settled(&self) {
        tokio::select! {
            () = self.next() => {}
            () = sleep(LOOK_EVERY), if self.must_poll => {}
        }
        let quiet = async { while timeout(QUIET, self.next()).await.is_ok() {} };
        // Limit the wait, so that files that change constantly are still read.
        timeout(QUIET_WITHIN, quiet).await.unwrap_or_default();
    }

    async fn next(&self) {
        let Some(inotify) = &self.inotify else { return sleep(LOOK_EVERY).await };
        let mut events = [MaybeUninit::uninit(); 4096];
        let read = inotify
            .async_io(Interest::READABLE, |inotify| Ok(rustix::io::read(inotify, &mut events).map(drop)?));
        if read.await.is_err() {
            sleep(LOOK_EVERY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn changes_of_files_in_a_stack_and_behind_its_links_are_noticed() {
        let [dir, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let stack = dir.path().join("s");
        let target = outside.path().join("a");
        fs::create_dir(&stack).unwrap();
        fs::write(&target, "").unwrap();
        std::os::unix::fs::symlink(&target, stack.join("linked.yaml")).unwrap();
        for changed in [target, stack.join("a.yaml")] {
            let mut changes = Changes::new();
            changes.watch(dir.path());
            fs::write(changed, "a").unwrap();
            timeout(LOOK_EVERY * 4, changes.next()).await.unwrap();
        }
    }
}
