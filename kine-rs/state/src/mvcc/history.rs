//! Past versions of keys: their order in the index, and the summaries by which a scan skips subtrees.

use super::live::{put_version, take_version};
use super::tree::{LeafValue, Summary, put_varint, take_varint};
use super::{Location, Version};

/// A version that is no longer the newest, and is visible at the revisions `mod_revision..end`. A tombstone is never visible.
/// It has the create revision of the key that it deleted, and `end = mod_revision + 1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Past {
    pub version: Version,
    pub end: i64,
}

impl Past {
    pub(super) fn is_visible_at(&self, revision: i64) -> bool {
        !self.version.is_tombstone() && self.version.mod_revision <= revision && revision < self.end
    }

    /// True if this is a tombstone that deleted a key which existed at `revision`.
    pub(super) fn ended_life_at(&self, revision: i64) -> bool {
        self.version.is_tombstone()
            && self.version.create_revision <= revision
            && revision < self.version.mod_revision
    }
}

/// Summary of a subtree of the history: its lowest and highest `Past::end`, and the revision of its newest tombstone.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Ends {
    pub(super) min: i64,
    pub(super) max: i64,
    pub(super) max_tombstone: i64,
}

impl Default for Ends {
    fn default() -> Self {
        Ends { min: i64::MAX, max: 0, max_tombstone: 0 }
    }
}

impl Summary for Ends {
    fn merge(self, other: Self) -> Self {
        Ends {
            min: self.min.min(other.min),
            max: self.max.max(other.max),
            max_tombstone: self.max_tombstone.max(other.max_tombstone),
        }
    }
}

impl LeafValue for Past {
    type Summary = Ends;
    const VARINTS: usize = <Version as LeafValue>::VARINTS + 1;

    fn encode(&self, out: &mut Vec<u8>) {
        put_version(&self.version, out);
        put_varint(out, (self.end - self.version.mod_revision) as u64);
    }

    fn decode(mut bytes: &[u8]) -> Self {
        let version = take_version(&mut bytes);
        Past { version, end: version.mod_revision.wrapping_add(take_varint(&mut bytes) as i64) }
    }

    fn summary(&self) -> Ends {
        let tombstone = if self.version.is_tombstone() { self.version.mod_revision } else { 0 };
        Ends { min: self.end, max: self.end, max_tombstone: tombstone }
    }
}

/// A key of `history`: the key with 0x00 written as 0x00 0xff, then 0x00 0x01, then the location. It sorts by key, then age.
pub(super) fn history_key(key: &[u8], location: Location) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 10);
    put_history_key(&mut out, key, location);
    out
}

pub(super) fn put_history_key(out: &mut Vec<u8>, key: &[u8], location: Location) {
    put_escaped(out, key);
    out.extend_from_slice(&[0, 1]);
    out.extend_from_slice(&location.to_be_bytes());
}

/// Returns a bound between history keys. The history keys of all smaller keys sort below it. Those of `key` and of all
/// greater keys sort above it.
pub(super) fn history_bound(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 2);
    put_escaped(&mut out, key);
    out
}

fn put_escaped(out: &mut Vec<u8>, key: &[u8]) {
    if !key.contains(&0) {
        return out.extend_from_slice(key);
    }
    for &byte in key {
        out.push(byte);
        if byte == 0 {
            out.push(0xff);
        }
    }
}

pub(super) fn history_span(key: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let mut start = history_bound(key);
    let mut end = start.clone();
    start.extend_from_slice(&[0, 1]);
    end.extend_from_slice(&[0, 2]);
    (start, end)
}

pub(super) fn history_key_into(encoded: &[u8], key: &mut Vec<u8>) {
    key.clear();
    let body = &encoded[..encoded.len() - 10];
    let mut escaped = false;
    for &byte in body {
        if !std::mem::take(&mut escaped) {
            key.push(byte);
            escaped = byte == 0;
        }
    }
}
