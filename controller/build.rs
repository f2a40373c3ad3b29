//! Reads the releases of the programs that k0s runs from the file with the versions that `cargo xtask upstream` builds.

use std::fs;

const VERSIONS: &str = "../upstream/versions.toml";

fn main() {
    println!("cargo::rerun-if-changed={VERSIONS}");
    let versions = fs::read_to_string(VERSIONS).expect("the file is part of the repository");
    for name in ["containerd", "konnectivity", "kubernetes", "runc"] {
        let group = versions.split(&format!("[groups.{name}]\n")).nth(1).expect("it is one of the groups");
        let line = group.lines().find_map(|line| line.strip_prefix("version = "));
        let version = line.expect("every group has a version").trim_matches('"');
        println!("cargo::rustc-env=K0S_{}_VERSION={version}", name.to_uppercase());
    }
}
