//! Ending the process when the store can't keep its promise any more.

use crate::invariant::BROKEN;
use std::collections::BTreeSet;
use std::panic::PanicHookInfo;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, Once, PoisonError};

/// Files with images of the index, of all stores that this process has opened.
static IMAGES: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Ends the process: the content of the disk is unknown, and only a restart reads it anew.
pub fn stop_process(reason: &str) -> ! {
    console::stop_process("stopping: the store can no longer guarantee durability", reason)
}

/// Ends the process of a member that the others have removed.
pub fn stop_removed_member() -> ! {
    console::stop_process(
        "stopping",
        "this member was removed from the cluster; to join again it needs an empty directory",
    )
}

/// From now on a broken invariant ends the process, and removes the images of the index first: they may have the same fault. The next start
/// then builds the index from the rows.
pub fn stop_at_broken_invariants() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !is_broken_invariant(panic) {
                return report(panic);
            }
            // In reverse order of their names, so that a new image goes before the one that it may be renamed to.
            for image in IMAGES.lock().unwrap_or_else(PoisonError::into_inner).iter().rev() {
                // The file may not exist.
                std::fs::remove_file(image).ok();
            }
            let reason =
                format!("{panic}; this is a bug in this program, please report it").replace('\n', " ");
            console::stop_process("stopping: the next start rebuilds the index from the stored rows", &reason)
        }));
    });
}

/// Names a file that `stop_at_broken_invariants` removes.
pub fn note_image(path: &Path) {
    IMAGES.lock().unwrap_or_else(PoisonError::into_inner).insert(path.to_owned());
}

/// True for a failed check, and for any other panic within the index.
fn is_broken_invariant(panic: &PanicHookInfo<'_>) -> bool {
    panic.payload_as_str().is_some_and(|message| message.starts_with(BROKEN))
        || panic.location().is_some_and(|location| location.file().contains("/mvcc"))
}
