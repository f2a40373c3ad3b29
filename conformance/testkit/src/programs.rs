//! Paths of the programs that tests start.
//!
//! `K0S_TEST_BIN_DIR` is the directory that `cargo xtask upstream` prints. It has no default, because tests often run as root. Our own
//! programs are taken from cargo's build directory, unless `K0S_TEST_KINE` or `K0S_TEST_K0S` gives another path.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

const BIN_DIR_ADVICE: &str = "run `make test`, or export K0S_TEST_BIN_DIR=$(cargo xtask upstream)";

/// Directory with upstream's programs, clients and images.
pub fn bin_dir() -> PathBuf {
    find_bin_dir().unwrap_or_else(|error| panic!("{error:#}"))
}

/// Like [`upstream_path`], but fails the test if the program is missing.
pub fn upstream(program: &str) -> PathBuf {
    upstream_path(program).unwrap_or_else(|error| panic!("{error:#}"))
}

/// Like [`kine_path`], but fails the test if the program is missing.
pub fn kine() -> PathBuf {
    kine_path().unwrap_or_else(|error| panic!("{error:#}"))
}

/// Path of our k0s binary.
pub fn k0s() -> PathBuf {
    own_path("k0s", "K0S_TEST_K0S").unwrap_or_else(|error| panic!("{error:#}"))
}

/// Path of a program that `cargo xtask upstream` provides.
///
/// # Errors
/// When it does not exist.
pub fn upstream_path(program: &str) -> Result<PathBuf> {
    existing(find_bin_dir()?.join(program), BIN_DIR_ADVICE)
}

/// Path of our kine binary.
///
/// # Errors
/// When it was not built.
pub fn kine_path() -> Result<PathBuf> {
    own_path("kine", "K0S_TEST_KINE")
}

/// Returns a link named `etcd` in `dir` that points to our kine. Under that name, our kine takes etcd's flags.
///
/// # Errors
/// When kine was not built, or the link can't be made.
pub fn kine_named_etcd(dir: &Path) -> Result<PathBuf> {
    let link = dir.join("etcd");
    if !link.exists() {
        fs::create_dir_all(dir).context("a directory for the link")?;
        symlink(kine_path()?, &link).context("a link to kine")?;
    }
    Ok(link)
}

fn find_bin_dir() -> Result<PathBuf> {
    let dir = std::env::var_os("K0S_TEST_BIN_DIR");
    dir.map(PathBuf::from).with_context(|| format!("K0S_TEST_BIN_DIR is not set: {BIN_DIR_ADVICE}"))
}

fn own_path(program: &str, variable: &str) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(variable) {
        return existing(path.into(), &format!("{variable} must be our {program}"));
    }
    let advice = format!("run `cargo build --workspace` with the test's profile, or set {variable}");
    let own = std::env::current_exe().context("this test's own path")?;
    let profile = own.ancestors().find(|dir| dir.join("deps").is_dir());
    existing(profile.with_context(|| format!("{program} was not found: {advice}"))?.join(program), &advice)
}

fn existing(path: PathBuf, advice: &str) -> Result<PathBuf> {
    ensure!(path.is_file(), "{} does not exist: {advice}", path.display());
    Ok(path)
}
