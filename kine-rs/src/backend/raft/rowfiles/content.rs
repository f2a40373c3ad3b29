//! Finds out what a directory of row files contains, without changing it.

use super::{import, receive, recover};
use crate::mvcc::State;
use std::path::Path;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// No directory, or a new store that nothing was put into.
    Nothing,
    /// The copy of a database, made by a conversion that has not finished.
    Imported,
    /// Restored data to which no log entry has been applied yet.
    Restored,
    /// Data of a member that has run. Files that cannot be read also count as used.
    Used,
}

pub fn content(dir: &Path) -> Content {
    if receive::has_earlier(dir) {
        return Content::Used;
    }
    let is_empty = || std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
    if !dir.exists() || is_empty() {
        return Content::Nothing;
    }
    let Some((commit, records)) = recover::end(dir) else {
        return if recover::is_only_begun(dir) { Content::Nothing } else { Content::Used };
    };
    let new = State::default();
    let is_new = || {
        let of_new = new.records();
        commit.next_location == new.next_location && records.iter().all(|record| of_new.contains(record))
    };
    match commit.applied.index {
        0 if import::is_marked(dir) => Content::Imported,
        0 if is_new() => Content::Nothing,
        0 => Content::Restored,
        _ => Content::Used,
    }
}
