//! Measures three members on one machine: their memory, their total cost of a write, and how long writes wait when the leader
//! is killed.
//!
//! Clients use all members, as the kube-apiservers of a cluster do. Clients and members share the same cores.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use proto::etcdserverpb::PutRequest;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::effort::{CLIENTS, CREATE_BYTES, Effort, Figures, SETTLE, mb, ms, us};
use crate::endpoint::Connection;
use crate::goals::Metric;
use crate::load::{self, Outcome, Plan};
use crate::request::{Create, fill};
use crate::server::{Program, Server, take_leader};

const MEMBERS: usize = 3;
const CONNECTIONS_EACH: usize = 3;
const LOADED_KEYS: u64 = 100_000;
/// Time after which a client abandons a write and retries it. A commit takes about a hundredth of this time.
const TRY_MAX: Duration = Duration::from_millis(100);

pub async fn run(program: &Program, dir: &Path, effort: &Effort) -> Result<Figures> {
    let members = program.start_group(dir, MEMBERS).await?;
    let mut connections = Vec::new();
    for member in members.iter().cycle().take(MEMBERS * CONNECTIONS_EACH) {
        connections.push(member.endpoint.connect().await?);
    }
    sleep(SETTLE).await;
    let idle = memory(&members)?;
    fill(&connections, "/registry/loaded/", 0..LOADED_KEYS, CREATE_BYTES).await?;
    sleep(SETTLE).await;
    let loaded = memory(&members)?;

    create(&connections, "/registry/warm-up/", effort.warm_up).await?;
    let before = cpu(&members)?;
    let created = create(&connections, "/registry/create/", effort.duration).await?;
    let spent = cpu(&members)? - before;

    let (first_commit, held_write) = lose_leader(members).await?;
    Ok(vec![
        (Metric::MemberIdleRss, mb(idle)),
        (Metric::MemberLoadedRss, mb(loaded)),
        (Metric::GroupCreateThroughput, created.per_second()),
        (Metric::GroupCreateP99, ms(created.latency_at(0.99))),
        (Metric::GroupCreateCpu, us(spent.div_f64(created.operations as f64))),
        (Metric::FirstCommit, ms(first_commit)),
        (Metric::HeldWrite, ms(held_write)),
    ])
}

/// Memory of one member, on average.
fn memory(members: &[Server]) -> Result<u64> {
    let mut sum = 0;
    for member in members {
        sum += member.process().memory()?.rss_bytes;
    }
    Ok(sum / members.len() as u64)
}

/// CPU time of all members together.
fn cpu(members: &[Server]) -> Result<Duration> {
    let mut sum = Duration::ZERO;
    for member in members {
        sum += member.process().cpu()?;
    }
    Ok(sum)
}

async fn create(connections: &[Connection], prefix: &str, duration: Duration) -> Result<Outcome> {
    let create = |client: u64| Create {
        kv: connections[client as usize % connections.len()].kv(),
        prefix: prefix.into(),
        value_bytes: CREATE_BYTES,
        next: client,
        step: CLIENTS,
    };
    let plan = Plan { pace: load::Pace::Closed, warm_up: Duration::ZERO, duration };
    Ok(load::run(plan, None, (0..CLIENTS).map(create).collect()).await?.flawless()?)
}

/// Kills the leader and returns two durations. The first ends when a retrying client gets a write committed. The second ends
/// when the server answers a single write that was sent right after the kill.
async fn lose_leader(mut members: Vec<Server>) -> Result<(Duration, Duration)> {
    let mut leader = take_leader(&mut members).await?;
    let (one, other) = (members[0].endpoint.connect().await?, members[1].endpoint.connect().await?);
    let killed = Instant::now();
    leader.kill()?;
    let held = async {
        // An error counts as an answer too: etcd answers that the request timed out.
        put(&other, "/registry/held").await.ok();
        killed.elapsed()
    };
    let first = async {
        while !matches!(timeout(TRY_MAX, put(&one, "/registry/tried")).await, Ok(Ok(()))) {}
        killed.elapsed()
    };
    let times = tokio::join!(first, held);
    for member in members {
        member.stop().await?;
    }
    Ok(times)
}

async fn put(connection: &Connection, key: &'static str) -> Result<(), Status> {
    let request = PutRequest { key: key.into(), value: key.into(), ..PutRequest::default() };
    connection.kv().put(request).await.map(drop)
}
