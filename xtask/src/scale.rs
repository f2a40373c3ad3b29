//! `cargo xtask scale`: builds Kubernetes, kwok and k0s, then starts the driver (crate `benches`) with their paths.

use std::num::NonZeroU32;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;

use crate::cache::Cache;
use crate::versions::Versions;
use crate::{cargo, upstream};

#[derive(Args)]
pub struct Options {
    /// Simulated nodes
    #[arg(long, default_value = "500")]
    nodes: NonZeroU32,
    /// Pods, at most 80 for each node
    #[arg(long, default_value = "5000")]
    pods: NonZeroU32,
    /// Number of times that all pods are replaced
    #[arg(long, default_value_t = 3)]
    replacements: u32,
    /// Datastore of the cluster
    #[arg(long, default_value = "raft", value_parser = ["raft", "sqlite"])]
    storage: String,
    /// Run the datastore in separate processes, to compare their resource usage
    #[arg(long, value_parser = ["ours", "etcd"], conflicts_with = "storage")]
    external: Option<String>,
    /// Number of members of the external datastore
    #[arg(long, default_value = "1", requires = "external")]
    members: NonZeroU32,
    /// Existing k0s executable [default: a release build of this checkout]
    #[arg(long, value_name = "FILE")]
    k0s: Option<PathBuf>,
}

pub fn run(root: &Path, cache: &Cache, versions: &Versions, options: &Options) -> Result<()> {
    let k0s = cargo::given_or_built_k0s(root, options.k0s.as_deref())?;
    let upstream = upstream::build(cache, versions, &["kubernetes", "kwok"])?;
    // The driver mostly waits, so it needs no release build.
    let mut driver = Command::new("cargo");
    driver.current_dir(root).args(["run", "--quiet", "--locked", "--package", "benches", "--", "scale"]);
    driver
        .arg("--k0s")
        .arg(k0s)
        .arg("--upstream")
        .arg(upstream)
        .arg("--work-dir")
        .arg(cache.scratch("scale"));
    driver.args(["--nodes", &options.nodes.to_string(), "--pods", &options.pods.to_string()]);
    driver.args(["--replacements", &options.replacements.to_string(), "--storage", &options.storage]);
    if let Some(external) = &options.external {
        let program = match external.as_str() {
            "etcd" => upstream::build(cache, versions, &["etcd"])?.join("etcd"),
            _ => cargo::build_release(root, &["kine-rs"])?.join("kine"),
        };
        driver.arg("--external").arg(program).args(["--members", &options.members.to_string()]);
    }
    // The driver replaces this process, so that the driver receives the signals, and the shell waits until the cluster is stopped.
    Err(driver.exec()).context("cannot run cargo")
}
