//! A set of secret values that can be searched for in a text. Pure.
//!
//! It keeps 16 bytes for each value, whatever its length: the value's first bytes, its length and its hash. So the Secrets of a
//! large cluster fit into little memory. A collision of hashes can only hide too much.

use std::hash::{DefaultHasher, Hasher};
use std::ops::Range;

/// Shorter values are not hidden, because they also occur as ordinary words.
pub const BYTES_MIN: usize = 6;
/// A longer value is kept in pieces of this length.
const BYTES_MAX: usize = 4096;
/// The most entries in the set, which then takes 96 MB. One TLS Secret needs about 30 entries.
const ENTRIES_MAX: usize = 6_000_000;
/// The size of a filter table. With it, the search can skip most positions of a text without looking at the entries.
const FILTER_BITS: u32 = 24;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    /// The first [`BYTES_MIN`] bytes, followed by the length in two bytes.
    start_and_length: u64,
    hash: u64,
}

pub struct Known {
    entries: Vec<Entry>,
    /// True if values were left out, because the set is full.
    pub has_overflowed: bool,
}

/// A complete set, sorted for searching.
pub struct Finder {
    entries: Vec<Entry>,
    filter: Vec<bool>,
}

fn hash(value: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(value);
    hasher.finish()
}

fn slot(start: u64) -> usize {
    (start.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - FILTER_BITS)) as usize
}

impl Known {
    pub fn new() -> Known {
        // Reserve all at once: untouched memory costs nothing, while growing would copy the entries.
        Known { entries: Vec::with_capacity(ENTRIES_MAX), has_overflowed: false }
    }

    pub fn insert(&mut self, value: &[u8]) {
        let last = &value[value.len().saturating_sub(BYTES_MAX)..];
        let others = value.chunks_exact(BYTES_MAX);
        for piece in others.chain([last]).filter(|piece| piece.len() >= BYTES_MIN) {
            if self.entries.len() == self.entries.capacity() && !self.make_room() {
                return;
            }
            let start = piece[..BYTES_MIN].iter().fold(0, |start, byte| start << 8 | u64::from(*byte));
            self.entries
                .push(Entry { start_and_length: start << 16 | piece.len() as u64, hash: hash(piece) });
        }
    }

    /// Removes duplicates, such as the copies of one Secret in many namespaces. Returns false if the set is still full.
    fn make_room(&mut self) -> bool {
        if !self.has_overflowed {
            self.entries.sort_unstable();
            self.entries.dedup();
            // Count the set as full at 90 % of its capacity. That limits how often it is sorted.
            self.has_overflowed = self.entries.len() > self.entries.capacity() / 10 * 9;
        }
        self.entries.len() < self.entries.capacity()
    }

    pub fn into_finder(self) -> Finder {
        let mut entries = self.entries;
        entries.sort_unstable();
        let mut filter = vec![false; 1 << FILTER_BITS];
        entries.iter().for_each(|entry| filter[slot(entry.start_and_length >> 16)] = true);
        Finder { entries, filter }
    }
}

impl Finder {
    /// The places of all known values in `text`. They may overlap.
    pub fn find(&self, text: &[u8]) -> Vec<Range<usize>> {
        let mut found = Vec::new();
        let mut start = 0;
        for (last, byte) in text.iter().enumerate() {
            start = (start << 8 | u64::from(*byte)) & (u64::MAX >> 16);
            if last + 1 >= BYTES_MIN && self.filter[slot(start)] {
                let at = last + 1 - BYTES_MIN;
                found.extend(self.longest(start, &text[at..]).map(|length| at..at + length));
            }
        }
        found
    }

    /// The length of the longest known value with which `text` begins.
    fn longest(&self, start: u64, text: &[u8]) -> Option<usize> {
        let mut end = self.entries.partition_point(|entry| entry.start_and_length >> 16 <= start);
        loop {
            let start_and_length = self.entries[..end].last()?.start_and_length;
            if start_and_length >> 16 != start {
                return None;
            }
            let length = usize::from(start_and_length as u16);
            let is_known =
                |value| self.entries.binary_search(&Entry { start_and_length, hash: hash(value) }).is_ok();
            if text.get(..length).is_some_and(is_known) {
                return Some(length);
            }
            end = self.entries.partition_point(|entry| entry.start_and_length < start_and_length);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicates_do_not_fill_the_set() {
        let mut known = Known { entries: Vec::with_capacity(20), has_overflowed: false };
        (0..100).for_each(|number| known.insert(format!("secret {}", number % 5).as_bytes()));
        known.insert(b"the last");
        assert!(!known.has_overflowed);
        (0..100).for_each(|number| known.insert(format!("another {number}").as_bytes()));
        assert!(known.has_overflowed);
        assert_eq!(known.into_finder().find(b"the last secret 4"), [0..8, 9..17]);
    }

    #[test]
    fn values_of_every_length_are_found_whole() {
        let long: String = (0..3000).map(|number| number.to_string()).collect();
        let mut known = Known::new();
        ["short", "secret", "secret and more", &long].iter().for_each(|value| known.insert(value.as_bytes()));
        let finder = known.into_finder();
        assert_eq!(finder.find(b"secret, short, secret and more, secre"), [0..6, 15..30]);
        assert_eq!(finder.find(long.as_bytes()), [0..4096, 4096..8192, long.len() - 4096..long.len()]);
    }
}
