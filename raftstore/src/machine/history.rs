//! Tracks the membership at each position of the log.
//!
//! The log alone determines these memberships: its start record holds the first membership, and each applied change entry leads
//! to the next. So nothing has to be kept consistent with the state machine's own file.

use crate::log::{Checkpoint, Contents, Kind, Slot};
use crate::membership::{Change, Membership};
use crate::rules::{Rule, broken};
use crate::vfs::VfsFile;
use crate::wire::ConfChange;
use prost::Message;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

/// A point of the log, with the members in force there.
#[derive(Clone, Debug, PartialEq)]
pub struct Position {
    pub index: u64,
    pub term: u64,
    pub membership: Arc<Membership>,
}

pub struct History {
    start: Position,
    /// The index of each applied change, with the resulting membership. The first membership applies at the start of the log.
    memberships: VecDeque<(u64, Arc<Membership>)>,
}

impl History {
    /// Replays the changes up to the last entry that the state machine has applied.
    pub fn read<F: VfsFile>(contents: &Contents<F>, applied: u64) -> io::Result<History> {
        let entries = (contents.start.index + 1..=applied).zip(&contents.entries);
        History::replay(&contents.start, entries)
    }

    /// Replays the changes among these entries on top of the membership at the start of the log.
    pub fn replay<'a, F: VfsFile + 'a>(
        start: &Checkpoint,
        entries: impl Iterator<Item = (u64, &'a Slot<F>)>,
    ) -> io::Result<History> {
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let mut membership = Membership::decode(&start.membership[..]).map_err(invalid)?;
        if start.index == 0 {
            // A member without data uses this membership only for the addresses. Forget the list of removed members, because the
            // removals come from the member's previous log and may never have been committed.
            membership.removed.clear();
        }
        let membership = Arc::new(membership);
        let start = Position { index: start.index, term: start.term, membership };
        let mut history =
            History { memberships: VecDeque::from([(start.index, Arc::clone(&start.membership))]), start };
        for (index, slot) in entries {
            if slot.kind == Kind::Change && !broken(Rule::RememberMembers) {
                let change = ConfChange::read(&slot.place.read()?);
                let change = change.and_then(|change| Change::decode(&change.context));
                if let Some(Ok(after)) = change.map(|change| history.latest().after(&change)) {
                    history.push(index, Arc::new(after));
                }
            }
        }
        Ok(history)
    }

    pub fn start(&self) -> Position {
        self.start.clone()
    }

    pub fn latest(&self) -> Arc<Membership> {
        Arc::clone(&self.memberships.back().expect("the history holds the start's membership").1)
    }

    pub fn push(&mut self, index: u64, membership: Arc<Membership>) {
        self.memberships.push_back((index, membership));
    }

    /// The membership in force after this entry.
    pub fn at(&self, index: u64) -> Arc<Membership> {
        let found = self.memberships.iter().rfind(|(since, _)| *since <= index);
        Arc::clone(&found.expect("the caller asks about entries of the log").1)
    }

    /// Forgets all memberships that are older than the membership in force at this entry.
    pub fn forget(&mut self, index: u64) {
        while self.memberships.len() > 1 && self.memberships[1].0 <= index {
            self.memberships.pop_front();
        }
    }

    /// Restarts the history at the position of a snapshot.
    pub fn reset(&mut self, at: &Position) {
        self.memberships = VecDeque::from([(at.index, Arc::clone(&at.membership))]);
        self.start = at.clone();
    }
}
