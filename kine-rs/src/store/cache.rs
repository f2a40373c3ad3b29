//! A cache of values by location, within a byte budget. Recently written or read values are served without the disk.
//!
//! A location is written once, so a value never changes. The cache is cleared only when a copy of another member's store
//! replaces this store. The cache is sharded to reduce lock contention. Each shard evicts in insertion order, with a second
//! chance for values that were read. The watch hub removes values that were replaced a while ago, so a small store never fills
//! the budget.

use crate::mvcc::{Location, Version};
use bytes::Bytes;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Mutex;

const SHARDS: usize = 16;
/// Memory that an entry takes in addition to its value: table slot, queue slot, allocation header.
const ENTRY_OVERHEAD: usize = 96;
/// If a reply needs at most `KEPT_AT_ONCE` values that are not in the cache, those values are cached at once. The values of a
/// larger reply are cached only if the same reply is requested again within the next `REMEMBERED_REPLIES` larger replies. So a long
/// list, which is read page by page, does not evict frequently read values.
const KEPT_AT_ONCE: usize = 16;
const REMEMBERED_REPLIES: usize = 64;

pub struct ValueCache {
    shards: Vec<Mutex<Shard>>,
    shard_bytes_max: usize,
    /// Identifies the recent replies whose values were not cached, each by its first missing location.
    replies: Mutex<VecDeque<Location>>,
}

#[derive(Default)]
struct Shard {
    slots: HashMap<Location, Slot, foldhash::fast::RandomState>,
    /// The eviction queue. It may also list locations that are no longer cached, but these never outnumber the cached locations.
    order: VecDeque<Location>,
    bytes: usize,
}

struct Slot {
    value: Bytes,
    visited: bool,
}

impl ValueCache {
    pub fn new(bytes_max: usize) -> Self {
        ValueCache {
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            shard_bytes_max: bytes_max / SHARDS,
            replies: Mutex::default(),
        }
    }

    pub fn clear(&self) {
        for shard in &self.shards {
            *shard.lock().expect("no holder of a shard panics") = Shard::default();
        }
    }

    /// Returns the values of `versions` in order. Missing values come from `load_missing`, and are added to the cache.
    pub fn load<E>(
        &self,
        versions: &[Version],
        load_missing: impl FnOnce(&[Version]) -> Result<Vec<Bytes>, E>,
    ) -> Result<Vec<Bytes>, E> {
        self.look_up(versions, |missing| {
            let loaded = load_missing(missing)?;
            for (version, value) in missing.iter().zip(&loaded) {
                self.insert(version.location, value.clone());
            }
            Ok(loaded)
        })
    }

    /// Like `load`, but does not add the missing values to the cache.
    pub fn look_up<E>(
        &self,
        versions: &[Version],
        load_missing: impl FnOnce(&[Version]) -> Result<Vec<Bytes>, E>,
    ) -> Result<Vec<Bytes>, E> {
        let mut missing = Vec::new();
        let mut places = Vec::new();
        let mut values = Vec::with_capacity(versions.len());
        for version in versions {
            let value = if version.value_len == 0 { Some(Bytes::new()) } else { self.get(version.location) };
            if value.is_none() {
                places.push(values.len());
                missing.push(*version);
            }
            values.push(value.unwrap_or_default());
        }
        if !missing.is_empty() {
            for (place, value) in places.into_iter().zip(load_missing(&missing)?) {
                values[place] = value;
            }
        }
        Ok(values)
    }

    /// Records a reply that needs uncached values, identified by the first uncached location. Returns true if the same reply was
    /// recorded recently.
    fn was_asked_for(&self, first: Location) -> bool {
        let mut replies = self.replies.lock().expect("no holder of the list panics");
        if let Some(at) = replies.iter().position(|reply| *reply == first) {
            replies.remove(at);
            return true;
        }
        if replies.len() == REMEMBERED_REPLIES {
            replies.pop_front();
        }
        replies.push_back(first);
        false
    }

    /// Calls `each` with every non-empty value of `versions` and its index: first the cached values, then the values that
    /// `visit_missing` loads. Loaded values are cached only if `versions` is a whole reply, and that reply is small or was
    /// requested before.
    pub fn visit<E>(
        &self,
        versions: &[Version],
        mut each: impl FnMut(usize, &[u8]),
        visit_missing: impl FnOnce(&[Version], &mut dyn FnMut(usize, &[u8])) -> Result<(), E>,
        is_whole_reply: bool,
    ) -> Result<(), E> {
        let (mut missing, mut places) = (Vec::new(), Vec::new());
        for (at, version) in versions.iter().enumerate().filter(|(_, version)| version.value_len > 0) {
            match self.get(version.location) {
                Some(value) => each(at, &value),
                None => {
                    missing.push(*version);
                    places.push(at);
                }
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let are_kept =
            is_whole_reply && (missing.len() <= KEPT_AT_ONCE || self.was_asked_for(missing[0].location));
        visit_missing(&missing, &mut |at, value| {
            if are_kept {
                self.insert(missing[at].location, Bytes::copy_from_slice(value));
            }
            each(places[at], value);
        })
    }

    pub fn get(&self, location: Location) -> Option<Bytes> {
        let mut shard = self.shard(location);
        let slot = shard.slots.get_mut(&location)?;
        slot.visited = true;
        Some(slot.value.clone())
    }

    /// Caches a value, unless it is larger than an eighth of a shard. Such a value would evict hundreds of others.
    pub fn insert(&self, location: Location, value: Bytes) {
        let cost = value.len() + ENTRY_OVERHEAD;
        if value.is_empty() || cost > self.shard_bytes_max / 8 {
            return;
        }
        let mut shard = self.shard(location);
        if shard.slots.insert(location, Slot { value, visited: false }).is_some() {
            return;
        }
        shard.order.push_back(location);
        shard.bytes += cost;
        while shard.bytes > self.shard_bytes_max {
            shard.evict_one();
        }
    }

    pub fn remove(&self, location: Location) {
        let shard = &mut *self.shard(location);
        let Some(slot) = shard.slots.remove(&location) else { return };
        shard.bytes -= slot.value.len() + ENTRY_OVERHEAD;
        if shard.order.len() > 2 * shard.slots.len() {
            // A location that was removed and read again is listed twice.
            let mut listed = HashSet::with_capacity(shard.slots.len());
            shard.order.retain(|location| shard.slots.contains_key(location) && listed.insert(*location));
        }
    }

    fn shard(&self, location: Location) -> std::sync::MutexGuard<'_, Shard> {
        self.shards[location as usize % SHARDS].lock().expect("no holder of a cache shard panics")
    }
}

impl Shard {
    fn evict_one(&mut self) {
        let Some(location) = self.order.pop_front() else { return };
        let Some(slot) = self.slots.get_mut(&location) else { return };
        if std::mem::take(&mut slot.visited) {
            self.order.push_back(location);
            return;
        }
        self.bytes -= slot.value.len() + ENTRY_OVERHEAD;
        self.slots.remove(&location);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stays_within_its_budget_and_keeps_what_is_read() {
        let cache = ValueCache::new(SHARDS * 10 * (1000 + ENTRY_OVERHEAD));
        cache.insert(0, Bytes::from(vec![7; 1000]));
        for n in 1..100u64 {
            cache.insert(n * SHARDS as u64, Bytes::from(vec![0; 1000]));
            assert!(cache.get(0).is_some(), "value 0 was read before every insert");
        }
        let kept = (0..100u64).filter(|n| cache.get(n * SHARDS as u64).is_some()).count();
        assert_eq!(kept, 10);
    }

    #[test]
    fn removed_values_leave_their_space_and_their_places() {
        let cache = ValueCache::new(SHARDS * 10 * (1000 + ENTRY_OVERHEAD));
        let insert = |n: u64| cache.insert(n * SHARDS as u64, Bytes::from(vec![0; 1000]));
        (0..9).for_each(insert);
        for n in (9..100).chain([100; 100]) {
            insert(n);
            cache.remove(n * SHARDS as u64);
            assert!(cache.shard(0).order.len() <= 18);
        }
        let kept = || (0..200).filter(|n| cache.get(n * SHARDS as u64).is_some()).count();
        assert_eq!(kept(), 9);
        (101..200).for_each(insert);
        assert_eq!(kept(), 10);
    }

    #[test]
    fn keeps_a_large_reply_that_is_asked_for_again() {
        let cache = ValueCache::new(1 << 20);
        let read = |first: Location, count: usize| {
            let version = |location| Version { location, value_len: 1, ..Version::default() };
            let versions: Vec<Version> = (first..).take(count).map(version).collect();
            let mut missing = 0;
            let visit_missing = |versions: &[Version], each: &mut dyn FnMut(usize, &[u8])| {
                missing = versions.len();
                (0..missing).for_each(|at| each(at, b"v"));
                Ok::<_, ()>(())
            };
            let mut shown = 0;
            cache.visit(&versions, |_, _| shown += 1, visit_missing, true).unwrap();
            assert_eq!(shown, count);
            missing
        };
        assert_eq!([read(0, KEPT_AT_ONCE), read(0, KEPT_AT_ONCE)], [KEPT_AT_ONCE, 0]);
        assert_eq!([read(100, 50), read(200, 50), read(100, 50), read(100, 50)], [50, 50, 50, 0]);
        let other_replies = (0..REMEMBERED_REPLIES as u64).map(|reply| read(1000 + 50 * reply, 50));
        assert_eq!(other_replies.sum::<usize>(), 50 * REMEMBERED_REPLIES);
        assert_eq!([read(200, 50), read(200, 50), read(200, 50)], [50, 50, 0], "it was forgotten");
    }
}
