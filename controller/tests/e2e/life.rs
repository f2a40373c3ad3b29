//! The life of one cluster: start, work, kills, restart, stop, and changes of its storage.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};
use std::sync::mpsc::Receiver;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::effort;
use testkit::node::{Cluster, send};
use testkit::programs::bin_dir;
use testkit::wait::{PATIENCE, until};

const NAMESPACE: &str = "e2e";
const COMPONENTS: [&str; 3] = ["kube-apiserver", "kube-controller-manager", "kube-scheduler"];

#[test]
fn a_cluster_serves_kubectl_survives_kills_and_stops_in_order() {
    let mut cluster = Cluster::new();
    let service_manager = service_manager(&mut cluster);
    cluster.start();
    cluster.wait_until_up();
    assert_eq!(notification(&service_manager), "READY=1");
    the_next_command_is_announced(&cluster);
    status_tells_what_k0sctl_reads(&cluster);
    another_k0s_is_refused(&cluster);
    its_objects_are_those_of_upstream_but_for_the_documented_ones(&cluster);

    crate::programs::the_server_names_its_build(&cluster);
    crate::programs::a_sole_server_holds_no_leases_and_k0s_keeps_its_endpoints(&cluster);
    assert!(crate::check::passes(&cluster).contains("pod"), "a cluster without nodes skips their probes");
    many_objects_are_applied(&cluster);
    a_watch_delivers_changes(&cluster);
    a_deployment_gets_its_pods(&cluster);
    kubeconfigs_work_from_outside(&cluster);
    crate::storage::a_store_on_sqlite_takes_an_object_and_has_no_members(&cluster);

    a_killed_api_server_is_started_again(&cluster);
    let before = everything(&cluster);
    // Simulate an operator's `kill -9`, or the kernel's OOM killer.
    cluster.kill();
    until("the components to die with k0s", || cluster.processes().is_empty().then_some(()));
    cluster.start();
    cluster.wait_until_up();
    assert_eq!(notification(&service_manager), "READY=1");
    assert_eq!(everything(&cluster), before);
    assert_eq!(cluster.process_names(), COMPONENTS);
    a_watch_delivers_changes(&cluster);

    assert_eq!(service_manager.recv_timeout(PATIENCE).unwrap(), "WATCHDOG=1");
    cluster.signal("TERM");
    let (status, took) = cluster.wait_until_ended();
    assert!(status.success(), "{status}\n{}", cluster.log());
    assert!(took < Duration::from_secs(30), "{took:?}");
    let last = until("a notification", || service_manager.try_iter().find(|text| text != "WATCHDOG=1"));
    assert_eq!(last, "STOPPING=1");
    assert_eq!(cluster.process_names(), [""; 0]);
    for gone in ["k0s.yaml", "status.sock"] {
        assert!(!cluster.run_dir().join(gone).exists(), "{gone}");
    }
    components_stop_in_reverse_order(&cluster.log());
    eprintln!("stopped in {took:?}; {}", ready_line(&cluster));

    crate::storage::a_store_on_sqlite_becomes_a_member_of_a_raft_group_survives_a_kill_and_comes_back(
        &mut cluster,
    );
}

/// Listens on `NOTIFY_SOCKET`, as systemd does, and returns a channel with the notifications.
fn service_manager(cluster: &mut Cluster) -> Receiver<String> {
    let path = cluster.dir().join("notify.sock");
    let socket = UnixDatagram::bind(&path).unwrap();
    cluster.set_variable("NOTIFY_SOCKET", path.to_str().unwrap());
    // This corresponds to `WatchdogSec=1`, with which systemd kills a service that is silent for a second.
    cluster.set_variable("WATCHDOG_USEC", "1000000");
    let (sender, received) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut buffer = [0; 256];
        while let Ok(read) = socket.recv(&mut buffer) {
            let text = std::str::from_utf8(&buffer[..read]).unwrap().trim().to_owned();
            if sender.send(text).is_err() {
                return;
            }
        }
    });
    received
}

/// Returns the next notification other than `WATCHDOG=1`, and asserts that at least one `WATCHDOG=1` came before it.
fn notification(received: &Receiver<String>) -> String {
    let mut has_fed_watchdog = false;
    loop {
        match received.recv_timeout(PATIENCE).unwrap().as_str() {
            "WATCHDOG=1" => has_fed_watchdog = true,
            notification => {
                assert!(has_fed_watchdog, "{notification}");
                return notification.to_owned();
            }
        }
    }
}

fn ready_line(cluster: &Cluster) -> String {
    let log = cluster.log();
    log.lines().find(|line| line.contains("the Kubernetes API is ready after")).unwrap().to_owned()
}

fn the_next_command_is_announced(cluster: &Cluster) {
    let line = ready_line(cluster);
    let (_, typed) = line.split_once("type: ").unwrap();
    let output = Command::new("sh").args(["-c", typed]).output().unwrap();
    let namespaces = String::from_utf8_lossy(&output.stdout);
    assert!(namespaces.contains("kube-system"), "{typed}: {output:?}");
}

fn status_tells_what_k0sctl_reads(cluster: &Cluster) {
    let status: Value = serde_json::from_str(&cluster.k0s(&["status", "-o", "json"])).unwrap();
    assert_eq!(status["Pid"], json!(cluster.pid()));
    assert_eq!(status["Role"], "controller");
    assert_eq!(status["K0sVars"]["DataDir"], json!(cluster.data_dir()));
    assert_eq!(status["ClusterConfig"]["spec"]["api"]["port"], json!(cluster.port));
    assert!(cluster.k0s(&["status"]).starts_with("Version: v1."));
    for name in COMPONENTS {
        let (_, restarts, state) = cluster.component(name).unwrap();
        assert_eq!((restarts, state.as_str()), (0, "ready"), "{name}");
    }
}

fn another_k0s_is_refused(cluster: &Cluster) {
    let output = cluster.controller(&[]).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1));
    assert!(error.starts_with("Error: another k0s process is still running"), "{error}");
}

/// Each line of the two files in `objects/` has a kind, a namespace and a name. `*` stands for a part that differs between machines.
fn its_objects_are_those_of_upstream_but_for_the_documented_ones(cluster: &Cluster) {
    let lines = |text: &'static str| text.lines().filter(|line| !line.starts_with('#'));
    let mut expected: BTreeSet<&str> = lines(include_str!("objects/observed.txt")).collect();
    for absent in lines(include_str!("objects/absent.txt")) {
        assert!(expected.remove(absent), "upstream has no {absent}");
    }
    let record = format!("ConfigMap kube-system k0s-kubernetes-{}", controller::release::kubernetes_minor());
    expected.extend([&record, "ConfigMap kube-system k0s-certificates"]);
    let rights = ["Role", "RoleBinding"].map(|kind| {
        format!("{kind} kube-system system:nodes:registries-{}", controller::release::kubernetes_minor())
    });
    expected.extend(rights.iter().map(String::as_str));
    let kinds = cluster.kubectl(&["api-resources", "--verbs=list", "-o", "name"]).replace('\n', ",");
    let columns = "custom-columns=K:.kind,S:.metadata.namespace,N:.metadata.name";
    let listed = || -> BTreeSet<String> {
        let objects =
            cluster.kubectl(&["get", kinds.trim_end_matches(','), "-A", "--no-headers", "-o", columns]);
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        // Events come and go.
        objects.lines().map(words).filter(|line| !line.starts_with("Event ")).map(of_any_machine).collect()
    };
    // Kubernetes' controllers create these objects gradually.
    until("the objects of a fresh cluster", || {
        let found = listed();
        let found: BTreeSet<&str> = found.iter().map(String::as_str).collect();
        let (missing, more) = (expected.difference(&found), found.difference(&expected));
        let (missing, more): (Vec<_>, Vec<_>) = (missing.collect(), more.collect());
        eprintln!("missing {missing:?}, more {more:?}");
        (missing.is_empty() && more.is_empty()).then_some(())
    });
}

fn of_any_machine(object: String) -> String {
    // The names of these objects end with a variable part: the machine's name, a random text, or the hash of an identity, a certificate
    // or a template.
    const HASHED: [&str; 8] = [
        "ControlNode <none> ",
        "Lease kube-system apiserver-",
        "ClusterTrustBundle <none> kubernetes.io:kube-apiserver-serving:",
        "ControllerRevision kube-system kube-proxy-",
        "ControllerRevision kube-system kube-router-",
        "EndpointSlice kube-system kube-dns-",
        "Pod kube-system coredns-",
        "ReplicaSet kube-system coredns-",
    ];
    match HASHED.iter().find(|prefix| object.starts_with(**prefix)) {
        Some(prefix) => format!("{prefix}*"),
        None => object,
    }
}

/// The number of objects to apply. It is small in `make test`, because kubectl is slow to apply each object.
fn object_count() -> usize {
    effort::choose(18, 300)
}

fn many_objects_are_applied(cluster: &Cluster) {
    cluster.kubectl(&["create", "namespace", NAMESPACE]);
    let mut items = Vec::new();
    for n in 0..object_count() / 6 {
        items.push(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": name("c", n), "data": {"n": n.to_string()}}));
        items.push(json!({"apiVersion": "v1", "kind": "Secret", "metadata": name("s", n), "data": {"n": "eHh4".repeat(100)}}));
        items.push(json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": name("a", n)}));
        items.push(json!({"apiVersion": "v1", "kind": "Service", "metadata": name("v", n), "spec": {"ports": [{"port": 80}]}}));
        items.push(
            json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": name("r", n),
            "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]}),
        );
        items.push(json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": name("b", n),
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": format!("r{n}")},
            "subjects": [{"kind": "ServiceAccount", "name": format!("a{n}"), "namespace": NAMESPACE}]}));
    }
    assert_eq!(items.len(), object_count());
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    let file = cluster.dir().join("objects.json");
    std::fs::write(&file, list.to_string()).unwrap();
    let applied = cluster.kubectl(&["apply", "-f", file.to_str().unwrap()]);
    assert_eq!(
        applied.lines().filter(|line| line.ends_with(" created")).count(),
        object_count(),
        "{applied}"
    );
    let again = cluster.kubectl(&["apply", "-f", file.to_str().unwrap()]);
    assert_eq!(again.lines().filter(|line| line.ends_with(" unchanged")).count(), object_count(), "{again}");
}

fn name(prefix: &str, n: usize) -> Value {
    json!({"name": format!("{prefix}{n}"), "namespace": NAMESPACE})
}

/// Returns the kind, name and uid of the objects in the test's namespace that must survive a restart.
fn everything(cluster: &Cluster) -> Vec<String> {
    let kinds = "configmaps,secrets,serviceaccounts,services,roles,rolebindings,deployments,replicasets,pods";
    let columns = "custom-columns=K:.kind,N:.metadata.name,U:.metadata.uid";
    let listed = cluster.kubectl(&["get", kinds, "-n", NAMESPACE, "--no-headers", "-o", columns]);
    let mut lines: Vec<String> = listed.lines().map(str::to_owned).collect();
    lines.sort();
    assert!(lines.len() > object_count(), "{}", lines.len());
    lines
}

/// Matches a line of `kubectl get --watch`, such as `MODIFIED  watched  0  3s`.
fn is_event(line: &str, kind: &str) -> bool {
    line.split_whitespace().take(2).eq([kind, "watched"])
}

fn a_watch_delivers_changes(cluster: &Cluster) {
    let mut watch = cluster
        .kubectl_command(&[
            "get",
            "configmaps",
            "-n",
            NAMESPACE,
            "--watch-only",
            "--output-watch-events",
            "--no-headers",
        ])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (lines, seen) = std::sync::mpsc::channel();
    let output = BufReader::new(watch.stdout.take().unwrap());
    let reader = std::thread::spawn(move || {
        for line in output.lines() {
            if lines.send(line.unwrap()).is_err() {
                return;
            }
        }
    });
    // kubectl prints nothing when its watch has started, so keep changing the object until the watch shows a change.
    cluster.kubectl(&["create", "configmap", "watched", "-n", NAMESPACE]);
    let mut n = 0;
    until("the watch to deliver a change", || {
        n += 1;
        let label = format!("n={n}");
        cluster.kubectl(&["label", "configmap", "watched", "-n", NAMESPACE, "--overwrite", &label]);
        seen.recv_timeout(Duration::from_millis(200)).ok().filter(|line| is_event(line, "MODIFIED"))
    });
    cluster.kubectl(&["delete", "configmap", "watched", "-n", NAMESPACE]);
    until("the watch to end with the deletion", || {
        seen.recv_timeout(Duration::from_millis(200)).ok().filter(|line| is_event(line, "DELETED"))
    });
    watch.kill().unwrap();
    watch.wait().unwrap();
    reader.join().unwrap();
}

fn a_deployment_gets_its_pods(cluster: &Cluster) {
    let create =
        ["create", "deployment", "web", "-n", NAMESPACE, "--image=example.com/web:1", "--replicas=3"];
    cluster.kubectl(&create);
    let pods = until("the deployment's pods", || {
        let pods = cluster.kubectl_json(&["get", "pods", "-n", NAMESPACE, "-l", "app=web"]);
        let pods = pods["items"].as_array().unwrap().clone();
        // The scheduler sets this reason, which shows that it has seen the pod.
        let judged = |pod: &Value| pod["status"]["conditions"][0]["reason"] == "Unschedulable";
        (pods.len() == 3 && pods.iter().all(judged)).then_some(pods)
    });
    for pod in pods {
        assert_eq!(pod["status"]["phase"], "Pending");
        assert_eq!(pod["metadata"]["ownerReferences"][0]["kind"], "ReplicaSet");
    }
}

fn kubeconfigs_work_from_outside(cluster: &Cluster) {
    let jane = ["kubeconfig", "create", "jane", "--groups", "system:masters", "--context-name", "mine"];
    for (arguments, user) in [(&["kubeconfig", "admin"][..], "kubernetes-admin"), (&jane[..], "jane")] {
        let file = cluster.dir().join(format!("{user}.conf"));
        std::fs::write(&file, cluster.k0s(arguments)).unwrap();
        let output = Command::new(bin_dir().join("kubectl"))
            .arg("--kubeconfig")
            .arg(&file)
            .args(["auth", "whoami", "-o", "jsonpath={.status.userInfo.username}"])
            .output()
            .unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), user, "{output:?}");
    }
}

fn a_killed_api_server_is_started_again(cluster: &Cluster) {
    let (pid, restarts, _) = cluster.component("kube-apiserver").unwrap();
    assert_eq!(restarts, 0);
    send("KILL", pid);
    until("kube-apiserver to be ready again", || {
        let (new_pid, restarts, state) = cluster.component("kube-apiserver")?;
        (new_pid != pid && restarts == 1 && state == "ready").then_some(())
    });
    cluster.kubectl(&["get", "configmap", "c0", "-n", NAMESPACE]);
    assert_eq!(cluster.process_names(), COMPONENTS);
}

fn components_stop_in_reverse_order(log: &str) {
    let position = |text: &str| log.find(text).unwrap_or_else(|| panic!("{text} is not in the log:\n{log}"));
    let api_server_stops = position("kube-apiserver: stopping");
    for client in ["kube-controller-manager: stopped", "kube-scheduler: stopped"] {
        assert!(position(client) < api_server_stops, "{client}");
    }
    assert!(
        position("kube-apiserver: stopped: exited with code 0") < position("k0s: everything has stopped")
    );
}
