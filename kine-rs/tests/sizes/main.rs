//! Seeded tests with small thresholds (see `kine_rs::threshold`). Within seconds they reach trees of five levels, hundreds of
//! files, and sweeps (removals of compacted rows) of many rounds. All invariants are checked after every change. Operations come
//! in runs, because uniformly random operations never empty a branch.
//!
//! `K0S_TEST_SEED` chooses another seed; `make test-long` takes a new seed each time.

#![cfg(debug_assertions)]

mod broken;
mod leases;
mod state;
mod tree;

use rand::SeedableRng;
use rand::rngs::StdRng;

/// Makes the thresholds of this process small, and returns the generator for one test.
fn random() -> StdRng {
    kine_rs::threshold::shrink(|_| {});
    StdRng::seed_from_u64(testkit::effort::seed(1))
}
