//! Machines replace their k0s binary through `k0s upgrade` and through Plans, and roll back from binaries that do not work.

use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use testkit::disk;
use testkit::image::{self, Image};
use testkit::node::{Cluster, host};
use testkit::process::{Process, run};
use testkit::programs::k0s;
use testkit::wait::until;

use crate::charts::apply;
use crate::refusals::error_of;
use crate::releases::{self, Site};

pub fn sha256(file: &Path) -> String {
    hex::encode(Sha256::digest(fs::read(file).unwrap()))
}

/// Writes a fake k0s that passes every check before an upgrade, but runs `command` when it is started as a node.
pub fn broken(dir: &Path, name: &str, command: &str) -> PathBuf {
    let file = dir.join(name);
    fs::write(
        &file,
        format!("#!/bin/sh\ncase $1 in version) echo v1.37.9+k0s.999 ;; config) ;; *) {command} ;; esac\n"),
    )
    .unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
    file
}

/// Writes a working copy of this k0s that has another size and checksum.
fn sound(dir: &Path) -> PathBuf {
    let file = dir.join("sound");
    fs::copy(k0s(), &file).unwrap();
    fs::File::options().append(true).open(&file).unwrap().write_all(b"new").unwrap();
    file
}

fn size(file: &Path) -> u64 {
    fs::metadata(file).unwrap().len()
}

pub fn platforms(url: &str, sha256: &str) -> Value {
    json!({format!("linux-{}", controller::release::architecture()): {"url": url, "sha256": sha256}})
}

pub fn apply_plan(cluster: &Cluster, id: &str, commands: Value) {
    let spec = json!({"id": id, "timestamp": "now", "commands": commands});
    apply(
        cluster,
        &json!({"apiVersion": "autopilot.k0sproject.io/v1beta2", "kind": "Plan", "metadata": {"name": "autopilot"}, "spec": spec}),
    );
}

/// Applies a Plan, waits for its end, and returns its status.
pub fn run_plan(cluster: &Cluster, id: &str, commands: Value) -> Value {
    let read = || {
        serde_json::from_slice::<Value>(
            &cluster.try_kubectl(&["get", "plan", "autopilot", "-o", "json"]).stdout,
        )
        .ok()
    };
    let attempt = |plan: &Value| plan["metadata"]["annotations"]["autopilot.k0sproject.io/attempt"].clone();
    until("the leader to serve Plans", || {
        let listed = cluster.try_kubectl(&["get", "plans,controlnodes"]);
        (listed.status.success() && !listed.stdout.is_empty()).then_some(())
    });
    let earlier = attempt(&read().unwrap_or_default());
    apply_plan(cluster, id, commands);
    let mut last = Value::Null;
    while last["state"].as_str().is_none_or(|state| state.starts_with("Schedulable")) {
        let has_moved = |plan: &Value| attempt(plan) != earlier && plan["status"] != last;
        last = until("the Plan to make progress", || read().filter(has_moved))["status"].take();
        eprintln!("{:.0} {id}: {} {}", jiff::Timestamp::now(), last["state"], description(&last));
    }
    last
}

pub fn description(status: &Value) -> String {
    status["commands"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|command| command["description"].as_str())
        .collect()
}

/// Annotates the Plan. The annotation also applies to later Plans, because `kubectl apply` does not remove it.
pub fn annotate(cluster: &Cluster, annotation: &str) {
    cluster.kubectl(&[
        "annotate",
        "--overwrite",
        "plan",
        "autopilot",
        &format!("autopilot.k0sproject.io/{annotation}"),
    ]);
}

const SIGNAL: &str = "k0sproject.io/autopilot-signal-data";

fn signal_of(cluster: &Cluster, machine: &str) -> Value {
    let object = cluster.kubectl_json(&["get", machine]);
    serde_json::from_str(object["metadata"]["annotations"][SIGNAL].as_str().unwrap()).unwrap()
}

/// Writes an upgrade request (signal) to the machine's object, as any account with write access could. Returns the message with which
/// the machine rejects the request.
fn failure_of(cluster: &Cluster, machine: &str, signal: &Value) -> String {
    cluster.kubectl(&["annotate", "--overwrite", machine, &format!("{SIGNAL}={signal}")]);
    until("the signal to fail", || {
        signal_of(cluster, machine)["status"]["message"].as_str().map(str::to_owned)
    })
}

fn a_signal_is_not_followed_twice(cluster: &Cluster) {
    let machine = cluster.kubectl(&["get", "controlnodes", "-o", "name"]).trim().to_owned();
    let (mut again, api_server) = (signal_of(cluster, &machine), cluster.component("kube-apiserver"));
    (again["created"], again["status"]) = (json!("later"), json!({"status": "ApplyingUpdate"}));
    assert!(failure_of(cluster, &machine, &again).contains("rolled back to"));
    assert_eq!(cluster.component("kube-apiserver"), api_server);
}

/// A node installs a binary that a Plan names, but refuses a binary that is named only in the node's own annotation.
pub fn only_a_plan_gives_a_node_a_file(controller: &Cluster, node: &str) {
    let (file, ran) = (controller.dir().join("program"), controller.dir().join("ran"));
    fs::write(&file, format!("#!/bin/sh\ntouch {}\n", ran.display())).unwrap();
    let (url, sum) = (format!("file://{}", file.display()), sha256(&file));
    let signal =
        json!({"planId": "none", "command": {"k0supdate": {"url": url, "sha256": sum, "forceupdate": true}}});
    let reason = failure_of(controller, &format!("node/{node}"), &signal);
    assert!(reason.contains("there is no Plan") && !ran.exists(), "{reason}");

    let targets = json!({"workers": {"discovery": {"static": {"nodes": [node]}}}});
    let command = json!({"forceupdate": true, "platforms": platforms(&url, &sum), "targets": targets});
    let (_, reason) = outcome_of(controller, "planned", command);
    assert!(reason.contains("is not k0s") && ran.exists(), "{reason}");
    controller.kubectl(&["delete", "plan", "autopilot"]);
}

fn outcome_of(cluster: &Cluster, id: &str, command: Value) -> (String, String) {
    let status = run_plan(cluster, id, json!([{"k0supdate": command}]));
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    (text(&status["state"]), text(&status["commands"][0]["description"]))
}

/// `forced` is a Plan's command that installs the same file with `forceupdate`.
fn the_installed_file_leaves_the_rollback_alone(cluster: &Cluster, file: &Path, forced: Value) {
    let rescue = || {
        let upgrade = cluster.data_dir().join("upgrade");
        [cluster.dir().join("k0s.previous"), upgrade.join("backup.tar.gz"), upgrade.join("record.json")]
            .map(|file| sha256(&file))
    };
    let before = rescue();
    let api_server = cluster.component("kube-apiserver").unwrap().0;
    for flags in [&[][..], &["--no-trial"], &["--dry-run"]] {
        let output =
            cluster.command(&[&["upgrade", file.to_str().unwrap()], flags].concat()).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && said.contains("is already installed"), "{said}");
    }
    assert_eq!(cluster.component("kube-apiserver").unwrap().0, api_server);
    assert_eq!(outcome_of(cluster, "again", forced).0, "Completed");
    assert_ne!(cluster.component("kube-apiserver").unwrap().0, api_server);
    assert_eq!(rescue(), before);
}

#[test]
fn a_trial_rolls_back_despite_a_power_cut_and_a_full_disk() {
    if !disk::is_possible("a_trial_rolls_back_despite_a_power_cut_and_a_full_disk") {
        return;
    }
    let mut cluster = Cluster::new();
    cluster.use_own_disk();
    cluster.run_api_alone();
    let (installed, dir) = (cluster.install_copy(), cluster.dir().to_owned());
    let (old, hangs) = (size(&installed), broken(&dir, "hangs", "exec sleep 1000"));
    cluster.start();
    cluster.wait_until_up();
    cluster.kubectl(&["create", "configmap", "kept"]);
    let upgrade = |cluster: &Cluster| cluster.command(&["upgrade", hangs.to_str().unwrap(), "--timeout=3s"]);

    let _waits = Process::start(&mut upgrade(&cluster), &dir.join("upgrade.log"));
    until("the trial", || cluster.log().contains("to become healthy").then_some(()));
    cluster.lose_power();
    cluster.get_power();
    until("the second trial", || cluster.log().contains("to become healthy").then_some(()));
    let ballast = disk::fill(cluster.data_dir(), 0);
    until("the old release to start", || cluster.log().contains("controller: starting").then_some(()));
    // After a power cut, SQLite needs some space to recover.
    cluster.kill();
    fs::remove_file(ballast).unwrap();
    cluster.start();
    cluster.wait_until_up();
    assert!(!cluster.log().contains("to become healthy"));
    cluster.kubectl(&["get", "configmap", "kept"]);
    assert!(cluster.k0s(&["status"]).contains("is not healthy after 3 s: k0s does not answer"));
    assert_eq!(size(&installed), old);
    assert!(error_of(cluster.command(&["upgrade", "--rollback"])).contains("has already rolled back"));
}

#[test]
fn a_new_file_is_installed_only_after_it_has_been_healthy() {
    let mut cluster = Cluster::new();
    cluster.run_api_alone();
    let (installed, dir) = (cluster.install_copy(), cluster.dir().to_owned());
    let (exits, sound) = (broken(&dir, "exits", "exit 0"), sound(&dir));
    let (old, new) = (size(&installed), size(&sound));
    let upgrade = |cluster: &Cluster, file: &Path, flags: &[&str]| {
        cluster.command(&[&["upgrade", file.to_str().unwrap()], flags].concat())
    };
    cluster.start();
    cluster.wait_until_up();
    cluster.wait_until_ready();
    cluster.kubectl(&["create", "configmap", "kept"]);

    // The following attempts must end without restarting any component.
    let api_server = cluster.component("kube-apiserver").unwrap().0;
    assert!(error_of(upgrade(&cluster, &exits, &["--sha256=00"])).contains("has the SHA-256"));
    assert!(error_of(upgrade(&cluster, &cluster.config(), &[])).contains("does not run on this machine"));
    assert!(error_of(cluster.command(&["upgrade", "--rollback"])).contains("to roll back to"));
    run(&mut upgrade(&cluster, &exits, &["--dry-run"]));
    let all = json!({"controllers": {"discovery": {"selector": {}}}});
    let plan = |file: &Path, sha256: &str| json!({"version": "v1.37.9+k0s.999", "platforms": platforms(&format!("file://{}", file.display()), sha256), "targets": all});
    let (state, reason) = outcome_of(&cluster, "checksum", plan(&exits, &"0".repeat(64)));
    assert!(state == "ApplyFailed" && reason.contains("has the SHA-256"), "{state}: {reason}");
    let mut missing = plan(&exits, &sha256(&exits));
    missing["targets"]["workers"] = json!({"discovery": {"static": {"nodes": ["typo"]}}});
    assert_eq!(
        outcome_of(&cluster, "missing", missing),
        ("IncompleteTargets".into(), "there is no Node typo".into())
    );
    let mut nobody = plan(&exits, &sha256(&exits));
    nobody["targets"]["controllers"]["discovery"]["selector"]["labels"] = "typo=1".into();
    assert_eq!(outcome_of(&cluster, "nobody", nobody).0, "IncompleteTargets");
    assert_eq!(cluster.component("kube-apiserver").unwrap().0, api_server);

    // A new Plan cancels the hanging download of the previous Plan.
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut stalled = plan(&exits, "");
    stalled["platforms"] =
        platforms(&format!("http://{}/k0s", server.local_addr().unwrap()), &sha256(&exits));
    apply_plan(&cluster, "stalled", json!([{"k0supdate": stalled}]));
    let _connection = server.accept().unwrap();

    let (state, reason) = outcome_of(&cluster, "exits", plan(&exits, &sha256(&exits)));
    assert!(
        state == "ApplyFailed"
            && reason.contains("rolled back to")
            && reason.contains("the new release has exited"),
        "{state}: {reason}"
    );
    assert!(cluster.wait_until_ready().contains("was rolled back"));
    assert!(cluster.data_dir().join("upgrade/backup.tar.gz").exists());

    assert_eq!(size(&installed), old);
    a_signal_is_not_followed_twice(&cluster);

    let mut forced = plan(&sound, &sha256(&sound));
    forced["forceupdate"] = true.into();
    assert_eq!(outcome_of(&cluster, "sound", forced.clone()).0, "Completed");
    assert_eq!((size(&installed), size(&dir.join("k0s.previous"))), (new, old));
    assert!(!cluster.k0s(&["status"]).contains("Problem"));
    the_installed_file_leaves_the_rollback_alone(&cluster, &sound, forced);

    cluster.k0s(&["upgrade", "--rollback"]);
    assert_eq!((size(&installed), size(&dir.join("k0s.rolled-back"))), (old, new));
    cluster.wait_until_ready();
    assert_eq!(size(Path::new(&format!("/proc/{}/exe", cluster.pid()))), old);
    cluster.kubectl(&["get", "configmap", "kept"]);
    cluster.signal("TERM");
    assert!(cluster.wait_until_ended().0.success());
}

/// Returns an image bundle that is a valid tar file, but lacks the layer of its image.
fn bundle_without_layer() -> Vec<u8> {
    let Image { manifest, blobs: [configuration, _] } = Image::new("lost");
    let mut listed = image::descriptor(image::MANIFEST_TYPE, &manifest);
    listed["annotations"] = json!({"io.containerd.image.name": "k0s.test/tools:1"});
    let lists = [
        ("oci-layout", json!({"imageLayoutVersion": "1.0.0"})),
        ("index.json", json!({"schemaVersion": 2, "manifests": [listed]})),
    ];
    let blobs = [manifest, configuration]
        .map(|blob| (format!("blobs/{}", image::digest(&blob).replace(':', "/")), blob));
    image::tar(
        lists.map(|(name, list)| (name.to_owned(), list.to_string().into_bytes())).into_iter().chain(blobs),
    )
}

#[test]
fn a_new_file_without_pod_network_is_taken_back_on_all_machines() {
    if !host::is_possible("a_new_file_without_pod_network_is_taken_back_on_all_machines") {
        return;
    }
    let mut site = Site::new(&["controller-1"], |first| {
        first.arguments.push("--disable-components=metrics-server".to_owned())
    });
    site.join("worker-1", |_| {});
    let [controller, worker] = &site.machines[..] else { panic!() };
    let (dir, torn) = (controller.dir(), bundle_without_layer());
    worker.wait_until_ready();
    let listed = || worker.k0s(&["ctr", "images", "ls", "name==k0s.test/tools:1"]);
    let whole = listed();

    for (bundle, reason) in
        [(&torn[..], "lacks some of its content"), (&torn[..torn.len() - 1500], "cut off")]
    {
        fs::write(dir.join("torn.tar"), bundle).unwrap();
        let status = run_plan(controller, reason, json!([releases::images(&dir.join("torn.tar"))]));
        assert!(
            description(&status).contains(reason) && !worker.data_dir().join("images/torn.tar").exists(),
            "{status}"
        );
    }
    assert!(whole.contains("pinned"), "{whole}");
    until("the whole image to have its name", || (listed() == whole).then_some(()));

    annotate(controller, "timeout=100s");
    let bad = releases::bad(&dir.join("bad"), &releases::next(dir), releases::NO_NETWORK);
    let reason = description(&run_plan(controller, "bad", json!([releases::update(&bad)])));
    assert!(
        reason.starts_with("worker-1: rolled back")
            && reason.ends_with("all machines have their old release"),
        "{reason}"
    );
    site.ends_on(controller::release::K0S);
    let events = controller.kubectl(&["get", "events"]);
    assert!(
        ["Checked", "Upgraded", "MachineFailed", "GoingBack"].iter().all(|reason| events.contains(reason)),
        "{events}"
    );
}
