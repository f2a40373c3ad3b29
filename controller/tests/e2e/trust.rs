//! Once a cluster has replaced a CA, its workers never trust that CA again. CAs that have expired or are not yet valid are reissued.

use std::fs;
use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use testkit::node::network::Network;
use testkit::node::{Cluster, host};
use testkit::wait::until;
use time::{Duration, OffsetDateTime};

use crate::refusals::error_of;

/// Writes a CA that is valid for a year, starting `days` from now.
fn write_ca(pki: &Path, name: &str, days: i64) {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, format!("kubernetes-{name}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_before = OffsetDateTime::now_utc() + Duration::days(days);
    params.not_after = params.not_before + Duration::days(365);
    let key = KeyPair::generate().unwrap();
    fs::create_dir_all(pki).unwrap();
    fs::write(pki.join(format!("{name}.crt")), params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(pki.join(format!("{name}.key")), key.serialize_pem()).unwrap();
}

fn stop(machine: &mut Cluster) {
    machine.k0s(&["stop"]);
    machine.wait_until_ended();
}

fn start(machine: &mut Cluster) {
    machine.start();
    machine.wait_until_up();
}

#[test]
fn an_expired_ca_is_renewed_as_advised_and_one_from_the_future_is_backdated() {
    let mut cluster = Cluster::new();
    cluster.run_api_alone();
    let pki = cluster.data_dir().join("pki");
    write_ca(&pki, "ca", -400);
    write_ca(&pki, "front-proxy-ca", 30);
    let key = fs::read(pki.join("ca.key")).unwrap();
    let refusal = error_of(cluster.controller(&[]));
    assert!(refusal.contains("`k0s certificate renew-ca`"), "{refusal}");

    let renewed = cluster.k0s(&["certificate", "renew-ca"]);
    assert!(
        renewed.contains("pki/ca.crt was issued again") && renewed.contains("k0s token create"),
        "{renewed}"
    );
    start(&mut cluster);
    assert!(cluster.kubectl(&["get", "namespaces"]).contains("kube-system"));
    assert_eq!(fs::read(pki.join("ca.key")).unwrap(), key);
    assert!(!cluster.k0s(&["certificate", "renew-ca"]).contains("issued again"));
}

#[test]
fn a_worker_returns_to_a_replaced_ca_only_by_a_command_and_a_rotation_replaces_its_key() {
    if !host::is_possible(
        "a_worker_returns_to_a_replaced_ca_only_by_a_command_and_a_rotation_replaces_its_key",
    ) {
        return;
    }
    let network = Network::new(0);
    let [mut controller, mut worker] =
        ["controller", "worker"].map(|name| Cluster::on_own_host(name, Some(&network)));
    fs::write(controller.config(), "spec: {network: {provider: custom, kubeProxy: {disabled: true}}}")
        .unwrap();
    controller.arguments.push("--disable-components=coredns,helm,kube-scheduler,metrics-server".to_owned());
    fs::remove_dir_all(worker.data_dir().join("images")).unwrap();
    worker.be_a_worker();
    let token_file = worker.dir().join("token");
    worker.arguments.push(format!("--token-file={}", token_file.display()));
    let pki = controller.data_dir().join("pki");
    let join = |worker: &mut Cluster, token: &str| {
        fs::write(&token_file, token).unwrap();
        start(worker);
        assert!(worker.log().contains("this node has joined the cluster"), "{}", worker.log());
    };

    write_ca(&pki, "ca", -2);
    write_ca(&pki.join("later"), "ca", -1);
    start(&mut controller);
    let first_token = controller.k0s(&["token", "create"]);
    join(&mut worker, &first_token);
    let mut exchange_cas = |worker: &mut Cluster| {
        stop(worker);
        stop(&mut controller);
        for file in ["ca.crt", "ca.key"] {
            let [own, other] = [pki.join(file), pki.join("later").join(file)];
            let texts = [&own, &other].map(|file| fs::read(file).unwrap());
            fs::write(own, &texts[1]).unwrap();
            fs::write(other, &texts[0]).unwrap();
        }
        start(&mut controller);
        controller.k0s(&["token", "create"])
    };
    let second_token = exchange_cas(&mut worker);
    join(&mut worker, &second_token);

    exchange_cas(&mut worker);
    let trusted = fs::read(worker.data_dir().join("kubelet.conf")).unwrap();
    fs::write(&token_file, &first_token).unwrap();
    start(&mut worker);
    assert!(worker.log().contains("`k0s certificate accept-ca --token-file FILE`"), "{}", worker.log());
    assert_eq!(fs::read(worker.data_dir().join("kubelet.conf")).unwrap(), trusted);
    worker.k0s(&["certificate", "accept-ca", "--token-file", token_file.to_str().unwrap()]);
    stop(&mut worker);
    join(&mut worker, &first_token);

    let machine = || {
        let lease = controller.kubectl_json(&["-nkube-node-lease", "get", "lease/worker"]);
        let key = fs::read(worker.data_dir().join("kubelet/pki/machine.key")).unwrap();
        (lease["metadata"]["annotations"]["k0s.k0sproject.io/machine"].clone(), key)
    };
    until("the node to take part in rotations", || {
        let node = controller.try_kubectl(&["get", "node/worker", "-oyaml"]);
        let node = String::from_utf8_lossy(&node.stdout);
        (node.contains("system-images") && node.contains("KubeletNotReady")).then_some(())
    });
    let before = machine();
    controller.k0s(&["certificate", "rotate"]);
    let after = machine();
    assert!(after.0 != before.0 && after.1 != before.1);
}
