//! The benchmark of a controller with many simulated workers. `K0S_TEST_NODES` has the two sizes to compare, by default `100,500`.

use crate::scale::{Cost, measure};

#[test]
fn the_reads_for_each_worker_do_not_grow_with_the_cluster() {
    let sizes = std::env::var("K0S_TEST_NODES").unwrap_or("100,500".to_owned());
    let (small, large) = sizes.split_once(',').expect("K0S_TEST_NODES has two numbers, such as 500,5000");
    println!("{}", Cost::HEADING);
    let [small, large] = [small, large].map(|size| {
        let costs = measure(size.parse().unwrap());
        ["join", "rotation", "start of a Plan", "Plan"]
            .map(|activity| costs.of(activity).reads_for_each_worker())
    });
    // Allow one extra read per worker, because the factor of 1.5 alone is too strict for activities that need almost no reads.
    assert!(small.iter().zip(large).all(|(small, large)| large <= 1.5 * small + 1.0), "{small:?} {large:?}");
}
