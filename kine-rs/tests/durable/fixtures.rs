//! The files of earlier releases in `conformance/fixtures` open with all their contents.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use testkit::dir::Dir;
use testkit::etcdctl::Server;
use testkit::ports::free_address;
use testkit::process::{Process, run, stderr};
use testkit::programs::{kine, kine_named_etcd};

const ROOT: &str = "--user=root:rootpw";

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../conformance/fixtures").join(name)
}

pub fn unpack(name: &str, dir: &Path) {
    run(Command::new("tar").args(["--no-same-owner", "-xzf"]).arg(fixture(name)).arg("-C").arg(dir));
}

pub fn decompressed(name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    std::io::copy(&mut flate2::read::GzDecoder::new(fs::File::open(fixture(name)).unwrap()), &mut bytes)
        .unwrap();
    bytes
}

/// A lone member on the directory `data`.
pub fn member(dir: &Path, data: &str) -> Server {
    let program = kine_named_etcd(dir).unwrap();
    let member = ("default".to_owned(), dir.join(data), format!("http://{}", free_address()));
    Server::our_members(&program, &[member]).remove(0)
}

#[test]
fn a_database_opens_and_becomes_a_member() {
    for suffix in ["", "-with-index"] {
        let dir = Dir::new();
        unpack(&format!("sqlite{suffix}.tar.gz"), dir.path());
        let server = Server::kine(&dir.join("sqlite/state.db"));
        assert_contents(&server, suffix);
        assert_eq!(server.log().contains("read the saved copy of the key index"), !suffix.is_empty());
        server.stop();
        fs::create_dir(dir.join("data")).unwrap();
        unpack(&format!("sqlite{suffix}.tar.gz"), &dir.join("data"));
        fs::rename(dir.join("data/sqlite"), dir.join("data/member")).unwrap();
        assert_contents(&member(dir.path(), "data"), suffix);
    }
}

#[test]
fn a_member_opens() {
    for suffix in ["", "-with-index"] {
        let dir = Dir::new();
        unpack(&format!("raft-member{suffix}.tar.gz"), dir.path());
        let server = member(dir.path(), "raft-member");
        assert_contents(&server, suffix);
        assert_eq!(server.log().contains("read the saved copy of the key index"), !suffix.is_empty());
        server.ctl(&[ROOT, "put", "new", "1"]);
    }
}

#[test]
fn a_snapshot_is_restored() {
    let dir = Dir::new();
    fs::write(dir.join("snapshot.db"), decompressed("snapshot.db.gz")).unwrap();
    run(Command::new(kine())
        .args(["snapshot", "restore", "snapshot.db", "--data-dir=data"])
        .current_dir(dir.path()));
    assert_contents(&member(dir.path(), "data"), "");
}

#[test]
fn a_database_of_format_1_opens() {
    let dir = Dir::new();
    fs::write(dir.join("state.db"), decompressed("sqlite-format-1.db.gz")).unwrap();
    let server = Server::kine(&dir.join("state.db"));
    let expected =
        json!([{"key": "YQ==", "value": "MQ==", "create_revision": 2, "mod_revision": 2, "version": 1}]);
    assert_eq!(server.content(0), expected);
}

/// Compares the server's contents with everything in `expected{suffix}.json`.
fn assert_contents(server: &Server, suffix: &str) {
    let expected: Value =
        serde_json::from_slice(&fs::read(fixture(&format!("expected{suffix}.json"))).unwrap()).unwrap();
    let ask = |arguments: &[&str]| server.json(&[&[ROOT], arguments].concat());
    let all = ask(&["get", "", "--from-key"]);
    assert_eq!((&all["kvs"], &all["header"]["revision"]), (&expected["kvs"], &expected["revision"]));
    for (revision, kvs) in expected["history"].as_object().unwrap() {
        assert_eq!(&ask(&["get", "", "--from-key", "--rev", revision])["kvs"], kvs, "revision {revision}");
    }
    let compacted = expected["compact_revision"].as_i64().unwrap();
    let below = server.try_ctl(&[ROOT, "get", "early", &format!("--rev={}", compacted - 1)]);
    assert!(stderr(&below).contains("required revision has been compacted"), "{below:?}");
    let hash = &ask(&["endpoint", "hashkv"])[0]["HashKV"];
    for (name, value) in expected["hashkv"].as_object().unwrap() {
        assert_eq!(&hash[name], value, "{name}");
    }
    let events = expected["events_from_compact_revision"].as_array().unwrap();
    assert_eq!(&events_from(server, compacted, events.len()), events);

    let leases = expected["leases"].as_object().unwrap();
    assert_eq!(ask(&["lease", "list"])["leases"].as_array().unwrap().len(), leases.len());
    for (id, lease) in leases {
        let found = ask(&["lease", "timetolive", "--keys", id]);
        assert_eq!(
            (&found["granted-ttl"], sorted(&found["keys"])),
            (&lease["granted_ttl"], sorted(&lease["keys"]))
        );
    }

    let (auth, status) = (&expected["auth"], ask(&["auth", "status"]));
    assert_eq!((&status["enabled"], &status["authRevision"]), (&auth["enabled"], &auth["revision"]));
    for (user, roles) in auth["users"].as_object().unwrap() {
        assert_eq!(sorted(&ask(&["user", "get", user])["roles"]), sorted(roles), "{user}");
    }
    for (role, permissions) in auth["roles"].as_object().unwrap() {
        assert_eq!(&ask(&["role", "get", role])["perm"], permissions, "{role}");
    }
    assert_eq!(server.ctl(&["--user=reader:readerpw", "get", "txn/a"]), auth["reader_gets_txn/a"]);
    assert!(
        stderr(&server.try_ctl(&["--user=reader:readerpw", "get", "early"])).contains("permission denied")
    );
}

fn events_from(server: &Server, revision: i64, count: usize) -> Vec<Value> {
    let mut watch = server.command(&[
        ROOT,
        "watch",
        "",
        "--prefix",
        "--prev-kv",
        "-w=json",
        &format!("--rev={revision}"),
    ]);
    let mut watch = Process::spawn(watch.stdout(Stdio::piped())).unwrap();
    let replies = BufReader::new(watch.stdout.take().unwrap()).lines();
    let events = |line: String| serde_json::from_str::<Value>(&line).unwrap()["Events"].as_array().cloned();
    replies.filter_map(|line| events(line.unwrap())).flatten().take(count).collect()
}

/// Returns the sorted strings of a JSON list. The list may be missing, because etcdctl omits empty lists.
fn sorted(list: &Value) -> Vec<&str> {
    let mut texts: Vec<_> = list.as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    texts.sort_unstable();
    texts
}
