//! The steps of one part: those that wait for a free slot, those in flight, and those that pause after a failure.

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

/// Runs a step. The argument is the time at which the subject's steps began to fail. If they are not failing, it is the start
/// time of this attempt.
pub type Job<'a> = Box<dyn FnOnce(Instant) -> BoxFuture<'a, Result<(), Failure>> + Send + 'a>;

pub struct Steps<'a> {
    /// The steps of the last decision that have not started yet.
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
    /// True if a round has seen a change while this step was running. That round then decided without knowing this step's effect.
    /// This also applies if the round decided on no step.
    has_missed_news: bool,
}

struct Failed {
    streak: Streak,
    edition: Option<u64>,
    /// The time at which the pause before the retry ends. It becomes `None` when a round finds that the pause is over.
    pauses_until: Option<Instant>,
    may_show: bool,
}

impl<'a> Steps<'a> {
    pub fn new(ended: IntCounter, failures: IntCounter) -> Steps<'a> {
        Steps { waiting: Vec::new(), in_flight: Vec::new(), failed: BTreeMap::new(), ended, failures }
    }

    /// Runs `round` while polling the steps in flight. A step that ends during the round still counts as in flight, because the
    /// round's facts may not include its effect.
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
        // Steps that keep failing must not crowd out the others, so the steps with fewer failures start first.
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

    /// Starts as many waiting steps as the limits allow, and waits until a step ends. Returns true if that step's subject needs
    /// another round. Cancel safe.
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
