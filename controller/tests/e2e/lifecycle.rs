//! Runs *walks*: sequences of operations on one cluster, while a client writes. The walks of `long::lifecycle` cover every pair of
//! operations.
//!
//! `route` chooses the steps, `steps` carries them out on the machines of `site`, and `checks` verifies the cluster after each step.
//! `faults` uses the same machines and checks to test operations that fail.

mod checks;
mod client;
pub mod faults;
pub mod route;
mod site;
mod steps;

use rand::SeedableRng;
use rand::rngs::StdRng;
use testkit::effort;
use testkit::node::host;

use self::route::Step;
use self::site::Site;

#[test]
fn a_random_walk_loses_no_write() {
    let seed = effort::seed(9);
    walk(seed, &route::random(seed, effort::choose(4, 16)));
}

/// Runs a walk (a sequence of operations). The seed chooses the machine for each command, and the variant of each operation.
pub fn walk(seed: u64, route: &[Step]) {
    if !host::is_possible(std::thread::current().name().unwrap()) {
        return;
    }
    let mut site = Site::new(seed, StdRng::seed_from_u64(seed));
    let mut checkpoints = vec![checks::pass(&mut site, route::START)];
    for (number, step) in route.iter().enumerate() {
        site.note(format!("# step {}: {step}", number + 1));
        // A restore or an undo returns to the checkpoint from before the previous step.
        let earlier = &checkpoints[number.saturating_sub(1)];
        let checkpoint = steps::take(&mut site, step, earlier);
        checkpoints.push(checkpoint);
    }
}
