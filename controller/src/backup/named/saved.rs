//! How an archive stores the files that the configuration refers to. One directory has `index.json`, and a copy of each file
//! that is not elsewhere in the archive.
//!
//! `index.json` only says where a copy comes from. The archive's configuration decides which files are needed, so an entry that
//! the configuration does not name is never used. `docs/internals/formats/backup-target.md` has the format.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{Content, FileState, NamedFile, NamedFiles, in_saved_directory, read, read_in_directory};
use crate::backup::origin::Origin;

/// The directory's name in a full archive. The next constant is its name in an archive without the datastore. The names differ,
/// because `+k0s.101` unpacks both archives into one place and refuses a name that occurs twice.
pub const IN_ARCHIVE: &str = "named-files";
pub const IN_FILES: &str = "newer-named-files";
const INDEX: &str = "index.json";

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Index {
    data_dir: String,
    files: Vec<Entry>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Entry {
    path: String,
    /// The name of the copy in the directory; empty if there is none.
    copy: String,
    is_public: bool,
    /// The reason why there is no copy.
    problem: String,
}

impl NamedFiles {
    /// Returns the name and content of each file for the archive's directory. The list is empty if the
    /// configuration names no file.
    pub(in crate::backup) fn to_directory(&self) -> Vec<(String, Vec<u8>)> {
        let mut directory = Vec::new();
        let mut entries = Vec::new();
        for NamedFile { reference, state } in &self.files {
            if in_saved_directory(&reference.path, &self.data_dir).is_some() {
                continue;
            }
            let mut entry = Entry { path: reference.path.to_string_lossy().into_owned(), ..Entry::default() };
            match state {
                FileState::Read(content) => {
                    entry.copy = entries.len().to_string();
                    entry.is_public = content.is_public;
                    directory.push((entry.copy.clone(), content.bytes.clone()));
                }
                FileState::Lacking(reason) => entry.problem.clone_from(reason),
                FileState::InDirectory => {}
            }
            entries.push(entry);
        }
        if !self.files.is_empty() {
            let index = Index { data_dir: self.data_dir.to_string_lossy().into_owned(), files: entries };
            directory
                .push((INDEX.to_owned(), serde_json::to_vec_pretty(&index).expect("it has plain fields")));
        }
        directory
    }

    /// Finds the files that the configuration refers to in an unpacked archive, and reads nothing outside of the archive. If the
    /// archive has no `index.json`, `data_dir` is assumed to be its original data directory. Blocks.
    pub(in crate::backup) fn in_archive(
        unpacked: &Path,
        configuration: &[u8],
        data_dir: &Path,
    ) -> NamedFiles {
        let flags = Origin::read(unpacked).unwrap_or_default().flags;
        let mut directories = [IN_FILES, IN_ARCHIVE].map(|name| unpacked.join(name)).into_iter();
        let directory = directories.find(|directory| directory.exists()).unwrap_or_default();
        let index = Index::read(&directory);
        let data_dir = index.as_ref().map_or(data_dir.to_owned(), |index| PathBuf::from(&index.data_dir));
        NamedFiles::search(configuration, &flags, &data_dir, |path| {
            if let Some(relative) = in_saved_directory(path, &data_dir) {
                return match read_in_directory(&unpacked.join(relative)) {
                    FileState::Read(content) => FileState::Read(Content { is_public: false, ..content }),
                    state => state,
                };
            }
            let mut entries = index.iter().flat_map(|index| &index.files);
            match entries.find(|entry| Path::new(&entry.path) == path) {
                Some(entry) => entry.state(&directory),
                None => FileState::Lacking("the release that took the backup did not save it".to_owned()),
            }
        })
    }
}

impl Index {
    fn read(directory: &Path) -> Option<Index> {
        directory.is_dir().then_some(())?;
        serde_json::from_slice(&fs::read(directory.join(INDEX)).ok()?).ok()
    }
}

impl Entry {
    fn state(&self, directory: &Path) -> FileState {
        // Copies are named by numbers. Any other name could point outside of the archive.
        if self.copy.parse::<usize>().is_err() {
            return FileState::Lacking(self.problem.replace(char::is_control, "?"));
        }
        match read(&directory.join(&self.copy)) {
            Ok(content) => FileState::Read(Content { is_public: self.is_public, ..content }),
            Err(error) => FileState::Lacking(format!("its copy in the archive cannot be read: {error}")),
        }
    }
}
