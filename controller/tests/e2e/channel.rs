//! A controller follows an update channel without an operator, and the checks before an upgrade predict what the upgrade would do.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use controller::release::{KUBERNETES, architecture};
use serde_json::{Value, json};
use testkit::node::Cluster;
use testkit::process::stderr;
use testkit::programs::{bin_dir, k0s};
use testkit::wait::until;

use crate::charts::apply;
use crate::refusals::error_of;
use crate::upgrade::{annotate, broken, description};

/// The release that [`broken`] claims to be.
const BAD: &str = "v1.37.9+k0s.999";
const OPEN: &str = "48h";
const CLOSED: &str = "0s";
const WAITS: &str = "waits, because the maintenance window of the UpdateConfig stable is closed";

#[test]
fn a_channel_retries_keeps_its_window_and_cleans_up_after_a_failure() {
    let cluster = started(&[]);
    let name = format!("k0s-{BAD}-{}", architecture());
    let bundle = name.replacen("k0s", "k0s-airgap-bundle", 1);
    let images = cluster.data_dir().join("images");
    // These files make k0s treat the machine as a node that gets its images from bundles.
    fs::create_dir_all(cluster.data_dir().join("containerd")).unwrap();
    fs::create_dir_all(&images).unwrap();
    fs::write(images.join("own.tar"), "").unwrap();
    fs::copy(bin_dir().join("test-images.tar"), cluster.dir().join(&bundle)).unwrap();

    offer(&cluster, BAD, &cluster.dir().join(&name));
    follow_channel(&cluster, OPEN, &[]);
    until_an_event_says(&cluster, "again (retry 2)");
    annotate(&cluster, "paused=true");
    broken(cluster.dir(), &name, "exit 0");
    until_the_plan_says(&cluster, "has the annotation autopilot.k0sproject.io/paused");
    assert!(images.join(&bundle).exists());

    follow_channel(&cluster, CLOSED, &[]);
    annotate(&cluster, "paused-");
    until_the_plan_says(&cluster, WAITS);
    assert!(!cluster.log().contains("restarting to try"));

    // Make the Plan fail before the new release is tried, because a rollback of that trial would remove the image bundle anyway.
    for (name, label) in [("k0s-check-1", "k0s-check-1"), ("k0s-pull-1", "pull")] {
        make_pod(
            &cluster,
            json!({"namespace": "kube-system", "name": name, "labels": {"k0s.k0sproject.io/check": label}}),
        );
    }
    let has_pod = |name| cluster.kubectl(&["get", "pods", "-nkube-system"]).contains(name);
    report(&cluster, cluster.kubectl(&["get", "controlnodes", "-oname"]).trim(), "Failed");
    until_the_plan(&cluster, "has failed", |plan| plan["status"]["state"] == "ApplyFailed");
    assert!(!has_pod("k0s-check-1"));
    until("the bundle to be removed", || (!images.join(&bundle).exists()).then_some(()));
    assert!(images.join("own.tar").exists());

    follow_channel(&cluster, OPEN, &[]);
    until_the_plan_says(&cluster, "rolled back to");
    until("the pod of the pull to be removed", || (!has_pod("k0s-pull-1")).then_some(()));
    let marks = cluster.kubectl_json(&["get", "plan/autopilot"])["metadata"]["annotations"].take();
    assert_eq!(marks["autopilot.k0sproject.io/restarted"], marks["autopilot.k0sproject.io/attempt"]);
    offer(&cluster, "v1.37.9+k0s.1000", &cluster.dir().join(&name));
    until_the_plan(&cluster, "is for the next release", |plan| plan["spec"]["id"] == "v1.37.9+k0s.1000");
}

#[test]
fn a_late_worker_is_drained_only_inside_the_window_and_its_lost_pods_are_named() {
    const LOST: &str = "no controller recreates them: default/bare on a";
    // A drain waits for network DaemonSets that are newer than the Plan. Disable them, because their pods could never start here.
    let cluster = started(&["--disable-components=kube-proxy,network-provider"]);
    make_nodes(&cluster);
    let owner =
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "a", "uid": "1", "controller": true});
    make_pod(&cluster, json!({"namespace": "default", "name": "bare"}));
    make_pod(&cluster, json!({"namespace": "default", "name": "owned", "ownerReferences": [owner]}));
    let file = broken(cluster.dir(), "new", "exit 0");
    let commands =
        [json!({"k0supdate": {"targets": {"workers": {"discovery": {"static": {"nodes": ["a"]}}}}}})];
    offer(&cluster, BAD, &file);
    follow_channel(&cluster, OPEN, &commands);
    until_the_plan(&cluster, "has skipped the worker", |plan| plan["status"]["state"] == "Completed");

    let ready = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}}).to_string();
    cluster.kubectl(&["patch", "node", "a", "z", "--subresource=status", "-p", &ready]);
    report(&cluster, "node/a", "Downloading");
    until_the_plan_says(&cluster, "a: Downloading");
    follow_channel(&cluster, CLOSED, &commands);
    report(&cluster, "node/a", "Cordoning");
    until_the_plan_says(&cluster, WAITS);
    let is_cordoned = || cluster.kubectl_json(&["get", "node/a"])["spec"]["unschedulable"] == true;
    assert!(!is_cordoned());

    // Two disruption budgets for one pod make the dry run fail before it waits for test pods, which cannot start here.
    cluster.kubectl(&[
        "patch",
        "pod/owned",
        "--subresource=status",
        "-p",
        r#"{"status": {"phase": "Running"}}"#,
    ]);
    for name in ["first", "second"] {
        let spec = json!({"selector": {}});
        apply(
            &cluster,
            &json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": name}, "spec": spec}),
        );
    }
    let said = stderr(&cluster.command(&["upgrade", "--dry-run", file.to_str().unwrap()]).output().unwrap());
    assert!(said.contains(LOST) && !said.contains("default/owned"), "{said}");
    cluster.kubectl(&["delete", "pdb", "--all"]);

    follow_channel(&cluster, OPEN, &commands);
    until_an_event_says(&cluster, LOST);
    assert!(is_cordoned());
    follow_channel(&cluster, CLOSED, &commands);
    cluster.kubectl(&["delete", "pods", "--all", "--force"]);
    until("the drain to end outside the window", || {
        (signal_of(&cluster, "node/a")?["status"]["status"] == "ApplyingUpdate").then_some(())
    });
}

#[test]
fn a_setting_that_the_emulated_release_lacks_is_refused_before_the_upgrade() {
    let previous = KUBERNETES.split('.').nth(1).unwrap().parse::<u32>().unwrap() - 1;
    let mut cluster = Cluster::new();
    cluster.run_api_alone();
    cluster.use_storage_of_config("etcd");
    cluster.install_copy();
    // This kube-apiserver refuses one flag when it emulates an older version, as the real one refuses a new feature gate.
    let programs = cluster.dir().join("bin");
    let server = programs.join("kube-apiserver");
    let refusal =
        r#"case "$*" in *--emulated-version*--min-request-timeout*) echo "Error: too new" >&2; exit 1; esac"#;
    fs::create_dir(&programs).unwrap();
    fs::write(&server, format!("#!/bin/sh\n{refusal}\nexec {}/kube-apiserver \"$@\"\n", bin_dir().display()))
        .unwrap();
    fs::set_permissions(&server, fs::Permissions::from_mode(0o755)).unwrap();
    fs::copy(bin_dir().join("kubectl"), programs.join("kubectl")).unwrap();
    cluster.use_programs(&programs);
    let file = cluster.config();
    let plain = fs::read_to_string(&file).unwrap();
    let give = |argument: &str| {
        fs::write(&file, plain.replace("api: {", &format!("api: {{extraArgs: {{{argument}}}, "))).unwrap()
    };
    let validate = |cluster: &Cluster| {
        let mut validate = cluster.command(&["config", "validate", "--config", file.to_str().unwrap()]);
        validate.env("PATH", &programs);
        validate
    };
    give("min-request-timeout: '900'");
    assert!(validate(&cluster).output().unwrap().status.success(), "a new cluster emulates nothing");

    give(&format!("emulated-version: '1.{previous}'"));
    cluster.start();
    cluster.wait_until_up();
    let record = format!("configmap/k0s-kubernetes-1.{previous}");
    until("the record", || {
        cluster.try_kubectl(&["get", "-nkube-system", &record]).status.success().then_some(())
    });
    give("min-request-timeout: '900'");
    let is_refusal =
        |said: &str| said.contains("too new") && said.contains(&format!("emulate Kubernetes 1.{previous}"));
    // The command can find the modified kube-apiserver only through the running controller's `--bin-dir`.
    let said = error_of(cluster.command(&["upgrade", "--dry-run", k0s().to_str().unwrap()]));
    assert!(is_refusal(&said), "{said}");
    cluster.signal("TERM");
    cluster.wait_until_ended();
    let said = error_of(validate(&cluster));
    assert!(is_refusal(&said), "{said}");
}

fn started(arguments: &[&str]) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.arguments.extend(arguments.iter().map(|&argument| argument.to_owned()));
    cluster.run_api_alone();
    cluster.install_copy();
    cluster.set_variable("K0S_UPDATE_PERIOD", "1s");
    cluster.start();
    cluster.wait_until_up();
    until("the leader to serve Plans", || {
        let listed = cluster.try_kubectl(&["get", "plans,updateconfigs,controlnodes"]);
        (listed.status.success() && !listed.stdout.is_empty()).then_some(())
    });
    cluster
}

/// Creates Nodes that are powered off. Pods can move from `a` only to `z`, which is not on the first page of the list of Nodes.
fn make_nodes(cluster: &Cluster) {
    let reserved =
        (0..50).map(|number| (format!("b-{number}"), json!([{"key": "gpu", "effect": "NoSchedule"}])));
    let all = reserved.chain(["a", "z"].map(|name| (name.to_owned(), json!([]))));
    let node = |(name, taints): (String, Value)| {
        let labels = json!({"kubernetes.io/os": "linux", "kubernetes.io/arch": architecture()});
        let status = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}, "spec": {"taints": taints}, "status": status})
    };
    apply(cluster, &json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(all.map(node))}));
    cluster.kubectl(&["taint", "node", "a", "z", "node.kubernetes.io/not-ready-"]);
}

fn make_pod(cluster: &Cluster, metadata: Value) {
    let account = json!({"name": "default", "namespace": metadata["namespace"]});
    apply(cluster, &json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": account}));
    let spec = json!({"nodeName": "a", "containers": [{"name": "a", "image": "none"}]});
    apply(cluster, &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}));
}

/// Applies an UpdateConfig whose maintenance window opens every midnight and lasts for `length`.
fn follow_channel(cluster: &Cluster, length: &str, commands: &[Value]) {
    let spec = json!({
        "updateServer": format!("file://{}", cluster.dir().display()),
        "upgradeStrategy": {"type": "periodic", "periodic": {"startTime": "00:00", "length": length}},
        "planSpec": {"commands": commands},
    });
    let api = "autopilot.k0sproject.io/v1beta2";
    apply(
        cluster,
        &json!({"apiVersion": api, "kind": "UpdateConfig", "metadata": {"name": "stable"}, "spec": spec}),
    );
}

fn offer(cluster: &Cluster, version: &str, file: &Path) {
    let files = json!([{"os": "linux", "arch": architecture(), "k0s": format!("file://{}", file.display())}]);
    let index = json!({"version": version, "downloadURLs": files});
    fs::create_dir_all(cluster.dir().join("stable")).unwrap();
    fs::write(cluster.dir().join("stable/index.yaml"), index.to_string()).unwrap();
}

const SIGNAL: &str = "k0sproject.io/autopilot-signal-data";

fn signal_of(cluster: &Cluster, machine: &str) -> Option<Value> {
    serde_json::from_str(cluster.kubectl_json(&["get", machine])["metadata"]["annotations"][SIGNAL].as_str()?)
        .ok()
}

/// Waits until the leader has sent a machine its upgrade request (signal), and then reports `phase` on behalf of that machine.
fn report(cluster: &Cluster, machine: &str, phase: &str) {
    let mut signal = until("the signal", || signal_of(cluster, machine));
    signal["status"] = json!({"status": phase});
    cluster.kubectl(&["annotate", "--overwrite", machine, &format!("{SIGNAL}={signal}")]);
}

fn until_the_plan(cluster: &Cluster, what: &str, is_so: impl Fn(&Value) -> bool) {
    until(&format!("a Plan that {what}"), || {
        let printed = cluster.try_kubectl(&["get", "plan/autopilot", "-ojson"]).stdout;
        serde_json::from_slice(&printed).ok().filter(&is_so)
    });
}

fn until_the_plan_says(cluster: &Cluster, text: &str) {
    until_the_plan(cluster, &format!("says {text}"), |plan| description(&plan["status"]).contains(text));
}

fn until_an_event_says(cluster: &Cluster, text: &str) {
    until(text, || cluster.kubectl(&["get", "events"]).contains(text).then_some(()));
}
