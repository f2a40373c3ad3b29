//! Reads that are compared with the model: a sample of the data after each step, and all data after a restart.

use anyhow::{Context, Result};
use bytes::Bytes;
use proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::compare::{self, COMPACTED, FUTURE, revision_of, short_name};
use super::data::{Key, Span};
use super::write::NO_LEASE;
use super::{Count, Soak};

/// Number of gets after each step.
const SAMPLED_GETS: usize = 12;
/// Maximum number of keys in a list after each step.
const SAMPLED_KEYS_MAX: usize = 4000;
/// Maximum number of keys in a page. A list normally has at most about `PAGES_MAX` pages, but this limit takes precedence.
const PAGE_KEYS_MAX: usize = 5000;
const PAGES_MAX: usize = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    Values,
    KeysOnly,
}

impl Soak {
    /// Compares some gets, lists and counts, mostly of keys that have a history.
    pub(super) async fn sample(&mut self) -> Result<()> {
        for _ in 0..SAMPLED_GETS {
            let (member, (key, revision)) = (self.any_member(), self.any_place());
            let kvs = self.model.key_values(&self.model.range(key..key + 1, revision));
            let expected = RangeResponse { count: kvs.len() as i64, kvs, ..RangeResponse::default() };
            let request = self.request(&(key..key + 1), revision);
            self.read(member, &request, &expected).await?;
            self.counts.add(Count::Gets, 1);
        }
        for detail in [Detail::Values, Detail::KeysOnly] {
            let (member, (key, revision)) = (self.any_member(), self.any_place());
            let span = self.span_around(key, SAMPLED_KEYS_MAX.min(self.config.keys / 8));
            self.list(member, span, revision, detail).await?;
        }
        let (member, (key, revision)) = (self.any_member(), self.any_place());
        let span = self.span_around(key, self.config.keys);
        self.count_keys(member, span, revision).await
    }

    /// Compares a member's current keys and values, its keys at the oldest revision, and its count of keys at a random revision.
    pub(super) async fn compare_all(&mut self, member: usize) -> Result<()> {
        self.list(member, self.data.all(), self.model.revision, Detail::Values).await?;
        self.list(member, self.data.all(), self.model.oldest(), Detail::KeysOnly).await?;
        let (_, revision) = self.any_place();
        self.count_keys(member, self.data.all(), revision).await?;
        self.read_outside_history(member).await?;
        self.compare_leases(member).await?;
        self.counts.add(Count::FullComparisons, 1);
        Ok(())
    }

    /// Lists a span in pages, as kube-apiserver does: each page begins just after the last key of the previous page.
    pub(super) async fn list(
        &mut self,
        member: usize,
        span: Span,
        revision: i64,
        detail: Detail,
    ) -> Result<()> {
        let found = self.model.range(span.clone(), revision);
        let limit = (found.len() / self.random.scaled(PAGES_MAX) + 1).min(PAGE_KEYS_MAX);
        let mut request = self.request(&span, revision);
        (request.limit, request.keys_only) = (limit as i64, detail == Detail::KeysOnly);
        let mut rest = &found[..];
        loop {
            let (page, after) = rest.split_at(limit.min(rest.len()));
            let mut kvs = self.model.key_values(page);
            // etcd answers a `keys_only` request from its index, which does not store the keys' leases.
            for found in kvs.iter_mut().filter(|_| request.keys_only) {
                (found.value, found.lease) = (Bytes::new(), NO_LEASE);
            }
            let more = !after.is_empty();
            let expected = RangeResponse { header: None, kvs, more, count: rest.len() as i64 };
            self.read(member, &request, &expected).await?;
            self.counts.add(if request.keys_only { Count::KeysOnlyPages } else { Count::Pages }, 1);
            let Some(last) = expected.kvs.last().filter(|_| more) else { return Ok(()) };
            request.key = [&last.key[..], b"\0"].concat().into();
            rest = after;
        }
    }

    /// Checks the errors for the revisions just before and just after the readable history.
    pub(super) async fn read_outside_history(&mut self, member: usize) -> Result<()> {
        for (revision, text) in [(self.model.oldest() - 1, COMPACTED), (self.model.revision + 1, FUTURE)] {
            if revision > 0 {
                let span = self.random.run(self.data.all(), 10);
                let request = self.request(&span, revision);
                compare::out_of_range(self.cluster.range(member, &request).await?, text)
                    .with_context(|| format!("read at revision {revision} on member {member}"))?;
                self.counts.add(Count::CompactedReads, usize::from(text == COMPACTED));
            }
        }
        Ok(())
    }

    /// Returns a random key and revision. Usually the revision is at or just before a change of that key, and otherwise it is
    /// the current revision.
    pub(super) fn any_place(&mut self) -> (Key, i64) {
        let changes = self.model.changes_from(0);
        if changes.is_empty() || self.random.one_in(4) {
            return (self.random.within(self.data.all()), self.model.revision);
        }
        let back = match self.random.one_in(2) {
            true => self.random.scaled(changes.len()),
            false => self.random.within(1..changes.len() + 1),
        };
        let change = changes[changes.len() - back];
        let revisions = [change.revision - 1, change.revision, self.model.oldest(), self.model.revision];
        (change.key, self.random.pick(&revisions).max(self.model.oldest()))
    }

    /// Returns a range that contains this key, and at most `reach` further keys on each side.
    pub(super) fn span_around(&mut self, key: Key, reach: usize) -> Span {
        let start = key.saturating_sub(self.random.scaled(reach));
        start..self.data.all().end.min(key + 1 + self.random.scaled(reach))
    }

    async fn count_keys(&mut self, member: usize, span: Span, revision: i64) -> Result<()> {
        let request = RangeRequest { count_only: true, ..self.request(&span, revision) };
        let count = span.filter(|key| self.model.at(*key, revision).is_some()).count() as i64;
        self.counts.add(Count::CountsOnly, 1);
        self.read(member, &request, &RangeResponse { count, ..RangeResponse::default() }).await
    }

    fn request(&mut self, span: &Span, revision: i64) -> RangeRequest {
        let (mut key, mut range_end) = self.data.bounds(span);
        if *span == self.data.all() {
            // Read the whole key space, so that the read also finds a key that was never written.
            (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
        }
        let revision = if revision == self.model.revision && self.random.one_in(2) { 0 } else { revision };
        RangeRequest { key, range_end, revision, ..RangeRequest::default() }
    }

    async fn read(&mut self, member: usize, request: &RangeRequest, expected: &RangeResponse) -> Result<()> {
        let context = || {
            let RangeRequest { key, range_end, limit, revision, keys_only, count_only, .. } = request;
            let bounds = format!("{}..{}", short_name(key), short_name(range_end));
            let flags = format!("limit={limit} keys_only={keys_only} count_only={count_only}");
            format!("read of {bounds} at revision {revision} on member {member} ({flags})")
        };
        let reply = self.cluster.range(member, request).await.with_context(context)?.with_context(context)?;
        compare::same("the revision", revision_of(reply.header), self.model.revision)
            .and_then(|()| compare::range(&reply, expected))
            .with_context(context)?;
        self.counts.add(Count::KeysCompared, reply.kvs.len());
        let is_old = (1..self.model.revision).contains(&request.revision);
        self.counts.add(Count::ReadsAtOldRevisions, usize::from(is_old));
        Ok(())
    }
}
