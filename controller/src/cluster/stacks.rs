//! Keeps the cluster's objects in sync with the manifests of all stacks, both those of k0s and those of the user.
//!
//! ```text
//! own ─► sources (writes and reads the manifests) ─► backlog ─► this file (applies, then prunes)
//!                                        inventory ─► ledger ─┘
//! ```
//! Invariant: a stack is pruned only after all of it was applied, and no stack waits for another longer than [`TURN`].

mod inventory;
mod own;
mod sources;

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use tokio::sync::Mutex;
use tokio::time::timeout;

pub use self::inventory::Inventory;
pub use self::sources::Sources;
use super::context::Context;
use super::manifests::Content;
use super::manifests::applier::{TURN, summary};
use super::manifests::backlog::{Backlog, Edition, Stack};
use super::manifests::unconfirmed::Unconfirmed;
use crate::kubernetes::reconcile::{Decision, Failure, Part, Subject, Watches};

const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));

pub struct Stacks {
    backlog: Arc<Backlog>,
    directory: PathBuf,
    /// The names of the stacks that k0s generates from the configuration.
    own: Vec<&'static str>,
    /// Held by the stack whose turn it is to be applied. Waiting stacks get the lock in first-come order.
    turn: Mutex<()>,
}

pub struct Facts {
    /// Each stack, and whether the cluster has leftovers: objects that are no longer in the stack's manifests.
    stacks: Vec<((String, Stack), bool)>,
    ledger_version: u64,
}

impl Part for Stacks {
    type Facts = Facts;
    type Step = (String, Stack);
    const WITHIN: Duration = Duration::from_secs(3600);

    fn subject(&self) -> Subject {
        Subject::error("stacks")
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let stacks = self.backlog.stacks.borrow().clone();
        let ledger = self.backlog.applier.ledger();
        let has_leftovers: Vec<_> = stacks.keys().map(|name| !ledger.leftovers(name).is_empty()).collect();
        Ok(Facts {
            stacks: stacks.into_iter().zip(has_leftovers).collect(),
            ledger_version: ledger.version(),
        })
    }

    fn decide(Facts { mut stacks, ledger_version }: Facts, decision: &mut Decision<(String, Stack)>) {
        stacks.sort_by_key(|((_, stack), _)| stack.number);
        for ((name, stack), has_leftovers) in stacks {
            // Prune again after each change of the ledger (the list of each stack's objects). The listing of the cluster may have found
            // more objects, or a stack may no longer need an object that had to be kept.
            if stack.content.is_some() || has_leftovers && stack.pruned != Some(ledger_version) {
                let number = stack.number;
                decision
                    .step(Subject::error(format!("stack {name}")), (name, stack))
                    .edition(number)
                    .retry(RETRY);
            }
        }
    }

    async fn act(&self, (name, stack): &(String, Stack)) -> Result<(), Failure> {
        match &stack.content {
            Some(content) => self.apply(name, stack, content).await,
            None => self.prune(name, stack).await,
        }
    }
}

impl Stacks {
    pub fn new(cx: Context, watches: &mut Watches) -> Stacks {
        watches.value(&cx.backlog.stacks);
        Stacks {
            directory: cx.settings.paths.manifests_dir(),
            own: crate::cluster::own_stacks(&cx.own),
            backlog: cx.backlog,
            turn: Mutex::default(),
        }
    }

    async fn apply(&self, name: &str, stack: &Stack, content: &Content) -> Result<(), Failure> {
        if content.is_unreadable {
            // Request another read, because no event reports that a file has become readable.
            self.backlog.read_again.send_replace(());
            return summary(&content.errors);
        }
        if let Some(mark) = Unconfirmed::in_directory(&self.directory.join(name)) {
            let mut differences = Vec::new();
            if stack.edition != Edition::BuiltIn && !self.own.contains(&name) {
                // During this wait, the part `inventory`, which lists the cluster's objects, reports the reason for the delay.
                self.backlog.has_inventory.subscribe().wait_for(|has| *has).await.ok();
                differences = self.backlog.applier.differences(name, &content.manifests).await?;
            }
            mark.confirm(&differences)?;
        }
        let applying = self.backlog.applier.apply(name, &content.manifests);
        let refused = if stack.has_failed { applying.await } else { self.in_turn(applying).await };
        let outcome = summary(&[&content.errors[..], &refused].concat());
        self.backlog.update(name, stack.number, |stack| match outcome {
            Ok(()) => stack.content = None,
            Err(_) => stack.has_failed = true,
        });
        if outcome.is_ok() && stack.edition != Edition::Gone {
            tracing::info!("stack {name} has {} objects", content.manifests.len());
        }
        outcome
    }

    async fn in_turn<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let turn = self.turn.lock().await;
        let in_time = timeout(TURN, &mut work).await;
        drop(turn);
        match in_time {
            Ok(outcome) => outcome,
            Err(_) => work.await,
        }
    }

    async fn prune(&self, name: &str, stack: &Stack) -> Result<(), Failure> {
        if self.backlog.stacks.borrow()[name].number != stack.number {
            return Ok(());
        }
        let pruned = self.backlog.applier.prune(name).await;
        for heir in &pruned.heirs {
            self.backlog
                .stacks
                .send_modify(|stacks| stacks.get_mut(heir).map_or((), |heir| heir.inherits = true));
            self.backlog.read_again.send_replace(());
        }
        self.backlog.update(name, stack.number, |stack| {
            stack.pruned = pruned.errors.is_empty().then_some(pruned.version)
        });
        summary(&pruned.errors)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_check_shows_the_problems_of_every_stack_that_k0s_generates() {
        use worker::status::problems::{Problem, Severity};

        use crate::cluster::{addons, configuration};
        let others = [addons::CALICO, addons::bootstrap_rbac::STACK, configuration::DEFINITION_STACK];
        for stack in addons::STACKS.into_iter().chain(others) {
            let [message, remedy, since] = [const { String::new() }; 3];
            let problem = Problem {
                subject: format!("stack {stack}"),
                severity: Severity::Error,
                message,
                remedy,
                since,
            };
            assert!(worker::status::report::is_published(&problem), "{stack}");
        }
    }

    #[test]
    fn stacks_are_applied_in_order_and_pruned_once_for_each_state_of_the_ledger() {
        let stacks = [
            ("second", 2, false, None, true),
            ("first", 1, false, None, false),
            ("clean", 3, true, None, false),
            ("needed", 4, true, Some(7), true),
            ("perhaps-free", 5, true, Some(6), true),
        ];
        let stacks = stacks.map(|(name, number, is_applied, pruned, has_leftovers)| {
            let mut stack = Stack { pruned, ..Stack::new(number, Edition::BuiltIn, Content::default()) };
            stack.content.take_if(|_| is_applied);
            ((name.to_owned(), stack), has_leftovers)
        });
        Decision::of::<Stacks>(Facts { stacks: stacks.into(), ledger_version: 7 }).assert(&[
            "first",
            "second",
            "perhaps-free",
        ]);
    }
}
