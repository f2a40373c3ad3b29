//! Grows one store, and measures at each size the cost of a write, a snapshot, a restart and a follower's catching up.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use proto::etcdserverpb::{PutRequest, SnapshotRequest};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::effort::{CLIENTS, Effort, SETTLE, mb, us};
use crate::load::{self, Caller};
use crate::request::{Kv, fill, key, value};
use crate::server::{Program, take_leader};

const PREFIX: &str = "/registry/growth/";
const VALUE_BYTES: usize = 128;
const CONNECTIONS: usize = 8;

/// Replaces the values of existing keys, all over the key space.
struct RandomPut {
    kv: Kv,
    keys: u64,
    random: u64,
}

impl Caller for RandomPut {
    async fn call(&mut self) -> Result<(), Status> {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let (key, value) = (key(PREFIX, (self.random >> 24) % self.keys), value(VALUE_BYTES, self.random));
        self.kv.put(PutRequest { key, value, ..PutRequest::default() }).await.map(drop)
    }
}

/// Prints a line for each of the `sizes`, which are in ascending order.
pub async fn run(program: &Program, dir: &Path, sizes: &[u64]) -> Result<()> {
    let mut server = program.start(dir).await?;
    let mut present = 0;
    println!("| keys | CPU of a write | memory (anonymous) | snapshot | start after kill -9 |");
    for &keys in sizes {
        let connections = server.connections(CONNECTIONS).await?;
        fill(&connections, PREFIX, present..keys, VALUE_BYTES).await?;
        present = keys;
        sleep(SETTLE).await;
        let snapshot = snapshot(&connections[0]).await?;
        program.restart(&mut server).await?;

        let connections = server.connections(CONNECTIONS).await?;
        // After a start, the server checks its rows in the background.
        sleep(SETTLE + snapshot).await;
        let writer = |client: u64| RandomPut {
            kv: connections[client as usize % CONNECTIONS].kv(),
            keys,
            random: client,
        };
        let writers = (0..CLIENTS).map(writer).collect();
        let written = load::run(Effort::QUICK.closed(), Some(server.process()), writers).await?.flawless()?;
        println!(
            "| {keys} | {:.0} µs | {:.0} MB | {snapshot:.2?} | {:.2?} |",
            us(written.server_cpu_per_operation().context("no usage")?),
            mb(server.process().memory()?.anonymous_bytes),
            server.ready_after,
        );
    }
    server.stop().await
}

/// For each size, grows the store while a follower is down, and prints how long the follower takes to catch up.
pub async fn catch_up(program: &Program, dir: &Path, sizes: &[u64]) -> Result<()> {
    let mut followers = program.start_group(dir, 3).await?;
    let leader = take_leader(&mut followers).await?;
    let mut present = 0;
    println!("| keys | start of a follower until it has them |");
    for &keys in sizes {
        followers[0].kill()?;
        fill(&leader.connections(CONNECTIONS).await?, PREFIX, present..keys, VALUE_BYTES).await?;
        present = keys;
        sleep(SETTLE).await;
        // The follower counts as started when it answers a linearizable read.
        program.restart(&mut followers[0]).await?;
        println!("| {keys} | {:.2?} |", followers[0].ready_after);
    }
    Ok(())
}

async fn snapshot(connection: &crate::endpoint::Connection) -> Result<Duration> {
    let begun = Instant::now();
    connection.clone().call_raw("/etcdserverpb.Maintenance/Snapshot", &SnapshotRequest {}, |_| {}).await?;
    Ok(begun.elapsed())
}
