//! Restores the files that an archive's configuration refers to. At the next start, each file is given to the system user of the
//! component that reads it.
//!
//! Invariant: an archive is untrusted, so a file is created only at a path that does not exist yet, and only below `/etc/k0s` or
//! the data directory. In every other case the file goes to `<data>/db/restored-files`, and the operator decides what to do.

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::lchown;
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use worker::host::causes::with_causes;
use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;

use super::{Content, FileState, Lack, NamedFile, NamedFiles, NeededBy, read};
use crate::backup::directories::{PRIVATE, make_database_dir};
use crate::os::accounts::{Account, Accounts};

const CONFIG_DIR: &str = "/etc/k0s";
/// The directory in `<data>/db` for copies that were not put in place. Only a reset deletes it.
const KEPT: &str = "restored-files";
/// The name of the file in [`KEPT`] that lists the [`Private`] files.
const OWNERS: &str = "owners.json";
const SECRET_MODE: u32 = 0o600;
const PUBLIC_MODE: u32 = 0o644;

/// The outcome of a restore for a file that was missing or different on this machine.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Created(PathBuf),
    /// The machine has a different file at this path, and that file stays.
    Differs {
        path: PathBuf,
        copy: PathBuf,
    },
    /// The file was not created at its path, for the reason that this variant holds.
    Kept {
        path: PathBuf,
        copy: PathBuf,
        mode: u32,
        reason: String,
    },
    Lacking(Lack),
}

/// A restored file that only its owner can read. Its owner is set later, because the system users may not exist before
/// `k0s install`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Private {
    path: PathBuf,
    needed_by: NeededBy,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Created(path) => write!(f, "restored {}, which the configuration names", quoted(path)),
            Outcome::Differs { path, copy } => write!(
                f,
                "{} differs from the file in the backup, and was not replaced: compare it with {} before you start k0s",
                quoted(path),
                quoted(copy)
            ),
            Outcome::Kept { path, copy, mode, reason } => write!(
                f,
                "the configuration names {path}, which was not restored: {reason}. To put it in place, run `install -D -m {mode:o} {} {path}`",
                quoted(copy),
                path = quoted(path)
            ),
            Outcome::Lacking(lack) => {
                write!(
                    f,
                    "{lack}. Before you start k0s, make sure that the missing file or keys are available on this machine"
                )
            }
        }
    }
}

/// Quotes a path for a shell, and replaces control characters, because the path comes from the untrusted archive.
fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy().replace(char::is_control, "?");
    shlex::try_quote(&text).expect("it has no control characters").into_owned()
}

impl NamedFiles {
    /// Returns the saved files that the operator must put in place. A restore does not do that, even into the same data directory.
    pub fn left_to_operator(&self) -> Vec<PathBuf> {
        let saved = self.files.iter().filter(|file| matches!(file.state, FileState::Read(_)));
        let paths = saved.map(|file| self.data_dir.join(&file.reference.path));
        paths.filter(|path| base_of(path, [Path::new(CONFIG_DIR), &self.data_dir]).is_none()).collect()
    }

    /// Puts the files back. Call it after the archive's directories are in place. It is safe to repeat.
    pub(in crate::backup) fn put_back(&self, paths: &Paths) -> Result<Vec<Outcome>, FileError> {
        self.put_below(Path::new(CONFIG_DIR), paths)
    }

    pub(super) fn put_below(&self, config_dir: &Path, paths: &Paths) -> Result<Vec<Outcome>, FileError> {
        let mut outcomes = Vec::from_iter(self.lacks().into_iter().map(Outcome::Lacking));
        for NamedFile { reference, state } in &self.files {
            let FileState::Read(content) = state else { continue };
            let path = paths.data_dir.join(&reference.path);
            if path.symlink_metadata().is_ok() {
                if !read(&path).is_ok_and(|own| own.bytes == content.bytes) {
                    outcomes.push(Outcome::Differs { copy: keep(&path, content, paths)?, path });
                }
                continue;
            }
            if !content.is_public && reference.needed_by != NeededBy::K0s {
                note_owner(Private { path: path.clone(), needed_by: reference.needed_by }, paths)?;
            }
            let mode = if content.is_public { PUBLIC_MODE } else { SECRET_MODE };
            outcomes.push(match create(&path, &content.bytes, mode, [config_dir, &paths.data_dir]) {
                Ok(()) => Outcome::Created(path),
                Err(reason) => Outcome::Kept { copy: keep(&path, content, paths)?, path, mode, reason },
            });
        }
        Ok(outcomes)
    }
}

/// Returns the directory in `bases` that contains `path`. It compares only the names, and does not read the file system.
fn base_of<'a>(path: &Path, bases: [&'a Path; 2]) -> Option<&'a Path> {
    let is_below = |rest: &Path| rest.components().all(|part| matches!(part, Component::Normal(_)));
    bases.into_iter().find(|base| path != *base && path.strip_prefix(base).is_ok_and(is_below))
}

/// Creates the file. On failure, returns the reason why it was not created.
fn create(path: &Path, bytes: &[u8], mode: u32, bases: [&Path; 2]) -> Result<(), String> {
    let base = base_of(path, bases).ok_or_else(|| {
        format!("a restore creates files only in {} and in the data directory", bases[0].display())
    })?;
    // Follow no symlinks, because a pod can create them in the data directory.
    if let Some(link) = path.ancestors().take_while(|part| *part != base).find(|part| part.is_symlink()) {
        return Err(format!("{} is a link, and a restore does not follow links", quoted(link)));
    }
    let directory = atomic_file::directory_of(path);
    fs::create_dir_all(directory)
        .map_err(FileError::on("create directory", directory))
        .and_then(|()| files::replace(path, bytes, Access::new(mode)))
        .map_err(|error| with_causes(&error))
}

/// Saves a copy of the file in [`KEPT`]. The copy's name includes a digest of its content, so that it replaces no other file.
fn keep(path: &Path, content: &Content, paths: &Paths) -> Result<PathBuf, FileError> {
    let digest = hex::encode(&Sha256::digest(&content.bytes)[..8]);
    let name = path.file_name().unwrap_or_default().display();
    let copy = make_directory(paths)?.join(format!("{digest}-{name}"));
    files::replace(&copy, &content.bytes, Access::new(SECRET_MODE))?;
    Ok(copy)
}

fn make_directory(paths: &Paths) -> Result<PathBuf, FileError> {
    make_database_dir(paths)?;
    let directory = paths.database_dir().join(KEPT);
    files::ensure_directory(&directory, PRIVATE)?;
    Ok(directory)
}

fn note_owner(file: Private, paths: &Paths) -> Result<(), FileError> {
    let list = make_directory(paths)?.join(OWNERS);
    let mut noted = read_owners(&list)?;
    noted.retain(|other| other.path != file.path);
    noted.push(file);
    write_owners(&list, &noted)
}

fn read_owners(list: &Path) -> Result<Vec<Private>, FileError> {
    match fs::read(list) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        text => text.and_then(|text| Ok(serde_json::from_slice(&text)?)).map_err(FileError::on("read", list)),
    }
}

fn write_owners(list: &Path, noted: &[Private]) -> Result<(), FileError> {
    let text = serde_json::to_vec(noted).map_err(|error| FileError::on("write", list)(error.into()))?;
    files::replace(list, &text, Access::new(SECRET_MODE))
}

/// Changes the owner of each restored private file to the system user of its component. This happens once for each file, as soon
/// as the file and the user exist. Blocks.
pub fn give_to_components(paths: &Paths, accounts: &Accounts) {
    let uid_of = |needed_by| {
        let account =
            if needed_by == NeededBy::Scheduler { Account::KubeScheduler } else { Account::KubeApiserver };
        accounts.user(account).map(|user| user.uid)
    };
    if let Err(error) = give(paths, uid_of) {
        tracing::warn!("a component may be unable to read a restored file: {}", with_causes(&error));
    }
}

pub(super) fn give(paths: &Paths, uid_of: impl Fn(NeededBy) -> Option<u32>) -> Result<(), FileError> {
    let list = paths.database_dir().join(KEPT).join(OWNERS);
    let noted = read_owners(&list)?;
    let count = noted.len();
    let mut waiting = Vec::new();
    for file in noted {
        let is_file = file.path.symlink_metadata().is_ok_and(|found| found.is_file());
        match uid_of(file.needed_by).filter(|_| is_file) {
            Some(uid) => lchown(&file.path, Some(uid), None)
                .map_err(FileError::on("change the owner of", &file.path))?,
            None => waiting.push(file),
        }
    }
    if waiting.len() < count { write_owners(&list, &waiting) } else { Ok(()) }
}
