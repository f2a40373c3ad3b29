//! Decides when each stack is applied and pruned, and reports the stacks that fail.
//!
//! ```text
//! set ─► queued ─► applying ─► applied ◄─► pruning
//!  ▲                  │                       │
//!  └──── failed ◄─────┴───────────────────────┘
//! ```
//! Invariant: no stack waits for another longer than [`TURN`]. Requests are made only inside of [`Schedule::work`], so all stacks that
//! changed together are declared before anything is deleted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::{pending, poll_fn};
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::Value;
use tokio::time::{Instant, sleep_until};
use worker::status::problems::{Reporter, Severity};

use crate::blocking::blocking;
use crate::cluster::applier::{Applier, Pruned, TURN};
use crate::cluster::manifests::{Content, Files};

/// Pause after an error; doubled with each one that follows.
const RETRY_AFTER: Duration = Duration::from_secs(2);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// Errors of one stack that are shown. Further ones are counted.
const ERRORS_MAX: usize = 5;

/// Origin of a stack's objects.
pub enum Source {
    BuiltIn(fn() -> Vec<Value>),
    Files(Files),
    /// The stack must not exist.
    Gone,
}

/// Changes when the objects of a [`Source`] may have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Edition {
    BuiltIn,
    Files([u8; 32]),
    Gone,
}

pub struct Schedule<'a> {
    applier: &'a Applier,
    stacks: BTreeMap<String, Stack<'a>>,
    /// Stacks that wait for their turn, each at most once.
    queue: VecDeque<String>,
    /// The stack whose turn it is, and the end of the turn.
    turn: Option<(String, Instant)>,
}

struct Stack<'a> {
    edition: Edition,
    phase: Phase<'a>,
    /// Pause after the next error.
    pause: Duration,
    /// True if it must be applied once more, to take over an object from another stack.
    inherits: bool,
    problem: Reporter,
}

enum Phase<'a> {
    Queued(BoxFuture<'a, Pruned>),
    /// It is applied or pruned. Dropping the future ends that.
    Running(BoxFuture<'a, Pruned>),
    /// Has the version of the ledger when the stack was last checked for objects to delete.
    Applied(Option<u64>),
    /// It is read and applied again at this time.
    Due(Instant),
}

impl<'a> Schedule<'a> {
    pub fn new(applier: &'a Applier) -> Schedule<'a> {
        Schedule { applier, stacks: BTreeMap::new(), queue: VecDeque::new(), turn: None }
    }

    /// Stacks that have or had a directory.
    pub fn with_files(&self) -> BTreeSet<String> {
        let read = self.stacks.iter().filter(|(_, stack)| stack.edition != Edition::BuiltIn);
        read.map(|(name, _)| name.clone()).collect()
    }

    /// Declares a stack and has it applied, if it has changed or is due.
    pub async fn set(&mut self, name: &str, source: Source) {
        let edition = match &source {
            Source::BuiltIn(_) => Edition::BuiltIn,
            Source::Files(files) => Edition::Files(files.checksum()),
            Source::Gone => Edition::Gone,
        };
        let is_retry = match self.stacks.get(name).filter(|stack| stack.edition == edition) {
            Some(Stack { phase: Phase::Due(at), .. }) if *at <= Instant::now() => true,
            Some(_) => return,
            None => false,
        };
        let owned = name.to_owned();
        let content = blocking(move || match source {
            Source::BuiltIn(objects) => Content::built_in(&owned, objects()),
            Source::Files(files) => files.content(&owned),
            Source::Gone => Content::default(),
        })
        .await;
        match content.errors.is_empty() {
            true => self.applier.ledger().declare(name, &content.manifests),
            false => self.applier.ledger().declare_more(name, &content.manifests),
        }
        let is_in_turn = !is_retry && !content.is_unreadable && !content.manifests.is_empty();
        let job = attempt(self.applier, name.to_owned(), edition, content).boxed();
        self.queue.retain(|queued| queued != name);
        self.queue.extend(is_in_turn.then(|| name.to_owned()));
        let phase = if is_in_turn { Phase::Queued(job) } else { Phase::Running(job) };
        let last = self.stacks.remove(name);
        let pause = last.as_ref().filter(|_| is_retry).map_or(RETRY_AFTER, |last| last.pause);
        let problem = last.map_or_else(|| Reporter::new(format!("stack {name}")), |last| last.problem);
        self.stacks.insert(name.to_owned(), Stack { edition, phase, pause, inherits: false, problem });
    }

    /// Applies and prunes stacks. Returns when one is due and must be set again. Cancel safe.
    pub async fn work(&mut self) {
        // A stack that is overdue already could not be read just now. The caller decides when to try that again.
        let begun = Instant::now();
        for stack in self.stacks.values_mut() {
            match &mut stack.phase {
                Phase::Due(at) if *at <= begun => *at = begun + RETRY_AFTER,
                _ => {}
            }
        }
        loop {
            self.start_next();
            self.start_pruning();
            let due = self.stacks.values().filter_map(|stack| match stack.phase {
                Phase::Due(at) => Some(at),
                _ => None,
            });
            let (due, end_of_turn) = (due.min(), self.turn.as_ref().map(|(_, end)| *end));
            tokio::select! {
                (name, outcome) = finished(&mut self.stacks) => self.finish(&name, outcome),
                () = self.applier.found_more() => {}
                () = at(end_of_turn) => self.turn = None,
                () = at(due) => return,
            }
        }
    }

    fn start_next(&mut self) {
        if self.turn.is_some() {
            return;
        }
        let Some(name) = self.queue.pop_front() else { return };
        let stack = self.stacks.get_mut(&name).expect("stacks are never removed");
        stack.phase = match std::mem::replace(&mut stack.phase, Phase::Applied(None)) {
            Phase::Queued(job) => Phase::Running(job),
            other => other,
        };
        self.turn = Some((name, Instant::now() + TURN));
    }

    /// The inventory finds objects late, and an object that was needed may be free now.
    fn start_pruning(&mut self) {
        let applier = self.applier;
        let ledger = applier.ledger();
        let version = Some(ledger.version());
        for (name, stack) in &mut self.stacks {
            if stack.inherits && matches!(stack.phase, Phase::Applied(_)) {
                stack.phase = Phase::Due(Instant::now());
            }
            if !matches!(stack.phase, Phase::Applied(checked) if checked != version) {
                continue;
            }
            if ledger.leftovers(name).is_empty() {
                stack.phase = Phase::Applied(version);
                stack.problem.resolve();
            } else {
                let name = name.clone();
                stack.phase = Phase::Running(async move { applier.prune(&name).await }.boxed());
            }
        }
    }

    fn finish(&mut self, name: &str, outcome: Pruned) {
        self.turn.take_if(|(turn, _)| turn == name);
        let stack = self.stacks.get_mut(name).expect("stacks are never removed");
        if outcome.errors.is_empty() {
            stack.phase = Phase::Applied(outcome.version);
            if outcome.version.is_some() {
                stack.problem.resolve();
            }
        } else {
            stack.problem.report(Severity::Error, summary(&outcome.errors), "");
            stack.phase = Phase::Due(Instant::now() + stack.pause);
            stack.pause = (stack.pause * 2).min(RETRY_AFTER_MAX);
        }
        for heir in outcome.heirs {
            if let Some(stack) = self.stacks.get_mut(&heir) {
                stack.inherits = true;
            }
        }
    }
}

/// Applies a stack, unless a file of it is unreadable.
async fn attempt(applier: &Applier, name: String, edition: Edition, content: Content) -> Pruned {
    let Content { manifests, mut errors, is_unreadable } = content;
    if !is_unreadable {
        errors.extend(applier.apply(&name, &manifests).await);
    }
    if errors.is_empty() && edition != Edition::Gone {
        tracing::info!("stack {name} has {} objects", manifests.len());
    }
    Pruned { errors, ..Pruned::default() }
}

/// Drives all running stacks until one has finished. The caller must change its phase.
async fn finished(stacks: &mut BTreeMap<String, Stack<'_>>) -> (String, Pruned) {
    poll_fn(|context| {
        for (name, stack) in stacks.iter_mut() {
            if let Phase::Running(job) = &mut stack.phase
                && let Poll::Ready(outcome) = job.poll_unpin(context)
            {
                return Poll::Ready((name.clone(), outcome));
            }
        }
        Poll::Pending
    })
    .await
}

async fn at(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}

fn summary(errors: &[String]) -> String {
    match errors.split_at_checked(ERRORS_MAX) {
        Some((shown, more @ [_, ..])) => format!("{}; and {} more", shown.join("; "), more.len()),
        _ => errors.join("; "),
    }
}
