//! Scheduled and continuous backups to a directory: the history of objects, restores to a revision, and faults in the target.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use age::secrecy::ExposeSecret;
use serde_json::{Value, json};
use testkit::node::Cluster;
use testkit::process::{run, stderr};
use testkit::programs::bin_dir;
use testkit::wait::until;

use crate::pods::apply;
use crate::refusals::error_of;

pub const SHOP: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: v1, kind: Secret, metadata: {name: login, namespace: shop}, stringData: {password: hunter2}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {ports: [{port: 80}]}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: prices, namespace: shop}, data: {tea: '010', sale: 'no'}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  selector: {matchLabels: {app: web}}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: web}]}}
";
/// `hunter2` in Base64.
pub const PASSWORD: &str = "aHVudGVyMg==";

pub fn configure(cluster: &Cluster, backup: &Value) {
    let config =
        fs::read_to_string(cluster.config()).unwrap().replace("api: {", "api: {encryptSecrets: true, ");
    fs::write(cluster.config(), format!("{config}  backup: {backup}\n")).unwrap();
}

pub fn list(cluster: &Cluster) -> Vec<Value> {
    serde_json::from_slice(&cluster.command(&["backup", "list", "-o", "json"]).output().unwrap().stdout)
        .unwrap_or_default()
}

/// Writes a ConfigMap, and returns the revision.
pub fn write(cluster: &Cluster, name: &str) -> i64 {
    let created = cluster.kubectl_json(&["create", "configmap", name]);
    created["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

/// Writes the ConfigMap `mark`, waits until the backup target has it, and returns its revision.
pub fn saved(cluster: &Cluster, mark: &str) -> i64 {
    let revision = write(cluster, mark);
    until("the changes to be saved", || {
        list(cluster).last().filter(|last| last["lastRevision"].as_i64() >= Some(revision)).map(|_| revision)
    })
}

/// Waits until `k0s status` contains `sign`, and returns the whole status.
pub fn until_status(cluster: &Cluster, sign: &str) -> String {
    until(&format!("the status to show {sign:?}"), || {
        Some(cluster.k0s(&["status"])).filter(|status| status.contains(sign))
    })
}

/// Adds a ConfigMap to the manifest directory `apps`, and waits until the ConfigMap exists.
pub fn add_manifest(cluster: &Cluster, name: &str) {
    let stack = cluster.data_dir().join("manifests/apps");
    fs::create_dir_all(&stack).unwrap();
    let object =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "default"}});
    fs::write(stack.join(format!("{name}.yaml")), object.to_string()).unwrap();
    until("the stack", || config_maps(cluster).remove(name));
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_file())
        .collect();
    files.sort();
    files
}

/// Returns the resource version of each ConfigMap, by name.
pub fn config_maps(cluster: &Cluster) -> BTreeMap<String, String> {
    let text = |item: &Value, field: &str| item["metadata"][field].as_str().unwrap().to_owned();
    let all = cluster.kubectl_json(&["get", "configmaps"]);
    all["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| (text(item, "name"), text(item, "resourceVersion")))
        .collect()
}

#[test]
fn objects_and_the_whole_cluster_are_restored_from_a_backup_target() {
    let mut cluster = Cluster::new();
    cluster.run_api_alone();
    let (target, key_file, key) =
        (cluster.dir().join("my backups"), cluster.dir().join("key"), age::pq::Identity::generate());
    fs::write(&key_file, key.to_string().expose_secret()).unwrap();
    let identity = format!("--identity={}", key_file.display());
    configure(
        &cluster,
        &json!({"target": target, "continuous": true, "schedule": "@yearly", "keep": 1, "encryptTo": [key.to_public().to_string()]}),
    );
    cluster.start();
    cluster.wait_until_up();
    saved(&cluster, "first");
    let history = |cluster: &Cluster, arguments: &[&str]| {
        cluster.k0s(&[&["history"], arguments, &["-n", "shop", &identity]].concat())
    };

    apply(&cluster, SHOP);
    add_manifest(&cluster, "of-stack");
    until("the files to be saved", || {
        let newest = fs::read(files(&target.join("files")).pop()?).ok()?;
        let archive = age::decrypt(&key, &newest).ok()?;
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(&archive[..]));
        archive
            .entries()
            .unwrap()
            .any(|entry| entry.unwrap().path().unwrap().ends_with("of-stack.yaml"))
            .then_some(())
    });
    let (whole, time) = (saved(&cluster, "whole").to_string(), jiff::Timestamp::now().to_string());
    let expected = config_maps(&cluster);
    let status = cluster.k0s(&["secrets-encrypt", "status"]);
    assert!(status.contains("Encryption: enabled") && status.contains("in clear text: 0"), "{status}");
    assert!(cluster.k0s(&["status"]).contains("Backup lag: "));

    // After a kill, the continuous backup appends to its existing sequence of files, and writes no new full archive.
    let archives = files(&target);
    cluster.kubectl(&[
        "-n",
        "shop",
        "delete",
        "deployment/web",
        "service/web",
        "configmap/prices",
        "secret/login",
    ]);
    cluster.kill();
    cluster.start();
    cluster.wait_until_up();
    saved(&cluster, "deleted");
    assert_eq!(files(&target), archives);

    let changes = history(&cluster, &["list", "deploy"]);
    assert!(
        changes.contains("created") && changes.contains("deleted") && !changes.contains("services"),
        "{changes}"
    );
    let difference = history(&cluster, &["diff", "--from", &time]);
    assert!(
        difference.contains("\n-kind: Secret")
            && !difference.contains(PASSWORD)
            && !difference.contains("hunter2"),
        "{difference}"
    );
    assert!(history(&cluster, &["diff", "--since", "1d", "--to", &time]).contains("\n+kind: Service"));
    assert!(!history(&cluster, &["show", "--at-revision", &whole]).contains(PASSWORD));
    let shown = history(&cluster, &["show", "--at", &time, "--show-secrets"]);
    // The official Kubernetes programs do not include k0s-decode. The output must be the same without k0s-decode.
    std::os::unix::fs::symlink(
        testkit::programs::upstream("kube-apiserver"),
        cluster.dir().join("kube-apiserver"),
    )
    .unwrap();
    let official = format!("--bin-dir={}", cluster.dir().display());
    assert_eq!(history(&cluster, &["show", "--at", &time, "--show-secrets", &official]), shown);
    apply(&cluster, &shown);
    assert_eq!(
        cluster.kubectl_json(&["-n", "shop", "get", "configmap/prices"])["data"],
        json!({"tea": "010", "sale": "no"})
    );
    cluster.kubectl(&["-n", "shop", "get", "deployment/web", "service/web", "secret/login"]);
    cluster.kubectl(&["-n", "shop", "set", "env", "deployment/web", "WRONG=1"]);
    assert!(history(&cluster, &["undo", "--at", &time]).ends_with("\ndeployments/web in shop: replaced\n"));
    assert!(!cluster.kubectl(&["-n", "shop", "get", "deployment/web", "-oyaml"]).contains("WRONG"));
    saved(&cluster, "back");
    let drilled = cluster.k0s(&["backup", "drill", &identity, "--max-age=1h"]);
    assert!(drilled.contains("1 Secrets, of which 1 were decrypted"), "{drilled}");
    error_of(cluster.command(&["backup", "verify", "--max-age=1ms"]));
    let last = write(&cluster, "last");
    cluster.signal("TERM");
    cluster.wait_until_ended();
    let verified = cluster.k0s(&["backup", "verify", target.to_str().unwrap(), &identity]);
    let reached: i64 = verified.trim_end_matches([')', '\n']).rsplit(' ').next().unwrap().parse().unwrap();
    assert!(reached >= last, "{verified}");

    let mut restored = Cluster::new();
    restored.run_api_alone();
    let restore = |restored: &Cluster, arguments: &[&str]| {
        restored
            .command(&[&["restore", target.to_str().unwrap(), "--config-out=/dev/null"], arguments].concat())
    };
    assert!(error_of(restore(&restored, &[])).contains("--identity"));
    let changes = files(&target.join("changes"));
    let victim = &changes[changes.len() - 2];
    fs::write(victim, [fs::read(victim).unwrap(), vec![0]].concat()).unwrap();
    let verified = restored.command(&["backup", "verify", target.to_str().unwrap()]).output().unwrap();
    assert!(
        !verified.status.success() && String::from_utf8_lossy(&verified.stdout).contains("is damaged"),
        "{verified:?}"
    );
    assert!(error_of(restore(&restored, &[&identity])).contains("can be restored up to"));
    fs::remove_file(victim).unwrap();
    assert!(error_of(restore(&restored, &[&identity])).contains("lacks the revisions"));
    assert!(!restored.data_dir().join("pki").exists());

    run(&mut restore(&restored, &[&identity, "--at-revision", &whole]));
    let by_hand = target.join("k0s_backup_mine.tar.gz");
    fs::write(&by_hand, "mine").unwrap();
    // This configuration lacks `encryptSecrets`. The Secrets must be readable anyway, because the cluster has its encryption keys.
    let config = fs::read_to_string(restored.config()).unwrap();
    fs::write(
        restored.config(),
        format!("{config}  backup: {}\n", json!({"target": target, "continuous": true, "keep": 1})),
    )
    .unwrap();
    restored.start();
    restored.wait_until_up();
    assert_eq!(config_maps(&restored), expected);
    assert_eq!(restored.kubectl_json(&["-n", "shop", "get", "secret/login"])["data"]["password"], PASSWORD);
    let stack = restored.data_dir().join("manifests/apps");
    until("the stack to be confirmed", || (files(&stack) == [stack.join("of-stack.yaml")]).then_some(()));
    until_status(&restored, "k0s backup adopt");
    assert_eq!(files(&target).len(), 2);
    restored.k0s(&["backup", "adopt"]);
    assert!(error_of(restored.command(&["backup", "drill", &identity])).contains("--allow-unencrypted"));
    let pinned = target.join(restored.k0s(&["backup", "now", "--pin"]).trim());
    let passing = [(); 2].map(|()| target.join(restored.k0s(&["backup", "now"]).trim()));
    until("the archive without a pin to be deleted", || (!passing[0].exists()).then_some(()));
    assert!(by_hand.exists() && pinned.exists() && !archives[0].exists());
}

#[test]
fn a_backup_has_the_files_that_the_configuration_names_and_the_end_of_a_plan() {
    const KEYS: &str = "own/keys.yaml";
    const OF_SCHEDULER: &str = "own/scheduler.yaml";
    let new_cluster = |more: &str| {
        let mut cluster = Cluster::new();
        cluster.run_api_alone();
        let config = fs::read_to_string(cluster.config())
            .unwrap()
            .replace("api: {", &format!("api: {{extraArgs: {{encryption-provider-config: {KEYS}}}, "))
            .replace(
                "scheduler: {extraArgs: {",
                &format!("scheduler: {{extraArgs: {{config: {OF_SCHEDULER}, "),
            );
        fs::write(cluster.config(), config + more).unwrap();
        cluster
    };
    let directory = tempfile::tempdir().unwrap();
    let target = directory.path().to_str().unwrap();
    let mut cluster =
        new_cluster(&format!("  backup: {}\n", json!({"target": target, "schedule": "@yearly"})));
    let key = json!({"name": "one", "secret": format!("{}=", "A".repeat(43))});
    let resource = json!({"resources": ["secrets"], "providers": [{"secretbox": {"keys": [key]}}]});
    let keys = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": [resource]});
    fs::create_dir_all(cluster.data_dir().join("own")).unwrap();
    fs::write(cluster.data_dir().join(KEYS), keys.to_string()).unwrap();
    cluster.start();
    cluster.wait_until_up();
    cluster.kubectl(&["create", "secret", "generic", "login", "--from-literal=password=hunter2"]);

    // `k0s status`, `k0s backup drill` and `k0s restore` must each name the missing file.
    let lack = format!("the backup lacks {OF_SCHEDULER}, which spec.scheduler.extraArgs[config] names");
    until_status(&cluster, &lack);
    cluster.k0s(&["backup", "now"]);
    let drilled = cluster.command(&["backup", "drill"]).output().unwrap();
    assert!(
        !drilled.status.success() && String::from_utf8_lossy(&drilled.stdout).contains(&lack),
        "{drilled:?}"
    );
    let restore = |cluster: &Cluster| {
        let output = cluster.command(&["restore", target, "--config-out=/dev/null"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        stderr(&output)
    };
    assert!(restore(&Cluster::new()).contains(&lack));

    let newest = |cluster: &Cluster| list(cluster).last().and_then(|archive| archive["revision"].as_i64());
    let before = write(&cluster, "before-the-file");
    fs::write(cluster.data_dir().join(OF_SCHEDULER), "{}").unwrap();
    until("an archive with the new file", || (newest(&cluster) >= Some(before)).then_some(()));
    assert!(!cluster.k0s(&["status"]).contains(&lack));

    let platforms = json!({"linux-amd64": {"url": "file:///absent"}});
    let targets = json!({"controllers": {"discovery": {"static": {"nodes": ["absent"]}}}});
    let update =
        json!({"k0supdate": {"version": "v9.9.9+k0s.0", "platforms": platforms, "targets": targets}});
    crate::upgrade::run_plan(&cluster, "one", json!([update]));
    let plan = cluster.kubectl_json(&["get", "plan", "autopilot"]);
    let end: i64 = plan["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
    until("an archive with the end of the Plan", || (newest(&cluster) >= Some(end)).then_some(()));

    cluster.kill();
    fs::remove_dir_all(cluster.data_dir().join("own")).unwrap();
    let programs = format!("--bin-dir={}", bin_dir().display());
    let drilled = cluster.k0s(&["backup", "drill", target, &programs]);
    assert!(drilled.contains("1 Secrets, of which 1 were decrypted"), "{drilled}");
    let mut sandbox = cluster.command(&["sandbox", "--from", target, &programs]);
    assert!(run(sandbox.args(["--", "kubectl", "get", "secret", "login", "-oyaml"])).contains(PASSWORD));

    let mut restored = new_cluster("");
    let said = restore(&restored);
    assert!(said.contains(&format!("--run-dir {}", restored.run_dir().display())), "{said}");
    restored.start();
    restored.wait_until_up();
    assert_eq!(restored.kubectl_json(&["get", "secret", "login"])["data"]["password"], PASSWORD);
}
