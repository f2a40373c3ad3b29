//! Dual-stack pod networks across two nodes: with kube-router, and with a network from the user's own Helm chart.

use std::fs;

use serde_json::json;
use testkit::node::network::Network;
use testkit::node::{Cluster, host};
use testkit::wait::until;

use crate::charts::package;
use crate::ipv6::OBJECTS;
use crate::pods::apply;

const DUAL_STACK: &str =
    "dualStack: {enabled: true, IPv6podCIDR: 'fd00:50::/108', IPv6serviceCIDR: 'fd00:60::/108'}";

/// A minimal pod network: a bridge on each node, and routes to the other node.
const POD_NETWORK: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: network}
spec:
  selector: {matchLabels: {app: network}}
  template:
    metadata: {labels: {app: network}}
    spec:
      hostNetwork: true
      terminationGracePeriodSeconds: 1
      tolerations: [{operator: Exists}]
      initContainers:
      - name: plugins
        image: {{ .Values.plugins }}
        args: [install]
        volumeMounts: [{name: plugins, mountPath: /host/opt/cni/bin}]
      containers:
      - name: routes
        image: {{ .Values.router }}
        securityContext: {privileged: true}
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}, {name: TEXT, value: {{ .Values.text }}}]
        volumeMounts: [{name: settings, mountPath: /settings}]
        readinessProbe: {exec: {command: [sh, -c, 'test -e /ready']}, periodSeconds: 1}
        command:
        - sh
        - -ec
        - |
          if [ $NODE = one ]; then own=1 other=2; else own=2 other=1; fi
          ip route replace 10.244.$other.0/24 via 10.198.0.$other
          ip route replace fd00:50::$other:0/112 via fd00:199::$other
          echo '{"cniVersion": "1.0.0", "name": "own", "plugins": [{"type": "bridge", "isDefaultGateway": true, "ipam": {"type": "host-local",
            "ranges": [[{"subnet": "10.244.'$own'.0/24"}], [{"subnet": "fd00:50::'$own':0/112"}]]}}]}' >/settings/10-own.conflist
          : >/ready
          exec sleep 1000000
      volumes:
      - {name: plugins, hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}}
      - {name: settings, hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}}
"#;

fn machine(name: &str, number: u8, network: &Network) -> Cluster {
    let machine = Cluster::on_own_host(name, Some(network));
    machine.host().run(&format!(
        "ip address add fd00:199::{number}/64 dev eth0 nodad
         ip address add 10.198.0.{number}/24 dev eth0
         ip -6 route add default via fd00:199::ff"
    ));
    machine
}

/// Starts the controller `one` with `config` appended to its configuration. Then starts a worker, and returns it.
fn start(one: &mut Cluster, config: &str, network: &Network) -> Cluster {
    one.has_konnectivity = true;
    one.use_default_storage();
    fs::write(one.config(), fs::read_to_string(one.config()).unwrap() + config).unwrap();
    one.arguments =
        ["--enable-worker", "--no-taints", "--disable-components=metrics-server"].map(str::to_owned).into();
    one.start();
    one.wait_until_up();
    let mut two = machine("two", 2, network);
    two.be_a_worker();
    let token = two.dir().join("token");
    fs::write(&token, one.k0s(&["token", "create", "--role=worker"])).unwrap();
    two.arguments = vec![format!("--token-file={}", token.display())];
    two.start();
    two.wait_until_up();
    two
}

fn pods_talk_in_both_families(one: &Cluster) {
    apply(one, &OBJECTS.replace("type: NodePort,", "ipFamilyPolicy: RequireDualStack, type: NodePort,"));
    let fetch = |host: &str| {
        until(&format!("the page of {host}"), || {
            let url = format!("http://{host}");
            let fetched = one.try_kubectl(&["exec", "client", "--", "timeout", "3", "wget", "-qO-", &url]);
            (fetched.stdout == b"hello\n").then_some(())
        })
    };
    fetch("server.default.svc.cluster.local");
    for (kind, addresses, port) in
        [("pod", ".status.podIPs[*].ip", 8080), ("service", ".spec.clusterIPs[*]", 80)]
    {
        let addresses = one.kubectl(&["get", kind, "server", "-o", &format!("jsonpath={{{addresses}}}")]);
        let (ipv4, ipv6) = addresses.split_once(' ').unwrap_or_else(|| panic!("{addresses}"));
        fetch(&format!("{ipv4}:{port}"));
        fetch(&format!("[{ipv6}]:{port}"));
    }
}

#[test]
fn pods_services_and_dns_work_across_two_nodes_with_dual_stack() {
    if !host::is_possible("pods_services_and_dns_work_across_two_nodes_with_dual_stack") {
        return;
    }
    let network = Network::new(0);
    let mut one = machine("one", 1, &network);
    let _two = start(&mut one, &format!("  network: {{{DUAL_STACK}}}\n"), &network);
    pods_talk_in_both_families(&one);
}

#[test]
fn a_chart_is_the_pod_network_and_its_upgrade_waits_for_pods() {
    if !host::is_possible("a_chart_is_the_pod_network_and_its_upgrade_waits_for_pods") {
        return;
    }
    let network = Network::new(0);
    let mut one = machine("one", 1, &network);
    package(&one.data_dir().join("charts"), "network", "1.0.0", ("templates/all.yaml", POD_NETWORK));
    let images = testkit::process::run(
        std::process::Command::new(testkit::programs::k0s()).args(["airgap", "list-images"]),
    );
    let image = |name: &str| images.lines().find(|image| image.contains(name)).unwrap();
    let values = |text| {
        json!({"plugins": image("cni-node"), "router": image("kube-router"), "text": text}).to_string()
    };
    let chart = json!({"name": "network", "chartname": "./charts/network-1.0.0.tgz", "namespace": "default", "values": values("old")});
    let config = format!(
        "  network: {{provider: custom, {DUAL_STACK}}}\n  extensions: {{helm: {{charts: [{chart}]}}}}\n"
    );
    let _two = start(&mut one, &config, &network);
    pods_talk_in_both_families(&one);

    one.kill();
    fs::write(one.config(), fs::read_to_string(one.config()).unwrap().replace(r#"\"old"#, r#"\"new"#))
        .unwrap();
    one.start();
    until("the upgrade", || one.log().contains("deployed revision 2 of the release").then_some(()));
    let status = one.kubectl_json(&["get", "daemonset/network"])["status"].take();
    assert_eq!((&status["observedGeneration"], &status["updatedNumberScheduled"]), (&json!(2), &json!(2)));
}
