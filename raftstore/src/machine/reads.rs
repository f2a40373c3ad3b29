//! Linearizable reads. One *attempt*, which is a read index request to the quorum, serves all readers that are waiting.
//!
//! Invariant: a read is confirmed only by an attempt that began after the read was requested, and only in that attempt's term.
//! Each attempt has its own context, so a late answer confirms only the reads from before that attempt (etcd's bug 20418).

use crate::event::ReadTicket;
use crate::rules::{Rule, broken};
use bytes::BufMut;
use std::collections::VecDeque;

/// Ticks after which an unanswered attempt is repeated, because messages can get lost.
const RETRY_TICKS: u64 = 5;

/// Number of recent attempts whose answers still count. On a slow connection, an answer arrives after the next attempt has begun.
const ATTEMPTS_MAX: usize = 16;

struct Attempt {
    context: Vec<u8>,
    up_to: ReadTicket,
    term: u64,
}

pub struct Reads {
    id: u64,
    run: u64,
    /// Number of the last attempt.
    number: u64,
    requested: ReadTicket,
    /// Attempts (read index requests) whose answers can still confirm reads, oldest first.
    attempts: VecDeque<Attempt>,
    /// Ticks since the last attempt.
    ticks: u64,
    /// For each successful read index request: the log index that its readers must see, and the last read ticket that it covers.
    confirmed: VecDeque<(u64, ReadTicket)>,
    answered: ReadTicket,
}

impl Reads {
    /// `run` identifies this run of the process. No earlier run of this member has used the same number.
    pub fn new(id: u64, run: u64) -> Reads {
        Reads {
            id,
            run,
            number: 0,
            requested: ReadTicket(0),
            attempts: VecDeque::new(),
            ticks: 0,
            confirmed: VecDeque::new(),
            answered: ReadTicket(0),
        }
    }

    pub fn request(&mut self, ticket: ReadTicket) {
        self.requested = self.requested.max(ticket);
    }

    /// True while an attempt is unanswered, and so may have to be repeated.
    pub fn is_asking(&self) -> bool {
        !self.attempts.is_empty()
    }

    pub fn tick(&mut self) {
        self.ticks += 1;
    }

    /// Begins an attempt and returns its context, if readers are waiting and an attempt is due.
    pub fn attempt(&mut self, term: u64) -> Option<Vec<u8>> {
        self.attempts.retain(|attempt| attempt.term == term);
        let confirmed = self.confirmed.back().map_or(self.answered, |(_, ticket)| *ticket);
        let is_time = self.attempts.is_empty() || self.ticks >= RETRY_TICKS;
        (is_time && self.requested > confirmed).then(|| self.ask(term))
    }

    fn ask(&mut self, term: u64) -> Vec<u8> {
        if !broken(Rule::FreshReadContexts) {
            self.number += 1;
        }
        let mut context = Vec::with_capacity(24);
        context.put_u64(self.id);
        context.put_u64(self.run);
        context.put_u64(self.number);
        if self.attempts.len() == ATTEMPTS_MAX || broken(Rule::AcceptLateAnswers) {
            self.attempts.pop_front();
        }
        self.attempts.push_back(Attempt { context: context.clone(), up_to: self.requested, term });
        self.ticks = 0;
        context
    }

    pub fn confirm(&mut self, context: &[u8], index: u64, term: u64) {
        let answers = |attempt: &&Attempt| attempt.context == context && attempt.term == term;
        if let Some(up_to) = self.attempts.iter().rfind(answers).map(|attempt| attempt.up_to) {
            self.confirmed.push_back((index, up_to));
            // Keep only the attempts that also cover reads which are not confirmed yet.
            self.attempts.retain(|attempt| attempt.up_to > up_to);
        }
    }

    /// Returns the newest read ticket that may be answered once the entries up to `delivered` are applied. Also returns the log
    /// index that those reads must see.
    pub fn readable(&mut self, delivered: u64) -> Option<(u64, ReadTicket)> {
        let delivered = if broken(Rule::ApplyBeforeReading) { u64::MAX } else { delivered };
        let mut last = None;
        while let Some((index, ticket)) = self.confirmed.pop_front_if(|(index, _)| *index <= delivered) {
            (last, self.answered) = (Some((index, ticket)), ticket);
        }
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Event;
    use crate::machine::{Applied, Machine, Settings};
    use crate::membership::Member;
    use crate::sim::disk::SimDisk;
    use crate::start::{Prepared, Start, prepare};

    #[test]
    fn a_read_before_the_first_commit_is_answered_with_it() {
        let start = Start::Found { id: 1, members: vec![Member { id: 1, ..Member::default() }] };
        let Prepared { mut log, contents, .. } = prepare(SimDisk::default(), &start, 8 << 10).unwrap();
        let settings = Settings {
            id: 1,
            election_ticks: 10,
            run: 1,
            log_bytes_kept: 0,
            purge_bytes: 1 << 20,
            message_bytes: 1 << 20,
            learners_max: 1,
            connected_ticks: None,
            founding: 0,
        };
        let mut machine = Machine::new(settings, contents, Applied::default()).unwrap();
        machine.read(ReadTicket(1));
        machine.turn();
        while let Some(write) = machine.take_write() {
            machine.written(log.perform(write).unwrap());
        }
        let answers = |event: &Event| matches!(event, Event::Readable { ticket: ReadTicket(1), .. });
        assert!(machine.take_events().iter().any(answers));
        assert!(!machine.needs_ticks());
    }
}
