//! A marker file that a worker creates when it requests a node name that belongs to a controller without pods. The file proves to
//! that controller that the worker runs on the same machine, as root.
//!
//! The controller and the worker have different run directories, so the file is in `/run` itself, where only root can write.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// The marker file, which exists while a worker waits for its first certificate.
pub struct LocalMark(PathBuf);

fn path(fingerprint: &str) -> PathBuf {
    format!("/run/k0s-joining-{fingerprint}").into()
}

impl LocalMark {
    /// Creates the marker file. Errors are ignored: they only affect a worker with a controller's name, which is then refused.
    pub(super) fn set(fingerprint: &str) -> LocalMark {
        File::create_new(path(fingerprint)).ok();
        LocalMark(path(fingerprint))
    }

    /// `fingerprint` is the SHA-256 of the key in a certificate request.
    pub fn exists(fingerprint: &str) -> bool {
        fs::symlink_metadata(path(fingerprint)).is_ok_and(|mark| mark.is_file() && mark.uid() == 0)
    }
}

impl Drop for LocalMark {
    fn drop(&mut self) {
        fs::remove_file(&self.0).ok();
    }
}
