//! `spec.registries` with Debian's registry, which uses a private CA and requires a login.

use std::fs;
use std::process::Command;

use serde_json::json;
use testkit::node::Cluster;
use testkit::process::run;
use testkit::requirement;
use testkit::wait::until;

use crate::pods::apply;

pub const PASSWORD: &str = "hush:of-registry";
const HTPASSWD: &str = "edge:$2b$04$abcdefghijklmnopqrstuuAoWhP.nTF3OHY1L5dZSkpE7WD4vBXUq";
const HOST: &str = "127.0.0.1:5000";

/// The registry listens on the worker's loopback interface, and uses the certificate of the API server.
pub fn a_node_follows_the_setting_without_a_restart(controller: &Cluster, worker: &Cluster, node: &str) {
    let is_installed = Command::new("docker-registry").arg("--version").output().is_ok();
    if !requirement::is_met(is_installed, "docker-registry", "a_node_follows_the_setting_without_a_restart") {
        return;
    }
    let (ca, containerd) = (controller.data_dir().join("pki/ca.crt"), worker.component("containerd"));
    start_registry(controller, worker);
    let push = [
        "images",
        "push",
        "--local",
        "--skip-verify",
        "--user",
        &format!("edge:{PASSWORD}"),
        &format!("{HOST}/tools:1"),
        "k0s.test/tools:1",
    ];
    run(worker.command(&["ctr"]).args(push));

    let (config, login) = (fs::read_to_string(controller.config()).unwrap(), controller.dir().join("login"));
    let files = worker.data_dir().join("containerd/registries");
    let set = |field: &str, value: &str| {
        let registries = json!([{"host": "registry.example.com", "mirrors": [format!("https://{HOST}")]}, {"host": HOST, "caFile": ca, field: value}]);
        fs::write(controller.config(), format!("{config}  registries: {registries}\n")).unwrap();
    };
    let changed = |earlier: &str| {
        let read = || fs::read_to_string(files.join("registry.example.com/hosts.toml")).ok();
        until("the node's files to change", || read().filter(|text| text != earlier))
    };
    let pull = |name: &str, host: &str, expected: &str| {
        let container = json!({"name": "a", "image": format!("{host}/tools:1"), "imagePullPolicy": "Always", "command": ["sleep", "0"]});
        // Each pod refers to a pull Secret that has the same name as the pod, but only the Secret `team` exists.
        let own = json!([{"name": name}]);
        let spec = json!({"nodeName": node, "restartPolicy": "Never", "containers": [container], "imagePullSecrets": own});
        apply(
            controller,
            &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string(),
        );
        until(&format!("the pod {name} to have {expected}"), || {
            controller
                .kubectl(&["get", "pod", name, "-o", "jsonpath={..state}"])
                .contains(expected)
                .then_some(())
        });
        controller.kubectl(&["delete", "pod", name, "--force"]);
    };

    fs::write(&login, "edge:wrong-password\r\n").unwrap();
    set("loginFile", login.to_str().unwrap());
    let wrong = changed("");
    pull("refused", HOST, "authorization failed");

    let password = format!("--docker-password={PASSWORD}");
    controller.kubectl(&[
        "-n",
        "kube-system",
        "create",
        "secret",
        "docker-registry",
        "login",
        "--docker-server",
        HOST,
        "--docker-username=edge",
        &password,
    ]);
    set("loginSecret", "login");
    changed(&wrong);
    pull("direct", HOST, "Completed");
    pull("mirrored", "registry.example.com", "Completed");
    assert_eq!(worker.component("containerd"), containerd);

    // The registry logs a user's name only if the password is wrong. After the pod's own login fails, the cluster's login is tried.
    let own = ["--docker-server", HOST, "--docker-username=team", "--docker-password=wrong"];
    controller.kubectl(&[&["create", "secret", "docker-registry", "team"][..], &own].concat());
    pull("team", HOST, "Completed");
    let log = fs::read_to_string(worker.dir().join("registry.log")).unwrap();
    assert!(log.contains(r#"error authenticating user \"team\""#), "{log}");
}

/// The registry exits with the worker's host.
fn start_registry(controller: &Cluster, worker: &Cluster) {
    let (pki, dir) = (controller.data_dir().join("pki"), worker.dir());
    let config = json!({
        "version": "0.1",
        "storage": {"inmemory": {}},
        "auth": {"htpasswd": {"realm": "test", "path": "htpasswd"}},
        "http": {"addr": HOST, "tls": {"certificate": pki.join("server.crt"), "key": pki.join("server.key")}},
    });
    fs::write(dir.join("htpasswd"), HTPASSWD).unwrap();
    fs::write(dir.join("registry.yaml"), config.to_string()).unwrap();
    worker
        .host()
        .run(&format!("cd {}; docker-registry serve registry.yaml >registry.log 2>&1 &", dir.display()));
    until("the registry to listen", || worker.host().run("ss -ltn").contains(HOST).then_some(()));
}
