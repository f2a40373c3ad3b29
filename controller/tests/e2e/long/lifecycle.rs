//! Walks (sequences of operations) that together contain every ordered pair of operations. Each walk is a part of `make test-long`.

use testkit::effort;

use crate::lifecycle::{route, walk};

/// Keep this equal to the number of walks in `xtask/test/long-parts.sh`.
pub const WALKS: usize = 10;

#[test]
fn a_walk_with_many_pairs_of_operations_loses_no_write() {
    let number = std::env::var("K0S_TEST_WALK").map_or(1, |number| number.parse().unwrap());
    assert!((1..=WALKS).contains(&number), "K0S_TEST_WALK must be from 1 to {WALKS}");
    walk(effort::seed(1), &route::covering()[number - 1]);
}
