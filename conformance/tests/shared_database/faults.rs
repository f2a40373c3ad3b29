//! Tests faults of a database while datastore processes use it. A fault may cause delays, but no write is lost or stored twice.

use std::time::{Duration, Instant};

use futures::future::join_all;
use proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use rustix::process::Signal;
use testkit::database::{Database, Durable, Engine};
use testkit::effort;
use testkit::server::Server;
use testkit::wait::until_async;
use tokio::time::sleep;
use tonic::Code;

use crate::proxy::Proxy;
use crate::refusals::refusal;
use crate::{WITHIN, flavor, increment, kv, more_writes, on, processes, send, writers_on_all};

const LOOK_AGAIN: Duration = Duration::from_millis(20);

async fn until_it_says(server: &Server, text: &str) {
    let started = Instant::now();
    while !server.log().contains(text) {
        assert!(started.elapsed() < WITHIN, "{text:?} is missing: {}", server.log());
        sleep(LOOK_AGAIN).await;
    }
}

fn put(key: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_of_postgres_costs_time_but_no_write() {
    for engine in Engine::each_postgres() {
        crashes(engine).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_of_mariadb_costs_time_but_no_write() {
    crashes(Engine::Mariadb).await;
}

/// Crashes and stops the database under load. Requests may fail only if the outage outlasts their timeout, which can happen on
/// a busy machine and always happens with MySQL.
async fn crashes(engine: Engine) {
    let database = Database::start(engine, Durable::Yes).unwrap();
    let mut outage = Duration::ZERO;
    let failures = crate::failures_of_writers(engine, &database.endpoint(), async |servers| {
        for end in ["crash", "stop", "crash"].into_iter().take(effort::choose(2, 3)) {
            more_writes(servers, 200).await;
            // MariaDB hangs if it gets the signal to stop while it is still starting.
            database.wait_until_ready().unwrap();
            let begun = std::time::Instant::now();
            database.command(end).unwrap();
            database.command("start").unwrap();
            database.wait_until_ready().unwrap();
            outage = outage.max(begun.elapsed());
        }
        more_writes(servers, 200).await;
    })
    .await;
    assert!(failures.is_empty() || outage > Duration::from_secs(5), "{failures:?}");
}

/// The database commits the write, but the datastore process never receives the reply.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_is_cut_in_the_middle_of_a_commit_costs_no_write() {
    const CUTS_MAX: usize = 200;
    for engine in Engine::each() {
        let database = Database::shared(engine);
        let proxy = Proxy::before(database.port()).await;
        let endpoint = database.endpoint().replace(&database.port().to_string(), &proxy.port.to_string());
        writers_on_all(engine, &endpoint, async |servers| {
            // Cut the connections repeatedly, because a cut loses no answer if the connection is idle or still being opened.
            for cuts in 0..CUTS_MAX {
                more_writes(servers, 20).await;
                if cuts >= 20 && proxy.lost() > 20 {
                    break;
                }
                proxy.cut();
            }
        })
        .await;
        assert!(proxy.lost() > 20, "{} answers were lost", proxy.lost());
    }
}

/// If a write may have taken effect, it must never be reported as failed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_whose_batch_was_deleted_has_an_unknown_outcome() {
    for engine in Engine::each() {
        let database = Database::shared(engine);
        let proxy = Proxy::before(database.port()).await;
        let direct = database.endpoint_of("traces");
        let proxied = direct.replace(&database.port().to_string(), &proxy.port.to_string());
        let server = Server::start(flavor(engine), on(&proxied)).await.unwrap();
        let other = Server::start(flavor(engine), on(&direct)).await.unwrap();
        let (mut cut_off, mut connected) = (kv(&server).await, kv(&other).await);
        assert!(increment(&mut cut_off, "k", 0).await.unwrap().is_some());

        proxy.close(true);
        proxy.cut();
        let mut client = cut_off.clone();
        let waiting = tokio::spawn(async move { increment(&mut client, "k", 1).await });
        let version = RangeRequest { key: "k".into(), ..Default::default() };
        let started = Instant::now();
        while connected.range(version.clone()).await.unwrap().into_inner().kvs[0].version == 1 {
            assert!(started.elapsed() < WITHIN, "{}", server.log());
            sleep(LOOK_AGAIN).await;
        }
        connected.put(put("other")).await.unwrap();
        let forget = "DELETE FROM kine_batches WHERE seq < (SELECT * FROM (SELECT MAX(seq) FROM kine_batches) AS newest)";
        database.sql("traces", forget).unwrap();
        proxy.close(false);
        let outcome = waiting.await.unwrap();
        assert_eq!(outcome.unwrap_err().code(), Code::Unavailable, "{}", server.log());
        assert!(increment(&mut cut_off, "k", 2).await.unwrap().is_some(), "it took effect once");
    }
}

/// The first attempt is stored, but its answer is lost. The retry then finds the disk full.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_took_effect_is_not_refused_for_lack_of_space() {
    for engine in Engine::each() {
        let database = Database::shared(engine);
        let proxy = Proxy::before(database.port()).await;
        let proxied =
            database.endpoint_of("repeated").replace(&database.port().to_string(), &proxy.port.to_string());
        let server = Server::start(flavor(engine), on(&proxied)).await.unwrap();
        let mut client = kv(&server).await;
        client.put(put("a")).await.unwrap();
        proxy.close(true);
        proxy.cut();
        let waiting = tokio::spawn(async move { client.put(put("b")).await });
        let is_stored = || database.sql("repeated", "SELECT COUNT(*) FROM kine_rows").unwrap() == "2";
        until_async("the first attempt", async || is_stored().then_some(())).await;
        database.sql("repeated", full_disk(engine).0).unwrap();
        proxy.close(false);
        if let Err(status) = waiting.await.unwrap() {
            assert_eq!(status.code(), Code::Unavailable, "{engine:?}: {status}");
        }
    }
}

/// The database ends the session, and the first request that notices it is a transaction that reads a value.
#[tokio::test]
async fn a_session_that_the_database_has_ended_costs_no_transaction() {
    for engine in Engine::each() {
        let database = Database::shared(engine);
        let mut server = Server::start(flavor(engine), on(&database.endpoint_of("ended"))).await.unwrap();
        kv(&server).await.put(PutRequest { value: "v".into(), ..put("a") }).await.unwrap();
        // After the restart the value is not cached, so it must be read from the database.
        server.restart().await.unwrap();
        kv(&server).await.put(put("b")).await.unwrap();
        if engine.is_postgres() {
            let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'ended'";
            database.administer(end).unwrap();
        } else {
            let sessions =
                "SELECT CONCAT('KILL ', id, ';') FROM information_schema.processlist WHERE db = 'ended'";
            database.administer(&database.administer(sessions).unwrap()).unwrap();
        }
        let again = PutRequest { prev_kv: true, ..put("a") };
        let before = kv(&server).await.put(again).await.unwrap().into_inner().prev_kv.unwrap();
        assert_eq!(before.value, "v");
    }
}

/// Behind a pooler, each transaction may run in a different PostgreSQL session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn processes_share_postgres_behind_a_pooler() {
    let database = Database::start(Engine::Postgres, Durable::No).unwrap();
    let port = database.start_pooler().unwrap();
    let direct = database.endpoint_of("pooled");
    // Create the database first, because the pooler cannot connect to a database that does not exist.
    database.administer("CREATE DATABASE pooled").unwrap();
    // These settings change how values must be written in a statement.
    let settings = "ALTER DATABASE pooled SET standard_conforming_strings = off; ALTER DATABASE pooled SET bytea_output = escape";
    database.administer(settings).unwrap();
    let pooled = direct.replace(&database.port().to_string(), &port.to_string());
    let endpoint = pooled + "&default_query_exec_mode=simple_protocol";
    writers_on_all(Engine::Postgres, &endpoint, async |servers| more_writes(servers, 1000).await).await;
}

/// Returns SQL that makes the next few inserts of batches fail, each with a different transient error.
fn passing_errors(engine: Engine) -> &'static str {
    match engine {
        // The errors are: a serialization failure, a deadlock, a statement timeout, a lock timeout, and a crash of another session.
        Engine::Postgres | Engine::Postgres18 => {
            "CREATE SEQUENCE faults;
             CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$
             DECLARE code text := (ARRAY['40001', '40P01', '57014', '55P03', '57P02'])[nextval('faults')::int];
             BEGIN
                 IF code IS NOT NULL THEN RAISE EXCEPTION 'injected' USING ERRCODE = code; END IF;
                 RETURN NEW;
             END $$;
             CREATE TRIGGER fail BEFORE INSERT ON kine_batches FOR EACH ROW EXECUTE FUNCTION fail()"
        }
        // The errors are: a deadlock, a lock timeout, a conflict of snapshots, and a statement timeout.
        Engine::Mariadb | Engine::Mysql => {
            "CREATE TABLE faults (count INT) ENGINE=MyISAM;
             INSERT INTO faults VALUES (0);
             DELIMITER //
             CREATE TRIGGER fail BEFORE INSERT ON kine_batches FOR EACH ROW
             BEGIN
                 DECLARE code INT;
                 UPDATE faults SET count = count + 1;
                 SELECT ELT(count, 1213, 1205, 1020, 1969) INTO code FROM faults;
                 IF code IS NOT NULL THEN SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = code, MESSAGE_TEXT = 'injected'; END IF;
             END//
             DELIMITER ;"
        }
    }
}

#[tokio::test]
async fn transient_errors_are_retried_and_the_write_takes_effect_once() {
    for engine in Engine::each() {
        let database = Database::shared(engine);
        let server = Server::start(flavor(engine), on(&database.endpoint_of("passing"))).await.unwrap();
        let mut kv = kv(&server).await;
        let before = kv.put(put("a")).await.unwrap().into_inner().header.unwrap().revision;
        database.sql("passing", passing_errors(engine)).unwrap();
        let after = kv.put(put("a")).await.unwrap().into_inner().header.unwrap().revision;
        assert_eq!(after, before + 1);
        let next =
            if engine.is_postgres() { "SELECT nextval('faults')" } else { "SELECT count + 1 FROM faults" };
        let attempts: u32 = database.sql("passing", next).unwrap().parse().unwrap();
        assert!(attempts > 5, "{attempts}");
    }
}

/// Returns SQL that makes every batch fail as if the disk were full, and SQL that undoes this.
fn full_disk(engine: Engine) -> (&'static str, &'static str) {
    let of_postgres = (
        "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN RAISE EXCEPTION 'could not extend file' USING ERRCODE = '53100'; END $$;
         CREATE TRIGGER fail BEFORE INSERT ON kine_batches FOR EACH STATEMENT EXECUTE FUNCTION fail()",
        "DROP TRIGGER fail ON kine_batches",
    );
    let of_mysql = (
        "CREATE TRIGGER fail BEFORE INSERT ON kine_batches FOR EACH ROW
         SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1114, MESSAGE_TEXT = 'The table is full'",
        "DROP TRIGGER fail",
    );
    if engine.is_postgres() { of_postgres } else { of_mysql }
}

#[tokio::test]
async fn a_full_disk_refuses_writes_until_it_has_space() {
    for engine in Engine::each() {
        let (begin, end) = full_disk(engine);
        let database = Database::shared(engine);
        let server = Server::start(flavor(engine), on(&database.endpoint_of("full"))).await.unwrap();
        let mut kv = kv(&server).await;
        kv.put(put("a")).await.unwrap();
        database.sql("full", begin).unwrap();
        let refused = kv.put(put("b")).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
        let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
        assert_eq!(kv.range(all).await.unwrap().into_inner().kvs.len(), 1);
        database.sql("full", end).unwrap();
        let started = Instant::now();
        while kv.put(put("b")).await.is_err() {
            assert!(started.elapsed() < WITHIN);
            sleep(LOOK_AGAIN).await;
        }
    }
}

/// While the database refuses the datastore process, a write waits instead of failing, and the log names the remedy.
#[tokio::test]
async fn a_database_that_refuses_a_process_is_waited_for() {
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(password.path(), "hunter2\n").unwrap();
    let postgres = Database::shared(Engine::Postgres);
    // MariaDB needs a server of its own, because the whole server becomes read-only.
    let mariadb = &Database::start(Engine::Mariadb, Durable::No).unwrap();
    // Log in as the owner of a database, because an administrator is never refused.
    let owned = |name: &str| {
        let create =
            format!("CREATE ROLE {name} LOGIN PASSWORD 'hunter2'; CREATE DATABASE {name} OWNER {name}");
        postgres.administer(&create).unwrap();
        postgres.endpoint_as(name, name) + &format!("&password_file={}", password.path().display())
    };
    mariadb
        .administer("CREATE USER standby@localhost IDENTIFIED BY 'hunter2'; GRANT ALL ON standby.* TO standby@localhost")
        .unwrap();
    let of_mariadb = mariadb.endpoint_as("standby:hunter2", "standby");
    let faults = [
        (
            owned("crowded"),
            "ALTER ROLE crowded CONNECTION LIMIT 0",
            "too many connections for role \"crowded\"; raise the database server's connection limit, or close some connections",
            "ALTER ROLE crowded CONNECTION LIMIT -1",
        ),
        (
            owned("standby"),
            "ALTER DATABASE standby SET default_transaction_read_only = on",
            "writes need the primary server",
            "ALTER DATABASE standby RESET default_transaction_read_only",
        ),
        (
            owned("rotated"),
            "ALTER ROLE rotated PASSWORD 'hunter3'",
            "check the user and the password",
            "ALTER ROLE rotated PASSWORD 'hunter2'",
        ),
        (
            of_mariadb,
            "SET GLOBAL read_only = 1",
            "writes need the primary server",
            "SET GLOBAL read_only = 0",
        ),
    ];
    for (endpoint, begin, says, end) in faults {
        let database = if endpoint.starts_with("mysql") { mariadb } else { postgres };
        let server = Server::start(flavor(database.engine()), on(&endpoint)).await.unwrap();
        let mut kv = kv(&server).await;
        let before = kv.put(put("a")).await.unwrap().into_inner().header.unwrap().revision;
        database.administer(begin).unwrap();
        if database.engine().is_postgres() {
            // Existing sessions keep their earlier settings and rights, so they are terminated.
            let name = begin.split(' ').nth(2).unwrap();
            let end_sessions =
                format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'");
            database.administer(&end_sessions).unwrap();
        }
        let waiting = tokio::spawn(async move { kv.put(put("a")).await });
        until_it_says(&server, says).await;
        database.administer(end).unwrap();
        let after = waiting.await.unwrap().unwrap().into_inner().header.unwrap().revision;
        assert_eq!(after, before + 1);
        assert!(!server.log().contains("hunter"));
    }
}

/// An old backup must not be mistaken for the current database. The same holds for a promoted replica that lacks the last commits.
#[tokio::test]
async fn a_postgres_that_lost_commits_is_not_used_until_a_person_decides() {
    for engine in Engine::each_postgres() {
        loses_commits(engine).await;
    }
}

#[tokio::test]
async fn a_mariadb_that_lost_commits_is_not_used_until_a_person_decides() {
    loses_commits(Engine::Mariadb).await;
}

async fn loses_commits(engine: Engine) {
    let database = Database::start(engine, Durable::Yes).unwrap();
    let endpoint = database.endpoint_of("behind");
    let mut server = Server::start(flavor(engine), on(&endpoint)).await.unwrap();
    let mut client = kv(&server).await;
    client.put(put("a")).await.unwrap();
    // A replica may receive the last commit only some time after it has become the primary.
    database
        .sql(
            "behind",
            "CREATE TABLE later AS SELECT * FROM kine_batches ORDER BY seq DESC LIMIT 1;
             DELETE FROM kine_batches WHERE seq = (SELECT seq FROM later)",
        )
        .unwrap();
    let refused = client.put(put("a")).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    database.sql("behind", "INSERT INTO kine_batches SELECT * FROM later").unwrap();
    let started = Instant::now();
    // This write changes nothing, so it does not use up a revision.
    while client.delete_range(DeleteRangeRequest { key: "none".into(), ..Default::default() }).await.is_err()
    {
        assert!(started.elapsed() < WITHIN, "{}", server.log());
    }
    for command in ["stop", "save", "start"] {
        database.command(command).unwrap();
    }
    database.wait_until_ready().unwrap();
    client.put(put("b")).await.unwrap();
    database.command("stop").unwrap();
    let refused = client.put(put("c")).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    let known = RangeRequest { serializable: true, ..all.clone() };
    assert_eq!(client.range(known).await.unwrap().into_inner().kvs.len(), 2);
    for command in ["restore", "start"] {
        database.command(command).unwrap();
    }
    let started = Instant::now();
    while !server.has_ended().await.unwrap() {
        assert!(started.elapsed() < WITHIN, "{}", server.log());
    }
    let error = refusal(engine, &endpoint).await;
    let (_, decision) = error.split_once("run this in the database: ").expect(&error);
    database.sql("behind", decision.lines().next().unwrap()).unwrap();

    let server = Server::start(flavor(engine), on(&endpoint)).await.unwrap();
    let mut client = kv(&server).await;
    let found = client.range(all.clone()).await.unwrap().into_inner();
    let revision = found.header.unwrap().revision;
    assert_eq!(found.kvs.len(), 1);
    assert!(revision > 1_000_000, "a process that has died may have seen far more than revision 3");
    // Revision 3 now counts as compacted, so a client that has seen it must read everything again.
    assert!(
        client.range(RangeRequest { revision: 3, ..all }).await.unwrap_err().message().contains("compacted")
    );
    let put = client.put(put("c")).await.unwrap().into_inner();
    assert_eq!(put.header.unwrap().revision, revision + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_that_was_paused_for_long_writes_nothing_stale() {
    join_all(Engine::each().into_iter().map(long_pause)).await;
}

/// Pauses one process while the others write and compact. On PostgreSQL the batches that the process has missed are also
/// deleted, as they normally are after ten minutes, so the process has to read all data again.
async fn long_pause(engine: Engine) {
    const PAUSE: Duration = Duration::from_secs(30);
    let database = Database::shared(engine);
    let servers = processes(engine, &database.endpoint_of("paused")).await;
    let (paused, other) = (&servers[0], &servers[1]);
    let (mut stale, mut fresh) = (kv(paused).await, kv(other).await);
    for version in 0..10 {
        assert!(increment(&mut stale, "k", version).await.unwrap().is_some());
    }
    // This writer keeps writing, with the key versions that it knows. One write is in flight when the pause begins, and is answered
    // after the pause. The outcome of that write is unknown if two things happen: the process notices its own timeout before it
    // reads the database's answer, and the write's batch has been deleted.
    let writer = tokio::spawn(async move {
        let mut version = 10;
        loop {
            match increment(&mut stale, "k", version).await {
                Ok(Some(_)) => version += 1,
                Ok(None) => return (version, 0),
                Err(status) => {
                    assert!(engine.is_postgres(), "the database still has the batch: {status}");
                    assert_eq!(status.code(), Code::Unavailable, "{status}");
                    return (version, 1);
                }
            }
        }
    });
    sleep(Duration::from_millis(100)).await;
    send(paused, Signal::STOP);
    let (begun, mut written) = (Instant::now(), 0);
    while begun.elapsed() < PAUSE {
        let get = RangeRequest { key: "k".into(), ..Default::default() };
        let known = fresh.range(get).await.unwrap().into_inner().kvs.remove(0).version;
        if let Some(revision) = increment(&mut fresh, "k", known).await.unwrap() {
            written += 1;
            fresh.compact(CompactionRequest { revision, physical: false }).await.unwrap();
        }
        sleep(Duration::from_millis(100)).await;
    }
    if engine.is_postgres() {
        let forget = "DELETE FROM kine_batches WHERE seq < (SELECT MAX(seq) FROM kine_batches)";
        database.sql("paused", forget).unwrap();
    }
    send(paused, Signal::CONT);
    let (by_paused, unknown) = writer.await.unwrap();
    for server in &servers {
        let get = RangeRequest { key: "k".into(), ..Default::default() };
        let found = kv(server).await.range(get).await.unwrap().into_inner().kvs.remove(0);
        let counted = by_paused + written;
        assert!(
            (counted..=counted + unknown).contains(&found.version),
            "{}: {counted} writes",
            found.version
        );
    }
}
