//! A file from which commands learn that this machine is a witness, and which controllers it has. Commands can read the file even
//! while k0s is stopped.
//!
//! The file has one line for each controller, for use in messages. A witness keeps the file current. k0s removes the file when it
//! starts as an ordinary controller.

use std::fs;
use std::io;
use std::path::PathBuf;

use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;

use crate::datastore::members::Member;

fn file(paths: &Paths) -> PathBuf {
    paths.database_dir().join("witness")
}

/// The controllers, each in the form `c1 (10.0.0.1)`. `None` on a machine that is not a witness.
pub fn read(paths: &Paths) -> Option<Vec<String>> {
    Some(fs::read_to_string(file(paths)).ok()?.lines().map(str::to_owned).collect())
}

pub(super) fn write(paths: &Paths, controllers: &[Member]) -> Result<(), FileError> {
    let line = |member: &Member| {
        let (address, _) = member.peer_urls.first()?.strip_prefix("https://")?.rsplit_once(':')?;
        (!member.is_learner).then(|| format!("{} ({address})\n", member.name))
    };
    let lines: String = controllers.iter().filter_map(line).collect();
    files::ensure(&file(paths), lines.as_bytes(), Access::new(0o600))
}

pub(super) fn remove(paths: &Paths) -> Result<(), FileError> {
    match fs::remove_file(file(paths)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(FileError::on("remove", &file(paths))),
    }
}
