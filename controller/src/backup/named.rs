//! The files that a configuration refers to by name ("named files"), such as an `encryption-provider-config`, and
//! their copies in a backup.
//!
//! Invariant: a backup, `k0s status`, a drill (test restore) and a restore all use the same search, so they agree on which files
//! are needed. The first two read this machine, and the last two read only the archive. `references` implements the search,
//! `saved` defines the format in the archive, and `placement` puts the files back.

mod placement;
mod references;
mod saved;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use worker::host::paths::Paths;

use self::references::Reference;
use super::CHANGING;
use super::origin::Origin;
pub(crate) use placement::{Outcome, give_to_components};
pub(super) use saved::{IN_ARCHIVE, IN_FILES};

/// Limits on the size and the number of the files, because they are held in memory. A file beyond either limit is reported as
/// missing from the backup.
const FILE_BYTES_MAX: u64 = 8 << 20;
const FILES_MAX: usize = 200;

/// The process that reads a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NeededBy {
    /// k0s itself, or a program that runs as the same user.
    K0s,
    /// kube-apiserver or kube-controller-manager, which run as the same system user.
    ApiServer,
    Scheduler,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Content {
    bytes: Vec<u8>,
    /// True if every user of the backed-up machine could read the file.
    is_public: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum FileState {
    Read(Content),
    /// The file is saved as part of one of the archive's directories. It was not read, because it is large or is a directory.
    InDirectory,
    /// The backup lacks the file. The string is the reason.
    Lacking(String),
}

#[derive(Debug)]
struct NamedFile {
    reference: Reference,
    state: FileState,
}

#[derive(Debug)]
pub struct NamedFiles {
    /// The data directory of the controller that this configuration belongs to.
    data_dir: PathBuf,
    files: Vec<NamedFile>,
}

/// Something that the configuration needs and the backup does not have.
#[derive(Debug, PartialEq, Eq)]
pub struct Lack {
    pub needed_by: NeededBy,
    text: String,
}

impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the backup lacks {}", self.text)
    }
}

impl NamedFiles {
    /// Reads the files of the controller that runs on this machine. Blocks.
    pub fn on_machine(configuration: &str, paths: &Paths) -> NamedFiles {
        let flags = Origin::read(&paths.run_dir).unwrap_or_default().flags;
        NamedFiles::search(
            configuration.as_bytes(),
            &flags,
            &paths.data_dir,
            |path| match in_saved_directory(path, &paths.data_dir) {
                Some(relative) => read_in_directory(&paths.data_dir.join(relative)),
                None => read(&paths.data_dir.join(path))
                    .map_or_else(|error| FileState::Lacking(error.to_string()), FileState::Read),
            },
        )
    }

    /// Finds the files that the configuration and the flags refer to. It also finds the files that those files refer to in turn, such
    /// as the certificates in the kubeconfig of a webhook.
    fn search(
        configuration: &[u8],
        flags: &[String],
        data_dir: &Path,
        state_of: impl Fn(&Path) -> FileState,
    ) -> NamedFiles {
        let mut waiting = VecDeque::from(references::in_configuration(configuration, flags));
        let mut files: Vec<NamedFile> = Vec::new();
        while let Some(reference) = waiting.pop_front() {
            if files.iter().any(|file| file.reference.path == reference.path) {
                continue;
            }
            let state = match files.len() < FILES_MAX {
                true => state_of(&reference.path),
                false => FileState::Lacking(format!(
                    "a backup holds at most {FILES_MAX} files that the configuration names"
                )),
            };
            if let FileState::Read(content) = &state {
                waiting.extend(references::in_file(&reference, &content.bytes));
            }
            files.push(NamedFile { reference, state });
        }
        NamedFiles { data_dir: data_dir.to_owned(), files }
    }

    /// The absolute path of each file, with the process that reads it.
    pub fn paths(&self) -> impl Iterator<Item = (PathBuf, NeededBy)> {
        self.files.iter().map(|file| (self.data_dir.join(&file.reference.path), file.reference.needed_by))
    }

    pub fn lacks(&self) -> Vec<Lack> {
        self.files.iter().flat_map(NamedFile::lacks).collect()
    }

    /// Returns the operator's own EncryptionConfiguration without its KMS providers. It is for an API server that must not connect to
    /// the machine's KMS plugins. `None` if the cluster has no such configuration, or if the backup lacks it.
    pub fn encryption_without_kms(&self) -> Option<String> {
        // If the argument is given twice, kube-apiserver uses the last one.
        match &self.files.iter().rfind(|file| file.reference.has_keys_of_secrets)?.state {
            FileState::Read(content) => references::without_kms(&content.bytes),
            FileState::InDirectory | FileState::Lacking(_) => None,
        }
    }
}

impl NamedFile {
    fn lacks(&self) -> Vec<Lack> {
        let Reference { named_by, needed_by, .. } = &self.reference;
        let path = self.reference.path.display();
        let texts = match &self.state {
            FileState::Lacking(reason) => vec![format!("{path}, which {named_by} names: {reason}")],
            FileState::Read(content) if self.reference.has_keys_of_secrets => {
                let lacking = |name| {
                    format!(
                        "the keys of the KMS provider {name:?} (configured in {path}), because these keys never leave the KMS"
                    )
                };
                references::kms_providers(&content.bytes).into_iter().map(lacking).collect()
            }
            FileState::Read(_) | FileState::InDirectory => Vec::new(),
        };
        texts.into_iter().map(|text| Lack { needed_by: *needed_by, text }).collect()
    }
}

/// Returns the path relative to the data directory, if it is in one of the directories that every archive contains.
fn in_saved_directory<'a>(path: &'a Path, data_dir: &Path) -> Option<&'a Path> {
    let relative = path.strip_prefix(data_dir).unwrap_or(path);
    CHANGING.iter().any(|name| relative.starts_with(name)).then_some(relative)
}

fn read_in_directory(path: &Path) -> FileState {
    match read(path) {
        Ok(content) => FileState::Read(content),
        Err(_) if path.exists() => FileState::InDirectory,
        Err(error) => FileState::Lacking(error.to_string()),
    }
}

fn read(path: &Path) -> io::Result<Content> {
    let found = fs::metadata(path)?;
    if !found.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    // Open without blocking. The file may have been replaced by a pipe since it was checked, and a pipe would block the backup.
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    if file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("it is larger than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    let is_open = |directory: &Path| directory.metadata().is_ok_and(|found| found.mode() & 0o001 != 0);
    let is_public = found.mode() & 0o004 != 0 && fs::canonicalize(path)?.ancestors().skip(1).all(is_open);
    Ok(Content { bytes, is_public })
}
