//! Checks that certain jobs are implemented in only one place of the product, by searching for the calls and expressions that
//! each job needs.
//!
//! Tests may do these jobs in their own way, which is why this is not a list of clippy's disallowed methods.

use std::fs;
use std::path::{Path, PathBuf};

const PRODUCT: [&str; 9] = [
    "console/src",
    "controller/src",
    "internal",
    "kine-rs/bbolt/src",
    "kine-rs/src",
    "kine-rs/state/src",
    "payload/src",
    "raftstore/src",
    "worker/src",
];

#[test]
fn one_place_sets_up_tls() {
    let home = "internal/tls-setup/";
    check(
        &["default_provider", "ClientConfig::builder", "ServerConfig::builder", "load_native_certs"],
        home,
        &[],
    );
    // Database servers may present X.509 version 1 certificates, whose keys rustls cannot read.
    check(&["ServerCertVerifier for"], home, &["kine-rs/src/backend/sql/dial/trust.rs"]);
}

#[test]
fn one_place_replaces_a_file() {
    let exceptions = [
        // These files implement the disk traits for real disks. Simulations use other implementations.
        "raftstore/src/vfs.rs",
        "kine-rs/src/backend/raft/rowfiles/disk.rs",
        // After a crash, the next start needs the file under its old or its new name. `atomic_file::Draft` would remove it on an
        // error.
        "kine-rs/src/backend/files/image_files.rs",
        "kine-rs/src/snapshot/conversion.rs",
        // SQLite writes these files and their companions. Closing a second descriptor for them would release SQLite's locks.
        "kine-rs/src/backend/sqlite.rs",
        "kine-rs/src/backend/sqlite/fill.rs",
        // The code in these files only moves files or directories that exist already.
        "controller/src/backup/restore.rs",
        "controller/src/cli/fetch.rs",
        "controller/src/moving/files.rs",
        "controller/src/upgrade.rs",
        "kine-rs/src/backend/raft/rowfiles/import.rs",
        "kine-rs/src/cli/logs/rotation.rs",
        "kine-rs/src/snapshot/etcd_dir.rs",
        "worker/src/host/logs/files.rs",
        "worker/src/role/containerd/database.rs",
    ];
    check(&["fs::rename", ".persist("], "internal/atomic-file/", &exceptions);
}

#[test]
fn one_place_backs_off() {
    let exceptions = [
        // This file computes an election timetable that all members share. It does not compute pauses after failures.
        "raftstore/src/machine/elections.rs",
    ];
    let doublings = ["pause * 2", "2 * pause", "pause *= 2", "delay * 2", "after * 2", "saturating_pow("];
    check(&doublings, "internal/backoff/", &exceptions);
}

#[test]
fn one_place_downloads() {
    let download = "controller/src/upgrade/download/http.rs";
    // The S3 library makes the requests to a bucket.
    let bucket = "controller/src/backup/target/bucket.rs";
    check(&["https::client("], download, &[bucket]);
    // This client carries only a node's requests to the Kubernetes API.
    let of_node = "worker/src/host/kube_client/shared_connection.rs";
    check(
        &["reqwest::Client", "reqwest::get", "Client::builder"],
        "controller/src/os/https/client.rs",
        &[bucket, of_node],
    );
    check(&["client::conn::"], "worker/src/host/http.rs", &[]);
}

#[test]
fn one_place_makes_a_kubernetes_client() {
    // This file has only tests, and their client talks to a mock server.
    let tests = "controller/src/compat/stored_formats.rs";
    check(
        &["ClientBuilder::", "Client::try_", "kube::Client::new"],
        "worker/src/host/kube_client.rs",
        &[tests],
    );
}

#[test]
fn the_controller_does_not_call_the_json_gateway() {
    check(&["\"/v3/", "gateway::"], "controller/src/compat/datastore/gateway.rs", &["kine-rs/"]);
}

/// Fails if one of the texts in `signs` occurs outside `home` and `exceptions` (both are path prefixes), or if no such text occurs
/// in `home`.
fn check(signs: &[&str], home: &str, exceptions: &[&str]) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut found = Vec::new();
    for file in PRODUCT.iter().flat_map(|directory| sources(&root.join(directory))) {
        let text = fs::read_to_string(&file).unwrap();
        let lines = text.lines().take_while(|line| !line.ends_with("mod tests {")).map(str::trim);
        for (number, line) in (1..).zip(lines) {
            if !line.starts_with("//") && signs.iter().any(|sign| line.contains(sign)) {
                found.push(format!("{}:{number}: {line}", file.strip_prefix(root).unwrap().display()));
            }
        }
    }
    assert!(found.iter().any(|line| line.starts_with(home)), "{home} has none of {signs:?}");
    found.retain(|line| !exceptions.iter().chain([&home]).any(|allowed| line.starts_with(allowed)));
    assert!(found.is_empty(), "only {home} may do this:\n{}", found.join("\n"));
}

fn sources(path: &Path) -> Vec<PathBuf> {
    if path.file_stem().is_some_and(|name| name == "tests") {
        Vec::new()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        vec![path.to_owned()]
    } else if path.is_file() {
        Vec::new()
    } else {
        fs::read_dir(path).unwrap().flat_map(|entry| sources(&entry.unwrap().path())).collect()
    }
}
