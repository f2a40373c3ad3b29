//! Keeps the new store equal to the old one, and compares them.
//!
//! Each revision that a watch of the old store delivers becomes one transaction in the new store. Both stores start from the same
//! state, so revisions and key versions stay equal. Invariant: nothing else writes to the new store, and no lease expires there.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use kine_rs::apply::{Command, Reply};
use kine_rs::auth::AccountChange;
use kine_rs::mvcc::range::KeyRange;
use kine_rs::store::{Freshness, Store};
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{
    DeleteRangeRequest, LeaseLeasesRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use proto::mvccpb::KeyValue;
use proto::mvccpb::event::EventType;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use super::team::within;
use crate::datastore::client::{Client, failed};
use crate::operation::move_record::{self, MoveRecord, MoveState, answer};

/// The most replies of the watch that are written to the new store in one batch.
const REPLIES_MAX: usize = 1024;
const WRITE_WITHIN: Duration = Duration::from_secs(60);
/// The bytes of keys and values that are compared at a time.
const PAGE_BYTES_MAX: usize = 1 << 20;
const LEASES_IN_FLIGHT_MAX: usize = 256;
/// The new store counts as up to date if it reaches the old store's newest revision within this time.
const LAG_MAX: Duration = Duration::from_millis(500);
const LOOK_EVERY: Duration = Duration::from_millis(10);
const OVERTAKEN: &str = "a compaction has removed changes that were not copied yet: repeat the command. If this happens again, raise \
    etcd-compaction-interval in spec.api.extraArgs";

pub struct Mirror<'a> {
    old: Client,
    old_leases: LeaseClient<Channel>,
    new: Client,
    store: &'a Store,
}

impl<'a> Mirror<'a> {
    /// `new` must be a connection to `store`.
    pub async fn new(old: Channel, new: Channel, store: &'a Store) -> Result<Mirror<'a>> {
        let old_leases = LeaseClient::new(old.clone()).max_decoding_message_size(usize::MAX);
        let mirror = Mirror { old: old.into(), old_leases, new: new.into(), store };
        // Disable authentication in the copy, because kube-apiserver does not log in on the socket.
        if store.read(Freshness::Linearizable).await?.auth.enabled {
            mirror.write(vec![Command::Accounts(AccountChange::Disable)]).await?;
        }
        Ok(mirror)
    }

    /// Applies the old store's changes to the new store. Completes when the new store has the *mark*, the last write that is copied.
    pub async fn follow(&self) -> Result<()> {
        let mut revision = self.store.view().revision;
        loop {
            // Start a new watch when this one ends, because it is closed together with the clients' watches. If the old store is
            // gone, other code ends the move.
            if let Ok(replies) = self.old.watch(revision + 1).await {
                let mut replies = replies.ready_chunks(REPLIES_MAX);
                while let Some(arrived) = replies.next().await {
                    let mut changes = Vec::new();
                    for reply in arrived.into_iter().flatten() {
                        ensure!(reply.compact_revision == 0, OVERTAKEN);
                        ensure!(
                            !reply.canceled,
                            "the old store has ended the watch: {}",
                            reply.cancel_reason
                        );
                        changes.extend(
                            reply
                                .events
                                .into_iter()
                                .map(|event| (event.r#type(), event.kv.unwrap_or_default())),
                        );
                    }
                    let mark = changes.iter().position(|(_, pair)| pair.key == move_record::KEY);
                    if let Some(mark) = mark {
                        ensure!(
                            serde_json::from_slice::<MoveRecord>(&changes[mark].1.value)?.state
                                == MoveState::Marked,
                            "the move has ended"
                        );
                        changes.truncate(mark + 1);
                    }
                    self.apply(&changes).await?;
                    if mark.is_some() {
                        return Ok(());
                    }
                    revision = changes.last().map_or(revision, |(_, pair)| pair.mod_revision);
                }
            }
            sleep(LOOK_EVERY).await;
        }
    }

    async fn apply(&self, changes: &[(EventType, KeyValue)]) -> Result<()> {
        self.grant(changes.iter().map(|(_, pair)| pair.lease).collect()).await?;
        let revisions = || changes.chunk_by(|one, next| one.1.mod_revision == next.1.mod_revision);
        let replies = self.write(revisions().map(transaction).collect()).await?;
        for (mut reply, changes) in replies.into_iter().zip(revisions()) {
            let old = changes[0].1.mod_revision;
            let new = reply.header_mut().map_or(0, |header| header.revision);
            ensure!(
                old == new,
                "revision {old} of the old store became {new} in the new one: does another program write there?"
            );
        }
        Ok(())
    }

    /// Grants the leases in `ids` that the new store lacks. A lease that is gone from the old store gets the minimum TTL.
    async fn grant(&self, mut ids: BTreeSet<i64>) -> Result<()> {
        let view = self.store.view();
        ids.retain(|id| *id != 0 && view.lease(*id).is_none());
        let grant = |id| async move {
            let ttl = answer(self.old.granted_seconds(id)).await??.max(self.store.ttl_min_seconds());
            anyhow::Ok(Command::LeaseGrant { id, ttl })
        };
        self.write(stream::iter(ids).map(grant).buffer_unordered(LEASES_IN_FLIGHT_MAX).try_collect().await?)
            .await
            .map(drop)
    }

    async fn write(&self, commands: Vec<Command>) -> Result<Vec<Reply>> {
        within(WRITE_WITHIN, "the new store did not complete a write", self.store.order_all(commands))
            .await?
            .context("the new store refuses a write")
    }

    /// Waits until the new store lags by less than `LAG_MAX`. `follow` must run at the same time.
    pub async fn caught_up(&self) -> Result<()> {
        loop {
            let newest = answer(self.old.revision()).await??;
            let asked = Instant::now();
            while self.store.view().revision < newest {
                sleep(LOOK_EVERY).await;
            }
            if asked.elapsed() < LAG_MAX {
                return Ok(());
            }
        }
    }

    /// Compares all keys with their values, revisions, versions and leases. `follow` runs at the same time, so each page is read
    /// at the newest revision that both stores have.
    pub async fn compare(&self, progress: impl Fn(u64)) -> Result<()> {
        let mut next = Some(Bytes::from_static(b"\0"));
        let mut done = 0;
        while let Some(key) = next.take() {
            let view = self.store.view();
            let mut bytes = 0;
            view.walk(KeyRange::new(&key, b"\0").span(), view.revision, |key, version| {
                next = (bytes > PAGE_BYTES_MAX).then(|| Bytes::copy_from_slice(key));
                bytes += key.len() + version.value_len as usize;
                next.is_none()
            });
            let range_end = next.clone().unwrap_or("\0".into());
            self.compare_range(RangeRequest {
                key,
                range_end,
                revision: view.revision,
                ..RangeRequest::default()
            })
            .await?;
            done += bytes as u64;
            progress(done);
        }
        Ok(())
    }

    async fn compare_range(&self, request: RangeRequest) -> Result<()> {
        let mut old = self.old.keys();
        let mut new = self.new.keys();
        let (old, new) =
            match answer(futures::future::try_join(old.range(request.clone()), new.range(request))).await? {
                Ok((old, new)) => (old.into_inner(), new.into_inner()),
                Err(status) if status.code() == tonic::Code::OutOfRange => bail!(OVERTAKEN),
                Err(status) => bail!(failed(status)),
            };
        if let Some((old, _)) = old.kvs.iter().zip(&new.kvs).find(|(old, new)| old != new) {
            bail!(
                "the new store differs from the old one at the key {:?}",
                String::from_utf8_lossy(&old.key)
            );
        }
        ensure!(
            old.count == new.count,
            "the new store has {} keys where the old one has {}",
            new.count,
            old.count
        );
        Ok(())
    }

    /// Fails if another program has written a key after `revision`. From that revision on, all controllers made their own clients
    /// wait. Such a program would keep using the old store after the switch.
    pub async fn refuse_writers(&self, mut revision: i64) -> Result<()> {
        let newest = self.old.revision().await?;
        let mut replies = self.old.watch(revision + 1).await?;
        while revision < newest {
            for event in replies.message().await.map_err(failed)?.context("the watch has ended")?.events {
                let kind = event.r#type();
                let pair = event.kv.unwrap_or_default();
                let key = String::from_utf8_lossy(&pair.key);
                ensure!(
                    kind == EventType::Delete || key.starts_with(move_record::KEY),
                    "a program other than the controllers has written {key:?} to the old store: stop that program"
                );
                revision = pair.mod_revision;
            }
        }
        Ok(())
    }

    /// Runs after the mark (the last write that is copied). Compares the numbers of keys, and copies the lease changes that a watch
    /// does not show. A lease that has expired since the mark still has its keys in the new store, and expires there again.
    pub async fn complete(&self) -> Result<()> {
        let view = self.store.view();
        let all = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            revision: view.revision,
            count_only: true,
            ..RangeRequest::default()
        };
        self.compare_range(all).await?;
        let listed =
            self.old_leases.clone().lease_leases(LeaseLeasesRequest {}).await.map_err(failed)?.into_inner();
        let alive: BTreeSet<i64> = listed.leases.iter().map(|lease| lease.id).collect();
        let mut gone = view.lease_ids();
        gone.retain(|(id, _)| !alive.contains(id) && view.lease_keys(*id).is_empty());
        self.write(gone.into_iter().map(|(id, _)| Command::LeaseRevoke { id }).collect()).await?;
        self.grant(alive.clone()).await?;
        // Renew all leases, because a SQL database still has the deadlines from the time of the copy.
        let mut renewals =
            stream::iter(alive).map(|id| self.store.renew_lease(id)).buffer_unordered(LEASES_IN_FLIGHT_MAX);
        while renewals.try_next().await?.is_some() {}
        Ok(())
    }
}

fn transaction(changes: &[(EventType, KeyValue)]) -> Command {
    let operation = |(kind, KeyValue { key, value, lease, .. }): &(EventType, KeyValue)| {
        // Copy the bytes, because a slice would keep the whole watch reply alive in the store's cache.
        let key = Bytes::copy_from_slice(key);
        let value = Bytes::copy_from_slice(value);
        let request = match kind {
            EventType::Put => {
                Request::RequestPut(PutRequest { key, value, lease: *lease, ..PutRequest::default() })
            }
            EventType::Delete => {
                Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() })
            }
        };
        RequestOp { request: Some(request) }
    };
    Command::Txn(Arc::new(TxnRequest {
        success: changes.iter().map(operation).collect(),
        ..TxnRequest::default()
    }))
}
