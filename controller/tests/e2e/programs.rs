//! Our changes to upstream's programs: each initializes only its own packages, and kube-apiserver builds OpenAPI documents on demand and
//! renews its keys without writes.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use testkit::node::Cluster;
use testkit::process::run;
use testkit::programs::upstream;
use testkit::requirement;
use testkit::wait::until;

#[test]
fn a_program_does_not_initialize_the_packages_of_the_others() {
    let version = run(Command::new(upstream("kubectl")).args(["version", "--client", "-o", "json"]));
    let test = "a_program_does_not_initialize_the_packages_of_the_others";
    if !requirement::is_met(version.contains("\"go1.26"), "Go 1.26, which upstream/*/owninit knows", test) {
        return;
    }
    let traced =
        Command::new(upstream("kube-scheduler")).arg("--version").env("GODEBUG", "inittrace=1").output();
    let trace = String::from_utf8(traced.unwrap().stderr).unwrap();
    assert!(trace.contains("init k8s.io/kubernetes/cmd/kube-scheduler/app "), "{trace}");
    assert!(!trace.contains("init k8s.io/kubectl/") && !trace.contains("cmd/kubelet"), "{trace}");
}

pub fn openapi_describes_the_built_in_kinds(cluster: &Cluster) {
    let get = |path: &str| serde_json::from_str::<Value>(&cluster.kubectl(&["get", "--raw", path])).unwrap();
    let url = get("/openapi/v3")["paths"]["apis/apps/v1"]["serverRelativeURL"].take();
    let document = get(url.as_str().unwrap());
    assert!(document["components"]["schemas"]["io.k8s.api.apps.v1.Deployment"].is_object());
    // A client may have the hash of another release.
    assert_eq!(get("/openapi/v3/apis/apps/v1?hash=other"), document);
    let version = || get("/openapi/v3")["paths"]["version"]["serverRelativeURL"].take();
    let first = version();
    assert!(get(first.as_str().unwrap())["paths"]["/version/"].is_object());
    assert!((0..8).all(|_| version() == first), "the document of /version has two hashes");
    assert!(get("/openapi/v2")["definitions"]["io.k8s.api.core.v1.Pod"].is_object());
    assert!(cluster.kubectl(&["explain", "job.spec.backoffLimit"]).contains("retries"));
}

/// The revisions of the two keys with the API server's address, and when they were seen.
pub struct AddressKeys([Option<i64>; 2], Instant);

impl AddressKeys {
    /// Longer than their time to live.
    const OUTLIVED_AFTER: Duration = Duration::from_secs(17);

    pub fn of(cluster: &Cluster) -> AddressKeys {
        let revision = |directory| {
            let endpoint =
                format!("--endpoints=unix://{}", cluster.run_dir().join("kine/kine.sock").display());
            let found =
                run(Command::new(upstream("etcdctl"))
                    .args([&endpoint, "get", "--prefix", directory, "-w=json"]));
            serde_json::from_str::<Value>(&found).unwrap()["kvs"][0]["mod_revision"].as_i64()
        };
        AddressKeys(["/registry/masterleases/", "/registry/peerserverleases/"].map(revision), Instant::now())
    }

    /// On a busy machine a renewal can come too late, and is then a write.
    pub fn outlive_their_time_without_a_write(mut self, cluster: &Cluster) {
        until("the API server's keys to stay without a write", || {
            let now = AddressKeys::of(cluster);
            if now.0 != self.0 || now.0.contains(&None) {
                self = now;
                return None;
            }
            (now.1 - self.1 > Self::OUTLIVED_AFTER).then_some(())
        });
    }
}
