//! Reads the releases of the programs that k0s runs from `upstream/versions.toml`, which lists what `cargo xtask upstream` builds.

use std::{env, fs};

const VERSIONS: &str = "../upstream/versions.toml";
const IN_BUNDLE: &str = "K0S_IN_BUNDLE";
/// This environment variable selects Kubernetes: a minor release from `versions.toml`, or the full version of
/// programs that were built elsewhere.
const KUBERNETES: &str = "K0S_KUBERNETES";

fn main() {
    println!("cargo::rerun-if-changed={VERSIONS}");
    let versions = fs::read_to_string(VERSIONS).expect("the file is part of the repository");
    let number =
        versions.lines().find_map(|line| line.strip_prefix("number = ")).expect("the table k0s has it");
    println!("cargo::rustc-env=K0S_NUMBER={number}");
    // `k0s fetch` needs the source directory. A bundle (the self-contained k0s binary) has its programs inside, and must not depend
    // on where it was built.
    println!("cargo::rerun-if-env-changed={IN_BUNDLE}");
    let package = env::var("CARGO_MANIFEST_DIR").ok().filter(|_| env::var_os(IN_BUNDLE).is_none());
    println!("cargo::rustc-env=K0S_SOURCE_DIR={}", package.unwrap_or_default());
    let version = |table: &str| {
        let mut lines = versions.split(&format!("[{table}]\n")).nth(1)?.lines();
        Some(lines.find_map(|line| line.strip_prefix("version = "))?.trim_matches('"'))
    };
    let of_group = |name: &str| version(&format!("groups.{name}")).expect("it is one of the groups");
    for name in ["containerd", "konnectivity", "runc"] {
        println!("cargo::rustc-env=K0S_{}_VERSION={}", name.to_uppercase(), of_group(name));
    }
    println!("cargo::rerun-if-env-changed={KUBERNETES}");
    let (chosen, newest) = (env::var(KUBERNETES).unwrap_or_default(), of_group("kubernetes"));
    let kubernetes = match version(&format!("minors.{chosen:?}")) {
        Some(earlier) => earlier,
        None if chosen.is_empty() || newest.starts_with(&format!("{chosen}.")) => newest,
        None if chosen.split('.').map(|part| part.parse::<u32>().is_ok()).eq([true; 3]) => &chosen,
        None => panic!("{KUBERNETES} is {chosen:?}: give a minor release that {VERSIONS} has"),
    };
    println!("cargo::rustc-env=K0S_KUBERNETES_VERSION={kubernetes}");
}
