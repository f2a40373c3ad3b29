//! Puts objects of an earlier state back into the running cluster. Blocks.
//!
//! ```text
//! plan: the selected objects, and the missing objects that they need or contained ─► compare with the cluster
//! run:  create or replace in the order of dependencies ─► retry the refused objects ─► link objects to their owners
//! ```
//! Invariant: nothing is deleted, and an object that the API server refuses does not hold up the other objects.

mod records;
mod volumes;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kube::Client;
use serde_json::Value;
use tokio::runtime::Runtime;

use super::names::{DEFINITIONS, Name, Selection};
use super::served::Served;
use super::{Decoder, State, manifest};

const NAMESPACES: &str = "namespaces";
/// Time limit without progress when the undo waits. It waits for deletions to finish, for CustomResourceDefinitions to be
/// served, and for webhooks to start.
const READY_WITHIN: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(2);

pub struct Undo<'a> {
    runtime: &'a Runtime,
    client: Client,
    pub steps: Vec<Step>,
    /// The objects that could not be restored to their earlier state, each with the reason.
    pub left: BTreeMap<Name, String>,
}

pub struct Step {
    pub name: Name,
    /// The object as it was stored, including the fields that the API server sets.
    stored: Value,
    /// For display: the object as it is now (null if it is missing), and as it will be.
    pub difference: [Value; 2],
}

/// Returns the names of the Namespace and the CustomResourceDefinition that the object may depend on.
fn holders(name: &Name) -> [Name; 2] {
    [Name::global(NAMESPACES, &name.namespace), Name::global(DEFINITIONS, &name.resource)]
}

/// True for the objects that an undo of this selection may need.
pub fn may_need(selection: &Selection, name: &Name) -> bool {
    selection.has(name)
        || [NAMESPACES, DEFINITIONS, volumes::VOLUMES].contains(&name.resource.as_str())
        || Selection::default().has(name) && holders(name).iter().any(|holder| selection.has(holder))
}

/// Compares stored objects with the cluster's.
struct Comparer<'a> {
    runtime: &'a Runtime,
    served: Served,
    state: &'a State,
    /// For each Namespace and CustomResourceDefinition checked so far: true if it is being deleted.
    going: BTreeMap<Name, bool>,
}

impl Comparer<'_> {
    /// Plans the step for one object, or returns `None` if the object stays as it is. An object that the user has not selected may be
    /// created, but is never replaced.
    fn step(&mut self, name: &Name, stored: Value, selection: &Selection) -> Result<Option<Step>, String> {
        let is_named = selection.has(name) && selection.object.is_some();
        if !records::may_return(name, selection)? || !is_named && manifest::is_derived(&stored) {
            return Ok(None);
        }
        let [mut now, then] = self
            .runtime
            .block_on(write::compare(&self.served, name, &stored))
            .map_err(|refusal| refusal.reason)?;
        // The object may still exist, but it will be deleted with its Namespace or CustomResourceDefinition.
        if holders(name).into_iter().any(|holder| self.is_going(holder)) {
            now = Value::Null;
        }
        let is_needed = match now.is_null() {
            true => is_named || !volumes::went_with_its_claim(&stored),
            false => selection.has(name) && now != then,
        };
        Ok(is_needed.then(|| Step { name: name.clone(), stored, difference: [now, then] }))
    }

    fn is_going(&mut self, holder: Name) -> bool {
        *self.going.entry(holder).or_insert_with_key(|holder| {
            self.state.values.contains_key(holder)
                && self.runtime.block_on(write::is_going(&self.served, holder))
        })
    }
}

impl<'a> Undo<'a> {
    /// Works out the steps of the undo, without changing the cluster.
    pub fn plan(
        runtime: &'a Runtime,
        client: Client,
        (state, decoder): (&State, &mut Decoder),
        selection: &Selection,
    ) -> anyhow::Result<Undo<'a>> {
        let mut comparer =
            Comparer { runtime, served: Served::new(client.clone()), state, going: BTreeMap::new() };
        let mut open: Vec<_> = state.values.keys().filter(|name| selection.has(name)).cloned().collect();
        let mut steps = Vec::new();
        let mut left = BTreeMap::new();
        let mut seen = BTreeSet::new();
        while let Some(name) = open.pop() {
            let Some(value) = state.values.get(&name).filter(|_| seen.insert(name.clone())) else { continue };
            match decoder
                .decode(&name, value, &state.keyring)?
                .and_then(|stored| comparer.step(&name, stored, selection))
            {
                Err(reason) => drop(left.insert(name, reason)),
                Ok(Some(missing)) if missing.difference[0].is_null() => {
                    open.extend(holders(&name).into_iter().chain(volumes::of_claim(&missing.stored)));
                    if selection.has(&name) && [NAMESPACES, DEFINITIONS].contains(&name.resource.as_str()) {
                        open.extend(
                            state.values.keys().filter(|held| holders(held).contains(&name)).cloned(),
                        );
                    }
                    steps.push(missing);
                }
                Ok(changed) => steps.extend(changed),
            }
        }
        steps.sort_by_cached_key(|step| (step.name.rank(), step.name.clone()));
        left.extend(runtime.block_on(volumes::drop_lost(&client, &mut steps))?);
        Ok(Undo { runtime, client, steps, left })
    }

    /// Runs the steps, and calls `report` with each object that was `created` or `replaced`.
    pub fn run(&mut self, mut report: impl FnMut(&Name, &str)) {
        let (mut open, mut refused, mut progress): (Vec<_>, _, _) =
            (self.steps.iter().collect(), BTreeMap::new(), Instant::now());
        while !open.is_empty() {
            let served = Served::new(self.client.clone());
            let before = open.len();
            refused.clear();
            for step in std::mem::take(&mut open) {
                // If the namespace is being deleted, wait until it is gone: anything put into it now would be deleted with it.
                let put = match holders(&step.name)
                    .iter()
                    .find(|holder| refused.get(holder).is_some_and(write::Refusal::is_deletion))
                {
                    Some(holder) => Err(write::Refusal::waits_for(holder)),
                    None => {
                        self.runtime.block_on(write::put(&served, &self.client, &step.name, &step.stored))
                    }
                };
                match put {
                    Ok(verb) => report(&step.name, verb),
                    Err(refusal) => {
                        refused.insert(&step.name, refusal);
                        open.push(step);
                    }
                }
            }
            if open.len() < before {
                progress = Instant::now();
            } else if progress.elapsed() > READY_WITHIN || !refused.values().any(|refusal| refusal.may_pass) {
                break;
            }
            std::thread::sleep(if open.is_empty() { Duration::ZERO } else { RETRY_AFTER });
        }
        let served = Served::new(self.client.clone());
        for step in &self.steps {
            let linked = || {
                self.runtime
                    .block_on(write::link_owners(&served, &self.client, &step.name, &step.stored))
                    .err()
            };
            self.left.extend(
                refused.remove(&step.name).or_else(linked).map(|refusal| (step.name.clone(), refusal.reason)),
            );
        }
    }
}
