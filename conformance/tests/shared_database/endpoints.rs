//! Tests that our server accepts the database endpoints that work with the Go kine. If an endpoint cannot work, the start must
//! fail with the reason.

mod mysql;
mod postgres;

use proto::etcdserverpb::{PutRequest, RangeRequest};
use testkit::database::Database;
use testkit::server::{Options, Server};

use crate::{flavor, kv, on};

/// Every password in these tests contains this text.
const SECRET: &str = "hunter";

/// Starts a process, and writes and reads a key through it.
async fn works(database: &Database, options: Options) -> Server {
    let endpoint = options.database.clone().unwrap();
    let started = Server::start(flavor(database.engine()), options).await;
    let server = started.unwrap_or_else(|error| panic!("{endpoint}: {error:#}"));
    let mut client = kv(&server).await;
    client
        .put(PutRequest { key: "a".into(), value: endpoint.clone().into(), ..Default::default() })
        .await
        .unwrap();
    let found = client.range(RangeRequest { key: "a".into(), ..Default::default() }).await.unwrap();
    assert_eq!(found.into_inner().kvs[0].value, endpoint);
    assert!(!server.log().contains(SECRET), "{}", server.log());
    server
}

/// Asserts that the server exits during its start, and that its message contains `words` but not the password.
async fn is_refused(database: &Database, endpoint: &str, words: &str) {
    let started = Server::start(flavor(database.engine()), on(endpoint)).await;
    let error = format!("{:#}", started.err().unwrap_or_else(|| panic!("{endpoint} is accepted")));
    assert!(error.contains("before it answered") && error.contains(words), "{endpoint}: {error}");
    assert!(!error.contains(SECRET), "{error}");
}

/// Runs `openssl` in the server's directory, once for each line.
fn openssl(database: &Database, lines: &str) {
    for line in lines.lines() {
        let mut command = std::process::Command::new("openssl");
        let output = command.args(line.split_whitespace()).current_dir(database.dir()).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

/// Creates `NAME.key` and the certificate `NAME.crt`, which the database server's CA signs. The certificate has no extensions, so
/// OpenSSL before 3.2 creates it as X.509 version 1.
fn certify(database: &Database, name: &str, subject: &str) {
    let lines = format!(
        "req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN={subject} -keyout {name}.key -out {name}.csr
         x509 -req -in {name}.csr -CA ca.pem -CAkey ca-key.pem -set_serial 7 -out {name}.crt"
    );
    openssl(database, &lines);
}

/// Stops the server, lets `change` work on its files, and starts it.
fn restart(database: &Database, change: impl FnOnce(&std::path::Path)) {
    database.command("stop").unwrap();
    change(database.dir());
    database.command("start").unwrap();
    database.wait_until_ready().unwrap();
}
