//! Changes sorted by key: a watcher finds its own by a look-up, however many there are.

use super::index::Watched;
use bytes::Bytes;

/// Keys of changes, and the place `P` of each change in what is sorted here.
pub(super) struct ByKey<P>(Vec<(Bytes, P)>);

impl<P: Copy + Ord> ByKey<P> {
    pub(super) fn new(changes: impl Iterator<Item = (Bytes, P)>) -> Self {
        let mut sorted: Vec<(Bytes, P)> = changes.collect();
        sorted.sort_unstable();
        ByKey(sorted)
    }

    /// Places of the changes in a range, ascending.
    pub(super) fn places(&self, watched: &Watched) -> Vec<P> {
        let first = self.0.partition_point(|(key, _)| key.as_ref() < watched.start());
        let matching = self.0[first..].iter().take_while(|(key, _)| watched.contains(key));
        let mut places: Vec<P> = matching.map(|(_, place)| *place).collect();
        places.sort_unstable();
        places
    }
}
