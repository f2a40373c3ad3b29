//! Recovers a safe term for a member that may have lost its newest vote to damage.
//!
//! Such a member could vote twice in a term, or acknowledge entries of an old leader after it had followed a newer leader. So it
//! stays inactive until every other member has reported its term. Members ask for votes and send entries only in a term that
//! they have on disk, so the highest reported term is at least the term of this member's last vote or acknowledgement. The member
//! resumes in that term, but does not vote in it.
//!
//! Members that were removed are not asked, because they may be gone.

use super::{Machine, Position};
use crate::event::Event;
use crate::membership::{Change, Member, Membership};
use crate::vfs::VfsFile;
use crate::wire::{self, ConfChange, Message};
use prost::Message as _;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Election timeouts between two reports of the members that have not sent their term yet.
const AWAITED_TIMEOUTS: u64 = 30;

/// The newest answer of each member: its term, and the members that it knows.
pub type Answers = BTreeMap<u64, (u64, Membership)>;

impl<F: VfsFile> Machine<F> {
    /// Asks all other members for their terms. Members that have answered are asked again, because the answers change when members
    /// are added or removed. Both the question and the answer identify this run of the process, because an answer to an earlier run
    /// can be older than this member's last vote or acknowledgement.
    pub(super) fn ask_for_terms(&mut self) {
        let (membership, from, index) = (self.history.latest(), self.settings.id, self.settings.run);
        let others = membership.members.iter().map(|member| member.id).filter(|id| *id != from);
        self.messages.extend(others.map(|to| Message {
            kind: wire::ASK_TERM,
            to,
            from,
            index,
            ..Message::default()
        }));
    }

    /// Returns the members that have not sent their term, when a report is due: after an election timeout, and then periodically.
    pub fn awaited(&self) -> Vec<Member> {
        let timeout = self.settings.election_ticks as u64;
        let is_due = self.ticks % (AWAITED_TIMEOUTS * timeout) == timeout;
        let Some(answers) = self.answers.as_ref().filter(|_| is_due) else { return Vec::new() };
        let membership = self.history.latest();
        let others = membership.members.iter().filter(|member| member.id != self.settings.id);
        others.filter(|member| !answers.contains_key(&member.id)).cloned().collect()
    }

    pub(super) fn tell_term(&mut self, Message { from: to, index, .. }: Message) {
        if self.answers.is_none() {
            self.messages.push(Message {
                kind: wire::TERM,
                to,
                from: self.settings.id,
                index,
                term: self.persisted_vote.0,
                context: self.members_to_come().encode_to_vec().into(),
                ..Message::default()
            });
        }
    }

    /// The current members, plus the members that possibly uncommitted entries add. Those added members may already have started
    /// an election.
    fn members_to_come(&self) -> Membership {
        let entries = self.node.store();
        let unknown = (self.delivered + 1..=entries.last()).filter(|index| !entries.is_visible(*index));
        let changes = unknown.filter_map(|index| ConfChange::read(&entries.read(index).ok()?.2));
        let changes = changes.filter_map(|change| Change::decode(&change.context));
        let additions = changes.filter(|change| matches!(change, Change::Add(_)));
        additions.fold((*self.history.latest()).clone(), |members, change| {
            members.after(&change).unwrap_or(members)
        })
    }

    pub(super) fn learn_term(&mut self, message: &Message) {
        let Some(answers) = self.answers.as_mut().filter(|_| message.index == self.settings.run) else {
            return;
        };
        let Ok(known) = Membership::decode(&message.context[..]) else { return };
        answers.insert(message.from, (message.term, known));
        let is_removed = |id: &u64| answers.values().any(|(_, known)| known.removed.contains(id));
        let members = answers.values().flat_map(|(_, known)| &known.members);
        let mut members: BTreeMap<u64, Member> = members.map(|member| (member.id, member.clone())).collect();
        members.retain(|id, _| !is_removed(id));
        let is_complete = members.keys().all(|id| *id == self.settings.id || answers.contains_key(id));
        if !is_complete {
            // Also ask the members that only this member knows. Their addition may never have been committed, but they may know
            // further members.
            for member in self.history.latest().members.iter().filter(|member| !is_removed(&member.id)) {
                members.entry(member.id).or_insert_with(|| member.clone());
            }
            return self.meet(Membership::new(members.into_values().collect()));
        }
        let newest = answers.values().map(|(term, _)| *term).max().unwrap_or_default();
        self.answers = None;
        let raft = &mut self.node.raft;
        raft.become_follower(newest.max(raft.term), 0);
        raft.vote = raft.id;
        self.turn();
        // Write the vote even if it has not changed, because a vote record marks the vote as no longer lost.
        self.note_commit();
    }

    /// Adopts a membership with members or addresses that this member did not know.
    fn meet(&mut self, membership: Membership) {
        let membership = Membership { lineage: self.history.latest().lineage, ..membership };
        if *self.history.latest() != membership {
            let membership = Arc::new(membership);
            self.history.reset(&Position { index: 0, term: 0, membership: Arc::clone(&membership) });
            self.events.push(Event::Membership { index: 0, membership });
        }
    }
}
