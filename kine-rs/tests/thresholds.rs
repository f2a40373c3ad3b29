//! The soak test on servers with small thresholds (see `kine_rs::threshold`), which check their invariants after every change. Together
//! the runs must reach every threshold in the source, so a new threshold is either crossed here or fails this test.
//!
//! Other sizes are settings already, or are crossed at their real value:
//!
//! | size | test |
//! |---|---|
//! | files of the raft log, log kept for followers, size of a message | the simulator and `raftstore/src/log/tests.rs`; small thresholds also shrink the log |
//! | value cache, replies kept for repeated requests, keys sorted together | unit tests of `store/cache.rs`, `store/driver/answers.rs` and `mvcc/range.rs` |
//! | memory budgets and limits | `kine-rs/tests/overload` |
//! | levels and overflow pages of a snapshot file | unit tests of `kine-bbolt`, `kine-rs/tests/bbolt_etcd.rs` |
//! | revisions and locations across 2^32 and 2^56, negative lease ids | `kine-rs/tests/sizes`; restores of the soak test |
//! | locations of one row file (32 bits) | `rows_whose_locations_are_more_than_32_bits_apart_never_share_a_file` |

#![cfg(debug_assertions)]

use conformance::soak::{self, Config, Length, Storage};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{PutRequest, RangeRequest};
use rustix::process::{Pid, Signal};
use std::fs;
use std::path::Path;
use testkit::database::{Database, Engine};
use testkit::server::{Flavor, Options, Server};

const KEYS: usize = 1200;
const BYTES: u64 = 400_000;
/// A few thresholds are reached only if requests overlap. If one pass misses them, the next pass tries other seeds.
const PASSES_MAX: u64 = 6;

#[test]
fn every_threshold_is_crossed_and_all_answers_are_right() {
    let reached = tempfile::NamedTempFile::new().unwrap();
    // SAFETY: this is the only test of its process, and it has started no thread yet.
    unsafe {
        std::env::set_var("K0S_TEST_KINE", env!("CARGO_BIN_EXE_kine"));
        std::env::set_var("KINE_TEST_SMALL_THRESHOLDS", reached.path());
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut unreached = Vec::new();
    for dir in ["kine-rs/src", "kine-rs/state/src"] {
        find_thresholds(root, Path::new(dir), &mut unreached);
    }
    assert!(unreached.len() > 30, "{unreached:#?}");
    for pass in 0..PASSES_MAX {
        soak_all_storages(10 * pass + 1);
        block_on(catch_up_with_another_process());
        let reached = fs::read_to_string(reached.path()).unwrap();
        unreached.retain(|(place, _)| !reached.lines().any(|line| line == place));
        if unreached.is_empty() {
            return;
        }
    }
    panic!("never reached: {unreached:#?}");
}

fn soak_all_storages(first_seed: u64) {
    use Storage::{Mysql, Postgres, Raft, Sqlite};
    std::thread::scope(|scope| {
        for (seed, (storage, members)) in
            (first_seed..).zip([(Raft, 3), (Raft, 1), (Sqlite, 1), (Postgres, 1), (Mysql, 1)])
        {
            let length = Length::Rounds(1);
            let config = Config { storage, members, seed, keys: KEYS, bytes: BYTES, length, verbose: false };
            scope.spawn(move || block_on(soak::run(&config)).unwrap_or_else(|error| panic!("{error:#}")));
        }
    });
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// The soak test runs only one process on a database, with few writes in flight. So this function covers the other case: one
/// process writes full batches while another process is paused.
async fn catch_up_with_another_process() {
    const WRITES: usize = 100;
    let options =
        Options { database: Some(Database::shared(Engine::Postgres).endpoint()), ..Options::default() };
    let writer = Server::start(Flavor::KinePostgres, options.clone()).await.unwrap();
    let reader = Server::start(Flavor::KinePostgres, options).await.unwrap();
    let paused = Pid::from_raw(reader.pid().unwrap() as i32).unwrap();
    testkit::process::send(paused, Signal::STOP).unwrap();
    let mut kv = KvClient::connect(writer.endpoint()).await.unwrap();
    let put = |number| {
        let request =
            PutRequest { key: format!("k{number}").into(), value: "v".into(), ..Default::default() };
        let mut kv = kv.clone();
        async move { kv.put(request).await }
    };
    futures::future::try_join_all((0..WRITES).map(put)).await.unwrap();
    testkit::process::send(paused, Signal::CONT).unwrap();
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let written = kv.range(all.clone()).await.unwrap().into_inner().kvs;
    let read = KvClient::connect(reader.endpoint()).await.unwrap().range(all).await.unwrap().into_inner().kvs;
    assert_eq!((read.len(), read), (WRITES, written));
}

/// Collects the source location and the definition of each threshold below a directory.
fn find_thresholds(root: &Path, dir: &Path, found: &mut Vec<(String, String)>) {
    for entry in fs::read_dir(root.join(dir)).unwrap().map(Result::unwrap) {
        let path = dir.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            find_thresholds(root, &path, found);
            continue;
        }
        let source = fs::read_to_string(entry.path()).unwrap();
        for (number, line) in (1..).zip(source.lines()).filter(|(_, line)| line.contains("Threshold::new(")) {
            found.push((format!("{}:{number}", path.display()), line.to_owned()));
        }
    }
}
