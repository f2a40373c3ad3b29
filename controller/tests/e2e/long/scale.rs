//! The benchmark of a controller with many simulated workers. `K0S_TEST_NODES` has the two sizes to compare, by default `100,500`.

use crate::scale::{Cost, measure};

#[test]
fn the_requests_for_each_worker_do_not_grow_with_the_cluster() {
    let sizes = std::env::var("K0S_TEST_NODES").unwrap_or("100,500".to_owned());
    let (small, large) = sizes.split_once(',').expect("K0S_TEST_NODES has two numbers, such as 500,5000");
    let for_each = |cost: &Cost, size: usize| cost.requests.values().sum::<f64>() / size as f64;
    println!("| workers | activity | reads for each worker | KB for each worker | peak memory, MiB |");
    let [small, large] = [small, large].map(|size| {
        let size = size.parse().unwrap();
        let costs = measure(size);
        for (activity, cost) in &costs {
            let kilobytes = cost.bytes / 1000.0 / size as f64;
            println!(
                "| {size} | {activity} | {:.1} | {kilobytes:.1} | {} |",
                for_each(cost, size),
                cost.peak_mib
            );
        }
        ["join", "Plan", "rotation"].map(|activity| for_each(&costs[activity], size))
    });
    // Allow one extra request per worker, because the factor of 1.5 alone is too strict for activities that need almost no requests.
    assert!(small.iter().zip(large).all(|(small, large)| large <= 1.5 * small + 1.0), "{small:?} {large:?}");
}
