//! Loads values for a command. Some values are stored already, and others were just written by the preceding commands.

use crate::batch::{Location, Row, Version};
use crate::mvcc::range::Values;
use bytes::Bytes;

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// Compaction dropped the row while a reader still held a view that refers to it.
    #[error("row {0} is gone")]
    Gone(Location),
    #[error("the database could not be read: {0}")]
    Io(String),
    #[error("the database could not be read: {0}")]
    Damaged(String),
}

/// Loads values from `rows`, which are not stored yet, or else from `stored`. The locations of `rows` are consecutive and above
/// those of all stored rows.
pub struct Recent<'a, V> {
    pub rows: &'a [Row],
    pub stored: &'a mut V,
}

impl<V: Values> Values for Recent<'_, V> {
    type Error = V::Error;

    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, V::Error> {
        let Recent { rows, stored } = self;
        let first = rows.first().map_or(Location::MAX, |row| row.version.location);
        let recent = |location: Location| rows[(location - first) as usize].value.clone();
        load_before(first, versions, recent, |versions| stored.load(versions))
    }
}

/// Returns the values of `versions`, in order. The values below location `first` are loaded with one call of `load`. For each
/// of the other values, `recent` is called.
pub fn load_before<E>(
    first: Location,
    versions: &[Version],
    recent: impl Fn(Location) -> Bytes,
    load: impl FnOnce(&[Version]) -> Result<Vec<Bytes>, E>,
) -> Result<Vec<Bytes>, E> {
    let is_stored = |version: &Version| version.location < first;
    if versions.iter().all(is_stored) {
        return load(versions);
    }
    let stored: Vec<Version> = versions.iter().copied().filter(is_stored).collect();
    let mut loaded = load(&stored)?.into_iter();
    let value = |version: &Version| match is_stored(version) {
        true => loaded.next().expect("one value for one version"),
        false => recent(version.location),
    };
    Ok(versions.iter().map(value).collect())
}
