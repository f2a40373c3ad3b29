//! Counts the requests in flight, on each connection and in total, and limits the total.
//!
//! A request counts from its arrival until its response has been passed to the connection completely, or is dropped. `router`
//! calls this module for every request, and `pings` uses the count of each connection.

use crate::store::budget::has_place;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Most requests in flight on all connections, including streams. Each costs a few kilobytes. The last quarter is reserved for
/// connections with few requests.
pub const REQUESTS_MAX: usize = 64 << 10;

/// The number of requests in flight on all connections.
pub type All = Arc<AtomicUsize>;

/// One client connection.
#[derive(Default)]
pub struct Connection {
    all: All,
    requests: AtomicUsize,
    /// Number of this connection's responses that have reserved memory from the budget for replies.
    holding: AtomicUsize,
    /// True if no request has arrived since the last call of `is_idle`.
    unused: AtomicBool,
}

impl Connection {
    pub fn new(all: All) -> Arc<Self> {
        Arc::new(Connection { all, ..Connection::default() })
    }

    pub fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    /// True if no request is under way and none has come since the last call of this function. A new connection is not idle.
    pub fn is_idle(&self) -> bool {
        self.unused.swap(true, Ordering::Relaxed) && self.requests() == 0
    }

    /// True if one of this connection's responses has reserved memory from the budget for replies.
    pub fn is_holding(&self) -> bool {
        self.holding.load(Ordering::Relaxed) > 0
    }

    /// Counts a request as in flight. Returns `None` if there are too many requests.
    pub fn admit(self: &Arc<Self>) -> Option<Admitted> {
        let own = self.requests.fetch_add(1, Ordering::Relaxed);
        self.unused.store(false, Ordering::Relaxed);
        let admitted = Admitted { connection: self.clone(), holding: false };
        has_place(self.all.fetch_add(1, Ordering::Relaxed), REQUESTS_MAX, own).then_some(admitted)
    }
}

/// Counts a request as in flight until this value is dropped.
pub struct Admitted {
    connection: Arc<Connection>,
    holding: bool,
}

impl Admitted {
    /// Notes that the request's response holds memory from now on.
    pub fn hold(&mut self) {
        if !std::mem::replace(&mut self.holding, true) {
            self.connection.holding.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        if self.holding {
            self.connection.holding.fetch_sub(1, Ordering::Relaxed);
        }
        self.connection.requests.fetch_sub(1, Ordering::Relaxed);
        self.connection.all.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_with_many_requests_leaves_places_to_the_others() {
        let all = All::default();
        let (one, other) = (Connection::new(all.clone()), Connection::new(all.clone()));
        let mut admitted: Vec<_> = std::iter::from_fn(|| one.admit()).collect();
        assert_eq!(admitted.len(), REQUESTS_MAX / 4 * 3);
        assert!(other.admit().is_some(), "it has none yet");
        // Many connections with one request each.
        let few = || Connection::new(all.clone()).admit();
        admitted.extend(std::iter::from_fn(few));
        assert_eq!(admitted.len(), REQUESTS_MAX);
        assert!(other.admit().is_none() && one.admit().is_none());
        assert_eq!((one.requests(), other.requests()), (REQUESTS_MAX / 4 * 3, 0));
        admitted.pop();
        assert!(other.admit().is_some());
        drop(admitted);
        assert_eq!((one.requests(), all.load(Ordering::Relaxed)), (0, 0));
    }
}
