//! Gives a test mounts and network interfaces of its own, so that it may do to them what a reset does.

use rustix::mount::{MountPropagationFlags, mount_change};
use testkit::requirement;

/// Runs `test`, and the programs that it starts, with mounts and a network of their own.
pub fn run(name: &str, test: impl FnOnce() + Send) {
    if !requirement::is_root(name) {
        return;
    }
    let run = || {
        // SAFETY: only this thread changes, and the test is all that it runs.
        let left = unsafe { libc::unshare(libc::CLONE_NEWNS | libc::CLONE_NEWNET) };
        assert_eq!(left, 0, "{}", std::io::Error::last_os_error());
        mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).unwrap();
        test();
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap());
}
