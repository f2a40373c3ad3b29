//! The record of the last upgrade, `<data>/upgrade/record.json`.
//!
//! Both the old and the new release read and write it, so fields may be added, but no field may change its meaning.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;

const DIRECTORY: Access = Access::new(0o700);
/// The file is padded with spaces to this size, so that it can be rewritten in place when the disk is full.
const FILE_BYTES: usize = 4096;
const REASON_BYTES_MAX: usize = 1024;
/// The stored reason of a manual rollback. Other releases compare this text, so it must not be reworded.
pub const BY_HAND: &str = "`k0s upgrade --rollback` was run";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradeState {
    /// The old k0s binary is still installed, and runs the new binary as its child.
    Trial,
    Installed,
    RolledBack,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeRecord {
    pub id: String,
    pub installed: PathBuf,
    pub from: String,
    pub to: String,
    /// Time in which the new release must become healthy, at each start.
    pub seconds: u64,
    /// The number of times that the trial has started so far.
    pub starts: u32,
    pub state: UpgradeState,
    /// The reason why the upgrade was rolled back.
    pub reason: String,
}

pub(crate) fn file(paths: &Paths) -> PathBuf {
    paths.upgrade_dir().join("record.json")
}

pub(crate) fn make_directory(paths: &Paths) -> Result<(), FileError> {
    files::ensure_directory(&paths.upgrade_dir(), DIRECTORY)
}

impl UpgradeRecord {
    /// Reads the record. Also returns `None` if the file is damaged or belongs to another user, so that the installed binary runs.
    pub fn read(paths: &Paths) -> Result<Option<UpgradeRecord>, FileError> {
        let file = file(paths);
        match fs::read(&file) {
            Ok(text) => {
                let is_trusted = fs::metadata(&file).is_ok_and(|found| files::is_trusted(&found));
                Ok(serde_json::from_slice(&text).ok().filter(|_| is_trusted))
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Ok(None)
            }
            Err(error) => Err(FileError::on("read", &file)(error)),
        }
    }

    pub(crate) fn is_on_trial(paths: &Paths) -> bool {
        matches!(UpgradeRecord::read(paths), Ok(Some(UpgradeRecord { state: UpgradeState::Trial, .. })))
    }

    pub(crate) fn write(&self, paths: &Paths) -> Result<(), FileError> {
        let mut record = self.clone();
        record.reason.truncate(record.reason.floor_char_boundary(REASON_BYTES_MAX));
        let file = file(paths);
        let mut text =
            serde_json::to_vec(&record).map_err(|error| FileError::on("write", &file)(error.into()))?;
        text.resize(text.len().max(FILE_BYTES), b' ');
        make_directory(paths)?;
        fault::step(format_args!("record the state {:?} after {} starts", self.state, self.starts.min(1)))
            .map_err(FileError::on("write", &file))?;
        match files::replace(&file, &text, Access::new(0o600)) {
            Err(full) if full.source.kind() == io::ErrorKind::StorageFull => {
                let opened = File::options().write(true).open(&file);
                opened
                    .and_then(|mut opened| opened.write_all(&text).and_then(|()| opened.sync_all()))
                    .map_err(|_| full)
            }
            written => written,
        }
    }
}
use crate::os::fault;
