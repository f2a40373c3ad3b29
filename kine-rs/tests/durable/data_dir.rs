//! A start never deletes, replaces or renumbers data that exists, whatever its flags are.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kine_rs::backend::{DataDirState, RaftOptions, RaftStart, mark_joining};
use serde_json::{Value, json};
use testkit::dir::Dir;
use testkit::etcdctl::Server;
use testkit::http;
use testkit::ports::free_address;
use testkit::process::{Process, run};
use testkit::programs::{kine, kine_named_etcd};
use testkit::wait::until;

use crate::fixtures::{decompressed, member, unpack};

/// A database of an earlier release, which contains the key `a`. That release ran under the name `etcd`, with the cluster token
/// `first`, and with the peer URL, ids and term below.
const EARLIER: &str = "sqlite-format-1.db.gz";
const EARLIER_PEER_URL: &str = "http://10.77.0.1:2390";
const EARLIER_IDS: (u64, u64) = (0x377c_dbf1_44bb_12af, 0xa95c_b5a4_0a6d_2766);
const EARLIER_TERM: u64 = 2;

/// Our binary under the name `etcd`, with `data` as its data directory.
struct Machine {
    dir: Dir,
}

impl Machine {
    fn new() -> Machine {
        let dir = Dir::new();
        fs::create_dir_all(dir.join("data/member")).unwrap();
        Machine { dir }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.join("data/member").join(name)
    }

    fn put_earlier_database(&self) {
        fs::write(self.file("state.db"), decompressed(EARLIER)).unwrap();
    }

    /// Adds one kind of data to the data directory. `part` is a name from the table of cases below.
    fn add(&self, part: &str) {
        let of_member = |name: &str| {
            unpack("raft-member.tar.gz", self.dir.path());
            fs::rename(self.dir.join("raft-member/member").join(name), self.file(name)).unwrap();
        };
        let write = |name: &str, content: &str| {
            fs::create_dir_all(self.file(name).parent().unwrap()).unwrap();
            fs::write(self.file(name), content).unwrap();
        };
        match part {
            "database" => self.put_earlier_database(),
            "empty-database" => write("state.db", ""),
            "database-log" => write("state.db-wal", "frames"),
            "log" => of_member("raft"),
            "rows" => of_member("state.rows"),
            "no-identity" => fs::remove_file(self.file("raft/identity")).unwrap(),
            "set-aside" => fs::rename(self.file("state.rows"), self.file("state.rows.damaged")).unwrap(),
            "unreadable-rows" => write("state.rows/0000000000000001.rows", "garbage"),
            "joining" => mark_joining(&self.file("raft")).unwrap(),
            "failed-join" => drop(self.refusal(&["--initial-cluster-state=existing"])),
            "restored" => {
                fs::write(self.dir.join("snapshot.db"), decompressed("snapshot.db.gz")).unwrap();
                let arguments = ["snapshot", "restore", "snapshot.db", "--data-dir=data"];
                run(Command::new(kine()).args(arguments).current_dir(self.dir.path()));
            }
            "imported" => write("state.rows/imported", ""),
            "converting" => fs::rename(self.file("raft"), self.file("raft.converted")).unwrap(),
            "etcd" => write("wal/0.wal", ""),
            _ => panic!("{part}"),
        }
    }

    fn spawn(&self, flags: &[&str]) -> (Process, std::net::SocketAddr) {
        let (address, peer) = (free_address(), format!("http://{}", free_address()));
        let mut command = Command::new(kine_named_etcd(self.dir.path()).unwrap());
        let url = format!("http://{address}");
        command.args(["--data-dir=data", "--listen-client-urls", &url, "--advertise-client-urls", &url]);
        command.args(["--listen-peer-urls", &peer]).args(flags).current_dir(self.dir.path());
        fs::write(self.dir.join("log"), "").unwrap();
        (Process::start(&mut command, &self.dir.join("log")), address)
    }

    /// Starts with these flags, and returns the replies to a read of the key `a`, to Status and to MemberList.
    fn served(&self, flags: &[&str]) -> [Value; 3] {
        let (mut process, address) = self.spawn(flags);
        let log = || fs::read_to_string(self.dir.join("log")).unwrap();
        until("the member to serve", || {
            assert!(process.is_running(), "{}", log());
            log().contains("ready to serve").then_some(())
        });
        let calls =
            [("kv/range", r#"{"key":"YQ=="}"#), ("maintenance/status", "{}"), ("cluster/member/list", "{}")];
        calls.map(|(path, body)| {
            serde_json::from_str(&http::post(address, &format!("/v3/{path}"), body).body).unwrap()
        })
    }

    /// The log of a start that must fail.
    fn refusal(&self, flags: &[&str]) -> String {
        assert_eq!(self.spawn(flags).0.wait_for_exit().code(), Some(1));
        fs::read_to_string(self.dir.join("log")).unwrap()
    }

    /// All files except lock files, with their checksums.
    fn files(&self) -> BTreeMap<PathBuf, u32> {
        let (mut files, mut dirs) = (BTreeMap::new(), vec![self.file("")]);
        while let Some(dir) = dirs.pop() {
            for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
                if path.is_dir() {
                    dirs.push(path);
                } else if path.extension().is_none_or(|extension| extension != "lock") {
                    files.insert(path.clone(), crc32c::crc32c(&fs::read(path).unwrap()));
                }
            }
        }
        files
    }
}

fn number(field: &Value) -> u64 {
    field.as_str().unwrap().parse().unwrap()
}

#[test]
fn every_data_directory_has_one_state_or_an_error_with_a_remedy() {
    let table = [
        ("", "Empty"),
        ("empty-database", "Empty"),
        ("failed-join", "Empty"),
        ("joining", "Joining"),
        ("failed-join joining", "Joining"),
        ("etcd", "Etcd"),
        ("etcd empty-database", "Etcd"),
        ("database", "Database"),
        ("database-log", "Database"),
        ("database etcd", "Database"),
        ("failed-join database", "Database"),
        ("restored imported database", "Database"),
        ("restored imported database log", "Database"),
        ("log rows converting", "Database"),
        ("restored", "Restored"),
        ("restored etcd", "Restored"),
        ("log", "Member"),
        ("log rows", "Member"),
        ("log rows etcd empty-database", "Member"),
        ("log rows no-identity", "Member"),
        ("log rows set-aside", "Member"),
        ("log rows database", "two stores"),
        ("log rows imported database", "two stores"),
        ("log database", "two stores"),
        ("restored database", "two stores"),
        ("rows", "its raft log"),
        ("rows set-aside", "its raft log"),
        ("unreadable-rows", "its raft log"),
        ("joining database", "marked to join"),
        ("restored joining", "marked to join"),
    ];
    for (parts, expected) in table {
        let machine = Machine::new();
        parts.split_whitespace().for_each(|part| machine.add(part));
        let (data_dir, before) = (machine.dir.join("data"), machine.files());
        match DataDirState::read(&RaftOptions::in_data_dir(&data_dir, RaftStart::Existing), Some(&data_dir)) {
            Ok(state) => assert_eq!(format!("{state:?}"), expected, "{parts}"),
            Err(error) => {
                let error = error.to_string();
                assert!(error.contains(expected) && error.contains(" away"), "{parts}: {error}");
                assert!(machine.refusal(&[]).contains(expected), "{parts}");
            }
        }
        assert_eq!(machine.files(), before, "{parts}");
    }
}

#[test]
fn flags_of_a_first_start_have_no_effect_on_the_database_of_an_earlier_release() {
    let flags: [&[&str]; 4] = [
        &["--initial-cluster-state=existing"],
        &["--initial-cluster-token=other"],
        &["--initial-cluster=default=http://localhost:2380,b=http://127.0.0.1:1,c=http://127.0.0.1:2"],
        &["--initial-cluster=other=http://127.0.0.1:1", "--initial-cluster-state=existing"],
    ];
    for flags in flags {
        let machine = Machine::new();
        machine.put_earlier_database();
        // The first start converts the database, and the second start opens the result.
        for _ in 0..2 {
            let [read, status, list] = machine.served(flags);
            assert_eq!(read["kvs"][0]["value"], "MQ==", "{flags:?}");
            assert_eq!(
                (number(&read["header"]["cluster_id"]), number(&read["header"]["member_id"])),
                EARLIER_IDS
            );
            assert!(
                number(&status["raftTerm"]) > EARLIER_TERM && number(&status["raftIndex"]) > 2,
                "{status}"
            );
            assert_eq!(list["members"].as_array().unwrap().len(), 1);
            assert_eq!(list["members"][0]["peerURLs"], json!([EARLIER_PEER_URL]));
        }
        // Earlier releases refuse a database whose format they do not know.
        let stub = rusqlite::Connection::open(machine.file("state.db")).unwrap();
        assert!(stub.pragma_query_value(None, "user_version", |row| row.get::<_, i64>(0)).unwrap() > 2);
    }
}

#[test]
fn a_store_keeps_its_ids_term_and_index_when_it_becomes_a_member() {
    for is_etcd in [false, true] {
        let machine = Machine::new();
        let start = || match is_etcd {
            true => Server::etcd(&machine.dir.join("data"), &format!("http://{}", free_address())),
            false => Server::kine(&machine.file("state.db")),
        };
        let status = |server: &Server| server.json(&["endpoint", "status"])[0]["Status"].take();
        start().stop();
        let server = start();
        for _ in 0..10 {
            server.ctl(&["put", "a", "1"]);
        }
        let before = status(&server);
        server.stop();
        let after = status(&member(machine.dir.path(), "data"));
        assert_eq!(machine.file("snap").is_file(), is_etcd, "no etcd starts there any more");
        for field in ["cluster_id", "member_id", "revision"] {
            assert_eq!(after["header"][field], before["header"][field], "{field}");
        }
        for field in ["raftTerm", "raftIndex"] {
            assert!(after[field].as_u64() > before[field].as_u64(), "{before} {after}");
        }
    }
}

#[test]
fn a_conversion_keeps_the_table_of_a_go_kine_and_replaces_no_earlier_copy() {
    let machine = Machine::new();
    fs::write(machine.file("state.db"), decompressed("../go-kine/0.16.4.db.gz")).unwrap();
    fs::write(machine.file("state.db-wal"), decompressed("../go-kine/0.16.4.db-wal.gz")).unwrap();
    fs::write(machine.file("state.db.moved"), "an earlier copy").unwrap();
    let [read, ..] = machine.served(&[]);
    let kept = rusqlite::Connection::open(machine.file("state.db.moved.2")).unwrap();
    let last: u64 = kept
        .query_row("SELECT max(id) FROM kine_before_takeover", [], |row| row.get::<_, i64>(0))
        .unwrap() as u64;
    assert_eq!(number(&read["header"]["revision"]), last);
    assert_eq!(fs::read(machine.file("state.db.moved")).unwrap(), b"an earlier copy");
}

#[test]
fn a_lone_member_that_began_with_data_does_not_start_without_its_rows() {
    for part in ["database", "restored"] {
        let machine = Machine::new();
        machine.add(part);
        let [before, ..] = machine.served(&[]);
        fs::rename(machine.file("state.rows"), machine.file("moved")).unwrap();
        assert!(machine.refusal(&[]).contains("state.rows is missing or empty"), "{part}");
        fs::rename(machine.file("moved"), machine.file("state.rows")).unwrap();
        let [after, ..] = machine.served(&[]);
        assert_eq!((&after["kvs"], &after["message"]), (&before["kvs"], &before["message"]));
    }
}

#[test]
fn a_conversion_that_fails_leaves_the_database_as_it_was() {
    let machine = Machine::new();
    machine.put_earlier_database();
    let before = machine.files();
    let secure = format!("--listen-peer-urls=https://{}", free_address());
    let files = ["--peer-cert-file=missing", "--peer-key-file=missing", "--peer-trusted-ca-file=missing"];
    let log = machine.refusal(&[&files[..], &[&secure]].concat());
    assert!(log.contains("migrating the database") && log.contains("missing"), "{log}");
    assert_eq!(machine.files(), before);
    assert_eq!(machine.served(&[])[0]["kvs"][0]["value"], "MQ==");
}

#[test]
fn an_interrupted_conversion_begins_again_from_the_database() {
    for parts in ["restored imported database", "restored imported database log"] {
        let machine = Machine::new();
        parts.split_whitespace().for_each(|part| machine.add(part));
        let [read, ..] = machine.served(&[]);
        assert_eq!(
            (&read["kvs"][0]["value"], number(&read["header"]["cluster_id"])),
            (&json!("MQ=="), EARLIER_IDS.0)
        );
        // The conversion has finished, so the same database file now counts as a second store.
        machine.put_earlier_database();
        assert!(machine.refusal(&[]).contains("two stores"));
    }
}

#[test]
fn restored_data_and_a_member_without_its_identity_join_no_cluster() {
    for parts in ["restored", "log rows no-identity"] {
        let machine = Machine::new();
        parts.split_whitespace().for_each(|part| machine.add(part));
        let [read, ..] = machine.served(&["--initial-cluster-state=existing"]);
        // Only the existing data has authentication enabled, so this refusal shows that the member serves that data.
        assert!(read["message"].as_str().unwrap().contains("user name is empty"), "{parts}: {read}");
    }
}

fn refusal_of_kine(dir: &Path, listen: &str) -> String {
    let mut command = Command::new(kine());
    command.args(["--endpoint=sqlite://state.db", "--metrics-bind-address=0", "--listen-address", listen]);
    let mut process = Process::start(command.current_dir(dir), &dir.join("log"));
    assert_eq!(process.wait_for_exit().code(), Some(1));
    fs::read_to_string(dir.join("log")).unwrap()
}

#[test]
fn a_socket_never_replaces_a_file() {
    let dir = Dir::new();
    fs::write(dir.join("state.db"), decompressed(EARLIER)).unwrap();
    assert!(refusal_of_kine(dir.path(), "unix://state.db").contains("exists but is not a socket"));
    assert_eq!(fs::read(dir.join("state.db")).unwrap(), decompressed(EARLIER));
}

#[test]
fn a_write_ahead_log_without_its_database_is_kept() {
    let dir = Dir::new();
    let server = Server::kine(&dir.join("state.db"));
    server.ctl(&["put", "a", "1"]);
    server.kill();
    fs::rename(dir.join("state.db"), dir.join("moved")).unwrap();
    assert!(refusal_of_kine(dir.path(), "unix://socket").contains("write-ahead log state.db-wal has data"));
    fs::rename(dir.join("moved"), dir.join("state.db")).unwrap();
    assert_eq!(Server::kine(&dir.join("state.db")).ctl(&["get", "a"]), "a\n1\n");
}

#[test]
fn the_priority_of_serving_threads_is_a_setting() {
    if !testkit::requirement::is_root("the_priority_of_serving_threads_is_a_setting") {
        return;
    }
    // The test may be unable to raise priorities, or may already run at another priority, which the server would keep.
    let may_raise = Command::new("nice").args(["-n", "-1", "nice"]).output().unwrap().stdout == b"-1\n";
    for (flags, expected) in [(&[][..], -5), (&["--serving-nice", "-2"], -2), (&["--serving-nice=0"], 0)] {
        let dir = Dir::new();
        let server = Server::kine_with(&dir.join("state.db"), |command| {
            command.args(flags);
        });
        let nice = |task: std::io::Result<fs::DirEntry>| {
            let stat = fs::read_to_string(task.ok()?.path().join("stat")).ok()?;
            stat.rsplit_once(") ")?.1.split(' ').nth(16)?.parse::<i32>().ok()
        };
        let lowest =
            || fs::read_dir(format!("/proc/{}/task", server.id())).unwrap().filter_map(nice).min().unwrap();
        until("the priority", || {
            (if may_raise { lowest() == expected } else { lowest() >= 0 }).then_some(())
        });
    }
    assert!(Machine::new().refusal(&["--serving-nice=1"]).contains("is not between -20 and 0"));
}
