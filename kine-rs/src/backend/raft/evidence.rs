//! Keeps a copy of a member's rows for diagnosis when they differ from the rows of the majority. Only the latest copy is kept.

use crate::backend::{beside, rows_directory};
use std::path::{Path, PathBuf};
use std::{fs, io};

pub fn evidence_directory(database: &Path) -> PathBuf {
    beside(&rows_directory(database), ".differing")
}

/// Hard-links the row files, which are closed and about to be replaced, into the evidence directory. A failure is only
/// logged, so that the repair continues.
pub fn keep(database: &Path) {
    let kept = evidence_directory(database);
    let link = || -> io::Result<()> {
        if kept.exists() {
            fs::remove_dir_all(&kept)?;
        }
        let rows = rows_directory(database);
        fs::create_dir(&kept)?;
        fs::set_permissions(&kept, rows.metadata()?.permissions())?;
        fs::read_dir(rows)?.try_for_each(|file| {
            file.and_then(|file| fs::hard_link(file.path(), kept.join(file.file_name())))
        })
    };
    match link() {
        Ok(()) => tracing::warn!(
            kept = %kept.display(),
            "the data of this member differed from the majority's, and is being replaced. Check this machine's memory and disk"
        ),
        Err(error) => {
            tracing::warn!(dir = %kept.display(), %error, "cannot keep a copy of the data that differed from the majority's")
        }
    }
}
