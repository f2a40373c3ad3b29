//! Tests that restore a backup of an earlier build, both intact and with every kind of damage.

mod replacing;

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use serde_json::json;
use tar::{Builder, EntryType, Header};
use worker::host::causes::with_causes;

use super::catalog::{Catalog, Choice, Detail};
use super::ownership::{Candidate, Refusal};
use super::route::Point;
use super::*;
use crate::datastore::client::Client;
use crate::datastore::members::Members;
use crate::datastore::tests::{ADDRESS, GROUP, Machine, raft};
use crate::os::blocking::blocking;

const ARCHIVE: &[u8] = include_bytes!("../../../conformance/fixtures/backup.tar.gz");
const BLOCK_BYTES: usize = 512;

type Files = BTreeMap<String, Vec<u8>>;

fn files() -> Files {
    let mut archive = tar::Archive::new(GzDecoder::new(ARCHIVE));
    let file = |mut entry: tar::Entry<_>| {
        let mut content = Vec::new();
        entry.read_to_end(&mut content).unwrap();
        (entry.path().unwrap().display().to_string(), content)
    };
    archive.entries().unwrap().map(Result::unwrap).map(file).collect()
}

fn tar(kind: EntryType, files: &Files) -> Vec<u8> {
    let mut archive = Builder::new(Vec::new());
    for (name, content) in files {
        let mut header = Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(0o600);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, name, &content[..]).unwrap();
    }
    archive.into_inner().unwrap()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::none());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// Returns the archive after `change` has modified its files.
fn changed(change: impl FnOnce(&mut Files)) -> Vec<u8> {
    let mut files = files();
    change(&mut files);
    gzip(&tar(EntryType::Regular, &files))
}

fn restore(archive: &[u8], machine: &Machine) -> Result<(), String> {
    Restore::prepare(archive, &machine.paths)
        .and_then(Restore::complete)
        .map_err(|error| with_causes(&error).to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_an_earlier_build_is_restored() {
    let machine = Machine::without_keys();
    let kept = machine.paths.database_dir().join("state.db.moved");
    fs::create_dir(machine.paths.database_dir()).unwrap();
    fs::write(&kept, "an operator's file").unwrap();
    restore(ARCHIVE, &machine).unwrap();
    assert!(kept.exists());
    for (name, content) in files().iter().filter(|(name, _)| name.contains('/')) {
        assert_eq!(&fs::read(machine.paths.data_dir.join(name)).unwrap(), content, "{name}");
    }
    let running = machine.start(&machine.sqlite()).await.unwrap();
    let saved =
        running.call("kv/range", json!({"key": STANDARD.encode("/registry/configmaps/default/saved")})).await;
    let value = STANDARD.decode(saved["kvs"][0]["value"].as_str().unwrap()).unwrap();
    assert!(String::from_utf8_lossy(&value).contains("from the backup"));
    let all = running.call("kv/range", json!({"key": "AA==", "range_end": "AA==", "count_only": true})).await;
    assert_eq!(all["count"], "232");
    running.stop().await;
}

#[test]
fn a_target_written_by_k0s_100_is_restored_at_each_point_and_its_cluster_keeps_using_it() {
    let dir = tempfile::tempdir().unwrap();
    unpack(&include_bytes!("../../../conformance/fixtures/backup-target-1.tar.gz")[..], dir.path()).unwrap();
    let reader = reader::Reader {
        runtime: tokio::runtime::Runtime::new().unwrap(),
        target: target::Target::Directory(dir.path().join("target")),
        identities: encryption::Identities::read(&[dir.path().join("backup.key")], true).unwrap(),
        interruption: None.into(),
    };
    let catalog = reader.wait(Catalog::read(&reader.target, Detail::EachFile)).unwrap();
    let before_restore = Point::Time("2026-12-29T00:15:00Z".parse().unwrap());
    for (point, expected) in [
        (Point::Revision(235), "a"),
        (Point::Revision(238), "ab"),
        (before_restore, "abc"),
        (Point::Newest, "ad"),
    ] {
        let machine = Machine::without_keys();
        let (lineage, chain) = catalog.route(point, Choice::default()).unwrap();
        fetch(&reader, lineage, &chain, Destination::Vacant(&machine.paths)).unwrap().0.complete().unwrap();
        reader.runtime.block_on(async {
            let running = machine.start(&machine.sqlite()).await.unwrap();
            let names =
                Client::of(&running.socket).unwrap().names("/registry/configmaps/default/").await.unwrap();
            assert_eq!(names.iter().map(|key| char::from(key[key.len() - 1])).collect::<String>(), expected);
            running.stop().await;
        });
    }

    let succeed = |revision| {
        let candidate =
            Candidate { record: &Default::default(), target: "t", machine: "", revision, was_writing: false };
        candidate.succeed(&catalog.clusters["34a885df"], false).map(|next| next.after.unwrap().1)
    };
    // A new cluster, which has a low revision, may have the same CA. It must not continue the old cluster's backups.
    assert_eq!([1_000_000_300, 300].map(succeed), [Ok(1_000_000_248), Err(Refusal::Ahead)]);
}

#[test]
fn an_archive_that_is_incomplete_or_damaged_is_named_and_changes_nothing() {
    let without =
        |names: &[&str]| changed(|files| names.iter().for_each(|name| drop(files.remove(*name).unwrap())));
    let with =
        |name: &str, content: &[u8]| changed(|files| drop(files.insert(name.to_owned(), content.to_vec())));
    let all = files();
    let whole = tar(EntryType::Regular, &files());
    let mut snapshot = all[ETCD_SNAPSHOT].clone();
    snapshot[20_000] ^= 1;
    let without_end = &whole[..whole.len() - 2 * BLOCK_BYTES];
    let cases = [
        (without(&["pki/sa.key", "pki/ca.crt"]), "pki/ca.crt is missing; pki/sa.key is missing"),
        (without(&["pki/ca.key"]), "pki/ca.key is missing"),
        (without(&["pki/front-proxy-ca.crt", "pki/front-proxy-ca.key"]), "pki/front-proxy-ca.key is missing"),
        (without(&["pki/etcd/ca.key"]), "pki/etcd/ca.key is missing"),
        (without(&[ETCD_SNAPSHOT]), "etcd-snapshot.db, the cluster's data, is missing"),
        (with("pki/ca.key", b"garbage"), "pki/ca.key cannot be used: its key is not a PEM"),
        (with("pki/ca.crt", b""), "pki/ca.key cannot be used: it is not a PEM certificate"),
        (with("pki/sa.key", b"garbage"), "pki/sa.key is not a usable private key"),
        (
            with("pki/etcd/ca.key", &all["pki/ca.key"]),
            "pki/etcd/ca.key cannot be used: the key does not belong",
        ),
        (with("pki/sa.key", &all["pki/ca.key"]), "pki/sa.key does not belong to pki/sa.pub"),
        (with(CONFIGURATION, b"spec: [}"), "k0s.yaml is damaged"),
        (with("images", b"a file"), "images is not a directory"),
        (with(ETCD_SNAPSHOT, &snapshot), "the snapshot of the datastore cannot be restored"),
        (
            changed(|files| {
                files.remove(ETCD_SNAPSHOT);
                files.insert(KINE_DATABASE.to_owned(), Vec::new());
            }),
            "the cluster's data, is missing",
        ),
        (gzip(without_end), "the tar end marker is missing"),
        (gzip(&whole[..4 * BLOCK_BYTES]), "ends in the middle of etcd-snapshot.db"),
        (gzip(&[&whole[..], &whole].concat()), "more data follows the end"),
        ([ARCHIVE, b"garbage after the last member"].concat(), "the archive is damaged"),
    ];
    for (archive, expected) in cases {
        let machine = Machine::without_keys();
        let error = restore(&archive, &machine).unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
        let left = fs::read_dir(&machine.paths.data_dir).unwrap().map(|entry| entry.unwrap().file_name());
        assert_eq!(left.collect::<Vec<_>>(), ["run"], "{expected}");
    }

    let machine = Machine::without_keys();
    fs::write(machine.paths.manifests_dir(), "a file").unwrap();
    assert!(restore(ARCHIVE, &machine).unwrap_err().contains("move it away"));
    assert!(!machine.paths.pki_dir().exists() && check_complete(&machine.paths).is_ok());
}

#[test]
fn keys_of_another_program_are_not_replaced() {
    let machine = Machine::without_keys();
    fs::create_dir_all(machine.paths.pki("tls")).unwrap();
    assert!(restore(ARCHIVE, &machine).unwrap_err().contains("pki has files that k0s did not make"));
    assert!(machine.paths.pki("tls").exists());
}

#[test]
fn a_file_in_pki_that_the_archive_lacks_is_kept() {
    let machine = Machine::without_keys();
    restore::claim(&machine.paths).unwrap();
    fs::create_dir(machine.paths.pki_dir()).unwrap();
    fs::write(machine.paths.pki("encryption.yaml"), "the only copy").unwrap();
    restore(ARCHIVE, &machine).unwrap();
    let kept = machine.paths.database_dir().join("pki-before-restore/encryption.yaml");
    assert_eq!(fs::read_to_string(kept).unwrap(), "the only copy");
}

#[test]
fn a_different_bundle_of_the_same_name_stays_beside_that_of_the_archive() {
    let machine = Machine::without_keys();
    let images = machine.paths.images_dir();
    fs::create_dir(&images).unwrap();
    fs::write(images.join("a.tar"), "own").unwrap();
    fs::write(images.join("b.tar"), "same").unwrap();
    let bundles = [("images/a.tar", "saved"), ("images/b.tar", "same")];
    let archive = changed(|files| files.extend(bundles.map(|(name, text)| (name.to_owned(), text.into()))));
    restore(&archive, &machine).unwrap();
    let mut names = Vec::from_iter(fs::read_dir(&images).unwrap().map(|entry| entry.unwrap().path()));
    names.sort();
    assert_eq!(
        Vec::from_iter(names.iter().map(|file| fs::read_to_string(file).unwrap())),
        ["own", "same", "saved"]
    );
}

#[test]
fn the_directory_of_an_interrupted_restore_does_not_let_the_next_one_delete_a_cluster() {
    for sign in ["datastore", "etcd/member/wal"] {
        let machine = Machine::with_keys();
        fs::create_dir(machine.paths.data_dir.join("restoring")).unwrap();
        let sign = machine.paths.data_dir.join(sign);
        fs::create_dir_all(sign.parent().unwrap()).unwrap();
        fs::write(sign, "").unwrap();
        let key = fs::read(machine.paths.pki("ca.key")).unwrap();
        assert!(restore(ARCHIVE, &machine).unwrap_err().contains("already contains a cluster"));
        assert_eq!(fs::read(machine.paths.pki("ca.key")).unwrap(), key);
    }
}

#[test]
fn archives_that_other_programs_have_packed_again_are_restored_whole() {
    let whole = tar(EntryType::Regular, &files());
    let comment = Files::from([("pax_global_header".to_owned(), b"13 comment=a\n".to_vec())]);
    let header = &tar(EntryType::XGlobalHeader, &comment)[..2 * BLOCK_BYTES];
    let archives = [
        gzip(&[header, &whole].concat()),
        whole.chunks(BLOCK_BYTES).flat_map(gzip).collect(),
        [ARCHIVE, &[0; 10_000]].concat(),
    ];
    let (last, content) = files().pop_last().unwrap();
    for archive in archives {
        let machine = Machine::without_keys();
        restore(&archive, &machine).unwrap();
        assert_eq!(fs::read(machine.paths.data_dir.join(&last)).unwrap(), content);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_needs_all_keys_and_a_quorum() {
    let _alone = GROUP.lock().await;
    let machine = Machine::with_keys();
    let running = machine.start(&raft()).await.unwrap();
    Members::of(&running.socket).wait_until_voter(&crate::config::peer_url(&ADDRESS)).await;
    let take = async || {
        let paths = machine.paths.clone();
        let mut archive = Vec::new();
        blocking(move || write(&mut archive, &paths, "").map(|()| archive)).await
    };
    check_current(&machine.paths).await.unwrap();
    restore(&take().await.unwrap(), &Machine::without_keys()).unwrap();

    fs::remove_file(machine.paths.pki("sa.key")).unwrap();
    assert!(take().await.unwrap_err().to_string().contains("pki/sa.key is missing"));

    // Add a second voter that never starts, so that the datastore loses its majority.
    running.call("cluster/member/add", json!({"peerURLs": [format!("https://{}:1", *ADDRESS)]})).await;
    assert!(matches!(check_current(&machine.paths).await, Err(BackupError::NotCurrent(_))));
    running.stop().await;
}
