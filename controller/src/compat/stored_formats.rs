//! Opens the records and the backup target that `+k0s.101` has written, and checks their whole content.
//!
//! The names of keys, files and annotations are spelled out here, because they are part of the stored formats.
//! `conformance/fixtures/README.md` says how the fixtures were made.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use kube::api::ObjectMeta;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::backup::catalog::{Catalog, Choice, Detail};
use crate::backup::encryption::Identities;
use crate::backup::names::Kind;
use crate::backup::reader::Reader;
use crate::backup::route::Point;
use crate::backup::target::Target;
use crate::cluster::nodes::names::claim::{Claim, Holder, Refusal};
use crate::datastore::client::{self, Client};
use crate::datastore::moves::Moves;
use crate::datastore::tests::Machine;
use crate::operation::machine_release::MachineRelease;
use crate::operation::move_record::{Board, MoveState, Step};
use crate::operation::rollout::{Rollout, Stage};
use crate::operation::rotation_record::{self, Phase, RotationStore};
use crate::pki::journal::{self, Journal};
use crate::pki::succession::Key;
use crate::upgrade::guard::before::Before;
use crate::upgrade::signal::Signal;
use crate::{backup, upgrade};

const RECORDS: &[u8] = include_bytes!("../../../conformance/fixtures/records-101.tar.gz");
const BACKUP_TARGET: &[u8] = include_bytes!("../../../conformance/fixtures/backup-target-2.tar.gz");
/// The id that the Plan has given to the upgrade of its controller.
const UPGRADE: &str = "plan fixture 5a0184929e33d574 0 2026-12-30T13:46:23Z";

#[test]
fn a_backup_target_has_its_lineage_and_is_restored_at_each_point() {
    let fixture = Fixture::unpack(BACKUP_TARGET);
    let reader = Reader {
        runtime: tokio::runtime::Runtime::new().unwrap(),
        target: Target::Directory(fixture.path("target")),
        identities: Identities::read(&[], true).unwrap(),
        interruption: None.into(),
    };
    let catalog = reader.wait(Catalog::read(&reader.target, Detail::EachFile)).unwrap();
    assert!(catalog.others.is_empty() && catalog.foreign.is_empty(), "{catalog:?}");
    let lineage = catalog.lineage(Choice::default()).unwrap();
    let links = lineage
        .links()
        .map(|link| (&*link.series, link.kind, &*link.parent, link.shared, link.uptime.as_millis()));
    assert_eq!(
        Vec::from_iter(links),
        [
            ("fd49b7a8-000001-273bd207", Kind::Founded, "", 0, 0),
            ("fd49b7a8-000002-b280e9f8", Kind::Resumed, "fd49b7a8-000001-273bd207", 351, 11_991),
            ("fd49b7a8-000003-4fd6e44f", Kind::Restored, "fd49b7a8-000002-b280e9f8", 0, 28_153),
        ]
    );
    assert!(lineage.links().all(|link| link.machine == "f8a4db3678952cb1"));
    let counts =
        lineage.series.iter().map(|series| [series.archives.len(), series.files.len(), series.changes.len()]);
    assert_eq!(Vec::from_iter(counts), [[1, 1, 4], [0, 2, 3], [1, 1, 1]]);
    assert_eq!(catalog.pins, BTreeSet::from([lineage.series[2].archives[0].file.name.clone()]));

    // The manifest was added after the ConfigMap `b` and before the ConfigMap `c`. The cluster was then restored to the time of `b`.
    for (point, config_maps, has_manifest) in [
        (Point::Revision(317), "a", false),
        (Point::Revision(375), "ab", false),
        (Point::Time("2026-12-30T13:46:36.512Z".parse().unwrap()), "abc", true),
        (Point::Newest, "abd", false),
    ] {
        let machine = Machine::without_keys();
        let (lineage, chain) = catalog.route(point, Choice::default()).unwrap();
        backup::fetch(&reader, lineage, &chain, backup::Destination::Vacant(&machine.paths))
            .unwrap()
            .0
            .complete()
            .unwrap();
        let manifest = machine.paths.data_dir.join("manifests/added/namespace.yaml");
        assert_eq!(manifest.exists(), has_manifest, "{config_maps}");
        reader.runtime.block_on(async {
            let running = machine.start(&machine.sqlite()).await.unwrap();
            let prefix = "/registry/configmaps/default/";
            let keys = Client::of(&running.socket).unwrap().names(prefix).await.unwrap();
            let names = keys.iter().map(|key| String::from_utf8_lossy(&key[prefix.len()..]));
            assert_eq!(String::from_iter(names.filter(|name| name != "kube-root-ca.crt")), config_maps);
            running.stop().await;
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_record_of_backups_is_read() {
    let fixture = Fixture::unpack(BACKUP_TARGET);
    let machine = Machine::with_keys();
    let running = machine.start(&machine.sqlite()).await.unwrap();
    let datastore = Client::of(&running.socket).unwrap();
    put(&datastore, "/k0s/backup/record", &fixture.text("record.json")).await;
    let record = backup::record::BackupRecord::read(&datastore).await.unwrap();
    assert_keeps(&record, &fixture.text("record.json"));
    assert_eq!(record.series, "fd49b7a8-000003-4fd6e44f");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_record_of_a_rotation_gives_a_controller_the_sealed_keys_and_drops_the_old_ones() {
    let fixture = Fixture::unpack(RECORDS);
    let machine = Machine::with_keys();
    let running = machine.start(&machine.sqlite()).await.unwrap();
    // These are the files of a controller that was off when the rotation began.
    let pki = fixture.path("rotation/pki-before");
    for (name, phase) in [("waiting", Phase::Waiting), ("done", Phase::Done)] {
        let stored = fixture.text(&format!("rotation/key-rotation-{name}.json"));
        put(&Client::of(&running.socket).unwrap(), "/k0s/key-rotation", &stored).await;
        let (record, _) = RotationStore::in_datastore(&machine.paths).read().await.unwrap();
        assert_keeps(&record, &stored);
        assert_eq!(record.phase, phase);

        record.apply(&pki).unwrap();
        assert_eq!(keys_in(&pki), keys_in(&fixture.path(&format!("rotation/pki-{name}"))));
        for key in Key::ALL {
            assert_eq!(rotation_record::in_use(&pki, key).as_ref(), Some(&record.keys[&key]), "{key}");
        }
    }
    running.stop().await;
}

#[test]
fn the_journal_of_a_rotation_is_read_and_finished() {
    let fixture = Fixture::unpack(RECORDS);
    let pki = fixture.path("rotation/pki-waiting");
    let stored = Journal::read(&pki).unwrap().unwrap();
    assert_keeps(&stored, &fixture.text("rotation/pki-waiting/rotation.json"));
    assert!(stored.bridge(Key::Cluster).starts_with("-----BEGIN CERTIFICATE-----"));
    stored.advance(&pki, journal::Stage::Drop).unwrap();
    assert_eq!(keys_in(&pki), keys_in(&fixture.path("rotation/pki-done")));
    assert!(journal::is_own_ca(
        &fixture.path("rotation/pki-done"),
        &fixture.text("rotation/pki-before/ca.crt")
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_record_and_the_reports_of_a_move_are_read_at_each_step() {
    let fixture = Fixture::unpack(RECORDS);
    let machine = Machine::with_keys();
    let running = machine.start(&machine.sqlite()).await.unwrap();
    // The datastore was moved after the key rotation, so the new storage's settings in the move's record are encrypted with the new
    // `sa.key`.
    fs::copy(fixture.path("rotation/pki-done/sa.key"), machine.paths.pki("sa.key")).unwrap();
    let board = Board::of(client::channel(running.socket.clone()));
    let mut states = Vec::new();
    let mut steps = Vec::new();
    for (key, stored) in fixture.parsed::<Vec<(String, String)>>("move/writes.json") {
        put(&Client::of(&running.socket).unwrap(), &key, &stored).await;
        let seen = board.read().await.unwrap();
        if let Some(controller) = key.strip_prefix("/k0s/move/") {
            assert_keeps(&seen.reports[controller], &stored);
            steps.push(seen.reports[controller].step);
        } else {
            let record = seen.record.unwrap();
            assert_keeps(&record, &stored);
            let secrets = r#"{"target": {"kind": "sqlite", "dataSource": "", "extraArgs": {}}, "ca": null}"#;
            assert_keeps(&record.secrets(&machine.paths).unwrap(), secrets);
            states.push(record.state);
        }
    }
    assert_eq!(states, [MoveState::Running, MoveState::Marked, MoveState::Arrived]);
    assert_eq!(
        steps,
        [
            Step::Begun,
            Step::Checked,
            Step::Connected,
            Step::Routed,
            Step::Copied,
            Step::Joined,
            Step::Held,
            Step::Done
        ]
    );
    running.stop().await;
}

#[test]
fn the_file_of_moves_is_read_before_during_and_after_a_switch() {
    let fixture = Fixture::unpack(RECORDS);
    let machine = Machine::without_keys();
    for (name, is_decided, in_use) in
        [("held", Some(false), None), ("decided", Some(true), Some("sqlite")), ("done", None, Some("sqlite"))]
    {
        let stored = fixture.text(&format!("move/datastore.moves-{name}"));
        fs::write(machine.paths.data_dir.join("datastore.moves"), &stored).unwrap();
        let moves = Moves::read(&machine.paths).unwrap();
        assert_keeps(&moves, &stored);
        assert_eq!(moves.switch.map(|switch| switch.is_decided), is_decided, "{name}");
        assert_eq!(moves.in_use.map(|target| target.kind).as_deref(), in_use, "{name}");
    }
}

#[tokio::test]
async fn the_config_map_of_a_rollout_is_read() {
    let fixture = Fixture::unpack(RECORDS);
    for (name, stage) in [("ended", Stage::Ended), ("withdrawn", Stage::RollingBack)] {
        let file = format!("upgrade/rollout-{name}.json");
        let api = api_with("/api/v1/namespaces/kube-system/configmaps/k0s-upgrade", fixture.text(&file));
        let rollout = Rollout::read(&api).await.unwrap();
        assert_keeps(&rollout, fixture.parsed::<Value>(&file)["data"]["record"].as_str().unwrap());
        assert_eq!(rollout.stage, stage);
        assert!(rollout.covers(UPGRADE));
    }
}

#[test]
fn the_annotations_of_a_machine_in_a_rollout_are_read() {
    let fixture = Fixture::unpack(RECORDS);
    for (name, upgrade, has_order) in
        [("ended", UPGRADE, false), ("ordered-back", UPGRADE, true), ("withdrawn", "", false)]
    {
        let object: Value = fixture.parsed(&format!("upgrade/control-node-{name}.json"));
        let annotation = |name: &str| object["metadata"]["annotations"][name].as_str().unwrap();
        let machine: ObjectMeta = serde_json::from_value(object["metadata"].clone()).unwrap();
        let (standing, is_ordered) = MachineRelease::of(&machine);
        assert_keeps(&standing, annotation("k0s.k0sproject.io/release"));
        assert_eq!(standing.unwrap().upgrade, upgrade);
        assert_eq!(is_ordered, has_order, "{name}");
        let signal = Signal::of(&machine).unwrap();
        assert_keeps(&signal, annotation("k0sproject.io/autopilot-signal-data"));
        assert_eq!(signal.id(), UPGRADE);
    }
}

#[test]
fn the_files_of_a_machines_upgrade_are_read() {
    let fixture = Fixture::unpack(RECORDS);
    let machine = Machine::without_keys();
    let directory = machine.paths.data_dir.join("upgrade");
    fs::create_dir(&directory).unwrap();
    for (name, id) in [("ended", UPGRADE), ("by-hand", "command 446332dab3846a37")] {
        let stored = fixture.text(&format!("upgrade/before-{name}.json"));
        fs::write(directory.join("before.json"), &stored).unwrap();
        assert_keeps(&Before::read(&machine.paths, id), &stored);
    }
    for (name, state) in [("ended", upgrade::State::Installed), ("withdrawn", upgrade::State::RolledBack)] {
        let stored = fixture.text(&format!("upgrade/record-{name}.json"));
        fs::write(directory.join("record.json"), &stored).unwrap();
        let record = upgrade::Record::read(&machine.paths).unwrap().unwrap();
        assert_keeps(&record, &stored);
        assert_eq!(record.state, state);
    }
}

#[test]
fn the_lease_of_a_node_keeps_its_name_for_the_machine_that_asked_first() {
    let fixture = Fixture::unpack(RECORDS);
    let holder = Holder { node: None, lease: Some(fixture.parsed("node-names/lease.json")) };
    let decision = |machine: &str| {
        let request: CertificateSigningRequest =
            fixture.parsed(&format!("node-names/request-{machine}.json"));
        Claim::of(&request.spec).unwrap().decide(&holder, false, false)
    };
    assert_eq!(decision("first"), Ok(()));
    assert_eq!(decision("second"), Err(Refusal::Living("worker-1".to_owned())));
}

/// An unpacked archive of `conformance/fixtures`.
struct Fixture(TempDir);

impl Fixture {
    fn unpack(archive: &[u8]) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        tar::Archive::new(GzDecoder::new(archive)).unpack(dir.path()).unwrap();
        Fixture(dir)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn text(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn parsed<T: DeserializeOwned>(&self, name: &str) -> T {
        serde_json::from_str(&self.text(name)).unwrap()
    }
}

/// Fails unless serializing `read` gives every field and value of the `stored` JSON. Later releases may add fields.
#[track_caller]
fn assert_keeps(read: &impl Serialize, stored: &str) {
    let stored: Value = serde_json::from_str(stored).unwrap();
    assert_eq!(without_added_fields(json!(read), &stored), stored);
}

fn without_added_fields(now: Value, stored: &Value) -> Value {
    let Value::Object(fields) = now else { return now };
    let known = fields.into_iter().filter_map(|(name, value)| {
        let value = without_added_fields(value, stored.get(&name)?);
        Some((name, value))
    });
    Value::Object(known.collect())
}

async fn put(datastore: &Client, key: &str, value: &str) {
    let revision = datastore.get(key).await.unwrap().map_or(0, |stored| stored.mod_revision);
    assert!(datastore.replace(key, revision, value.into()).await.unwrap());
}

/// The four keys, their public files, and the CAs that were dropped.
fn keys_in(pki: &Path) -> BTreeMap<&'static str, Option<String>> {
    let pairs = Key::ALL.into_iter().flat_map(|key| <[&str; 2]>::from(key.files()));
    pairs.chain(["ca.former"]).map(|name| (name, fs::read_to_string(pki.join(name)).ok())).collect()
}

/// A client of a Kubernetes API that has only this object.
fn api_with(path: &'static str, object: String) -> kube::Client {
    let serve = move |request: hyper::Request<kube::client::Body>| {
        assert_eq!(request.uri().path(), path);
        let body = kube::client::Body::from(object.clone().into_bytes());
        async { Ok::<_, Infallible>(hyper::Response::new(body)) }
    };
    kube::Client::new(tower::service_fn(serve), "default")
}
