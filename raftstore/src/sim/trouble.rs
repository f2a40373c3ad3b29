//! The faults that the simulator injects: crashes, partitions, damage, stalls, and membership changes.

use super::checker::Violation;
use super::node::{self, Node};
use super::{Happening, MEMBERS_MAX, MILLISECOND, SECOND, Trouble, World, member, traced};
use crate::identity::cluster_id;
use crate::membership::{Change, Member};
use crate::start::Start;
use std::collections::BTreeSet;

/// For plans with one fault at a time: the duration of each fault, and the interval between the starts of two faults.
const EPISODE: u64 = 8 * SECOND;
pub const BETWEEN_EPISODES: u64 = 12 * SECOND;

/// The later steps of a fault that has several steps.
#[derive(Clone, Copy)]
pub enum Step {
    Recover(Trouble),
    CopyDisks,
    Reconnect,
    PutCopyBack,
}

impl World<'_> {
    /// Stalls one member for a while, or rolls its disk back.
    pub(super) fn episode(&mut self) {
        let kinds: Vec<Trouble> = self.plan.trouble.iter().copied().collect();
        let any = self.random.range(1..self.plan.founders + 1);
        let node = self.leader().filter(|_| self.random.percent(75)).unwrap_or(any);
        match self.random.pick(&kinds).copied() {
            Some(Trouble::OlderCopy) => {
                // Cut the member off first, so that the copy of a leader's disk ends with entries that are never committed.
                self.cuts = self.nodes.keys().flat_map(|other| [(node, *other), (*other, node)]).collect();
                let steps =
                    [(SECOND, Step::CopyDisks), (3 * SECOND, Step::Reconnect), (EPISODE, Step::PutCopyBack)];
                steps
                    .into_iter()
                    .for_each(|(delay, step)| self.plan_in(delay, Happening::Step { node, step }));
            }
            Some(kind) => self.hang(node, kind, EPISODE),
            None => {}
        }
    }

    fn hang(&mut self, node: u64, kind: Trouble, time: u64) {
        self.hanging.insert((node, kind));
        self.plan_in(time, Happening::Step { node, step: Step::Recover(kind) });
    }

    pub(super) fn step(&mut self, id: u64, step: Step) -> Result<(), Violation> {
        let leads = self.leader() == Some(id);
        let node = self.nodes.get_mut(&id).expect("the step names a member that exists");
        match step {
            Step::Recover(kind) => {
                self.hanging.remove(&(id, kind));
                return self.act(id, Node::settle);
            }
            Step::CopyDisks => node.copy_disks(),
            Step::Reconnect => self.cuts.clear(),
            // Do not roll back a leader, because its last entries may be on only one other disk.
            Step::PutCopyBack if leads => {}
            Step::PutCopyBack => {
                self.crash(id, false, 500 * MILLISECOND);
                self.nodes.get_mut(&id).expect("it has just crashed").put_copy_back();
                self.report.damaged += 1;
            }
        }
        Ok(())
    }

    pub(super) fn trouble(&mut self) {
        let kinds: Vec<Trouble> = self.plan.trouble.iter().copied().collect();
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        let (Some(kind), Some(node)) = (self.random.pick(&kinds).copied(), self.random.pick(&ids).copied())
        else {
            return;
        };
        match kind {
            Trouble::Crash | Trouble::PowerFailure => {
                // Sometimes the power fails for all members at once.
                let all = kind == Trouble::PowerFailure && self.random.percent(15);
                for id in if all { ids } else { vec![node] } {
                    self.crash(id, kind == Trouble::PowerFailure, 5 * SECOND);
                }
            }
            Trouble::Partition | Trouble::OneWayPartition => {
                self.cuts.clear();
                let side = self.random.number();
                let is_left = |id: u64| side & (1 << id) != 0;
                let pairs = ids.iter().flat_map(|from| ids.iter().map(|to| (*from, *to)));
                let both = kind == Trouble::Partition;
                let apart =
                    pairs.filter(|(from, to)| is_left(*from) != is_left(*to) && (both || is_left(*from)));
                self.cuts = if self.random.percent(40) { BTreeSet::new() } else { apart.collect() };
            }
            Trouble::Pause => {
                let until = self.now + self.random.range(100..4000) * MILLISECOND;
                self.paused.insert(node, until);
            }
            Trouble::SlowDisk => {
                if !self.slow_disks.remove(&node) {
                    self.slow_disks.insert(node);
                }
            }
            Trouble::FullDisk => {
                let disk = &self.nodes[&node].disk;
                disk.fill(!disk.is_full());
            }
            Trouble::ClockJump => {
                let ticks = self.random.range(1..4 * node::ELECTION_TICKS as u64);
                self.plan_in(0, Happening::ClockJump { node, run: self.nodes[&node].runs, ticks });
            }
            Trouble::SlowState => {
                let delay = self.random.range(1..3000) * MILLISECOND;
                let node = self.nodes.get_mut(&node).expect("the id was picked from the nodes");
                if let Some(run) = &mut node.run {
                    run.lags = true;
                    let happening = Happening::CatchUp { node: node.id, run: node.runs };
                    self.plan_in(delay, happening);
                }
            }
            Trouble::Transfer => {
                let run = self.leader().and_then(|leader| self.nodes.get_mut(&leader)?.run.as_mut());
                if let Some(run) = run {
                    run.machine.transfer(node);
                }
            }
            Trouble::Damage => {
                // A quorum must stay undamaged, so damage a member only while no other member is recovering.
                let whole = |node: &Node| {
                    node.run.as_ref().is_some_and(|run| run.machine.may_vote() && !run.is_damaged)
                };
                let voters = self.nodes[&node].run.as_ref().map_or(0, |run| run.membership.voters().count());
                // Skip runs in which one founder has different data. If that founder loses its state before the first entry, it
                // can't tell that it ever had a state.
                if voters >= 3 && !self.has(Trouble::OtherFounder) && self.nodes.values().all(whole) {
                    self.report.damaged += 1;
                    let damaged = self.nodes.get_mut(&node).expect("the id was picked");
                    match self.random.below(4) {
                        0 => damaged.lose_state(&mut self.random),
                        1 => {
                            let run = damaged.run.as_mut().expect("every member is whole");
                            run.is_damaged = run.machine.renew_state();
                            return;
                        }
                        _ => damaged.damage(&mut self.random),
                    }
                    let delay = self.random.range(MILLISECOND..5 * SECOND);
                    self.plan_in(delay, Happening::Boot { node });
                }
            }
            Trouble::HangingDisk | Trouble::HangingState | Trouble::SmallMessages => {
                let time = self.random.range(100..5000) * MILLISECOND;
                self.hang(node, kind, time);
            }
            Trouble::OlderCopy => unreachable!("only plans with one trouble at a time have it"),
            // These kinds are active all the time, so there is nothing to start here.
            Trouble::Loss
            | Trouble::Duplicates
            | Trouble::Delay
            | Trouble::ClockSkew
            | Trouble::Members
            | Trouble::Distance
            | Trouble::OtherFounder
            | Trouble::SlowSyncs => {}
        }
    }

    pub(super) fn crash(&mut self, id: u64, power_fails: bool, pause_max: u64) {
        let node = self.nodes.get_mut(&id).expect("the caller names a member that exists");
        if node.run.is_some() {
            self.report.crashes += 1;
            if traced() {
                println!("CRASH {id} power {power_fails}");
            }
            node.crash(&mut self.random, power_fails);
            let delay = self.random.range(MILLISECOND..pause_max);
            self.plan_in(delay, Happening::Boot { node: id });
            // The others notice at once when a process exits, but not when its machine loses power.
            for other in
                self.nodes.keys().copied().filter(|other| *other != id && !power_fails).collect::<Vec<_>>()
            {
                let delay = self.random.range(50..5000);
                self.plan_in(delay, Happening::Disconnected { node: other, from: id });
            }
        }
    }

    /// Adds, promotes or removes a member.
    pub(super) fn administrate(&mut self) -> Result<(), Violation> {
        // Do not change the membership if one founder will stop because of its different data. Otherwise a quorum could come to
        // depend on that founder.
        let Some(leader) = self.leader().filter(|_| !self.has(Trouble::OtherFounder)) else { return Ok(()) };
        let Some(run) = &mut self.nodes.get_mut(&leader).expect("the leader exists").run else {
            return Ok(());
        };
        let members = run.membership.members.clone();
        let Some(chosen) = self.random.pick(&members) else { return Ok(()) };
        let learner = members.iter().find(|member| member.learner);
        let choice = self.random.below(4);
        let change = match (choice, learner) {
            (0 | 1, Some(learner)) => Change::Promote(learner.id),
            (0 | 1, None) if self.members_made < MEMBERS_MAX => {
                self.members_made += 1;
                Change::Add(Member { learner: self.random.percent(70), ..member(self.members_made) })
            }
            (2, _) if members.len() > 1 => Change::Remove(chosen.id),
            _ => return Ok(()),
        };
        if run.machine.change(&change).is_err() {
            return Ok(());
        }
        if let Change::Add(added) = &change {
            let founders: Vec<Member> = super::founders(&self.plan);
            let known = members.into_iter().chain([added.clone()]).collect();
            let start = Start::Join { id: added.id, cluster: cluster_id(&founders), members: known };
            self.nodes.insert(added.id, Node::new(added.id, start, 0, (self.new_data)(0)));
            let delay = self.random.range(10..2000) * MILLISECOND;
            self.plan_in(delay, Happening::Boot { node: added.id });
        }
        self.act(leader, |node, _| {
            if let Some(run) = &mut node.run {
                run.machine.turn();
            }
            Ok(())
        })
    }
}
