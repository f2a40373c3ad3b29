//! Chooses the steps of the walks (sequences of operations on one cluster), using a model of the cluster. Nothing here does I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

const CONTROLLERS_MAX: usize = 3;
const WITNESSES_MAX: usize = 2;
pub const MACHINES_MAX: usize = CONTROLLERS_MAX + WITNESSES_MAX;
/// The maximum number of steps in a walk (a sequence of operations). A walk of this length takes about half an hour.
const STEPS_MAX: usize = 24;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    Join,
    Leave,
    AddWitness,
    Upgrade,
    RollBack,
    RotateCas,
    RotateSecretsKey,
    Move,
    CancelMove,
    Prune,
    ExportAndResume,
    Restore,
    Undo,
    Kill,
}
use Operation::*;

const OPERATIONS: [Operation; 14] = [
    Join,
    Leave,
    AddWitness,
    Upgrade,
    RollBack,
    RotateCas,
    RotateSecretsKey,
    Move,
    CancelMove,
    Prune,
    ExportAndResume,
    Restore,
    Undo,
    Kill,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Storage {
    Raft,
    Sqlite,
    Postgres,
}

impl Storage {
    pub fn name_in_status(self) -> &'static str {
        match self {
            Storage::Raft => "raft",
            Storage::Sqlite => "SQLite",
            Storage::Postgres => "PostgreSQL",
        }
    }
}

impl fmt::Display for Storage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// The state of the cluster, as far as the documented preconditions of the operations depend on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shape {
    pub storage: Storage,
    pub controllers: usize,
    pub witnesses: usize,
    /// The first controller has an upgrade that it can roll back.
    pub is_upgraded: bool,
}

pub const START: Shape = Shape { storage: Storage::Raft, controllers: 1, witnesses: 0, is_upgraded: false };

#[derive(Debug, Clone, Copy)]
pub struct Step {
    pub operation: Operation,
    pub before: Shape,
    pub after: Shape,
    /// Set if the step violates a documented precondition. The refusal must then contain one of these phrases.
    pub refusal: Option<&'static [&'static str]>,
}

impl Step {
    pub fn is_refused_with(&self, message: &str) -> bool {
        self.refusal.is_some_and(|phrases| phrases.iter().any(|phrase| message.contains(phrase)))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Shape { storage, controllers, witnesses, .. } = self.after;
        let refused = if self.refusal.is_some() { " (refused)" } else { "" };
        write!(
            formatter,
            "{:?}{refused}, then {storage}, controllers: {controllers}, witnesses: {witnesses}",
            self.operation
        )
    }
}

impl Shape {
    fn refusal(self, operation: Operation) -> Option<&'static [&'static str]> {
        match (operation, self.storage) {
            (Join | AddWitness, Storage::Sqlite) => Some(&["cannot join controller into current storage"]),
            (AddWitness, Storage::Postgres) => Some(&["--witness is a voter among controllers on raft"]),
            (Leave, Storage::Raft) if self.controllers + self.witnesses == 1 => {
                Some(&["The only active controller"])
            }
            (RollBack, _) if !self.is_upgraded => Some(&["has already rolled back", "to roll back to"]),
            (Move | CancelMove, _) if self.witnesses > 0 => Some(&["only raft has witnesses"]),
            (ExportAndResume, Storage::Sqlite | Storage::Postgres) => Some(&["move --to raft"]),
            _ => None,
        }
    }

    fn results(self, operation: Operation) -> Vec<Shape> {
        let Shape { controllers, witnesses, .. } = self;
        let mut results = match operation {
            Join => vec![Shape { controllers: controllers + 1, ..self }],
            AddWitness => vec![Shape { witnesses: witnesses + 1, ..self }],
            Leave => {
                let without_witness = witnesses.checked_sub(1).map(|witnesses| Shape { witnesses, ..self });
                without_witness.into_iter().chain([Shape { controllers: controllers - 1, ..self }]).collect()
            }
            Upgrade | RollBack => vec![Shape { is_upgraded: operation == Upgrade, ..self }],
            // A cluster on PostgreSQL can move to another database.
            Move => [Storage::Raft, Storage::Sqlite, Storage::Postgres]
                .into_iter()
                .filter(|storage| *storage != self.storage || *storage == Storage::Postgres)
                .map(|storage| Shape { storage, ..self })
                .collect(),
            _ => vec![self],
        };
        results.retain(|shape| {
            let controllers_max = if shape.storage == Storage::Sqlite { 1 } else { CONTROLLERS_MAX };
            (1..=controllers_max).contains(&shape.controllers) && shape.witnesses <= WITNESSES_MAX
        });
        results
    }

    fn steps(self) -> Vec<Step> {
        let of = |operation| {
            let refusal = self.refusal(operation);
            let results = if refusal.is_some() { vec![self] } else { self.results(operation) };
            results.into_iter().map(move |after| Step { operation, before: self, after, refusal })
        };
        OPERATIONS.into_iter().flat_map(of).collect()
    }
}

pub fn random(seed: u64, length: usize) -> Vec<Step> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut shape = START;
    let mut next = || {
        let step = *shape.steps().choose(&mut random).unwrap();
        shape = step.after;
        step
    };
    (0..length).map(|_| next()).collect()
}

type Pair = (Operation, Operation);

/// Counts how many of the two steps are carried out and not refused.
fn worth(first: &Step, second: &Step) -> usize {
    [first, second].into_iter().filter(|step| step.refusal.is_none()).count()
}

/// Returns each ordered pair of operations, with its highest [`worth`] in any state that the cluster can reach.
fn pairs() -> BTreeMap<Pair, usize> {
    let mut pairs = BTreeMap::new();
    let mut seen = BTreeSet::from([START]);
    let mut waiting = vec![START];
    while let Some(shape) = waiting.pop() {
        for first in shape.steps() {
            for second in first.after.steps() {
                let best = pairs.entry((first.operation, second.operation)).or_insert(0);
                *best = worth(&first, &second).max(*best);
            }
            waiting.extend(seen.insert(first.after).then_some(first.after));
        }
    }
    pairs
}

/// Returns walks (sequences of operations) that together contain every ordered pair of operations. A pair with a refused step must
/// appear in a state of the cluster in which as many of its steps as possible are carried out. The walks do not depend on the seed, so
/// they can run on different days.
pub fn covering() -> Vec<Vec<Step>> {
    let mut missing = pairs();
    let mut walks = Vec::new();
    while !missing.is_empty() {
        let mut walk: Vec<Step> = Vec::new();
        while !missing.is_empty() && walk.len() < STEPS_MAX {
            walk.extend(way_to_a_pair(walk.last().copied(), &missing));
            for steps in walk.windows(2) {
                missing.retain(|pair, best| !covers(&steps[0], &steps[1], *pair, *best));
            }
        }
        walks.push(walk);
    }
    walks
}

fn covers(first: &Step, second: &Step, pair: Pair, best: usize) -> bool {
    pair == (first.operation, second.operation) && worth(first, second) == best
}

/// Returns the shortest sequence of steps after `last` that ends with a pair of operations that is not covered yet.
fn way_to_a_pair(last: Option<Step>, missing: &BTreeMap<Pair, usize>) -> Vec<Step> {
    let missing_after = |operation| missing.keys().filter(|pair| pair.0 == operation).count();
    let mut seen = BTreeSet::new();
    let mut ways = VecDeque::from([Vec::new()]);
    loop {
        let way: Vec<Step> = ways.pop_front().expect("every shape can be reached from every other");
        let previous = way.last().copied().or(last);
        let mut steps = previous.map_or(START, |previous| previous.after).steps();
        // Prefer operations that come first in many uncovered pairs. The sequence then rarely ends at an operation whose pairs are all covered.
        steps.sort_by_key(|step| std::cmp::Reverse(missing_after(step.operation)));
        for step in steps {
            let longer = [&way[..], &[step]].concat();
            if previous.is_some_and(|previous| {
                missing.iter().any(|(pair, best)| covers(&previous, &step, *pair, *best))
            }) {
                return longer;
            }
            if seen.insert((step.operation, step.after, step.refusal)) {
                ways.push_back(longer);
            }
        }
    }
}

#[test]
fn the_walks_contain_every_ordered_pair_of_operations() {
    let walks = covering();
    let steps = || walks.iter().flat_map(|walk| walk.windows(2));
    let walked: BTreeSet<Pair> = steps().map(|steps| (steps[0].operation, steps[1].operation)).collect();
    assert_eq!(walked.len(), OPERATIONS.len() * OPERATIONS.len());
    assert!(steps().all(|steps| steps[0].after == steps[1].before));
    assert_eq!(walks.len(), crate::long::lifecycle::WALKS);
}
