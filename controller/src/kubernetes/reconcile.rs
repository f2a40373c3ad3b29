//! The reconcile loop that drives every [`Part`]. A part keeps one aspect of the cluster in its desired state.
//!
//! ```text
//! watches, period, retries ─► observe ─► decide (pure) ─┬─► steps ─► act, side by side ─► failures ─┬─► `k0s status`
//!                                                       └─► problems ───────────────────────────────┘
//! ```
//! A *round* is one call of `observe` and `decide`.
//!
//! Invariant: a [`Subject`] has at most one step in flight, and its next step is decided from facts that were read after the
//! previous step ended. A failed step is decided again after a pause, and does not block other steps. A successful step does not
//! start a new round by itself, but its effect does, through a watch. The caches process all waiting events before a round, and
//! keep doing so during the round. `failure` has the rule for when a failure is shown.

pub mod api;
mod decision;
mod failure;
mod kept;
pub mod leadership;
mod steps;
#[cfg(test)]
mod tests;
mod watches;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use kube::Client;
use prometheus::{IntCounterVec, Opts, Registry};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use worker::host::timed::Deadline;
use worker::status::problems::Reporter;

pub use self::decision::Decision;
pub use self::failure::{Describe, Failure, Subject};
use self::failure::{RETRY, SHOWN_MAX, Streak};
pub use self::kept::Kept;
use self::steps::{Job, Steps};
pub use self::watches::{Cache, Connect, OnDemand, Watches, all, named};

/// Minimum time between the end of a round and the start of the next. A burst of changes then causes only a few rounds, and slow
/// rounds leave time for the watches.
const ROUND_GAP: Duration = Duration::from_millis(50);
/// Before a round starts, the caches process the watch events that have already arrived. This is the time limit for that work.
const TAKE_IN_WITHIN: Duration = Duration::from_secs(1);
/// If a round or a step is still running this long after its time limit, it must have blocked its task. It is then reported as
/// overdue.
const OVERDUE_AFTER: Duration = Duration::from_secs(30);

/// A reconciler for one aspect of the cluster. It can be dropped at any point and recreated, on this controller or another one.
pub trait Part: Send + Sync {
    type Facts: Send;
    type Step: Send + Sync;
    /// Time limit for `observe`, and for each step.
    const WITHIN: Duration = Duration::from_secs(120);

    /// The subject under which `k0s status` shows a failure of `observe`.
    fn subject(&self) -> Subject;

    /// Reads the facts for `decide`. It must not change anything outside of the part.
    fn observe(&self) -> impl Future<Output = Result<Self::Facts, Failure>> + Send;

    fn decide(facts: Self::Facts, decision: &mut Decision<Self::Step>);

    fn act(&self, step: &Self::Step) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Writes a step's failure to the step's Kubernetes object, if the object has a field for failures. This is called only for
    /// failures that `k0s status` shows.
    fn show(&self, _step: &Self::Step, _failure: &str) -> impl Future<Output = kube::Result<()>> + Send {
        async { Ok(()) }
    }
}

/// State that a part keeps from one round to the next.
#[derive(Debug, Default)]
pub struct Memory<T>(Mutex<T>);

impl<T> Memory<T> {
    pub fn get(&self) -> MutexGuard<'_, T> {
        self.0.lock().expect("no holder of the lock panics")
    }
}

/// Runs parts, and counts what they do. Clones share the counters.
#[derive(Debug, Clone)]
pub struct Driver {
    rounds: IntCounterVec,
    steps: IntCounterVec,
    failures: IntCounterVec,
}

/// One round of a part: it observes and then decides.
type Round<'a> = dyn Fn() -> BoxFuture<'a, Result<Decision<Job<'a>>, Failure>> + Sync + 'a;

impl Default for Driver {
    fn default() -> Driver {
        let counter = |name: &str, help: &str| {
            IntCounterVec::new(Opts::new(name, help), &["part"]).expect("the names are valid")
        };
        Driver {
            rounds: counter(
                "k0s_reconcile_rounds_total",
                "Number of times that the reconciler (part) has read the cluster's state.",
            ),
            steps: counter(
                "k0s_reconcile_steps_total",
                "Number of steps that the reconciler (part) has finished, with or without success.",
            ),
            failures: counter(
                "k0s_reconcile_failures_total",
                "Number of failed rounds and failed steps of the reconciler (part).",
            ),
        }
    }
}

impl Driver {
    pub fn register(&self, registry: &Registry) -> prometheus::Result<()> {
        [&self.rounds, &self.steps, &self.failures]
            .into_iter()
            .try_for_each(|counter| registry.register(Box::new(counter.clone())))
    }

    /// `name` is the part's label in the metrics.
    pub async fn run<P: Part>(&self, name: &str, new: impl FnOnce(&mut Watches) -> P) -> Infallible {
        let mut watches = Watches::default();
        let part = new(&mut watches);
        self.rounds(name, part.subject(), watches, &|| round(&part)).await
    }

    async fn rounds<'a>(
        &self,
        name: &str,
        subject: Subject,
        mut watches: Watches,
        round: &Round<'a>,
    ) -> Infallible {
        let [rounds, ended, failures] =
            [&self.rounds, &self.steps, &self.failures].map(|counter| counter.with_label_values(&[name]));
        let mut steps = Steps::new(ended, failures.clone());
        let mut observing = Streak::new(subject, RETRY);
        let mut problems = BTreeMap::new();
        let mut has_news = true;
        watches.begin().await;
        loop {
            let begun = Instant::now();
            rounds.inc();
            let outcome = watches.beside(steps.beside(round())).await;
            let pause = match outcome {
                Ok(decision) => {
                    observing.end();
                    show(decision.problems, &mut problems);
                    steps.plan(decision.tasks, has_news);
                    decision.again_after
                }
                Err(Failure::Unknown) => {
                    observing.end();
                    None
                }
                Err(failure) => {
                    failures.inc();
                    Some(observing.add(&failure, begun))
                }
            };
            let due = pause.and_then(|pause| Instant::now().checked_add(pause));
            has_news = next_round(&mut steps, &mut watches, due, Instant::now() + ROUND_GAP).await;
        }
    }
}

fn round<P: Part>(part: &P) -> BoxFuture<'_, Result<Decision<Job<'_>>, Failure>> {
    Box::pin(async move {
        let _deadline = deadline(part, P::WITHIN);
        let facts = within(P::WITHIN, part.observe()).await?;
        Ok(Decision::of::<P>(facts).map(|step, limit| job(part, step, limit.unwrap_or(P::WITHIN))))
    })
}

fn job<P: Part>(part: &P, step: P::Step, limit: Duration) -> Job<'_> {
    Box::new(move |failing_since| {
        async move {
            let running = deadline(part, limit);
            let Err(failure) = within(limit, part.act(&step)).await else { return Ok(()) };
            drop(running);
            if failure.is_shown(failing_since.elapsed()) {
                // Ignore errors, because the step may have failed precisely because the object cannot be written. `k0s status` shows the
                // failure anyway.
                timeout(P::WITHIN, part.show(&step, &failure.to_string())).await.ok();
            }
            Err(failure)
        }
        .boxed()
    })
}

fn deadline(part: &impl Part, limit: Duration) -> Deadline {
    Deadline::new(format_args!("the work on {:?}", part.subject().name), limit.saturating_add(OVERDUE_AFTER))
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    timeout(limit, work).await.map_err(|_| Failure::Transient(format!("no answer within {limit:?}")))?
}

/// Runs steps until the next round is due. Returns false if nothing has changed, and the next round only repeats an earlier
/// round that ran while a step was in flight.
async fn next_round(
    steps: &mut Steps<'_>,
    watches: &mut Watches,
    mut due: Option<Instant>,
    earliest: Instant,
) -> bool {
    let mut has_changed = false;
    let mut makes_up = false;
    let mut taken_in_by = earliest;
    loop {
        let at = due.into_iter().chain(steps.next_retry()).min();
        let takes_events = !has_changed || Instant::now() < taken_in_by;
        tokio::select! {
            biased;
            has_missed_news = steps.next_end() => makes_up |= has_missed_news,
            () = watches.changed(), if takes_events => {
                if !std::mem::replace(&mut has_changed, true) {
                    taken_in_by = Instant::now() + TAKE_IN_WITHIN;
                }
            }
            () = sleep_until(at.unwrap_or(earliest).max(earliest)), if at.is_some() => return has_changed || !makes_up,
        }
        if has_changed || makes_up {
            due = Some(earliest);
        }
    }
}

/// Reports `problems`, and clears each problem in `shown` that is no longer among them.
fn show(mut problems: Vec<(Subject, String)>, shown: &mut BTreeMap<(String, String), Reporter>) {
    if let Some((first, _)) = problems.get(SHOWN_MAX) {
        let more = Subject::new(first.severity, &first.name).key("more");
        let message = format!(
            "has a problem, too; the status leaves out this problem and {} more",
            problems.len() - SHOWN_MAX - 1
        );
        problems.truncate(SHOWN_MAX);
        problems.push((more, message));
    }
    let mut earlier = std::mem::take(shown);
    for (Subject { name, key, severity, remedy }, message) in problems {
        shown.entry((name, key)).or_insert_with_key(|subject| {
            let reporter = earlier.remove(subject).unwrap_or_else(|| Reporter::new(&subject.0));
            reporter.report(severity, message, remedy);
            reporter
        });
    }
    earlier.values().for_each(Reporter::resolve);
}

/// Starts `work` at the first change of `credentials`, and restarts it with a new client at each later change. That is needed
/// because a client keeps the certificate that it was created with.
pub async fn with_newest_client<F: Future<Output = Infallible>>(
    mut credentials: watch::Receiver<u32>,
    connect: impl Fn() -> Result<Client, Failure>,
    work: impl Fn(Client) -> F,
) -> Infallible {
    if credentials.changed().await.is_err() {
        return pending().await;
    }
    let mut connecting = Streak::new(Subject::error("client of the Kubernetes API"), RETRY);
    loop {
        match connect() {
            Ok(client) => {
                connecting.end();
                tokio::select! {
                    never = work(client) => match never {},
                    Ok(()) = credentials.changed() => {}
                }
            }
            Err(failure) => sleep(connecting.add(&failure, Instant::now())).await,
        }
    }
}

/// Repeats `attempt` until it succeeds. This is for work outside of a [`Part`]. Failures are shown by the same rule as for parts.
pub async fn until_ok<T, F: Future<Output = Result<T, Failure>>>(
    subject: Subject,
    attempt: impl Fn() -> F,
) -> T {
    let mut failures = Streak::new(subject, RETRY);
    loop {
        let begun = Instant::now();
        match attempt().await {
            Ok(result) => {
                failures.end();
                return result;
            }
            Err(failure) => sleep(failures.add(&failure, begun)).await,
        }
    }
}
