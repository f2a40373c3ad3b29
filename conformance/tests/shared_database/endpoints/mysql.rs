//! Logins and settings of MySQL and MariaDB.

use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{PutRequest, RangeRequest, StatusRequest};
use testkit::database::{Database, Durable, Engine};
use testkit::server::{Options, Server, connect};
use testkit::wait::{until, until_async};

use super::{certify, is_refused, restart, works};
use crate::{flavor, kv, on};

#[tokio::test]
async fn mysql_is_used_as_it_is_installed_and_whatever_its_settings_are() {
    if !Engine::Mysql.is_available() {
        return;
    }
    let database = &Database::start_with(Engine::Mysql, Durable::No, "--ssl-ca=../ca.pem").unwrap();
    default_users_log_in(database).await;
    the_size_follows_the_data(database).await;
    lasting_errors_end_the_start(database).await;
    settings_change_no_answer(database, "max_execution_time = 1").await;
    let group = "INSTALL PLUGIN group_replication SONAME 'group_replication.so';
        SET GLOBAL group_replication_single_primary_mode = OFF";
    database.administer(group).unwrap();
    let endpoint = database.endpoint_as("k:hunter2", "d");
    is_refused(database, &endpoint, "multi-primary").await;
    works(database, on(&(endpoint + "?single_primary=true"))).await;
}

async fn default_users_log_in(database: &Database) {
    let users = "CREATE USER k IDENTIFIED BY 'hunter2', s IDENTIFIED WITH sha256_password BY 'hunter2';
        CREATE USER c REQUIRE SUBJECT '/CN=one'; GRANT ALL ON d.* TO k, s, c";
    database.administer(users).unwrap();
    let socket = format!("mysql://k:hunter2@unix({}/socket)/d", database.dir().display());
    let tcp = database.endpoint_as("k:hunter2", "d");
    for endpoint in [socket, tcp.clone() + "?tls=preferred", database.endpoint_as("s:hunter2", "d")] {
        // Empty MySQL's authentication cache.
        database.administer("FLUSH PRIVILEGES").unwrap();
        works(database, on(&endpoint)).await;
    }
    certify(database, "client", "one");
    let files = [("ca", "ca.pem"), ("cert", "client.crt"), ("key", "client.key")];
    let kine_flags =
        files.map(|(flag, file)| format!("--{flag}-file={}/{file}", database.dir().display())).to_vec();
    let certified = works(database, Options { kine_flags, ..on(&database.endpoint_as("c", "d")) }).await;
    let plain = works(database, on(&tcp)).await;
    // After the restart, MySQL's authentication cache is empty, and it accepts only the renewed client certificate.
    certify(database, "client", "two");
    database.administer("ALTER USER c REQUIRE SUBJECT '/CN=two'").unwrap();
    restart(database, |_| {});
    for server in [plain, certified] {
        let mut client = kv(&server).await;
        until_async("a write", async || client.put(put("b", 1)).await.ok()).await;
    }
}

/// By default, MySQL caches table sizes for a day, so it would keep reporting the size from the first start.
async fn the_size_follows_the_data(database: &Database) {
    const VALUE_BYTES: usize = 1 << 20;
    let server = works(database, on(&database.endpoint_of("growing"))).await;
    // InnoDB updates a table's size statistics only when enough of its rows have changed.
    for number in 0..5 {
        kv(&server).await.put(put(&number.to_string(), VALUE_BYTES)).await.unwrap();
    }
    let measured = "SELECT clustered_index_size > 64 FROM mysql.innodb_table_stats
        WHERE database_name = 'growing' AND table_name = 'kine_rows'";
    until("InnoDB's statistics", || (database.administer(measured).unwrap() == "1").then_some(()));
    // Use a new process, because a running process adds its own writes to the size that the database reports.
    let next = Server::start(flavor(database.engine()), on(&database.endpoint_of("growing"))).await.unwrap();
    assert!(size(&next).await > VALUE_BYTES);
}

async fn lasting_errors_end_the_start(database: &Database) {
    database
        .administer("CREATE USER l ACCOUNT LOCK; CREATE USER e PASSWORD EXPIRE; GRANT ALL ON d.* TO l, e")
        .unwrap();
    is_refused(database, &database.endpoint_as("l", "d"), "unlock the account").await;
    is_refused(database, &database.endpoint_as("e", "d"), "a new password").await;
    let endpoint = database.endpoint_as("k:hunter2", "d");
    is_refused(database, &format!("{endpoint}?no_such_variable=1"), "no_such_variable").await;
    for (name, value, words) in [
        ("require_secure_transport", "ON", "tls=true"),
        ("max_allowed_packet", "4194304", "max_allowed_packet"),
        ("binlog_format", "STATEMENT", "binlog_format"),
    ] {
        database.administer(&format!("SET GLOBAL {name} = {value}")).unwrap();
        is_refused(database, &endpoint, words).await;
        database.administer(&format!("SET GLOBAL {name} = DEFAULT")).unwrap();
    }
}

#[tokio::test]
async fn mariadb_is_used_with_its_plugins_and_whatever_its_settings_are() {
    let database = &Database::start(Engine::Mariadb, Durable::No).unwrap();
    let users = "INSTALL SONAME 'auth_ed25519'; CREATE USER e@localhost IDENTIFIED VIA ed25519 USING PASSWORD('hunter2');
        CREATE USER n@localhost IDENTIFIED BY 'hunter2'; GRANT ALL ON d.* TO e@localhost, n@localhost";
    database.administer(users).unwrap();
    let parameters =
        "?charset=nonsense,utf8mb4&parseTime=true&timeout=30s&wait_timeout=100&connectionAttributes=a:b";
    works(database, on(&(database.endpoint_as("e:hunter2", "d") + parameters))).await;
    let native = database.endpoint_as("n:hunter2", "d");
    is_refused(database, &format!("{native}?allowNativePasswords=false"), "allowNativePasswords").await;
    is_refused(database, &format!("{native}?ssl-mode=REQUIRED"), "ssl-mode").await;
    a_read_only_server_is_waited_for(database).await;
    settings_change_no_answer(database, "sql_mode = 'ORACLE,EMPTY_STRING_IS_NULL'").await;
}

/// The test's user has the privilege to write despite `read_only`. But a read-only server may be a replica, and the write would
/// then exist only on that replica.
async fn a_read_only_server_is_waited_for(database: &Database) {
    let logins = || database.administer("SHOW GLOBAL STATUS LIKE 'Com_show_variables'").unwrap();
    let count = |line: String| line.split_whitespace().last().unwrap().parse::<u64>().unwrap();
    database.administer("SET GLOBAL read_only = ON").unwrap();
    let before = count(logins());
    let starting = tokio::spawn(Server::start(flavor(database.engine()), on(&database.endpoint_of("d"))));
    until_async("logins", async || (count(logins()) > before + 3).then_some(())).await;
    assert!(!starting.is_finished());
    database.administer("SET GLOBAL read_only = OFF").unwrap();
    let server = starting.await.unwrap().unwrap();
    until("the reason", || server.log().contains("read_only is on").then_some(()));
}

async fn settings_change_no_answer(database: &Database, own: &str) {
    const KEYS: usize = 12;
    const VALUE_BYTES: usize = 100_000;
    let common = "sql_safe_updates = 1, max_join_size = 3, sql_select_limit = 2, max_prepared_stmt_count = 0, autocommit = 0, \
        completion_type = 2, default_storage_engine = MyISAM, innodb_stats_auto_recalc = 0, init_connect = 'SET NAMES latin1'";
    let settings: Vec<_> =
        common.split(", ").chain([own]).map(|setting| format!("GLOBAL {setting}")).collect();
    database.administer(&format!("SET {}", settings.join(", "))).unwrap();
    let mut server = works(database, on(&database.endpoint_of("settings"))).await;
    for number in 0..KEYS {
        kv(&server).await.put(put(&format!("k/{number}"), VALUE_BYTES)).await.unwrap();
    }
    server.restart().await.unwrap();
    let all = RangeRequest { key: "k/".into(), range_end: "k0".into(), ..Default::default() };
    let found = kv(&server).await.range(all).await.unwrap().into_inner().kvs;
    assert_eq!(found.iter().map(|kv| kv.value.len()).collect::<Vec<_>>(), [VALUE_BYTES; KEYS]);
    let size = size(&server).await;
    assert!(size > KEYS * VALUE_BYTES, "the size is {size}");
}

fn put(key: &str, bytes: usize) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: vec![7; bytes].into(), ..Default::default() }
}

async fn size(server: &Server) -> usize {
    let mut maintenance = MaintenanceClient::new(connect(&server.endpoint()).await.unwrap());
    maintenance.status(StatusRequest {}).await.unwrap().into_inner().db_size as usize
}
