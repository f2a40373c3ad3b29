//! Holds back restored manifest files, which may be older than the restored objects. Applying them could undo later changes.

use std::path::{Path, PathBuf};

use super::applier::summary;
use crate::backup::UNCONFIRMED;
use crate::kubernetes::reconcile::Failure;

/// The marker file that a restore has left in a directory.
pub struct Unconfirmed(PathBuf);

impl Unconfirmed {
    pub fn in_directory(directory: &Path) -> Option<Unconfirmed> {
        Some(directory.join(UNCONFIRMED)).filter(|mark| mark.exists()).map(Unconfirmed)
    }

    /// Removes the marker if applying the files would change nothing. Otherwise returns a failure that lists the `differences`.
    pub fn confirm(self, differences: &[String]) -> Result<(), Failure> {
        let mark = self.0.display();
        summary(differences).map_err(|changes| {
            format!(
                "the restored files are not applied, because they would {changes}: bring the files up to date, \
                 or remove {mark} to apply them as they are"
            )
        })?;
        Ok(std::fs::remove_file(&self.0).map_err(|error| format!("cannot remove {mark}: {error}"))?)
    }
}
