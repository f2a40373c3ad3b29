//! The events of a revision that is too large for memory, for one watcher. The events are built from the stored rows piece by
//! piece, while the client receives them.

use super::budget::WatchBudget;
use super::create::Create;
use super::event::{Events, Item, change, encode};
use super::history::{BLOCK_ROWS, Extent};
use crate::backend::interface::{KeyChange, ReadError, RowReader, ScanFrom};
use crate::backend::pin::Pin;
use crate::mvcc::{Location, ReadView, Version};
use crate::threshold::Threshold;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;

/// Bytes of events that are made at a time.
const PIECE_BYTES: Threshold = Threshold::new(256 << 10, 2 << 10);

/// A revision, and what is needed to read it.
pub(super) struct Source {
    pub extent: Extent,
    pub view: ReadView,
    pub pin: Pin,
    pub reader: Arc<dyn RowReader>,
    pub memory: WatchBudget,
}

/// A cursor over one watcher's events in a large revision. A clone reads the same events again.
#[derive(Clone)]
pub struct Long {
    source: Arc<Source>,
    create: Create,
    pub watch_id: i64,
    /// The revision for the response header.
    pub revision: i64,
    /// The location of the next row to read, and the number of remaining rows.
    rest: (Location, usize),
    /// Watched changes, without their values.
    changes: VecDeque<KeyChange>,
}

impl Long {
    pub(super) fn new(source: Arc<Source>, create: Create, watch_id: i64, revision: i64) -> Long {
        let rest = (source.extent.location, source.extent.rows);
        Long { source, create, watch_id, revision, rest, changes: VecDeque::new() }
    }

    pub fn wants_fragments(&self) -> bool {
        self.create.fragment
    }

    pub fn item(&self, events: Vec<Bytes>) -> Item {
        let (watch_id, revision, fragment) = (self.watch_id, self.revision, self.create.fragment);
        Item::Events { watch_id, revision, fragment, events: Events::Many(events.into()) }
    }

    /// The next events; `None` after the last.
    pub async fn next(&mut self) -> Result<Option<Vec<Bytes>>, ReadError> {
        if self.rest.1 == 0 && self.changes.is_empty() {
            return Ok(None);
        }
        let mut moved = Long { changes: std::mem::take(&mut self.changes), ..self.clone() };
        let read = tokio::task::spawn_blocking(move || (moved.read(), moved)).await;
        let events;
        (events, *self) = read.map_err(|error| ReadError::Io(error.to_string()))?;
        events.map(Some)
    }

    /// All events at once, for a caller inside this process.
    pub async fn whole(mut self) -> Result<Item, ReadError> {
        let mut all = Vec::new();
        while let Some(events) = self.next().await? {
            all.extend(events);
        }
        Ok(self.item(all))
    }

    fn read(&mut self) -> Result<Vec<Bytes>, ReadError> {
        // Ignore a lost pin. It matters only if rows were removed, and reading those rows fails anyway.
        self.source.pin.touch().ok();
        if self.changes.is_empty() {
            self.scan()?;
        }
        let (mut piece, mut bytes) = (Vec::new(), 0);
        while let Some(change) = self.changes.pop_front_if(|_| !PIECE_BYTES.is_reached(bytes)) {
            bytes += self.create.event_bytes(&change);
            piece.push(change);
        }
        let versions = piece.iter().flat_map(|change| [change.version].into_iter().chain(change.old));
        let versions: Vec<Version> = versions.filter(|version| version.value_len > 0).collect();
        let mut values = self.source.reader.load(&versions)?.into_iter();
        let mut value =
            |version: Version| (version.value_len > 0).then(|| values.next()).flatten().unwrap_or_default();
        let event = |change: KeyChange| {
            let change = KeyChange { value: value(change.version), ..change };
            encode(
                &change,
                change.old.map(|old| old.key_value(change.key.clone(), value(old))),
                &self.source.memory,
            )
        };
        Ok(piece.into_iter().map(event).collect())
    }

    fn scan(&mut self) -> Result<(), ReadError> {
        let (Source { extent, view, reader, .. }, (location, count)) = (&*self.source, self.rest);
        let rows = reader.scan_heads(ScanFrom::Location(location), count.min(BLOCK_ROWS.get()))?;
        let last = rows
            .last()
            .filter(|last| last.version.mod_revision == extent.revision)
            .ok_or(ReadError::Gone(location))?;
        self.rest = (last.version.location + 1, count - rows.len());
        let create = &self.create;
        let watched =
            rows.into_iter().filter(|row| create.watched.contains(&row.key) && create.wants(&row.version));
        let changes = watched.map(|row| change(view, row));
        self.changes = changes
            .map(|change| KeyChange { old: change.old.filter(|_| create.prev_kv), ..change })
            .collect();
        Ok(())
    }
}
