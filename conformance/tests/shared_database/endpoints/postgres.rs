//! Hosts, TLS, logins, poolers and settings of PostgreSQL.

use std::fs;
use std::net::TcpListener;

use proto::etcdserverpb::PutRequest;
use testkit::database::{Database, Durable, Engine};
use testkit::ports::free_port;
use testkit::wait::{until, until_async};

use super::{certify, is_refused, openssl, restart, works};
use crate::proxy::Proxy;
use crate::{kv, on};

#[tokio::test]
async fn the_primary_is_found_behind_a_silent_host_a_closed_port_and_a_standby() {
    let (primary, standby) =
        (Database::shared(Engine::Postgres), Database::start(Engine::Postgres, Durable::No).unwrap());
    standby.administer("CREATE DATABASE on_both_hosts").unwrap();
    restart(&standby, |dir| fs::write(dir.join("data/standby.signal"), "").unwrap());
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let ports = [silent.local_addr().unwrap().port(), free_port().unwrap(), standby.port(), primary.port()];
    let hosts = ports.map(|port| format!("127.0.0.1:{port}")).join(",");
    // If the process waited for the host that does not answer, it would not start within the test's time limit.
    let endpoint = format!("postgres://postgres@{hosts}/on_both_hosts?connect_timeout=3600");
    works(primary, on(&endpoint)).await;
    assert_eq!(primary.sql("on_both_hosts", "SELECT COUNT(*) FROM kine_rows").unwrap(), "1");
}

/// A former primary can come back with older data and still accept writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_lacks_commits_is_left_for_the_next() {
    let (primary, former) =
        (Database::shared(Engine::Postgres), Database::start(Engine::Postgres, Durable::No).unwrap());
    let (to_former, to_primary) = (Proxy::before(former.port()).await, Proxy::before(primary.port()).await);
    to_former.close(true);
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", to_former.port, to_primary.port);
    let server =
        works(primary, on(&format!("postgres://postgres@{hosts}/left_behind?sslmode=disable"))).await;
    let mut dump = std::process::Command::new(Engine::Postgres.program("pg_dump").unwrap());
    dump.args(["-U", "postgres", "-p", &primary.port().to_string(), "-C", "left_behind", "-h"])
        .arg(primary.dir());
    former.administer(&String::from_utf8(dump.output().unwrap().stdout).unwrap()).unwrap();
    let mut client = kv(&server).await;
    let put = || PutRequest { key: "b".into(), ..Default::default() };
    client.put(put()).await.unwrap();

    to_former.close(false);
    to_primary.close(true);
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'left_behind'";
    primary.administer(end).unwrap();
    until("the former primary", || server.log().contains("lacks commits").then_some(()));
    to_primary.close(false);
    until_async("a write", async || client.put(put()).await.ok()).await;
    assert_eq!(former.sql("left_behind", "SELECT COUNT(*) FROM kine_rows").unwrap(), "1");
}

#[tokio::test]
async fn certificates_and_logins_are_accepted_as_by_the_go_kine() {
    let database = &Database::start_with(Engine::Postgres, Durable::No, "-c ssl_ca_file=../ca.pem").unwrap();
    let users = r#"CREATE ROLE owner; CREATE DATABASE d OWNER owner;
        CREATE USER certified IN ROLE owner;
        CREATE USER "a,b" IN ROLE owner PASSWORD E'hunter\t2';
        CREATE USER plain IN ROLE owner PASSWORD 'hunter2';
        CREATE USER clear IN ROLE owner PASSWORD 'hunter2';
        SET password_encryption = md5; CREATE USER old IN ROLE owner PASSWORD 'hunter2';
        ALTER DATABASE d SET role = owner"#;
    database.administer(users).unwrap();
    let rules = "local all all trust\nhostssl all certified all cert\nhostnossl all plain all scram-sha-256\n\
        hostssl all clear all password\nhostssl all old all md5\nhostssl all \"a,b\" all scram-sha-256\n";
    certify(database, "client", "certified");
    certify(database, "first", "server");
    openssl(
        database,
        "req -x509 -newkey rsa:2048 -nodes -subj /CN=own -addext subjectAltName=IP:127.0.0.1 -keyout own.key -out own.crt
         ec -in client.key -aes256 -passout pass:hunter2 -out locked.key",
    );
    let serve = |name: &str, settings: &str| {
        restart(database, |dir| {
            fs::write(dir.join("data/pg_hba.conf"), rules).unwrap();
            fs::write(dir.join("data/postgresql.auto.conf"), settings).unwrap();
            // Overwrite the files in place, so that they keep their owner.
            for (from, to) in [("crt", "cert.pem"), ("key", "key.pem")] {
                fs::write(dir.join(to), fs::read(dir.join(format!("{name}.{from}"))).unwrap()).unwrap();
            }
        });
    };
    let endpoint = |login: &str, query: &str| {
        let query = query.replace("DIR", database.dir().to_str().unwrap());
        format!("postgres://{login}@127.0.0.1:{}/d?{query}", database.port())
    };

    serve("own", "");
    fs::write(database.dir().join("passwords"), "*:*:d:old:hunter2\n").unwrap();
    for (login, query) in [
        ("a%2Cb:hunter%092", "sslmode=verify-full&sslrootcert=DIR/own.crt&channel_binding=require"),
        ("certified", "sslcert=DIR/client.crt&sslkey=DIR/locked.key&sslpassword=hunter2"),
        ("plain:hunter2", "sslmode="),
        ("clear:hunter2", "sslmode=allow"),
        ("old", "passfile=DIR/passwords&require_auth=md5"),
    ] {
        works(database, on(&endpoint(login, query))).await;
    }
    for (login, query, words) in [
        ("old:hunter2", "sslmode=require&sslrootcert=DIR/ca.pem", "UnknownIssuer"),
        ("old:hunter2", "sslmode=verify-ca&sslrootcert=DIR/missing.crt", "missing.crt"),
        ("clear:hunter2", "require_auth=scram-sha-256", "require_auth"),
        ("clear:hunter2", "channel_binding=require", "channel_binding"),
        ("plain:hunter2", "sslmode=require", "pg_hba.conf"),
        ("certified", "sslcert=DIR/client.crt&sslkey=DIR/own.key", "does not match the certificate"),
        ("old:hunter2", "no_such_setting=1", "no_such_setting"),
        ("old", "password=ab&hunter2=x", "password"),
        ("old:hunter2", "search_path=missing", "create the schema"),
    ] {
        is_refused(database, &endpoint(login, query), words).await;
    }

    serve("first", "ssl_max_protocol_version = 'TLSv1.2'");
    works(database, on(&endpoint("old:hunter2", "sslmode=verify-ca&sslrootcert=DIR/ca.pem"))).await;
    for query in ["sslmode=verify-ca&sslrootcert=DIR/own.crt", "sslmode=verify-full&sslrootcert=DIR/ca.pem"] {
        is_refused(database, &endpoint("old:hunter2", query), "check the certificates").await;
    }
}

#[tokio::test]
async fn a_pooler_in_transaction_mode_needs_no_parameter() {
    let database = Database::start(Engine::Postgres, Durable::No).unwrap();
    database.administer("CREATE DATABASE d").unwrap();
    let port = database.start_pooler().unwrap();
    let endpoint = format!("postgres://postgres@127.0.0.1:{port}/d?client_encoding=UTF8&TimeZone=UTC");
    // Through the pooler, the second process reuses the database sessions of the first.
    let _first = works(&database, on(&endpoint)).await;
    let _second = works(&database, on(&endpoint)).await;
    let prepared =
        format!("\\connect d postgres 127.0.0.1 {port}\nSELECT COUNT(*) FROM pg_prepared_statements");
    assert_eq!(database.administer(&prepared).unwrap(), "0");
    is_refused(&database, &format!("{endpoint}&search_path=mine"), "search_path").await;
}

#[tokio::test]
async fn time_limits_of_the_database_do_not_end_a_start() {
    for engine in Engine::each_postgres() {
        let database = Database::shared(engine);
        database.administer("CREATE DATABASE impatient").unwrap();
        let endpoint = database.endpoint_of("impatient");
        drop(works(database, on(&(endpoint.clone() + "&options=-c%20bytea_output%3Descape"))).await);
        // Every read of the rows now takes longer than the database's time limits.
        let slow = "ALTER TABLE kine_rows RENAME TO slow_rows;
            CREATE VIEW kine_rows AS SELECT * FROM slow_rows WHERE (SELECT pg_sleep(1.1)) IS NOT NULL";
        database.sql("impatient", slow).unwrap();
        let limit = if engine == Engine::Postgres18 { "transaction_timeout" } else { "statement_timeout" };
        database.administer(&format!("ALTER DATABASE impatient SET {limit} = '1s'")).unwrap();
        let server = works(database, on(&(endpoint + "&lock_timeout=1"))).await;
        until("the warning", || server.log().contains("lock_timeout has no effect").then_some(()));
    }
}
