//! Checks that must hold in every run, whatever fails.
//!
//! The first member that delivers an entry defines the order, and all other members must agree with it. Each reply names its
//! place in that order, so checking linearizability needs no search: a request must come after everything that had been
//! answered when it began.

use super::state::{Effect, State};
use crate::machine::Applied;
use std::collections::{BTreeMap, HashMap};

/// Describes a violated guarantee.
pub type Violation = String;

struct Official {
    term: u64,
    operation: u64,
    hash: u64,
}

#[derive(Default)]
pub struct Checker {
    entries: BTreeMap<u64, Official>,
    operations: HashMap<u64, u64>,
    /// Writes whose clients were told that they will never take effect.
    refused: HashMap<u64, u64>,
    acknowledged: Vec<(u64, u64)>,
    leaders: BTreeMap<u64, u64>,
    members: BTreeMap<u64, u64>,
    /// Highest index in any answer so far.
    pub answered: u64,
    pub writes: u64,
    pub reads: u64,
}

impl Checker {
    /// A member has applied an entry; `state` is its state afterwards.
    pub fn applied(&mut self, member: u64, effect: Effect, state: &State) -> Result<(), Violation> {
        let Applied { index, term } = state.applied;
        let operation = effect.operation;
        if let Some(known) = self.entries.get(&index) {
            if (known.term, known.operation, known.hash) != (term, operation, state.hash) {
                return Err(format!(
                    "member {member} applied another entry or state than others at index {index}"
                ));
            }
            return Ok(());
        }
        if let Some(first) = self.operations.insert(operation, index) {
            return Err(format!("operation {operation} is in the log twice: at {first} and {index}"));
        }
        if self.refused.contains_key(&operation) {
            return Err(format!(
                "operation {operation} is in the log at {index}, although its client was told that it is lost"
            ));
        }
        if self.entries.last_key_value().is_some_and(|(last, _)| *last > index) {
            return Err(format!("member {member} applied entry {index}, which others don't have"));
        }
        self.entries.insert(index, Official { term, operation, hash: state.hash });
        Ok(())
    }

    /// Checks a new leader. It must have everything that was committed in earlier terms, and be the only leader of its term.
    pub fn leads(&mut self, member: u64, term: u64, state: &State) -> Result<(), Violation> {
        if let Some(other) = self.leaders.insert(term, member).filter(|other| *other != member) {
            return Err(format!("members {other} and {member} both lead in term {term}"));
        }
        let last = self.entries.iter().rfind(|(_, entry)| entry.term < term);
        match last {
            Some((index, _)) if *index > state.applied.index => {
                Err(format!("member {member} leads in term {term} without the committed entry {index}"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that all members have the same membership at this index.
    pub fn members(&mut self, member: u64, index: u64, hash: u64) -> Result<(), Violation> {
        if index == 0 {
            // At index 0, a new member knows only some addresses, and not the real membership.
            return Ok(());
        }
        match self.members.insert(index, hash).filter(|known| *known != hash) {
            Some(_) => Err(format!("member {member} has other members than the rest at index {index}")),
            None => Ok(()),
        }
    }

    /// Checks an answer to a client. `since` is the highest index in any answer at the time when the client asked.
    pub fn answered(
        &mut self,
        operation: u64,
        index: u64,
        since: u64,
        writes: bool,
    ) -> Result<(), Violation> {
        if index < since || (writes && index == since) {
            let kind = if writes { "write" } else { "read" };
            return Err(format!(
                "{kind} {operation} happened at {index}, but {since} had been answered before it began"
            ));
        }
        self.answered = self.answered.max(index);
        if writes {
            self.acknowledged.push((index, operation));
            self.writes += 1;
        } else {
            self.reads += 1;
        }
        Ok(())
    }

    /// Notes that a client was told that its write will never take effect.
    pub fn refused(&mut self, operation: u64) -> Result<(), Violation> {
        self.refused.insert(operation, 0);
        match self.operations.get(&operation) {
            Some(index) => Err(format!(
                "operation {operation} is in the log at {index}, but its client is told that it is lost"
            )),
            None => Ok(()),
        }
    }

    /// Checks that every acknowledged write is in the final order of entries.
    pub fn finish(&self) -> Result<(), Violation> {
        for (index, operation) in &self.acknowledged {
            if self.entries.get(index).map(|entry| entry.operation) != Some(*operation) {
                return Err(format!("the acknowledged write {operation} at index {index} is gone"));
            }
        }
        Ok(())
    }

    pub fn last(&self) -> u64 {
        self.entries.last_key_value().map_or(0, |(index, _)| *index)
    }
}
