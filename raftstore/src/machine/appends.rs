//! Tracks this member's appends that are in its log but not yet committed, and the period of leadership that they belong to.
//!
//! Invariant: indexes and tickets grow from front to back. Only [`super::Machine`] uses this module.

use crate::event::{Leadership, Ticket};
use crate::rules::{Rule, broken};
use std::collections::VecDeque;

struct InFlight {
    index: u64,
    term: u64,
    ticket: Ticket,
}

#[derive(Default)]
pub struct Appends {
    in_flight: VecDeque<InFlight>,
    leadership: Option<Leadership>,
    /// Number of this member's last period as leader. Each such period since the process started has a different number.
    number: u64,
}

impl Appends {
    pub fn accepts(&self, leadership: Leadership) -> bool {
        self.leadership == Some(leadership) || broken(Rule::AppendUnderOwnLeadership)
    }

    pub fn add(&mut self, index: u64, term: u64, ticket: Ticket) {
        self.in_flight.push_back(InFlight { index, term, ticket });
    }

    /// Returns the current leadership. A new leadership begins when the member is `ready` and the outcomes of all earlier
    /// appends are known.
    pub fn open(&mut self, term: u64, ready: bool) -> Option<Leadership> {
        if self.leadership.is_some_and(|leadership| leadership.term != term) {
            self.leadership = None;
        }
        if self.leadership.is_none() && ready && self.in_flight.is_empty() {
            self.number += 1;
            self.leadership = Some(Leadership { term, number: self.number });
        }
        self.leadership
    }

    pub fn close(&mut self) {
        self.leadership = None;
    }

    /// If this member appended the committed entry, removes that append and returns its ticket.
    pub fn committed(&mut self, index: u64, term: u64) -> Option<Ticket> {
        let first = self.in_flight.front()?;
        if (first.index, first.term) != (index, term) {
            return None;
        }
        self.in_flight.pop_front().map(|first| first.ticket)
    }

    /// Removes the appends that can no longer be committed, now that this entry is committed. Terms never decrease along a log,
    /// so these are all appends of earlier terms at the entry's index or later.
    pub fn lost(&mut self, index: u64, term: u64) -> impl Iterator<Item = Ticket> + use<> {
        let first = self.in_flight.iter().position(|one| one.index >= index && one.term < term);
        let last = self.in_flight.iter().rposition(|one| one.term < term).map_or(0, |last| last + 1);
        let range = first.map_or(0..0, |first| first..last);
        self.in_flight.drain(range).map(|one| one.ticket).collect::<Vec<_>>().into_iter()
    }

    /// Removes all appends, because a snapshot has made their outcomes unknown.
    pub fn unresolved(&mut self) -> Vec<Ticket> {
        self.in_flight.drain(..).map(|one| one.ticket).collect()
    }
}
