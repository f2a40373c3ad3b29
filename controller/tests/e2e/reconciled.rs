//! Objects that k0s reconciles in the API: permissions and settings of workers, directories of manifests (stacks), and the dynamic
//! configuration.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Stdio;

use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::{Value, json};
use testkit::node::Cluster;
use testkit::wait::until;

const SYSTEM: [&str; 2] = ["-n", "kube-system"];

#[test]
fn a_controller_reconciles_stacks_nodes_and_the_dynamic_configuration() {
    let mut cluster = Cluster::new();
    cluster.use_storage_of_config("etcd");
    cluster.arguments.push("--enable-dynamic-config".to_owned());
    let config = fs::read_to_string(cluster.config()).unwrap();
    let api = format!("api: {{externalAddress: {EXTERNAL}, ");
    fs::write(cluster.config(), config.replace("api: {", &api)).unwrap();
    let manifests = cluster.data_dir().join("manifests");
    write(&manifests.join("mine/objects.yaml"), MINE);
    // This dangling symlink must not keep the other stacks from being applied.
    std::os::unix::fs::symlink("moved-away", manifests.join("away")).unwrap();
    cluster.start();
    cluster.wait_until_up();

    a_kubelet_joins(&cluster);
    a_stack_follows_its_files(&cluster, &manifests);
    stacks_share_objects_and_take_what_kubectl_takes(&cluster, &manifests);
    // This step must come late. The first node adds metrics-server, which cannot run here, and Kubernetes then cannot delete namespaces.
    nodes_get_their_role_and_more_of_them_more_dns(&cluster);
    changes_of_the_configuration_are_applied_and_mistakes_reported(&cluster);
    make_a_kind_that_cannot_be_listed(&cluster);

    cluster.signal("TERM");
    assert!(cluster.wait_until_ended().0.success(), "{}", cluster.log());
    cluster.arguments.push("--disable-components=coredns,kube-proxy".to_owned());
    cluster.start();
    cluster.wait_until_up();
    // k0s need not wait for its Lease to expire: either the previous run has released the Lease, or this same controller still holds it.
    until("objects of disabled components to be deleted", || {
        let left = cluster.kubectl(&["-n", "kube-system", "get", "deployments,daemonsets", "-o", "name"]);
        (!left.contains("coredns") && !left.contains("kube-proxy")).then_some(())
    });
    assert!(cluster.kubectl(&["-n", "kube-system", "get", "ds", "kube-router"]).contains("kube-router"));
    assert!(!manifests.join("coredns").exists() && manifests.join("kuberouter/kube-router.yaml").exists());
    // k0s has started with the settings of the ClusterConfig, not with those of `k0s.yaml`, so nothing was started or applied twice.
    assert_eq!(mtu(&cluster), "1300");
    let log = cluster.log();
    for once in ["kube-scheduler: started", "stack kuberouter has"] {
        assert_eq!(log.matches(once).count(), 1, "{once}: {log}");
    }
    logged(&cluster, "cannot list things of example.com/v2");
    a_changed_pod_range_is_reported(&cluster);
    cluster.signal("TERM");
    assert!(cluster.wait_until_ended().0.success(), "{}", cluster.log());
}

/// The address of the API for all clients except the controllers.
const EXTERNAL: &str = "192.0.2.7";

/// A custom resource comes before its CRD, and objects come before their namespace, so k0s must reorder this file.
const MINE: &str = "
apiVersion: example.com/v1
kind: Thing
metadata: {name: a, namespace: mine}
size: 7
---
apiVersion: v1
kind: ConfigMap
metadata: {name: first, namespace: mine}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: second, namespace: mine}
data: {a: b, c: d}
---
apiVersion: v1
kind: Namespace
metadata: {name: mine}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: things.example.com}
spec:
  group: example.com
  names: {kind: Thing, listKind: ThingList, plural: things, singular: thing}
  scope: Namespaced
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
";

pub fn write(path: &Path, content: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

/// Makes the requests of a joining node, each with the identity that the kubelet has at that point.
fn a_kubelet_joins(cluster: &Cluster) {
    let bootstrapper = ["--as=system:bootstrap:abcdef", "--as-group=system:bootstrappers"];
    let list = ["-n", "kube-system", "get", "configmaps", "-l", "k0s.k0sproject.io/worker-profile=default"];
    let profile = until("the worker configuration", || {
        let found = cluster.kubectl_json(&list);
        found["items"].get(0).cloned()
    });
    let name = profile["metadata"]["name"].as_str().unwrap();
    cluster.kubectl(&[&["-n", "kube-system", "get", "configmap", name], &bootstrapper[..]].concat());
    let entry = |key: &str| serde_json::from_str::<Value>(profile["data"][key].as_str().unwrap()).unwrap();
    let server = entry("apiServerAddresses")[0].as_str().unwrap().to_owned();
    assert_eq!(server, format!("{EXTERNAL}:{}", cluster.port));
    assert_eq!(entry("kubeletConfiguration")["clusterDNS"], json!(["10.96.0.10"]));

    let client = "kubernetes.io/kube-apiserver-client-kubelet";
    certificate(cluster, client, &["client auth"], &[], &bootstrapper);
    let node = ["--as=system:node:n1", "--as-group=system:nodes"];
    let serving = "kubernetes.io/kubelet-serving";
    certificate(cluster, serving, &["server auth"], &["n1", "192.0.2.8"], &node);
}

/// Requests a certificate of node `n1`, and waits until it is approved and signed.
fn certificate(cluster: &Cluster, signer: &str, usages: &[&str], names: &[&str], identity: &[&str]) {
    let name = request(cluster, signer, usages, names, identity);
    until("the certificate", || {
        let request = cluster.kubectl_json(&["get", "csr", name]);
        request["status"]["certificate"].as_str().map(drop)
    });
}

/// Creates a CertificateSigningRequest for the node `n1`, and returns its name.
pub fn request<'a>(
    cluster: &Cluster,
    signer: &'a str,
    usages: &[&str],
    names: &[&str],
    identity: &[&str],
) -> &'a str {
    let mut params =
        CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).unwrap();
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
    params.distinguished_name.push(DnType::CommonName, "system:node:n1");
    let request = params.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
    let name = signer.rsplit('/').next().unwrap();
    let usages = [&["digital signature"], usages].concat();
    let object = json!({
        "apiVersion": "certificates.k8s.io/v1",
        "kind": "CertificateSigningRequest",
        "metadata": {"name": name},
        "spec": {
            "request": base64(&request),
            "signerName": signer,
            "usages": usages,
        },
    });
    until("the right to request a certificate", || {
        let mut kubectl = cluster.kubectl_command(&[&["create", "-f", "-"], identity].concat());
        let mut kubectl = kubectl.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        kubectl.stdin.take().unwrap().write_all(object.to_string().as_bytes()).unwrap();
        kubectl.wait().unwrap().success().then_some(())
    });
    name
}

fn base64(text: &str) -> String {
    use base64::Engine;
    base64::engine::general_purpose::STANDARD.encode(text)
}

fn nodes_get_their_role_and_more_of_them_more_dns(cluster: &Cluster) {
    let node = |name: &str| {
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {
            "node.k0sproject.io/role": "edge", "kubernetes.io/os": "linux",
        }}})
    };
    let file = cluster.dir().join("nodes.json");
    let list = json!({"apiVersion": "v1", "kind": "List", "items": [node("n1"), node("n2")]});
    fs::write(&file, list.to_string()).unwrap();
    cluster.kubectl(&["create", "-f", file.to_str().unwrap()]);
    until("the role of the nodes", || {
        let found =
            cluster.kubectl(&["get", "nodes", "-l", "node-role.kubernetes.io/edge=true", "-o", "name"]);
        (found.lines().count() == 2).then_some(())
    });
    until("a second replica of CoreDNS", || {
        let output = cluster.try_kubectl(&[
            "-n",
            "kube-system",
            "get",
            "deploy",
            "coredns",
            "-o",
            "jsonpath={.spec.replicas}",
        ]);
        (output.stdout == b"2").then_some(())
    });
}

fn a_stack_follows_its_files(cluster: &Cluster, manifests: &Path) {
    let things = || cluster.try_kubectl(&["-n", "mine", "get", "thing", "a", "-o", "jsonpath={.size}"]);
    until("an object of a new kind", || (things().stdout == b"7").then_some(()));
    let labels = ["-n", "mine", "get", "configmap", "-l", "k0s.k0sproject.io/stack=mine", "-o", "name"];
    assert_eq!(cluster.kubectl(&labels), "configmap/first\nconfigmap/second\n");

    // Fields that other clients add to an object stay when its manifest changes.
    cluster.kubectl(&[
        "-n",
        "mine",
        "patch",
        "configmap",
        "second",
        "--type=merge",
        "-p",
        r#"{"data":{"x":"y"}}"#,
    ]);
    let without_first =
        MINE.replace("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: first, namespace: mine}\n---\n", "");
    write(&manifests.join("mine/objects.yaml"), &without_first.replace("c: d", "e: f"));
    until("the object that has left the stack to be deleted", || {
        (cluster.kubectl(&labels) == "configmap/second\n").then_some(())
    });
    let second = cluster.kubectl_json(&["-n", "mine", "get", "configmap", "second"]);
    assert_eq!(second["data"], json!({"a": "b", "e": "f", "x": "y"}));

    write(&manifests.join("mine/objects.yaml"), "kind: [");
    until("the broken file to be reported", || {
        cluster.log().contains("mine/objects.yaml is not valid YAML").then_some(())
    });
    assert_eq!(cluster.kubectl(&labels), "configmap/second\n");
    fs::remove_dir_all(manifests.join("mine")).unwrap();
    until("the stack to be deleted", || {
        let left = cluster.kubectl(&["get", "crd,ns", "-l", "k0s.k0sproject.io/stack=mine", "-o", "name"]);
        left.is_empty().then_some(())
    });
}

fn logged(cluster: &Cluster, text: &str) {
    until(text, || cluster.log().contains(text).then_some(()));
}

fn stacks_share_objects_and_take_what_kubectl_takes(cluster: &Cluster, manifests: &Path) {
    let has = |object: &str, path: &str, expected: &str| {
        let get = ["-n", "shared", "get", object, "-o", &format!("jsonpath={{{path}}}")];
        until(&format!("{path} of {object} to be {expected}"), || {
            (cluster.try_kubectl(&get).stdout == expected.as_bytes()).then_some(())
        });
    };
    let app = |variables: &str| {
        format!(
            "{{apiVersion: v1, kind: PodTemplate, metadata: {{name: app, namespace: shared}},
              template: {{spec: {{containers: [{{name: c, image: x, env: [{variables}]}}]}}}}}}\n---\n"
        )
    };
    let settings = |data: &str| {
        format!(
            "{{apiVersion: v1, kind: Secret, stringData: {{{data}}},
              metadata: {{name: s, namespace: shared, finalizers: [example.com/slow]}}}}\n---\n"
        )
    };
    let role =
        "{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: 'a b?', namespace: shared}}";
    let (variables, stack) =
        (".template.spec.containers[0].env[*].name", r".metadata.labels.k0s\.k0sproject\.io/stack");
    let web = manifests.join("web/a.yaml");
    write(&manifests.join("base/a.yaml"), "{apiVersion: v1, kind: Namespace, metadata: {name: shared}}");
    write(&manifests.join("web/b.yml"), "");
    // Server-side apply would refuse the duplicate variable `A`, but `kubectl apply` accepts it.
    write(&web, &(app("{name: A}, {name: A}, {name: B}") + &settings("a: x, b: x") + role));
    has("podtemplate/app", variables, "A A B");
    has("role/a b?", stack, "web");
    write(&web, &(app("{name: A}, {name: A}, {name: C}") + &settings("a: x")));
    has("podtemplate/app", variables, "A A C");
    has("secret/s", ".data", r#"{"a":"eA=="}"#);
    let last = app("{name: A}") + &settings("a: x");
    write(&web, &last);
    has("podtemplate/app", variables, "A");

    let uid = cluster.kubectl(&["-n", "shared", "get", "podtemplate/app", "-o", "jsonpath={.metadata.uid}"]);
    write(&manifests.join("web.bak/a.yaml"), &last);
    has("secret/s", stack, "web.bak");
    for removed in ["base", "web.bak"] {
        fs::remove_dir_all(manifests.join(removed)).unwrap();
    }
    has("secret/s", stack, "web");
    has("podtemplate/app", ".metadata.uid", &uid);

    // If an object returns to the manifests while Kubernetes is still deleting it, k0s creates the object again.
    write(&web, &app("{name: A}"));
    logged(cluster, "deleted Secret shared/s");
    write(&web, &(app("{name: A}") + &settings("c: x")));
    logged(cluster, "it is being deleted");
    cluster.kubectl(&[
        "-n",
        "shared",
        "patch",
        "secret/s",
        "--type=merge",
        "-p",
        r#"{"metadata":{"finalizers":null}}"#,
    ]);
    has("secret/s", ".data", r#"{"c":"eA=="}"#);
    has("namespace/shared", ".status.phase", "Active");

    assert!(cluster.k0s(&["status"]).contains("web/b.yml is not applied"));
    fs::remove_dir_all(manifests.join("web")).unwrap();
    logged(cluster, "deleted Namespace shared");
    for once in ["web/b.yml is not applied", "away links to moved-away"] {
        assert_eq!(cluster.log().matches(once).count(), 1, "{once}: {}", cluster.log());
    }
}

/// Creates a CRD whose conversion webhook points to a Service that does not exist.
fn make_a_kind_that_cannot_be_listed(cluster: &Cluster) {
    let file = cluster.dir().join("definition.yaml");
    fs::write(&file, MINE.rsplit("---").next().unwrap()).unwrap();
    cluster.kubectl(&["create", "-f", file.to_str().unwrap()]);
    fs::write(&file, "apiVersion: example.com/v1\nkind: Thing\nmetadata: {name: a}").unwrap();
    until("an object of the kind", || {
        cluster.try_kubectl(&["apply", "-f", file.to_str().unwrap()]).status.success().then_some(())
    });
    let version = json!({"name": "v2", "served": true, "storage": false, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let service = json!({"service": {"name": "none", "namespace": "default"}});
    let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": service});
    let patch = json!([
        {"op": "add", "path": "/spec/versions/-", "value": version},
        {"op": "add", "path": "/spec/conversion", "value": {"strategy": "Webhook", "webhook": webhook}},
    ]);
    cluster.kubectl(&["patch", "crd", "things.example.com", "--type=json", "-p", &patch.to_string()]);
}

fn a_changed_pod_range_is_reported(cluster: &Cluster) {
    until("a node to get its range", || {
        cluster.kubectl_json(&["get", "node", "n1"])["spec"]["podCIDR"].as_str().map(drop)
    });
    let patch = r#"{"spec":{"network":{"podCIDR":"10.9.0.0/16"}}}"#;
    cluster.kubectl(&[&SYSTEM[..], &["patch", "clusterconfig", "k0s", "--type=merge", "-p", patch]].concat());
    logged(cluster, "which is outside of 10.9.0.0/16");
}

fn changes_of_the_configuration_are_applied_and_mistakes_reported(cluster: &Cluster) {
    let pid = |name: &str| cluster.component(name).unwrap().0;
    let before = ["kube-apiserver", "kube-controller-manager", "kube-scheduler"].map(pid);
    let change = |spec: &str| {
        let patch = format!("{{\"spec\":{spec}}}");
        cluster.kubectl(
            &[&SYSTEM[..], &["patch", "clusterconfig", "k0s", "--type=merge", "-p", &patch]].concat(),
        );
    };
    let reported = |text: &str| {
        until(text, || cluster.k0s(&["config", "status"]).contains(text).then_some(()));
    };
    // Delete and recreate the ClusterConfig. It has never changed before, so the new object has the same generation as the old one.
    let mut object = cluster.kubectl_json(&[&SYSTEM[..], &["get", "clusterconfig", "k0s"]].concat());
    object["spec"]["network"]["provider"] = "calico".into();
    let file = cluster.dir().join("clusterconfig.json");
    fs::write(&file, object.to_string()).unwrap();
    cluster.kubectl(&["replace", "--force", "-f", file.to_str().unwrap()]);
    reported("cannot change CNI provider from kuberouter to calico");
    change(r#"{"network":{"provider":"kuberouter","podCIDR":"invalid ip address"}}"#);
    reported("spec.network.podCIDR: Invalid value");
    change(
        r#"{"network":{"podCIDR":null,"kuberouter":{"autoMTU":false,"mtu":1300}},"scheduler":{"extraArgs":{"v":"2"}}}"#,
    );
    until("the new setting of the network", || (mtu(cluster) == "1300").then_some(()));
    until("the scheduler to be restarted", || {
        let (pid, _, state) = cluster.component("kube-scheduler")?;
        (pid != before[2] && state == "ready").then_some(())
    });
    assert_eq!(["kube-apiserver", "kube-controller-manager"].map(pid), before[..2]);

    // Only kube-scheduler itself can detect this wrong flag. k0s then restarts kube-scheduler with the previous settings.
    change(r#"{"scheduler":{"extraArgs":{"v":"2","no-such-flag":"1"}}}"#);
    reported("unknown flag: --no-such-flag");
    until("the scheduler to run again", || (cluster.component("kube-scheduler")?.2 == "ready").then_some(()));
    change(r#"{"scheduler":{"extraArgs":{"no-such-flag":null}}}"#);
}

/// MTU of the pod network, empty if kube-router chooses it.
fn mtu(cluster: &Cluster) -> String {
    let router = cluster.kubectl_json(&["-n", "kube-system", "get", "configmap", "kube-router-cfg"]);
    let cni: Value = serde_json::from_str(router["data"]["cni-conf.json"].as_str().unwrap()).unwrap();
    cni["plugins"][0]["mtu"].as_u64().map(|mtu| mtu.to_string()).unwrap_or_default()
}
