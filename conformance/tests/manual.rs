//! Runs the commands of the manual with the runner in `conformance/manual`.
//!
//! `K0S_TEST_PAGES` lists the pages to run, separated by spaces. The default is the tutorial.

use std::path::{Path, PathBuf};
use std::process::Command;

use testkit::node::host;
use testkit::process::run;
use testkit::programs::{k0s, kine};

fn checkout() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

#[test]
fn the_commands_of_the_manual_print_what_it_shows() {
    if !host::is_possible("the_commands_of_the_manual_print_what_it_shows") {
        return;
    }
    let works = |page: &str| {
        let mut runner = Command::new("python3");
        runner.args(["-B", "conformance/manual/run.py", page]).current_dir(checkout());
        runner.env("K0S_TEST_K0S", k0s()).env("K0S_TEST_KINE", kine()).status().unwrap().success()
    };
    let pages = std::env::var("K0S_TEST_PAGES").unwrap_or("docs/start.md".to_owned());
    let failed = Vec::from_iter(pages.split_whitespace().filter(|page| !works(page)));
    assert!(failed.is_empty(), "these pages have failed: {failed:?}");
}

#[test]
fn the_runner_reads_every_page_and_notices_differences() {
    let runner = checkout().join("conformance/manual");
    run(Command::new("python3").args(["-B", "-m", "unittest"]).current_dir(runner));
}
