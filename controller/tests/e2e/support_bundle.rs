//! Puts every kind of secret into its usual place and into a log, and checks that a support bundle contains none of them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use testkit::node::Cluster;
use testkit::process::run;

/// Every password that the test plants contains this word.
const MARK: &str = "hush";

/// Logs the secrets, and checks that a new support bundle has none of them. Returns the names and contents of the bundle's files.
fn without(machine: &Cluster, mut secrets: Vec<String>) -> String {
    let logs = machine.data_dir().join("logs");
    fs::create_dir_all(&logs).unwrap();
    fs::write(
        logs.join("careless.log"),
        secrets.iter().map(|secret| format!("it quotes {secret} in a line\n")).collect::<String>(),
    )
    .unwrap();
    let file = machine.k0s(&["support-bundle", "--no-check", "-o", machine.dir().to_str().unwrap()]);
    assert_eq!(fs::metadata(file.trim()).unwrap().permissions().mode() & 0o777, 0o600);
    let text = ["tzf", "xzOf"].map(|flags| run(Command::new("tar").args([flags, file.trim()]))).concat();
    assert!(text.contains("it quotes <hidden> in a line"));
    secrets.extend([format!("{MARK}-"), format!("{MARK}:")]);
    for secret in secrets
        .iter()
        .flat_map(|secret| secret.lines())
        .filter(|line| !line.starts_with("-----") && line.len() > MARK.len())
    {
        assert_eq!(text.lines().find(|line| line.contains(secret)), None);
    }
    text
}

pub fn no_secret_of_a_cluster_is_in_it(controller: &Cluster, worker: &Cluster, token: &str) {
    let values = ["--from-literal=any=hush-of-a-secret", "--from-literal=two=hush-of-a-line\nand another"];
    controller.kubectl(&[&["create", "secret", "generic", "planted"][..], &values].concat());
    controller.kubectl(&[
        "create",
        "deployment",
        "planted",
        "--replicas=0",
        "--image=a",
        "--",
        "hush-of-an-argument",
    ]);
    let of_token =
        controller.kubectl(&["-n", "kube-system", "get", "secrets", "-o", "jsonpath={..token-secret}"]);
    let mut secrets = vec![
        token.trim().to_owned(),
        String::from_utf8(STANDARD.decode(of_token.trim()).unwrap()).unwrap(),
        controller.kubectl(&["create", "token", "default"]).trim().to_owned(),
        "hush-of-a-secret".to_owned(),
        "hush-of-a-line".to_owned(),
        STANDARD.encode("hush-of-a-secret"),
    ];
    for key in ["ca.key", "sa.key", "admin.key", "etcd/ca.key"] {
        let pem = fs::read_to_string(controller.data_dir().join("pki").join(key)).unwrap();
        secrets.extend([STANDARD.encode(&pem), pem.lines().nth(1).unwrap().to_owned(), pem]);
    }
    let has_login = worker.data_dir().join("containerd/registries").exists();
    let of_registry = has_login.then(|| crate::registries::PASSWORD.to_owned());
    secrets.extend(of_registry.clone());
    let text = without(controller, secrets);
    for expected in [
        "\nRole: controller",
        "Total memory:",
        "podCIDR:",
        "logs/kube-apiserver.log",
        "NodeReady",
        "default via",
    ] {
        assert!(text.contains(expected), "{expected}");
    }

    let drop_in = "version = 3\n[plugins.\"io.containerd.cri.v1.images\".registry.configs.a.auth]\npassword = \"hush-of-a-drop-in\"";
    worker.host().run(&format!("echo '{drop_in}' >/etc/k0s/containerd.d/login.toml"));
    let container = json!({"name": "a", "image": "k0s.test/tools:1", "command": ["sleep", "600"], "envFrom": [{"secretRef": {"name": "planted"}}]});
    let spec = json!({"nodeName": worker.host().run("hostname").trim(), "containers": [container]});
    crate::charts::apply(
        controller,
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "planted"}, "spec": spec}),
    );
    // The pod need not run. Once the kubelet has reported the pod's status, the node may read the pod's Secret.
    controller.kubectl(&["wait", "pod/planted", "--for=condition=Initialized", "--timeout=240s"]);
    let planted =
        [token.trim(), "hush-of-a-drop-in", "hush-of-a-secret", "hush-of-a-line"].map(str::to_owned);
    let text = without(worker, planted.into_iter().chain(of_registry).collect());
    controller.kubectl(&["delete", "pod/planted", "--force"]);
    worker.host().run("rm /etc/k0s/containerd.d/login.toml");
    for expected in
        ["\nRole: worker", "config/login.toml", "logs/pods/kube-system_kube-router", "-j KUBE-SERVICES"]
    {
        assert!(text.contains(expected), "{expected}");
    }
}

#[test]
fn no_secret_of_the_configuration_is_in_the_bundle_of_a_stopped_controller() {
    if !testkit::node::host::is_possible(
        "no_secret_of_the_configuration_is_in_the_bundle_of_a_stopped_controller",
    ) {
        return;
    }
    let machine = Cluster::on_own_host("stopped", None);
    let spec = json!({
        "storage": {"type": "kine", "kine": {"dataSource": "postgres://k0s:hush-of%20a-database@127.0.0.1:9/k0s"}},
        "api": {"extraArgs": {"some-client-secret": "hush-of-a-flag"}},
        "network": {"controlPlaneLoadBalancing": {"enabled": true, "keepalived": {"vrrpInstances": [{"virtualIPs": ["192.0.2.1/24"], "authPass": "hush-vip"}]}}},
        "extensions": {"helm": {
            "repositories": [{"name": "a", "url": "https://charts.example.com", "username": "a", "password": "hush-of-helm"}],
            "charts": [{"name": "a", "chartname": "a/a", "namespace": "a", "values": "anything: hush-of-values"}],
        }},
    });
    machine.host().run(&format!("mkdir -p /etc/k0s; cd /etc/k0s; echo 'spec: {spec}' >k0s.yaml; echo 'aws_secret_access_key = hush-of-a-bucket' >bucket"));
    let secrets = ["hush-of a-database", "hush-of-a-flag", "hush-vip", "hush-of-helm", "hush-of-a-bucket"];
    assert!(without(&machine, secrets.map(str::to_owned).into()).contains("https://charts.example.com"));
}
