//! Checks the invariants of the datastore's data structures, and panics if an invariant is broken.
//!
//! Each structure has a method `check`. Checks that are cheap compared with the work around them always run: an index node is
//! checked when it is split or merged, and the whole index is checked before it is saved to disk. The other checks run after
//! every change, but only in tests that have made the thresholds small (see `threshold`).

use crate::threshold;

/// Start of the panic's message.
pub const BROKEN: &str = "broken invariant";

/// An invariant that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{BROKEN}: {0}")]
pub struct Broken(pub &'static str);

pub fn ensure(holds: bool, invariant: &'static str) -> Result<(), Broken> {
    if holds { Ok(()) } else { Err(Broken(invariant)) }
}

/// Panics if a check has failed.
#[track_caller]
pub fn enforce(checked: Result<(), Broken>) {
    if let Err(broken) = checked {
        panic!("{broken}");
    }
}

/// Runs a check that is too expensive for production.
#[track_caller]
#[inline]
pub fn enforce_in_tests(check: impl FnOnce() -> Result<(), Broken>) {
    if threshold::are_small() {
        enforce(check());
    }
}
