//! Restores a snapshot of a real etcd into a database that has no store yet.

use std::path::Path;
use std::process::Command;

use conformance::contents::contents;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest,
};
use testkit::database::{Database, Engine};
use testkit::server::{Flavor, Options, Server, connect, kine_path, upstream_path};

use crate::{flavor, increment, kv, on};

const LEASE: i64 = 7;

/// Returns the error message if the restore fails.
fn restore(file: &Path, endpoint: &str) -> Result<(), String> {
    let mut kine = Command::new(kine_path().unwrap());
    let output =
        kine.args(["snapshot", "restore"]).arg(file).env("KINE_ENDPOINT", endpoint).output().unwrap();
    if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
}

/// Returns an etcd with a history and a lease. It has so much data that a restore needs several writes to the database.
async fn used_etcd() -> Server {
    let etcd = Server::start(Flavor::Etcd, Options::default()).await.unwrap();
    let mut leases = LeaseClient::new(connect(&etcd.endpoint()).await.unwrap());
    leases.lease_grant(LeaseGrantRequest { id: LEASE, ttl: 3600 }).await.unwrap();
    let mut kv = kv(&etcd).await;
    for round in 0..60 {
        let (key, value) = (format!("/{}", round % 3).into(), vec![round; 100_000].into());
        kv.put(PutRequest { key, value, lease: LEASE, ..PutRequest::default() }).await.unwrap();
    }
    kv.compact(CompactionRequest { revision: 9, physical: true }).await.unwrap();
    kv.delete_range(DeleteRangeRequest { key: "/1".into(), ..Default::default() }).await.unwrap();
    etcd
}

#[tokio::test]
async fn a_snapshot_is_restored_completely_or_not_at_all() {
    let etcd = used_etcd().await;
    let (file, damaged) = (etcd.dir().join("snapshot"), etcd.dir().join("damaged"));
    let mut save = Command::new(upstream_path("etcdctl").unwrap());
    let saved = save.args(["--endpoints", &etcd.endpoint(), "snapshot", "save"]).arg(&file).output().unwrap();
    assert!(saved.status.success(), "{saved:?}");
    // A wrong digest is noticed only after the rows were sent. If any of these rows stayed in the database, the next restore would fail.
    let mut bytes = std::fs::read(&file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&damaged, bytes).unwrap();
    let expected = contents(&etcd.endpoint()).await.unwrap();

    for engine in Engine::each() {
        let database = Database::shared(engine);
        let endpoint = database.endpoint_of("restored");
        assert!(restore(&damaged, &endpoint).unwrap_err().contains("SHA-256"));
        database.sql("restored", "CREATE TABLE kine (id INTEGER PRIMARY KEY)").unwrap();
        assert!(restore(&file, &endpoint).unwrap_err().contains("already contains a store"), "of a Go kine");
        database.sql("restored", "DROP TABLE kine").unwrap();
        restore(&file, &endpoint).unwrap();
        assert!(restore(&file, &endpoint).unwrap_err().contains("already contains a store"));

        let server = Server::start(flavor(engine), on(&endpoint)).await.unwrap();
        assert!(contents(&server.endpoint()).await.unwrap() == expected, "{engine:?}");
        let mut leases = LeaseClient::new(connect(&server.endpoint()).await.unwrap());
        let lease = leases.lease_time_to_live(LeaseTimeToLiveRequest { id: LEASE, keys: true }).await;
        let lease = lease.unwrap().into_inner();
        assert_eq!((lease.granted_ttl, lease.keys.len()), (3600, 2));
        assert_eq!(increment(&mut kv(&server).await, "/0", 20).await.unwrap(), Some(63));
    }
}
