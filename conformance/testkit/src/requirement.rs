//! Requirements of a test that not every machine meets, such as root. A test that cannot run never counts as passed.

use std::fs::File;
use std::io::Write;

/// File that lists the tests that could not run, one a line. `make test` sets it, and counts these tests as ignored instead of
/// passed. `.ci/run` does not, so there they fail.
const NOT_RUN: &str = "K0S_TEST_NOT_RUN";

/// True if the test called `test` can run, given whether the machine `meets` what it `needs`.
///
/// # Panics
/// If the machine does not, and nothing counts the tests that did not run.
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
    // One write, because tests run side by side.
    list.write_all(format!("{test} (needs {})\n", needs.replace('\n', " ")).as_bytes()).unwrap();
    false
}

pub fn is_root(test: &str) -> bool {
    is_met(rustix::process::geteuid().is_root(), "root", test)
}
