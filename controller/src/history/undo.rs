//! Puts objects of an earlier state back into the running cluster. Blocks.
//!
//! ```text
//! plan: the selected objects, and the missing ones that they need or had ─► compare with the cluster
//! run:  create or replace in the order of dependencies ─► repeat the refused ones ─► link to their owners
//! ```
//! Invariant: nothing is deleted, and one object that is refused holds up no other.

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
/// They describe machines and operations, and come back only if their kind is named.
const OF_MACHINES: [&str; 9] = [
    "nodes",
    "csinodes",
    "volumeattachments",
    "resourceslices",
    "certificatesigningrequests",
    "podcertificaterequests",
    "plans.autopilot.k0sproject.io",
    "controlnodes.autopilot.k0sproject.io",
    "etcdmembers.etcd.k0sproject.io",
];
/// Time without progress for a deletion to end, for a definition to be served, and for a webhook to start.
const READY_WITHIN: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(2);

pub struct Undo<'a> {
    runtime: &'a Runtime,
    client: Client,
    pub steps: Vec<Step>,
    /// Objects that are not as they were, each with the reason.
    pub left: BTreeMap<Name, String>,
}

pub struct Step {
    pub name: Name,
    /// With the fields of the server.
    stored: Value,
    /// For people: the object as it is, null if it is missing, and as it will be.
    pub difference: [Value; 2],
}

/// The namespace and the definition of an object.
fn holders(name: &Name) -> [Name; 2] {
    [Name::global(NAMESPACES, &name.namespace), Name::global(DEFINITIONS, &name.resource)]
}

/// True for the objects that an undo of this selection may need.
pub fn may_need(selection: &Selection, name: &Name) -> bool {
    selection.has(name)
        || [NAMESPACES, DEFINITIONS, volumes::VOLUMES].contains(&name.resource.as_str())
        || Selection::default().has(name) && holders(name).iter().any(|holder| selection.has(holder))
}

impl<'a> Undo<'a> {
    /// Changes nothing.
    pub fn plan(
        runtime: &'a Runtime,
        client: Client,
        (state, decoder): (&State, &mut Decoder),
        selection: &Selection,
    ) -> anyhow::Result<Undo<'a>> {
        let (served, mut going) = (Served::new(client.clone()), BTreeMap::new());
        let mut undo = Undo { runtime, client, steps: Vec::new(), left: BTreeMap::new() };
        let (mut open, mut seen): (Vec<_>, _) =
            (state.values.keys().filter(|name| selection.has(name)).cloned().collect(), BTreeSet::new());
        while let Some(name) = open.pop() {
            let Some(value) = state.values.get(&name).filter(|_| seen.insert(name.clone())) else { continue };
            let (is_selected, is_named) =
                (selection.has(&name), selection.has(&name) && selection.object.is_some());
            let compared = decoder.decode(&name, value, &state.keyring)?.and_then(|stored| {
                if !is_named
                    && (manifest::is_derived(&stored) || OF_MACHINES.contains(&name.resource.as_str()))
                {
                    return Ok(None);
                }
                let mut difference = runtime
                    .block_on(write::compare(&served, &name, &stored))
                    .map_err(|refusal| refusal.reason)?;
                // It may still exist, but goes with its namespace or its definition.
                let mut is_going = |holder: Name| {
                    *going.entry(holder).or_insert_with_key(|holder| {
                        state.values.contains_key(holder)
                            && runtime.block_on(write::is_going(&served, holder))
                    })
                };
                if holders(&name).into_iter().any(&mut is_going) {
                    difference[0] = Value::Null;
                }
                Ok(Some(Step { name: name.clone(), stored, difference }))
            });
            let step = compared.map_err(|reason| undo.left.insert(name.clone(), reason));
            let Some(step) = step.ok().flatten().filter(|step| step.difference[0] != step.difference[1])
            else {
                continue;
            };
            if step.difference[0].is_null() {
                if !is_named && volumes::went_with_its_claim(&step.stored) {
                    continue;
                }
                open.extend(holders(&name).into_iter().chain(volumes::of_claim(&step.stored)));
                if is_selected && [NAMESPACES, DEFINITIONS].contains(&name.resource.as_str()) {
                    open.extend(state.values.keys().filter(|held| holders(held).contains(&name)).cloned());
                }
            } else if !is_selected {
                continue;
            }
            undo.steps.push(step);
        }
        undo.steps.sort_by_cached_key(|step| (step.name.rank(), step.name.clone()));
        undo.left.extend(runtime.block_on(volumes::drop_lost(&undo.client, &mut undo.steps))?);
        Ok(undo)
    }

    /// Calls `report` with each object that it has `created` or `replaced`.
    pub fn run(&mut self, mut report: impl FnMut(&Name, &str)) {
        let (mut open, mut refused, mut progress): (Vec<_>, _, _) =
            (self.steps.iter().collect(), BTreeMap::new(), Instant::now());
        while !open.is_empty() {
            let (served, before) = (Served::new(self.client.clone()), open.len());
            refused.clear();
            for step in std::mem::take(&mut open) {
                // Once a namespace is gone, so is everything that was put into it.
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
