//! Tests that snapshots, hashes and defragmentations on a database server either complete or report an error.

use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{DefragmentRequest, HashKvRequest, PutRequest, SnapshotRequest};
use testkit::database::{Database, Engine};
use testkit::server::{Server, connect};
use testkit::wait::until_async;
use tonic::Status;
use tonic::transport::Channel;

use crate::{flavor, kv, on};

async fn maintenance(server: &Server) -> MaintenanceClient<Channel> {
    MaintenanceClient::new(connect(&server.endpoint()).await.unwrap())
}

pub async fn snapshot(server: &Server) -> Result<Vec<u8>, Status> {
    let mut pieces = maintenance(server).await.snapshot(SnapshotRequest {}).await?.into_inner();
    let mut file = Vec::new();
    while let Some(piece) = pieces.message().await? {
        file.extend(piece.blob);
    }
    Ok(file)
}

pub async fn hash(server: &Server) -> Result<u32, Status> {
    Ok(maintenance(server).await.hash_kv(HashKvRequest { revision: 0 }).await?.into_inner().hash)
}

#[tokio::test]
async fn a_snapshot_and_a_hash_fail_if_the_rows_differ_from_the_index() {
    for engine in Engine::each() {
        let database = Database::shared(engine);
        let server = Server::start(flavor(engine), on(&database.endpoint_of("differing"))).await.unwrap();
        for key in ["a", "b"] {
            kv(&server).await.put(PutRequest { key: key.into(), ..Default::default() }).await.unwrap();
        }
        for (change, says) in [
            ("UPDATE kine_rows SET name = 'c' WHERE name = 'b'", "differ from the index"),
            ("DELETE FROM kine_rows WHERE name = 'c'", "found 1 rows where the index lists 2"),
        ] {
            database.sql("differing", change).unwrap();
            for error in [snapshot(&server).await.map(drop).unwrap_err(), hash(&server).await.unwrap_err()] {
                assert!(error.message().contains(says), "{engine:?}: {error}");
            }
        }
    }
}

/// Another session holds a lock that blocks VACUUM but not writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_go_on_beside_a_defragmentation_and_its_failure_is_reported() {
    const WAITING: &str = "FROM pg_stat_activity WHERE datname = 'vacuumed' AND query = 'VACUUM kine_rows' AND state = 'active'";
    for engine in Engine::each_postgres() {
        let database = Database::shared(engine);
        let server = Server::start(flavor(engine), on(&database.endpoint_of("vacuumed"))).await.unwrap();
        let hold = "BEGIN; LOCK kine_rows IN SHARE UPDATE EXCLUSIVE MODE; SELECT pg_sleep(300)";
        let holder = std::thread::spawn(move || database.sql("vacuumed", hold));
        let sleeping = "FROM pg_stat_activity WHERE datname = 'vacuumed' AND wait_event = 'PgSleep'";
        let exists =
            |sessions: &str| database.administer(&format!("SELECT COUNT(*) {sessions}")).unwrap() == "1";
        until_async("the lock", async || exists(sleeping).then_some(())).await;

        let mut client = maintenance(&server).await;
        let defragment = tokio::spawn(async move { client.defragment(DefragmentRequest {}).await });
        until_async("VACUUM to wait", async || exists(WAITING).then_some(())).await;
        kv(&server).await.put(PutRequest { key: "a".into(), ..Default::default() }).await.unwrap();
        assert!(!defragment.is_finished(), "the write has waited for it");
        database.administer(&format!("SELECT pg_cancel_backend(pid) {WAITING}")).unwrap();
        let error = defragment.await.unwrap().unwrap_err();
        assert!(error.message().contains("unused space was not freed"), "{error}");

        database.administer(&format!("SELECT pg_cancel_backend(pid) {sleeping}")).unwrap();
        holder.join().unwrap().unwrap_err();
        maintenance(&server).await.defragment(DefragmentRequest {}).await.unwrap();
    }
}
