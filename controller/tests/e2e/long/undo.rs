//! `k0s history undo` on every kind of object, on CRDs with their resources, and on a namespace with volumes.

use std::collections::BTreeSet;
use std::fs;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use testkit::node::Cluster;
use testkit::wait::until;

use crate::pods::apply;
use crate::scheduled::{PASSWORD, configure, saved};

fn start(mut cluster: Cluster) -> Cluster {
    configure(
        &cluster,
        &json!({"target": cluster.dir().join("target"), "continuous": true, "schedule": "@yearly"}),
    );
    cluster.start();
    cluster.wait_until_up();
    saved(&cluster, "first");
    cluster
}

fn mark(cluster: &Cluster, name: &str) -> String {
    format!("--at-revision={}", saved(cluster, name))
}

/// Creates the objects from a new file, and returns kubectl's `--filename` flag for that file.
fn create(cluster: &Cluster, name: &str, objects: &str) -> String {
    fs::write(cluster.dir().join(name), objects).unwrap();
    let file = format!("--filename={}", cluster.dir().join(name).display());
    cluster.kubectl(&["create", &file]);
    file
}

/// Returns the object without the fields that change when it is recreated, such as its uid.
fn essence(object: &Value) -> Value {
    let mut object: Value =
        serde_json::from_str(&object.to_string().replace(object["metadata"]["uid"].as_str().unwrap(), ""))
            .unwrap();
    json_patch::merge(
        &mut object,
        &json!({"metadata": {"resourceVersion": null, "creationTimestamp": null, "generation": null}, "status": null}),
    );
    object
}

#[test]
fn every_kind_is_put_back_after_a_change_and_after_its_deletion() {
    let mut cluster = Cluster::new();
    cluster.run_api_alone();
    let cluster = start(cluster);
    let request =
        rcgen::CertificateParams::default().serialize_request(&rcgen::KeyPair::generate().unwrap()).unwrap();
    let authority = json!(fs::read_to_string(cluster.data_dir().join("pki/ca.crt")).unwrap()).to_string();
    let served = cluster.kubectl(&["api-resources", "--verbs=create,list,delete", "--no-headers"]);
    let samples = include_str!("kinds.yaml")
        .replace("REQUEST", &STANDARD.encode(request.pem().unwrap()))
        .replace("AUTHORITY", &authority);
    let file = create(&cluster, "kinds.yaml", &samples);
    let all = || {
        Vec::from_iter(cluster.kubectl_json(&["get", &file])["items"].as_array().unwrap().iter().map(essence))
    };
    let (expected, at) = (all(), mark(&cluster, "whole"));
    let kinds: BTreeSet<_> = expected.iter().map(|object| object["kind"].as_str().unwrap()).collect();
    let served = served
        .lines()
        .filter(|line| !line.contains("k0sproject"))
        .filter_map(|line| line.split_whitespace().last());
    // The samples lack only this kind, which a kubelet creates for a running pod.
    assert_eq!(Vec::from_iter(served.filter(|kind| !kinds.contains(kind))), ["PodCertificateRequest"]);
    let kinds = Vec::from_iter(kinds).join(",");
    let history =
        |arguments: &[&str]| cluster.k0s(&[&["history"], arguments, &[&kinds, "-ndefault", &at]].concat());
    let is_whole = || all().iter().zip(&expected).for_each(|(found, expected)| assert_eq!(found, expected));
    let delete = || {
        cluster.kubectl(&["patch", &file, "--type=merge", r#"-p={"metadata": {"finalizers": null}}"#]);
        cluster.kubectl(&["delete", &file, "--wait=false"]);
        fs::write(
            cluster.dir().join("final"),
            r#"{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "sample"}}"#,
        )
        .unwrap();
        cluster.kubectl(&[
            "replace",
            "--raw=/api/v1/namespaces/sample/finalize",
            "-f",
            cluster.dir().join("final").to_str().unwrap(),
        ]);
        until("the deletions", || {
            cluster.kubectl(&["get", &file, "--ignore-not-found"]).is_empty().then_some(())
        });
    };

    assert_eq!(history(&["undo"]), "");
    cluster.kubectl(&["label", &file, "wrong=yes"]);
    assert_eq!(history(&["undo", "--dry-run"]).matches("\n-    wrong: ").count(), expected.len());
    assert_eq!(history(&["undo"]).matches(": replaced\n").count(), expected.len());
    is_whole();
    delete();
    assert!(!history(&["undo"]).contains(PASSWORD));
    is_whole();
    let managers =
        cluster.kubectl(&["get", "deployment/sample", "-ojsonpath={.metadata.managedFields[*].manager}"]);
    assert_eq!(managers, "kubectl-create");
    cluster.kubectl(&["delete", "service/sample"]);
    let mut usurper = expected.iter().find(|object| object["kind"] == "Service").unwrap().clone();
    usurper["metadata"]["name"] = "usurper".into();
    apply(&cluster, &usurper.to_string());
    assert!(
        cluster
            .k0s(&["history", "undo", "svc/sample", &at])
            .contains("services/sample in default: created with another")
    );
    cluster.kubectl(&["delete", "service/usurper"]);
    let drilled: Value = serde_json::from_str(&cluster.k0s(&["backup", "drill", &at, "-ojson"])).unwrap();
    assert!(
        drilled["notes"] == json!([]) && drilled["objects"].as_object().unwrap().len() >= expected.len(),
        "{drilled}"
    );
    delete();
    apply(&cluster, &history(&["show", "--show-secrets"]));
    assert_eq!(all().len(), expected.len());
}

fn definition(served: &[&str]) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let versions = ["v1", "v2"].map(|name| json!({"name": name, "served": served.contains(&name), "storage": name == served[0], "schema": schema}));
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "widgets.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"}, "versions": versions},
    })
}

#[test]
fn undo_restores_crds_owners_volumes_and_the_largest_objects() {
    let cluster = start(Cluster::new());
    let get = |name: &str| cluster.kubectl_json(&["get", "-nshop", name]);
    let object = |kind: &str, name: &str, mut fields: Value| {
        let version = if kind == "Widget" { "example.com/v1" } else { "v1" };
        json_patch::merge(
            &mut fields,
            &json!({"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": "shop"}}),
        );
        create(&cluster, name, &fields.to_string());
    };
    cluster.kubectl(&["create", "namespace", "shop"]);
    apply(&cluster, &definition(&["v1"]).to_string());
    cluster.kubectl(&["wait", "--for=condition=established", "crd/widgets.example.com"]);
    object("Widget", "large", json!({"spec": "x".repeat(1_560_000)}));
    object("Widget", "odd", json!({"spec": {"k".repeat(1500): [{"l".repeat(1500): 1}]}, "status": "data"}));
    let owner = json!({"apiVersion": "example.com/v1", "kind": "Widget", "name": "odd", "uid": get("widget/odd")["metadata"]["uid"], "controller": true});
    object(
        "Secret",
        "owned",
        json!({"metadata": {"ownerReferences": [owner]}, "data": {"a": STANDARD.encode(vec![7; 1 << 20])}}),
    );
    for name in ["kept", "lost"] {
        let (size, modes) = (json!({"storage": "1Gi"}), ["ReadWriteOnce"]);
        object(
            "PersistentVolume",
            name,
            json!({"spec": {"capacity": size, "accessModes": modes, "persistentVolumeReclaimPolicy": "Delete", "nfs": {"server": "a", "path": "/"}}}),
        );
        object(
            "PersistentVolumeClaim",
            name,
            json!({"spec": {"volumeName": name, "accessModes": modes, "resources": {"requests": size}}}),
        );
        until("the binding", || (get(&format!("pvc/{name}"))["status"]["phase"] == "Bound").then_some(()));
    }
    let contents = || {
        [
            &get("widget/large")["spec"],
            &get("widget/odd")["spec"],
            &get("widget/odd")["status"],
            &get("secret/owned")["data"],
        ]
        .map(Value::clone)
    };
    let (expected, at) = (contents(), mark(&cluster, "whole"));

    cluster.kubectl(&["patch", "pv/kept", r#"-p={"spec": {"persistentVolumeReclaimPolicy": "Retain"}}"#]);
    assert_eq!(cluster.k0s(&["history", "undo", "pv/kept", &at]), "");
    cluster.kubectl(&["delete", "crd/widgets.example.com"]);
    cluster.k0s(&["history", "undo", "crd/widgets.example.com", &at]);
    assert!(get("widget/large")["spec"] == expected[0]);

    // The undo begins while the namespace is still being deleted, and the CRD no longer serves the API version of the saved objects.
    apply(&cluster, &definition(&["v2"]).to_string());
    cluster.kubectl(&["delete", "namespace/shop", "--wait=false"]);
    let error =
        String::from_utf8(cluster.command(&["history", "undo", "-nshop", &at]).output().unwrap().stderr)
            .unwrap();
    assert!(
        error.contains("volume lost was not retained")
            && error.ends_with("Error: objects that could not be put back: 1\n"),
        "{error}"
    );
    cluster.kubectl(&["api-resources"]);
    assert!(contents() == expected && get("pvc/lost")["spec"]["volumeName"].is_null());
    assert_eq!(
        get("secret/owned")["metadata"]["ownerReferences"][0]["uid"],
        get("widget/odd")["metadata"]["uid"]
    );
    until("the binding", || {
        (get("pv/kept")["spec"]["claimRef"]["uid"] == get("pvc/kept")["metadata"]["uid"]).then_some(())
    });
    apply(&cluster, &cluster.k0s(&["history", "show", "widget/odd", &at]));
    assert!(!cluster.command(&["history", "undo", "pvc/lost", &at]).output().unwrap().status.success());

    // `k0s backup drill` must call no webhook. The cluster is stopped first, so any connection would come from the drill.
    let webhook = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut converted = definition(&["v1", "v2"]);
    let client = json!({"url": format!("https://{}", webhook.local_addr().unwrap())});
    converted["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {"clientConfig": client, "conversionReviewVersions": ["v1"]}});
    apply(&cluster, &converted.to_string());
    saved(&cluster, "converted");
    let mut cluster = cluster;
    cluster.kill();
    webhook.set_nonblocking(true).unwrap();
    while webhook.accept().is_ok() {}
    let (target, programs) =
        (cluster.dir().join("target"), format!("--bin-dir={}", testkit::programs::bin_dir().display()));
    assert!(
        cluster
            .k0s(&["backup", "drill", target.to_str().unwrap(), &programs])
            .contains("widgets.example.com were only parsed")
    );
    assert!(webhook.accept().is_err());
}
