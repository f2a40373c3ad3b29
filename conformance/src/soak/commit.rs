//! Writes to the store and to the model, so that both stay the same.
//!
//! Invariant: every revision of the store is explained by exactly one write that was sent, or by the expiry of a short lease. The
//! test asks the store only which write or expiry has caused a revision. The revision's content comes from the model, so the next
//! comparison detects a write that was stored in part.

use anyhow::{Context, Result, bail, ensure};
use proto::etcdserverpb::{RangeRequest, TxnResponse};
use tonic::Status;

use super::compare::{self, revision_of};
use super::data::{Key, VALUE_BYTES_MAX};
use super::model::Witness;
use super::write::{Operation, Write, send};
use super::{Count, Soak};

/// etcd's limit for the operations of one transaction.
const OPERATIONS_MAX: usize = 128;
/// Limit on the bytes of values in one transaction. With the keys added, a request stays below etcd's limit of 1.5 MiB.
const TRANSACTION_BYTES_MAX: usize = VALUE_BYTES_MAX + (128 << 10);
/// Maximum number of times that a write is sent while a group changes its leader.
const ATTEMPTS_MAX: usize = 10;

/// A write that was sent, and its reply if one came.
pub struct Sent {
    pub write: Write,
    pub reply: Option<TxnResponse>,
}

impl Soak {
    /// Puts new values for the keys in the given order, with many puts in each transaction.
    pub(super) async fn put_all(&mut self, keys: impl IntoIterator<Item = Key>, lease: i64) -> Result<()> {
        for write in self.puts(keys, lease) {
            self.commit(write).await?;
        }
        Ok(())
    }

    pub(super) fn puts(&mut self, keys: impl IntoIterator<Item = Key>, lease: i64) -> Vec<Write> {
        let (mut writes, mut operations, mut bytes) = (Vec::new(), Vec::new(), 0);
        for key in keys {
            let value = self.data.value(&mut self.random);
            bytes += value.length as usize;
            if operations.len() == OPERATIONS_MAX || bytes > TRANSACTION_BYTES_MAX {
                writes.push(Write::of(std::mem::take(&mut operations)));
                bytes = value.length as usize;
            }
            operations.push(Operation::Put { key, value, lease });
        }
        writes.extend((!operations.is_empty()).then(|| Write::of(operations)));
        writes
    }

    pub(super) async fn commit(&mut self, write: Write) -> Result<()> {
        self.try_commit(write).await?.context("a write was refused")
    }

    /// Sends a write to any member, and compares the reply with the model. The inner error means that the store has refused the write.
    pub(super) async fn try_commit(&mut self, write: Write) -> Result<Result<(), Status>> {
        let member = self.any_member();
        for _ in 0..ATTEMPTS_MAX {
            let request = write.request(&self.data);
            match self.cluster.call(member, async |channel| send(channel, request).await).await? {
                Ok(reply) => {
                    if !self.expiring.is_empty() {
                        // While leases expire, the test sends only puts. So this write has certainly created a new revision.
                        self.explain(revision_of(reply.header) - 1, &mut Vec::new()).await?;
                    }
                    return self.apply(&Sent { write, reply: Some(reply) }).map(Ok);
                }
                Err(status) if self.cluster.excuses(&status) => {
                    if self.resolve(vec![Sent { write: write.clone(), reply: None }]).await? == 0 {
                        return Ok(Ok(()));
                    }
                }
                Err(status) => return Ok(Err(status)),
            }
        }
        bail!("member {member} was unavailable for a write {ATTEMPTS_MAX} times")
    }

    /// Updates the model to match the store after some writes got no reply. The writes must be to different keys. Returns the number
    /// of writes that were not stored.
    pub(super) async fn resolve(&mut self, mut sent: Vec<Sent>) -> Result<usize> {
        let revision = self.cluster.settle().await?;
        ensure!(revision >= self.model.revision, "the store has gone back to revision {revision}");
        self.explain(revision, &mut sent).await?;
        if let Some(reply) = sent.iter().find_map(|sent| sent.reply.as_ref()) {
            bail!("the write acknowledged at revision {} is lost", revision_of(reply.header));
        }
        self.counts.add(Count::UnknownWritesDropped, sent.len());
        Ok(sent.len())
    }

    /// Finds the cause of each revision up to `last`, and applies it to the model.
    async fn explain(&mut self, last: i64, sent: &mut Vec<Sent>) -> Result<()> {
        'revisions: for revision in self.model.revision + 1..=last {
            for at in 0..sent.len() {
                if self.shows(self.model.witness(&sent[at].write), revision).await? {
                    let found = sent.swap_remove(at);
                    self.counts.add(Count::UnknownWritesStored, usize::from(found.reply.is_none()));
                    self.apply(&found)?;
                    continue 'revisions;
                }
            }
            for at in 0..self.expiring.len() {
                let first = self.model.leases[&self.expiring[at].id].keys.first().copied();
                if self.shows(first.map(Witness::Deleted), revision).await? {
                    self.note_expiry(at)?;
                    continue 'revisions;
                }
            }
            bail!("revision {revision} of the store is neither a write that was sent nor an expiry");
        }
        Ok(())
    }

    /// True if the store made the change `witness` at `revision`, which is the next revision after the model's.
    async fn shows(&mut self, witness: Option<Witness>, revision: i64) -> Result<bool> {
        let Some(witness @ (Witness::Put(key) | Witness::Deleted(key))) = witness else { return Ok(false) };
        let request = RangeRequest { key: self.data.name(key), revision, ..RangeRequest::default() };
        let found = self.cluster.range(self.cluster.running()[0], &request).await??.kvs;
        Ok(match witness {
            Witness::Put(_) => found.first().is_some_and(|found| found.mod_revision == revision),
            Witness::Deleted(_) => found.is_empty(),
        })
    }

    fn apply(&mut self, Sent { write, reply }: &Sent) -> Result<()> {
        self.count(write);
        let expected = self.model.apply(write);
        if write.guard.is_some() {
            self.counts.add(if expected.succeeded { Count::GuardsHeld } else { Count::GuardsFailed }, 1);
        }
        let Some(reply) = reply else { return Ok(()) };
        compare::same("the revision", revision_of(reply.header), self.model.revision)
            .and_then(|()| compare::transaction(reply, &expected))
            .with_context(|| format!("reply to the write that begins with {:?}", write.success.first()))
    }

    fn count(&mut self, write: &Write) {
        self.counts.add(Count::Writes, 1);
        for operation in write.success.iter().filter(|_| write.guard.is_none()) {
            let Operation::Put { key, value, .. } = operation else { continue };
            self.counts
                .add(if self.model.latest(*key).is_some() { Count::Updates } else { Count::Creates }, 1);
            match value.length as usize {
                0 => self.counts.add(Count::EmptyValues, 1),
                VALUE_BYTES_MAX => self.counts.add(Count::LargestValues, 1),
                _ => {}
            }
        }
    }
}
