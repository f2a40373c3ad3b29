//! All row files of a store, shared by many concurrent readers.
//!
//! Invariant: the files are in the order of their rows, and each location is in at most one file. The writer appends to the
//! last file, and `rewrite` replaces earlier files. A reader keeps its file open, so the reader is not affected if the file is
//! replaced or removed.

use super::segment::Segment;
use crate::backend::files::row_format::HEADER_BYTES;
use crate::backend::interface::{ReadError, RowReader, ScanFrom, Size};
use crate::batch::{Location, RowRef, Version};
use crate::mvcc::State;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};

const POISONED: &str = "no thread panics while it holds the lock on the list of row files";

/// Called with a description of the damage.
type OnDamage = Box<dyn Fn(&str) + Send + Sync>;

#[derive(Default)]
pub struct RowFiles {
    segments: RwLock<Vec<Arc<Segment>>>,
    /// Total size of all files. `live` is the total size of the live rows.
    pub allocated: AtomicU64,
    pub live: AtomicU64,
    /// Number of times that the files were replaced by those of another store.
    replaced: AtomicU64,
    damage: OnceLock<OnDamage>,
}

impl RowFiles {
    /// Switches to the files of another store.
    pub fn replace(&self, segments: Vec<Arc<Segment>>) {
        let bytes = |segment: &Arc<Segment>| segment.read(|table| (table.end, table.usage.live));
        let (allocated, live) =
            segments.iter().map(bytes).fold((0, 0), |sum, bytes| (sum.0 + bytes.0, sum.1 + bytes.1));
        let mut current = self.write();
        *current = segments;
        self.replaced.fetch_add(1, Ordering::AcqRel);
        self.allocated.store(allocated, Ordering::Relaxed);
        self.live.store(live, Ordering::Relaxed);
    }

    /// Registers the function that is called when a read finds a damaged row.
    pub fn on_damage(&self, tell: impl Fn(&str) + Send + Sync + 'static) {
        if self.damage.set(Box::new(tell)).is_err() {
            unreachable!("a store has one log");
        }
    }

    /// Runs `read`, and reports any damage that it finds, unless the files were replaced during the read.
    fn checked<T>(&self, read: impl FnOnce() -> Result<T, ReadError>) -> Result<T, ReadError> {
        let replaced = self.replaced.load(Ordering::Acquire);
        let result = read();
        if let (Err(ReadError::Damaged(damage)), Some(tell)) = (&result, self.damage.get()) {
            // Hold the lock so that the files are not replaced now. Otherwise the damage would be blamed on the new files.
            let _files = self.read();
            if self.replaced.load(Ordering::Acquire) == replaced {
                tell(damage);
            }
        }
        result
    }

    pub fn read(&self) -> RwLockReadGuard<'_, Vec<Arc<Segment>>> {
        self.segments.read().expect(POISONED)
    }

    pub fn write(&self) -> RwLockWriteGuard<'_, Vec<Arc<Segment>>> {
        self.segments.write().expect(POISONED)
    }

    pub fn size(&self) -> Size {
        // Count one header, because even an empty store has a file.
        let in_use = self.live.load(Ordering::Relaxed) + HEADER_BYTES as u64;
        Size { allocated: self.allocated.load(Ordering::Relaxed), in_use }
    }

    /// Returns the file whose range includes `location`, and the first location of the next file.
    fn around(&self, location: Location) -> Option<(Arc<Segment>, Location)> {
        let segments = self.read();
        let next = segments.partition_point(|segment| segment.header.first <= location);
        let end = segments.get(next).map_or(Location::MAX, |next| next.header.first);
        Some((segments[next.checked_sub(1)?].clone(), end))
    }

    /// Marks rows as dead. `locations` must be in ascending order.
    pub fn remove(&self, locations: &[Location]) {
        let segments = self.read();
        let (mut rest, mut freed) = (locations, 0);
        while let Some(first) = rest.first() {
            let next = segments.partition_point(|segment| segment.header.first <= *first);
            let end = segments.get(next).map_or(Location::MAX, |next| next.header.first);
            let (here, later) = rest.split_at(rest.partition_point(|location| *location < end));
            rest = later;
            let Some(segment) = next.checked_sub(1).map(|at| &segments[at]) else { continue };
            freed += segment.write(|table| {
                let delta = |location: &Location| u32::try_from(location - segment.header.first).ok();
                here.iter().filter_map(delta).map(|delta| table.remove(delta)).sum::<u64>()
            });
        }
        self.live.fetch_sub(freed, Ordering::Relaxed);
    }

    /// Marks as dead all rows below `state.next_location` that `state` does not list. This is needed after a start, because the
    /// files do not record which rows compaction has removed.
    pub fn keep_only(&self, state: &State) {
        let mut known = Vec::with_capacity(state.versions() as usize);
        state.locations(|location| known.push(location));
        known.sort_unstable();
        let segments = self.read().clone();
        for segment in segments {
            let first = segment.header.first;
            let dead = segment.read(|table| {
                let locations = table.entries.iter().filter(|entry| !entry.is_dead());
                let locations = locations.map(|entry| first + u64::from(entry.delta));
                let of_state = locations.take_while(|location| *location < state.next_location);
                of_state.filter(|location| known.binary_search(location).is_err()).collect::<Vec<_>>()
            });
            self.remove(&dead);
        }
    }

    fn start(&self, from: ScanFrom) -> Result<Location, ReadError> {
        let revision = match from {
            ScanFrom::Location(location) => return Ok(location),
            ScanFrom::Revision(revision) => revision,
        };
        let segments = self.read().clone();
        let first_revision = |segment: &Arc<Segment>| segment.read(|table| table.first_revision);
        // The rows of one revision can span two files.
        let before = segments.iter().rposition(|segment| (1..revision).contains(&first_revision(segment)));
        let Some(at) = before else { return Ok(0) };
        match segments[at].first_location(revision)? {
            Some(location) => Ok(location),
            None => Ok(segments.get(at + 1).map_or(Location::MAX, |next| next.header.first)),
        }
    }

    fn values(&self, versions: &[Version], each: &mut dyn FnMut(usize, &[u8])) -> Result<(), ReadError> {
        let mut order: Vec<usize> = (0..versions.len()).filter(|&at| versions[at].value_len > 0).collect();
        order.sort_unstable_by_key(|&at| versions[at].location);
        let mut rest = &order[..];
        while let Some(&first) = rest.first() {
            let location = versions[first].location;
            let (segment, end) = self.around(location).ok_or(ReadError::Gone(location))?;
            let spans = segment.spans(rest.iter().map(|at| versions[*at].location), end)?;
            let mut wrong = None;
            segment.visit(&spans, &mut |number, row| {
                let at = rest[number];
                if row.version.location == versions[at].location {
                    each(at, row.value);
                } else {
                    wrong = Some(versions[at].location);
                }
            })?;
            if let Some(location) = wrong {
                let file = segment.path.display();
                let damage = format!("{file} has a different row where row {location} should be");
                return Err(ReadError::Damaged(damage));
            }
            rest = &rest[spans.len()..];
        }
        Ok(())
    }

    fn rows(
        &self,
        from: ScanFrom,
        rows_max: usize,
        bytes_max: usize,
        each: &mut dyn FnMut(RowRef<'_>),
    ) -> Result<(), ReadError> {
        let mut start = self.start(from)?;
        let (mut rows_left, mut bytes_left) = (rows_max, bytes_max as u64);
        while rows_left > 0 && bytes_left > 0 {
            let Some((segment, end)) = self.around(start.max(1)) else {
                // `start` is before the first file.
                match self.read().first().map(|first| first.header.first).filter(|first| *first > start) {
                    Some(first) => start = first,
                    None => break,
                }
                continue;
            };
            let spans = segment.live_from(start, rows_left, bytes_left);
            segment.visit(&spans, &mut |_, row| each(row))?;
            rows_left -= spans.len();
            let bytes: u64 = spans.iter().map(|span| span.end - span.start).sum();
            bytes_left = bytes_left.saturating_sub(bytes);
            if end == Location::MAX {
                break;
            }
            start = end;
        }
        Ok(())
    }
}

impl RowReader for RowFiles {
    fn visit(&self, versions: &[Version], each: &mut dyn FnMut(usize, &[u8])) -> Result<(), ReadError> {
        self.checked(|| self.values(versions, each))
    }

    fn visit_rows(
        &self,
        from: ScanFrom,
        rows_max: usize,
        bytes_max: usize,
        each: &mut dyn FnMut(RowRef<'_>),
    ) -> Result<(), ReadError> {
        self.checked(|| self.rows(from, rows_max, bytes_max, each))
    }
}
