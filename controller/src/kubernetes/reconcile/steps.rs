//! The steps of one part: those that wait for room, those in flight, and those that pause after a failure.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{poll_fn, ready};
use std::pin::Pin;
use std::task::Poll;

use futures::FutureExt;
use futures::future::{BoxFuture, MaybeDone, maybe_done};
use prometheus::IntCounter;
use tokio::time::Instant;

use super::decision::{Task, Work};
use super::failure::{Failure, SHOWN_MAX, Streak, Subject};

/// Takes a step. The argument is the time since which its subject fails, if this attempt does.
pub type Job<'a> = Box<dyn FnOnce(Instant) -> BoxFuture<'a, Result<(), Failure>> + Send + 'a>;

pub struct Steps<'a> {
    /// Of the last decision.
    waiting: Vec<(Task, Job<'a>)>,
    in_flight: Vec<InFlight<'a>>,
    failed: BTreeMap<Subject, Failed>,
    ended: IntCounter,
    failures: IntCounter,
}

struct InFlight<'a> {
    task: Task,
    begun: Instant,
    outcome: MaybeDone<BoxFuture<'a, Result<(), Failure>>>,
    /// True if a round has seen a change meanwhile. Its decision, also one for no step, did not count on this step's effect.
    has_missed_news: bool,
}

struct Failed {
    streak: Streak,
    edition: Option<u64>,
    /// `None` once a round has seen the pause end.
    pauses_until: Option<Instant>,
    may_show: bool,
}

impl<'a> Steps<'a> {
    pub fn new(ended: IntCounter, failures: IntCounter) -> Steps<'a> {
        Steps { waiting: Vec::new(), in_flight: Vec::new(), failed: BTreeMap::new(), ended, failures }
    }

    /// Keeps the steps going during a round. One that ends meanwhile still counts as in flight, because the facts may lack its effect.
    pub async fn beside<T>(&mut self, mut round: BoxFuture<'_, T>) -> T {
        self.waiting.clear();
        let outcome = poll_fn(|context| {
            for step in &mut self.in_flight {
                _ = step.outcome.poll_unpin(context);
            }
            round.poll_unpin(context)
        })
        .await;
        for failed in self.failed.values_mut() {
            failed.pauses_until.take_if(|end| *end <= Instant::now());
        }
        outcome
    }

    pub fn plan(&mut self, tasks: Vec<(Task, Work<Job<'a>>)>, has_news: bool) {
        self.in_flight.iter_mut().for_each(|step| step.has_missed_news |= has_news);
        let mut subjects = BTreeSet::new();
        for (task, work) in tasks.into_iter().filter(|(task, _)| subjects.insert(task.subject.clone())) {
            let is_outdated = |old: &Task| {
                old.subject == task.subject && old.edition.is_some() && old.edition != task.edition
            };
            self.in_flight.retain(|step| !is_outdated(&step.task));
            match work {
                Work::Step(job) => self.enqueue(task, job),
                Work::Failed(failure) => self.enqueue(task, Box::new(|_| ready(Err(failure)).boxed())),
                Work::Postponed => self
                    .failed
                    .retain(|subject, failed| *subject != task.subject || failed.edition == task.edition),
            }
        }
        subjects.extend(self.in_flight.iter().map(|step| step.task.subject.clone()));
        for (_, mut failed) in self.failed.extract_if(.., |subject, _| !subjects.contains(subject)) {
            failed.streak.end();
        }
        // Steps that keep failing must not take the room of the others, so those with fewer failures begin first.
        self.waiting
            .sort_by_key(|(task, _)| self.failed.get(&task.subject).map(|failed| failed.streak.retry.peek()));
    }

    fn enqueue(&mut self, task: Task, job: Job<'a>) {
        if self.in_flight.iter().any(|step| step.task.subject == task.subject) {
            return;
        }
        match self.failed.get_mut(&task.subject) {
            Some(failed) if failed.edition != task.edition => {
                (failed.streak.retry, failed.pauses_until) = (task.retry.clone(), None)
            }
            Some(failed) if failed.pauses_until.is_some() => return,
            _ => {}
        }
        self.waiting.push((task, job));
    }

    pub fn next_retry(&self) -> Option<Instant> {
        self.failed.values().filter_map(|failed| failed.pauses_until).min()
    }

    /// Begins the steps that have room, and waits until one ends. Returns true if its subject needs another round. Cancel safe.
    pub async fn next_end(&mut self) -> bool {
        while let Some(next) =
            self.waiting.iter().position(|(task, _)| self.in_flight.len() < task.in_flight_max)
        {
            let (task, job) = self.waiting.remove(next);
            let begun = Instant::now();
            let since = self.failed.get(&task.subject).and_then(|failed| failed.streak.since);
            self.in_flight.push(InFlight {
                task,
                begun,
                outcome: maybe_done(job(since.unwrap_or(begun))),
                has_missed_news: false,
            });
        }
        let ended = poll_fn(|context| {
            self.in_flight
                .iter_mut()
                .position(|step| step.outcome.poll_unpin(context).is_ready())
                .map_or(Poll::Pending, Poll::Ready)
        })
        .await;
        let mut step = self.in_flight.remove(ended);
        self.ended.inc();
        if let Some(Err(failure)) = Pin::new(&mut step.outcome).take_output() {
            self.fail(step.task, &failure, step.begun);
        } else if let Some(mut failed) = self.failed.remove(&step.task.subject) {
            failed.streak.end();
        }
        step.has_missed_news
    }

    fn fail(&mut self, Task { subject, edition, retry, .. }: Task, failure: &Failure, begun: Instant) {
        self.failures.inc();
        let has_room = self.failed.values().filter(|failed| failed.may_show).count() < SHOWN_MAX;
        let new = |subject: &Subject| Failed {
            streak: Streak::new(subject.clone(), retry),
            edition,
            pauses_until: None,
            may_show: false,
        };
        let failed = self.failed.entry(subject).or_insert_with_key(new);
        failed.may_show |= has_room;
        let pause = if failed.may_show {
            failed.streak.add(failure, begun)
        } else {
            failed.streak.retry.next_pause()
        };
        (failed.edition, failed.pauses_until) = (edition, Some(Instant::now() + pause));
    }
}
