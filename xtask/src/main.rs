//! `cargo xtask`: developer tasks, which the Makefile calls as well.
//!
//! Progress goes to stderr. stdout carries only the result (a path), so that `dir=$(cargo xtask kubernetes)` works. [`upstream`]
//! builds the third-party programs, and [`images`] builds the system images. [`bench`], [`differential`] and [`suites`] compare our
//! datastore with other datastores. Nothing in this crate is part of the product.

mod arch;
mod bench;
mod bundle;
mod cache;
mod cargo;
mod conformance;
mod debian;
mod differential;
mod download;
mod failovers;
mod files;
mod go;
mod go_command;
mod go_progress;
mod images;
mod official;
mod patched;
mod proxy;
mod python;
mod release;
mod sbom;
mod scale;
mod simulate;
mod soak;
mod suites;
mod tree;
mod upgrade;
mod upstream;
mod versions;
mod xtables;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand};

use crate::arch::Arch;
use crate::cache::Cache;
use crate::versions::Versions;

#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", about = "Developer tasks of this repository")]
struct Cli {
    /// Architecture to build programs, images and bundles for [default: this machine's]
    #[arg(long, global = true)]
    arch: Option<Arch>,
    /// Directory with official programs, which the tasks bundle, images and node use instead of building the programs
    #[arg(long, global = true, value_name = "DIR")]
    from: Option<PathBuf>,
    /// Fail instead of building or downloading a program or an image that the cache lacks
    #[arg(long, global = true)]
    cached: bool,
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Build the Kubernetes binaries (or download the official ones) and print their directory
    Kubernetes(Kubernetes),
    /// Build every program that k0s starts on a node (Kubernetes, containerd, runc, konnectivity) and print the directory
    Node {
        /// Leave out konnectivity and Helm, which a first pod does not need
        #[arg(long)]
        first: bool,
    },
    /// Download the official releases of Kubernetes, containerd, runc and Helm, verify their SHA-256, and print the directory
    Published {
        /// Server that has the files under <URL>/<maker's host>/<path>
        #[arg(long, value_name = "URL")]
        mirror: Option<String>,
        /// Download nothing, and fail unless every server answers within a few seconds
        #[arg(long)]
        probe: bool,
    },
    /// For make run: serve an HTTP proxy on the loopback address of the isolated host that xtask/host.sh starts with DIR
    Proxy { dir: PathBuf, port: u16 },
    /// Build the system images as one file that k0s imports, and print its path
    Images {
        /// Build only the images that a first pod needs
        #[arg(long)]
        first: bool,
    },
    /// Build the container image of k0s, and print the path of its archive
    Image {
        /// Pack this k0s binary, which `bundle` has made, instead of building one
        #[arg(long, value_name = "FILE")]
        bundle: Option<PathBuf>,
    },
    /// Build k0s as one file with all programs inside, and print its path
    Bundle(bundle::Options),
    /// Build the signed files of a release for every architecture, and print their directory
    Release(release::Options),
    /// Copy the programs of a node and the system images to a directory, as `k0s fetch` needs them
    Programs { dir: PathBuf },
    /// Build the programs that tests and benchmarks compare our programs with (etcd, etcdctl, etcdutl, Go kine) and print the directory
    Peers,
    /// Build the add-ons that the manual recommends, and print the directory with their charts and images
    Addons,
    /// Build the named groups of programs that upstream/versions.toml defines, and print the directory with their programs
    Groups {
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Build every program that tests run, with clients and test suites, and print the directory
    Upstream,
    /// Move a group of upstream/versions.toml to another upstream release
    Upgrade(upgrade::Options),
    /// Measure our datastore, etcd and kine with SQLite in one run
    Bench(bench::Options),
    /// Run random programs on our datastore and on etcd, and show the first reply that differs
    #[command(disable_help_flag = true)]
    Differential(differential::Options),
    /// Run writes, compactions and faults on a large store, and compare every answer with a model
    #[command(disable_help_flag = true)]
    Soak(soak::Options),
    /// Kill the leader of three controllers again and again, and measure how long writes wait
    Failovers(failovers::Options),
    /// Run a control plane with 500 simulated nodes and 5,000 pods, and replace all pods three times
    Scale(scale::Options),
    /// Run simulated raft clusters with every kind of fault, on all cores
    Simulate(simulate::Options),
    /// Run the test suites of Kubernetes' storage and of etcd on our datastore
    #[command(disable_help_flag = true)]
    Suites(suites::Options),
    /// Run Kubernetes' conformance tests on a cluster of one node, as root
    Conformance(conformance::Options),
}

#[derive(Args)]
struct Kubernetes {
    /// Fetch the official release and verify its SHA-256 instead of compiling (needs curl and internet access)
    #[arg(long)]
    download: bool,
    /// Download server [default: the project's own, from upstream/versions.toml]
    #[arg(long, requires = "download", value_name = "URL")]
    base_url: Option<String>,
}

fn main() -> Result<()> {
    let cli = Cli::parse();
    if let Some(arch) = cli.arch {
        arch.set_target();
    }
    let root = workspace_root()?;
    let sources = root.join("upstream");
    let mut versions =
        Versions::read(&sources)?.with_minor(&std::env::var(versions::KUBERNETES).unwrap_or_default())?;
    if let Some(dir) = &cli.from {
        anyhow::ensure!(
            matches!(cli.task, Task::Bundle(_) | Task::Images { .. } | Task::Node { .. }),
            "--from is for bundle, images and node"
        );
        official::adopt(&mut versions, dir)?;
    }
    let cache = Cache::from_environment()?;
    let cache = if cli.cached { cache.read_only() } else { cache };
    match cli.task {
        Task::Kubernetes(Kubernetes { download: true, base_url }) => {
            print_path(download::install(&cache, versions.group("kubernetes")?, base_url.as_deref())?)
        }
        Task::Kubernetes(_) => {
            print_path(upstream::build(&cache, &versions, &["kubernetes", "konnectivity"])?)
        }
        Task::Node { first: false } => print_path(upstream::for_node(&cache, &versions)?),
        Task::Node { first: true } => print_path(upstream::for_first_pod(&cache, &versions)?),
        Task::Published { mirror, probe: true } => upstream::probe_published(&versions, mirror.as_deref()),
        Task::Published { mirror, .. } => {
            print_path(upstream::published(&cache, &versions, mirror.as_deref())?)
        }
        Task::Proxy { dir, port } => proxy::run(&dir, port),
        Task::Images { first: false } => print_path(images::build(&cache, &versions, &sources)?.system),
        Task::Images { first: true } => print_path(images::for_first_pod(&cache, &versions, &sources)?),
        Task::Image { bundle } => print_path(release::image(&root, &cache, &versions, bundle)?),
        Task::Bundle(options) => print_path(bundle::run(&root, &cache, &versions, &options)?),
        Task::Release(options) => print_path(release::write(&root, &cache, &versions, &options)?),
        Task::Programs { dir } => bundle::copy_programs(&root, &cache, &versions, &dir),
        Task::Peers => print_path(upstream::build(&cache, &versions, &["etcd", "kine"])?),
        Task::Addons => print_path(upstream::addons(&cache, &versions, &sources)?),
        Task::Groups { names } => {
            print_path(upstream::build(&cache, &versions, &Vec::from_iter(names.iter().map(String::as_str)))?)
        }
        Task::Upstream => print_path(upstream::for_tests(&cache, &versions, &root)?),
        Task::Upgrade(options) => upgrade::run(&root, &versions, &options),
        Task::Bench(options) => bench::run(&root, &cache, &versions, &options),
        Task::Differential(options) => differential::run(&root, &cache, &versions, &options),
        Task::Soak(options) => soak::run(&root, &cache, &versions, &options),
        Task::Failovers(options) => failovers::run(&root, &cache, &versions, &options),
        Task::Scale(options) => scale::run(&root, &cache, &versions, &options),
        Task::Simulate(options) => simulate::run(&root, &options),
        Task::Suites(options) => suites::run(&root, &cache, &versions, &options),
        Task::Conformance(options) => conformance::run(&root, &cache, &versions, &options),
    }
}

fn print_path(path: PathBuf) -> Result<()> {
    println!("{}", path.display());
    Ok(())
}

/// Returns the root of the checkout that `cargo xtask` was called in. It is read at run time, because several clones may share
/// one target directory and so one xtask binary.
fn workspace_root() -> Result<PathBuf> {
    let xtask =
        std::env::var_os("CARGO_MANIFEST_DIR").context("run this as `cargo xtask`, inside the checkout")?;
    let root = PathBuf::from(xtask).parent().context("CARGO_MANIFEST_DIR has no parent")?.to_owned();
    Ok(root)
}
