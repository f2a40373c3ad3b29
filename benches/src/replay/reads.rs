//! Simulates the API servers' work other than writes. Each server watches every kind of object, and the servers take turns to
//! compact and to list all pods.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use futures::stream::{self, StreamExt};
use prost::Message;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{CompactionRequest, RangeRequest, WatchCreateRequest, WatchRequest};

use super::writes::{IN_FLIGHT_MAX, Kind, LEASES, NODES, PODS};
use super::{Meter, Replay};
use crate::endpoint::Connection;
use crate::request::prefix_end;

/// kube-apiserver's compaction interval. Each compaction goes up to the revision that was current at the previous compaction.
const COMPACT_EVERY: Duration = Duration::from_secs(300);
const LIST_EVERY: Duration = Duration::from_secs(300);
const PAGE_KEYS: i64 = 500;

/// Runs until an error occurs. `revision` is the store's revision before the first write.
pub async fn run(replay: &Replay, connections: &[Connection], revision: i64, meter: &Meter) -> Result<()> {
    let of_turn = |turn: u64| &connections[turn as usize % connections.len()];
    let watches = connections
        .iter()
        .flat_map(|connection| [LEASES, NODES, PODS].map(|kind| watch(connection, kind, revision, meter)));
    let earlier = Cell::new(0);
    let compactions = replay.every(COMPACT_EVERY, async |turn, _| {
        let revision = earlier.replace(meter.lease_revision.get().max(revision));
        if turn > 0 {
            of_turn(turn).kv().compact(CompactionRequest { revision, physical: false }).await?;
        }
        Ok(())
    });
    let lists = replay.every(LIST_EVERY, async |turn, _| list_pods(of_turn(turn), replay.pods, meter).await);
    tokio::try_join!(try_join_all(watches), compactions, lists).map(drop)
}

/// Watches one kind of object. Each change must come in order and include its previous value.
async fn watch(connection: &Connection, (prefix, _): Kind, mut seen: i64, meter: &Meter) -> Result<()> {
    let create = WatchCreateRequest {
        key: prefix.into(),
        range_end: prefix_end(prefix.as_bytes()),
        start_revision: seen + 1,
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([create]).chain(stream::pending());
    let mut replies = connection.watch().watch(requests).await?.into_inner();
    loop {
        let reply = replies.message().await?.context("a watch has ended")?;
        ensure!(!reply.canceled, "the watch of {prefix} was canceled: {}", reply.cancel_reason);
        meter.count(reply.encoded_len());
        for event in reply.events {
            let change = event.kv.context("an event has no key")?;
            let before = event.prev_kv.map(|before| before.mod_revision);
            ensure!(
                change.mod_revision > seen && (change.version == 1) == before.is_none(),
                "after revision {seen}, the watch of {prefix} got {} with the previous revision {before:?}",
                change.mod_revision
            );
            seen = change.mod_revision;
        }
    }
}

/// Lists all pods in pages at one revision. A pod that is being replaced appears twice.
async fn list_pods(connection: &Connection, pods: u64, meter: &Meter) -> Result<()> {
    let range_end = prefix_end(PODS.0.as_bytes());
    let mut page =
        RangeRequest { key: PODS.0.into(), range_end, limit: PAGE_KEYS, ..RangeRequest::default() };
    let mut listed = 0;
    loop {
        let reply = connection.kv().range(page.clone()).await?.into_inner();
        listed += reply.kvs.len() as u64;
        meter.count(reply.encoded_len());
        let Some(last) = reply.kvs.last().filter(|_| reply.more) else { break };
        page.key = [&last.key[..], &[0]].concat().into();
        if page.revision == 0 {
            page.revision = reply.header.map_or(0, |header| header.revision);
        }
    }
    ensure!((pods..=pods + IN_FLIGHT_MAX as u64).contains(&listed), "a list had {listed} of {pods} pods");
    Ok(())
}
