//! Ends the process when the store can no longer guarantee that its data is durable and correct.

use crate::invariant::BROKEN;
use std::collections::BTreeSet;
use std::panic::PanicHookInfo;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, Once, PoisonError};

/// The paths of the index images (saved copies of the index) of all stores that this process has opened.
static IMAGES: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Ends the process after a failure that leaves the content of the disk unknown. Only a restart reads the disk again.
pub fn stop_process(reason: &str) -> ! {
    console::stop_process("stopping: the store can no longer guarantee durability", reason)
}

/// Ends the process because the other members have removed this member from the raft group.
pub fn stop_removed_member() -> ! {
    console::stop_process(
        "stopping",
        "this member was removed from the cluster; to join again, it needs an empty data directory",
    )
}

/// Installs a panic hook that ends the process when an invariant is broken. The hook first removes the saved copies of the key
/// index, because they may have the same fault as the index in memory. The next start then builds the index from the rows.
pub fn stop_at_broken_invariants() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !is_broken_invariant(panic) {
                return report(panic);
            }
            // Another thread may rename a newly saved index to the old file's name during this loop. So remove the new file first, by
            // going in reverse name order.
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

/// Registers the file of a saved key index, so that `stop_at_broken_invariants` removes it.
pub fn note_image(path: &Path) {
    IMAGES.lock().unwrap_or_else(PoisonError::into_inner).insert(path.to_owned());
}

/// True if the panic comes from a failed check of an invariant, or from anywhere in the code of the index.
fn is_broken_invariant(panic: &PanicHookInfo<'_>) -> bool {
    panic.payload_as_str().is_some_and(|message| message.starts_with(BROKEN))
        || panic.location().is_some_and(|location| location.file().contains("/mvcc"))
}
