//! The stacks that the leader has read, and its progress in applying them. The parts in `stacks` share this backlog.

use std::collections::BTreeMap;
use std::sync::Arc;

use kube::Client;
use tokio::sync::watch;

use super::Content;
use super::applier::Applier;

pub struct Backlog {
    pub applier: Applier,
    /// The stacks by name. Receivers are also notified when the applier's ledger (its list of each stack's objects) changes.
    pub stacks: watch::Sender<BTreeMap<String, Stack>>,
    /// True once the cluster's workloads are listed in the applier's ledger. The workloads show which of k0s's own stacks are installed.
    pub has_workloads: watch::Sender<bool>,
    /// True once the objects of all kinds are listed in the ledger.
    pub has_inventory: watch::Sender<bool>,
    /// Sending on this channel requests that the manifests are read again.
    pub read_again: watch::Sender<()>,
}

#[derive(Debug, Clone)]
pub struct Stack {
    /// A number that increases each time that any stack is declared (added or changed). Stacks are applied in the order of these numbers.
    pub number: u64,
    pub edition: Edition,
    /// True if the stack must be applied again, to take over an object from another stack.
    pub inherits: bool,
    /// The content to apply, or `None` once it has been applied.
    pub content: Option<Arc<Content>>,
    pub has_failed: bool,
    /// Version of the applier's ledger (its list of each stack's objects) when this stack was last pruned.
    pub pruned: Option<u64>,
}

/// Identifies the content of a stack: it changes whenever the stack's objects may have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Edition {
    BuiltIn,
    Files([u8; 32]),
    Gone,
    /// The stack's files have disappeared together with the whole manifests directory.
    Away,
}

impl Stack {
    pub fn new(number: u64, edition: Edition, content: Content) -> Stack {
        Stack {
            number,
            edition,
            inherits: false,
            content: Some(Arc::new(content)),
            has_failed: false,
            pruned: None,
        }
    }
}

impl Backlog {
    pub fn new(client: Client) -> Backlog {
        Backlog {
            applier: Applier::new(client),
            stacks: watch::Sender::default(),
            has_workloads: watch::Sender::default(),
            has_inventory: watch::Sender::default(),
            read_again: watch::Sender::default(),
        }
    }

    /// Adds or updates several stacks in one step, so that an object which moves from one of them to another is not deleted.
    pub fn declare(&self, changed: Vec<(String, Edition, Content)>) {
        self.stacks.send_modify(|stacks| {
            let mut ledger = self.applier.ledger();
            let first = stacks.values().map(|stack| stack.number + 1).max().unwrap_or_default();
            for (number, (name, edition, content)) in (first..).zip(changed) {
                match content.errors.is_empty() {
                    true => ledger.declare(&name, &content.manifests),
                    false => ledger.declare_more(&name, &content.manifests),
                }
                stacks.insert(name, Stack::new(number, edition, content));
            }
        });
    }

    /// Marks all stacks from files as [`Edition::Away`], so that their missing directories are not mistaken for a removal.
    pub fn mark_away(&self) {
        self.stacks.send_modify(|stacks| {
            for stack in stacks.values_mut().filter(|stack| matches!(stack.edition, Edition::Files(_))) {
                stack.edition = Edition::Away;
            }
        });
    }

    /// Changes a stack, unless it has been declared again and so no longer has this `number`.
    pub fn update(&self, name: &str, number: u64, change: impl FnOnce(&mut Stack)) {
        self.stacks.send_modify(|stacks| {
            stacks.get_mut(name).filter(|stack| stack.number == number).map_or((), change)
        });
    }
}
