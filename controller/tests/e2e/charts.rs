//! Installs Helm charts from `k0s.yaml` and from Chart objects. They come from a repository with a login, an OCI registry and a file.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use testkit::node::Cluster;
use testkit::process::run;
use testkit::programs::upstream;
use testkit::wait::until;

const PASSWORD: &str = "hunter2";
/// `me:hunter2` as the value of an `Authorization` header.
pub const LOGIN: &str = "Basic bWU6aHVudGVyMg==";

/// The templates of a chart. The value `hangs` adds a hook that never finishes, and `broken` adds an object that the API server refuses.
const APP: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ .Release.Name }}}
data: {text: {{ printf "%s %s" .Chart.Version .Values.text | quote }}}
---
apiVersion: example.com/v1
kind: Thing
metadata: {name: {{ .Release.Name }}}
{{- if .Values.broken }}
---
{apiVersion: v1, kind: Service, metadata: {name: broken}, spec: {type: Wrong}}
{{- end }}
{{- if .Values.hangs }}
---
apiVersion: batch/v1
kind: Job
metadata: {name: hook, annotations: {helm.sh/hook: "post-install,post-upgrade"}}
spec: {template: {spec: {restartPolicy: Never, containers: [{name: a, image: a}]}}}
{{- end }}
"#;
const DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: things.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Thing, plural: things}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";

pub fn helm(dir: &Path, arguments: &[&str]) {
    run(Command::new(upstream("helm")).args(arguments).current_dir(dir).env("HOME", dir));
}

pub fn package(dir: &Path, name: &str, version: &str, (file, text): (&str, &str)) {
    let file = dir.join(name).join(file);
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(file, text).unwrap();
    fs::write(
        dir.join(name).join("Chart.yaml"),
        format!("{{apiVersion: v2, name: {name}, version: {version}}}"),
    )
    .unwrap();
    fs::write(dir.join(name).join("values.yaml"), "text: default").unwrap();
    helm(dir, &["package", name]);
}

/// Stores version 1.0.0 of `app` below `dir`, at the paths that an OCI registry serves.
fn push(dir: &Path) {
    let store = |kind: &str, media_type: &str, content: &[u8]| {
        let digest = format!("sha256:{}", hex::encode(Sha256::digest(content)));
        fs::create_dir_all(dir.join("v2/app").join(kind)).unwrap();
        fs::write(dir.join("v2/app").join(kind).join(&digest), content).unwrap();
        json!({"mediaType": media_type, "digest": digest, "size": content.len()})
    };
    let config = store(
        "blobs",
        "application/vnd.cncf.helm.config.v1+json",
        br#"{"apiVersion":"v2","name":"app","version":"1.0.0"}"#,
    );
    let archive = fs::read(dir.join("app-1.0.0.tgz")).unwrap();
    let layer = store("blobs", "application/vnd.cncf.helm.chart.content.v1.tar+gzip", &archive);
    let manifest = json!({"schemaVersion": 2, "config": config, "layers": [layer]}).to_string();
    store("manifests", "", manifest.as_bytes());
    fs::write(dir.join("v2/app/manifests/1.0.0"), manifest).unwrap();
}

/// Serves the files in `dir` to clients that send [`LOGIN`], until the test ends.
pub fn serve(host: &str, dir: PathBuf) -> SocketAddr {
    let listener = TcpListener::bind((host, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let Some(path) = head.first().and_then(|line| line.split([' ', '?']).nth(1)) else { continue };
            let (status, body) = match fs::read(dir.join(&path[1..])) {
                _ if !head.iter().any(|line| line.ends_with(LOGIN)) => (401, Vec::new()),
                Ok(body) => (200, body),
                Err(_) => (404, Vec::new()),
            };
            let answer = format!(
                "HTTP/1.1 {status} -\r\nConnection: close\r\nWWW-Authenticate: Basic realm=\"charts\"\r\nContent-Length: {}\r\n\
                 Content-Type: application/vnd.oci.image.manifest.v1+json\r\nDocker-Content-Digest: sha256:{}\r\n\r\n",
                body.len(),
                hex::encode(Sha256::digest(&body))
            );
            stream.write_all(&[answer.as_bytes(), &body].concat()).ok();
        }
    });
    address
}

pub fn chart(cluster: &Cluster, name: &str) -> Value {
    let found = cluster.try_kubectl(&["-n", "kube-system", "get", "chart", name, "-o", "json"]);
    serde_json::from_slice(&found.stdout).unwrap_or_default()
}

pub fn text_of(cluster: &Cluster, release: &str) -> String {
    let found =
        cluster.try_kubectl(&["-n", "shop", "get", "configmap", release, "-o", "jsonpath={.data.text}"]);
    String::from_utf8(found.stdout).unwrap()
}

/// Waits until the Chart object reports its release as deployed and the release's ConfigMap has `text`. Returns the Chart's status.
pub fn deployed(cluster: &Cluster, object: &str, release: &str, text: &str) -> Value {
    until(&format!("the release {release} to have {text:?}"), || {
        let is_there = text_of(cluster, release) == text;
        let chart = chart(cluster, object);
        let mark = chart["metadata"]["annotations"]["helm.k0sproject.io/deployed"].as_str()?;
        (is_there && !mark.is_empty() && chart["status"]["conditions"][0]["status"] == "True")
            .then_some(chart["status"].clone())
    })
}

pub fn apply(cluster: &Cluster, object: &Value) {
    let file = cluster.dir().join("object.json");
    fs::write(&file, object.to_string()).unwrap();
    cluster.kubectl(&["apply", "-f", file.to_str().unwrap()]);
}

pub fn change(cluster: &Cluster, object: &str, spec: Value) {
    let patch = json!({"spec": spec}).to_string();
    cluster.kubectl(&["-n", "kube-system", "patch", "chart", object, "--type=merge", "-p", &patch]);
}

fn a_wrong_object_takes_no_release_with_it(cluster: &Cluster, release: &str) {
    let spec = json!({"chartName": "typo/app", "releaseName": release, "namespace": "shop"});
    let metadata = json!({"name": "a-typo", "namespace": "kube-system"});
    apply(
        cluster,
        &json!({"apiVersion": "helm.k0sproject.io/v1beta1", "kind": "Chart", "metadata": metadata, "spec": spec}),
    );
    until("an error", || chart(cluster, "a-typo")["status"]["error"].is_string().then_some(()));
    cluster.kubectl(&["-n", "kube-system", "delete", "chart", "a-typo", "--timeout=240s"]);
    assert_ne!(text_of(cluster, release), "");
}

/// The Deployment's pod cannot be scheduled. The hook runs only after an installation, not after an upgrade.
const SLOW: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: slow}
data: {text: {{ .Values.text }} {{ if .Values.pods }}, first: x {{ end }} }
---
apiVersion: v1
kind: ConfigMap
metadata: {name: installed, annotations: {helm.sh/hook: post-install}}
{{- if .Release.IsInstall }}
---
{apiVersion: v1, kind: Secret, metadata: {name: once}}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: slow}
spec:
  replicas: {{ .Values.pods }}
  selector: {matchLabels: {a: b}}
  template: {metadata: {labels: {a: b}}, spec: {containers: [{name: a, image: a}]}}
";

fn a_first_installation_names_its_pod_and_is_repeated_over_its_objects(cluster: &Cluster) {
    package(cluster.data_dir(), "slow", "1.0.0", ("templates/all.yaml", SLOW));
    let metadata = json!({"name": "slow", "namespace": "kube-system"});
    let spec = json!({"chartName": "./slow", "namespace": "shop", "valuesFrom": [{"secretKeyRef": {"name": "slow"}}]});
    apply(
        cluster,
        &json!({"apiVersion": "helm.k0sproject.io/v1beta1", "kind": "Chart", "metadata": metadata, "spec": spec}),
    );
    let wait = |condition| {
        cluster.kubectl(&["-n", "kube-system", "wait", "chart/slow", condition, "--timeout=240s"])
    };
    let set = |values: &str| {
        apply(
            cluster,
            &json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"values.yaml": values}}),
        )
    };
    wait("--for=condition=Failed");
    set("pods: 1");
    until("the reason of the pod", || {
        let error = chart(cluster, "slow")["status"]["error"].to_string();
        (error.contains("Deployment shop/slow") && error.contains("has no node")).then_some(())
    });
    let map = || cluster.kubectl_json(&["-n", "shop", "get", "configmap/slow"]);
    let once = || cluster.kubectl(&["-n", "shop", "get", "secret/once", "-ojsonpath={.metadata.uid}"]);
    let (first, secret) = (map(), once());
    set("{pods: 0, text: second}");
    wait("--for=condition=Ready");
    assert_eq!(
        (&map()["metadata"]["uid"], &map()["data"]),
        (&first["metadata"]["uid"], &json!({"text": "second"}))
    );
    cluster.kubectl(&["-n", "shop", "get", "configmap/installed"]);
    assert_eq!(once(), secret);
}

/// A Job whose deadline makes it fail although there is no node to run it.
const JOB: &str = "
apiVersion: batch/v1
kind: Job
metadata: {name: migrate}
spec: {activeDeadlineSeconds: 1, template: {spec: {restartPolicy: Never, containers: [{name: a, image: a}]}}}
";

fn a_failed_job_is_named_and_runs_again(cluster: &Cluster) {
    package(cluster.data_dir(), "job", "1.0.0", ("templates/all.yaml", JOB));
    let (metadata, spec) = (
        json!({"name": "job", "namespace": "kube-system"}),
        json!({"chartName": "./job", "namespace": "shop"}),
    );
    apply(
        cluster,
        &json!({"apiVersion": "helm.k0sproject.io/v1beta1", "kind": "Chart", "metadata": metadata, "spec": spec}),
    );
    until("the reason of the Job", || {
        chart(cluster, "job")["status"]["error"]
            .as_str()?
            .contains("Job shop/migrate is not ready: Job was active")
            .then_some(())
    });
    let uid = || crate::programs::field(cluster, "shop", "job/migrate", ".metadata.uid");
    let first = uid();
    change(cluster, "job", json!({"values": "text: again"}));
    until("a new Job", || (uid() != first).then_some(()));
    cluster.kubectl(&["-n", "kube-system", "delete", "chart/job", "--wait=false"]);
}

fn restart(cluster: &mut Cluster) {
    cluster.kill();
    cluster.start();
    cluster.wait_until_up();
}

#[test]
fn charts_are_installed_in_order_upgraded_repaired_and_removed() {
    let mut cluster = Cluster::new();
    cluster.use_storage_of_config("etcd");
    let served = cluster.data_dir().join("charts");
    fs::create_dir_all(&served).unwrap();
    package(&served, "things", "1.0.0", ("crds/things.yaml", DEFINITION));
    for version in ["1.0.0", "2.0.0"] {
        package(&served, "app", version, ("templates/all.yaml", APP));
    }
    helm(&served, &["repo", "index", "."]);
    push(&served);
    let server = serve("127.0.0.1", served);
    let base = fs::read_to_string(cluster.config()).unwrap();
    let file = cluster.config();
    let configure = |charts: &[&Value]| {
        let repository =
            json!({"name": "own", "url": format!("http://{server}"), "username": "me", "password": PASSWORD});
        let helm = json!({"repositories": [repository], "charts": charts});
        fs::write(&file, format!("{base}  extensions: {{helm: {helm}}}\n")).unwrap();
    };
    let app = json!({"name": "app", "chartname": "own/app", "version": "1.0.0", "namespace": "shop", "order": 2, "values": "text: $(one)"});
    let things = json!({"name": "things", "chartname": "./charts/things-1.0.0.tgz", "namespace": "default", "order": 1});
    configure(&[&app, &things]);
    cluster.start();
    cluster.wait_until_up();

    // There is no node yet. Without `order`, `app` would fail once because its CRD is missing.
    let status = deployed(&cluster, "k0s-addon-chart-app", "app", "1.0.0 $(one)");
    assert_eq!((&status["revision"], &status["version"]), (&json!(1), &json!("1.0.0")), "{status}");
    for problem in ["chart k0s-addon-chart-app:", "Helm charts:"] {
        assert!(!cluster.log().contains(problem), "{}", cluster.log());
    }
    assert!(!cluster.kubectl(&["get", "charts", "-A", "-o", "yaml"]).contains(PASSWORD));
    apply(&cluster, &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "one"}}));
    a_first_installation_names_its_pod_and_is_repeated_over_its_objects(&cluster);
    a_failed_job_is_named_and_runs_again(&cluster);

    let spec = json!({"chartName": format!("oci://{server}/app"), "version": "1.0.0", "releaseName": "own", "namespace": "shop"});
    let metadata = json!({"name": "own", "namespace": "kube-system"});
    apply(
        &cluster,
        &json!({"apiVersion": "helm.k0sproject.io/v1beta1", "kind": "Chart", "metadata": metadata, "spec": spec}),
    );
    deployed(&cluster, "own", "own", "1.0.0 default");
    change(&cluster, "own", json!({"chartName": "own/app", "version": "2.0.0", "values": "text: two"}));
    deployed(&cluster, "own", "own", "2.0.0 two");

    change(&cluster, "own", json!({"values": "{text: three, broken: true}"}));
    until("the error of a failed upgrade", || {
        chart(&cluster, "own")["status"]["error"].as_str()?.contains("Wrong").then_some(())
    });
    until("the failed upgrade to be rolled back", || (text_of(&cluster, "own") == "2.0.0 two").then_some(()));
    until("the status to show it", || {
        cluster.k0s(&["status"]).contains("Problem: chart own: ").then_some(())
    });

    a_wrong_object_takes_no_release_with_it(&cluster, "own");
    let install = ["install", "manual", "charts/app-1.0.0.tgz", "-n", "shop", "--kubeconfig=pki/admin.conf"];
    helm(cluster.data_dir(), &install);
    a_wrong_object_takes_no_release_with_it(&cluster, "manual");

    // Kill k0s during an upgrade. It restarts without `app` in its `k0s.yaml`, but another controller's lease still lists that chart.
    change(&cluster, "own", json!({"values": "{text: four, hangs: true}"}));
    let hangs = |cluster: &Cluster| {
        until("the upgrade to be in flight", || (text_of(cluster, "own") == "2.0.0 four").then_some(()))
    };
    hangs(&cluster);
    let metadata = json!({
        "name": "k0s-ctrl-other",
        "namespace": "kube-node-lease",
        "labels": {"app.kubernetes.io/name": "k0s"},
        "annotations": {"helm.k0sproject.io/charts": "app=0"},
    });
    apply(&cluster, &json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata}));
    configure(&[&things]);
    restart(&mut cluster);
    until("the upgrade to start again", || cluster.log().contains("deploying the release own").then_some(()));
    hangs(&cluster);
    change(&cluster, "own", json!({"values": "text: two"}));
    deployed(&cluster, "own", "own", "2.0.0 two");
    assert!(
        cluster.log().contains("rolling the release own back")
            && cluster.log().contains("files of the controllers differ")
    );
    assert_eq!(deployed(&cluster, "k0s-addon-chart-app", "app", "1.0.0 $(one)"), status);
    cluster.kubectl(&["-n", "kube-node-lease", "delete", "lease", "k0s-ctrl-other"]);

    // Remove our annotation, so that the Chart looks like one that upstream k0s has deployed.
    let before = chart(&cluster, "own")["status"].take();
    cluster.kubectl(&["-n", "kube-system", "annotate", "chart", "own", "helm.k0sproject.io/deployed-"]);
    assert_eq!(deployed(&cluster, "own", "own", "2.0.0 two"), before);

    cluster.kubectl(&["-n", "kube-system", "delete", "chart", "own", "--timeout=240s"]);
    assert_eq!(text_of(&cluster, "own"), "");
    until("the chart that no file has to be removed", || text_of(&cluster, "app").is_empty().then_some(()));
    assert!(!cluster.log().contains(PASSWORD));
}
