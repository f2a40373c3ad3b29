//! Seeded tests with small thresholds (see `kine_rs::threshold`): trees of five levels, hundreds of files and sweeps of many rounds within
//! seconds, with all invariants checked after every change. Operations come in runs, because uniform ones never empty a branch.
//!
//! Each run has a new seed, which a failed test prints. `K0S_TEST_SEED` repeats it.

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
    let seed = std::env::var("K0S_TEST_SEED")
        .map_or_else(|_| rand::random(), |seed| seed.parse().expect("a number"));
    println!("K0S_TEST_SEED={seed}");
    StdRng::seed_from_u64(seed)
}
