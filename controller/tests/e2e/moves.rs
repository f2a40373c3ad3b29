//! A running cluster moves from etcd to our storages, and between them.

pub mod history;
mod rollback;
pub mod upstream;
mod witness;

use std::process::{Command, Output};
use std::{fs, slice};

use serde_json::json;
use testkit::database::{Database, Durable, Engine};
use testkit::node::network::Network;
use testkit::node::{Cluster, host};
use testkit::ports::free_address;
use testkit::process::{Process, stderr};
use testkit::programs::bin_dir;
use testkit::wait::until;

use self::history::{History, stored};
use crate::controllers::until_healthy;
use crate::refusals::error_of;

pub const RAFT: &[&str] = &["--to=raft"];

pub fn command(machine: &Cluster, arguments: &[&str]) -> Command {
    machine.command(&[&["datastore", "move"], arguments].concat())
}

fn refusal(machine: &Cluster, arguments: &[&str]) -> String {
    let output = command(machine, arguments).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    stderr(&output)
}

/// Repeats the move until it succeeds. On a busy machine, the controllers may abort the switch to the new storage, or a leader election
/// may end the attempt.
pub fn move_to(machine: &Cluster, arguments: &[&str]) {
    until("the move", || {
        let output = command(machine, arguments).output().unwrap();
        let error = stderr(&output);
        eprintln!("{arguments:?}: {}", error.lines().last().unwrap_or_default());
        let is_slow = ["did not switch", "does not answer", "leads"].iter().any(|sign| error.contains(sign));
        assert!(output.status.success() || is_slow, "{error}");
        output.status.success().then_some(())
    });
}

/// Returns the `--data-source` flag for the database's Unix socket, which can be reached from every network namespace.
pub fn by_socket(database: &Database) -> String {
    format!(
        "--data-source=postgres://postgres@/k0s?host={}&port={}",
        database.dir().display(),
        database.port()
    )
}

fn etcdctl(endpoint: &str, arguments: &[&str]) -> Output {
    Command::new(bin_dir().join("etcdctl"))
        .args(["--endpoints", endpoint, "--command-timeout=60s"])
        .args(arguments)
        .output()
        .unwrap()
}

/// Writes a value that is larger than etcd's default limit.
fn put_large_object(machine: &Cluster, endpoint: &str) {
    let value = machine.dir().join("large");
    fs::write(&value, vec![b'x'; 1_800_000]).unwrap();
    let mut put = Command::new(bin_dir().join("etcdctl"));
    put.args(["--endpoints", endpoint, "--command-timeout=60s", "put", "/tenant/large"]);
    let output = put.stdin(fs::File::open(value).unwrap()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn restart(machine: &mut Cluster) {
    machine.kill();
    machine.start();
    machine.wait_until_up();
}

#[test]
fn three_members_of_upstreams_etcd_move_to_raft_to_postgres_and_to_raft() {
    if !host::is_possible("three_members_of_upstreams_etcd_move_to_raft_to_postgres_and_to_raft") {
        return;
    }
    let (network, database) = (Network::new(0), Database::start(Engine::Postgres, Durable::Yes).unwrap());
    let mut machines = upstream::replaced_one_by_one(&network, Cluster::run_api_alone);
    let history = History::begin(&machines);
    let archive = machines[0].dir().join("saved");
    fs::create_dir(&archive).unwrap();
    machines[0].k0s(&["backup", "--save-path", archive.to_str().unwrap()]);
    let archive = archive.read_dir().unwrap().next().unwrap().unwrap().path();
    Cluster::new().k0s(&["restore", "--config-out=/dev/null", archive.to_str().unwrap()]);
    assert!(refusal(&machines[0], &["--to=sqlite"]).contains("SQLite is for one controller"));
    assert!(
        refusal(&machines[0], &["--to=raft", "--interim-port=2380"]).contains("cannot listen on port 2380")
    );
    move_to(&machines[0], &["--to=raft", "--dry-run"]);
    assert!(!machines[0].data_dir().join("db").exists());

    move_to(&machines[0], RAFT);
    for machine in &machines {
        until_healthy(machine);
        assert!(!machine.wait_until_ready().contains("move"));
        assert!(!machine.process_names().contains(&"etcd".to_owned()));
    }
    assert_eq!(machines[1].k0s(&["etcd", "member-list"]).matches(":2380").count(), 3);
    let old = upstream::etcd(&machines[0], "--listen-peer-urls=https://127.0.0.1:2390").output().unwrap();
    assert!(stderr(&old).contains("not a directory"), "{old:?}");

    let postgres = ["--to=postgres", &by_socket(&database)];
    move_to(&machines[1], &postgres);
    assert!(machines[2].wait_until_ready().contains("spec.storage.type: postgres"));
    history.more_writes();
    move_to(&machines[2], RAFT);
    assert!(refusal(&machines[0], &postgres).contains("k0s datastore prune"));
    let pruned = machines[0].k0s(&["datastore", "prune"]);
    assert!(
        ["snap.retired", "db/retired-", "the tables"].iter().all(|data| pruned.contains(data)),
        "{pruned}"
    );
    assert_eq!(machines[0].k0s(&["datastore", "prune"]), "nothing to remove\n");
    history.check(&machines[0], false);
    upstream::go_back(&mut machines);
}

#[test]
fn one_controller_moves_from_an_external_etcd_through_all_storages() {
    let (mut cluster, database) = (Cluster::new(), Database::shared(Engine::Mariadb));
    let [url, peer] = [(); 2].map(|()| format!("http://{}", free_address()));
    let mut etcd = Command::new(bin_dir().join("etcd"));
    etcd.arg("--data-dir").arg(cluster.dir().join("etcd")).args([
        "--listen-client-urls",
        &url,
        "--advertise-client-urls",
        &url,
        "--listen-peer-urls",
        &peer,
        "--max-request-bytes=4194304",
    ]);
    let _etcd = Process::start(&mut etcd, &cluster.dir().join("etcd.log"));
    let [high, low] = cluster.port.to_be_bytes();
    let mut storage = json!({"etcd": {"peerAddress": format!("127.1.{high}.{low}"), "externalCluster": {"endpoints": [url], "etcdPrefix": "tenant"}}});
    cluster.set_storage(&storage.to_string());
    cluster.run_api_alone();
    cluster.start();
    cluster.wait_until_up();

    let sqlite = ["--to=sqlite", "--no-other-clients"];
    assert!(refusal(&cluster, &sqlite[..1]).contains("--no-other-clients"));
    assert!(etcdctl(&url, &["put", "/tenant2/pod", "x"]).status.success());
    assert!(refusal(&cluster, &sqlite).contains("/tenant2/pod"));
    assert!(etcdctl(&url, &["del", "/tenant2/pod"]).status.success());
    let granted = String::from_utf8(etcdctl(&url, &["lease", "grant", "3000"]).stdout).unwrap();
    let lease = granted.split(' ').nth(1).unwrap();
    assert!(etcdctl(&url, &["put", "/tenant/leased", "x", "--lease", lease]).status.success());
    put_large_object(&cluster, &url);
    assert!(refusal(&cluster, &sqlite).contains("spec.storage.etcd.extraArgs.max-request-bytes"));
    storage["etcd"]["extraArgs"] = json!({"max-request-bytes": "2097152"});
    cluster.set_storage(&storage.to_string());
    restart(&mut cluster);
    let history = History::begin(slice::from_ref(&cluster));
    move_to(&cluster, &sqlite);
    history.check(&cluster, true);
    assert!(stderr(&etcdctl(&url, &["put", "late", "x"])).contains("corrupt cluster"));

    // A controller that was down during the move must refuse to start on the old etcd.
    let mut other = Cluster::new();
    other.set_storage(&storage.to_string());
    fs::create_dir(other.data_dir()).unwrap();
    testkit::process::run(
        Command::new("cp").arg("-a").arg(cluster.data_dir().join("pki")).arg(other.data_dir()),
    );
    assert!(error_of(other.controller(&[])).contains("spec.storage.type: sqlite"));

    let (history, config) = (History::begin(slice::from_ref(&cluster)), cluster.dir().join("new.yaml"));
    fs::write(
        &config,
        json!({"spec": {"storage": {"type": "kine", "kine": {"dataSource": database.endpoint()}}}})
            .to_string(),
    )
    .unwrap();
    let mysql = ["--to=mysql", "--config", config.to_str().unwrap()];
    let socket = format!("unix://{}/kine/kine.sock", cluster.run_dir().display());
    for target in [RAFT, &sqlite, &mysql, RAFT, &sqlite] {
        move_to(&cluster, target);
        assert_eq!(
            cluster.data_dir().join("db/state.db").is_dir(),
            target == mysql,
            "no kine begins an empty cluster there"
        );
        put_large_object(&cluster, &socket);
        history.more_writes();
    }
    history.check(&cluster, false);
    let left = String::from_utf8(etcdctl(&socket, &["lease", "timetolive", lease, "--keys"]).stdout).unwrap();
    assert!(left.contains("TTL(3000s)") && left.contains("/tenant/leased"), "{left}");

    let before = stored(&cluster);
    for (target, moment) in [(RAFT, "holding the clients"), (&sqlite, "the clients use the new store")] {
        let logged = cluster.log().len();
        let mut moving = Process::start(&mut command(&cluster, target), &cluster.dir().join("move.log"));
        while moving.is_running() && !cluster.log()[logged..].contains(moment) {
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
        restart(&mut cluster);
        move_to(&cluster, target);
    }
    assert!(cluster.wait_until_ready().contains("has moved to sqlite"));
    cluster.use_storage_of_config("sqlite");
    fs::write(cluster.config(), fs::read_to_string(cluster.config()).unwrap() + "  hardening: cis\n")
        .unwrap();
    restart(&mut cluster);
    assert!(
        cluster
            .log()
            .contains("does not encrypt Secrets, because this cluster uses the datastore prefix /tenant")
    );
    assert!(!cluster.wait_until_ready().contains("has moved"));
    assert_eq!(stored(&cluster), before);
}
