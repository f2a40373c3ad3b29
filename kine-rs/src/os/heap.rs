//! Returns freed memory to the kernel. By itself glibc returns only free memory at the top of a heap, so the process would
//! keep its peak size.

use std::time::{Duration, Instant};

/// Shortest time between two trims, because a trim locks each arena while it walks the free blocks.
const INTERVAL_MIN: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct Heap {
    trimmed_at: Option<Instant>,
}

impl Heap {
    pub fn trim(&mut self) {
        if self.trimmed_at.is_some_and(|at| at.elapsed() < INTERVAL_MIN) {
            return;
        }
        self.trimmed_at = Some(Instant::now());
        // SAFETY: `malloc_trim` has no preconditions, and takes the allocator's locks itself.
        #[cfg(target_env = "gnu")]
        unsafe {
            libc::malloc_trim(0);
        }
    }
}
