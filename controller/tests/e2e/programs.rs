//! The Kubernetes programs report their version, and k0s adapts to that version.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use testkit::node::Cluster;
use testkit::process::run;
use testkit::programs::upstream;
use testkit::wait::until;

use crate::refusals::error_of;

pub fn the_server_names_its_build(cluster: &Cluster) {
    let version = cluster.kubectl_json(&["version"]);
    for side in ["clientVersion", "serverVersion"] {
        assert_eq!(version[side]["gitVersion"], format!("v{}+k0s", controller::release::KUBERNETES));
    }
}

pub fn a_sole_server_holds_no_leases_and_k0s_keeps_its_endpoints(cluster: &Cluster) {
    let endpoint = format!("--endpoints=unix://{}", cluster.run_dir().join("kine/kine.sock").display());
    let keys = run(Command::new(upstream("etcdctl")).args([
        &endpoint,
        "get",
        "--prefix",
        "--keys-only",
        "/registry/",
    ]));
    for directory in ["/masterleases/", "/peerserverleases/", "/leases/kube-system/apiserver-"] {
        assert!(!keys.contains(directory), "{directory}");
    }
    cluster.kubectl(&["delete", "endpointslice/kubernetes", "--wait=false"]);
    assert_eq!(
        field(cluster, "default", "endpointslice/kubernetes", ".ports[0].port"),
        cluster.port.to_string()
    );
}

/// Waits until the object exists, and returns the value at a JSONPath.
pub fn field(cluster: &Cluster, namespace: &str, object: &str, path: &str) -> String {
    until(object, || {
        let output =
            cluster.try_kubectl(&["-n", namespace, "get", object, &format!("-ojsonpath={{{path}}}")]);
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    })
}

/// Writes a wrapper into `dir` that runs the real program, but reports another version.
fn disguise(dir: &Path, name: &str, version: &str) {
    let script = format!(
        "#!/bin/sh\ncase $1 in --version | version) echo {version} ;; *) exec {} \"$@\" ;; esac\n",
        upstream(name).display()
    );
    fs::write(dir.join(name), script).unwrap();
    fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn k0s_follows_the_release_of_its_programs_and_refuses_one_that_does_not_fit_the_data() {
    let mut cluster = Cluster::new();
    let dir = cluster.dir().to_owned();
    let bin_dir = format!("--bin-dir={}", dir.display());
    let release = |version: &str| disguise(&dir, "kube-apiserver", &format!("Kubernetes v{version}"));
    symlink(upstream("kubectl"), dir.join("kubectl")).unwrap();
    disguise(&dir, "helm", "v3.19.0");
    release("1.35.2");
    cluster.run_api_alone();
    cluster.use_storage_of_config("etcd");
    cluster.arguments.extend([bin_dir.clone(), "--sole-controller".to_owned()]);
    cluster.start();
    cluster.wait_until_up();
    assert!(cluster.log().contains("/helm has the version \"v3.19.0\""), "{}", cluster.log());
    let image = field(&cluster, "kube-system", "daemonset/kube-proxy", "..containers[0].image");
    assert_eq!(image, "quay.io/k0sproject/kube-proxy:v1.35.2");
    assert!(cluster.k0s(&["airgap", "list-images"]).contains(&image));
    for name in ["worker-config-default-1.35", "k0s-kubernetes-1.35"] {
        field(&cluster, "kube-system", &format!("configmap/{name}"), ".kind");
    }
    a_sole_server_holds_no_leases_and_k0s_keeps_its_endpoints(&cluster);
    assert!(
        error_of(cluster.command(&["token", "create", "--role=controller"])).contains("--sole-controller")
    );
    let backup = dir.join("backup.tar.gz");
    fs::write(&backup, cluster.command(&["backup", "--save-path=-"]).output().unwrap().stdout).unwrap();
    cluster.kill();

    let restored = Cluster::new();
    let restore =
        || restored.command(&["restore", backup.to_str().unwrap(), "--config-out=/dev/null", &bin_dir]);
    for (version, way_out) in
        [("1.34.9", "cannot be downgraded"), ("1.37.0", "run 1.36 on all controllers first")]
    {
        release(version);
        for error in [error_of(cluster.controller(&[])), error_of(restore())] {
            assert!(
                error.contains(&format!("kube-apiserver is {version}")) && error.contains(way_out),
                "{error}"
            );
        }
    }
    assert!(!restored.data_dir().join("pki").exists());

    run(restore().env("K0S_IGNORE_VERSION_SKEW", "1"));

    release("1.36.0");
    cluster.arguments.pop();
    cluster.start();
    cluster.wait_until_up();
    field(&cluster, "kube-system", "configmap/k0s-kubernetes-1.36", ".kind");
    cluster.kill();
    release("1.35.2");
    assert!(error_of(cluster.controller(&[])).contains("data is of Kubernetes 1.36"));

    // When k0s starts on data that is new to it, such as upstream's or restored data, it checks the Kubernetes version before it changes
    // anything.
    release("1.37.0");
    assert!(error_of(restored.controller(&[&bin_dir])).contains("data is of Kubernetes 1.35"));
    assert!(!restored.data_dir().join("datastore").exists());
}
