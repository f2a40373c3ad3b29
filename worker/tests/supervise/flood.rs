//! A component that floods its output. The test runs in a process of its own, whose memory is measured.

use std::time::Duration;

use testkit::process::{is_alone, memory_bytes};
use worker::supervise::{Backoff, State};

use crate::fixture::{Fixture, sh, soon, until};

const NEVER: Duration = Duration::from_secs(3600);
/// Memory that 100 MB of output may cost this process.
const GROWTH_MAX_KIB: usize = 16 * 1024;

#[tokio::test]
async fn flood_neither_blocks_the_component_nor_grows_memory() {
    if !is_alone("flood::flood_neither_blocks_the_component_nor_grows_memory") {
        return;
    }
    let fixture = Fixture::new();
    let before = resident_kib();
    // A million lines, and then a line of 100 MB.
    let script = "yes 'I0102 03:04:05.6 1 flood.go:1] again and again and again' | head -n 1000000; \
                  head -c 100000000 /dev/zero | tr '\\0' x; echo; echo done";
    let mut spec = sh("flood", script);
    spec.restart = Backoff { first: NEVER, max: NEVER, ..Backoff::default() };
    let mut supervisor = fixture.start(spec).await;
    until("it has written all of it", || supervisor.status().state == State::Backoff).await;
    let lines = supervisor.status().last_log_lines;
    assert_eq!(lines.len(), 20);
    assert_eq!(lines[19], "done");
    assert!(lines[18].ends_with(" bytes cut off)") && lines[18].len() < 20_000, "{}", lines[18].len());
    let growth = resident_kib().saturating_sub(before);
    assert!(growth < GROWTH_MAX_KIB, "grew by {growth} KiB");
    supervisor.stop(soon()).await.unwrap();
}

fn resident_kib() -> usize {
    memory_bytes(std::process::id(), "VmRSS") >> 10
}
