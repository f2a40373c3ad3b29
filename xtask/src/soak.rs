//! `cargo xtask soak`: builds our kine, then starts the soak test (crate `conformance`). A real etcd is built only if the test is to
//! run against etcd.
//!
//! All flags are passed on to the test.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::Args;

use crate::cache::Cache;
use crate::versions::Versions;
use crate::{cargo, upstream};

#[derive(Args)]
pub struct Options {
    /// --storage sqlite|raft|postgres|mysql|etcd, --members 3, --seed N, --duration 1h, ...; --help lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

pub fn run(root: &Path, cache: &Cache, versions: &Versions, options: &Options) -> Result<()> {
    let release = cargo::build_release(root, &["conformance", "kine-rs"])?;
    let mut test = Command::new(release.join("soak"));
    test.args(&options.arguments).env("K0S_TEST_KINE", release.join("kine"));
    if options.arguments.iter().any(|argument| argument == "etcd" || argument == "--storage=etcd") {
        test.env("K0S_TEST_BIN_DIR", upstream::build(cache, versions, &["etcd", "kine"])?);
    }
    cargo::run(&mut test)
}
