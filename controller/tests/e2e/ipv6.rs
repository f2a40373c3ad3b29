//! Two machines without any IPv4 address run pods, with kube-proxy's mode nftables and k0s's cloud provider.

use std::fs;
use std::path::Path;

use serde_json::json;
use testkit::node::network::Network;
use testkit::node::{Cluster, host};
use testkit::requirement;
use testkit::wait::until;

use crate::pods::apply;

const NETWORK: &str =
    "  network: {podCIDR: 'fd00:50::/108', serviceCIDR: 'fd00:60::/108', kubeProxy: {mode: nftables}}\n";
pub const OBJECTS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: server}}
spec:
  nodeName: one
  containers: [{name: server, image: 'k0s.test/tools:1', command: [sh, -c, 'echo hello >/index.html; exec httpd -f -p 8080 -h /']}]
---
apiVersion: v1
kind: Service
metadata: {name: server}
spec: {type: NodePort, selector: {app: server}, ports: [{port: 80, targetPort: 8080, nodePort: 30080}]}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  nodeName: two
  containers: [{name: client, image: 'k0s.test/tools:1', command: [sleep, '1000000']}]
";

fn machine(name: &str, address: &str, network: &Network) -> Cluster {
    let machine = Cluster::on_own_host(name, Some(network));
    machine.host().run(&format!(
        "ip -4 address flush dev eth0
         ip address add {address}/64 dev eth0 nodad
         ip -6 route add default via fd00:199::ff
         echo 'nameserver fd00:199::ff' >/etc/resolv.conf"
    ));
    machine
}

#[test]
fn pods_services_and_dns_work_across_two_nodes_with_ipv6_alone() {
    let test = "pods_services_and_dns_work_across_two_nodes_with_ipv6_alone";
    let has_ipv6 = Path::new("/proc/net/if_inet6").exists();
    if !host::is_possible(test) || !requirement::is_met(has_ipv6, "a kernel with IPv6", test) {
        return;
    }
    let network = Network::new(0);
    let mut one = machine("one", "fd00:199::1", &network);
    one.has_konnectivity = true;
    one.use_default_storage();
    fs::write(one.config(), fs::read_to_string(one.config()).unwrap() + NETWORK).unwrap();
    let flags = [
        "--enable-worker",
        "--no-taints",
        "--enable-k0s-cloud-provider",
        "--feature-gates=IPv6SingleStack=true",
        "--disable-components=metrics-server",
    ];
    one.arguments = flags.map(str::to_owned).into();
    one.start();
    one.wait_until_up();
    let mut two = machine("two", "fd00:199::2", &network);
    two.be_a_worker();
    let token = two.dir().join("token");
    fs::write(&token, one.k0s(&["token", "create", "--role=worker"])).unwrap();
    two.arguments = vec![format!("--token-file={}", token.display()), "--enable-cloud-provider".to_owned()];
    two.start();
    two.wait_until_up();
    apply(&one, OBJECTS);
    two.wait_until_ready();
    until("a page of a service on the other node, by its name", || {
        let fetch = ["timeout", "3", "wget", "-q", "-O", "-", "http://server.default.svc.cluster.local"];
        let fetched = one.try_kubectl(&[&["exec", "client", "--"], &fetch[..]].concat());
        (fetched.stdout == b"hello\n").then_some(())
    });
    until("a node to forward to a pod on the other one", || one.host().page("[fd00:199::2]:30080"));
    let address = one.kubectl(&["get", "pod", "client", "-o", "jsonpath={.status.podIPs[*].ip}"]);
    assert!(address.starts_with("fd00:50::") && !address.contains(' '), "{address}");

    one.kubectl(&["annotate", "node", "two", "k0sproject.io/node-ip-external=2001:db8::2"]);
    let external = json!({"type": "ExternalIP", "address": "2001:db8::2"});
    let node = until("the node to have its external address", || {
        let node = one.kubectl_json(&["get", "node", "two"]);
        node["status"]["addresses"].as_array()?.contains(&external).then_some(node)
    });
    assert_eq!(node["status"]["addresses"][0], json!({"type": "InternalIP", "address": "fd00:199::2"}));
    assert_eq!(node["spec"]["providerID"], "k0s-cloud-provider://two");
}
