//! The conditions that must hold after every step of a walk (a sequence of operations on one cluster).

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;
use testkit::node::Cluster;
use testkit::process::run;
use testkit::wait::until;

use super::route::{Shape, Storage};
use super::site::{Role, Site};
use crate::releases::version;
use crate::scheduled::saved;

/// A state to which a later restore or undo can return.
pub struct Checkpoint {
    pub archive: PathBuf,
    /// The names of the written objects that the backup archive must contain.
    pub acknowledged: Vec<String>,
    /// A ConfigMap and a Secret with this name existed at `revision`, and were then deleted.
    pub deleted: String,
    pub revision: i64,
}

pub fn pass(site: &mut Site, shape: Shape) -> Checkpoint {
    pass_without_backups(site, shape);
    let checkpoint = take_backups(site);
    the_archive_names_the_storage(&checkpoint.archive, shape.storage);
    checkpoint
}

/// Raft is the default, which the archive's configuration may leave out.
fn the_archive_names_the_storage(archive: &Path, storage: Storage) {
    let config = run(Command::new("tar").arg("xzOf").arg(archive).arg("k0s.yaml"));
    let named = [Storage::Sqlite, Storage::Postgres]
        .into_iter()
        .find(|other| config.contains(&format!("type: {other}")));
    assert_eq!(named.unwrap_or(Storage::Raft), storage, "{config}");
}

pub fn pass_without_backups(site: &mut Site, shape: Shape) {
    assert_eq!(
        [Role::Controller, Role::Witness].map(|role| site.with_role(role).len()),
        [shape.controllers, shape.witnesses]
    );
    site.all().into_iter().for_each(|machine| the_status_is_true(site, machine, shape));
    let written = site.client.acknowledged().len();
    until("the client to write", || (site.client.acknowledged().len() > written).then_some(()));
    all_controllers_have_all_writes(site);
}

fn the_status_is_true(site: &Site, number: usize, shape: Shape) {
    let machine = &site.machines[&number];
    let release = version(&machine.binary);
    assert_eq!(version(&machine.node.dir().join("k0s")), release, "installed on machine {number}");
    let mut shown = String::new();
    until("the status to show a healthy machine", || {
        let output = machine.node.command(&["status"]).output().unwrap();
        let status = String::from_utf8_lossy(&output.stdout);
        let values = |name: &str| Vec::from_iter(status.lines().filter_map(|line| line.strip_prefix(name)));
        let rotations = values("Operation: a rotation").len();
        let claims = [
            ("is ready", values("Ready: ") == ["true"]),
            ("has its release", values("Version: ") == [&release]),
            ("has the cluster's storage", values("Datastore: ") == [shape.storage.name_in_status()]),
            ("has no alarm", values("Datastore alarms: ").iter().all(|alarms| *alarms == "none")),
            ("has no problem", values("Problem: ").is_empty()),
            ("has no other operation", values("Operation: ").len() == rotations),
            ("knows of the rotation", rotations == usize::from(site.is_rotating)),
        ];
        let Some((claim, _)) = claims.into_iter().find(|(_, holds)| !holds) else { return Some(()) };
        let message = format!(
            "waiting until machine {number} {claim}: {:?}",
            [values("Problem: "), values("Operation: ")].concat()
        );
        if message != shown {
            eprintln!("        {message}");
            shown = message;
        }
        None
    });
    if shape.storage == Storage::Raft {
        let members: Value = serde_json::from_str(&machine.node.k0s(&["etcd", "member-list"])).unwrap();
        assert_eq!(members["members"].as_object().unwrap().len(), site.machines.len(), "{members}");
    }
}

/// Each controller writes an object, and all controllers must see it. This proves that they use the same store.
fn all_controllers_have_all_writes(site: &mut Site) {
    let controllers = site.with_role(Role::Controller);
    let mut expected = site.client.acknowledged();
    for controller in &controllers {
        let name = format!("mark-{}", site.next_number());
        create(site.node(*controller), &["configmap"], &name);
        expected.push(name);
    }
    for controller in controllers {
        let found = names(site.node(controller));
        let lost = Vec::from_iter(expected.iter().filter(|name| !found.contains(*name)));
        assert!(lost.is_empty(), "machine {controller} lacks the acknowledged writes {lost:?}");
    }
}

fn create(node: &Cluster, kind: &[&str], name: &str) {
    node.kubectl(&[&["create"], kind, &[name, &format!("--from-literal=name={name}")]].concat());
}

/// Returns the names of the ConfigMaps and Secrets that have the expected content. Fails if any Secret of the cluster is unreadable.
pub fn names(node: &Cluster) -> BTreeSet<String> {
    let listed = node.kubectl_json(&["get", "configmaps,secrets", "--all-namespaces"]);
    let name_of = |object: &Value| {
        let name = object["metadata"]["name"].as_str()?;
        let content = if object["kind"] == "Secret" { BASE64_STANDARD.encode(name) } else { name.to_owned() };
        (object["data"]["name"] == content).then(|| name.to_owned())
    };
    listed["items"].as_array().unwrap().iter().filter_map(name_of).collect()
}

fn take_backups(site: &mut Site) -> Checkpoint {
    let controller = site.any_controller();
    let number = site.next_number();
    let node = site.node(controller);
    let deleted = format!("deleted-{number}");
    create(node, &["secret", "generic"], &deleted);
    let revision = saved(node, &deleted);
    node.kubectl(&["delete", "configmap,secret", &deleted]);

    let drilled: Value = serde_json::from_str(&node.k0s(&["backup", "drill", "-o", "json"])).unwrap();
    assert!(drilled["revision"].as_i64().unwrap() >= revision, "{drilled}");

    let acknowledged = site.client.acknowledged();
    let directory = site.dir.path().join(format!("backup-{number}"));
    fs::create_dir(&directory).unwrap();
    site.k0s(controller, &["backup", "--save-path", directory.to_str().unwrap()]);
    let archive = directory.read_dir().unwrap().next().unwrap().unwrap().path();
    Checkpoint { archive, acknowledged, deleted, revision }
}
