//! Tests starts that fail until an operator fixes something. Also tests that certain database settings do not affect the datastore.

use bytes::Bytes;
use proto::etcdserverpb::{PutRequest, RangeRequest};
use testkit::database::{Database, Engine};
use testkit::server::{Options, Server};

use crate::{flavor, kv, on};

/// Message of a server that does not start.
pub async fn refusal(engine: Engine, endpoint: &str) -> String {
    format!("{:#}", Server::start(flavor(engine), on(endpoint)).await.err().expect("the start fails"))
}

/// Every error message names the database and its address, and contains no password.
#[tokio::test]
async fn errors_that_need_a_person_name_the_database() {
    const USER: &str = "poor:hunter2";
    const STRANGER: &str = "poor:hunter3";
    let (postgres, mariadb) = (Database::shared(Engine::Postgres), Database::shared(Engine::Mariadb));
    postgres.administer("CREATE ROLE poor LOGIN PASSWORD 'hunter2'; CREATE DATABASE closed").unwrap();
    mariadb
        .administer(
            "CREATE DATABASE closed; CREATE USER poor@localhost IDENTIFIED BY 'hunter2';
             GRANT SELECT ON closed.* TO poor@localhost",
        )
        .unwrap();
    for database in [postgres, mariadb] {
        drop(Server::start(flavor(database.engine()), on(&database.endpoint_of("newer"))).await.unwrap());
        database.sql("newer", "UPDATE kine_head SET format = 2").unwrap();
    }
    let unknown_authority =
        format!("postgres://postgres@127.0.0.1:{}/closed?sslmode=verify-full", postgres.port());
    let other_authority = unknown_authority.replace("verify-full", "require&sslrootcert=")
        + mariadb.dir().join("ca.pem").to_str().unwrap();
    let refusals = [
        (postgres, "newer", postgres.endpoint_of("newer"), "but this release supports only format 1"),
        (mariadb, "newer", mariadb.endpoint_of("newer"), "but this release supports only format 1"),
        (postgres, "closed", postgres.endpoint_as(STRANGER, "closed"), "check the user and the password"),
        (mariadb, "closed", mariadb.endpoint_as(STRANGER, "closed"), "check the user and the password"),
        (postgres, "closed", postgres.endpoint_as(USER, "closed"), "must own the database"),
        (mariadb, "closed", mariadb.endpoint_as(USER, "closed"), "must own the database"),
        (postgres, "missing", postgres.endpoint_as(USER, "missing"), "cannot be created: permission denied"),
        (mariadb, "missing", mariadb.endpoint_as(USER, "missing"), "must own the database"),
        (postgres, "closed", unknown_authority, "check the certificates"),
        (postgres, "closed", other_authority, "check the certificates"),
        (
            postgres,
            "closed",
            postgres.endpoint_of("closed") + "&password_file=/none",
            "the password from /none",
        ),
    ];
    for (database, name, endpoint, advice) in refusals {
        let error = refusal(database.engine(), &endpoint).await;
        let place = format!("database {name} at 127.0.0.1:{}: ", database.port());
        assert!(error.contains(&place) && error.contains(advice), "{place}{advice}: {error}");
        assert!(!error.contains("hunter"), "{error}");
    }
}

/// Keys and values are bytes, whichever character set and collation the database uses for text.
#[tokio::test]
async fn no_character_set_and_no_collation_changes_a_key() {
    let postgres = "CREATE DATABASE latin ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0";
    let mariadb = "SET GLOBAL innodb_default_row_format = compact;
        CREATE DATABASE latin CHARACTER SET latin1 COLLATE latin1_german2_ci";
    for (engine, create) in [(Engine::Postgres, postgres), (Engine::Mariadb, mariadb)] {
        let database = Database::shared(engine);
        database.administer(create).unwrap();
        let mut server = Server::start(flavor(engine), on(&database.endpoint_of("latin"))).await.unwrap();
        // A collation that ignores case and accents treats some of these keys as equal. They must stay distinct, in byte order.
        let mut keys: Vec<Bytes> = ["A", "a", "a ", "\u{e4}", "ae"].map(Bytes::from).to_vec();
        keys.push(Bytes::from_static(b"a\0\xff"));
        keys.sort();
        for key in &keys {
            let put = PutRequest { key: key.clone(), value: key.clone(), ..Default::default() };
            kv(&server).await.put(put).await.unwrap();
        }
        server.restart().await.unwrap();
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let found = kv(&server).await.range(all).await.unwrap().into_inner().kvs;
        assert!(found.iter().all(|kv| kv.key == kv.value));
        assert_eq!(found.into_iter().map(|kv| kv.key).collect::<Vec<_>>(), keys);
    }
}

#[tokio::test]
async fn a_database_is_used_over_tls_and_over_its_socket() {
    let (postgres, mariadb) = (Database::shared(Engine::Postgres), Database::shared(Engine::Mariadb));
    let (directory, port) = (postgres.dir().display(), postgres.port());
    // This user may log in only over TLS.
    mariadb
        .administer("CREATE USER closed@localhost REQUIRE SSL; GRANT ALL ON *.* TO closed@localhost")
        .unwrap();
    let endpoints = [
        (
            Engine::Postgres,
            format!(
                "postgres://postgres@127.0.0.1:{port}/tls?sslmode=verify-full&sslrootcert={directory}/ca.pem"
            ),
        ),
        (Engine::Postgres, format!("postgres://postgres@/socket?host={directory}&port={port}")),
        (Engine::Mariadb, mariadb.endpoint_as("closed", "tls") + "?tls=skip-verify"),
        (Engine::Mariadb, format!("mysql://root@unix({}/socket)/socket", mariadb.dir().display())),
    ];
    for (engine, endpoint) in endpoints {
        let server = Server::start(flavor(engine), on(&endpoint)).await.unwrap();
        kv(&server).await.put(PutRequest { key: "a".into(), ..Default::default() }).await.unwrap();
    }
}

/// Users of the Go kine pass the CA of a MySQL server with these flags.
#[tokio::test]
async fn certificates_of_a_database_are_checked_with_the_files_of_the_flags() {
    let mariadb = Database::shared(Engine::Mariadb);
    let endpoint = mariadb.endpoint_of("verified") + "?tls=true";
    let error = refusal(Engine::Mariadb, &endpoint).await;
    assert!(error.contains("check the certificates"), "{error}");
    let kine_flags = vec![format!("--ca-file={}/ca.pem", mariadb.dir().display())];
    drop(Server::start(flavor(Engine::Mariadb), Options { kine_flags, ..on(&endpoint) }).await.unwrap());
}
