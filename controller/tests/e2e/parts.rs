//! Runs every part (reconciliation loop) of a controller against a real API server that refuses its writes for a while.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use serde_json::json;
use testkit::node::Cluster;
use testkit::process::run;
use testkit::wait::until;

use crate::charts::package;
use crate::reconciled::{request, write};

/// Denies the writes of k0s, except to objects that have `free` in their name or are named `default`. The test writes as another user.
const POLICY: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: freeze}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: ["*"], apiVersions: ["*"], operations: [CREATE, UPDATE], resources: ["*/*"]}]
  validations:
  - expression: request.userInfo.username != 'kubernetes-admin' || object.metadata.?name.orValue('').matches('free|^default$')
    message: it is frozen
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: freeze}
spec: {policyName: freeze, validationActions: [Deny]}
"#;

const AUTOPILOT: &str = "
{apiVersion: autopilot.k0sproject.io/v1beta2, kind: Plan, metadata: {name: autopilot}, spec: {id: a}}
---
apiVersion: autopilot.k0sproject.io/v1beta2
kind: UpdateConfig
metadata: {name: a, finalizers: [updateconfig.autopilot.k0sproject.io]}
spec: {updateServer: 'file:///none', upgradeStrategy: {cron: '0 0 29 2 *'}}
";

/// These objects are created twice: with the name `cold`, for which the policy denies writes, and with the name `free`.
const PAIRS: &str = "
apiVersion: v1
kind: Node
metadata: {name: NAME, labels: {node.k0sproject.io/role: edge}, annotations: {alpha.kubernetes.io/provided-node-ip: 192.0.2.9}}
---
apiVersion: helm.k0sproject.io/v1beta1
kind: Chart
metadata: {name: NAME, namespace: kube-system}
spec: {chartName: ./app-1.0.0.tgz}
";

/// A write that k0s must make. The fields are the subject under which `k0s status` reports its failure, the arguments for
/// `kubectl get`, and a text that kubectl prints after the write.
type Write = (&'static str, &'static str, &'static str);

const OF_PAIRS: [Write; 4] = [
    ("node cold", "node NAME", "node-role.kubernetes.io/edge"),
    ("cloud provider: node cold", "node NAME", "type: InternalIP"),
    ("chart cold", "-n kube-system chart NAME", "revision: 1"),
    ("stack cold", "configmap NAME", "stack-checksum"),
];
const ANSWERS: [Write; 10] = [
    ("node address of twin-a", "node twin-a", "shared-address"),
    ("release of this machine", "controlnodes", "k0s.k0sproject.io/release"),
    ("checks of workers", "node cold", "check-answer"),
    ("certificate request kubelet-serving", "csr kubelet-serving", "type: Approved"),
    ("machine that joins as n1", "csr kube-apiserver-client-kubelet", "type: Approved"),
    ("the ClusterConfig object", "-n kube-system events", "nonsense"),
    ("Plan autopilot", "plan autopilot", "state: Completed"),
    ("UpdateConfig a", "updateconfig a", "creationTimestamp"),
    ("upgrade of this machine", "controlnodes", "Failed"),
    ("system images", "-n kube-system configmap k0s-images", "creationTimestamp"),
];
/// Objects that k0s recreates after a deletion, each with an optional patch that k0s must revert.
const KEPT: [(Write, Option<&str>); 11] = [
    (("registries", "-n kube-system secret k0s-registries", "files: "), Some(r#"{"data":null}"#)),
    (
        ("certificates of the cluster", "-n kube-system configmap k0s-certificates", "BEGIN CERTIFICATE"),
        Some(r#"{"data":null}"#),
    ),
    (("spec.api.externalAddress", "endpoints kubernetes", "192.0.2.7"), Some(r#"{"subsets":null}"#)),
    (("spec.api.externalAddress", "endpointslice kubernetes", "192.0.2.7"), Some(r#"{"endpoints":[]}"#)),
    (
        ("service k0s-metrics", "-n kube-system service k0s-metrics", "name: https"),
        Some(r#"{"spec":{"ports":[{"port":1}]}}"#),
    ),
    (("ControlNode", "controlnodes", "kubernetes.io/os"), Some(r#"{"metadata":{"labels":null}}"#)),
    (
        ("EtcdMember", "etcdmember machine-0", "type: Joined"),
        Some(r#"{"status":{"conditions":null}} --subresource=status"#),
    ),
    (
        (
            "lease of this controller",
            "-n kube-node-lease leases -l app.kubernetes.io/name=k0s",
            "kubernetes-minor",
        ),
        Some(r#"{"metadata":{"annotations":null}}"#),
    ),
    (
        (
            "worker configuration",
            "-n kube-system configmaps -l app.kubernetes.io/component=worker-config",
            "pauseImage",
        ),
        None,
    ),
    (("definition of UpdateConfig", "crd updateconfigs.autopilot.k0sproject.io", "updateServer"), None),
    (("service k0s-metrics", "-n kube-system endpoints k0s-metrics", "ip: "), Some(r#"{"subsets":null}"#)),
];
/// The parts (reconciliation loops) for which this test refuses no write. The first seven write no object, and the last writes only
/// when k0s starts.
const NOT_REFUSED: [&str; 8] =
    ["relay", "releases", "nodes", "own-keys", "inventory", "ranges", "agreement", "first-configuration"];

#[test]
fn every_part_reports_a_refused_write_and_retries_it() {
    let mut cluster = Cluster::new();
    cluster.use_storage_of_config("etcd");
    cluster.run_api_alone();
    let port = testkit::ports::free_address().port();
    let flags = format!(
        "--enable-dynamic-config --enable-k0s-cloud-provider --enable-metrics-scraper --metrics-port={port}"
    );
    cluster.arguments.extend(flags.split(' ').map(str::to_owned));
    let config =
        fs::read_to_string(cluster.config()).unwrap() + "  registries: [{host: registry.example.com}]\n";
    fs::write(
        cluster.config(),
        config
            .replace("etcd: {", "etcd: {extraArgs: {name: machine-0}, ")
            .replace("api: {", "api: {externalAddress: 192.0.2.7, "),
    )
    .unwrap();
    cluster.start();
    cluster.wait_until_up();
    let (cluster, kept) = (&cluster, KEPT.map(|(write, _)| write));
    kept.iter().for_each(|write| made(cluster, write, ""));
    for stack in ["coredns", "kuberouter"] {
        until(stack, || cluster.log().contains(&format!("stack {stack} has")).then_some(()));
    }
    made(cluster, &("", "-n kube-system events", "SuccessfulReconcile"), "");

    freeze(cluster);
    ask_for_writes(cluster);
    for ((_, objects, _), patch) in KEPT {
        if let Some(patch) = patch {
            write(&cluster.dir().join("objects"), &kubectl(cluster, &format!("get {objects} -o yaml")));
            kubectl(cluster, &format!("patch -f objects --type=merge -p {patch}"));
        }
    }
    OF_PAIRS.iter().for_each(|write| made(cluster, write, "free"));
    let edited = KEPT.into_iter().filter_map(|(write, patch)| patch.map(|_| write));
    shown_and_repeated(cluster, &edited.chain(OF_PAIRS).chain(ANSWERS).collect::<Vec<_>>());
    assert!(!kubectl(cluster, "get updateconfig a -o yaml").contains("finalizers"));

    freeze(cluster);
    for (_, objects, _) in kept {
        kubectl(
            cluster,
            &format!("delete --wait=false {objects}{}", if objects.contains(' ') { "" } else { " --all" }),
        );
    }
    kubectl(cluster, "-n kube-system scale deployment coredns --replicas=7");
    an_own_manifest_comes_back(cluster);
    kubectl(
        cluster,
        r#"-n kube-system create configmap k0s-upgrade --from-literal=record={"stage":"Running"}"#,
    );
    let ended = ("upgrade of the cluster", "-n kube-system configmap k0s-upgrade", "Ended");
    shown_and_repeated(cluster, &[&kept[..], &[ended]].concat());
    assert!(kubectl(cluster, "-n kube-system get deployment coredns -o yaml").contains("replicas: 7"));

    // The controller writes the record of the Kubernetes version only while it has its Lease, so test this record separately.
    freeze(cluster);
    let maps = kubectl(cluster, "-n kube-system get configmaps -o name");
    kubectl(
        cluster,
        &format!(
            "-n kube-system delete {}",
            maps.lines().find(|name| name.contains("k0s-kubernetes-")).unwrap()
        ),
    );
    shown_and_repeated(
        cluster,
        &[("release of the cluster", "-n kube-system configmaps", "k0s-kubernetes-")],
    );

    assert!(!cluster.log().contains("deleted ConfigMap default/free"));

    let mut curl = Command::new("curl");
    curl.current_dir(cluster.data_dir().join("pki")).args([
        "-sSf",
        "--noproxy",
        "*",
        "--cacert",
        "ca.crt",
        "--cert",
        "admin.crt",
        "--key",
        "admin.key",
    ]);
    let metrics = run(curl.arg(format!("https://127.0.0.1:{port}/metrics")));
    assert!(metrics.contains("k0s_reconcile_failures_total{part=\"stacks\"}"), "{metrics}");
    let without_failure = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("k0s_reconcile_failures_total{part=\"")?.strip_suffix("\"} 0"));
    let untested: BTreeSet<_> = without_failure.filter(|part| !NOT_REFUSED.contains(part)).collect();
    assert!(untested.is_empty(), "this test refuses no write of {untested:?}");
}

fn ask_for_writes(cluster: &Cluster) {
    package(cluster.data_dir(), "app", "1.0.0", ("templates/none.yaml", ""));
    for name in ["cold", "free"] {
        create(cluster, &PAIRS.replace("NAME", name));
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
        write(&cluster.data_dir().join(format!("manifests/{name}/a.yaml")), &map.to_string());
    }
    for name in ["twin-a", "twin-b"] {
        let status = json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.8"}]});
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": status});
        create(cluster, &node.to_string());
    }
    create(cluster, AUTOPILOT);
    let joining = ["--as=system:bootstrap:abcdef", "--as-group=system:bootstrappers"];
    request(cluster, "kubernetes.io/kube-apiserver-client-kubelet", &["client auth"], &[], &joining);
    request(
        cluster,
        "kubernetes.io/kubelet-serving",
        &["server auth"],
        &["n1"],
        &["--as=system:node:n1", "--as-group=system:nodes"],
    );
    kubectl(
        cluster,
        r#"-n kube-system patch clusterconfig k0s --type=merge -p {"spec":{"network":{"podCIDR":"nonsense"}}}"#,
    );
    kubectl(cluster, "-n kube-system create configmap k0s-images --from-literal=unknown=image");
    kubectl(cluster, "annotate controlnodes --all k0s.k0sproject.io/release-");
    kubectl(cluster, "annotate node cold k0s.k0sproject.io/check-request={}");
    kubectl(cluster, "label node cold k0s.k0sproject.io/check-request=true");
    let signal = json!({"command": {"k0supdate": {}}, "status": {"status": "Restart"}});
    kubectl(cluster, &format!("annotate controlnodes --all k0sproject.io/autopilot-signal-data={signal}"));
}

fn an_own_manifest_comes_back(cluster: &Cluster) {
    let file = cluster.data_dir().join("manifests/kubeproxy/kube-proxy.yaml");
    until("a directory in place of the file", || {
        fs::remove_file(&file).and_then(|()| fs::create_dir(&file)).ok()
    });
    until("the failure", || cluster.k0s(&["status"]).contains("Problem: manifests of k0s").then_some(()));
    fs::remove_dir(&file).unwrap();
    until("the manifest", || file.is_file().then_some(()));

    let applied = || cluster.log().matches("stack kuberouter has").count();
    let before = applied();
    fs::rename(cluster.data_dir().join("manifests"), cluster.dir().join("away")).unwrap();
    until("a new directory of manifests", || (applied() > before).then_some(()));
}

fn shown_and_repeated(cluster: &Cluster, writes: &[Write]) {
    for (subject, ..) in writes {
        let is_it = |line: &str| {
            line.split_once(": ").is_some_and(|(_, problem)| problem.starts_with(subject))
                && line.contains("frozen")
        };
        until(&format!("the refusal of {subject}"), || {
            cluster.k0s(&["status"]).lines().any(is_it).then_some(())
        });
    }
    kubectl(cluster, "delete validatingadmissionpolicy,validatingadmissionpolicybinding freeze");
    until("the problems to end", || (!cluster.k0s(&["status"]).contains("frozen")).then_some(()));
    writes.iter().for_each(|write| made(cluster, write, "cold"));
}

fn made(cluster: &Cluster, (_, objects, text): &Write, name: &str) {
    let get = format!("get {} -o yaml", objects.replace("NAME", name));
    let output = || cluster.try_kubectl(&get.split(' ').collect::<Vec<_>>()).stdout;
    until(&format!("{get} to have {text}"), || {
        String::from_utf8_lossy(&output()).contains(text).then_some(())
    });
}

fn freeze(cluster: &Cluster) {
    create(cluster, POLICY);
    let probe = || cluster.try_kubectl(&["create", "configmap", "probe", "--dry-run=server"]).stderr;
    until("the policy to hold", || String::from_utf8_lossy(&probe()).contains("frozen").then_some(()));
}

fn create(cluster: &Cluster, objects: &str) {
    write(&cluster.dir().join("objects"), objects);
    kubectl(cluster, "create --validate=false -f objects");
}

fn kubectl(cluster: &Cluster, arguments: &str) -> String {
    let arguments: Vec<_> =
        arguments.split(' ').chain(["--as=tester", "--as-group=system:masters"]).collect();
    run(cluster.kubectl_command(&arguments).current_dir(cluster.dir()))
}
