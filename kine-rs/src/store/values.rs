//! Reading values: from the cache, or else from the backend.

use super::Store;
use crate::backend::interface::ReadError;
use crate::mvcc::Version;
use bytes::Bytes;

impl Store {
    /// Values from memory; `None` when one of them is not there.
    pub fn cached_values(&self, versions: &[Version]) -> Option<Vec<Bytes>> {
        self.inner.cache.load(versions, |_| Err(())).ok()
    }

    /// Shows values as `visit_values` does, if all of them are in memory.
    pub fn visit_cached_values(&self, versions: &[Version], each: impl FnMut(usize, &[u8])) -> Option<()> {
        self.inner.cache.visit(versions, each, |_, _| Err(()), false).ok()
    }

    /// Values from memory or disk, kept in memory; blocks.
    pub fn stored_values(&self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        self.inner.cache.load(versions, |missing| self.inner.reader.load(missing))
    }

    /// Shows the values that are not empty, in any order, each with the place of its version; blocks. For one of many steps of
    /// a long read: it must not push out what is read more often.
    pub fn visit_values(
        &self,
        versions: &[Version],
        each: impl FnMut(usize, &[u8]),
    ) -> Result<(), ReadError> {
        self.inner.cache.visit(versions, each, |missing, each| self.inner.reader.visit(missing, each), false)
    }

    /// Like `visit_values`, for the values of a whole reply, which may be kept in memory.
    pub fn visit_reply(&self, versions: &[Version], each: impl FnMut(usize, &[u8])) -> Result<(), ReadError> {
        self.inner.cache.visit(versions, each, |missing, each| self.inner.reader.visit(missing, each), true)
    }
}
