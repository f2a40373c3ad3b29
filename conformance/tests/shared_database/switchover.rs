//! Tests database connections that still work, but lead to a server that lacks the newest commit. The datastore must never
//! answer a request with data from such a connection.

use std::time::{Duration, Instant};

use futures::future::join_all;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest};
use testkit::database::{Database, Durable, Engine};
use testkit::server::{Server, connect};
use testkit::wait::{until, until_async};

use crate::proxy::Proxy;
use crate::upkeep::{hash, snapshot};
use crate::{WITHIN, flavor, history, kv, on};

pub fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

/// The value of a key, by a linearizable read.
pub async fn get(server: &Server, key: &str) -> Result<Option<String>, tonic::Status> {
    let found =
        kv(server).await.range(RangeRequest { key: key.to_owned().into(), ..Default::default() }).await?;
    Ok(found.into_inner().kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned()))
}

/// Makes a database server read-only without ending its sessions. On MySQL, the tests' user may still write.
pub fn demote(database: &Database) {
    if database.engine().is_postgres() {
        database
            .administer("ALTER SYSTEM SET default_transaction_read_only = on; SELECT pg_reload_conf()")
            .unwrap();
        let is_demoted = || database.administer("SHOW default_transaction_read_only").unwrap() == "on";
        until("the new setting", || is_demoted().then_some(()));
    } else {
        database.administer("SET GLOBAL read_only = 1").unwrap();
    }
}

/// The address now leads to the new primary, while the sessions with the old primary stay open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_watches_and_snapshots_follow_a_switchover() {
    const NAME: &str = "switched";
    for engine in Engine::each() {
        let (old, new) = (Database::start(engine, Durable::No).unwrap(), Database::shared(engine));
        let proxy = Proxy::before(old.port()).await;
        let endpoint = old.endpoint_of(NAME).replace(&old.port().to_string(), &proxy.port.to_string());
        let writer = Server::start(flavor(engine), on(&endpoint)).await.unwrap();
        kv(&writer).await.put(put("c/a", "first")).await.unwrap();
        let reader = Server::start(flavor(engine), on(&endpoint)).await.unwrap();
        // Take a snapshot, because that leaves idle read connections to the old server open.
        for server in [&writer, &reader] {
            snapshot(server).await.unwrap();
        }
        new.administer(&format!("CREATE DATABASE {NAME}")).unwrap();
        new.sql(NAME, &old.dump(NAME).unwrap()).unwrap();
        proxy.lead_to(new.port());
        demote(&old);

        kv(&writer).await.put(put("c/a", "second")).await.unwrap();
        assert_eq!(get(&reader, "c/a").await.unwrap().unwrap(), "second", "{engine:?}");
        assert_eq!(old.sql(NAME, "SELECT COUNT(*) FROM kine_rows").unwrap(), "1", "{engine:?}");
        for server in [&writer, &reader] {
            assert!(snapshot(server).await.unwrap().windows(6).any(|bytes| bytes == b"second"));
            let events = history(connect(&server.endpoint()).await.unwrap(), 3);
            assert_eq!(tokio::time::timeout(WITHIN, events).await.unwrap().unwrap()[&3].1, "second");
        }
        assert_eq!(hash(&writer).await.unwrap(), hash(&reader).await.unwrap());
    }
}

/// The database was restored to an older state, and another process has written to it since then.
#[tokio::test]
async fn a_value_of_another_history_is_never_served() {
    for engine in Engine::each() {
        let database = Database::shared(engine);
        let mut server = Server::start(flavor(engine), on(&database.endpoint_of("diverged"))).await.unwrap();
        kv(&server).await.put(put("a", "ours")).await.unwrap();
        // After the restart the value is not cached, so it must be read from the database.
        server.restart().await.unwrap();
        let mut client = kv(&server).await;
        let diverge = "BEGIN; UPDATE kine_batches SET id = 1 WHERE seq > 0; UPDATE kine_rows SET value = 'else'; COMMIT";
        database.sql("diverged", diverge).unwrap();
        let read =
            client.range(RangeRequest { key: "a".into(), serializable: true, ..Default::default() }).await;
        assert!(read.is_err(), "{engine:?}: {read:?}");
        until_async("the process to stop", async || server.has_ended().await.unwrap().then_some(())).await;
        assert!(server.log().contains("the database has lost commits"), "{}", server.log());
    }
}

/// The address now leads to the database of another cluster.
#[tokio::test]
async fn another_store_is_neither_used_nor_changed() {
    for engine in Engine::each() {
        let database = Database::shared(engine);
        let server = Server::start(flavor(engine), on(&database.endpoint_of("foreign_store"))).await.unwrap();
        kv(&server).await.put(put("a", "ours")).await.unwrap();
        let replace = "BEGIN; UPDATE kine_head SET cluster_id = 1; UPDATE kine_batches SET id = 1 WHERE seq > 0; COMMIT";
        database.sql("foreign_store", replace).unwrap();
        until("the message", || server.log().contains("now contains another store").then_some(()));
        assert_eq!(database.sql("foreign_store", "SELECT format FROM kine_head").unwrap(), "1");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_could_not_be_renewed_gets_its_time_again() {
    join_all(Engine::each().into_iter().map(lease_outlives_outage)).await;
}

async fn lease_outlives_outage(engine: Engine) {
    const TTL: Duration = Duration::from_secs(6);
    let database = Database::shared(engine);
    let proxy = Proxy::before(database.port()).await;
    let endpoint = database.endpoint().replace(&database.port().to_string(), &proxy.port.to_string());
    let server = Server::start(flavor(engine), on(&endpoint)).await.unwrap();
    let mut leases = LeaseClient::new(connect(&server.endpoint()).await.unwrap());
    leases.lease_grant(LeaseGrantRequest { id: 1, ttl: TTL.as_secs() as i64 }).await.unwrap();
    kv(&server).await.put(PutRequest { lease: 1, ..put("held", "v") }).await.unwrap();
    proxy.close(true);
    proxy.cut();
    tokio::time::sleep(TTL + Duration::from_secs(1)).await;
    let back = Instant::now();
    proxy.close(false);
    until_async("the lease to end", async || get(&server, "held").await.ok()?.is_none().then_some(())).await;
    assert!(back.elapsed() > TTL / 2, "{engine:?}: it ended {:?} after the outage", back.elapsed());
}
