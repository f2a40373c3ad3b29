//! Compares the index with a list of all versions of each key. During the test, compacted rows are removed in rounds (sweeps),
//! and the index is rebuilt from its saved copies and from the rows.

use kine_rs::batch::{Batch, Record, Row, Version};
use kine_rs::mvcc::image::{self, ImageId};
use kine_rs::mvcc::tree::Span;
use kine_rs::mvcc::{Garbage, Location, Rebuild, State};
use rand::Rng;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::ops::Range;

const KEYS: u32 = 1500;
/// Lease ids whose encoded bytes sort differently from their numeric values.
const LEASES: [i64; 4] = [1, i64::MAX, i64::MIN, -1];
const ROWS_PER_ROUND: usize = 150;

fn key(number: u32) -> Vec<u8> {
    [b"/k\0", &number.to_be_bytes()[..]].concat()
}

struct Pair {
    state: State,
    /// All versions that each key ever had.
    model: BTreeMap<Vec<u8>, Vec<Version>>,
    /// Rows that no sweep has removed.
    rows: BTreeMap<Location, Row>,
    most_rounds: usize,
}

impl Pair {
    fn starting_at(number: u64) -> Pair {
        let mut state = State::default();
        (state.revision, state.next_location) = (number as i64, number);
        LEASES.into_iter().for_each(|id| state.assign(&Record::LeaseGranted { id, ttl_seconds: 60 }));
        state.assign(&Record::CompactRevision(state.revision));
        Pair { state, model: BTreeMap::new(), rows: BTreeMap::new(), most_rounds: 0 }
    }

    fn at(&self, key: &[u8], revision: i64) -> Option<Version> {
        let version = self.model.get(key)?.iter().rfind(|version| version.mod_revision <= revision);
        version.copied().filter(|version| !version.is_tombstone())
    }

    /// Writes keys with a lease, or deletes them, in revisions of any size.
    fn change(&mut self, run: Range<u32>, lease: Option<i64>, random: &mut StdRng) {
        let is_changed = |key: &Vec<u8>| lease.is_some() || self.at(key, i64::MAX).is_some();
        let keys: Vec<Vec<u8>> = run.map(key).filter(is_changed).collect();
        for keys in keys.chunks([1, 30, usize::MAX][random.random_range(0..3)]) {
            let mod_revision = self.state.revision + 1;
            let row = |(location, key): (Location, &Vec<u8>)| {
                let old = self.at(key, i64::MAX);
                let version = Version {
                    mod_revision,
                    create_revision: old.map_or(mod_revision, |old| old.create_revision),
                    version: lease.map_or(0, |_| old.map_or(1, |old| old.version + 1)),
                    lease: lease.unwrap_or(0),
                    location,
                    value_len: lease.map_or(0, |_| u32::MAX >> (location % 32)),
                };
                Row { sub: 0, key: key.clone().into(), version, value: "".into() }
            };
            let batch =
                Batch { rows: (self.state.next_location..).zip(keys).map(row).collect(), ..Batch::default() };
            self.state.absorb(&batch);
            for row in batch.rows {
                self.model.entry(row.key.to_vec()).or_default().push(row.version);
                self.rows.insert(row.version.location, row);
            }
        }
    }

    /// Compacts, and sweeps as the driver does: in rounds, in steps, and with writes between the steps.
    fn compact(&mut self, upto: i64, random: &mut StdRng) {
        self.state.assign(&Record::CompactRevision(upto));
        let garbage = Garbage { upto, covered: Location::MAX, before: Location::MAX };
        for round in 1.. {
            let found = self.state.garbage(garbage, ROWS_PER_ROUND);
            let Some(last) = found.last() else { break };
            found.iter().for_each(|location| assert!(self.rows.remove(location).is_some(), "removed once"));
            let (visits, mut next) = ([40, usize::MAX][random.random_range(0..2)], Some(Vec::new()));
            while let Some(from) = next {
                next = self.state.forget(garbage, last + 1, &from, visits);
                if random.random_ratio(1, 20) {
                    let hot = random.random_range(0..KEYS);
                    self.change(hot..hot + 1, Some(0), random);
                }
            }
            self.most_rounds = self.most_rounds.max(round);
        }
        assert_eq!(self.state.kept_rows(), self.rows.len() as u64);
        assert!(self.rows.values().all(|row| self.state.keeps(&row.key, &row.version)));
    }

    fn read_image(&mut self) {
        let (id, mut bytes) = (ImageId([7; 16]), Vec::new());
        image::write(&self.state, id, &mut bytes).unwrap();
        let records = self.state.records();
        self.state = image::read(id, &mut bytes.as_slice()).unwrap();
        records.iter().for_each(|record| self.state.assign(record));
    }

    fn read_rows(&mut self) {
        let mut rebuild = Rebuild::new(&self.state.records());
        self.rows.values().for_each(|row| rebuild.row(&row.key, row.version));
        self.state = rebuild.finish();
    }

    fn compare(&self, random: &mut StdRng) {
        let state = &self.state;
        assert_eq!(state.check(), Ok(()));
        let readable = state.compact_revision..=state.revision;
        for revision in [*readable.start(), random.random_range(readable.clone()), *readable.end()] {
            let Range { start, end } = if random.random() { run(random) } else { 0..KEYS };
            let (start, end) = (key(start), key(end));
            let span = Span { start: &start, end: Some(&end) };
            let mut expected = Vec::new();
            for key in self.model.range(start.clone()..end.clone()).map(|(key, _)| key) {
                assert_eq!(state.get_at(key, revision), self.at(key, revision), "{key:?} at {revision}");
                expected.extend(self.at(key, revision).map(|version| (key.clone(), version)));
            }
            let mut walked = Vec::new();
            state.walk(span, revision, |key, version| {
                walked.push((key.to_vec(), version));
                true
            });
            assert_eq!(state.count(span, revision), expected.len() as u64, "at {revision}");
            assert!(walked == expected, "at {revision}");
        }
        for row in
            self.rows.values().filter(|row| row.version.mod_revision > state.compact_revision).step_by(7)
        {
            let revision = row.version.mod_revision;
            assert_eq!(state.before(&row.key, revision), self.at(&row.key, revision - 1));
        }
        for id in LEASES {
            let has_lease = |key: &&Vec<u8>| self.at(key, i64::MAX).is_some_and(|live| live.lease == id);
            assert!(self.model.keys().filter(has_lease).eq(&state.lease_keys(id)), "lease {id}");
        }
    }
}

fn run(random: &mut StdRng) -> Range<u32> {
    let length = [2, 100, 1000][random.random_range(0..3)];
    let start = random.random_range(0..=KEYS - length);
    start..start + length
}

/// Runs the test with revisions and row locations that start a little below `limit` and grow beyond it.
fn life_across(limit: u64) {
    let random = &mut crate::random();
    let mut pair = Pair::starting_at(limit - 3);
    for step in 0..20 {
        let State { compact_revision, revision, .. } = pair.state;
        match (step % 10, random.random_range(0..8)) {
            (0 | 1, _) => pair.change(0..KEYS, Some(0), random),
            (2, _) => {
                // Only the last keys keep a past version.
                pair.change(KEYS - random.random_range(1..60)..KEYS, Some(0), random);
                pair.compact(revision, random);
            }
            (8, _) => pair.change(0..KEYS - 3, None, random),
            (9, _) => pair.compact(revision, random),
            (_, 0..3) => pair.change(run(random), Some(LEASES[random.random_range(0..LEASES.len())]), random),
            (_, 3..5) => pair.change(run(random), None, random),
            (_, 5) => pair.compact(random.random_range(compact_revision..=revision), random),
            (_, 6) => pair.read_image(),
            _ => pair.read_rows(),
        }
        pair.compare(random);
    }
    assert!(pair.most_rounds >= 10, "a sweep took {} rounds at most", pair.most_rounds);
    assert!(pair.state.revision > limit as i64 && pair.state.next_location > limit);
    for read in [Pair::read_image, Pair::read_rows] {
        read(&mut pair);
        pair.compare(random);
    }
}

#[test]
fn a_young_index_agrees_with_the_model() {
    life_across(4);
}

#[test]
fn the_index_agrees_with_the_model_across_32_bits() {
    life_across(1 << 32);
}

#[test]
fn the_index_agrees_with_the_model_across_the_longest_varints() {
    life_across(1 << 56);
}
