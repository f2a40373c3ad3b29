//! Finds the watchers of a key: by key, by prefix, by any other range.
//!
//! Nearly all watched ranges are prefixes. These cost one hash look-up per distinct prefix length, however many watchers there
//! are. Only the other ranges are checked one by one.

use crate::invariant::{Broken, ensure};
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};

type Map<K, V> = HashMap<K, V, foldhash::fast::RandomState>;

/// A watched key or range. A range with `end: None` has no upper bound.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Watched {
    Key(Bytes),
    Range { start: Bytes, end: Option<Bytes> },
}

impl Watched {
    /// The lowest key of the range.
    pub fn start(&self) -> &[u8] {
        match self {
            Watched::Key(start) | Watched::Range { start, .. } => start,
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Watched::Key(watched) => watched == key,
            Watched::Range { start, end } => {
                key >= start.as_ref() && end.as_ref().is_none_or(|end| key < end.as_ref())
            }
        }
    }

    /// True for a range that is neither a key nor a prefix. Every change must be compared with every such range.
    pub fn is_irregular(&self) -> bool {
        matches!(self, Watched::Range { .. }) && self.prefix().is_none()
    }

    /// Returns the prefix if this range covers exactly the keys with one prefix.
    fn prefix(&self) -> Option<&Bytes> {
        match self {
            Watched::Range { start, end: Some(end) } if is_prefix_end(start, end) => Some(start),
            _ => None,
        }
    }
}

/// True if `end` is `start` with its last byte (after dropping 0xff) increased by one.
fn is_prefix_end(start: &[u8], end: &[u8]) -> bool {
    let Some((last, head)) = end.split_last() else { return false };
    let rest = start.len().checked_sub(end.len());
    rest.is_some()
        && start.starts_with(head)
        && start[end.len() - 1].checked_add(1) == Some(*last)
        && start[end.len()..].iter().all(|&byte| byte == 0xff)
}

/// Maps watched keys, prefixes and other ranges to the numbers of their watchers.
#[derive(Default)]
pub struct Index {
    keys: Map<Bytes, Vec<usize>>,
    prefixes: Map<Bytes, Vec<usize>>,
    /// Number of distinct prefixes by length.
    lengths: BTreeMap<usize, usize>,
    others: Map<Watched, Vec<usize>>,
    /// Position of each watcher in its list, by the watcher's number.
    places: Vec<u32>,
}

impl Index {
    pub fn insert(&mut self, watched: &Watched, watcher: usize) {
        let watchers = if let Watched::Key(key) = watched {
            self.keys.entry(key.clone()).or_default()
        } else if let Some(prefix) = watched.prefix() {
            let watchers = self.prefixes.entry(prefix.clone()).or_default();
            if watchers.is_empty() {
                *self.lengths.entry(prefix.len()).or_default() += 1;
            }
            watchers
        } else {
            self.others.entry(watched.clone()).or_default()
        };
        if self.places.len() <= watcher {
            self.places.resize(watcher + 1, 0);
        }
        self.places[watcher] = watchers.len() as u32;
        watchers.push(watcher);
    }

    pub fn remove(&mut self, watched: &Watched, watcher: usize) {
        let places = &mut self.places;
        if let Watched::Key(key) = watched {
            take(&mut self.keys, key, watcher, places);
        } else if let Some(prefix) = watched.prefix() {
            if take(&mut self.prefixes, prefix, watcher, places)
                && let Some(count) = self.lengths.get_mut(&prefix.len())
            {
                *count -= 1;
                if *count == 0 {
                    self.lengths.remove(&prefix.len());
                }
            }
        } else {
            take(&mut self.others, watched, watcher, places);
        }
    }

    /// Checks that the index has these watchers, and no others.
    pub fn check<'a>(&self, watchers: impl Iterator<Item = (&'a Watched, usize)>) -> Result<(), Broken> {
        let mut count = 0;
        for (watched, watcher) in watchers {
            let list = match (watched, watched.prefix()) {
                (Watched::Key(key), _) => self.keys.get(key),
                (_, Some(prefix)) => self.prefixes.get(prefix),
                (_, None) => self.others.get(watched),
            };
            let found = list.and_then(|list| list.get(*self.places.get(watcher)? as usize));
            ensure(
                found == Some(&watcher),
                "a watcher must be listed under its range, at its recorded position",
            )?;
            count += 1;
        }
        let lists = || self.keys.values().chain(self.prefixes.values()).chain(self.others.values());
        let is_exact = lists().map(Vec::len).sum::<usize>() == count && !lists().any(Vec::is_empty);
        ensure(is_exact, "only ranges that have watchers may be listed")?;
        let mut lengths = BTreeMap::new();
        self.prefixes.keys().for_each(|prefix| *lengths.entry(prefix.len()).or_default() += 1);
        ensure(lengths == self.lengths, "the count of watched prefixes of each length must be correct")
    }

    /// Number of distinct irregular ranges.
    pub fn irregular(&self) -> usize {
        self.others.len()
    }

    /// True if this irregular range is watched already.
    pub fn has_irregular(&self, watched: &Watched) -> bool {
        self.others.contains_key(watched)
    }

    /// Calls `each` with every watcher of `key`.
    pub fn matching(&self, key: &[u8], mut each: impl FnMut(usize)) {
        if let Some(watchers) = self.keys.get(key) {
            watchers.iter().copied().for_each(&mut each);
        }
        for &length in self.lengths.keys().take_while(|&&length| length <= key.len()) {
            if let Some(watchers) = self.prefixes.get(&key[..length]) {
                watchers.iter().copied().for_each(&mut each);
            }
        }
        for (watched, watchers) in &self.others {
            if watched.contains(key) {
                watchers.iter().copied().for_each(&mut each);
            }
        }
    }
}

/// Removes a watcher from the list under `key`, and moves the last watcher into its place. Returns true if the list is now empty.
fn take<K: std::hash::Hash + Eq>(
    map: &mut Map<K, Vec<usize>>,
    key: &K,
    watcher: usize,
    places: &mut [u32],
) -> bool {
    let Some(watchers) = map.get_mut(key) else { return false };
    let place = places[watcher];
    watchers.swap_remove(place as usize);
    if let Some(&moved) = watchers.get(place as usize) {
        places[moved] = place;
    }
    let none_left = watchers.is_empty();
    if none_left {
        map.remove(key);
    }
    none_left
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::watch::by_key::ByKey;

    fn range(start: &'static [u8], end: &'static [u8]) -> Watched {
        Watched::Range { start: Bytes::from_static(start), end: Some(Bytes::from_static(end)) }
    }

    fn found(index: &Index, key: &[u8]) -> Vec<usize> {
        let mut all = Vec::new();
        index.matching(key, |watcher| all.push(watcher));
        all.sort_unstable();
        all
    }

    #[test]
    fn every_kind_of_range_finds_its_keys_and_no_others() {
        let mut index = Index::default();
        let watched = [
            Watched::Key(Bytes::from_static(b"/a/x")),
            range(b"/a/", b"/a0"),
            range(b"/a/\xff", b"/a0"),
            range(b"/a/b", b"/a/m"),
            Watched::Range { start: Bytes::from_static(b"/b"), end: None },
        ];
        for (watcher, watched) in watched.iter().enumerate() {
            index.insert(watched, watcher);
        }
        let keys =
            [&b"/a/x"[..], b"/a/", b"/a/c", b"/a0", b"/b", b"/zz", b"/", b"/a/\xff\x01", b"/a/m", b"/a/c"];
        let by_key = ByKey::new((0..).zip(keys).map(|(at, key)| (Bytes::from_static(key), at)));
        for watched in &watched {
            let expected: Vec<usize> = (0..keys.len()).filter(|&at| watched.contains(keys[at])).collect();
            assert_eq!(by_key.places(watched), expected, "{watched:?}");
        }
        for key in keys {
            let expected: Vec<usize> = (0..watched.len()).filter(|&at| watched[at].contains(key)).collect();
            assert_eq!(found(&index, key), expected, "{key:?}");
        }
        for (watcher, watched) in watched.iter().enumerate() {
            index.remove(watched, watcher);
        }
        assert_eq!(found(&index, b"/a/x"), Vec::<usize>::new());
        assert!(index.lengths.is_empty());
    }

    #[test]
    fn watchers_of_one_key_leave_in_any_order() {
        let (mut index, key) = (Index::default(), Watched::Key(Bytes::from_static(b"k")));
        let mut left: Vec<usize> = (0..10).collect();
        left.iter().for_each(|&watcher| index.insert(&key, watcher));
        for watcher in [3, 9, 0, 8, 1, 2] {
            index.remove(&key, watcher);
            left.retain(|&other| other != watcher);
            assert_eq!(found(&index, b"k"), left);
        }
    }

    /// A linear search for each watcher would make this test take hours.
    #[test]
    fn a_million_watchers_of_one_key_leave_in_linear_time() {
        let (mut index, key) = (Index::default(), Watched::Key(Bytes::from_static(b"k")));
        (0..1_000_000).for_each(|watcher| index.insert(&key, watcher));
        (0..1_000_000).rev().for_each(|watcher| index.remove(&key, watcher));
        assert!(index.keys.is_empty());
    }

    #[test]
    fn ranges_that_come_and_go_in_runs_find_the_same_watchers_as_a_search() {
        use rand::{Rng, SeedableRng, rngs::StdRng};
        fn key(random: &mut StdRng) -> Bytes {
            (0..random.random_range(1..4)).map(|_| [0, 1, 2, 0xfe, 0xff][random.random_range(0..5)]).collect()
        }
        let random = &mut StdRng::seed_from_u64(1);
        let (mut index, mut watchers) = (Index::default(), slab::Slab::new());
        let mut most = [0; 3];
        for _ in 0..60 {
            for _ in 0..random.random_range(0..300) {
                let watched = match random.random_range(0..8) {
                    0 => Watched::Key(key(random)),
                    1 => Watched::Range { start: key(random), end: None },
                    _ => Watched::Range { start: key(random), end: Some(key(random)) },
                };
                index.insert(&watched, watchers.insert(watched.clone()));
            }
            let sizes = [index.keys.len(), index.lengths.len(), index.others.len()];
            most = std::array::from_fn(|at| most[at].max(sizes[at]));
            let first_gone = random.random_range(0..=watchers.capacity());
            for watcher in first_gone..first_gone + random.random_range(0..600) {
                if let Some(watched) = watchers.try_remove(watcher) {
                    index.remove(&watched, watcher);
                }
            }
            assert_eq!(index.check(watchers.iter().map(|(watcher, watched)| (watched, watcher))), Ok(()));
            for key in (0..10).map(|_| key(random)) {
                let expected = watchers.iter().filter(|(_, watched)| watched.contains(&key));
                assert_eq!(found(&index, &key), expected.map(|(watcher, _)| watcher).collect::<Vec<_>>());
            }
        }
        assert!(most[0] > 20 && most[1] == 3 && most[2] > 200, "keys, lengths of prefixes, others: {most:?}");
    }
}
