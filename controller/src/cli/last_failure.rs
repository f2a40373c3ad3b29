//! Remembers the error with which k0s last ended, so that a command which finds k0s stopped can say why.
//!
//! The log is not enough, because a mistake in the flags or in `k0s.yaml` ends a start before the log is opened.

use std::fs;
use std::path::PathBuf;

use worker::host::files::{self, Access};
use worker::host::paths::{PathChoices, Paths};

use super::instance::is_locked;

const SHOWN_BYTES_MAX: usize = 1000;

fn file(paths: &Paths) -> PathBuf {
    paths.logs_dir().join("last-failure")
}

/// Runs a controller or a worker, and saves its error in a file. Nothing is written on a machine where k0s has never run, or
/// while another k0s uses the data directory. A failure to write is ignored, because the error is printed anyway.
pub fn remember(choices: PathChoices, run: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    // Test the lock before the run, because afterwards this process holds the lock itself until it exits.
    let paths = Paths::resolve(choices, super::is_root()).ok().filter(|paths| !is_locked(&paths.data_dir));
    let Some(paths) = paths else { return run() };
    fs::remove_file(file(&paths)).ok();
    run().inspect_err(|error| {
        if paths.logs_dir().is_dir() {
            files::replace(&file(&paths), summary(&super::chain(error)).as_bytes(), Access::new(0o600)).ok();
        }
    })
}

pub fn read(paths: &Paths) -> Option<String> {
    fs::read_to_string(file(paths)).ok()
}

/// Returns the first and the last line of an error. If the error quotes a component's output, the cause is usually at the end.
fn summary(error: &str) -> String {
    let mut lines = error.lines().map(str::trim).filter(|line| !line.is_empty());
    let mut text = Vec::from_iter(lines.next().into_iter().chain(lines.next_back())).join(" ");
    text.truncate(text.floor_char_boundary(SHOWN_BYTES_MAX));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_is_kept_until_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(dir.path().to_owned()), ..PathChoices::default() };
        let paths = Paths::resolve(choices.clone(), false).unwrap();
        let fail = || {
            remember(choices.clone(), || anyhow::bail!("it failed:\n  a flag\n  the cause\n")).unwrap_err()
        };
        fail();
        assert!(!paths.logs_dir().exists());
        fs::create_dir(paths.logs_dir()).unwrap();
        fail();
        assert_eq!(read(&paths).unwrap(), "it failed: the cause");
        remember(choices.clone(), || Ok(())).unwrap();
        assert_eq!(read(&paths), None);

        let lock = fs::File::open(dir.path()).unwrap();
        let fail_with_lock = || {
            lock.lock()?;
            anyhow::bail!("a component failed")
        };
        remember(choices.clone(), fail_with_lock).unwrap_err();
        // This start finds the directory in use.
        fail();
        assert_eq!(read(&paths).unwrap(), "a component failed");
    }
}
