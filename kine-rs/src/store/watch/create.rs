//! What a client asks to watch.

use super::index::Watched;
use crate::backend::interface::KeyChange;
use crate::mvcc::Version;
use bytes::Bytes;

/// A watch to register.
#[derive(Clone, Debug)]
pub struct Create {
    pub watched: Watched,
    /// 0: from the next change on.
    pub start_revision: i64,
    /// 0: the hub picks one.
    pub watch_id: i64,
    pub prev_kv: bool,
    pub no_put: bool,
    pub no_delete: bool,
    pub fragment: bool,
    pub progress_notify: bool,
}

impl Create {
    /// Every change of a range from the next one on.
    pub fn of(key: &[u8], range_end: &[u8]) -> Self {
        Create {
            watched: Create::watched(key, range_end),
            start_revision: 0,
            watch_id: 0,
            prev_kv: false,
            no_put: false,
            no_delete: false,
            fragment: false,
            progress_notify: false,
        }
    }

    /// True if a change passes the filters.
    pub(super) fn wants(&self, version: &Version) -> bool {
        !(if version.is_tombstone() { self.no_delete } else { self.no_put })
    }

    /// Memory of the event for a change, about.
    pub(super) fn event_bytes(&self, change: &KeyChange) -> usize {
        const OVERHEAD: usize = 200;
        let versions = [change.version].into_iter().chain(change.old.filter(|_| self.prev_kv));
        OVERHEAD + versions.map(|version| change.key.len() + version.value_len as usize).sum::<usize>()
    }

    /// Range of a create request: an empty key means the first, `\0` as end means "from the key on".
    pub fn watched(key: &[u8], range_end: &[u8]) -> Watched {
        let start = if key.is_empty() { Bytes::from_static(&[0]) } else { Bytes::copy_from_slice(key) };
        match range_end {
            [] => Watched::Key(start),
            [0] => Watched::Range { start, end: None },
            end => Watched::Range { start, end: Some(Bytes::copy_from_slice(end)) },
        }
    }
}
