//! Tests the removal of compacted rows under a heavy write load.

use crate::http2::{Client, DATA};
use crate::keys::{everything, put_all};
use crate::servers::Inside;
use kine_rs::config::Config;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{CompactionRequest, DefragmentRequest, PutRequest};
use std::time::{Duration, Instant};

const KEYS: usize = 1_000;
/// With at least this many rows between two compactions, most rows are removed only after the next compaction.
const ROWS: usize = 100_000;

#[tokio::test(flavor = "multi_thread")]
async fn many_rows_are_left_to_the_next_compaction_unless_their_space_is_needed() {
    let server = Inside::on_disk(Config::default());
    let mut kv = KvClient::connect(server.url()).await.expect("it listens");
    let put = |n: usize| PutRequest {
        key: format!("key-{}", n % KEYS).into(),
        value: "value".into(),
        ..Default::default()
    };
    put_all(&mut kv, (0..ROWS).map(put)).await;
    let last = kv.put(put(0)).await.expect("put").into_inner().header.expect("a header").revision;
    kv.compact(CompactionRequest { revision: last, physical: false }).await.expect("compacted");
    while server.metric("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count") < 1 {
        tokio::task::yield_now().await;
    }
    let removed = || server.metric("etcd_debugging_mvcc_db_compaction_keys_total");
    assert_eq!(removed(), 0);

    let mut maintenance = MaintenanceClient::connect(server.url()).await.expect("it listens");
    maintenance.defragment(DefragmentRequest {}).await.expect("defragmented");
    assert_eq!(removed(), ROWS + 1 - KEYS);
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn under_a_steady_load_fewer_rows_are_left_to_the_next_compaction() {
    const STEADY_ROWS: usize = 10_000;
    let server = Inside::on_disk(Config::default());
    let mut kv = KvClient::connect(server.url()).await.expect("it listens");
    let put = |n: usize| PutRequest { key: format!("key-{}", n % KEYS).into(), ..Default::default() };
    // The first compaction removes its dead rows at once. Each later compaction removes the remaining dead rows of the previous
    // interval.
    let interval = STEADY_ROWS + 1;
    for (round, removed) in (1..).zip([interval - KEYS, interval, 2 * interval]) {
        put_all(&mut kv, (0..STEADY_ROWS).map(put)).await;
        let last = kv.put(put(0)).await.expect("put").into_inner().header.expect("a header").revision;
        kv.compact(CompactionRequest { revision: last, physical: false }).await.expect("compacted");
        let counts = || {
            ["total_duration_milliseconds_count", "keys_total"]
                .map(|name| server.metric(&format!("etcd_debugging_mvcc_db_compaction_{name}")))
        };
        let found = testkit::wait::until("the rows to be removed", || {
            Some(counts()).filter(|[sweeps, rows]| *sweeps >= round && *rows >= removed)
        });
        assert_eq!(found[1], removed, "round {round}");
    }
    server.stop();
}

/// Each list request ends only after the next has begun, so at least one list request is always in progress.
#[tokio::test(flavor = "multi_thread")]
async fn lists_that_overlap_hold_back_only_the_rows_that_they_read() {
    const ROUNDS: usize = 8;
    const KEYS: usize = 500;
    const VALUE_BYTES: usize = 8 << 10;
    const WITHIN: Duration = Duration::from_secs(60);
    let server = Inside::on_disk(Config::default());
    let mut kv = KvClient::connect(server.url()).await.expect("it listens");
    let removed = || server.metric("etcd_debugging_mvcc_db_compaction_keys_total");
    let mut before: Option<(Client, u32)> = None;
    for round in 0..ROUNDS {
        let put = |n: usize| PutRequest {
            key: format!("k{n:04}").into(),
            value: vec![round as u8; VALUE_BYTES].into(),
            ..Default::default()
        };
        put_all(&mut kv, (0..KEYS).map(put)).await;
        let mut reader = Client::with_window(server.address(), 1);
        let stream = reader.call("/etcdserverpb.KV/Range", &everything());
        reader.until(|frame| frame.kind == DATA && frame.stream == stream).expect("it has begun");
        let last = kv.put(put(0)).await.expect("put").into_inner().header.expect("a header").revision;
        kv.compact(CompactionRequest { revision: last, physical: false }).await.expect("compacted");
        if let Some((mut reader, stream)) = before.replace((reader, stream)) {
            reader.allow(0, 2 * (KEYS * VALUE_BYTES) as u32);
            reader.allow(stream, 2 * (KEYS * VALUE_BYTES) as u32);
            let (list, is_complete) = reader.read_to_end(stream);
            assert!(is_complete && list.len() > KEYS * VALUE_BYTES);
            let of_its_round = list.iter().filter(|byte| **byte == round as u8 - 1).count();
            assert!(of_its_round >= KEYS * VALUE_BYTES, "it shows values that were written after it began");
        }
        let deadline = Instant::now() + WITHIN;
        while removed() < round.saturating_sub(1) * KEYS {
            assert!(Instant::now() < deadline, "{} rows were removed in round {round}", removed());
            tokio::task::yield_now().await;
        }
    }
    let size = server.metric("etcd_mvcc_db_total_size_in_bytes");
    eprintln!("{size} bytes for {ROUNDS} times {} bytes", KEYS * VALUE_BYTES);
    assert!(size < ROUNDS / 2 * KEYS * VALUE_BYTES);
    server.stop();
}
