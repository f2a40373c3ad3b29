//! Reads the releases of the programs that k0s runs from the file with the versions that `cargo xtask upstream` builds.

use std::{env, fs};

const VERSIONS: &str = "../upstream/versions.toml";
const IN_BUNDLE: &str = "K0S_IN_BUNDLE";

fn main() {
    println!("cargo::rerun-if-changed={VERSIONS}");
    let versions = fs::read_to_string(VERSIONS).expect("the file is part of the repository");
    let number =
        versions.lines().find_map(|line| line.strip_prefix("number = ")).expect("the table k0s has it");
    println!("cargo::rustc-env=K0S_NUMBER={number}");
    // For `k0s fetch`. A bundle has its programs inside, and must not depend on where it was built.
    println!("cargo::rerun-if-env-changed={IN_BUNDLE}");
    let package = env::var("CARGO_MANIFEST_DIR").ok().filter(|_| env::var_os(IN_BUNDLE).is_none());
    println!("cargo::rustc-env=K0S_SOURCE_DIR={}", package.unwrap_or_default());
    for name in ["containerd", "konnectivity", "kubernetes", "runc"] {
        let group = versions.split(&format!("[groups.{name}]\n")).nth(1).expect("it is one of the groups");
        let line = group.lines().find_map(|line| line.strip_prefix("version = "));
        let version = line.expect("every group has a version").trim_matches('"');
        println!("cargo::rustc-env=K0S_{}_VERSION={version}", name.to_uppercase());
    }
}
