//! Two machines that have the same address on their default routes, as under Vagrant.

use testkit::node::network::Network;
use testkit::node::{Cluster, host};
use testkit::wait::until;

use crate::check::outcomes;

const NAT: &str = "ip link add nat type bridge; ip link set nat up; ip address add 10.0.2.15/24 dev nat; ip route replace default via 10.0.2.2";
const CAUSE: &str = "the nodes first and second have the same address 10.0.2.15";

#[test]
fn a_shared_address_is_named_and_node_ip_fixes_it() {
    if !host::is_possible("a_shared_address_is_named_and_node_ip_fixes_it") {
        return;
    }
    let network = Network::new(0);
    let [mut controller, mut worker] = ["one", "two"].map(|name| Cluster::on_own_host(name, Some(&network)));
    controller.has_konnectivity = true;
    controller.use_default_storage();
    controller.arguments = ["--enable-worker", "--no-taints", "--node-name=first"].map(Into::into).into();
    let address = &controller.host().address;
    let config =
        format!("spec: {{api: {{address: {address}}}, storage: {{etcd: {{peerAddress: {address}}}}}}}");
    std::fs::write(controller.config(), config).unwrap();
    controller.host().run(NAT);
    controller.start();
    controller.wait_until_ready();
    worker.be_a_worker();
    worker.arguments.push("--node-name=second".to_owned());
    worker.set_variable("K0S_TOKEN", controller.k0s(&["token", "create"]).trim());
    worker.host().run(NAT);
    worker.start();
    worker.wait_until_up();
    for machine in [&controller, &worker] {
        let status = until("the shared address", || {
            Some(machine.k0s(&["status"])).filter(|status| status.contains(CAUSE))
        });
        assert!(status.contains("--node-ip"), "{status}");
    }
    let failed = outcomes(&controller, &[], &["failed"]);
    let is_named = |found: &serde_json::Value| {
        found["cause"].to_string().contains(CAUSE) && found["remedy"].to_string().contains("--node-ip")
    };
    assert!(failed.iter().any(is_named), "{failed:?}");
    assert_eq!(
        controller.kubectl(&["get", "controlnodes", "-o", "jsonpath={.items[*].metadata.name}"]),
        "first"
    );

    for machine in [&mut controller, &mut worker] {
        machine.kill();
        machine.arguments.push(format!("--node-ip={}", machine.host().address));
        machine.start();
        machine.wait_until_up();
    }
    for machine in [&controller, &worker] {
        until("a status without the shared address", || {
            (!machine.k0s(&["status"]).contains(CAUSE)).then_some(())
        });
    }
    // kube-router reads its node's address only when it starts.
    controller.kubectl(&[
        "-n",
        "kube-system",
        "delete",
        "pods",
        "-l",
        "k8s-app in (kube-router,calico-node)",
    ]);
    until("the check to pass", || outcomes(&controller, &[], &["failed"]).is_empty().then_some(()));
    let subjects = outcomes(&controller, &[], &["passed"]);
    assert!(
        subjects.iter().any(|found| found["subject"] == "first to second" && found["probe"] == "logs"),
        "{subjects:?}"
    );
}
