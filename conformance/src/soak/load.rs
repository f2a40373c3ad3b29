//! Steps that write and delete keys. They work on sequences (runs) of adjacent keys, because uniformly random keys would never
//! fill or empty a branch of an index.

use anyhow::Result;

use super::data::{Key, Span, VALUE_BYTES_MAX, Value};
use super::plan::GROWTHS_TO_FULL;
use super::write::{NO_LEASE, Operation, Write};
use super::{Count, Soak};

const HOT_KEYS: usize = 5;
/// Minimum number of adjacent keys in a long run. It exceeds the number of keys in one full branch of our index.
const RUN_KEYS_MIN: usize = 1600;
/// Number of adjacent keys that one mixed transaction works on.
const TRANSACTION_KEYS: usize = 40;

impl Soak {
    /// Creates missing keys, starting at a random position, until the store is full or has grown by the amount allowed for one step.
    pub(super) async fn grow(&mut self) -> Result<()> {
        let missing = self.config.keys.saturating_sub(self.model.keys);
        let all = self.data.all();
        let start = self.random.within(all.clone());
        let absent = (start..all.end).chain(0..start).filter(|key| self.model.latest(*key).is_none());
        // Even in a small store, one growth step must create enough keys to make up for a step that deletes many adjacent keys.
        let share = self.config.keys.div_ceil(GROWTHS_TO_FULL).max(2 * RUN_KEYS_MIN);
        let keys = absent.take(missing.min(share)).collect();
        let keys = self.in_any_order(keys);
        self.put_all(keys, NO_LEASE).await
    }

    pub(super) async fn rewrite_run(&mut self) -> Result<()> {
        let keys = self.long_run();
        let keys = self.in_any_order(keys);
        self.put_all(keys, NO_LEASE).await
    }

    /// Updates, deletes and recreates a few keys many times, with one request for each change.
    pub(super) async fn write_hot_keys(&mut self) -> Result<()> {
        let lengths = [0, VALUE_BYTES_MAX].into_iter().map(Some);
        for length in lengths.chain(vec![None; (self.config.keys / 50).min(2000)]) {
            let number = self.random.scaled(HOT_KEYS) - 1;
            let key = self.hot_key(number);
            let operation = match length {
                Some(length) => {
                    Operation::Put { key, value: Value::of_length(length, &mut self.random), lease: NO_LEASE }
                }
                None if self.random.one_in(20) => Operation::Delete(key..key + 1),
                None => self.put(key),
            };
            let prev_kv = self.random.one_in(4);
            self.commit(Write { prev_kv, ..Write::of(vec![operation]) }).await?;
            self.counts.add(Count::HotWrites, 1);
        }
        Ok(())
    }

    pub(super) fn hot_key(&self, number: usize) -> Key {
        self.data.all().len() / HOT_KEYS * number + 7
    }

    /// Sends conditional transactions of puts, deletions and reads. The condition (guard) of every third transaction is false.
    pub(super) async fn transact(&mut self) -> Result<()> {
        for number in 0..(self.config.keys / 200).min(500) {
            let span = self.random.run(self.data.all(), TRANSACTION_KEYS);
            let key = self.random.within(span.clone());
            let revision = self.model.latest(key).unwrap_or_default().mod_revision;
            let write = Write {
                guard: Some((key, revision + i64::from(number % 3 == 0))),
                success: self.mixed_operations(span.clone()),
                failure: self.mixed_operations(span),
                prev_kv: self.random.one_in(2),
            };
            self.commit(write).await?;
        }
        Ok(())
    }

    /// Returns operations that change no key twice. The reads include keys that the other operations change.
    pub(super) fn mixed_operations(&mut self, span: Span) -> Vec<Operation> {
        let (mut operations, mut next) = (Vec::new(), span.start);
        for _ in 0..self.random.scaled(8) {
            let end = next + self.random.scaled(5);
            if end > span.end {
                break;
            }
            operations.push(match self.random.within(0..4) {
                0 => Operation::Delete(next..end),
                1 => Operation::Get(self.random.run(span.clone(), 10)),
                _ => {
                    // Keep values small, because both branches of a transaction count toward the size of the request.
                    let value = Value::of_length(self.random.scaled(16 << 10), &mut self.random);
                    Operation::Put { key: next, value, lease: self.any_lease() }
                }
            });
            next = end;
        }
        self.random.shuffle(&mut operations);
        operations
    }

    pub(super) async fn delete_run(&mut self) -> Result<()> {
        let keys = self.long_run();
        let (Some(first), Some(last)) = (keys.first(), keys.last()) else { return Ok(()) };
        self.delete(*first..last + 1).await
    }

    /// Deletes all keys but a few. Usually the last keys are kept, and sometimes keys at another position.
    pub(super) async fn delete_nearly_all(&mut self) -> Result<()> {
        let existing = self.model.range(self.data.all(), self.model.revision);
        let few = self.random.scaled(50).min(existing.len());
        let kept = match self.random.within(0..4) {
            0 => 0..few,
            1 => self.random.run(0..existing.len(), few),
            _ => existing.len() - few..existing.len(),
        };
        let kept = &existing[kept];
        let (Some((first, _)), Some((last, _))) = (kept.first(), kept.last()) else { return Ok(()) };
        self.delete(0..*first).await?;
        self.delete(last + 1..self.data.all().end).await?;
        self.counts.add(Count::DeletionsOfNearlyAll, 1);
        Ok(())
    }

    /// Deletes a span with one request, or in pieces in any order.
    async fn delete(&mut self, span: Span) -> Result<()> {
        let before = self.model.keys;
        let piece_keys = span.len().div_ceil(self.random.pick(&[1, 1, 7, 60])).max(1);
        let starts = self.in_any_order(span.clone().step_by(piece_keys).collect());
        for start in starts {
            let piece = start..span.end.min(start + piece_keys);
            let prev_kv = piece.len() < 100 && self.random.one_in(2);
            self.commit(Write { prev_kv, ..Write::of(vec![Operation::Delete(piece)]) }).await?;
        }
        self.counts.raise(Count::DeletedRunMax, before - self.model.keys);
        Ok(())
    }

    /// Returns thousands of adjacent existing keys in their order, or all keys if the store has fewer.
    pub(super) fn long_run(&mut self) -> Vec<Key> {
        let existing = self.model.range(self.data.all(), self.model.revision);
        let spread =
            if self.random.one_in(2) { self.config.keys / 4 } else { self.config.keys.min(9000) / 3 };
        let length = RUN_KEYS_MIN + self.random.within(0..spread);
        existing[self.random.run(0..existing.len(), length)].iter().map(|(key, _)| *key).collect()
    }

    pub(super) fn put(&mut self, key: Key) -> Operation {
        Operation::Put { key, value: self.data.value(&mut self.random), lease: NO_LEASE }
    }

    /// Returns a put that is small enough for many to fit into one request.
    pub(super) fn small_put(&mut self, key: Key) -> Operation {
        Operation::Put { key, value: Value::of_length(100, &mut self.random), lease: NO_LEASE }
    }

    /// Leaves the keys ascending, or reverses or shuffles them.
    fn in_any_order(&mut self, mut keys: Vec<Key>) -> Vec<Key> {
        match self.random.within(0..4) {
            0 => keys.reverse(),
            1 => self.random.shuffle(&mut keys),
            _ => {}
        }
        keys
    }
}
