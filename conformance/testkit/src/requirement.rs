//! Requirements of a test that not every machine meets, such as root. A test that cannot run never counts as passed.

use std::fs::File;
use std::io::Write;

/// This environment variable names a file that lists the tests that could not run, one per line. `make test` sets the variable,
/// and counts these tests as ignored instead of passed. `.ci/run` does not set it, so in CI such tests fail.
const NOT_RUN: &str = "K0S_TEST_NOT_RUN";

/// True if the test called `test` can run. `needs` describes its requirement, and `meets` says whether this machine meets it.
///
/// # Panics
/// If the machine does not meet the requirement and `K0S_TEST_NOT_RUN` is not set.
pub fn is_met(meets: bool, needs: &str, test: &str) -> bool {
    if meets {
        return true;
    }
    let Some(list) = std::env::var_os(NOT_RUN) else {
        panic!(
            "{test} needs {needs}. To run the other tests, set {NOT_RUN} to a file that lists those that did not run"
        );
    };
    let mut list = File::options().create(true).append(true).open(list).unwrap();
    // Use a single write, because parallel tests append to the same file.
    list.write_all(format!("{test} (needs {})\n", needs.replace('\n', " ")).as_bytes()).unwrap();
    false
}

pub fn is_root(test: &str) -> bool {
    is_met(rustix::process::geteuid().is_root(), "root", test)
}
