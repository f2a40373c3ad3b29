//! Controllers keep a virtual IP available during stops, kills, hangs and network cuts. The test also replaces controllers, using
//! their EtcdMember objects.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Instant;

use serde_json::{Value, json};
use testkit::node::network::{Network, address, host_name};
use testkit::node::{Cluster, send};
use testkit::wait::until;
use testkit::{disk, effort};

use crate::controllers::{join, on, start, until_healthy};

pub const IPV4: &str = "10.177.0.100";
pub const IPV6: &str = "fd00:177::100";
/// The number of the client's machine. Machines 1 to 3 are the controllers, and 4 to 6 are their replacements.
pub const CLIENT: usize = 7;

type Machines = BTreeMap<usize, Cluster>;

pub fn network() -> Network {
    let network = Network::new(CLIENT);
    for machine in 1..=CLIENT {
        network.run(machine, &format!("ip address add fd00:177::{machine}/64 dev eth0 nodad"));
    }
    network
}

/// Returns a controller with these VRRP instances. All controllers of the test use the default ports.
pub fn controller(network: &Network, machine: usize, instances: Value) -> Cluster {
    let mut cluster = on(network, machine);
    cluster.run_api_alone();
    let balancing =
        json!({"enabled": true, "type": "Keepalived", "keepalived": {"vrrpInstances": instances}});
    fs::write(
        cluster.config(),
        json!({"spec": {"network": {"controlPlaneLoadBalancing": balancing}}}).to_string(),
    )
    .unwrap();
    cluster
}

/// Returns two VRRP instances: IPv4 by multicast, and IPv6 by unicast.
fn instances(machine: usize) -> Value {
    let own = |machine| format!("fd00:177::{machine}");
    let peers: Vec<_> = (1..CLIENT).filter(|peer| *peer != machine).map(own).collect();
    json!([
        {"virtualIPs": [format!("{IPV4}/24")], "authPass": "secret"},
        {"virtualIPs": [format!("{IPV6}/64")], "authPass": "secret", "interface": "eth0", "unicastSourceIP": own(machine), "unicastPeers": peers},
    ])
}

/// Waits until exactly one machine holds the address `shared` and that machine is not in `not`. Returns its number.
pub fn holder(network: &Network, shared: &str, not: &[usize]) -> usize {
    until(&format!("one machine to hold {shared}, and none of {not:?}"), || {
        let holds = |machine: &usize| network.run(*machine, "ip -o address").contains(&format!(" {shared}/"));
        let holders: Vec<usize> = (1..=CLIENT).filter(holds).collect();
        (holders.len() == 1 && !not.contains(&holders[0])).then(|| holders[0])
    })
}

/// Requests the API at the virtual IP `shared`, verifying the certificate. Returns the real address of the API server that answered.
pub fn answer(network: &Network, any: &Cluster, shared: &str) -> Option<String> {
    let mut curl = network.command(CLIENT);
    curl.args(["curl", "-sf", "--noproxy", "*", "--connect-timeout", "0.3", "--max-time", "2"]);
    for (flag, file) in [("--cacert", "ca.crt"), ("--cert", "admin.crt"), ("--key", "admin.key")] {
        curl.arg(flag).arg(any.data_dir().join("pki").join(file));
    }
    let host = if shared == IPV6 { format!("[{shared}]") } else { shared.to_owned() };
    let reply: Value =
        serde_json::from_slice(&curl.arg(format!("https://{host}:6443/api")).output().unwrap().stdout)
            .ok()?;
    Some(reply["serverAddressByClientCIDRs"][0]["serverAddress"].as_str()?.to_owned())
}

fn is_spread_over(network: &Network, any: &Cluster, shared: &str, servers: &[usize]) {
    let expected: BTreeSet<_> =
        servers.iter().map(|server| Some(format!("{}:6443", address(*server)))).collect();
    until(&format!("{shared} to lead to {servers:?}"), || {
        let found: BTreeSet<_> = (0..2 * servers.len()).map(|_| answer(network, any, shared)).collect();
        (found == expected).then_some(())
    });
}

/// Applies `accident` to the holder of the virtual IP, waits until the other controllers answer, and returns the former holder.
fn the_api_answers_after(
    network: &Network,
    machines: &mut Machines,
    what: &str,
    accident: impl FnOnce(usize, &mut Cluster),
) -> usize {
    is_spread_over(network, &machines[&1], IPV4, &[1, 2, 3]);
    let (lost, begun) = (holder(network, IPV4, &[]), Instant::now());
    accident(lost, machines.get_mut(&lost).unwrap());
    let own = format!("{}:6443", address(lost));
    until("another controller to answer", || {
        answer(network, &machines[&1], IPV4).filter(|server| *server != own)
    });
    eprintln!("another controller answers {:.2?} after {what}", begun.elapsed());
    for shared in [IPV4, IPV6] {
        holder(network, shared, &[lost]);
        is_spread_over(network, &machines[&1], shared, &[lost % 3 + 1, (lost + 1) % 3 + 1]);
    }
    lost
}

#[test]
fn the_address_follows_healthy_controllers_and_members_leave_by_their_objects() {
    if !disk::is_possible("the_address_follows_healthy_controllers_and_members_leave_by_their_objects") {
        return;
    }
    let network = network();
    let mut machines: Machines =
        (1..CLIENT).map(|machine| (machine, controller(&network, machine, instances(machine)))).collect();
    let up = |machines: &mut Machines, machine| machines.get_mut(&machine).unwrap().wait_until_up();
    machines.get_mut(&1).unwrap().arguments.push("--enable-metrics-scraper".to_owned());
    let iptables = testkit::programs::upstream("xtables-nft-multi");
    let of_upstream = format!("PREROUTING -p tcp -d {IPV4} --dport 6443 -j REDIRECT --to-port 6444");
    network.run(
        1,
        &format!("for crash in 1 2; do {} iptables -t nat -A {of_upstream}; done", iptables.display()),
    );
    start(&mut machines, 1);
    up(&mut machines, 1);
    holder(&network, IPV4, &[]);
    let renew = format!("ip address delete {0}/24 dev eth0; ip address add {0}/24 dev eth0", address(1));
    network.run(1, &format!("echo 1 >/proc/sys/net/ipv4/conf/eth0/promote_secondaries; {renew}"));
    until("the own address to be the source again", || {
        network
            .run(1, &format!("ip route get {}", address(CLIENT)))
            .contains(&format!("src {} ", address(1)))
            .then_some(())
    });
    let token = machines[&1].k0s(&["token", "create", "--role=controller"]);
    (2..=3).for_each(|machine| join(&mut machines, machine, &token));
    (2..=3).for_each(|machine| up(&mut machines, machine));
    assert_eq!(holder(&network, IPV4, &[]), 1);
    for machine in 1..=3 {
        let line = format!("{IPV4} is held by {}\n", address(1));
        until("the status to name the holder", || {
            machines[&machine].k0s(&["status"]).contains(&line).then_some(())
        });
    }
    assert!(machines[&2].k0s(&["status", "-o", "yaml"]).contains("\nVirtualAddresses:"));
    let curl = "curl -s --noproxy '*' --cacert ca.crt --cert admin.crt --key admin.key https://localhost:9444/metrics";
    let metrics = network.run(1, &format!("cd {}/pki; {curl}", machines[&1].data_dir().display()));
    assert!(
        metrics
            .contains(&format!(r#"k0s_virtual_address_info{{address="{IPV4}",holder="{}"}} 1"#, address(1))),
        "{metrics}"
    );

    if effort::is_long() {
        a_second_holder_and_a_dead_address_are_named(&network, &machines);
    }

    let api_server = |cluster: &Cluster| cluster.component("kube-apiserver").unwrap().0;
    let lost = the_api_answers_after(&network, &mut machines, "a hang of kube-apiserver", |_, lost| {
        send("STOP", api_server(lost))
    });
    send("CONT", api_server(&machines[&lost]));
    let lost =
        the_api_answers_after(&network, &mut machines, "a cut cable", |lost, _| network.connect(lost, false));
    network.connect(lost, true);
    let lost = the_api_answers_after(&network, &mut machines, "a kill", |_, lost| lost.kill());
    start(&mut machines, lost);
    up(&mut machines, lost);
    let lost = the_api_answers_after(&network, &mut machines, "a stop", |_, lost| lost.signal("TERM"));
    machines.get_mut(&lost).unwrap().wait_until_ended();

    // The first controller to be replaced is the one that is already stopped.
    let others = (1..=3).filter(|machine| *machine != lost);
    for (old, new) in [lost].into_iter().chain(others).zip(4..).take(effort::choose(2, 3)) {
        join_and_get_objects(&mut machines, new, if old == lost { lost % 3 + 1 } else { old });
        leave(&machines[&new], old);
        if old != lost {
            machines.get_mut(&old).unwrap().wait_until_ended();
        }
        until_healthy(&machines[&new]);
        until("the API to answer", || answer(&network, &machines[&new], IPV4));
    }
}

fn a_second_holder_and_a_dead_address_are_named(network: &Network, machines: &Machines) {
    let iptables = testkit::programs::upstream("xtables-nft-multi");
    let filter = |arguments: &str| {
        (1..=3).for_each(|machine| {
            drop(network.run(machine, &format!("{} iptables {arguments}", iptables.display())))
        })
    };
    for (rule, sign) in
        [("-p 112".to_owned(), "also holds this address"), (format!("-d {IPV4}"), "does not answer at")]
    {
        filter(&format!("-A INPUT {rule} -j DROP"));
        until(sign, || machines[&2].k0s(&["status"]).contains(sign).then_some(()));
        let failed = crate::check::outcomes(&machines[&2], &["--timeout=20s"], &["failed"]);
        assert!(failed.iter().any(|outcome| outcome["probe"] == "virtual-address"), "{failed:?}");
        filter("-F");
        assert!(!crate::check::passes(&machines[&2]).contains("virtual-address"));
    }
}

fn join_and_get_objects(machines: &mut Machines, new: usize, running: usize) {
    let token = machines[&running].k0s(&["token", "create", "--role=controller"]);
    join(machines, new, &token);
    machines.get_mut(&new).unwrap().wait_until_up();
    let (cluster, name) = (&machines[&new], host_name(new));
    for (kind, path, expected) in [
        ("etcdmember", ".status.peerAddress", address(new)),
        ("controlnode", ".status.addresses[0].address", address(new)),
    ] {
        until(kind, || {
            (cluster.try_kubectl(&["get", kind, &name, "-o", &format!("jsonpath={{{path}}}")]).stdout
                == expected.as_bytes())
            .then_some(())
        });
    }
}

fn leave(cluster: &Cluster, old: usize) {
    let name = host_name(old);
    cluster.kubectl(&["patch", "etcdmember", &name, "--type=merge", "-p", r#"{"spec": {"leave": true}}"#]);
    cluster.kubectl(&["wait", "etcdmember", &name, "--for=condition=Joined=False", "--timeout=240s"]);
    assert_eq!(cluster.kubectl_json(&["get", "etcdmember", &name])["status"]["reconcileStatus"], "Success");
    assert!(!cluster.k0s(&["etcd", "member-list"]).contains(&name));
    assert!(!cluster.kubectl(&["get", "controlnodes"]).contains(&name));
}
