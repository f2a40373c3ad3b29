//! The objects of a cluster, and the writes of its nodes and controllers.
//!
//! The intervals are Kubernetes' defaults, and the sizes of objects include their managed fields. Every pod is replaced about
//! every two hours. With 150,000 pods that is 20 pods a second, as in Kubernetes' own scalability tests.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt;
use futures::stream::{self, StreamExt};
use proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest};
use tokio::time::{Instant, sleep_until};

use super::{Meter, Replay};
use crate::endpoint::Connection;
use crate::request::{Kv, fill, fill_leased, key, put_if, value};

/// Key prefix and size in bytes of one kind of object.
pub type Kind = (&'static str, usize);
pub const LEASES: Kind = ("/registry/leases/", 550);
pub const NODES: Kind = ("/registry/minions/", 8_000);
pub const PODS: Kind = ("/registry/pods/", 5_000);
const EVENTS: Kind = ("/registry/events/", 600);

const LEASE_EVERY: Duration = Duration::from_secs(10);
const STATUS_EVERY: Duration = Duration::from_secs(300);
const POD_LIFE: Duration = Duration::from_secs(7_500);
/// A new pod is created, is bound to a node, and gets four status updates. Each of these writes causes an event.
const WRITES_OF_POD: u64 = 6;
/// Events live for an hour, and all events of the same minute share a lease.
const EVENT_MINUTES: u64 = 60;
const MINUTE: Duration = Duration::from_secs(60);
/// Maximum number of changes of one kind that are in flight at the same time.
pub const IN_FLIGHT_MAX: usize = 256;

/// Stores the objects that the cluster has after running for an hour. Returns the store's revision.
pub async fn populate(replay: &Replay, connections: &[Connection]) -> Result<i64> {
    for ((prefix, bytes), count) in [(LEASES, replay.nodes), (NODES, replay.nodes), (PODS, replay.pods)] {
        fill(connections, prefix, 0..count, bytes).await?;
    }
    let each_minute = replay.pods * WRITES_OF_POD * MINUTE.as_secs() / POD_LIFE.as_secs();
    for minute in 0..EVENT_MINUTES {
        let lease = grant(replay, &connections[0], minute + 1).await?;
        let earlier = format!("{}{minute}/", EVENTS.0);
        fill_leased(connections, &earlier, 0..each_minute, EVENTS.1, lease).await?;
    }
    let found =
        connections[0].kv().range(RangeRequest { key: "any".into(), ..RangeRequest::default() }).await?;
    Ok(found.into_inner().header.map_or(0, |header| header.revision))
}

async fn grant(replay: &Replay, connection: &Connection, minutes: u64) -> Result<i64> {
    let ttl = (minutes * MINUTE.as_secs()).div_ceil(replay.speed.into()) as i64;
    Ok(connection.lease().lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?.into_inner().id)
}

/// Runs until an error occurs.
pub async fn run(replay: &Replay, connections: &[Connection], meter: &Meter) -> Result<()> {
    let client = |turn: u64| Client { kv: connections[turn as usize % connections.len()].kv(), meter };
    let (nodes, pods) = (replay.nodes, replay.pods);
    let event_lease = Cell::new(grant(replay, &connections[0], EVENT_MINUTES).await?);
    let leases = replay.every(LEASE_EVERY / nodes as u32, async |turn, due| {
        let revision = client(turn).put(LEASES, turn % nodes, 0, due).await?;
        meter.lease_revision.set(meter.lease_revision.get().max(revision));
        Ok(())
    });
    let states = replay.every(STATUS_EVERY / nodes as u32, async |turn, due| {
        client(turn).put(NODES, turn % nodes, 0, due).await.map(drop)
    });
    let replacements = replay.every(POD_LIFE / pods as u32, async |turn, due| {
        client(turn).replace_pod(turn, pods, event_lease.get(), due).await
    });
    let event_leases = replay.every(MINUTE, async |_, _| {
        event_lease.set(grant(replay, &connections[0], EVENT_MINUTES).await?);
        Ok(())
    });
    tokio::try_join!(leases, states, replacements, event_leases).map(drop)
}

impl Replay {
    /// Calls `work` once in each `period`, with the number of the call and the time at which the call was due. It does not wait for
    /// earlier calls to end.
    pub(super) async fn every(
        &self,
        period: Duration,
        work: impl AsyncFn(u64, Instant) -> Result<()>,
    ) -> Result<()> {
        let (start, period) = (Instant::now(), period / self.speed);
        let turns = stream::iter(0..).then(async |turn: u64| {
            let due = start + period.mul_f64(turn as f64);
            sleep_until(due).await;
            anyhow::Ok((turn, due))
        });
        turns.try_for_each_concurrent(IN_FLIGHT_MAX, |(turn, due)| work(turn, due)).await
    }
}

struct Client<'a> {
    kv: Kv,
    meter: &'a Meter,
}

impl Client<'_> {
    /// Puts one object, and returns the revision of the write.
    async fn put(&mut self, (prefix, bytes): Kind, number: u64, lease: i64, due: Instant) -> Result<i64> {
        let request =
            PutRequest { key: key(prefix, number), value: value(bytes, number), lease, ..Default::default() };
        let header = self.kv.put(request).await?.into_inner().header;
        self.note(bytes, due);
        Ok(header.map_or(0, |header| header.revision))
    }

    /// Replaces one pod. The multiplier of `turn` is a prime, so successive calls pick pods all over the key space.
    async fn replace_pod(&mut self, turn: u64, pods: u64, event_lease: i64, mut due: Instant) -> Result<()> {
        let place = turn * 7_919 % pods;
        let name = |generation: u64| -> Bytes {
            let suffix = if generation == 0 { String::new() } else { format!("-{generation}") };
            [&key(PODS.0, place)[..], suffix.as_bytes()].concat().into()
        };
        let mut revision = 0;
        for step in 0..WRITES_OF_POD {
            let change = put_if(name(turn / pods + 1), value(PODS.1, turn + step), revision, Vec::new());
            let reply = self.kv.txn(change).await?.into_inner();
            ensure!(reply.succeeded, "a pod has changed that nobody else writes");
            revision = reply.header.map_or(0, |header| header.revision);
            self.note(PODS.1, due);
            self.put(EVENTS, turn * WRITES_OF_POD + step, event_lease, Instant::now()).await?;
            due = Instant::now();
        }
        let old = DeleteRangeRequest { key: name(turn / pods), ..DeleteRangeRequest::default() };
        ensure!(self.kv.delete_range(old).await?.into_inner().deleted == 1, "a pod was missing");
        self.note(0, due);
        Ok(())
    }

    fn note(&self, bytes: usize, due: Instant) {
        self.meter.latency.borrow_mut().saturating_record(due.elapsed().as_nanos() as u64);
        self.meter.count(bytes);
    }
}
