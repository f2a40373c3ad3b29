//! Nodes run pods without a registry. One test has a single machine with all roles. The other test has a controller and two workers.
//! The controller cannot connect to the workers, and the workers keep working when the controller is lost.
//!
//! Each k0s runs on its own isolated host. The hosts cannot reach the internet, so all images come from image bundles.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use serde_json::Value;
use testkit::effort;
use testkit::node::Cluster;
use testkit::node::host::{self, Host};
use testkit::node::network::Network;
use testkit::process::run;
use testkit::programs::bin_dir;
use testkit::wait::until;

const WEB: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: page}
data: {index.html: hello from a ConfigMap}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: k0s.test/tools:1
        command: [httpd, -f, -p, '8080', -h, /www]
        readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 1}
        volumeMounts: [{name: page, mountPath: /www}]
      volumes: [{name: page, configMap: {name: page}}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080, nodePort: 30080}]
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: client
    image: k0s.test/tools:1
    command: [sh, -c, 'echo started; exec sleep 1000000']
    livenessProbe: {exec: {command: [test, '!', -e, /broken]}, periodSeconds: 1, timeoutSeconds: 60, failureThreshold: 1}
";
const PAGE: &str = "hello from a ConfigMap";
/// A drop-in file with a user's additions to containerd's configuration.
const DROP_IN: &str = "/etc/k0s/containerd.d/test.toml";
const WITHOUT_CRI: &str = r#"version = 3
[plugins."io.containerd.cri.v1.runtime".containerd]
default_runtime_name = "nvidia""#;
/// Creates a user's network interface and files with names similar to those that k0s uses. `k0s reset` must not remove them.
const OF_THE_USER: &str = "
    ip link add tun-office type bridge
    mkdir -p /var/lib/cni/networks/nerdctl /var/lib/cni/results
    touch /var/lib/cni/networks/nerdctl/10.4.0.2 /var/lib/cni/results/nerdctl-1-eth0
";

/// Makes the network setup fail for the first pod on a bridge. Prints 3 (`NET_ADDR_SET` in linux/netdevice.h) if the bridge has a
/// fixed MAC address despite that failure.
const FIRST_POD_FAILS: &str = r#"
    unshare --mount --net sh -c '
        ip netns add first
        export CNI_COMMAND=ADD CNI_CONTAINERID=first CNI_NETNS=/run/netns/first CNI_IFNAME=eth0 CNI_PATH=/opt/cni/bin
        echo "{\"cniVersion\": \"1.0.0\", \"name\": \"x\", \"type\": \"bridge\", \"ipam\": {\"type\": \"host-local\"}}" | /opt/cni/bin/bridge >&2
        mount -t sysfs sysfs /sys
        cat /sys/class/net/cni0/addr_assign_type
        ip netns delete first'
"#;

#[test]
fn one_machine_runs_a_complete_cluster_and_reset_leaves_nothing() {
    if !host::is_possible("one_machine_runs_a_complete_cluster_and_reset_leaves_nothing") {
        return;
    }
    let mut cluster = Cluster::on_own_host("single", None);
    cluster.use_default_storage();
    cluster.arguments.push("--single".to_owned());
    let has_ipv6 = Path::new("/proc/net/if_inet6").exists();
    if has_ipv6 {
        give_pods_ipv6_addresses(&cluster);
    }
    cluster.host().run(OF_THE_USER);
    // Like a machine without a network, the host has no DNS server that CoreDNS could forward to.
    cluster.host().run("echo 'nameserver 127.0.0.1' >/etc/resolv.conf");
    // The host also has no default route, an HTTPS proxy that cannot reach the cluster, and a drop-in that breaks containerd's CRI.
    cluster.host().run("ip route delete default");
    cluster.set_variable("HTTPS_PROXY", "http://127.0.0.1:9");
    let before = traces(&cluster);
    cluster.host().run(&format!("mkdir -p /etc/k0s/containerd.d; echo '{WITHOUT_CRI}' >{DROP_IN}"));
    let started = Instant::now();
    let umask = rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    cluster.start();
    rustix::process::umask(umask);
    cluster.wait_until_up();
    apply(&cluster, &new_pod("first"));
    a_new_pod_runs(&cluster, "first", started);
    // A missing pod IP range, or a request for the kubelet's client certificate, would delay the first pod by seconds.
    assert!(!cluster.log().contains("no IP ranges specified"), "{}", cluster.log());
    assert!(!cluster.kubectl(&["get", "csr"]).contains("kube-apiserver-client-kubelet"));
    until("k0s to reach the API as the kubelet does", || {
        cluster.k0s(&["status"]).contains("\nKube-api probing successful: true\n").then_some(())
    });
    let status = cluster.wait_until_ready();
    assert!(status.contains(&format!("Problem: {DROP_IN}: containerd runs without this file")), "{status}");
    assert!(status.contains("nvidia") && status.contains("\nDatastore: SQLite\n"), "{status}");
    apply(&cluster, WEB);
    cluster.kubectl(&["rollout", "status", "deployment/web", "--timeout=240s"]);
    let exec = |command: &[&str]| cluster.try_kubectl(&[&["exec", "client", "--"], command].concat());
    until("a page of a service, by its name", || {
        let fetched =
            exec(&["timeout", "3", "wget", "-q", "-O", "-", "http://web.default.svc.cluster.local"]);
        (fetched.stdout == PAGE.as_bytes()).then_some(())
    });
    let node_port = format!("{}:30080", cluster.host().address);
    until("a page of a node port", || (host::page(&node_port)? == PAGE).then_some(()));
    assert_eq!(cluster.kubectl(&["logs", "client"]), "started\n");
    a_port_is_forwarded(&cluster);
    if has_ipv6 {
        let pod = cluster.kubectl_json(&["get", "pods", "-l", "app=web"])["items"][0].take();
        let address = pod["status"]["podIPs"][1]["ip"].as_str().unwrap_or_else(|| panic!("{pod}"));
        assert_eq!(cluster.host().page(&format!("[{address}]:8080")).as_deref(), Some(PAGE));
    }
    let images = run(cluster.command(&["ctr"]).args(["images", "ls"]));
    let image = images.lines().find(|line| line.starts_with("k0s.test/tools:1 ")).unwrap();
    assert!(image.contains("io.cri-containerd.pinned=pinned"), "{image}");

    // containerd must restart with its changed configuration while the next pods start.
    let containerd = cluster.component("containerd").unwrap().0;
    cluster.host().run(&format!("echo 'version = 3' >{DROP_IN}"));
    cluster.kubectl(&["set", "env", "deployment/web", "RELEASE=2"]);
    cluster.kubectl(&["rollout", "status", "deployment/web", "--timeout=240s"]);
    until("containerd to run with its new configuration", || {
        let (pid, _, state) = cluster.component("containerd")?;
        (pid != containerd && state == "ready").then_some(())
    });
    until("the drop-in to be no problem any more", || {
        (!cluster.k0s(&["status"]).contains(DROP_IN)).then_some(())
    });
    // The kubelet needs a moment to reconnect to containerd.
    until("a command to run in an updated pod", || {
        let ran = cluster.try_kubectl(&["exec", "deploy/web", "--", "sh", "-c", "echo $RELEASE"]);
        (ran.stdout == b"2\n").then_some(())
    });
    assert!(exec(&["touch", "/broken"]).status.success());
    until("the container that fails its probe to be started again", || {
        (containers(&cluster, "client")[0].restarts == 1).then_some(())
    });
    everything_is_ready(&cluster, 4);
    let images = cluster.kubectl(&["-n", "kube-system", "get", "pods", "-ojsonpath={..image}"]);
    assert!(images.split(' ').all(|image| image.starts_with("k0s-rs.invalid/")), "{images}");
    system_pods_share_a_shim_that_outlives_each(&cluster);
    the_node_reports_deprecations(&cluster);
    // This routing rule leads to nodes in other subnets.
    assert!(cluster.host().run("ip rule").contains("lookup 77"));
    assert!(cluster.host().run("CNI_COMMAND=VERSION /opt/cni/bin/macvlan").contains("supportedVersions"));
    assert_eq!(cluster.host().run(FIRST_POD_FAILS), "3\n");
    until("metrics of containers that name their pods", || {
        let metrics = cluster.kubectl(&["get", "--raw", "/api/v1/nodes/single/proxy/metrics/cadvisor"]);
        metrics.contains("container=\"coredns\"").then_some(())
    });

    lost_rules_of_the_packet_filter_come_back(&cluster);
    crate::check::it_passes_and_leaves_nothing(&cluster);

    // Pods keep running when k0s is killed, and the restarted k0s finds them.
    let running = until("all containers to be ready", || {
        Some(containers(&cluster, "")).filter(|found| found.iter().all(|container| container.is_ready))
    });
    cluster.kill();
    cluster.host().run(&format!("rm {DROP_IN}"));
    assert_eq!(host::page(&node_port).as_deref(), Some(PAGE));
    let started = Instant::now();
    cluster.start();
    cluster.wait_until_up();
    apply(&cluster, &new_pod("second"));
    a_new_pod_runs(&cluster, "second", started);
    // A restarted kubelet reports a container as not ready until it has probed the container, and that probe may come late.
    until("the same containers to be ready", || {
        let mut found = containers(&cluster, "");
        found.retain(|container| container.pod != "default/second");
        (found == running).then_some(())
    });

    if effort::is_long() {
        crate::causes::changed_dns_settings_and_a_wildcard_domain_are_named(&cluster);
        crate::causes::changed_cas_are_named(&cluster);
        crate::causes::the_process_on_a_port_of_a_system_pod_is_named(&cluster);
    }
    crate::causes::a_damaged_database_of_containerd_is_set_aside(&mut cluster);
    cluster.kubectl(&["rollout", "status", "deployment/web", "--timeout=240s"]);
    until("a page of the restarted pods", || host::page(&node_port));

    cluster.signal("TERM");
    assert!(cluster.wait_until_ended().0.success(), "{}", cluster.log());
    assert_eq!(host::page(&node_port).as_deref(), Some(PAGE));
    cluster.k0s(&["reset"]);
    assert_eq!(host::page(&node_port), None);
    assert_eq!(traces(&cluster), before);
    cluster.host().run("test -d /etc/k0s");
    assert!(!cluster.data_dir().exists());
}

fn lost_rules_of_the_packet_filter_come_back(cluster: &Cluster) {
    let nat = |arguments: &str| {
        cluster.host().run(&format!("{}/bin/iptables -w -t nat {arguments}", cluster.data_dir().display()))
    };
    let masquerades = || nat("-S POSTROUTING").contains("kube-router-pod-subnets").then_some(());
    until("the rules of the new kube-router", masquerades);
    cluster.wait_until_ready();
    nat("-F POSTROUTING");
    // A status request makes the node check its rules at once.
    cluster.k0s(&["status"]);
    until("the loss to be noticed", || {
        cluster.log().contains("has lost the rules of kube-router").then_some(())
    });
    until("the rules to come back", masquerades);
}

fn new_pod(name: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{terminationGracePeriodSeconds: 1, \
         containers: [{{name: sleep, image: 'k0s.test/tools:1', command: [sleep, '1000000']}}]}}}}"
    )
}

/// Waits for the pod, and prints the time since the start of k0s. docs/internals/testing.md quotes that time.
fn a_new_pod_runs(cluster: &Cluster, name: &str, started: Instant) {
    cluster.kubectl(&["wait", "--for=condition=Ready", &format!("pod/{name}"), "--timeout=240s"]);
    eprintln!("the {name} start of k0s runs a new pod after {:.1?}", started.elapsed());
}

fn give_pods_ipv6_addresses(cluster: &Cluster) {
    cluster.host().run(
        "ip address add fd00:199::2/64 dev eth0 nodad
         ip -6 route add default via fd00:199::1",
    );
    let config = fs::read_to_string(cluster.config()).unwrap();
    let ranges = "IPv6podCIDR: 'fd00:50::/108', IPv6serviceCIDR: 'fd00:60::/108'";
    let network = format!("  network: {{dualStack: {{enabled: true, {ranges}}}}}\n");
    fs::write(cluster.config(), config + &network).unwrap();
}

const ACROSS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: server}}
spec:
  nodeName: worker-1
  terminationGracePeriodSeconds: 1
  containers:
  - name: server
    image: k0s.test/tools:1
    command: [sh, -c, 'echo started; echo hello > /index.html; exec httpd -f -p 8080 -h /']
---
apiVersion: v1
kind: Service
metadata: {name: server}
spec:
  type: NodePort
  selector: {app: server}
  ports: [{port: 80, targetPort: 8080, nodePort: 30080}]
---
apiVersion: v1
kind: Pod
metadata: {name: friend, labels: {role: friend}}
spec:
  nodeName: worker-2
  terminationGracePeriodSeconds: 1
  containers: [{name: client, image: 'k0s.test/tools:1', command: [sleep, '1000000']}]
---
apiVersion: v1
kind: Pod
metadata: {name: stranger}
spec:
  nodeName: worker-2
  terminationGracePeriodSeconds: 1
  containers: [{name: client, image: 'k0s.test/tools:1', command: [sleep, '1000000']}]
";
/// Starts a process that listens on the port of node-local load balancing, and prints its pid.
const HOLDS_PORT: &str = "
    mkfifo /run/listens
    python3 -c 'import signal, socket
server = socket.create_server((\"127.0.0.1\", 7443))
open(\"/run/listens\", \"w\").close()
signal.pause()' >/dev/null 2>&1 &
    cat /run/listens
    echo $!
";
/// Settings of a node that do not affect the test's pods.
const NODE_FLAGS: [&str; 3] = [
    "--labels=example.com/rack=7",
    "--taints=example.com/slow=yes:PreferNoSchedule",
    "--kubelet-extra-args=--max-pods=77",
];
const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: friends}
spec:
  podSelector: {matchLabels: {app: server}}
  ingress: [{from: [{podSelector: {matchLabels: {role: friend}}}]}]
";

#[test]
fn workers_run_pods_for_a_controller_that_cannot_reach_them() {
    if !host::is_possible("workers_run_pods_for_a_controller_that_cannot_reach_them") {
        return;
    }
    let network = Network::new(0);
    let mut controller = Cluster::on_own_host("controller", Some(&network));
    controller.has_konnectivity = true;
    controller.use_default_storage();
    connect_to_no_other_host(controller.host());
    let config = fs::read_to_string(controller.config()).unwrap();
    fs::write(controller.config(), config + "  workerProfiles: [{name: small, values: {podsPerCore: 99}}]\n")
        .unwrap();
    controller.start();
    controller.wait_until_up();
    let token = controller.k0s(&["token", "create", "--role=worker"]);
    let mut workers = ["worker-1", "worker-2"].map(|name| {
        let mut worker = Cluster::on_own_host(name, Some(&network));
        worker.be_a_worker();
        let file = worker.dir().join("token");
        fs::write(&file, &token).unwrap();
        worker.arguments = vec!["--token-file".to_owned(), file.display().to_string()];
        worker.arguments.extend(NODE_FLAGS.map(str::to_owned));
        worker
    });
    workers[1].install_copy();
    workers[1].arguments.push("--enable-metrics-scraper".to_owned());
    let kubelet_dir = workers[0].dir().join("kubelet");
    let own_flags = ["--profile=small".to_owned(), format!("--kubelet-root-dir={}", kubelet_dir.display())];
    workers[0].arguments.extend(own_flags.clone());
    workers.iter_mut().for_each(Cluster::start);
    workers.iter_mut().for_each(Cluster::wait_until_up);
    apply(&controller, ACROSS);
    controller.kubectl(&["wait", "--for=condition=Ready", "pods", "--all", "--timeout=240s"]);
    workers[1].wait_until_ready();
    // No image may be pulled. No registry is reachable, so each attempt to pull would cost half a minute.
    assert_eq!(controller.kubectl(&["get", "events", "-A", "--field-selector=reason=Pulling"]), "");
    let node = controller.kubectl_json(&["get", "node", "worker-1"]);
    assert_eq!(node["metadata"]["labels"]["example.com/rack"], "7");
    assert_eq!(node["status"]["capacity"]["pods"], "77");
    let taints = node["spec"]["taints"].as_array().unwrap();
    assert!(
        taints.iter().any(|taint| taint["key"] == "example.com/slow" && taint["value"] == "yes"),
        "{taints:?}"
    );

    let server = controller.kubectl_json(&["get", "pod", "server"]);
    assert!(kubelet_dir.join("pods").join(server["metadata"]["uid"].as_str().unwrap()).exists());
    let url = format!("http://{}:8080", server["status"]["podIP"].as_str().unwrap());
    let reaches = |controller: &Cluster, client: &str| {
        let fetched =
            controller.try_kubectl(&["exec", client, "--", "timeout", "3", "wget", "-q", "-O", "-", &url]);
        fetched.stdout == b"hello\n"
    };
    until("a pod to reach one on another node", || reaches(&controller, "stranger").then_some(()));
    let node_port = format!("{}:30080", workers[1].host().address);
    until("a node to forward to a pod on another one", || workers[0].host().page(&node_port));
    assert_eq!(controller.kubectl(&["logs", "server"]), "started\n");
    let configuration = controller.kubectl(&["get", "--raw", "/api/v1/nodes/worker-1/proxy/configz"]);
    assert!(configuration.contains(r#""podsPerCore":99"#), "{configuration}");

    apply(&controller, POLICY);
    until("the policy to keep strangers away", || (!reaches(&controller, "stranger")).then_some(()));
    assert!(reaches(&controller, "friend"));
    controller.kubectl(&["delete", "networkpolicy", "friends"]);
    until("the nodes' use of memory", || {
        let top = controller.try_kubectl(&["top", "nodes", "--no-headers"]).stdout;
        (String::from_utf8(top).unwrap().lines().filter(|line| !line.contains("unknown")).count() == 2)
            .then_some(())
    });

    crate::check::it_passes_and_leaves_nothing(&controller);
    crate::check::a_worker_exports_its_readiness(&controller, &workers[1]);
    crate::registries::a_node_follows_the_setting_without_a_restart(&controller, &workers[0], "worker-1");
    crate::support_bundle::no_secret_of_a_cluster_is_in_it(&controller, &workers[0], &token);
    crate::upgrade::only_a_plan_gives_a_node_a_file(&controller, "worker-2");

    // This worker has joined, so it needs no token any more.
    workers[0].arguments = own_flags.into();
    // Pods keep running when a controller's or a worker's k0s is killed. `make test` checks this only in the test with one machine.
    if effort::is_long() {
        let running = until("all containers to be ready", || {
            Some(containers(&controller, "")).filter(|found| found.iter().all(|container| container.is_ready))
        });
        controller.kill();
        workers[0].kill();
        assert_eq!(workers[1].host().page(&node_port).as_deref(), Some("hello\n"));
        controller.start();
        workers[0].start();
        controller.wait_until_up();
        workers[0].wait_until_up();
        until("a pod to reach one on another node again", || reaches(&controller, "stranger").then_some(()));
        // The konnectivity agents are not ready until they have reconnected to their server.
        until("the same containers to be ready", || (containers(&controller, "") == running).then_some(()));
    }
    let controllers: Vec<Cluster> = match effort::is_long() {
        true => {
            workers_survive_the_controller_that_they_joined_through(&network, controller, &mut workers).into()
        }
        false => vec![controller],
    };
    a_renamed_worker_joins_again(controllers.last().unwrap(), &mut workers[1]);
    a_reset_removes_the_ways_to_other_nodes(&mut workers[1]);
}

/// The worker has not rebooted, so its bridge and its pods still have addresses from the pod CIDR of its old Node.
/// In `make test-long`, the worker's join token also names a controller that no longer exists.
fn a_renamed_worker_joins_again(controller: &Cluster, worker: &mut Cluster) {
    worker.kill();
    worker.host().run("hostname renamed");
    let with_token = std::mem::take(&mut worker.arguments);
    worker.start();
    assert!(!worker.wait_until_ended().0.success());
    assert!(worker.log().contains("host name has changed from worker-2 to renamed"), "{}", worker.log());

    worker.arguments = with_token;
    worker.start();
    worker.wait_until_up();
    apply(controller, &new_pod("moved").replace("spec: {", "spec: {nodeName: renamed, "));
    until("a pod with an address of the new range", || {
        let address = controller.kubectl(&["get", "pod", "moved", "-o", "jsonpath={.status.podIP}"]);
        let (network, _) = address.rsplit_once('.')?;
        let range = controller.kubectl(&["get", "node", "renamed", "-o", "jsonpath={.spec.podCIDR}"]);
        (range == format!("{network}.0/24")).then_some(())
    });
}

/// Two more controllers join, and one of them runs pods. Then the first controller is killed. The configuration has no setting for
/// load balancing.
fn workers_survive_the_controller_that_they_joined_through(
    network: &Network,
    mut first: Cluster,
    workers: &mut [Cluster; 2],
) -> [Cluster; 2] {
    let token = first.k0s(&["token", "create", "--role=controller"]);
    let mut others = ["controller-2", "controller-3"].map(|name| {
        let mut other = Cluster::on_own_host(name, Some(network));
        other.has_konnectivity = true;
        other.use_default_storage();
        other.arguments.push(token.trim().to_owned());
        // All API servers of a cluster must use the same port.
        fs::copy(first.config(), other.config()).unwrap();
        other
    });
    others[0].arguments.push("--enable-worker".to_owned());
    others.iter_mut().for_each(Cluster::start);
    others.iter_mut().for_each(Cluster::wait_until_up);
    let logs_are_shown = |controller: &Cluster| {
        until("the log of a pod", || {
            let shown = controller.try_kubectl(&["logs", "server", "--request-timeout=10s"]);
            (shown.stdout == b"started\n").then_some(())
        })
    };
    others.iter().for_each(logs_are_shown);
    until("the controller with pods to be a node that is ready", || {
        let node = first.try_kubectl(&["get", "node", "controller-2", "--no-headers"]).stdout;
        String::from_utf8(node)
            .unwrap()
            .split_whitespace()
            .skip(1)
            .take(2)
            .eq(["Ready", "control-plane"])
            .then_some(())
    });
    first.kubectl(&["rollout", "status", "-n", "kube-system", "daemonset/kube-proxy", "--timeout=240s"]);

    // Pause the API server. It still accepts connections, but does not answer.
    testkit::node::send(
        "STOP",
        first.processes().into_iter().find(|(_, name)| name == "kube-apiserver").unwrap().0,
    );
    until("a worker to leave the controller that hangs", || {
        workers[1].k0s(&["status"]).contains("\nKube-api probing successful: true\n").then_some(())
    });
    first.kill();
    others.iter().for_each(logs_are_shown);
    let new_port = r#"{"spec": {"ports": [{"port": 80, "nodePort": 30081}]}}"#;
    until("a service to be changed", || {
        others[1].try_kubectl(&["patch", "service", "server", "-p", new_port]).status.success().then_some(())
    });
    let node_port = format!("{}:30081", workers[1].host().address);
    until("kube-proxy to follow the change", || workers[0].host().page(&node_port));

    // After an upgrade from upstream's k0s, an old pod holds the port of the node-local load balancer until the kubelet stops that pod.
    let worker = &mut workers[0];
    worker.kill();
    let holder = worker.host().run(HOLDS_PORT);
    worker.start();
    worker.wait_until_up();
    worker.host().run(&format!("kill {holder}"));
    until("the load balancer to get its port", || {
        let answer = worker.host().run("curl -sk --max-time 3 --noproxy '*' https://localhost:7443 || :");
        answer.contains("Status").then_some(())
    });
    others
}

fn a_reset_removes_the_ways_to_other_nodes(worker: &mut Cluster) {
    let ways = |worker: &Cluster| worker.host().run("ip route; ls /sys/class/net");
    let pods_of_other_nodes = "10.244.";
    assert!(ways(worker).contains(pods_of_other_nodes));
    worker.signal("TERM");
    assert!(worker.wait_until_ended().0.success(), "{}", worker.log());
    worker.k0s(&["reset"]);
    let left = ways(worker);
    assert!(!left.contains(pods_of_other_nodes) && !left.contains("kube-"), "{left}");
}

/// Blocks the controller's outgoing TCP connections, except those of its datastore. The controller still answers incoming connections.
fn connect_to_no_other_host(controller: &Host) {
    let iptables = bin_dir().join("xtables-nft-multi");
    controller.run(&format!(
        "{} iptables -A OUTPUT -o eth0 -p tcp --syn ! --dport 2380 -j REJECT",
        iptables.display()
    ));
}

pub fn apply(cluster: &Cluster, objects: &str) {
    let file = cluster.dir().join("objects.yaml");
    fs::write(&file, objects).unwrap();
    // A new cluster refuses pods until it has created their ServiceAccount.
    until("the objects to be accepted", || {
        cluster.try_kubectl(&["apply", "-f", file.to_str().unwrap()]).status.success().then_some(())
    });
}

fn system_pods_share_a_shim_that_outlives_each(cluster: &Cluster) {
    // The parent of a container's process is the container's shim.
    let shim = |program: &str| cluster.host().run(&format!("ps -o ppid= -p $(pgrep -of '^{program}')"));
    let shared = shim("/coredns");
    assert_ne!(shim("httpd"), shared, "pods of users have shims of their own");
    // Readiness is not compared, because a pod on a busy machine can miss a probe at any time.
    let others = || {
        let found = ["coredns", "metrics-server"].into_iter().flat_map(|name| containers(cluster, name));
        Vec::from_iter(found.map(|container| (container.id, container.restarts)))
    };
    everything_is_ready(cluster, 4);
    let before = others();
    // These are the first pods of a node, so the shim that all pods share was started for one of them.
    let first = ["-n", "kube-system", "-l", "k8s-app in (kube-proxy, kube-router)"];
    cluster.kubectl(&[&["delete", "pods"], &first[..]].concat());
    everything_is_ready(cluster, 4);
    assert_eq!(others(), before);
    for program in ["/coredns", "/metrics-server", "/usr/local/bin/kube-proxy", "/usr/local/bin/kube-router"]
    {
        assert_eq!(shim(program), shared, "{program}");
    }
}

/// On a host with cgroups v1, containerd reports at least one deprecation.
fn the_node_reports_deprecations(cluster: &Cluster) {
    let listed = run(cluster.command(&["ctr"]).args(["deprecations", "list"]));
    let deprecations = listed.lines().filter(|line| line.starts_with("io.containerd.deprecation/")).count();
    until("the node's condition and its events", || {
        let node = cluster.kubectl_json(&["get", "node", "single"]);
        let conditions = node["status"]["conditions"].as_array()?;
        let condition = conditions.iter().find(|found| found["type"] == "ContainerdHasNoDeprecations")?;
        let events = ["get", "events", "--field-selector", "reason=ContainerdDeprecationDetected"];
        let events = cluster.kubectl_json(&events)["items"].as_array()?.len();
        (condition["status"] == if deprecations == 0 { "True" } else { "False" } && events == deprecations)
            .then_some(())
    });
}

/// Runs kubectl on the test machine instead of the cluster's host, so that the test can reach the forwarded port.
fn a_port_is_forwarded(cluster: &Cluster) {
    let kubeconfig = cluster.dir().join("admin.conf");
    fs::write(&kubeconfig, cluster.k0s(&["kubeconfig", "admin"])).unwrap();
    let mut forward = Command::new(bin_dir().join("kubectl"))
        .arg("--kubeconfig")
        .arg(&kubeconfig)
        .args(["port-forward", "service/web", ":80"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(forward.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    let address = line.split(' ').nth(2).unwrap_or_else(|| panic!("{line:?}"));
    assert_eq!(host::page(address).as_deref(), Some(PAGE));
    forward.kill().unwrap();
    forward.wait().unwrap();
}

/// Waits until `kube-system` has `pods` pods, and the pods of all namespaces are ready.
fn everything_is_ready(cluster: &Cluster, pods: usize) {
    until("all pods to be ready", || {
        let found = containers(cluster, "");
        let system = found.iter().filter(|container| container.pod.starts_with("kube-system/")).count();
        (system == pods && found.iter().all(|container| container.is_ready)).then_some(())
    });
}

#[derive(Debug, PartialEq)]
struct Container {
    pod: String,
    id: String,
    restarts: u64,
    is_ready: bool,
}

/// Returns the containers of all pods whose name begins with `name`. Deleted pods are left out, because the API lists them until the
/// kubelet has cleaned up.
fn containers(cluster: &Cluster, name: &str) -> Vec<Container> {
    let pods = cluster.kubectl_json(&["get", "pods", "-A"]);
    let mut found = Vec::new();
    for pod in pods["items"].as_array().unwrap() {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let metadata = &pod["metadata"];
        if !text(&metadata["name"]).starts_with(name) || !metadata["deletionTimestamp"].is_null() {
            continue;
        }
        for container in pod["status"]["containerStatuses"].as_array().into_iter().flatten() {
            found.push(Container {
                pod: format!("{}/{}", text(&metadata["namespace"]), text(&metadata["name"])),
                id: text(&container["containerID"]),
                restarts: container["restartCount"].as_u64().unwrap(),
                is_ready: container["ready"] == true,
            });
        }
    }
    found
}

/// Lists everything that pods can leave behind on a host outside of k0s's directories.
fn traces(cluster: &Cluster) -> String {
    // Leave out empty iptables tables, so that a table without rules looks the same as a table that was never used.
    let iptables = ["nft", "legacy"].map(|kind| {
        let program = bin_dir().join(format!("xtables-{kind}-multi"));
        format!(
            "for family in iptables ip6tables; do {} $family-save; done | grep -vE '^(#|[*]|COMMIT|:[A-Z]+ ACCEPT)' || :\n",
            program.display()
        )
    });
    // The host has inherited the mounts of other tests that were running when it started. Ignore those mounts, because they vanish when
    // those tests end.
    let mounts = "cut -d' ' -f5 /proc/self/mountinfo | grep -vE '^/run/netns/k0s[0-9]|/k0s-test-[^/]*/disk$'";
    let seen = cluster.host().run(&format!(
        "ls /sys/class/net; ip rule; ip route; {mounts} | sort; find /sys/fs/cgroup -type d | sort
         find /run ! -name xtables.lock | sort; ps -eo args= --sort=args\n{}",
        iptables.concat()
    ));
    let mut files = Vec::new();
    for directory in ["etc", "opt", "usr", "var"] {
        list(&cluster.dir().join("host").join(directory), &Path::new("/").join(directory), &mut files);
    }
    // Ignore these directories. The control planes of other tests, and the containerd that builds images, can create them at any time.
    let of_others = ["/usr/libexec/kubernetes", "/opt/containerd"];
    files.retain(|file| file != "/etc/k0s" && !of_others.iter().any(|directory| file.starts_with(directory)));
    files.sort();
    format!("{seen}{}", files.join("\n"))
}

/// Adds the files that the host has written or deleted to `files`. `written` is the directory of the host's overlay that has these
/// changes, and `original` is the corresponding directory of the test machine.
fn list(written: &Path, original: &Path, files: &mut Vec<String>) {
    for entry in fs::read_dir(written).unwrap() {
        let entry = entry.unwrap();
        let (path, original) = (entry.path(), original.join(entry.file_name()));
        let is_directory = entry.file_type().unwrap().is_dir();
        if !(is_directory && original.is_dir()) {
            files.push(original.display().to_string());
        }
        if is_directory {
            list(&path, &original, files);
        }
    }
}
