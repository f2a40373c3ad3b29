//! Moves the leadership away from a member whose disk is full, as long as another member has space.
//!
//! A member with a full disk still votes, and acknowledges the entries that fit. At every tick it reports the full disk to the
//! leader, so that it is not chosen as the next leader. It starts an election only if no other member has won for a while.

use super::{Follower, Machine};
use crate::vfs::VfsFile;
use crate::wire;
use std::collections::BTreeMap;

/// True if the follower could lead instead of a member whose disk is full.
pub fn can_relieve(follower: &Follower) -> bool {
    follower.active && !follower.is_full && !follower.receives_snapshot
}

#[derive(Default)]
pub struct Space {
    is_full: bool,
    /// Tick of the last attempt to hand the leadership over because of the full disk.
    yielded_at: Option<u64>,
    /// For each other member, the tick of its last report that its disk is full.
    others: BTreeMap<u64, u64>,
}

impl<F: VfsFile> Machine<F> {
    /// Notes whether the disk of this member is full.
    pub fn set_full(&mut self, is_full: bool) {
        if self.space.is_full != is_full {
            (self.space.is_full, self.space.yielded_at) = (is_full, None);
            self.yield_leadership();
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.space.is_full
    }

    /// Records that another member has reported a full disk.
    pub(super) fn note_full(&mut self, id: u64) {
        self.space.others.insert(id, self.ticks);
    }

    /// True if member `id` has recently reported a full disk.
    pub(super) fn reports_full(&self, id: u64) -> bool {
        self.is_recent(self.space.others.get(&id))
    }

    /// Called before each tick of raft-rs.
    pub(super) fn mind_space(&mut self) {
        if !self.space.is_full {
            return;
        }
        self.yield_leadership();
        self.tell_leader(wire::FULL, 0);
    }

    fn yield_leadership(&mut self) {
        let has_tried = self.space.yielded_at.is_some_and(|at| self.ticks < at + self.patience());
        if !self.space.is_full || has_tried {
            return;
        }
        if let Some(successor) = self.successor().filter(can_relieve) {
            self.space.yielded_at = Some(self.ticks);
            self.transfer(successor.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::machine::cluster::Cluster;
    use crate::machine::{UNWRITTEN_BYTES_MAX, WRITE_MESSAGES_MAX};
    use crate::wire::{Entry, Message};
    use bytes::Bytes;

    #[test]
    fn entries_that_wait_for_a_full_disk_do_not_fill_the_memory() {
        const ENTRY: &[u8] = &[7; 1 << 20];
        const MOST: u64 = (UNWRITTEN_BYTES_MAX / ENTRY.len()) as u64 + 1;
        let mut cluster = Cluster::new(None);
        let follower = cluster.machine(2);
        let first = follower.status();
        for index in first.last..first.last + MOST + 9 {
            let entry = Entry {
                term: first.term,
                index: index + 1,
                data: Bytes::from_static(ENTRY),
                ..Entry::default()
            };
            follower.receive(Message {
                kind: 1,
                to: 2,
                from: 1,
                term: first.term,
                log_term: first.term,
                index,
                entries: vec![entry],
                commit: first.committed,
                ..Message::default()
            });
            // The test never performs the follower's writes, as if its disk were full.
            follower.turn();
        }
        assert_eq!(follower.status().last, first.last + MOST);
        assert_eq!(follower.take_write().unwrap().records.len(), WRITE_MESSAGES_MAX);
    }
}
