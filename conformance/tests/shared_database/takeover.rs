//! The first start on a database of a Go kine takes over its data.

mod hazards;

use std::process::Command;

use proto::etcdserverpb::RangeRequest;
use proto::etcdserverpb::kv_client::KvClient;
use testkit::database::{Database, Engine};
use testkit::server::{Server, upstream_path};

use crate::refusals::refusal;
use crate::{flavor, on};

/// The SQL types of the Go kine's columns: for ids, for other revisions, and for names.
type Types = (&'static str, &'static str, &'static str);

/// Column types of kine's oldest and newest releases.
fn types(engine: Engine) -> [Types; 2] {
    match engine {
        Engine::Postgres | Engine::Postgres18 => {
            [("SERIAL", "INTEGER", "VARCHAR(630)"), ("BIGSERIAL", "BIGINT", "TEXT COLLATE \"C\"")]
        }
        Engine::Mariadb | Engine::Mysql => {
            let name = "VARCHAR(630) CHARACTER SET ascii";
            [
                ("INTEGER AUTO_INCREMENT", "INTEGER", name),
                ("BIGINT UNSIGNED AUTO_INCREMENT", "BIGINT UNSIGNED", name),
            ]
        }
    }
}

fn empty_table(engine: Engine, (id, revision, name): Types) -> String {
    let blob = if engine.is_postgres() { "BYTEA" } else { "MEDIUMBLOB" };
    format!(
        "CREATE TABLE kine (id {id} PRIMARY KEY, name {name}, created INTEGER, deleted INTEGER, create_revision {revision},
         prev_revision {revision}, lease INTEGER, value {blob}, old_value {blob});\n"
    )
}

/// Returns SQL that creates the Go kine's table for this engine, with rows that a real kine 0.16.4 wrote. Keys that are not
/// ASCII or contain NUL are left out, because the name column cannot hold every byte in either kind of database.
fn kines_table(engine: Engine, types: Types) -> String {
    let recorded = |suffix: &str| {
        let path = format!("{}/go-kine/0.16.4{suffix}.gz", env!("CARGO_MANIFEST_DIR"));
        let unzipped = Command::new("gzip").args(["-dc", &path]).output().unwrap();
        assert!(unzipped.status.success(), "{path}");
        unzipped.stdout
    };
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("state.db");
    std::fs::write(&file, recorded(".db")).unwrap();
    std::fs::write(dir.path().join("state.db-wal"), recorded(".db-wal")).unwrap();
    let mut statements = empty_table(engine, types);
    let connection = rusqlite::Connection::open(&file).unwrap();
    let mut select = connection
        .prepare(
            "SELECT id, hex(name), created, deleted, create_revision, prev_revision, lease, hex(value) FROM kine ORDER BY id",
        )
        .unwrap();
    let mut rows = select.query([]).unwrap();
    while let Some(row) = rows.next().unwrap() {
        let number = |at: usize| row.get::<_, Option<i64>>(at).unwrap().unwrap_or_default();
        let hex = |at: usize| row.get::<_, String>(at).unwrap();
        let is_ascii =
            hex(1).as_bytes().chunks(2).all(|digits| (b'0'..b'8').contains(&digits[0]) && digits != b"00");
        if is_ascii {
            let (name, value) = match engine {
                Engine::Postgres | Engine::Postgres18 => (
                    format!("convert_from(decode('{}', 'hex'), 'UTF8')", hex(1)),
                    format!("decode('{}', 'hex')", hex(7)),
                ),
                Engine::Mariadb | Engine::Mysql => (format!("x'{}'", hex(1)), format!("x'{}'", hex(7))),
            };
            let numbers: Vec<String> = (2..7).map(|at| number(at).to_string()).collect();
            let (id, numbers) = (number(0), numbers.join(", "));
            statements += &format!("INSERT INTO kine VALUES ({id}, {name}, {numbers}, {value}, NULL);\n");
        }
    }
    statements
}

fn drop_our_tables() -> String {
    ["_rows", "_batches", "_records", "_leases", "_peers", "_head", ""]
        .map(|name| format!("DROP TABLE kine{name};"))
        .concat()
}

async fn takes_over(engine: Engine) {
    let database = Database::shared(engine);
    let expected = Command::new("gzip")
        .args(["-dc", concat!(env!("CARGO_MANIFEST_DIR"), "/go-kine/0.16.4.txt.gz")])
        .output()
        .unwrap();
    let expected = String::from_utf8(expected.stdout).unwrap();
    let is_storable =
        |line: &&str| !["odd/\\x00", "odd/\\xff", "odd/\\xc3"].iter().any(|odd| line.contains(odd));
    let expected: Vec<&str> = expected.lines().filter(is_storable).collect();
    // `make test` uses only the older types here, because `a_table_of_many_pages_is_taken_over` covers the newer types.
    for (name, types) in
        ["oldkine", "newkine"].into_iter().zip(types(engine)).take(testkit::effort::choose(1, 2))
    {
        // The server creates the database, whose tables are then replaced by those of kine.
        let start = async || Server::start(flavor(engine), on(&database.endpoint_of(name))).await.unwrap();
        drop(start().await);
        database.sql(name, &(drop_our_tables() + &kines_table(engine, types))).unwrap();
        // A takeover that fails half way changes nothing.
        let endpoint = database.endpoint_of(name);
        database.sql(name, "INSERT INTO kine (id, name) VALUES (1000000, '')").unwrap();
        let error = refusal(engine, &endpoint).await;
        assert!(error.contains("row 1000000 of table kine has no name"), "{error}");
        if !engine.is_postgres() {
            // The takeover stores the converted rows, and then fails because this user may not rename the Go kine's table. If the Go
            // kine changes its table after such a failed attempt, the next attempt must include the changes.
            let weak = format!(
                "UPDATE kine SET name = 'passing', created = 1 WHERE id = 1000000; CREATE USER IF NOT EXISTS weak@localhost;
                 GRANT SELECT, INSERT, UPDATE, DELETE, CREATE, ALTER ON {name}.* TO weak@localhost"
            );
            database.sql(name, &weak).unwrap();
            let error = refusal(engine, &database.endpoint_as("weak", name)).await;
            assert!(error.contains("DROP command denied"), "{error}");
            let stored = database.sql(name, "SELECT COUNT(*) FROM kine_rows WHERE name = 'passing'");
            assert_eq!(stored.unwrap(), "1");
        }
        database.sql(name, "DELETE FROM kine WHERE id = 1000000").unwrap();
        let server = start().await;
        let text = conformance::contents::contents(&server.endpoint()).await.unwrap();
        assert_eq!(text.lines().collect::<Vec<_>>(), expected, "{types:?}");
        drop(server);
        assert_eq!(conformance::contents::contents(&start().await.endpoint()).await.unwrap(), text, "once");
        assert_ne!(database.sql(name, "SELECT COUNT(*) FROM kine_before_takeover").unwrap(), "0");
        // The Go kine must no longer start on this database, because it would create an empty store.
        let mut theirs = Command::new("timeout");
        theirs.arg("60").arg(upstream_path("kine").unwrap()).arg("--endpoint").arg(&endpoint);
        theirs.args(["--listen-address=127.0.0.1:0", "--metrics-bind-address=0"]);
        let said = String::from_utf8(theirs.output().unwrap().stderr).unwrap();
        let missing = if engine.is_postgres() { "column \"name\" does not exist" } else { "Unknown column" };
        assert!(said.contains(missing), "{said}");
        // A store that an earlier release has created lacks the placeholder table `kine`. So a Go kine may have created its own table
        // of that name. Our server must still open such a store.
        database.sql(name, "DROP TABLE kine; CREATE TABLE kine (id INTEGER PRIMARY KEY)").unwrap();
        assert_eq!(conformance::contents::contents(&start().await.endpoint()).await.unwrap(), text);
    }
}

#[tokio::test]
async fn the_table_of_a_go_kine_in_postgres_is_taken_over() {
    for engine in Engine::each_postgres() {
        takes_over(engine).await;
    }
}

#[tokio::test]
async fn the_table_of_a_go_kine_in_mariadb_is_taken_over() {
    takes_over(Engine::Mariadb).await;
}

#[tokio::test]
async fn the_table_of_a_go_kine_in_mysql_is_taken_over() {
    if Engine::Mysql.is_available() {
        takes_over(Engine::Mysql).await;
    }
}

/// The table is read in pages of 200 rows, and written in batches of 1,000.
#[tokio::test]
async fn a_table_of_many_pages_is_taken_over() {
    const ROWS: usize = 1100;
    for engine in Engine::each() {
        let database = Database::shared(engine);
        let start =
            async || Server::start(flavor(engine), on(&database.endpoint_of("largekine"))).await.unwrap();
        drop(start().await);
        let rows: Vec<String> =
            (1000..1000 + ROWS).map(|id| format!("({id},'/many/{id}',1,0,0,0,0,'v',NULL)")).collect();
        let table = kines_table(engine, types(engine)[1]);
        let statements = format!("{}{table}INSERT INTO kine VALUES {};", drop_our_tables(), rows.join(","));
        database.sql("largekine", &statements).unwrap();
        let server = start().await;
        let many = RangeRequest { key: "/many/".into(), range_end: "/many0".into(), ..Default::default() };
        let found =
            KvClient::connect(server.endpoint()).await.unwrap().range(many).await.unwrap().into_inner().kvs;
        assert!(found.iter().map(|kv| kv.mod_revision as usize).eq(1000..1000 + ROWS), "{engine:?}");
    }
}
