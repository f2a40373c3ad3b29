//! Checks the table of permissions in the manual's page on security: each real credential tries each permission.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::{Value, json};
use testkit::node::Cluster;
use testkit::process::run;
use testkit::wait::until;
use worker::host::join_token::{JoinToken, Role};

use crate::charts::apply;

const PAGE: &str = include_str!("../../../docs/operating/security.md");
const CORE: &str = "/api/v1/namespaces/kube-system";
const HELM: &str = "/apis/helm.k0sproject.io/v1beta1/namespaces/kube-system";
const AUTOPILOT: &str = "/apis/autopilot.k0sproject.io/v1beta2";

/// Returns each column of the table, which is one permission, with curl's arguments for the requests that need that permission.
fn probes(cluster: &Cluster) -> Vec<(&'static str, Vec<String>)> {
    let api = format!("https://127.0.0.1:{}", cluster.port);
    let create = |kind: &str| format!("-HContent-Type:application/json -d{{}} {api}{kind}?dryRun=All");
    let patch = |object: &str| {
        format!("-XPATCH -HContent-Type:application/merge-patch+json -d{{}} {api}{object}?dryRun=All")
    };
    let profile =
        format!("{CORE}/configmaps/worker-config-default-{}", controller::release::kubernetes_minor());
    let objects = [
        format!("{HELM}/charts/a"),
        format!("{AUTOPILOT}/plans/autopilot"),
        format!("{AUTOPILOT}/updateconfigs/a"),
        format!("{AUTOPILOT}/controlnodes/a"),
        "/apis/etcd.k0sproject.io/v1beta1/etcdmembers/a".to_owned(),
        "/apis/k0s.k0sproject.io/v1beta1/namespaces/kube-system/clusterconfigs/k0s".to_owned(),
        format!("{CORE}/configmaps/k0s-certificates"),
        format!("{CORE}/configmaps/k0s-images"),
        format!("{CORE}/configmaps/k0s-upgrade"),
        "/api/v1/namespaces/default/endpoints/kubernetes".to_owned(),
        profile.clone(),
    ];
    let writes = |object: &String| {
        [
            patch(object),
            create(object.rsplit_once('/').unwrap().0),
            format!("-XDELETE {api}{object}?dryRun=All"),
        ]
    };
    let lease = r#"{"metadata":{"name":"k0s-ctrl-other"}}"#;
    vec![
        (
            "Secrets",
            vec![
                format!("{api}{CORE}/secrets"),
                format!("{api}{CORE}/secrets/a"),
                format!("{api}{HELM}/charts"),
            ],
        ),
        ("objects", objects.iter().flat_map(writes).collect()),
        (
            "leases",
            vec![
                create("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases").replace("{}", lease),
            ],
        ),
        ("nodes", vec![patch("/api/v1/nodes/other"), patch("/api/v1/nodes/other/status")]),
        ("profiles", vec![format!("{api}{profile}")]),
        ("requests", vec![create("/apis/certificates.k8s.io/v1/certificatesigningrequests")]),
    ]
}

fn of_ports() -> Vec<(&'static str, Vec<String>)> {
    let tunnel = "--http2 -XPOST -HContent-Type:application/grpc -Hagentid:a https://127.0.0.1:8132/AgentService/Connect";
    let all = [
        ("9443", "https://127.0.0.1:9443/v1beta1/ca"),
        ("9444", "https://127.0.0.1:9444/metrics"),
        ("8132", tunnel),
        ("10250 metrics", "https://127.0.0.1:10250/metrics/resource"),
        ("10250 exec", "-XPOST https://127.0.0.1:10250/run/a/b/c"),
    ];
    all.map(|(column, request)| (column, vec![request.to_owned()])).into()
}

/// Returns the columns in which this row of the manual's table says `yes`.
fn promised(row: &str) -> BTreeSet<&'static str> {
    let cells = |first: &str| {
        PAGE.lines()
            .find(|line| line.starts_with(&format!("| {first} |")))
            .expect(first)
            .split('|')
            .map(str::trim)
    };
    cells("credential").zip(cells(row)).filter(|(_, cell)| *cell == "yes").map(|(column, _)| column).collect()
}

/// Returns the columns whose permission the credential really has. `prefix` is the command that runs curl on the cluster's host.
fn found(
    prefix: &[String],
    credential: &str,
    probes: &[(&'static str, Vec<String>)],
) -> BTreeSet<&'static str> {
    let requests =
        probes.iter().flat_map(|(column, requests)| requests.iter().map(move |request| (*column, request)));
    let each = "-sk --noproxy * -m 60 -o/dev/null -w%{http_code}:%header{serverid}\\n";
    let line: Vec<_> =
        requests.clone().map(|(_, request)| format!("{each} {credential} {request}")).collect();
    let output = Command::new("env")
        .args(prefix)
        .arg("curl")
        .args(line.join(" --next ").split_whitespace())
        .output()
        .unwrap();
    let answers = String::from_utf8(output.stdout).unwrap();
    assert!(
        answers.lines().count() == line.len() && answers.lines().all(|answer| answer.starts_with(['2', '4'])),
        "{answers}"
    );
    // konnectivity sends its `serverid` header only to an agent that it accepts.
    let is_allowed = |column, answer: &str| {
        if column == "8132" { !answer.ends_with(':') } else { !["401:", "403:"].contains(&answer) }
    };
    requests
        .zip(answers.lines())
        .filter(|((column, _), answer)| is_allowed(*column, answer))
        .map(|((column, _), _)| column)
        .collect()
}

fn account(cluster: &Cluster, words: &str) -> String {
    format!(
        "--oauth2-bearer {}",
        cluster.kubectl(&[vec!["create", "token"], words.split(' ').collect()].concat())
    )
}

fn add_node(cluster: &Cluster) {
    apply(cluster, &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "other"}}));
}

/// The cluster has no real node, so this tries only the permissions in the Kubernetes API.
pub fn calico_has_what_the_page_says(cluster: &Cluster) {
    add_node(cluster);
    for name in ["calico-node", "calico-cni-plugin", "calico-kube-controllers"] {
        assert_eq!(
            found(&[], &account(cluster, &format!("-nkube-system {name}")), &probes(cluster)),
            promised(name),
            "{name}"
        );
    }
    cluster.kubectl(&["delete", "node/other"]);
}

/// Expects a controller that runs pods and konnectivity, and has its metrics port enabled.
pub fn each_credential_has_what_the_page_says(cluster: &Cluster) {
    add_node(cluster);
    for words in [
        "namespace shop",
        "-nshop serviceaccount owner",
        "-nshop rolebinding a --clusterrole=cluster-admin --serviceaccount=shop:owner",
    ] {
        cluster.kubectl(&[vec!["create"], words.split(' ').collect()].concat());
    }
    let data = cluster.data_dir().display();
    let token = |name, role| {
        format!(
            "--oauth2-bearer {}",
            JoinToken::decode(&cluster.k0s(&["token", "create", "--role", name]), role)
                .unwrap()
                .bootstrap
                .reveal()
        )
    };
    let mut rows = vec![
        ("none", String::new()),
        ("a pod", account(cluster, "default")),
        ("a namespace's administrator", account(cluster, "-nshop owner")),
        (
            "konnectivity-agent",
            account(cluster, "-nkube-system konnectivity-agent --audience=system:konnectivity-server"),
        ),
        ("a kubelet", format!("--cert {data}/kubelet/pki/kubelet-client-current.pem")),
        ("a worker token", token("worker", Role::Worker)),
        ("a controller token", token("controller", Role::Controller)),
        ("the administrator", format!("--cert {data}/pki/admin.crt --key {data}/pki/admin.key")),
    ];
    rows.extend(
        ["coredns", "kube-proxy", "kube-router", "metrics-server"]
            .map(|name| (name, account(cluster, &format!("-nkube-system {name}")))),
    );
    let of_addons = cluster.kubectl(&[
        "-nkube-system",
        "get",
        "serviceaccounts",
        "-lk0s.k0sproject.io/stack",
        "-ojsonpath={.items[*].metadata.name}",
    ]);
    assert!(of_addons.split(' ').all(|name| rows.iter().any(|(row, _)| *row == name)), "{of_addons}");
    let probes = [probes(cluster), of_ports()].concat();
    let table: Vec<_> = rows
        .iter()
        .map(|(row, credential)| (row, found(&cluster.host().prefix(), credential, &probes)))
        .collect();
    assert_eq!(table, rows.iter().map(|(row, _)| (row, promised(row))).collect::<Vec<_>>());

    the_page_lists_every_open_port(cluster);
    only_root_opens_a_socket(cluster);
    a_chart_outside_of_kube_system_is_ignored(cluster);
}

fn numbers(text: &str) -> BTreeSet<&str> {
    text.split(|c: char| !c.is_ascii_digit()).collect()
}

#[test]
fn the_security_page_lists_every_port_of_the_reference() {
    let reference =
        include_str!("../../../docs/reference/files-and-ports.md").split_once("## Ports").unwrap().1;
    for ports in reference.lines().filter_map(|row| row.split('|').nth(1)) {
        assert!(numbers(ports).is_subset(&numbers(PAGE)), "{ports}");
    }
}

fn the_page_lists_every_open_port(cluster: &Cluster) {
    let listed = numbers(PAGE);
    let listeners = cluster.host().run("ss -Hltn | awk '{print $4}' | grep -v '^127\\.\\|^\\[::1]'");
    assert!(
        listeners.lines().all(|address| listed.contains(address.rsplit(':').next().unwrap())),
        "{listeners}"
    );
}

fn only_root_opens_a_socket(cluster: &Cluster) {
    let sockets = run(Command::new("find").arg(cluster.run_dir()).args([
        "-maxdepth",
        "2",
        "-type",
        "s",
        "-printf",
        "%M %u:%g %P\\n",
    ]));
    assert!(sockets.lines().count() >= 4, "{sockets}");
    // Connecting to a Unix socket needs write permission.
    assert!(
        sockets.lines().all(|socket| &socket[8..9] == "-" && socket.contains(" root:root ")),
        "{sockets}"
    );
}

fn a_chart_outside_of_kube_system_is_ignored(cluster: &Cluster) {
    for namespace in ["shop", "kube-system"] {
        let metadata = json!({"name": "a", "namespace": namespace});
        apply(
            cluster,
            &json!({"apiVersion": "helm.k0sproject.io/v1beta1", "kind": "Chart", "metadata": metadata, "spec": {"chartName": "./none"}}),
        );
    }
    let status = |namespace| cluster.kubectl_json(&["get", "chart/a", "-n", namespace])["status"].take();
    until("the later chart to be tried", || (!status("kube-system").is_null()).then_some(()));
    assert_eq!(status("shop"), Value::Null);
}
