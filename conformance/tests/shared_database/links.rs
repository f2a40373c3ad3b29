//! One process must not block the others, whether it has a slow or dying link to the database or makes a large deletion.

use std::time::Duration;

use futures::future::join_all;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use testkit::database::{Database, Engine};
use testkit::link::{Condition, Link};
use testkit::server::Server;
use testkit::wait::until_async;

use crate::switchover::{get, put};
use crate::upkeep::hash;
use crate::{flavor, kv, on};

/// Writes forever. No write may fail, and the server may log no outage.
async fn write_on(server: &Server, value: &str) {
    let mut client = kv(server).await;
    loop {
        client.put(put("near", value)).await.unwrap();
        assert!(!server.log().contains("in use again"), "{}", server.log());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_behind_a_bad_link_writes_and_lets_the_others_write() {
    join_all([Engine::Postgres, Engine::Mariadb].map(async |engine| {
        let database = Database::shared(engine);
        let (link, endpoint) = (Link::to(database.port()).unwrap(), database.endpoint_of("narrow"));
        let near = Server::start(flavor(engine), on(&endpoint)).await.unwrap();
        let far = Server::start(flavor(engine), on(&link.within(&endpoint))).await.unwrap();
        // Over the slow link, sending this value takes longer than a process may hold the write lock.
        let large: String = (0..140_000).map(|number| format!("{number:07}")).collect();
        let mut client = kv(&far).await;
        let slowly = async {
            link.set(Condition::Far(Duration::from_millis(50)));
            client.put(put("far", "small")).await.unwrap();
            link.set(Condition::Narrow(250_000));
            client.put(put("far", &large)).await.unwrap();
        };
        tokio::select! { () = write_on(&near, "v") => {}, () = slowly => {} }
        assert!(get(&near, "far").await.unwrap() == Some(large.clone()));
        let records = || database.sql("narrow", "SELECT COUNT(*) FROM kine_records").unwrap();
        until_async("the parcel to go", async || (records() == "0").then_some(())).await;

        for bytes in [300, 120_000, 250_000] {
            link.set(Condition::Sound);
            until_async("the link to work", async || client.put(put("far", "v")).await.ok()).await;
            link.set(Condition::Dying(bytes));
            tokio::select! {
                () = write_on(&near, &large[..100_000]) => {}
                () = async { loop { client.put(put("far", "v")).await.ok(); } } => {}
                () = until_async("the link to die", async || link.is_dead().then_some(())) => {}
            }
            kv(&near).await.put(put("after", "v")).await.unwrap();
        }
    }))
    .await;
}

/// If a process loses its link in the middle of a statement, it leaves a database session that holds the write lock and is
/// stuck. Any process of the release `+k0s.100` can leave such a session too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_that_holds_the_lock_and_does_not_read_is_ended() {
    use std::io::Write;
    let database = Database::shared(Engine::Postgres);
    let server = Server::start(flavor(Engine::Postgres), on(&database.endpoint_of("unread"))).await.unwrap();
    let (link, endpoint) = (Link::to(database.port()).unwrap(), database.endpoint_of("unread"));
    link.set(Condition::Dying(100_000));
    let mut psql = std::process::Command::new(Engine::Postgres.program("psql").unwrap());
    psql.arg(link.within(&endpoint)).stdin(std::process::Stdio::piped());
    let mut psql = psql.spawn().unwrap();
    let hold = "BEGIN; SELECT id FROM kine_head FOR UPDATE; SELECT repeat('x', 50000000) FROM kine_head;";
    psql.stdin.take().unwrap().write_all(hold.as_bytes()).unwrap();
    until_async("the link to die", async || link.is_dead().then_some(())).await;
    let written = kv(&server).await.put(put("a", "v")).await;
    drop(link);
    psql.wait().unwrap();
    written.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_deletion_counts_before_its_rows_are_stored_and_outlives_its_writer() {
    const KEYS: usize = 10_000;
    join_all(Engine::each().into_iter().map(async |engine| {
        let database = Database::shared(engine);
        let start =
            async || Server::start(flavor(engine), on(&database.endpoint_of("deletion"))).await.unwrap();
        let (mut writer, other) = (start().await, start().await);
        let mut client = kv(&writer).await;
        let operation = |request: PutRequest| RequestOp { request: Some(Request::RequestPut(request)) };
        for first in (0..KEYS).step_by(100) {
            let success = (first..first + 100).map(|key| operation(put(&format!("k{key}"), "v"))).collect();
            client.txn(TxnRequest { success, ..Default::default() }).await.unwrap();
        }
        let sql = |statements: &str| database.sql("deletion", statements).unwrap();
        sql("ALTER TABLE kine_rows ADD CONSTRAINT held CHECK (version > 0 OR sub < 5000)");
        let deletion = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
        let success = vec![
            operation(put("a", "1")),
            RequestOp { request: Some(Request::RequestDeleteRange(deletion)) },
            operation(put("z", "2")),
        ];
        client.txn(TxnRequest { success, ..Default::default() }).await.unwrap();
        let revision =
            kv(&other).await.put(put("k7", "3")).await.unwrap().into_inner().header.unwrap().revision;
        kv(&other).await.compact(CompactionRequest { revision, physical: true }).await.unwrap();
        writer.kill().unwrap();
        sql("ALTER TABLE kine_rows DROP CONSTRAINT held");
        let next = start().await;
        for server in [&other, &next] {
            let all = RangeRequest { key: "a".into(), range_end: "zz".into(), ..Default::default() };
            let found = kv(server).await.range(all).await.unwrap().into_inner().kvs;
            assert_eq!(
                found.into_iter().map(|pair| pair.value).collect::<Vec<_>>(),
                ["1", "3", "2"],
                "{engine:?}"
            );
        }
        assert_eq!(hash(&other).await.unwrap(), hash(&next).await.unwrap());
        assert!(!other.log().contains("reads all rows again"), "{}", other.log());
    }))
    .await;
}
