//! The database file: which files are accepted, which faults it survives, and that it does not grow without need.

use rusqlite::Connection;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use testkit::dir::{Dir, text};
use testkit::disk::{self, Disk, fill};
use testkit::etcdctl::Server;
use testkit::process::{run, stderr};
use testkit::programs;

const MIB: usize = 1 << 20;

/// Standard error of our kine when it refuses a database.
pub fn refused(database: &Path) -> String {
    let output = Command::new(programs::kine())
        .args(["--listen-address", "127.0.0.1:0", "--metrics-bind-address", "0", "--endpoint"])
        .arg(format!("sqlite://{}", database.display()))
        .output()
        .expect("kine runs");
    assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
    stderr(&output)
}

/// Puts a value that is too long for a command-line argument.
fn put_large(server: &Server, key: &str, len: usize) -> bool {
    let mut child = server
        .command(&["put", key])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("etcdctl runs");
    let mut stdin = child.stdin.take().expect("piped");
    stdin.write_all(&vec![b'v'; len]).expect("etcdctl reads");
    drop(stdin);
    child.wait().expect("our child").success()
}

pub fn beside(database: &Path, suffix: &str) -> PathBuf {
    let mut name = database.to_owned().into_os_string();
    name.push(suffix);
    name.into()
}

fn size(path: &Path) -> u64 {
    std::fs::metadata(path).map_or(0, |metadata| metadata.len())
}

/// Creates a database with one key and closes it cleanly.
fn closed(dir: &Dir) -> PathBuf {
    let database = dir.join("state.db");
    let server = Server::kine(&database);
    server.ctl(&["put", "k", "v"]);
    server.stop();
    database
}

fn assert_untouched(database: &Path, message: &str) {
    let before = std::fs::read(database).expect("the database");
    let said = refused(database);
    assert!(said.contains(message) && said.contains(text(database)), "{said}");
    assert!(std::fs::read(database).expect("the database") == before, "it was changed");
    for suffix in ["-wal", "-shm", "-journal"] {
        assert!(!beside(database, suffix).exists(), "{suffix}");
    }
}

#[test]
fn a_newer_format_is_refused_and_not_touched() {
    let dir = Dir::new();
    let database = closed(&dir);
    let connection = Connection::open(&database).expect("a database");
    connection.pragma_update(None, "user_version", 3).expect("written");
    connection.close().expect("closed");
    assert_untouched(&database, "has format 3, but this release supports formats up to 2");
}

/// The tables of format 1, with an entry for every row.
const FORMAT_1: &str = "
    CREATE TABLE rows (location INTEGER PRIMARY KEY, revision INTEGER NOT NULL, sub INTEGER NOT NULL, key BLOB NOT NULL,
        create_revision INTEGER NOT NULL, version INTEGER NOT NULL, lease INTEGER NOT NULL, value BLOB NOT NULL) STRICT;
    CREATE TABLE records (bucket INTEGER NOT NULL, key BLOB NOT NULL, value BLOB NOT NULL, PRIMARY KEY (bucket, key))
        STRICT, WITHOUT ROWID;
    CREATE TRIGGER index_void_by_delete AFTER DELETE ON rows
    BEGIN DELETE FROM records WHERE bucket = 0 AND key = CAST('index' AS BLOB); END;
    INSERT INTO records VALUES (0, CAST('cluster_id' AS BLOB), x'0000000000000007'),
        (0, CAST('member_id' AS BLOB), x'0000000000000008'), (0, CAST('term' AS BLOB), x'0000000000000005'),
        (0, CAST('index' AS BLOB), x'00000000000000000000000000000001');
    INSERT INTO rows VALUES (4, 2, 0, CAST('a' AS BLOB), 2, 1, 0, CAST('one' AS BLOB)),
        (5, 3, 0, CAST('a' AS BLOB), 2, 2, 0, zeroblob(9000)), (7, 4, 0, CAST('b' AS BLOB), 4, 1, 0, CAST('two' AS BLOB)),
        (8, 4, 1, CAST('c' AS BLOB), 4, 1, 0, CAST('three' AS BLOB)), (9, 5, 0, CAST('c' AS BLOB), 0, 0, 0, x'');
    PRAGMA application_id = 1802071653;
    PRAGMA user_version = 1";

#[test]
fn a_database_of_format_1_is_upgraded_once() {
    let dir = Dir::new();
    let database = dir.join("state.db");
    let connection = Connection::open(&database).expect("a database");
    connection.execute_batch(FORMAT_1).expect("tables");
    connection.close().expect("closed");
    for start in 0..2 {
        let server = Server::kine(&database);
        // The log covers both starts of the server.
        assert_eq!(server.log().matches("upgraded a database of format 1").count(), 1);
        assert_eq!(server.ctl(&["get", "a", "--rev", "2", "--print-value-only"]), "one\n");
        assert_eq!(server.ctl(&["get", "a", "--print-value-only"]).len(), 9001);
        assert_eq!(server.ctl(&["get", "c", "--rev", "4", "--print-value-only"]), "three\n");
        let all = server.json(&["get", "", "--prefix", "--keys-only"]);
        assert_eq!((&all["count"], &all["header"]["cluster_id"]), (&2.into(), &7.into()));
        assert_eq!(all["header"]["revision"], 5 + 3 * start as i64);
        server.ctl(&["put", &format!("new{start}"), "value"]);
        server.ctl(&["del", &format!("new{start}")]);
        server.ctl(&["put", "b", "again"]);
        server.stop();
    }
}

#[test]
fn a_newer_format_that_was_not_closed_in_order_keeps_its_wal() {
    let dir = Dir::new();
    let database = closed(&dir);
    let copy = dir.join("copy.db");
    let connection = Connection::open(&database).expect("a database");
    connection.pragma_update(None, "user_version", 3).expect("written");
    for suffix in ["", "-wal"] {
        std::fs::copy(beside(&database, suffix), beside(&copy, suffix)).expect("room");
    }
    let read =
        || [std::fs::read(&copy).expect("a file"), std::fs::read(beside(&copy, "-wal")).expect("a file")];
    let before = read();
    assert!(refused(&copy).contains("has format 3"));
    assert!(read() == before);
}

#[test]
fn a_database_of_another_program_is_refused_and_not_touched() {
    let dir = Dir::new();
    let database = dir.join("theirs.db");
    let connection = Connection::open(&database).expect("a database");
    connection.execute_batch("CREATE TABLE t (a); INSERT INTO t VALUES (1)").expect("a table");
    connection.close().expect("closed");
    assert_untouched(&database, "is a database of another program");
}

#[test]
fn a_damaged_database_is_refused_by_name() {
    let dir = Dir::new();
    let database = closed(&dir);
    let good = std::fs::read(&database).expect("the database");
    for (from, to) in [(0, 16), (100, 200), (1024, 1500), (2048, 2500)] {
        let mut bad = good.clone();
        bad[from..to].fill(0xa5);
        std::fs::write(&database, &bad).expect("room");
        let said = refused(&database);
        assert!(said.contains("corrupt") && said.contains(text(&database)), "bytes {from} to {to}: {said}");
    }
    std::fs::write(&database, &good).expect("room");
    let server = Server::kine(&database);
    assert_eq!(server.ctl(&["get", "k", "--print-value-only"]), "v\n");
    server.stop();
}

#[test]
fn a_database_with_numbers_that_no_store_reaches_is_refused_as_corrupt() {
    const FLOOR: &str = "INSERT OR REPLACE INTO records VALUES (0, CAST('revision_floor' AS BLOB), ?1)";
    const LEASE: &str = "INSERT INTO records VALUES (1, CAST('12345678' AS BLOB), ?1)";
    let dir = Dir::new();
    let database = closed(&dir);
    let good = std::fs::read(&database).expect("the database");
    for (change, number, message) in [
        (FLOOR, i64::MAX, "revision 9223372036854775807"),
        (FLOOR, (1 << 62) + 1, "revision 4611686018427387905"),
        (LEASE, i64::MAX, "record \"12345678\" of bucket 1 cannot be read"),
        (LEASE, 0, "record \"12345678\" of bucket 1 cannot be read"),
    ] {
        std::fs::write(&database, &good).expect("room");
        let connection = Connection::open(&database).expect("a database");
        connection.execute(change, [number.to_be_bytes()]).expect("a record");
        drop(connection);
        let said = refused(&database);
        assert!(said.contains("corrupt") && said.contains(message), "{change} {number}: {said}");
    }
}

#[test]
fn a_second_process_is_refused_with_the_name_of_the_first() {
    let dir = Dir::new();
    let database = dir.join("state.db");
    let server = Server::kine(&database);
    let said = refused(&database);
    let owner = format!("in use by process {} (", server.id());
    assert!(said.contains(&owner) && said.contains(text(&database)), "{said}");
    server.ctl(&["put", "k", "v"]);
    // The lock is released when its process ends, even by a kill.
    server.kill();
    let server = Server::kine(&database);
    assert_eq!(server.ctl(&["get", "k", "--print-value-only"]), "v\n");
    server.stop();
}

#[test]
fn the_wal_stays_small_under_load_with_readers() {
    const WAL_BYTES_MAX: u64 = 64 << 20;
    let dir = Dir::new();
    let database = dir.join("state.db");
    let server = Server::kine(&database);
    let done = AtomicBool::new(false);
    let mut largest = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                server.ctl(&["get", "", "--from-key", "--limit", "20"]);
            }
        });
        let writers: Vec<_> = (0..3)
            .map(|writer| {
                let server = &server;
                scope.spawn(move || (0..50).all(|n| put_large(server, &format!("{writer}/{n}"), MIB)))
            })
            .collect();
        while writers.iter().any(|writer| !writer.is_finished()) {
            largest = largest.max(size(&beside(&database, "-wal")));
            std::thread::yield_now();
        }
        done.store(true, Ordering::Relaxed);
        assert!(writers.into_iter().all(|writer| writer.join().expect("a writer")));
    });
    assert!(largest > 0 && largest < WAL_BYTES_MAX, "{largest} bytes");
    server.stop();
}

#[test]
fn space_goes_back_to_the_file_system_after_a_compaction() {
    let dir = Dir::new();
    let database = dir.join("state.db");
    let server = Server::kine(&database);
    for n in 0..40 {
        assert!(put_large(&server, &format!("large/{}", n % 10), MIB));
    }
    server.ctl(&["del", "large/", "--prefix"]);
    let revision = server.json(&["get", "x"])["header"]["revision"].to_string();
    server.ctl(&["compact", &revision, "--physical"]);
    server.ctl(&["defrag"]);
    let left = size(&database);
    assert!(left < MIB as u64, "{left} bytes are left");

    // Free space is returned to the file system even without a defragmentation, if no write has used it between two compactions.
    for n in 0..40 {
        assert!(put_large(&server, &format!("large/{}", n % 10), MIB));
    }
    server.ctl(&["del", "large/", "--prefix"]);
    let compact = |way: &[&str]| {
        server.ctl(&["put", "small", "v"]);
        let revision = server.json(&["get", "x"])["header"]["revision"].to_string();
        server.ctl(&[&["compact", &revision], way].concat());
    };
    compact(&["--physical"]);
    assert!(size(&database) > 20 * MIB as u64);
    server.ctl(&["put", "small", "v"]);
    compact(&[]);
    let allocated = || server.json(&["endpoint", "status"])[0]["Status"]["dbSize"].as_u64().expect("a size");
    let deadline = Instant::now() + Duration::from_secs(30);
    while allocated() > 6 * MIB as u64 {
        assert!(Instant::now() < deadline, "{} bytes are left", allocated());
    }
    server.stop();
}

/// Builds the preloaded library that makes system calls fail.
pub fn fault_library(dir: &Dir) -> PathBuf {
    let library = dir.join("fault.so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/durable/fault.c");
    run(Command::new("gcc").args(["-shared", "-fPIC", "-O1", "-o", text(&library), text(&source), "-ldl"]));
    library
}

/// Starts a server with the fault library. Writing a fault to the file `fault` makes the server's system calls on the
/// database fail.
pub fn faulty(database: &Path, library: &Path, fault: &Path) -> Server {
    Server::kine_with(database, |command| {
        command.env("LD_PRELOAD", library).env("FAULT_FILE", fault);
    })
}

#[test]
fn a_failed_write_or_sync_ends_the_process_and_acknowledges_nothing() {
    const EIO: i32 = 5;
    let dir = Dir::new();
    let library = fault_library(&dir);
    for (call, spared) in [("sync", 0), ("sync", 1), ("sync", 9), ("write", 0), ("write", 1), ("write", 400)]
    {
        let database = dir.join(&format!("{call}-{spared}.db"));
        let fault = dir.join("fault");
        let mut server = faulty(&database, &library, &fault);
        assert!(put_large(&server, "key/before", 10));
        std::fs::write(&fault, format!("{call} {EIO} {spared}")).expect("room");
        let mut acknowledged = vec!["key/before".to_owned()];
        // Write enough data that a checkpoint runs too.
        for n in 0..60 {
            let key = format!("key/{n:02}");
            if server.has_ended() || !put_large(&server, &key, MIB / 2) {
                break;
            }
            acknowledged.push(key);
        }
        let log = server.log();
        assert!(!server.ended().success(), "{call} {spared}: {log}");
        std::fs::remove_file(&fault).expect("ours");
        let server = Server::kine(&database);
        let found = server.ctl(&["get", "key/", "--prefix", "--keys-only"]);
        for key in &acknowledged {
            assert!(found.contains(key.as_str()), "{call} {spared}: {key} was acknowledged and is gone");
        }
        assert!(
            server.log().contains("stopping: the store can no longer guarantee durability"),
            "{}",
            server.log()
        );
        server.stop();
    }
}

#[test]
fn a_full_disk_raises_nospace_until_there_is_space_again() {
    const ENOSPC: i32 = 28;
    /// The user's disk quota is exceeded.
    const EDQUOT: i32 = 122;
    let dir = Dir::new();
    let library = fault_library(&dir);
    let (database, fault) = (dir.join("state.db"), dir.join("fault"));
    let mut server = faulty(&database, &library, &fault);
    let alarms_are_over = || {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !server.ctl(&["alarm", "list"]).is_empty() {
            assert!(Instant::now() < deadline, "the alarm is still raised");
        }
    };
    server.ctl(&["put", "k", "v"]);
    std::fs::write(&fault, format!("write {ENOSPC} 0")).expect("room");
    let put = || stderr(&server.try_ctl(&["put", "k", "w"]));
    for _ in 0..3 {
        let said = put();
        assert!(said.contains("etcdserver: mvcc: database space exceeded"), "{said}");
    }
    assert_eq!(server.ctl(&["get", "k", "--print-value-only"]), "v\n");
    assert!(server.ctl(&["alarm", "list"]).contains("alarm:NOSPACE"));
    // A delete does not grow the store permanently, but it too can't be written while the disk is full.
    let said = stderr(&server.try_ctl(&["del", "k"]));
    assert!(said.contains("database space exceeded"), "{said}");
    server.json(&["endpoint", "status"]);
    std::fs::remove_file(&fault).expect("ours");
    // The next write is accepted, although nobody has disarmed an alarm.
    server.ctl(&["put", "k", "w"]);
    assert_eq!(server.ctl(&["alarm", "list"]), "");
    // The alarm also clears by itself while nobody writes.
    std::fs::write(&fault, format!("write {ENOSPC} 0")).expect("room");
    assert!(put().contains("database space exceeded"));
    std::fs::remove_file(&fault).expect("ours");
    alarms_are_over();
    std::fs::write(&fault, format!("write {EDQUOT} 0")).expect("room");
    assert!(put().contains("database space exceeded"));
    std::fs::remove_file(&fault).expect("ours");
    server.ctl(&["put", "k", "x"]);
    // SQLite writes the WAL index last. If that write finds no space, the commit is refused, so a restart must not recover it.
    std::fs::write(&fault, format!("shm {ENOSPC} 0")).expect("room");
    let refused = (0..20).map(|n| format!("large/{n:02}")).find(|key| !put_large(&server, key, MIB / 2));
    let refused = refused.expect("the index has to grow with the WAL");
    assert!(!server.has_ended(), "{}", server.log());
    server.kill();
    std::fs::remove_file(&fault).expect("ours");
    let server = Server::kine(&database);
    assert_eq!(server.ctl(&["get", "k", "--print-value-only"]), "x\n");
    let found = server.ctl(&["get", "large/", "--prefix", "--keys-only"]);
    assert!(!found.contains(&refused), "{refused} was refused, and is there");
    server.stop();
}

#[test]
fn a_full_disk_leaves_space_to_delete_and_a_store_starts_on_it() {
    let test = "a_full_disk_leaves_space_to_delete_and_a_store_starts_on_it";
    if !disk::is_possible(test) {
        return;
    }
    let dir = Dir::new();
    let mount = dir.join("disk");
    std::fs::create_dir(&mount).expect("room");
    let _disk = Disk::mount(&mount).expect("a disk");
    let database = mount.join("state.db");
    let server = Server::kine(&database);
    let ballast = fill(&mount, 100 * MIB as u64);
    let stored = (0..200).take_while(|n| put_large(&server, &format!("key/{n:03}"), MIB)).count();
    assert!((20..200).contains(&stored), "{stored} values of 1 MiB");
    assert!(server.ctl(&["alarm", "list"]).contains("alarm:NOSPACE"));
    server.ctl(&["del", "key/001", "key/999"]);
    let revision = server.json(&["get", "x"])["header"]["revision"].to_string();
    server.ctl(&["compact", &revision, "--physical"]);
    // The file has space for new values now.
    let is_over = |server: &Server| {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !server.ctl(&["alarm", "list"]).is_empty() {
            assert!(Instant::now() < deadline, "the alarm is still raised");
        }
    };
    is_over(&server);
    assert!(put_large(&server, "key/001", MIB));

    fill(&mount, 0);
    server.kill();
    let server = Server::kine(&database);
    assert_eq!(server.ctl(&["get", "key/", "--prefix", "--keys-only"]), "key/000\n\nkey/001\n\n");
    std::fs::remove_file(ballast).expect("ours");
    is_over(&server);
    server.ctl(&["put", "k", "v"]);
    server.stop();
}

#[test]
fn writes_wait_for_another_program_that_holds_the_write_lock() {
    let dir = Dir::new();
    let database = dir.join("state.db");
    let server = Server::kine(&database);
    server.ctl(&["put", "k", "v"]);
    let operator = Connection::open(&database).expect("a database");
    operator.execute_batch("BEGIN IMMEDIATE").expect("a write transaction");
    std::thread::scope(|scope| {
        let put = scope.spawn(|| server.ctl(&["put", "k", "w"]));
        let holder = format!("process {} (", std::process::id());
        let deadline = Instant::now() + Duration::from_secs(30);
        while !server.log().contains(&holder) {
            assert!(Instant::now() < deadline, "the holder is not named: {}", server.log());
            std::thread::yield_now();
        }
        assert_eq!(server.ctl(&["get", "k", "--print-value-only", "--consistency", "s"]), "v\n");
        operator.execute_batch("ROLLBACK").expect("the end of the transaction");
        assert_eq!(put.join().expect("a put"), "OK\n");
    });

    // Another program's write lock must not prevent a running or starting server from stopping.
    operator.execute_batch("BEGIN IMMEDIATE").expect("a write transaction");
    let waits = |log: &str, times: usize| {
        let deadline = Instant::now() + Duration::from_secs(30);
        while log_of(&database).matches(log).count() < times {
            assert!(Instant::now() < deadline, "{log} is missing: {}", log_of(&database));
            std::thread::yield_now();
        }
    };
    const HELD: &str = "holds the write lock of the database";
    let times = log_of(&database).matches(HELD).count();
    let mut put = server.command(&["put", "k", "lost"]).stderr(Stdio::null()).spawn().expect("etcdctl runs");
    waits(HELD, times + 1);
    run(Command::new("kill").arg(server.id().to_string()));
    server.ended();
    put.kill().and_then(|()| put.wait()).expect("our child");
    let mut interrupted = Command::new(programs::kine())
        .args(["--listen-address", "127.0.0.1:0", "--metrics-bind-address", "0", "--endpoint"])
        .arg(format!("sqlite://{}", database.display()))
        .stderr(Stdio::piped())
        .spawn()
        .expect("kine runs");
    let mut lines = BufReader::new(interrupted.stderr.take().expect("piped")).lines();
    assert!(lines.any(|line| line.expect("text").contains(HELD)), "it ended by itself");
    run(Command::new("kill").arg(interrupted.id().to_string()));
    interrupted.wait().expect("our child");
    std::thread::scope(|scope| {
        let times = log_of(&database).matches(HELD).count();
        // A server is killed when the thread that started it exits, so this thread starts it and the new thread holds the lock.
        scope.spawn(move || {
            waits(HELD, times + 1);
            operator.execute_batch("ROLLBACK").expect("the end of the transaction");
        });
        let server = Server::kine(&database);
        assert_eq!(server.ctl(&["get", "k", "--print-value-only"]), "w\n");
        server.stop();
    });
}

/// The log of all servers on a database.
fn log_of(database: &Path) -> String {
    std::fs::read_to_string(database.with_extension("log")).expect("a log")
}
