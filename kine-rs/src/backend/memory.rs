//! Rows in memory, for tests and for trying things out. Nothing is durable.

use super::Opened;
use super::interface::{
    Appended, CommitError, Event, Log, NotNow, ReadError, RowReader, Rows, ScanFrom, Size,
};
use crate::batch::{Batch, Location, Row, RowRef, Version};
use crate::mvcc::State;
use crate::mvcc::image::ImageId;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};

type Table = Arc<RwLock<BTreeMap<Location, Row>>>;

struct Memory {
    rows: Table,
}

pub fn open() -> Opened {
    let rows = Table::default();
    let (mut state, identity) = (State::default(), super::new_identity());
    state.term = identity.term.get();
    Opened {
        storage: Box::new(Memory { rows: rows.clone() }),
        reader: Arc::new(Memory { rows }),
        state,
        identity,
        images: None,
        reads: None,
        deadlines: None,
        group: None,
        metrics: None,
    }
}

fn load(rows: &Table, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
    let rows = rows.read().expect("no writer of the rows panics");
    let value = |version: &Version| match rows.get(&version.location) {
        Some(row) => Ok(row.value.clone()),
        None => Err(ReadError::Gone(version.location)),
    };
    versions.iter().map(value).collect()
}

impl Log for Memory {
    fn begin(&mut self, _: &mut dyn FnMut(Event)) -> Result<(), NotNow> {
        Ok(())
    }

    fn append(&mut self, batch: &Arc<Batch>) -> Result<Appended, CommitError> {
        let mut rows = self.rows.write().expect("no writer of the rows panics");
        rows.extend(batch.rows.iter().map(|row| (row.version.location, row.clone())));
        Ok(Appended::Durable)
    }
}

impl Rows for Memory {
    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        load(&self.rows, versions)
    }

    fn remove(&mut self, locations: &[Location]) -> Result<(), CommitError> {
        let mut rows = self.rows.write().expect("no writer of the rows panics");
        locations.iter().for_each(|location| drop(rows.remove(location)));
        Ok(())
    }

    fn name_image(&mut self, _: ImageId) -> Result<(), CommitError> {
        Ok(())
    }

    fn probe_space(&mut self) -> Result<(), CommitError> {
        Ok(())
    }

    fn release_space(&mut self) -> Result<bool, CommitError> {
        Ok(false)
    }

    fn defragment(&mut self) -> Result<(), CommitError> {
        Ok(())
    }

    fn size(&self) -> Size {
        let rows = self.rows.read().expect("no writer of the rows panics");
        let bytes =
            rows.values().map(|row| (row.key.len() + row.value.len() + size_of::<Row>()) as u64).sum();
        Size { allocated: bytes, in_use: bytes }
    }
}

impl RowReader for Memory {
    fn visit(&self, versions: &[Version], each: &mut dyn FnMut(usize, &[u8])) -> Result<(), ReadError> {
        for (at, value) in load(&self.rows, versions)?.iter().enumerate() {
            if !value.is_empty() {
                each(at, value);
            }
        }
        Ok(())
    }

    fn visit_rows(
        &self,
        from: ScanFrom,
        rows_max: usize,
        bytes_max: usize,
        each: &mut dyn FnMut(RowRef<'_>),
    ) -> Result<(), ReadError> {
        let rows = self.rows.read().expect("no writer of the rows panics");
        let (location, revision) = match from {
            ScanFrom::Location(location) => (location, 0),
            ScanFrom::Revision(revision) => (0, revision),
        };
        let mut bytes = 0;
        let found =
            rows.range(location..).map(|(_, row)| row).filter(|row| row.version.mod_revision >= revision);
        for row in found.take(rows_max) {
            if bytes >= bytes_max {
                break;
            }
            bytes += row.value.len();
            each(row.into());
        }
        Ok(())
    }
}
