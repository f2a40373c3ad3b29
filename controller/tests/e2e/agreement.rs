//! A cluster's security settings and checks apply no matter which controller a client connects to, or which controllers run.

use std::fs;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::json;
use testkit::node::network::{Network, address, host_name};
use testkit::node::{Cluster, host};
use testkit::wait::until;

use crate::controllers::on;
use crate::refusals::error_of;

const HARDENED: &str = "spec: {hardening: cis, api: {sans: [second.example.com]}}";

#[test]
fn a_weaker_controller_is_refused_or_reported_and_api_names_stay_reserved() {
    if !host::is_possible("a_weaker_controller_is_refused_or_reported_and_api_names_stay_reserved") {
        return;
    }
    let network = Network::new(3);
    let [mut first, mut second, mut witness] = [1, 2, 3].map(|machine| {
        let mut cluster = on(&network, machine);
        cluster.run_api_alone();
        fs::write(cluster.config(), "spec: {}").unwrap();
        cluster
    });
    fs::write(first.config(), "spec: {hardening: cis}").unwrap();
    first.start();
    first.wait_until_up();
    let token = first.k0s(&["token", "create", "--role=controller"]).trim().to_owned();
    let refusal = error_of(second.controller(&[&token]));
    assert!(
        refusal.contains("spec.hardening is cis on the cluster, but not set on this machine"),
        "{refusal}"
    );

    fs::write(second.config(), HARDENED).unwrap();
    // A witness has no API server, so it can join without the hardening settings.
    witness.arguments.push("--witness".to_owned());
    for machine in [&mut second, &mut witness] {
        machine.arguments.push(token.clone());
        machine.start();
        machine.wait_until_up();
    }

    // Restart only the first controller, without hardening, so that it becomes the leader.
    for machine in [&mut first, &mut second] {
        machine.k0s(&["stop"]);
        machine.wait_until_ended();
    }
    fs::write(first.config(), "spec: {workerProfiles: [{name: later}]}").unwrap();
    first.start();
    first.wait_until_up();
    let weaker = format!(
        "spec.hardening is cis on {}, but not set on {1}, so {1} is weaker",
        host_name(2),
        host_name(1)
    );
    until_status_has(&first, &weaker);
    let profile = until("the new leader to write the worker profiles", || {
        let selector = "-lk0s.k0sproject.io/worker-profile=later";
        first.kubectl_json(&["-nkube-system", "get", "configmaps", selector])["items"].get(0).cloned()
    });
    assert!(profile.to_string().contains("podPidsLimit"), "{profile}");

    for name in [address(2), "second.example.com".to_owned()] {
        request_serving_certificate(&first, &name);
        until_status_has(
            &first,
            &format!("{name} is a name of the API server of the controller {}", host_name(2)),
        );
    }
    a_lost_ca_key_and_a_ca_of_its_own_are_reported(&mut first, &mut second);
}

fn a_lost_ca_key_and_a_ca_of_its_own_are_reported(first: &mut Cluster, second: &mut Cluster) {
    second.start();
    second.wait_until_up();
    let pki = first.data_dir().join("pki");
    fs::remove_file(pki.join("ca.key")).unwrap();
    until_status_has(first, "ca.key is missing");
    first.k0s(&["stop"]);
    first.wait_until_ended();
    let refusal = error_of(first.controller(&[]));
    assert!(refusal.contains("copy the key from another controller"), "{refusal}");

    fs::remove_file(pki.join("ca.crt")).unwrap();
    first.start();
    first.wait_until_up();
    // Either controller may be the leader now, and the other one reports that its CA differs.
    let reports = |machine: &Cluster| machine.log().contains("is not the CA of the leading controller");
    until("a report of the other CA", || (reports(first) || reports(second)).then_some(()));
}

fn until_status_has(machine: &Cluster, text: &str) {
    until(text, || {
        String::from_utf8_lossy(&machine.command(&["status"]).output().unwrap().stdout)
            .contains(text)
            .then_some(())
    });
}

fn request_serving_certificate(cluster: &Cluster, name: &str) {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
    params.distinguished_name.push(DnType::CommonName, "system:node:one");
    let request = params.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
    let spec = json!({
        "request": BASE64_STANDARD.encode(request),
        "signerName": "kubernetes.io/kubelet-serving",
        "usages": ["digital signature", "server auth"],
    });
    let object = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": name}, "spec": spec});
    let file = cluster.dir().join("request.json");
    fs::write(&file, object.to_string()).unwrap();
    let as_node = ["--as=system:node:one", "--as-group=system:nodes", "--validate=false"];
    cluster.kubectl(&[&["create", "-f", file.to_str().unwrap()][..], &as_node].concat());
}
