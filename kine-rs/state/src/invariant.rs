//! Invariants of our own data structures, and the panic by which a broken one ends the process.
//!
//! Each structure has a method `check`. Checks that cost little beside the change always run: those of a node of the index that is split
//! or merged, and that of the whole index before its image is written. The others run after every change while thresholds are small.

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
