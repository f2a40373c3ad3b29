//! Faults whose cause `k0s status` and `k0s check` must report. The tests in `pods` call these steps, and each step repairs its fault.

use testkit::node::Cluster;
use testkit::wait::until;

use crate::check::outcomes;

/// A DNS server that resolves every name below `wild.test`, and no other name. It runs on the node.
const WILDCARD_SERVER: &str = r#"
import socket, sys
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind((sys.argv[1], 53))
while True:
    query, client = server.recvfrom(512)
    end = query.index(0, 12)
    is_wild = query[:end].endswith(b"\4wild\4test")
    records = [bytes([192, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4, 192, 0, 2, 99])] if is_wild and query[end + 2] == 1 else []
    header = query[:2] + bytes([129, 128 if is_wild else 131, 0, 1, 0, len(records), 0, 0, 0, 0])
    server.sendto(header + query[12:end + 5] + b"".join(records), client)
"#;
/// Listens on kube-router's metrics port as soon as that port is free.
const PORT_THIEF: &str = r#"
import signal, socket, time
while True:
    try:
        server = socket.create_server(("127.0.0.1", 8080))
        signal.pause()
    except OSError:
        time.sleep(0.05)
"#;

/// Starts a Python program in the background on the cluster's host, and returns its pid.
fn start_python(cluster: &Cluster, program: &str) -> String {
    let host = cluster.host();
    host.run(&format!("python3 -c '{program}' {} >/dev/null 2>&1 & echo $!", host.address)).trim().to_owned()
}

fn status_with(cluster: &Cluster, text: &str) -> String {
    until(&format!("the status to say {text:?}"), || {
        Some(cluster.k0s(&["status"])).filter(|status| status.contains(text))
    })
}

fn status_without(cluster: &Cluster, text: &str) {
    until(&format!("the status to stop saying {text:?}"), || {
        (!cluster.k0s(&["status"]).contains(text)).then_some(())
    });
}

pub fn changed_dns_settings_and_a_wildcard_domain_are_named(cluster: &Cluster) {
    let host = cluster.host();
    let server = start_python(cluster, WILDCARD_SERVER);
    host.run(&format!("printf 'search wild.test\nnameserver {}\n' >/etc/resolv.conf", host.address));
    let status = status_with(cluster, "its CoreDNS pod still forwards to 192.0.2.53");
    let remedy =
        status.split('`').find_map(|quoted| quoted.strip_prefix("k0s kubectl -n kube-system delete "));
    cluster.kubectl(&Vec::from_iter(
        ["-n", "kube-system", "delete"].into_iter().chain(remedy.unwrap().split(' ')),
    ));
    status_without(cluster, "still forwards");
    status_with(cluster, "the search domain wild.test has a wildcard record");
    let failed = outcomes(cluster, &["--timeout=5m"], &["failed"]);
    let is_named = |found: &serde_json::Value| {
        found["probe"] == "dns" && found["cause"].to_string().contains("wild.test")
    };
    assert!(failed.iter().any(is_named), "{failed:?}");

    host.run("sed -i /search/d /etc/resolv.conf");
    status_without(cluster, "wild.test");
    let others = outcomes(cluster, &["--timeout=5m"], &["failed", "warning"]);
    assert!(others.iter().all(|found| found["result"] == "warning"), "{others:?}");
    assert!(others.iter().any(|found| found["subject"] == "single to example.com"), "{others:?}");
    host.run(&format!("kill {server}"));
}

pub fn changed_cas_are_named(cluster: &Cluster) {
    let added = "/etc/ssl/certs/office.pem";
    cluster.host().run(&format!("cp {}/pki/ca.crt {added}", cluster.data_dir().display()));
    status_with(cluster, "this machine's CA certificates have changed");
    cluster.host().run(&format!("rm {added}"));
    status_without(cluster, "CA certificates have changed");
}

pub fn the_process_on_a_port_of_a_system_pod_is_named(cluster: &Cluster) {
    assert!(!cluster.k0s(&["status"]).contains("is in use"));
    let thief = start_python(cluster, PORT_THIEF);
    let recreate = || cluster.kubectl(&["-n", "kube-system", "delete", "pods", "-l", "k8s-app=kube-router"]);
    recreate();
    let status =
        status_with(cluster, &format!("port 8080 of kube-router is in use by python3 (pid {thief})"));
    assert!(status.contains("spec.network.kuberouter.metricsPort"), "{status}");
    cluster.host().run(&format!("kill {thief}"));
    recreate();
    status_without(cluster, "is in use");
}

/// Expects a cluster with two pods that run `httpd`.
pub fn a_damaged_database_of_containerd_is_set_aside(cluster: &mut Cluster) {
    let servers = |cluster: &Cluster| {
        cluster.host().run("pgrep -x httpd -P $(pgrep -d, -f '^[^ ]*containerd-shim') || :")
    };
    let addresses = |cluster: &Cluster| cluster.host().run("ls /var/lib/cni/networks/mynet | grep '^10'");
    let old_servers = servers(cluster);
    let old_addresses = addresses(cluster);
    assert_eq!(old_servers.lines().count(), 2);
    cluster.signal("TERM");
    cluster.wait_until_ended();
    let file = cluster.data_dir().join("containerd/io.containerd.metadata.v1.bolt/meta.db");
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[8192..].fill(0);
    std::fs::write(&file, &bytes).unwrap();

    cluster.start();
    cluster.wait_until_up();
    let status = status_with(cluster, "must be pulled or imported again");
    let kept = status.split([' ', ',']).find(|word| word.contains("meta.db.damaged-")).unwrap();
    assert!(std::fs::read(kept).unwrap() == bytes);
    until("new containers in place of the old ones", || {
        let new = servers(cluster);
        (new.lines().count() == 2 && new.lines().all(|pid| !old_servers.lines().any(|old| old == pid)))
            .then_some(())
    });
    let new_addresses = addresses(cluster);
    assert!(old_addresses.lines().all(|old| !new_addresses.lines().any(|new| new == old)), "{new_addresses}");
    cluster.wait_until_ready();
    std::fs::remove_file(kept).unwrap();
    status_without(cluster, "containerd's database");
}
