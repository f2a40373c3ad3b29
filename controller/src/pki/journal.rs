//! This controller's journal of a rotation of keys, `pki/rotation.json`, and the key files that are written from it.
//!
//! | stage | `ca.crt`, `sa.pub` | `ca.key`, `sa.key` |
//! |---|---|---|
//! | trust | old, new | old |
//! | issue | new, old | new |
//! | drop | new | new |
//!
//! Invariant: the journal is written first, and every start writes the key files from the journal again. So a certificate and its
//! key change together, although they are two files.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use worker::host::files::{self, Access, FileError};

use super::succession::{Key, Successor, certificates};
use super::{CERTIFICATE_MODE, SECRET_MODE, read};
use crate::os::fault;

pub const FILE: &str = "rotation.json";
/// The file with the CAs that rotations have removed. A controller needs them to recognise an old join token of its own cluster.
pub const FORMER: &str = "ca.former";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    Trust,
    Issue,
    Drop,
}

/// Identifies a rotation. The id has a random part, because rotation numbers can repeat after a restore of the datastore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Id {
    pub number: u32,
    pub random: u32,
}

#[derive(Serialize, Deserialize)]
pub struct Journal {
    pub id: Id,
    pub stage: Stage,
    pub changes: BTreeMap<Key, Change>,
}

#[derive(Serialize, Deserialize)]
pub struct Change {
    /// The content of this controller's certificate or public key file before the rotation.
    pub old: String,
    pub new: Successor,
}

impl Journal {
    pub fn begin(dir: &Path, id: Id, successors: BTreeMap<Key, Successor>) -> Result<Journal, FileError> {
        let change = |(kind, new): (Key, Successor)| {
            Ok((kind, Change { old: read(&dir.join(kind.files().0))?.unwrap_or_default(), new }))
        };
        Ok(Journal {
            id,
            stage: Stage::Trust,
            changes: successors.into_iter().map(change).collect::<Result<_, _>>()?,
        })
    }

    pub fn read(dir: &Path) -> Result<Option<Journal>, FileError> {
        let file = dir.join(FILE);
        // Leave out serde's message, because it could quote a private key.
        let damaged = |_| {
            FileError::on("read", &file)(io::Error::other(
                "it is damaged: copy it from another controller, or from a backup",
            ))
        };
        read(&file)?.map(|text| serde_json::from_str(&text).map_err(damaged)).transpose()
    }

    /// Completes an interrupted change by writing the files from the journal again.
    pub fn complete(dir: &Path) -> Result<(), FileError> {
        Journal::read(dir)?.map_or(Ok(()), |journal| journal.advance(dir, Stage::Trust))
    }

    /// Writes the files for `stage`, or for the journal's own stage if that is later. The stage `Drop` removes the journal.
    pub fn advance(mut self, dir: &Path, stage: Stage) -> Result<(), FileError> {
        self.stage = self.stage.max(stage);
        let write = |name: &str, text: &str, mode| {
            let file = dir.join(name);
            fault::step(format_args!("{:?}: write {name}", self.stage))
                .map_err(FileError::on("write", &file))?;
            files::ensure(&file, text.as_bytes(), Access::new(mode))
        };
        write(FILE, &serde_json::json!(self).to_string(), SECRET_MODE)?;
        for (kind, Change { old, new }) in &self.changes {
            let (public, private) = kind.files();
            // Skip a key that this controller lacks. A joining controller gets its files from another controller.
            if !dir.join(private).exists() {
                continue;
            }
            let trusted = match self.stage {
                Stage::Trust => format!("{}\n{}", old.trim_end(), new.public),
                Stage::Issue => format!("{}{}\n", new.public, old.trim_end()),
                Stage::Drop => new.public.clone(),
            };
            write(public, &trusted, CERTIFICATE_MODE)?;
            if self.stage > Stage::Trust {
                write(private, &new.key, SECRET_MODE)?;
            }
        }
        if self.stage < Stage::Drop {
            return Ok(());
        }
        if let Some(Change { old, .. }) = self.changes.get(&Key::Cluster) {
            write(
                FORMER,
                &format!("{old}\n{}", read(&dir.join(FORMER))?.unwrap_or_default()),
                CERTIFICATE_MODE,
            )?;
        }
        Journal::remove(dir)
    }

    /// Replaces the text of a CA's certificate in the journal, if a rotation is in flight.
    pub fn replace_certificate(dir: &Path, kind: Key, old: &str, new: &str) -> Result<(), FileError> {
        let Some(mut journal) = Journal::read(dir)? else { return Ok(()) };
        let Some(change) = journal.changes.get_mut(&kind) else { return Ok(()) };
        change.old = change.old.replace(old, new);
        change.new.public = change.new.public.replace(old, new);
        files::ensure(
            &dir.join(FILE),
            serde_json::json!(journal).to_string().as_bytes(),
            Access::new(SECRET_MODE),
        )
    }

    /// Undoes the stage `Trust`: restores the old public files, and removes the journal.
    pub fn undo(self, dir: &Path) -> Result<(), FileError> {
        for (kind, Change { old, .. }) in self.changes.iter().filter(|(_, change)| !change.old.is_empty()) {
            files::ensure(&dir.join(kind.files().0), old.as_bytes(), Access::new(CERTIFICATE_MODE))?;
        }
        Journal::remove(dir)
    }

    pub fn remove(dir: &Path) -> Result<(), FileError> {
        fault::file_step("remove", &dir.join(FILE))?;
        fs::remove_file(dir.join(FILE)).map_err(FileError::on("remove", &dir.join(FILE)))
    }

    /// The bridge certificates, which link the new CA to the old CA. They are appended to each certificate that the new CA signs.
    /// Empty outside of the stage `Issue`.
    pub fn bridge(&self, kind: Key) -> &str {
        self.changes.get(&kind).filter(|_| self.stage == Stage::Issue).map_or("", |change| &change.new.bridge)
    }
}

/// True if the first certificate of the text is, or was, a CA of this cluster.
pub fn is_own_ca(dir: &Path, text: &str) -> bool {
    let known = ["ca.crt", FORMER]
        .map(|name| certificates(&fs::read_to_string(dir.join(name)).unwrap_or_default()))
        .concat();
    certificates(text).first().is_some_and(|ca| known.contains(ca))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_follow_the_stage_also_after_a_kill_between_two_of_them() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::write(dir.join("ca.crt"), "old").unwrap();
        fs::write(dir.join("ca.key"), "old key").unwrap();
        let pair = || ["ca.crt", "ca.key"].map(|name| fs::read_to_string(dir.join(name)).unwrap());
        let stored = || Journal::read(dir).unwrap().unwrap();
        let new = Successor { public: "new\n".into(), key: "new key".into(), bridge: "bridge".into() };
        Journal::begin(dir, Id::default(), [(Key::Cluster, new)].into())
            .unwrap()
            .advance(dir, Stage::Trust)
            .unwrap();
        assert_eq!(pair(), ["old\nnew\n", "old key"]);
        assert_eq!(stored().bridge(Key::Cluster), "");

        stored().advance(dir, Stage::Issue).unwrap();
        fs::write(dir.join("ca.key"), "old key").unwrap();
        Journal::complete(dir).unwrap();
        assert_eq!(pair(), ["new\nold\n", "new key"]);
        assert_eq!(stored().bridge(Key::Cluster), "bridge");

        stored().advance(dir, Stage::Drop).unwrap();
        assert_eq!(pair(), ["new\n", "new key"]);
        assert!(Journal::read(dir).unwrap().is_none());
    }
}
