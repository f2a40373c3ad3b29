//! Puts a marker into every setting that takes a secret, makes each feature fail, and searches all output of k0s for the markers.

use std::fs;
use std::process::Command;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use controller::release::architecture;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use testkit::node::{Cluster, host};
use testkit::process::{run, stderr};
use testkit::wait::until;

use crate::charts::apply;

/// Every marker begins and ends with this word, so that a part of a marker is found, too.
const MARK: &str = "hush";
/// Nothing listens on this port of the test's own host.
const CLOSED: &str = "127.0.0.1:9";
/// The kinds of objects that k0s writes. Kinds into which the test itself puts a marker are left out.
const KINDS: &str =
    "charts,clusterconfigs,configmaps,controlnodes,daemonsets,deployments,etcdmembers,events,leases,nodes";

/// The marker has characters that URLs, YAML, JSON and shells treat specially.
fn marker(place: &str) -> String {
    format!("{MARK}/{place} @:#&\"'%+{MARK}")
}

fn in_url(place: &str) -> String {
    utf8_percent_encode(&marker(place), NON_ALPHANUMERIC).to_string()
}

fn url(place: &str, path: &str) -> String {
    format!("https://me:{}@{CLOSED}/{path}?token={0}", in_url(place))
}

/// Returns the first line that contains a marker, whether plain, URL-encoded or in Base64.
fn find_marker(text: &str) -> Option<&str> {
    let has_mark = |bytes: Vec<u8>| bytes.windows(MARK.len()).any(|window| window == MARK.as_bytes());
    let is_encoded = |word: &str| {
        (0..4)
            .filter_map(|skipped| word.get(skipped..))
            .any(|rest| BASE64_STANDARD.decode(&rest[..rest.len() / 4 * 4]).is_ok_and(has_mark))
    };
    text.lines().find(|line| {
        let mut words = line.split(|c: char| !c.is_ascii_alphanumeric() && !"+/".contains(c));
        line.contains(MARK) || words.any(|word| word.len() >= 12 && is_encoded(word))
    })
}

#[test]
fn markers_are_found_in_every_spelling() {
    let secret = marker("a");
    for text in
        [in_url("a"), BASE64_STANDARD.encode(&secret), BASE64_STANDARD.encode(format!("me:{secret}")), secret]
    {
        assert!(find_marker(&format!("it says \"{text}\"")).is_some(), "{text}");
    }
}

#[test]
fn no_secret_is_shown_when_its_feature_fails() {
    if !host::is_possible("no_secret_is_shown_when_its_feature_fails") {
        return;
    }
    let mut cluster = Cluster::on_own_host("marked", None);
    cluster.use_default_storage();
    cluster.port = 6443;
    cluster.arguments =
        ["--enable-dynamic-config", "--enable-metrics-scraper", "--disable-components=kube-scheduler"]
            .map(str::to_owned)
            .into();
    plant_in_files(&mut cluster);
    cluster.start();
    cluster.wait_until_up();
    plant_in_objects(&cluster);

    let mut shown = failing_commands(&cluster);
    for subject in ["chart", "shop", "registries", "backup", "stack secrets", "UpdateConfig"] {
        until(&format!("a problem with {subject}"), || {
            let status = output(cluster.command(&["status"]));
            status.lines().any(|line| line.starts_with("Problem") && line.contains(subject)).then_some(())
        });
    }
    until("the Plan to fail", || {
        let plan = cluster.kubectl_json(&["get", "plan/autopilot"]);
        (plan["status"]["state"] == "ApplyFailed").then(|| shown.push(plan["status"].to_string()))
    });
    for arguments in
        [&["status", "-ojson"][..], &["status", "components"], &["config", "status"], &["backup", "list"]]
    {
        shown.push(output(cluster.command(arguments)));
    }
    shown.push(cluster.kubectl(&["get", KINDS, "--all-namespaces", "-oyaml"]));
    let pki = cluster.data_dir().join("pki");
    shown.push(cluster.host().run(&format!(
        "cd {}; curl -sfk --noproxy '*' --cert admin.crt --key admin.key https://127.0.0.1:9444/metrics",
        pki.display()
    )));
    shown.push(cluster.log());
    shown.push(cluster.host().run(&format!("cat {}/logs/*", cluster.data_dir().display())));
    let bundle = cluster.k0s(&["support-bundle", "--no-check", "-o", cluster.dir().to_str().unwrap()]);
    shown.push(run(Command::new("tar").args(["xzOf", bundle.trim()])));
    let found: Vec<_> =
        shown.iter().enumerate().filter_map(|(n, text)| Some((n, find_marker(text)?))).collect();
    assert!(found.is_empty(), "{found:#?}");
}

fn output(mut command: Command) -> String {
    let output = command.output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output)
}

fn write(cluster: &Cluster, name: &str, text: impl AsRef<[u8]>) -> String {
    let file = cluster.dir().join(name);
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(&file, text).unwrap();
    file.display().to_string()
}

fn secret(name: &str, field: &str, content: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "namespace": "kube-system"}, field: content})
}

fn plant_in_files(cluster: &mut Cluster) {
    let keys = format!("aws_access_key_id = a\naws_secret_access_key = {}\n", marker("bucket"));
    let s3 =
        json!({"endpoint": format!("http://{CLOSED}"), "credentialsFile": write(cluster, "bucket", keys)});
    let repositories = json!([
        {"name": "a", "url": format!("https://{CLOSED}"), "username": "me", "password": marker("repository")},
        {"name": "b", "url": format!("https://me:{}@{CLOSED}", in_url("repository's URL"))},
    ]);
    let charts = ["a", "b"]
        .map(|name| json!({"name": name, "chartname": format!("{name}/app"), "namespace": "default"}));
    let router = json!({"virtualIPs": ["192.0.2.200/24"], "authPass": format!("{MARK}/@#")});
    let spec = json!({
        "backup": {"target": "s3://bucket/cluster", "continuous": true, "s3": s3},
        "extensions": {"helm": {"repositories": repositories, "charts": charts}},
        "network": {"controlPlaneLoadBalancing": {"enabled": false, "keepalived": {"vrrpInstances": [router]}}},
        "registries": [
            {"host": "a.example.com", "loginFile": write(cluster, "login", format!("me:{}", marker("registry")))},
            {"host": "b.example.com", "loginFile": write(cluster, "damaged", format!("{{\"auths\": {}", marker("damaged login")))},
        ],
    });
    fs::write(cluster.config(), json!({"spec": spec}).to_string()).unwrap();
    cluster.set_variable("HTTPS_PROXY", &format!("http://me:{}@{CLOSED}", in_url("proxy")));

    // The API server refuses the first two Secrets, and the third Secret is not valid YAML.
    let manifests = [
        secret(
            "not-base64",
            "data",
            json!({"a": marker("manifest"), "b": BASE64_STANDARD.encode(marker("manifest"))}),
        )
        .to_string(),
        secret("not-text", "stringData", json!({"a": [marker("list")]})).to_string(),
    ];
    write(cluster, "data/manifests/secrets/all.yaml", manifests.join("\n---\n"));
    write(
        cluster,
        "data/manifests/damaged/all.yaml",
        format!("kind: Secret\nstringData:\n  a: \"{}\n", marker("YAML")),
    );
    write(cluster, "shop/Chart.yaml", "{apiVersion: v2, name: shop, version: 1.0.0}");
    let template = "{apiVersion: v1, kind: Secret, metadata: {name: shop}, data: {a: '{{ b64enc .Values.a }}', b: '{{ .Values.b }}'}}";
    write(cluster, "shop/templates/all.yaml", template);
}

fn plant_in_objects(cluster: &Cluster) {
    until("the kinds of k0s", || {
        cluster.try_kubectl(&["get", "charts,plans,updateconfigs"]).status.success().then_some(())
    });
    let values = |place: &str, b: &str| {
        secret("shop", "stringData", json!({"values.yaml": json!({"a": marker(place), "b": b}).to_string()}))
    };
    apply(cluster, &values("first values", "aGVsbG8="));
    let spec = json!({"chartName": cluster.dir().join("shop"), "namespace": "default", "valuesFrom": [{"secretKeyRef": {"name": "shop"}}]});
    let metadata = json!({"name": "shop", "namespace": "kube-system"});
    apply(
        cluster,
        &json!({"apiVersion": "helm.k0sproject.io/v1beta1", "kind": "Chart", "metadata": metadata, "spec": spec}),
    );
    until("the chart to be installed", || {
        cluster.try_kubectl(&["get", "secret/shop"]).status.success().then_some(())
    });
    // Helm's error for this upgrade quotes the whole Secret.
    apply(cluster, &values("second values", "not base64"));

    let autopilot = |kind: &str, name: &str, spec: Value| {
        apply(
            cluster,
            &json!({"apiVersion": "autopilot.k0sproject.io/v1beta2", "kind": kind, "metadata": {"name": name}, "spec": spec}),
        );
    };
    let platforms =
        json!({format!("linux-{}", architecture()): {"url": url("Plan", "k0s"), "sha256": "0".repeat(64)}});
    let targets = json!({"controllers": {"discovery": {"selector": {}}}});
    let command =
        json!({"k0supdate": {"version": "v1.37.9+k0s.999", "platforms": platforms, "targets": targets}});
    autopilot("Plan", "autopilot", json!({"id": "a", "timestamp": "now", "commands": [command]}));
    let strategy = json!({"type": "periodic", "periodic": {"days": ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"], "startTime": "00:00", "length": "48h"}});
    autopilot(
        "UpdateConfig",
        "stable",
        json!({"channel": "stable", "updateServer": url("channel", ""), "upgradeStrategy": strategy}),
    );
}

/// Runs commands that are given a secret and must fail, and returns what they print.
fn failing_commands(cluster: &Cluster) -> Vec<String> {
    let config = |name: &str, spec: Value| write(cluster, name, json!({"spec": spec}).to_string());
    let storage = |kind: &str, source: String| {
        config(kind, json!({"storage": {"type": kind, "kine": {"dataSource": source}}}))
    };
    let mysql = format!("mysql://k0s:{}@tcp({CLOSED})/k0s", marker("MySQL"));
    let postgres =
        storage("postgres", format!("postgres://k0s:{}@{CLOSED}/k0s?sslpassword={0}", in_url("PostgreSQL")));
    let unescaped = format!("postgres://k0s:{}@{CLOSED}/k0s", marker("unescaped"));
    let mirror = config(
        "mirror",
        json!({"registries": [{"host": "a", "mirrors": [format!("https://me:{}@b", marker("mirror"))]}]}),
    );
    let key = write(cluster, "key", marker("key"));
    let commands: [&[&str]; 11] = [
        &["datastore", "move", "--to=mysql", "--config", &storage("mysql", mysql.clone())],
        &["datastore", "move", "--to=postgres", "--config", &postgres],
        &["datastore", "move", "--to=mysql", "--data-source", &mysql],
        &["datastore", "move", "--to=postgres", "--data-source", &unescaped],
        &["config", "validate", "--config", &storage("kine", unescaped.clone())],
        &["config", "validate", "--config", &mirror],
        &[
            "config",
            "validate",
            "--config",
            &write(cluster, "open", format!("spec: {{storage: {{kine: {{dataSource: \"{mysql}")),
        ],
        &["upgrade", &url("upgrade", "k0s"), "--dry-run"],
        &["certificate", "rotate", "--ca", "--cert", &key, "--key", &key],
        &["certificate", "accept-ca", "--token-file", &key],
        &["backup", "verify", "--identity", &key],
    ];
    let fail = |arguments: &[&str]| {
        let output = cluster.command(arguments).output().unwrap();
        assert!(!output.status.success() && !stderr(&output).contains("Usage"), "{arguments:?}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output)
    };
    commands.into_iter().map(fail).collect()
}
