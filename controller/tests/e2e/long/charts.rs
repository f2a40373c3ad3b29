//! Installs charts from a real registry, and kills the leader in the middle of Helm operations.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use testkit::node::Cluster;
use testkit::node::network::{Network, address};
use testkit::process::Process;
use testkit::wait::until;
use testkit::{disk, requirement};

use crate::charts::{apply, change, chart, deployed, helm, package, text_of};
use crate::controllers::{join, on, start};

/// The value `hook` names a Helm hook that never finishes, because there is no node for its pod.
const APP: &str = r#"
{apiVersion: v1, kind: ConfigMap, metadata: {name: app}, data: {text: {{ .Values.text | quote }}}}
{{- if .Values.hook }}
---
apiVersion: batch/v1
kind: Job
metadata: {name: {{ .Values.hook }}, annotations: {helm.sh/hook: {{ .Values.hook }}}}
spec: {template: {spec: {restartPolicy: Never, containers: [{name: a, image: a}]}}}
{{- end }}
"#;

/// Starts Debian's registry with the API server's certificate. It requires a client certificate from the cluster's CA.
fn registry(cluster: &Cluster, address: &str) -> Process {
    let pki = |file: &str| cluster.data_dir().join("pki").join(file);
    let tls =
        json!({"certificate": pki("server.crt"), "key": pki("server.key"), "clientcas": [pki("ca.crt")]});
    let storage = json!({"filesystem": {"rootdirectory": cluster.dir().join("registry")}});
    let config = json!({"version": "0.1", "storage": storage, "http": {"addr": address, "tls": tls}});
    let (file, log) = (cluster.dir().join("registry.yaml"), cluster.dir().join("registry.log"));
    fs::write(&file, config.to_string()).unwrap();
    let registry = Process::start(Command::new("docker-registry").arg("serve").arg(file), &log);
    until("the registry to listen", || std::net::TcpStream::connect(address).ok());
    registry
}

fn leader(machines: &BTreeMap<usize, Cluster>) -> usize {
    let lease = ["-n", "kube-node-lease", "get", "lease", "k0s-endpoint-reconciler"];
    let holder = machines[&1].kubectl_json(&lease)["spec"]["holderIdentity"].take();
    (1..=3).find(|machine| holder.as_str().unwrap().ends_with(&address(*machine))).unwrap()
}

#[test]
fn a_release_survives_the_loss_of_the_leader_at_each_step() {
    let test = "a_release_survives_the_loss_of_the_leader_at_each_step";
    let is_installed = Command::new("docker-registry").arg("--version").output().is_ok();
    if !disk::is_possible(test) || !requirement::is_met(is_installed, "docker-registry", test) {
        return;
    }
    let network = Network::new(3);
    let mut machines: BTreeMap<usize, Cluster> =
        (1..=3).map(|machine| (machine, on(&network, machine))).collect();
    start(&mut machines, 1);
    machines.get_mut(&1).unwrap().wait_until_up();
    let token = machines[&1].k0s(&["token", "create", "--role=controller"]);
    (2..=3).for_each(|machine| join(&mut machines, machine, &token));
    machines.values_mut().for_each(Cluster::wait_until_up);

    network.enter(1);
    let (first, host) = (&machines[&1], format!("{}:5000", address(1)));
    let _registry = registry(first, &host);
    let pki = first.data_dir().join("pki");
    package(first.dir(), "app", "1.0.0", ("templates/all.yaml", APP));
    let files =
        ["--ca-file=data/pki/ca.crt", "--cert-file=data/pki/admin.crt", "--key-file=data/pki/admin.key"];
    helm(first.dir(), &[&["push", "app-1.0.0.tgz", &format!("oci://{host}")], &files[..]].concat());
    let read = |file: &str| fs::read_to_string(pki.join(file)).unwrap();
    let metadata = json!({"name": "app", "namespace": "kube-system"});
    let login = json!({"ca.crt": read("ca.crt"), "tls.crt": read("admin.crt"), "tls.key": read("admin.key")});
    apply(first, &json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": login}));
    let spec = json!({
        "chartName": format!("oci://{host}/app"), "version": "1.0.0", "namespace": "shop",
        "repository": {"configFrom": {"secretRef": {"name": "app"}}},
        "values": "{text: stuck, hook: pre-install}",
    });
    apply(
        first,
        &json!({"apiVersion": "helm.k0sproject.io/v1beta1", "kind": "Chart", "metadata": metadata, "spec": spec}),
    );

    for hook in ["pre-install", "post-install", "pre-upgrade", "post-upgrade"] {
        change(&machines[&1], "app", json!({"values": format!("{{text: stuck, hook: {hook}}}")}));
        until(hook, || {
            machines[&1].try_kubectl(&["-n", "shop", "get", "job", hook]).status.success().then_some(())
        });
        // A leader that restarts quickly becomes the leader again. In the last round it stays down, so another controller takes over.
        let lost = leader(&machines);
        machines.get_mut(&lost).unwrap().kill();
        if hook != "post-upgrade" {
            start(&mut machines, lost);
            machines.get_mut(&lost).unwrap().wait_until_up();
        }
        if hook != "pre-install" {
            let survivor = &machines[&(lost % 3 + 1)];
            change(survivor, "app", json!({"values": format!("text: after {hook}")}));
            deployed(survivor, "app", "app", &format!("after {hook}"));
        }
        if hook == "post-upgrade" {
            let survivor = &machines[&(lost % 3 + 1)];
            let mut others = machines.iter().filter(|(machine, _)| **machine != lost);
            assert!(others.any(|(_, other)| other.log().contains("rolling the release app back")));
            survivor.kubectl(&["-n", "kube-system", "delete", "chart", "app", "--timeout=240s"]);
            assert_eq!((text_of(survivor, "app"), chart(survivor, "app")), (String::new(), Value::Null));
        }
    }
}
