//! Watchers whose events are compared with the model: three that stay open, and others that replay the history.
//!
//! Invariant: a watcher has seen all changes of its key range before its `next` revision, in order, and nothing else. The test
//! never compacts beyond an open watcher's revision. Otherwise the store might cancel the watcher or omit previous values,
//! depending on timing.

use anyhow::{Context, Result, bail, ensure};
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::Status;

use super::cluster::ANSWER_MAX;
use super::compare::{self, describe, same};
use super::data::Span;
use super::model::Model;
use super::write::Write;
use super::{Count, Counts, Soak};

/// Number of messages that are buffered during a step. When the queue is full, the store has to treat the watcher as a slow one.
const QUEUED_MESSAGES_MAX: usize = 256;
/// A watcher with `prev_kv` covers at most this many keys on each side of a chosen key. The range is limited because a deletion
/// sends the previous values of all its keys at once.
const REACH_MAX: usize = 3000;
/// Maximum number of events that a watch of the history replays, give or take one revision.
const REPLAYED_EVENTS_MAX: usize = 20_000;

#[derive(Clone, Debug)]
struct Interest {
    span: Span,
    prev_kv: bool,
    /// First revision whose events have not been compared.
    next: i64,
}

pub struct Watcher {
    interest: Interest,
    member: usize,
    messages: mpsc::Receiver<Result<WatchResponse, Status>>,
    /// Reads the stream, and closes it when dropped.
    _reader: JoinSet<()>,
}

impl Soak {
    /// Opens the three long-lived watchers, unless they are open. They watch all keys, a span, and a hot key.
    pub(super) async fn open_watchers(&mut self) -> Result<()> {
        if !self.watchers.is_empty() {
            return Ok(());
        }
        let (span, hot) =
            (self.random.run(self.data.all(), REACH_MAX.min(self.config.keys / 4)), self.hot_key(0));
        for (span, prev_kv) in [(self.data.all(), false), (span, true), (hot..hot + 1, true)] {
            let member = self.any_member();
            let interest = Interest { span, prev_kv, next: self.model.revision + 1 };
            let watcher = self.watch(member, interest, 0).await?;
            self.watchers.push(watcher);
        }
        Ok(())
    }

    /// Resumes the long-lived watchers on new streams, as a client does after a server has exited.
    pub(super) async fn resume_watchers(&mut self) -> Result<()> {
        for Watcher { interest, .. } in std::mem::take(&mut self.watchers) {
            let (member, start) = (self.any_member(), interest.next);
            let watcher = self.watch(member, interest, start).await?;
            self.watchers.push(watcher);
        }
        Ok(())
    }

    pub(super) async fn drain_watchers(&mut self) -> Result<()> {
        for watcher in &mut self.watchers {
            watcher.drain(&self.model, &mut self.counts).await?;
        }
        Ok(())
    }

    /// Causes one more event for every long-lived watcher, and waits for that event. Its arrival shows that the watcher is up to
    /// date, and that no unexpected event was still in flight.
    pub(super) async fn flush_watchers(&mut self) -> Result<()> {
        let mut keys: Vec<_> = self.watchers.iter().map(|watcher| watcher.interest.span.start).collect();
        keys.sort_unstable();
        keys.dedup();
        // All puts share one revision, so that every watcher gets an event at the newest revision.
        let puts = keys.into_iter().map(|key| self.small_put(key)).collect();
        self.commit(Write::of(puts)).await?;
        self.drain_watchers().await
    }

    pub(super) async fn close_watchers(&mut self) -> Result<()> {
        self.flush_watchers().await?;
        self.watchers.clear();
        Ok(())
    }

    /// Watches a span from an old revision until it has caught up.
    pub(super) async fn watch_history(&mut self) -> Result<()> {
        let (member, (key, _)) = (self.any_member(), self.any_place());
        let span = self.span_around(key, REACH_MAX.min(self.config.keys / 4));
        let (oldest, revisions) = (self.model.oldest(), self.model.revision - self.model.oldest() + 1);
        let back = if self.random.one_in(2) { 0 } else { self.random.within(0..revisions as usize) as i64 };
        let mut changes =
            self.model.changes_from(oldest + back).iter().filter(|change| span.contains(&change.key));
        let next = changes.nth_back(REPLAYED_EVENTS_MAX).map_or(oldest + back, |change| change.revision);
        let interest = Interest { span, prev_kv: !self.random.one_in(4), next };
        let mut watcher = self.watch(member, interest, next).await?;
        let put = self.small_put(key);
        self.commit(Write::of(vec![put])).await?;
        self.counts.add(Count::WatchesOfHistory, 1);
        watcher.drain(&self.model, &mut self.counts).await
    }

    /// Expects that a watch from just before the compact revision is cancelled.
    pub(super) async fn watch_compacted(&mut self, member: usize) -> Result<()> {
        let next = self.model.compact_revision - 1;
        if next < 1 {
            return Ok(());
        }
        let mut watcher =
            self.watch(member, Interest { span: self.data.all(), prev_kv: false, next }, next).await?;
        let WatchResponse { canceled, compact_revision, events, .. } = watcher.receive().await?;
        self.counts.add(Count::CompactedWatches, 1);
        same(
            "(canceled, compact revision, events) of a watch from a compacted revision",
            (canceled, compact_revision, events.len()),
            (true, self.model.compact_revision, 0),
        )
    }

    /// Opens a watcher. A `start_revision` of 0 starts it after the member's current revision.
    async fn watch(&mut self, member: usize, interest: Interest, start_revision: i64) -> Result<Watcher> {
        // A member may be behind until it has answered a linearizable read.
        self.cluster.revision(member).await?;
        let (key, range_end) = self.data.bounds(&interest.span);
        let prev_kv = interest.prev_kv;
        let create = WatchCreateRequest { key, range_end, start_revision, prev_kv, ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let open = async |channel| {
            let requests = tokio_stream::once(request.clone()).chain(tokio_stream::pending());
            WatchClient::new(channel).max_decoding_message_size(usize::MAX).watch(requests).await
        };
        let mut stream = self.cluster.ask(member, open).await?.context("open a watch")?;
        let (sender, messages) = mpsc::channel(QUEUED_MESSAGES_MAX);
        let mut reader = JoinSet::new();
        reader.spawn(async move {
            while let Some(message) = stream.next().await {
                if sender.send(message).await.is_err() {
                    break;
                }
            }
        });
        let mut watcher = Watcher { interest, member, messages, _reader: reader };
        let first = watcher.receive().await?;
        ensure!(first.created && !first.canceled, "a watch was not created: {}", first.cancel_reason);
        Ok(watcher)
    }
}

impl Watcher {
    /// Compares the events up to the model's revision.
    async fn drain(&mut self, model: &Model, counts: &mut Counts) -> Result<()> {
        let compared = self.compare_events(model, counts).await;
        compared.with_context(|| format!("watcher on member {}, {:?}", self.member, self.interest))?;
        self.interest.next = model.revision + 1;
        Ok(())
    }

    async fn compare_events(&mut self, model: &Model, counts: &mut Counts) -> Result<()> {
        let Interest { span, prev_kv, next } = self.interest.clone();
        let mut changes =
            model.changes_from(next).iter().filter(|change| span.contains(&change.key)).peekable();
        while let Some(&&awaited) = changes.peek() {
            let context = || format!("waiting for key {} at revision {}", awaited.key, awaited.revision);
            let message = self.receive().await.with_context(context)?;
            ensure!(
                !message.canceled,
                "the watch was cancelled with compact revision {}: {}",
                message.compact_revision,
                message.cancel_reason
            );
            let mut last_revision = 0;
            for event in &message.events {
                let Some(change) = changes.next() else {
                    bail!("the model has no event {}", describe(event.kv.as_ref()))
                };
                let mut expected = model.event(*change);
                expected.prev_kv.take_if(|_| !prev_kv);
                compare::event(event, &expected)?;
                last_revision = change.revision;
            }
            ensure!(
                changes.peek().is_none_or(|change| change.revision != last_revision),
                "a message has only some of the events of revision {last_revision}"
            );
            counts.add(Count::Events, message.events.len());
            counts.add(
                Count::EventsWithPrevKv,
                message.events.iter().filter(|event| event.prev_kv.is_some()).count(),
            );
        }
        Ok(())
    }

    async fn receive(&mut self) -> Result<WatchResponse> {
        let message = timeout(ANSWER_MAX, self.messages.recv()).await;
        let message = message.with_context(|| format!("a watch got no message within {ANSWER_MAX:?}"))?;
        message.context("the watch stream has ended")?.context("the watch stream has failed")
    }
}
