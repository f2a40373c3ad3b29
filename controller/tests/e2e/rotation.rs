//! One controller rotates all four keys, with encrypted Secrets and a continuous backup. `long::rotation` adds nodes and pods.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use testkit::node::Cluster;
use testkit::process::{Process, run};
use testkit::wait::until;

use crate::refusals::error_of;
use crate::scheduled::{PASSWORD, configure, list, saved};

pub const ROTATE_ALL: [&str; 4] =
    ["certificate", "rotate", "--ca=cluster,front-proxy,datastore", "--service-account"];

pub fn status(cluster: &Cluster) -> Value {
    serde_json::from_slice(
        &cluster.command(&["certificate", "status", "-o", "json"]).output().unwrap().stdout,
    )
    .unwrap_or_default()
}

/// The contents of the private keys below `pki`.
pub fn keys(cluster: &Cluster) -> BTreeSet<Vec<u8>> {
    let files = ["pki", "pki/etcd"]
        .into_iter()
        .flat_map(|dir| fs::read_dir(cluster.data_dir().join(dir)).into_iter().flatten().flatten());
    files
        .filter(|file| file.file_name().to_string_lossy().ends_with(".key"))
        .map(|file| fs::read(file.path()).unwrap())
        .collect()
}

/// Returns the HTTP status that curl gets with the files in the directory `pki`, or 000 if it does not trust the server.
fn answer(cluster: &Cluster, pki: &Path, arguments: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.current_dir(pki)
        .args(["-s", "-o/dev/null", "-w%{http_code}", "--noproxy", "*", "--cacert", "ca.crt"])
        .args(arguments);
    String::from_utf8(curl.arg(format!("https://127.0.0.1:{}/api", cluster.port)).output().unwrap().stdout)
        .unwrap()
}

#[test]
fn all_keys_are_replaced_through_a_kill_and_secrets_and_backups_survive() {
    let mut cluster = Cluster::new();
    cluster.run_api_alone();
    cluster.use_storage_of_config("etcd");
    let (target, old) = (cluster.dir().join("target"), cluster.dir().join("old"));
    configure(&cluster, &json!({"target": target, "continuous": true, "schedule": "@yearly"}));
    cluster.start();
    cluster.wait_until_up();
    cluster.kubectl(&["create", "secret", "generic", "login", "--from-literal=password=hunter2"]);
    cluster.kubectl(&["create", "serviceaccount", "app"]);
    let token = cluster.kubectl(&["create", "token", "app"]);
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token", "stringData": {"token": token},
        "metadata": {"name": "lasting", "annotations": {"kubernetes.io/service-account.name": "app"}},
    });
    crate::charts::apply(&cluster, &secret);
    let (before, old_keys) = (saved(&cluster, "before"), keys(&cluster));
    run(Command::new("cp").arg("-r").arg(cluster.data_dir().join("pki")).arg(&old));
    let with_old = |cluster: &Cluster| {
        let as_proxy = [
            "-k",
            "--cert",
            "front-proxy-client.crt",
            "--key",
            "front-proxy-client.key",
            "-HX-Remote-User: jane",
        ];
        [
            &[][..],
            &["-k", "--cert", "admin.crt", "--key", "admin.key"],
            &["-k", "--oauth2-bearer", token.trim()],
            &as_proxy,
        ]
        .map(|arguments| answer(cluster, &old, arguments))
    };
    for (certificate, key, refusal) in
        [("ca.crt", "sa.key", "does not belong"), ("etcd/ca.crt", "etcd/ca.key", "is in use as")]
    {
        let mut rotate =
            cluster.command(&["certificate", "rotate", "--ca", "--cert", certificate, "--key", key]);
        rotate.current_dir(&old);
        assert!(error_of(rotate).contains(refusal));
    }
    assert_eq!(status(&cluster)["number"], 0);

    let command = Process::spawn(&mut cluster.command(&ROTATE_ALL)).unwrap();
    until("the new CA to sign", || {
        (fs::read(cluster.data_dir().join("pki/ca.key")).ok() != fs::read(old.join("ca.key")).ok())
            .then_some(())
    });
    drop(command);
    cluster.kill();
    cluster.start();
    cluster.wait_until_up();
    assert!(cluster.k0s(&ROTATE_ALL).contains("default/lasting"));
    assert_eq!(with_old(&cluster), ["401", "200", "200", "200"]);
    assert!(error_of(cluster.command(&["certificate", "rotate"])).contains("another rotation"));
    assert!(error_of(cluster.command(&["upgrade", "--rollback"])).contains("a rotation of keys"));
    assert!(error_of(cluster.command(&["certificate", "drop-old"])).contains("--ignore=tokens"));
    let during = saved(&cluster, "during");

    until("an archive with the new keys", || (status(&cluster)["lacksArchive"] == false).then_some(()));
    cluster.k0s(&["certificate", "drop-old", "--ignore=tokens"]);
    assert_eq!(with_old(&cluster), ["000", "401", "401", "401"]);
    assert!(keys(&cluster).is_disjoint(&old_keys));
    let of_extensions =
        cluster.kubectl(&["-nkube-system", "get", "configmap/extension-apiserver-authentication", "-oyaml"]);
    assert_eq!(of_extensions.matches("BEGIN CERTIFICATE").count(), 2);
    let listed: Vec<Value> =
        serde_json::from_str(&cluster.k0s(&["certificate", "list", "-o", "json"])).unwrap();
    assert_eq!(
        listed.iter().filter(|entry| entry["isCA"] == true && entry["daysLeft"] == 3649).count(),
        3,
        "{listed:?}"
    );
    for revision in [before, saved(&cluster, "after")] {
        let mut show = cluster.command(&[
            "history",
            "show",
            "-ndefault",
            "--show-secrets",
            &format!("--at-revision={revision}"),
        ]);
        // The backup archive with the new keys can reach the backup target before the files that hold earlier changes.
        let shown =
            until("the changes to be saved", || show.output().ok().filter(|shown| shown.status.success()));
        assert!(String::from_utf8_lossy(&shown.stdout).contains(PASSWORD));
    }

    let last = keys(&cluster);
    cluster.k0s(&["certificate", "rotate"]);
    assert_eq!(
        keys(&cluster).intersection(&last).count(),
        5,
        "only the four keys and the keyring's seal stay"
    );

    // The first archive has only the old keys. When the later changes are replayed, the restored cluster resumes the key rotation.
    let archive = format!("--archive={}", list(&cluster)[0]["name"].as_str().unwrap());
    cluster.kill();
    let mut restored = Cluster::new();
    restored.run_api_alone();
    restored.k0s(&[
        "restore",
        target.to_str().unwrap(),
        &archive,
        &format!("--at-revision={during}"),
        "--config-out=/dev/null",
    ]);
    restored.start();
    restored.wait_until_up();
    assert!(restored.kubectl(&["get", "secret/login", "-oyaml"]).contains(PASSWORD));
    assert!(last.contains(&fs::read(restored.data_dir().join("pki/ca.key")).unwrap()));
}

#[test]
fn a_rotation_that_has_stopped_the_api_is_cancelled() {
    let mut cluster = Cluster::new();
    cluster.run_api_alone();
    let tokens = cluster.dir().join("tokens.csv");
    fs::write(&tokens, "").unwrap();
    let api = format!("api: {{rawArgs: [--token-auth-file={}], ", tokens.display());
    fs::write(cluster.config(), fs::read_to_string(cluster.config()).unwrap().replace("api: {", &api))
        .unwrap();
    cluster.start();
    cluster.wait_until_up();
    let files = || (fs::read(cluster.data_dir().join("pki/ca.crt")).unwrap(), keys(&cluster));
    let before = files();
    fs::remove_file(&tokens).unwrap();
    let _command = Process::spawn(&mut cluster.command(&["certificate", "rotate", "--ca"])).unwrap();
    until("the new CA to be trusted", || (files() != before).then_some(()));
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(cluster.k0s(&["certificate", "cancel"]).contains("Cancelled")));
        until("the old files", || (files() == before).then_some(()));
        fs::write(&tokens, "").unwrap();
    });
    cluster.wait_until_up();
}

/// Rotates the keys. Then starts k0s once with the old `pki` directory, to imitate a controller that has missed the whole rotation.
pub fn with_external_etcd(cluster: &mut Cluster) {
    let (pki, old, new) =
        (cluster.data_dir().join("pki"), cluster.dir().join("old"), cluster.dir().join("new"));
    run(Command::new("cp").arg("-a").arg(&pki).arg(&old));
    cluster.k0s(&["certificate", "rotate", "--ca", "--service-account"]);
    assert!(cluster.k0s(&["certificate", "drop-old"]).contains("Phase: Done"));
    let restart = |cluster: &mut Cluster, kept, used| {
        cluster.signal("TERM");
        cluster.wait_until_ended();
        fs::rename(&pki, kept).and_then(|()| fs::rename(used, &pki)).unwrap();
        cluster.start();
    };
    restart(cluster, &new, &old);
    until("the API to stop", || {
        (cluster.log().contains("is stopped, because the cluster has dropped")
            && answer(cluster, &pki, &[]) == "000")
            .then_some(())
    });
    restart(cluster, &old, &new);
    cluster.wait_until_up();
}
