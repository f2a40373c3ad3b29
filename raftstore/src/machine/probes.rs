//! Detects network links that pass only small messages, even when the leader has no large entries to send.
//!
//! On such a link, a follower's request can get stuck. So a follower tells the leader when its requests get no answers. The
//! leader then exchanges a large message, the *probe*, with every follower, which shows whose links are at fault. If the
//! request was merely slow, the only cost is the probes.

use super::Machine;
use crate::vfs::VfsFile;
use crate::wire;
use bytes::Bytes;
use raft::StateRole;
use std::collections::BTreeMap;

/// Makes a probe larger than the largest network packet.
const PADDING: &[u8] = &[0; 10_000];

#[derive(Default)]
pub struct Probes {
    /// Ticks for which this member's requests have had no answer, as `[ordinary, urgent]`.
    request_ticks: [u64; 2],
    /// For each follower with an unanswered probe, the ticks since the probe was sent.
    pub unanswered: BTreeMap<u64, u64>,
    /// Tick at which the leader last sent probes to all followers.
    sent_at: Option<u64>,
    /// Tick at which a follower last reported that its urgent requests get no answers.
    urgent_at: Option<u64>,
}

impl<F: VfsFile> Machine<F> {
    /// Reports, before a tick, whether `[ordinary, urgent]` requests to the leader have gone unanswered since the previous tick.
    pub fn requests_wait(&mut self, wait: [bool; 2]) {
        for (ticks, waits) in self.probes.request_ticks.iter_mut().zip(wait) {
            *ticks = if waits { *ticks + 1 } else { 0 };
        }
    }

    /// Called before each tick of raft-rs.
    pub(super) fn mind_probes(&mut self) {
        if self.node.raft.state != StateRole::Leader {
            self.probes.unanswered.clear();
            let [ordinary, urgent] = self.probes.request_ticks.map(|ticks| ticks > self.slow_ticks());
            if ordinary || urgent {
                self.tell_leader(wire::WAITING, urgent.into());
            }
            return;
        }
        for (id, ticks) in std::mem::take(&mut self.probes.unanswered) {
            // Forget the probe of an unreachable member, because that member counts as failed anyway.
            if !self.hears(id) {
                continue;
            }
            let answers = self.answers_heartbeats(id);
            let ticks = ticks + u64::from(answers);
            self.probes.unanswered.insert(id, ticks);
            // Resend the probe, which may have been lost with a connection. `ticks` doesn't grow while the probe is queued behind
            // entries.
            if answers && ticks.is_multiple_of(self.slow_ticks() + 1) {
                self.send_probe(id, 0);
            }
            if self.fails_probe(id) {
                self.tell(id, wire::STALLED, ticks);
            }
        }
    }

    pub(super) fn note_waiting(&mut self, is_urgent: bool) {
        if self.node.raft.state != StateRole::Leader {
            return;
        }
        if is_urgent {
            self.probes.urgent_at = Some(self.ticks);
        }
        // While the links work, one round of probes in each election timeout is enough.
        if self.probes.sent_at.is_some_and(|at| self.ticks < at + self.timeout()) {
            return;
        }
        self.probes.sent_at = Some(self.ticks);
        for id in self.others() {
            if self.answers_probes(id) && !self.probes.unanswered.contains_key(&id) {
                self.probes.unanswered.insert(id, 0);
                self.send_probe(id, 0);
            }
        }
    }

    fn send_probe(&mut self, to: u64, index: u64) {
        let (from, context) = (self.settings.id, Bytes::from_static(PADDING));
        self.messages.push(wire::Message {
            kind: wire::PROBE,
            to,
            from,
            index,
            context,
            ..Default::default()
        });
    }

    pub(super) fn take_probe(&mut self, probe: &wire::Message) {
        match probe.index {
            0 => self.send_probe(probe.from, 1),
            _ => drop(self.probes.unanswered.remove(&probe.from)),
        }
    }

    pub(super) fn fails_probe(&self, id: u64) -> bool {
        self.probes.unanswered.get(&id).is_some_and(|ticks| *ticks > self.timeout())
    }

    /// True if so many voters fail the probe that the rest are not a quorum.
    pub(super) fn lacks_links(&self) -> bool {
        !self.probes.unanswered.is_empty() && {
            let membership = self.history.latest();
            membership.voters().filter(|voter| !self.fails_probe(voter.id)).count() < membership.quorum()
        }
    }

    pub(super) fn urgent_requests_wait(&self) -> bool {
        self.is_recent(self.probes.urgent_at.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use crate::machine::Stall;
    use crate::machine::cluster::Cluster;

    /// Lets member 2's requests wait for two election timeouts. Returns the leader, and the members that report a stall.
    fn after_waiting(broken: Option<u64>) -> (u64, Vec<u64>) {
        let mut cluster = Cluster::new(None);
        cluster.stalls.extend(broken.map(|id| (id, Stall::Links)));
        for _ in 0..20 {
            let waits = cluster.machine(2).status().leader == 1;
            cluster.machine(2).requests_wait([waits, false]);
            cluster.pass(1);
        }
        let stalled = (1..=3).filter(|id| cluster.machine(*id).status().is_stalled).collect();
        (cluster.machine(3).status().leader, stalled)
    }

    #[test]
    fn requests_that_get_stuck_show_whose_links_are_at_fault() {
        assert_eq!(after_waiting(None), (1, vec![]));
        assert_eq!(after_waiting(Some(2)), (1, vec![2]));
        assert!(after_waiting(Some(1)).0 > 1);
    }

    #[test]
    fn the_leader_knows_while_urgent_requests_wait() {
        let mut cluster = Cluster::new(None);
        for waits in [true, false] {
            for _ in 0..12 {
                cluster.machine(2).requests_wait([false, waits]);
                cluster.pass(1);
            }
            assert_eq!(cluster.machine(1).status().urgent_requests_wait, waits);
        }
    }
}
