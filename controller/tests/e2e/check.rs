//! Runs `k0s check` on the clusters of other tests. `long::breakages` tests it against faults.

use std::collections::BTreeSet;

use serde_json::Value;
use testkit::node::Cluster;
use testkit::wait::until;

/// Runs `k0s check` once, and returns the outcomes whose result is one of `results`.
pub fn outcomes(cluster: &Cluster, arguments: &[&str], results: &[&str]) -> Vec<Value> {
    let output = cluster.command(&["check", "-o", "json"]).args(arguments).output().unwrap();
    let summary: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let all = summary["probes"].as_array().unwrap();
    let has_passed = all.iter().all(|outcome| outcome["result"] != "failed");
    assert_eq!((summary["passed"].as_bool(), output.status.success()), (Some(has_passed), has_passed));
    all.iter().filter(|outcome| results.iter().any(|result| outcome["result"] == *result)).cloned().collect()
}

/// Asserts that `k0s check` passes, and returns the probes that it skipped.
pub fn passes(cluster: &Cluster) -> BTreeSet<String> {
    let others = outcomes(cluster, &["--timeout=5m"], &["failed", "skipped"]);
    assert!(others.iter().all(|outcome| outcome["result"] == "skipped"), "{others:#?}");
    others.iter().map(|outcome| outcome["probe"].as_str().unwrap().to_owned()).collect()
}

pub fn leftovers(cluster: &Cluster) -> String {
    cluster.kubectl(&[
        "get",
        "jobs,pods,services,networkpolicies",
        "-A",
        "-l",
        "k0s.k0sproject.io/check",
        "-o",
        "name",
    ])
}

pub fn it_passes_and_leaves_nothing(cluster: &Cluster) {
    assert_eq!(passes(cluster), ["virtual-address".to_owned()].into());
    assert_eq!(leftovers(cluster), "");
    let failed = outcomes(cluster, &["--node=nobody"], &["failed"]);
    assert!(failed.iter().any(|outcome| outcome["subject"] == "nobody"), "{failed:?}");
}

pub fn a_worker_exports_its_readiness(controller: &Cluster, worker: &Cluster) {
    let (pki, address) = (controller.data_dir().join("pki"), &worker.host().address);
    let get = |login: &str| {
        worker.host().run(&format!("cd {}; curl -s --noproxy '*' -w '%{{http_code}}' --cacert ca.crt {login} https://{address}:9444/metrics || :", pki.display()))
    };
    until("the worker's metrics", || {
        get("--cert admin.crt --key admin.key").contains("\nk0s_ready 1\n").then_some(())
    });
    assert!(get("").ends_with("401"));
}
