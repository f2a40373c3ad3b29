//! `k0s sandbox`, both empty and started from a backup.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::json;
use testkit::node::{Cluster, send};
use testkit::process::{run, stderr};
use testkit::programs::{bin_dir, k0s};
use testkit::requirement;
use testkit::wait::until;

use crate::charts::apply;

const NOBODY: u32 = 65534;

/// The directories of sandboxes in `temporary`.
fn directories(temporary: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(temporary).unwrap().map(|entry| entry.unwrap().path());
    all.filter(|path| path.to_string_lossy().contains("k0s-scratch-")).collect()
}

/// The processes whose working directory is below `directory`.
fn processes(directory: &Path) -> Vec<u32> {
    let all = fs::read_dir("/proc").unwrap().flatten();
    let inside = all
        .filter(|entry| fs::read_link(entry.path().join("cwd")).is_ok_and(|cwd| cwd.starts_with(directory)));
    inside.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

#[test]
fn an_ordinary_user_gets_real_controllers_and_nothing_is_left_behind() {
    if !requirement::is_root("an_ordinary_user_gets_real_controllers_and_nothing_is_left_behind") {
        return;
    }
    let mut files = Cluster::new();
    files.use_executables_others_can_reach();
    let home = files.dir();
    chown(home, Some(NOBODY), Some(NOBODY)).unwrap();
    let sandbox = |command: &[&str]| {
        let mut sandbox = Command::new("setpriv");
        sandbox.args([
            "--reuid=65534",
            "--regid=65534",
            "--clear-groups",
            "./k0s",
            "sandbox",
            "--bin-dir=bin",
            "--",
        ]);
        sandbox
            .args(command)
            .current_dir(home)
            .env("TMPDIR", home)
            .env("HOME", home)
            .env("PATH", "/usr/bin:/bin");
        sandbox.stdin(Stdio::null()).stdout(Stdio::piped());
        sandbox
    };
    let first_line = |child: &mut std::process::Child| {
        BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap()
    };

    // Run two sandboxes at the same time. The command in the second sandbox starts a detached child, which must be stopped, too.
    let mut foreground = sandbox(&[]).spawn().unwrap();
    let mut killed = sandbox(&["sh", "-c", "setsid sleep 1000 & echo $PPID; wait"]).spawn().unwrap();
    let kubeconfig = first_line(&mut foreground);
    first_line(&mut killed);
    let kubectl = |arguments: &str| {
        run(Command::new(bin_dir().join("kubectl")).env("KUBECONFIG", &kubeconfig).args(arguments.split(' ')))
    };
    kubectl("create namespace shop");
    kubectl("create deployment web --image=web -n shop");
    until("the controllers to make a pod", || {
        kubectl("get pods -n shop -oname").contains("pod/web-").then_some(())
    });
    kubectl("delete namespace shop");
    send("TERM", foreground.id());
    assert!(foreground.wait().unwrap().success());
    assert!(!Path::new(&kubeconfig).exists());
    send("KILL", killed.id());
    killed.wait().unwrap();
    until("all processes to end", || processes(home).is_empty().then_some(()));

    // If the process that owns the sandbox is killed, its directory stays until the next sandbox starts.
    let status = sandbox(&["sh", "-c", "setsid sleep 1000 & kill -KILL $PPID; wait"]).status().unwrap();
    assert_eq!(status.code(), Some(137));
    assert_eq!(processes(home), [0; 0]);
    assert_eq!(directories(home).len(), 1);
    let script = "kubectl get serviceaccount default -oname; echo \"$1\"; exit 7";
    let output = sandbox(&["sh", "-c", script, "sh", "--config="]).output().unwrap();
    assert_eq!(output.status.code(), Some(7), "{output:?}");
    assert_eq!(output.stdout, b"serviceaccount/default\n--config=\n");
    assert_eq!(directories(home), Vec::<PathBuf>::new());
}

/// Expects a running `cluster` that has the Secret `shop/login`.
pub fn a_copy_of_a_backup_is_browsed_and_reaches_nothing(cluster: &Cluster) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let port = listener.local_addr().unwrap().port();
    let addresses =
        json!([{"type": "InternalIP", "address": "127.0.0.1"}, {"type": "Hostname", "address": "127.0.0.1"}]);
    let status = json!({"addresses": addresses, "daemonEndpoints": {"kubeletEndpoint": {"Port": port}}});
    apply(
        cluster,
        &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "real"}, "status": status}),
    );
    cluster.kubectl(&["create", "serviceaccount", "runner"]);
    let spec = json!({"nodeName": "real", "serviceAccountName": "runner", "containers": [{"name": "web", "image": "web"}]});
    apply(cluster, &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"}, "spec": spec}));
    let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["podtemplates", "limitranges"]});
    let webhook = json!({
        "name": "real.example.com", "clientConfig": {"url": format!("https://127.0.0.1:{port}")}, "rules": [rule],
        "sideEffects": "None", "admissionReviewVersions": ["v1"],
    });
    let kind = "ValidatingWebhookConfiguration";
    apply(
        cluster,
        &json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": "real"}, "webhooks": [webhook]}),
    );
    let spec = json!({
        "group": "real.example.com", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1,
        "service": {"namespace": "shop", "name": "web"},
    });
    let metadata = json!({"name": "v1.real.example.com"});
    apply(
        cluster,
        &json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": metadata, "spec": spec}),
    );
    let saved = cluster.dir().join("saved");
    fs::create_dir(&saved).unwrap();
    cluster.k0s(&["backup", "--save-path", saved.to_str().unwrap()]);
    let archive = fs::read_dir(&saved).unwrap().next().unwrap().unwrap().path();
    let before = fs::read(&archive).unwrap();

    let script = r#"
        kubectl -n shop get secret login -ojsonpath='{.data.password} '
        echo '{"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "new"}}' | kubectl create -oname -f -
        kubectl logs web 2>/dev/null || kubectl get pod web -oname
        kubectl -n shop delete secret login >/dev/null
    "#;
    let mut sandbox = Command::new(k0s());
    sandbox.args(["sandbox", "--from"]).arg(&archive).arg("--bin-dir").arg(bin_dir());
    let output = sandbox.args(["--", "sh", "-ec", script]).env("TMPDIR", cluster.dir()).output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        format!("{} limitrange/new\npod/web\n", crate::scheduled::PASSWORD)
    );
    let mut sandbox = Command::new(k0s());
    sandbox.args(["sandbox", "--controllers", "--from"]).arg(&archive).arg("--bin-dir").arg(bin_dir());
    sandbox.args(["--", "kubectl", "delete", "namespace", "shop", "--timeout=4m"]);
    testkit::process::run(sandbox.env("TMPDIR", cluster.dir()));
    assert!(listener.accept().is_err(), "the copy has connected to the real cluster's webhook or node");
    assert!(fs::read(&archive).unwrap() == before);
    assert_eq!(directories(cluster.dir()), Vec::<PathBuf>::new());
    cluster.kubectl(&["-n", "shop", "get", "secret", "login"]);
}
