//! The result of a part's `decide`: steps to take, problems to show, and the time of the next round. Plain data.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use backoff::Backoff;

use super::Part;
use super::failure::{Failure, RETRY, Subject};

/// Steps of one part in flight. Further ones wait.
const IN_FLIGHT_MAX: usize = 32;

pub struct Decision<S> {
    pub(super) tasks: Vec<(Task, Work<S>)>,
    pub(super) problems: Vec<(Subject, String)>,
    /// Without it, only a watch or a retry starts the next round.
    pub again_after: Option<Duration>,
}

pub(super) enum Work<S> {
    Step(S),
    Failed(Failure),
    Postponed,
}

/// The limits of a step.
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

    /// Steps begin in the order of these calls. Of several for one subject, only the first is taken.
    pub fn step(&mut self, subject: Subject, step: S) -> &mut Task {
        self.add(subject, Work::Step(step))
    }

    /// The facts of one subject could not be read. That is shown and repeated as a step's failure is.
    pub fn failed(&mut self, subject: Subject, failure: Failure) {
        self.add(subject, Work::Failed(failure));
    }

    /// The subject's step is not due now, and its last failure with this edition stays shown.
    /// Otherwise a failure ends when its step is no longer decided.
    pub fn postpone(&mut self, subject: Subject) -> &mut Task {
        self.add(subject, Work::Postponed)
    }

    /// A fault that no step can mend. It is shown until a decision no longer has it.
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

    /// `convert` gets each step with its own time limit.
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
    /// Names the input of the step. A step for another input cancels this one, and does not wait for the pause after its failure.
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

    /// Replaces [`Part::WITHIN`].
    pub fn within(&mut self, limit: Duration) -> &mut Task {
        self.within = Some(limit);
        self
    }

    /// The step begins only while fewer steps of its part are in flight.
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

    /// Asserts that the steps as `name` writes them, the failures and the problems, in this order, each contain the expected text.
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
