//! Compares the tree with an ordered map.

use kine_rs::mvcc::tree::{Builder, LeafValue, Span, Summary, Tree, put_varint, take_varint};
use rand::Rng;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::ops::Range;

const KEYS: u64 = 4000;
const ROUNDS: usize = 3;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Number(u64);

/// The summary of a subtree is its largest number.
impl Summary for Number {
    fn merge(self, other: Self) -> Self {
        Number(self.0.max(other.0))
    }
}

impl LeafValue for Number {
    type Summary = Number;
    const VARINTS: usize = 1;

    fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0);
    }

    fn decode(mut bytes: &[u8]) -> Self {
        Number(take_varint(&mut bytes))
    }

    fn summary(&self) -> Number {
        *self
    }
}

/// Keys ascend with their numbers. Some keys are a prefix of the next key, and some are long enough to fill a leaf.
fn key(number: u64) -> Vec<u8> {
    let mut key = format!("/{:02}/{:04}", number / 500, number / 2).into_bytes();
    if number % 2 == 1 {
        key.resize(key.len() + if number.is_multiple_of(101) { 700 } else { 1 }, 0);
    }
    key
}

#[derive(Clone, Default)]
struct Pair {
    tree: Tree<Number>,
    model: BTreeMap<Vec<u8>, Number>,
}

impl Pair {
    /// The low bits of a record are the number of its key. The record's varint encoding can have any length.
    fn insert(&mut self, run: Range<u64>, random: &mut StdRng) {
        for number in in_any_order(run, random) {
            let record = Number(random.random::<u64>() >> random.random_range(0..64) << 16 | number);
            assert_eq!(self.tree.insert(&key(number), &record), self.model.insert(key(number), record));
        }
    }

    fn remove(&mut self, run: Range<u64>, random: &mut StdRng) {
        for number in in_any_order(run, random) {
            assert_eq!(self.tree.remove(&key(number)), self.model.remove(&key(number)));
        }
    }

    /// Inserts or removes every `step`th key of a run at once.
    fn change_all(&mut self, run: Range<u64>, step: usize, inserts: bool, random: &mut StdRng) {
        let record = |number, random: &mut StdRng| Number(random.random::<u64>() << 16 | number);
        let entries: Vec<_> = run.step_by(step).map(|number| (key(number), record(number, random))).collect();
        if inserts {
            self.tree.insert_all(&entries);
            self.model.extend(entries);
        } else {
            let keys: Vec<_> = entries.into_iter().map(|(key, _)| key).collect();
            let expected: Vec<_> = keys.iter().map(|key| self.model.remove(key)).collect();
            assert_eq!(self.tree.remove_all(&keys), expected);
        }
    }

    /// Extracts a run of keys, except for every `spared`th key, in steps of a random size.
    fn extract(&mut self, run: Range<u64>, spared: u64, random: &mut StdRng) {
        let unwanted = |record: &Number| {
            run.contains(&(record.0 & 0xffff)) && (record.0 & 0xffff) % spared != spared - 1
        };
        let visits = [5, 200, usize::MAX][random.random_range(0..3)];
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            next = self.tree.extract(&from, visits, &|_| true, &unwanted);
            assert!(next.as_ref().is_none_or(|next| *next > from));
        }
        self.model.retain(|_, record| !unwanted(record));
    }

    fn pack_and_unpack(&mut self) {
        let mut bytes = Vec::new();
        self.tree.leaves().for_each(|leaf| leaf.put(&mut bytes));
        let (mut builder, mut rest) = (Builder::default(), bytes.as_slice());
        while !rest.is_empty() {
            builder.packed(&mut rest, |_, _| true).unwrap();
        }
        self.tree = builder.finish();
    }

    fn compare(&self, random: &mut StdRng) {
        let Pair { tree, model } = self;
        assert_eq!((tree.check(), tree.len()), (Ok(()), model.len() as u64));
        for (before, (key, record)) in (0..).zip(model) {
            assert_eq!((tree.get(key), tree.nth(before)), (Some(*record), Some((key.clone(), *record))));
        }
        for _ in 0..5 {
            let Range { start, end } = run(random);
            let (start, end, least) = (key(start), key(end), 1 << random.random_range(0..64));
            let span = Span { start: &start, end: Some(&end) };
            let inside = || model.range(start.clone()..end.clone());
            assert_eq!(tree.count(span), inside().count() as u64);
            let mut cursor = tree.scan(span, |largest| largest.0 >= least);
            for (key, record) in inside().filter(|(_, record)| record.0 >= least) {
                let found = std::iter::from_fn(|| cursor.next()).find(|found| found.0 >= least);
                assert_eq!((found, cursor.key()), (Some(*record), key.as_slice()));
            }
            assert!(std::iter::from_fn(|| cursor.next()).all(|found| found.0 < least));
        }
    }
}

fn run(random: &mut StdRng) -> Range<u64> {
    let length = [3, 40, 1000][random.random_range(0..3)];
    let start = random.random_range(0..=KEYS - length);
    start..start + length
}

fn in_any_order(run: Range<u64>, random: &mut StdRng) -> Vec<u64> {
    let mut numbers: Vec<u64> = run.collect();
    match random.random_range(0..3) {
        0 => numbers.reverse(),
        1 => rand::seq::SliceRandom::shuffle(numbers.as_mut_slice(), random),
        _ => {}
    }
    numbers
}

#[test]
fn a_tree_of_five_levels_behaves_like_an_ordered_map() {
    let random = &mut crate::random();
    let mut pair = Pair::default();
    let mut highest = 0;
    for _ in 0..ROUNDS {
        // Insert in ascending order, which leaves branches half full.
        (0..KEYS).for_each(|number| pair.insert(number..number + 1, random));
        highest = highest.max(pair.tree.height());
        let frozen = pair.clone();
        for _ in 0..12 {
            match random.random_range(0..9) {
                0..3 => pair.insert(run(random), random),
                3..5 => pair.remove(run(random), random),
                5..7 => pair.extract(run(random), [2, 70, KEYS + 1][random.random_range(0..3)], random),
                7 => pair.pack_and_unpack(),
                _ => pair.tree = Tree::from_sorted(pair.model.iter().map(|(key, record)| (key, *record))),
            }
            pair.compare(random);
        }
        frozen.compare(random);
        pair.remove(2..KEYS - 2, random);
        pair.compare(random);
        assert!(pair.tree.len() <= 4);
        pair.remove(0..KEYS, random);
        assert_eq!(pair.tree.height(), 1);
    }
    assert!(highest >= 5, "{highest} levels");
}

#[test]
fn any_number_of_entries_can_be_left_at_either_end_of_a_tree_of_five_levels() {
    let random = &mut crate::random();
    let mut full = Pair::default();
    (0..KEYS).for_each(|number| full.insert(number..number + 1, random));
    assert!(full.tree.height() >= 5, "{} levels", full.tree.height());
    for left in (1..10).chain((10..300).step_by(29)) {
        for run in [0..KEYS - left, left..KEYS, left..KEYS - left] {
            let mut pair = full.clone();
            pair.extract(run, KEYS + 1, random);
            pair.compare(random);
            pair.insert(KEYS - 20..KEYS + 1, random);
            pair.compare(random);
        }
    }
}

#[test]
fn runs_of_keys_are_inserted_and_removed_at_once() {
    let random = &mut crate::random();
    let mut pair = Pair::default();
    pair.change_all(0..KEYS, 3, true, random);
    let frozen = pair.clone();
    for round in 0..40 {
        let keys = if round % 7 == 6 { 0..KEYS } else { run(random) };
        pair.change_all(keys, [1, 1, 2, 90][random.random_range(0..4)], random.random(), random);
        pair.compare(random);
    }
    frozen.compare(random);
    pair.change_all(0..KEYS, 1, false, random);
    assert_eq!((pair.tree.len(), pair.tree.height()), (0, 1));
}
