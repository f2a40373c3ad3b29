//! Runs a controller's datastore in this process, and tests every change between kinds of storage.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kine_rs::backend::{Endpoint, SqlOptions};
use kine_rs::bbolt::etcd::{Image, Member, Meta, RecordKey, SnapshotPlanner, SnapshotWriter};
use kine_rs::config::parse_endpoint;
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::database::{self, Database};
use time::OffsetDateTime;
use tokio::sync::{Mutex, oneshot};
use worker::host::paths::PathChoices;
use worker::status::client;

use super::store::must_force;
use super::*;
use crate::os::blocking::blocking;
use crate::pki::authorities::Signers;
use crate::pki::names::Name;
use crate::pki::{Authorities, PeerRequest, Request, leaves};

/// Held by each test with a raft group. Those tests share a port, and one must not start while another's threads still run.
pub static GROUP: Mutex<()> = Mutex::const_new(());

/// Keys and certificates that all test machines share, because generating keys is slow.
pub static PKI: LazyLock<Pki> = LazyLock::new(|| {
    let dir = tempfile::tempdir().unwrap();
    let now = OffsetDateTime::now_utc();
    let signers = Authorities::Create.establish(dir.path(), &request(), now).unwrap();
    leaves::issue(dir.path(), &signers, &request(), now).unwrap();
    let mut files = Vec::new();
    for part in ["", "etcd"] {
        let entries = fs::read_dir(dir.path().join(part)).unwrap().map(Result::unwrap);
        for file in entries.filter(|entry| entry.path().is_file()) {
            let name = Path::new(part).join(file.file_name());
            files.push((name, fs::read_to_string(file.path()).unwrap()));
        }
    }
    Pki { files, signers }
});

pub struct Pki {
    files: Vec<(PathBuf, String)>,
    pub signers: Signers,
}

impl Pki {
    pub fn text(&self, name: &str) -> String {
        let file = self.files.iter().find(|(found, _)| found == Path::new(name));
        file.expect("every controller has it").1.clone()
    }

    fn write(&self, dir: &Path) {
        fs::create_dir_all(dir.join("etcd")).unwrap();
        for (name, text) in &self.files {
            fs::write(dir.join(name), text).unwrap();
        }
    }
}

/// A separate loopback address for each test process, because the peer port is always the same.
pub static ADDRESS: LazyLock<String> = LazyLock::new(|| {
    let [high, low] = testkit::ports::free_port().unwrap().to_be_bytes();
    format!("127.2.{high}.{low}")
});

fn request() -> Request {
    let year = Duration::from_secs(365 * 24 * 3600);
    Request {
        server_names: [Name::parse("localhost")].into(),
        authority_lifetime: year,
        leaf_lifetime: year,
        accounts: Accounts::default(),
        local_api_url: "https://localhost:6443".to_owned(),
        peer: Some(PeerRequest { address: ADDRESS.clone(), authority_lifetime: year, leaf_lifetime: year }),
        serves_join_api: true,
    }
}

/// Directories of a machine.
pub struct Machine {
    _dir: TempDir,
    pub paths: Paths,
    /// True if the machine is started with `--single`.
    pub is_single: bool,
}

impl Machine {
    /// Returns a machine that has the cluster's keys.
    pub fn with_keys() -> Machine {
        let machine = Machine::without_keys();
        PKI.write(&machine.paths.pki_dir());
        machine
    }

    pub fn without_keys() -> Machine {
        let dir = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(dir.path().join("data")), ..PathChoices::default() };
        let paths = Paths::resolve(choices, false).unwrap();
        fs::create_dir(&paths.data_dir).unwrap();
        Machine { _dir: dir, paths, is_single: false }
    }

    pub fn sqlite(&self) -> config::Datastore {
        config::Datastore::Sqlite { file: self.paths.database() }
    }

    pub async fn start(&self, datastore: &config::Datastore) -> Result<Running, DatastoreError> {
        let start_options = StartOptions {
            paths: &self.paths,
            accounts: &Accounts::default(),
            place: None,
            health: SqlHealth::default(),
            is_single: self.is_single,
            serving_nice: 0,
            timing: None,
        };
        let running = Datastore::start(datastore, start_options).await?;
        Ok(Running { running, socket: self.paths.datastore_socket() })
    }

    /// Writes the data directory of upstream's etcd for the member `own`, which knows `members`. Its database is at revision 5.
    fn hold_etcd(&self, own: u8, members: &[u64], last_change: u8) {
        let member = |id: &u64| Member { id: *id, name: format!("m{id}"), ..Member::default() };
        let image = Image {
            members: members.iter().map(member).collect(),
            removed_members: Some(own.into()).filter(|own| !members.contains(own)).into_iter().collect(),
            meta: Meta { consistent_index: 9, ..Meta::default() },
            ..Image::default()
        };
        let key = RecordKey { main: 5, sub: 0, tombstone: true };
        let mut planner = SnapshotPlanner::new(&image).unwrap();
        planner.record(key, 0).unwrap();
        let mut writer = SnapshotWriter::new(Vec::new(), planner.finish().unwrap()).unwrap();
        writer.record(key, &[]).unwrap();
        let directory = self.paths.etcd_dir().join("member");
        for part in ["snap", "wal"] {
            fs::create_dir_all(directory.join(part)).unwrap();
        }
        fs::write(directory.join("snap/db"), writer.finish().unwrap()).unwrap();
        // Each WAL record is a type and its data: first the member's id, then the index and content of one entry.
        let records = [(1, vec![0x08, own]), (2, vec![0x18, last_change, 0x22, 1, b'x'])];
        let frames = records.map(|(kind, data)| {
            let record = [&[0x08, kind, 0x1a, data.len() as u8], &data[..]].concat();
            [&(record.len() as u64).to_le_bytes(), &record[..]].concat()
        });
        fs::write(directory.join("wal/0.wal"), frames.concat()).unwrap();
    }
}

pub fn raft() -> config::Datastore {
    config::Datastore::Raft { peer_address: ADDRESS.clone(), force_new_cluster: false }
}

pub fn postgres(endpoint: &str) -> config::Datastore {
    let Endpoint::Sql(options) = parse_endpoint(endpoint).unwrap() else { panic!("{endpoint}") };
    config::Datastore::Postgres(options.address)
}

pub struct Running {
    running: Datastore,
    pub socket: PathBuf,
}

impl Running {
    pub async fn call(&self, path: &str, document: Value) -> Value {
        let reply = client::post(&self.socket, &format!("/v3/{path}"), document.to_string()).await;
        serde_json::from_slice(&reply.unwrap()).unwrap()
    }

    async fn put(&self, key: &str, lease: i64) {
        let key = STANDARD.encode(key);
        self.call("kv/put", json!({"key": key, "value": key, "lease": lease.to_string()})).await;
    }

    /// Everything that clients can know: revision, keys with their history, and the lease.
    async fn content(&self) -> Value {
        let all = self.call("kv/range", json!({"key": "AA==", "range_end": "AA=="})).await;
        let hash = self.call("maintenance/hashkv", json!({})).await;
        let lease = self.call("lease/timetolive", json!({"ID": "7", "keys": true})).await;
        json!([
            all["header"]["revision"],
            all["kvs"],
            hash["hash"],
            hash["compact_revision"],
            lease["grantedTTL"],
            lease["keys"]
        ])
    }

    async fn cluster_id(&self) -> String {
        self.call("maintenance/status", json!({})).await["header"]["cluster_id"].as_str().unwrap().to_owned()
    }

    pub async fn stop(self) {
        let (stop, stopped) = oneshot::channel();
        stop.send(Duration::ZERO).unwrap();
        self.running.run(stopped).await;
        end_of_group().await;
    }
}

/// Waits for raft's thread, which ends a moment after the store.
pub async fn end_of_group() {
    let is_raft = |thread: io::Result<fs::DirEntry>| {
        let name = fs::read_to_string(thread.unwrap().path().join("comm"));
        name.is_ok_and(|name| name.trim() == "raft")
    };
    while fs::read_dir("/proc/self/task").unwrap().any(is_raft) {
        tokio::task::yield_now().await;
    }
}

/// `k0s restore` produces a SQLite database, so this is also how a backup gets into a database server.
#[tokio::test(flavor = "multi_thread")]
async fn data_moves_from_sqlite_to_a_database_that_has_none() {
    let _alone = GROUP.lock().await;
    let database = Database::start(database::Engine::Postgres, database::Durable::Yes).unwrap();
    let postgres = postgres(&database.endpoint_of("k0s"));
    let with_key = async |key| {
        let machine = Machine::with_keys();
        let running = machine.start(&machine.sqlite()).await.unwrap();
        running.call("lease/grant", json!({"ID": "7", "TTL": "3600"})).await;
        running.put(key, 7).await;
        let content = running.content().await;
        running.stop().await;
        (machine, content)
    };
    let content_on = async |machine: &Machine, datastore: &config::Datastore| {
        let running = machine.start(datastore).await.unwrap();
        let content = running.content().await;
        running.stop().await;
        content
    };
    let (first, moved) = with_key("first").await;
    let (second, kept) = with_key("second").await;
    assert_eq!(content_on(&first, &postgres).await, moved);
    let error = second.start(&postgres).await.err().unwrap().to_string();
    assert!(error.contains("configure a new or empty database"), "{error}");
    assert_eq!(content_on(&first, &postgres).await, moved);
    assert_eq!(content_on(&second, &second.sqlite()).await, kept);
    let copy = config::Datastore::Sqlite { file: first.paths.database_dir().join("state.db.moved") };
    assert_eq!(content_on(&first, &copy).await, moved);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_that_has_run_refuses_an_empty_database_and_that_of_another_cluster() {
    let _alone = GROUP.lock().await;
    let server = Database::shared(database::Engine::Postgres);
    let [own, empty, foreign, blank] = [(); 4].map(|()| postgres(&server.endpoint()));
    let publish = async |machine: &Machine, datastore, ca: &str| {
        let running = machine.start(datastore).await.unwrap();
        let key = STANDARD.encode("/registry/configmaps/kube-system/extension-apiserver-authentication");
        running.call("kv/put", json!({"key": key, "value": STANDARD.encode(PKI.text(ca))})).await;
        existing::remember(datastore, &machine.paths).unwrap();
        running.stop().await;
    };
    let machine = Machine::with_keys();
    publish(&machine, &own, "ca.crt").await;
    publish(&Machine::with_keys(), &foreign, "front-proxy-ca.crt").await;
    Machine::with_keys().start(&blank).await.unwrap().stop().await;
    let refusal =
        async |machine: &Machine, datastore| machine.start(datastore).await.err().unwrap().to_string();

    // Test three forms of the file: the current form with the store's id, an earlier release's form without the id, and that
    // earlier form with another name for the same database.
    let mark = machine.paths.data_dir.join("datastore");
    let recorded = fs::read_to_string(&mark).unwrap();
    let place = existing::place(&own, &machine.paths);
    for text in [&recorded, &place, "the PostgreSQL database under its earlier name"] {
        fs::write(&mark, text).unwrap();
        for (datastore, problem) in
            [(&empty, "is empty"), (&blank, "another store"), (&foreign, "another store")]
        {
            let error = refusal(&machine, datastore).await;
            assert!(error.contains(problem) && error.contains(mark.to_str().unwrap()), "{error}");
        }
        assert_eq!(fs::read_to_string(&mark).unwrap(), text);
        machine.start(&own).await.unwrap().stop().await;
        assert_eq!(fs::read_to_string(&mark).unwrap(), recorded);
    }

    let joined = Machine::with_keys();
    fs::write(joined.paths.pki(crate::pki::authorities::IMPORTED), "").unwrap();
    for datastore in [&empty, &blank, &foreign] {
        let error = refusal(&joined, datastore).await;
        assert!(error.contains("that this controller has joined"), "{error}");
    }
    joined.start(&own).await.unwrap().stop().await;

    // The refused starts must not have created a store, because a store would make a restore fail.
    let config::Datastore::Postgres(address) = empty.clone() else { panic!() };
    assert_eq!(blocking(|| SqlOptions::from(address).survey()).await.unwrap(), backend::SqlContents::Nothing);
    fs::remove_file(&mark).unwrap();
    machine.start(&empty).await.unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_survives_every_change_between_sqlite_and_raft() {
    let _alone = GROUP.lock().await;
    let machine = Machine::with_keys();
    let running = machine.start(&machine.sqlite()).await.unwrap();
    running.call("lease/grant", json!({"ID": "7", "TTL": "3600"})).await;
    running.put("leased", 7).await;
    for _ in 0..3 {
        running.put("old", 0).await;
    }
    running.call("kv/deleterange", json!({"key": STANDARD.encode("old")})).await;
    running.call("kv/compaction", json!({"revision": "4", "physical": true})).await;
    let mut expected = running.content().await;
    assert_eq!(expected[4], "3600");
    let on_sqlite = running.cluster_id().await;
    running.stop().await;

    let mut groups = Vec::new();
    for datastore in [raft(), raft(), machine.sqlite(), machine.sqlite(), raft(), machine.sqlite()] {
        let running = machine.start(&datastore).await.unwrap();
        assert_eq!(running.content().await, expected, "{datastore:?}");
        if datastore == raft() {
            groups.push(running.cluster_id().await);
        }
        running.put(&format!("written to {datastore:?}"), 0).await;
        expected = running.content().await;
        running.stop().await;
    }
    assert_eq!(groups[0], on_sqlite);
    // A group that is created again has new ids, so that remnants of the old group do not mistake it for their own.
    assert!(groups[0] == groups[1] && groups[1] != groups[2], "{groups:?}");
    let files: BTreeSet<_> =
        fs::read_dir(machine.paths.database_dir()).unwrap().map(|file| file.unwrap().file_name()).collect();
    assert!(!files.iter().any(|file| file.to_string_lossy().contains("converted")), "{files:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_that_has_lost_its_data_does_not_come_back_without_it() {
    let _alone = GROUP.lock().await;
    let machine = Machine::with_keys();
    let running = machine.start(&raft()).await.unwrap();
    let group = running.cluster_id().await;
    existing::remember(&raft(), &machine.paths).unwrap();
    running.stop().await;
    fs::remove_dir_all(machine.paths.database_dir()).unwrap();
    for datastore in [raft(), machine.sqlite()] {
        let error = machine.start(&datastore).await.err().unwrap().to_string();
        assert!(error.contains("contains no data") && error.contains("join token"), "{error}");
    }
    // This is the remedy for a user who wants an empty cluster.
    fs::remove_file(machine.paths.data_dir.join("datastore")).unwrap();
    let running = machine.start(&raft()).await.unwrap();
    assert_ne!(running.cluster_id().await, group);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn upstreams_etcd_is_taken_over_once() {
    let _alone = GROUP.lock().await;
    let machine = Machine::with_keys();
    machine.hold_etcd(1, &[1], 9);
    // An earlier release left this empty file behind when its takeover was interrupted.
    fs::create_dir(machine.paths.database_dir()).unwrap();
    fs::write(machine.paths.database(), "").unwrap();
    for revision in ["5", "6", "7"] {
        let datastore = if revision == "7" { machine.sqlite() } else { raft() };
        let running = machine.start(&datastore).await.unwrap();
        assert_eq!(running.content().await[0], revision);
        running.put("new", 0).await;
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_that_was_taken_over_never_becomes_a_second_history() {
    let machine = Machine::with_keys();
    let snap = machine.paths.etcd_dir().join("member/snap");
    let datastore = machine.sqlite();
    machine.hold_etcd(1, &[1], 9);
    // Put etcd's directory back as `+k0s.100` left it after a takeover.
    for has_run_since in [false, true] {
        machine.start(&datastore).await.unwrap().stop().await;
        assert!(snap.is_file());
        fs::remove_file(&snap).unwrap();
        fs::rename(snap.with_extension("retired"), &snap).unwrap();
        if has_run_since {
            fs::File::open(snap.join("db"))
                .unwrap()
                .set_modified(std::time::SystemTime::now() + Duration::from_secs(60))
                .unwrap();
        }
    }
    let error = machine.start(&datastore).await.err().unwrap().to_string();
    assert!(error.contains("two histories") && snap.is_dir(), "{error}");
}

#[tokio::test]
async fn an_etcd_without_all_data_is_not_taken_over() {
    for (own, members, last_change, problem) in [
        (1, &[1][..], 10, "was not stopped properly"),
        (1, &[1, 2], 9, "has 2 members"),
        (2, &[1], 9, "have removed the etcd"),
    ] {
        let machine = Machine::with_keys();
        machine.hold_etcd(own, members, last_change);
        let has_left = standing(&raft(), &machine.paths).unwrap() == Standing::Left;
        assert_eq!(has_left, own == 2);
        for datastore in [raft(), machine.sqlite()] {
            // A running etcd looks like a killed one, so `check` accepts an unclean stop and only the start refuses it.
            assert_eq!(existing::check(&datastore, &machine.paths).is_ok(), last_change == 10);
            assert_eq!(existing::check_etcd_members(&datastore, &machine.paths).is_err(), members.len() > 1);
            let error = machine.start(&datastore).await.err().unwrap().to_string();
            assert!(error.contains(problem), "{error}");
            assert!(!machine.paths.database().exists());
        }
    }
}

#[test]
fn a_controller_that_never_finished_joining_can_try_again() {
    let machine = Machine::without_keys();
    let standing = || standing(&raft(), &machine.paths).unwrap();
    fs::create_dir_all(backend::rows_directory(&machine.paths.database())).unwrap();
    assert_eq!(mark_left(&machine.paths).unwrap(), Standing::NeverJoined);
    assert_eq!(standing(), Standing::NeverJoined);
    mark_joining(&raft(), &machine.paths).unwrap();
    assert_eq!(standing(), Standing::Joining);
    assert!(!backend::rows_directory(&machine.paths.database()).exists());

    existing::remember(&raft(), &machine.paths).unwrap();
    assert_eq!(mark_left(&machine.paths).unwrap(), Standing::Left);
    assert_eq!(standing(), Standing::Left);
}

#[test]
fn force_new_cluster_is_ignored_by_a_controller_that_joins_and_at_its_next_start() {
    let machine = Machine::without_keys();
    fs::create_dir(machine.paths.database_dir()).unwrap();
    let forcing = config::Datastore::Raft { peer_address: ADDRESS.clone(), force_new_cluster: true };
    let place = Place { cluster_id: 1, member_id: 2, members: Vec::new() };
    let forces = |datastore: &_, place| must_force(datastore, &machine.paths, place).unwrap();
    assert!(!forces(&forcing, Some(&place)));
    assert!(!forces(&forcing, None));
    // The setting works again after a start without it.
    assert!(!forces(&raft(), None));
    assert!(forces(&forcing, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_went_back_while_the_controller_was_stopped_is_noticed() {
    let database = testkit::database::Database::shared(testkit::database::Engine::Postgres);
    let machine = Machine::with_keys();
    let endpoint = database.endpoint_of("went_back");
    let write_and_lose = async |key| {
        let running = machine.start(&postgres(&endpoint)).await.unwrap();
        running.put(key, 0).await;
        running.stop().await;
        database.sql("went_back", "UPDATE kine_batches SET id = 1 WHERE seq > 0").unwrap();
    };
    write_and_lose("first").await;
    let error = machine.start(&postgres(&endpoint)).await.err().unwrap().to_string();
    database.sql("went_back", error.split_once("run this in the database: ").expect(&error).1).unwrap();
    write_and_lose("second").await;
    let running = machine.start(&postgres(&format!("{endpoint}&fenced_failover=true"))).await.unwrap();
    let members = super::members::Members::of(&running.socket);
    assert_eq!(members.alarms().await.unwrap()[0].kind, "LOSTCOMMITS");
    assert_eq!(members.status().await.unwrap().alarms, ["LOSTCOMMITS"]);
    running.stop().await;
}

/// Moves and starts read their records in this way, without opening the store.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_of_a_closed_store_can_be_read_through_a_pooler_of_postgres() {
    let database = Database::start(database::Engine::Postgres, database::Durable::No).unwrap();
    let direct = database.endpoint_of("pooled");
    let machine = Machine::with_keys();
    let running = machine.start(&postgres(&direct)).await.unwrap();
    running.put("key", 0).await;
    running.stop().await;
    let port = database.start_pooler().unwrap();
    let pooled = direct.replace(&database.port().to_string(), &port.to_string());
    let endpoint = parse_endpoint(&format!("{pooled}&default_query_exec_mode=simple_protocol")).unwrap();
    let Endpoint::Sql(options) = endpoint else { panic!("it is a database server") };
    assert!(options.last_value(b"key").await.unwrap().is_some());
}
