//! The result of a part's `decide`: steps to take, problems to show, and the time of the next round. Plain data.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use backoff::Backoff;

use super::Part;
use super::failure::{Failure, RETRY, Subject};

/// Default limit of one part's steps in flight. Further steps wait.
const IN_FLIGHT_MAX: usize = 32;

pub struct Decision<S> {
    pub(super) tasks: Vec<(Task, Work<S>)>,
    pub(super) problems: Vec<(Subject, String)>,
    /// Delay until the next round. If it is `None`, only a watch or a retry starts the next round.
    pub again_after: Option<Duration>,
}

pub(super) enum Work<S> {
    Step(S),
    Failed(Failure),
    Postponed,
}

/// The subject, limits and retry policy of a step.
pub struct Task {
    pub(super) subject: Subject,
    pub(super) edition: Option<u64>,
    pub(super) retry: Backoff,
    pub(super) in_flight_max: usize,
    within: Option<Duration>,
}

impl<S> Decision<S> {
    pub fn of<P: Part<Step = S>>(facts: P::Facts) -> Decision<S> {
        let mut decision = Decision { tasks: Vec::new(), problems: Vec::new(), again_after: None };
        P::decide(facts, &mut decision);
        decision
    }

    /// Adds a step. Steps start in the order of these calls. If a subject has several steps, only the first one runs.
    pub fn step(&mut self, subject: Subject, step: S) -> &mut Task {
        self.add(subject, Work::Step(step))
    }

    /// Records that the facts of one subject could not be read. This is shown and retried like a failed step.
    pub fn failed(&mut self, subject: Subject, failure: Failure) {
        self.add(subject, Work::Failed(failure));
    }

    /// Records that the subject's step is not due now. The status keeps showing the subject's last failure, as long as the step's
    /// input (its *edition*) is the same. Without this call, a failure is cleared as soon as a decision no longer contains its step.
    pub fn postpone(&mut self, subject: Subject) -> &mut Task {
        self.add(subject, Work::Postponed)
    }

    /// Reports a fault that no step can fix. It is shown until a later decision no longer contains it.
    pub fn problem(&mut self, subject: Subject, message: impl Into<String>) {
        self.problems.push((subject, message.into()));
    }

    fn add(&mut self, subject: Subject, work: Work<S>) -> &mut Task {
        self.tasks.push((
            Task { subject, edition: None, retry: RETRY, in_flight_max: IN_FLIGHT_MAX, within: None },
            work,
        ));
        &mut self.tasks.last_mut().expect("it was just added").0
    }

    /// Converts the steps. `convert` gets each step, and the step's own time limit if it has one.
    pub(super) fn map<T>(self, convert: impl Fn(S, Option<Duration>) -> T) -> Decision<T> {
        let converted = |(task, work): (Task, Work<S>)| {
            let work = match work {
                Work::Step(step) => Work::Step(convert(step, task.within)),
                Work::Failed(failure) => Work::Failed(failure),
                Work::Postponed => Work::Postponed,
            };
            (task, work)
        };
        Decision {
            tasks: self.tasks.into_iter().map(converted).collect(),
            problems: self.problems,
            again_after: self.again_after,
        }
    }
}

impl Task {
    /// Identifies the step's input. If a later decision has a step with the same subject but a different input, that new step
    /// cancels this step. If this step has failed, the new step does not wait for the retry pause.
    pub fn edition(&mut self, input: impl Hash) -> &mut Task {
        let mut hasher = DefaultHasher::new();
        input.hash(&mut hasher);
        self.edition = Some(hasher.finish());
        self
    }

    pub fn retry(&mut self, pauses: Backoff) -> &mut Task {
        self.retry = pauses;
        self
    }

    /// Sets a time limit for this step, which is used instead of [`Part::WITHIN`].
    pub fn within(&mut self, limit: Duration) -> &mut Task {
        self.within = Some(limit);
        self
    }

    /// Makes the step start only while its part has fewer than `steps` steps in flight.
    pub fn in_flight_max(&mut self, steps: usize) -> &mut Task {
        self.in_flight_max = steps;
        self
    }
}

#[cfg(test)]
impl<S> Decision<S> {
    pub fn steps(&self) -> Vec<&S> {
        self.tasks
            .iter()
            .filter_map(|(_, work)| if let Work::Step(step) = work { Some(step) } else { None })
            .collect()
    }

    /// Asserts that each step (formatted by `name`), each failure and each problem, in this order, contains its `expected` text.
    #[track_caller]
    pub fn check(&self, name: impl Fn(&S) -> String, expected: &[&str]) {
        let failures = self.tasks.iter().filter_map(|(task, work)| match work {
            Work::Failed(failure) => Some(format!("{}: {failure}", task.subject.name)),
            _ => None,
        });
        let problems = self.problems.iter().map(|(subject, message)| format!("{}: {message}", subject.name));
        let found: Vec<_> = self.steps().into_iter().map(name).chain(failures).chain(problems).collect();
        let is_expected = found.len() == expected.len()
            && found.iter().zip(expected).all(|(found, text)| found.contains(text));
        assert!(is_expected, "found {found:?}, expected {expected:?}");
    }

    /// As `check`, with the `Debug` form of steps.
    #[track_caller]
    pub fn assert(&self, expected: &[&str])
    where
        S: std::fmt::Debug,
    {
        self.check(|step| format!("{step:?}"), expected);
    }
}
