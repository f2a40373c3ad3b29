//! Tests cases in which taking over a Go kine's database could lose a write, or serve an empty store.

use std::process::{Command, Stdio};

use futures::future::join_all;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{RangeRequest, RangeResponse};
use testkit::database::{Database, Durable, Engine};
use testkit::ports::free_port;
use testkit::process::Process;
use testkit::server::{Server, upstream_path};
use testkit::wait::until_async;

use super::{empty_table, types};
use crate::refusals::refusal;
use crate::{flavor, on};

/// Returns SQL that creates the Go kine's table with one key.
fn table(engine: Engine) -> String {
    empty_table(engine, types(engine)[1]) + &insert(1, "kine")
}

fn insert(id: u32, table: &str) -> String {
    format!("INSERT INTO {table} VALUES ({id}, '/key/{id}', 1, 0, 0, 0, 0, 'v', NULL);")
}

async fn keys(endpoint: &str) -> Option<RangeResponse> {
    let all = RangeRequest {
        key: "/key/".into(),
        range_end: "/key0".into(),
        keys_only: true,
        ..Default::default()
    };
    Some(KvClient::connect(endpoint.to_owned()).await.ok()?.range(all).await.ok()?.into_inner())
}

/// Starts a process, and returns the number of its keys.
async fn count(engine: Engine, endpoint: &str) -> i64 {
    let server = Server::start(flavor(engine), on(endpoint)).await.unwrap();
    keys(&server.endpoint()).await.unwrap().count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_go_kine_with_another_login_is_noticed() {
    join_all(Engine::each().into_iter().map(beside_a_go_kine)).await;
}

async fn beside_a_go_kine(engine: Engine) {
    let database = Database::shared(engine);
    // Use two database users that cannot see each other's sessions.
    let logins = if engine.is_postgres() {
        "CREATE ROLE tables_owner; CREATE DATABASE busy OWNER tables_owner;
         CREATE ROLE theirs LOGIN PASSWORD 'pw' IN ROLE tables_owner; CREATE ROLE ours LOGIN PASSWORD 'pw' IN ROLE tables_owner;
         ALTER ROLE theirs SET role = tables_owner"
    } else {
        "CREATE DATABASE busy; CREATE USER theirs@localhost, ours@localhost; GRANT ALL ON busy.* TO theirs@localhost, ours@localhost"
    };
    database.administer(logins).unwrap();
    let password = if engine.is_postgres() { ":pw" } else { "" };
    let [theirs, ours] =
        ["theirs", "ours"].map(|user| database.endpoint_as(&format!("{user}{password}"), "busy"));
    let address = format!("127.0.0.1:{}", free_port().unwrap());
    let mut go_kine = Command::new(upstream_path("kine").unwrap());
    go_kine
        .args(["--endpoint", &theirs, "--listen-address", &address, "--metrics-bind-address=0"])
        .stderr(Stdio::null());
    let go_kine = Process::spawn(&mut go_kine).unwrap();
    let answers = async || keys(&format!("http://{address}")).await;
    until_async("the Go kine", &answers).await;

    let error = refusal(engine, &ours).await;
    assert!(error.contains("a Go kine uses this database"), "{engine:?}: {error}");
    until_async("the Go kine to go on", &answers).await;
    drop(go_kine);
    assert_eq!(count(engine, &ours).await, 0);
}

#[tokio::test]
async fn a_table_that_the_login_cannot_read_or_find_is_not_treated_as_absent() {
    for engine in Engine::each_postgres() {
        let database = Database::shared(engine);
        database.administer("CREATE DATABASE hidden; CREATE ROLE newcomer LOGIN PASSWORD 'pw'").unwrap();
        let endpoint = database.endpoint_as("newcomer:pw", "hidden");
        for (change, says) in [
            (table(engine) + "GRANT ALL ON SCHEMA public TO newcomer", "permission denied for table kine"),
            (
                "CREATE SCHEMA elsewhere; ALTER TABLE kine SET SCHEMA elsewhere".to_owned(),
                "add search_path=elsewhere",
            ),
            (
                "ALTER TABLE elsewhere.kine SET SCHEMA public; ALTER TABLE kine OWNER TO newcomer;
                 ALTER TABLE kine ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
                    .to_owned(),
                "row-level security",
            ),
        ] {
            database.sql("hidden", &change).unwrap();
            let error = refusal(engine, &endpoint).await;
            assert!(error.contains(says), "{error}");
        }
        database.sql("hidden", "ALTER TABLE kine DISABLE ROW LEVEL SECURITY").unwrap();
        assert_eq!(count(engine, &endpoint).await, 1);
    }
}

#[tokio::test]
async fn a_store_has_its_own_ids_beside_another_in_the_search_path() {
    for engine in Engine::each_postgres() {
        let database = Database::shared(engine);
        let cluster_id = async |endpoint: &str| {
            let server = Server::start(flavor(engine), on(endpoint)).await.unwrap();
            keys(&server.endpoint()).await.unwrap().header.unwrap().cluster_id
        };
        let public = database.endpoint_of("schemas");
        let (other, own) = (cluster_id(&public).await, format!("{public}&search_path=own,public"));
        database.sql("schemas", "CREATE SCHEMA own").unwrap();
        let first = cluster_id(&own).await;
        assert!(first != other && first == cluster_id(&own).await);
    }
}

/// MySQL can't block the writes of a Go kine while the rows are converted.
#[tokio::test]
async fn a_write_during_the_takeover_is_not_lost() {
    let engines = Engine::each().into_iter().filter(|engine| !engine.is_postgres());
    join_all(engines.map(write_during_takeover)).await;
}

async fn write_during_takeover(engine: Engine) {
    let database = Database::shared(engine);
    let endpoint = database.endpoint_of("racing");
    assert_eq!(count(engine, &endpoint).await, 0);
    // The takeover writes `kine_records` after it has read all rows, so this trigger adds a row too late to be read.
    let race = format!(
        "DELETE FROM kine_head; DELETE FROM kine_batches; DROP TABLE kine; {}
         CREATE TRIGGER late AFTER INSERT ON kine_records FOR EACH ROW {}",
        table(engine),
        insert(2, "kine")
    );
    database.sql("racing", &race).unwrap();
    let error = refusal(engine, &endpoint).await;
    assert!(error.contains("its table has changed during the takeover"), "{error}");
    assert_eq!(database.sql("racing", "DROP TRIGGER late; SELECT COUNT(id) FROM kine").unwrap(), "2");

    // Simulate a crash after the Go kine's table was renamed, but before the comparison that detects late writes.
    let crashed =
        "RENAME TABLE kine TO kine_before_takeover; CREATE TABLE kine (reserved INTEGER PRIMARY KEY)";
    database.sql("racing", crashed).unwrap();
    assert_eq!(count(engine, &endpoint).await, 2);
}

/// Group Replication limits the size of a transaction, but would take long to start. So the test sets a limit on the binlog
/// cache instead.
#[tokio::test]
async fn a_table_larger_than_a_transaction_of_mysql_is_taken_over() {
    if !Engine::Mysql.is_available() {
        return;
    }
    let database = Database::start_with(Engine::Mysql, Durable::No, "--max-binlog-cache-size=8M").unwrap();
    database.administer("CREATE DATABASE large").unwrap();
    let rows = (2..=12).map(|id| insert(id, "kine").replace("'v'", "REPEAT('v', 1000000)"));
    database.sql("large", &(table(Engine::Mysql) + &rows.collect::<String>())).unwrap();
    assert_eq!(count(Engine::Mysql, &database.endpoint_of("large")).await, 12);
}
