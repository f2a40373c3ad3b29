//! Deterministic simulator: the production code of the log and the machine on a simulated disk, network and clock.
//!
//! One thread, virtual time, and one seed, from which everything follows: the same seed gives the same run, byte for byte. A run
//! breaks things for a while (crashes, power failures, partitions, pauses, slow and full disks, bad clocks, membership changes),
//! then repairs everything and expects the cluster to agree and to accept writes again. [`checker::Checker`] says what must
//! hold meanwhile.
//!
//! Each member keeps a few registers. With [`Data`] it also runs a real state machine with real files, which must agree with
//! the registers.
//!
//! It is compiled for tests and with the feature `simulator` only. `cargo xtask simulate` runs it for hours.

mod checker;
mod data;
pub mod disk;
mod node;
mod plan;
pub mod random;
mod state;
#[cfg(test)]
mod tests;
mod trouble;
mod watcher;

pub use checker::Violation;
pub use data::{Data, NewData};
pub use plan::{Plan, Trouble};
pub use state::{Effect, REGISTERS};

use crate::membership::Member;
use crate::rules::{Rule, break_rule};
use crate::start::Start;
use crate::wire;
use checker::Checker;
use node::{Node, Nodes, Parcel, Reply, Request};
use random::{Random, mix};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::LazyLock;
use std::time::Duration;
use trouble::{BETWEEN_EPISODES, Step};
use watcher::Watcher;

const MILLISECOND: u64 = 1_000;
const SECOND: u64 = 1_000 * MILLISECOND;
const TICK: u64 = 100 * MILLISECOND;
/// Time that a message takes to a member that is far away.
const DISTANCE: u64 = 140 * MILLISECOND;
const SLOW_SYNC: u64 = 50 * MILLISECOND;
/// Longest time without a write while a majority is healthy. It covers one election timeout for the leader to step down, two for
/// an election, and the clients' pauses.
const WRITE_WITHIN: u64 = 4 * SECOND;
/// Most bytes of entries in a message that still gets through during [`Trouble::SmallMessages`].
const SMALL_BYTES_MAX: usize = 100;
const CLIENTS: usize = 4;
const WATCHERS: usize = 2;
/// Number of members that may exist in one run, founders included.
const MEMBERS_MAX: u64 = 7;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Hash over everything that happened.
    pub trace: u64,
    pub virtual_seconds: u64,
    pub writes: u64,
    pub reads: u64,
    pub crashes: u64,
    pub elections: u64,
    pub snapshots: u64,
    pub damaged: u64,
}

/// True if every step is printed for debugging, which `TRACE=1` turns on.
fn traced() -> bool {
    static TRACED: LazyLock<bool> = LazyLock::new(|| std::env::var_os("TRACE").is_some());
    *TRACED
}

/// Runs the plan. If `broken` names a rule, the members break that rule on purpose.
///
/// # Errors
/// Describes the guarantee that the cluster has violated.
pub fn run(plan: &Plan, broken: Option<Rule>) -> Result<Report, Violation> {
    run_with(plan, broken, &|_| None)
}

/// Like [`run`], with members that have real data.
///
/// # Errors
/// As [`run`], and any violation that the [`Data`] reports.
pub fn run_with(plan: &Plan, broken: Option<Rule>, new_data: NewData<'_>) -> Result<Report, Violation> {
    break_rule(broken);
    let result = std::panic::catch_unwind(AssertUnwindSafe(|| World::new(plan, new_data).run()));
    break_rule(None);
    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(format!("panic: {}", text.unwrap_or_default()))
    })
}

/// Minimizes a failing plan. Removes one kind of fault after another, and then halves the duration, as long as the plan still fails.
pub fn shrink(plan: &Plan, broken: Option<Rule>) -> Plan {
    let mut smallest = plan.clone();
    for trouble in Trouble::ALL {
        let mut smaller = smallest.clone();
        if smaller.trouble.remove(&trouble) && run(&smaller, broken).is_err() {
            smallest = smaller;
        }
    }
    while smallest.seconds > 1 {
        let smaller = Plan { seconds: smallest.seconds / 2, ..smallest.clone() };
        if run(&smaller, broken).is_ok() {
            break;
        }
        smallest = smaller;
    }
    smallest
}

enum Happening {
    Tick {
        node: u64,
        run: u64,
    },
    ClockJump {
        node: u64,
        run: u64,
        ticks: u64,
    },
    Message(wire::Message),
    Written {
        node: u64,
        run: u64,
    },
    Save {
        node: u64,
        run: u64,
    },
    /// The connection from a member has ended.
    Disconnected {
        node: u64,
        from: u64,
    },
    /// The member calls for an election, because it has started or the leader's process has ended.
    Stand {
        node: u64,
        run: u64,
    },
    CatchUp {
        node: u64,
        run: u64,
    },
    Crash {
        node: u64,
        run: u64,
    },
    Ask {
        client: usize,
    },
    Watch {
        watcher: usize,
    },
    Request {
        node: u64,
        request: Request,
    },
    Reply {
        request: Request,
        reply: Reply,
    },
    Timeout {
        client: usize,
        operation: u64,
    },
    SnapshotOpened {
        node: u64,
        run: u64,
        to: u64,
    },
    Parcel {
        parcel: Box<Parcel>,
        run: u64,
    },
    Boot {
        node: u64,
    },
    Trouble,
    Step {
        node: u64,
        step: Step,
    },
    Administration,
}

struct Client {
    random: Random,
    /// The operation that the client waits for, and the highest index that any client had seen when the operation began.
    waits: Option<(u64, u64)>,
}

struct World<'a> {
    plan: Plan,
    new_data: NewData<'a>,
    random: Random,
    now: u64,
    agenda: BTreeMap<(u64, u64), Happening>,
    planned: u64,
    nodes: Nodes,
    members_made: u64,
    checker: Checker,
    clients: Vec<Client>,
    watchers: Vec<Watcher>,
    /// A separate random generator for the watchers, so that they change nothing else in a run.
    watching: Random,
    operations: u64,
    cuts: BTreeSet<(u64, u64)>,
    /// Members that don't run at the moment, and until when.
    paused: BTreeMap<u64, u64>,
    slow_disks: BTreeSet<u64>,
    /// Members that still answer, but whose disk, state machine or links are stalled.
    hanging: BTreeSet<(u64, Trouble)>,
    /// Time of the last acknowledged write.
    written_at: u64,
    calm: bool,
    report: Report,
}

impl<'a> World<'a> {
    fn new(plan: &Plan, new_data: NewData<'a>) -> World<'a> {
        let mut random = Random::new(plan.seed);
        let members: Vec<Member> = founders(plan);
        // The value of each founder's last register when the cluster is founded.
        let founding = |id| match plan.trouble.contains(&Trouble::OtherFounder) {
            true if id == 1 && plan.founders > 1 => 8 * (plan.seed % 2),
            true => 7,
            false => 0,
        };
        let start = |id| Start::Found { id, members: members.clone() };
        let found = |id| Node::new(id, start(id), founding(id), new_data(founding(id)));
        let clients = (0..CLIENTS).map(|_| Client { random: random.fork(), waits: None }).collect();
        World {
            plan: plan.clone(),
            new_data,
            now: 0,
            agenda: BTreeMap::new(),
            planned: 0,
            nodes: (1..=plan.founders).map(|id| (id, found(id))).collect(),
            members_made: plan.founders,
            checker: Checker::default(),
            clients,
            watchers: (0..WATCHERS).map(|register| Watcher::new(1, register as u8)).collect(),
            watching: Random::new(mix(plan.seed ^ 1)),
            operations: 0,
            cuts: BTreeSet::new(),
            paused: BTreeMap::new(),
            slow_disks: BTreeSet::new(),
            hanging: BTreeSet::new(),
            written_at: 0,
            calm: false,
            report: Report::default(),
            random,
        }
    }

    fn run(mut self) -> Result<Report, Violation> {
        for node in 1..=self.plan.founders {
            self.boot(node)?;
        }
        for client in 0..CLIENTS {
            self.plan_in(client as u64 * MILLISECOND, Happening::Ask { client });
        }
        for watcher in 0..WATCHERS {
            self.plan_in(SECOND, Happening::Watch { watcher });
        }
        self.plan_in(SECOND, Happening::Trouble);
        if self.has(Trouble::Members) {
            self.plan_in(2 * SECOND, Happening::Administration);
        }
        let calm_from = self.plan.seconds * SECOND;
        while let Some(((now, _), happening)) = self.agenda.pop_first() {
            self.now = now;
            if now >= calm_from && !self.calm {
                self.calm_down();
            }
            if self.calm && self.has_recovered(calm_from) {
                break;
            }
            if now > calm_from + 60 * SECOND {
                if self.has_lost_quorum() {
                    break;
                }
                return Err(self.describe_deadlock());
            }
            if self.plan.is_one_at_a_time && !self.calm && now > self.written_at + WRITE_WITHIN {
                return Err(format!(
                    "no write since {} ms, although a majority is sound",
                    self.written_at / MILLISECOND
                ));
            }
            self.happen(happening)?;
        }
        for watcher in &mut self.watchers {
            for run in self.nodes.values().filter_map(|node| node.run.as_ref()) {
                watcher.receive(&run.state)?;
            }
        }
        self.checker.finish()?;
        self.report.virtual_seconds = self.now / SECOND;
        (self.report.writes, self.report.reads) = (self.checker.writes, self.checker.reads);
        Ok(self.report)
    }

    fn has(&self, trouble: Trouble) -> bool {
        self.plan.trouble.contains(&trouble) && (!self.calm || trouble.lasts())
    }

    fn plan_in(&mut self, delay: u64, happening: Happening) {
        self.planned += 1;
        self.agenda.insert((self.now + delay, self.planned), happening);
    }

    /// Ends all faults, and starts every member that belongs to the cluster.
    fn calm_down(&mut self) {
        self.calm = true;
        self.cuts.clear();
        self.slow_disks.clear();
        self.nodes.values().for_each(|node| node.disk.fill(false));
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.plan_in(0, Happening::Boot { node });
        }
    }

    /// True if clients have written since the faults ended, and every member has all entries and has answered its readers.
    fn has_recovered(&self, calm_from: u64) -> bool {
        let last = self.checker.last();
        let waits = self.clients.iter().any(|client| client.waits.is_some());
        let complete = |id| {
            let run = self.nodes[&id].run.as_ref();
            self.nodes[&id].has_refused
                || run
                    .is_some_and(|run| run.state.revision == last && !run.is_damaged && run.reads.is_empty())
        };
        let members = self
            .leader()
            .and_then(|leader| self.nodes[&leader].run.as_ref())
            .map(|run| &run.membership.members);
        self.now > calm_from + 2 * SECOND
            && !waits
            && !members.is_some_and(|members| self.awaits_relief(members))
            && members.is_some_and(|members| members.iter().all(|one| complete(one.id)))
    }

    /// True if a witness leads although another voter could.
    fn awaits_relief(&self, members: &[Member]) -> bool {
        members.iter().any(|one| one.is_witness() && Some(one.id) == self.leader())
            && members.iter().any(|one| !one.is_witness() && !one.learner && !self.nodes[&one.id].has_refused)
    }

    /// True if one member is damaged, and a removal that was in progress has left too few other healthy voters. Such a cluster has
    /// to wait, because entries that only the damaged member had acknowledged could be missing.
    fn has_lost_quorum(&self) -> bool {
        let runs = || self.nodes.values().filter_map(|node| node.run.as_ref());
        let votes = |id: u64| {
            self.nodes.get(&id).and_then(|node| node.run.as_ref()).is_some_and(|run| run.machine.may_vote())
        };
        runs().any(|run| !run.machine.may_vote())
            && runs().any(|run| {
                let voters = run.membership.voters().filter(|member| votes(member.id)).count();
                voters < run.membership.quorum()
            })
    }

    fn describe_deadlock(&self) -> Violation {
        let mut text = "the cluster doesn't recover after all trouble has ended:".to_owned();
        for node in self.nodes.values() {
            let status = node.run.as_ref().map(|run| (run.machine.status(), run.state.applied.index));
            text += &format!("\n  member {}: {status:?}", node.id);
        }
        text
    }

    fn leader(&self) -> Option<u64> {
        let leads =
            |node: &&Node| node.run.as_ref().is_some_and(|run| run.machine.status().leader == node.id);
        let term = |node: &&Node| node.run.as_ref().map(|run| run.machine.status().term);
        self.nodes.values().filter(leads).max_by_key(term).map(|node| node.id)
    }

    fn happen(&mut self, happening: Happening) -> Result<(), Violation> {
        let (kind, node, run) = match &happening {
            Happening::Tick { node, run } => (1, *node, *run),
            Happening::Message(message) => (2, message.to, 0),
            Happening::Written { node, run } => (3, *node, *run),
            Happening::Save { node, run }
            | Happening::CatchUp { node, run }
            | Happening::ClockJump { node, run, .. }
            | Happening::Crash { node, run } => (4, *node, *run),
            Happening::Request { node, .. } => (5, *node, 0),
            Happening::SnapshotOpened { node, run, .. } => (6, *node, *run),
            Happening::Parcel { parcel, .. } => (7, parcel.to, 0),
            Happening::Stand { node, run } => (5, *node, *run),
            Happening::Disconnected { node, .. } => (6, *node, 0),
            Happening::Boot { node } | Happening::Step { node, .. } => (8, *node, 0),
            Happening::Reply { request, .. } => (9, request.operation, 0),
            Happening::Ask { .. }
            | Happening::Watch { .. }
            | Happening::Timeout { .. }
            | Happening::Trouble
            | Happening::Administration => (10, 0, 0),
        };
        self.report.trace = mix(self.report.trace ^ mix(self.now) ^ mix(kind << 8 | node));
        if (1..=7).contains(&kind) {
            if let Some(until) = self.paused.get(&node).copied() {
                if until > self.now {
                    self.plan_in(until - self.now, happening);
                    return Ok(());
                }
                self.paused.remove(&node);
            }
            // Ignore events that were scheduled for an earlier run of the member.
            if run > 0 && self.nodes[&node].runs != run {
                return Ok(());
            }
        }
        if traced() && kind != 1 {
            println!("{}.{:06} {kind} {node} run {run}", self.now / SECOND, self.now % SECOND);
        }
        match happening {
            Happening::Tick { node, run } => {
                self.act(node, Node::tick)?;
                let skew = if self.has(Trouble::ClockSkew) { self.random.range(30..300) } else { 100 };
                self.plan_in(TICK * skew / 100, Happening::Tick { node, run });
            }
            Happening::ClockJump { node, ticks, .. } => {
                for _ in 0..ticks {
                    self.act(node, Node::tick)?;
                }
            }
            Happening::Message(message) => {
                let connected = !self.cuts.contains(&(message.from, message.to));
                if traced() {
                    println!("  {message:?}");
                }
                if connected && self.nodes.contains_key(&message.to) {
                    self.act(message.to, |node, checker| node.receive(message, checker))?;
                }
            }
            Happening::Written { node, .. } | Happening::Save { node, .. }
                if self.hanging.contains(&(node, Trouble::HangingDisk)) =>
            {
                self.plan_in(TICK, happening);
            }
            Happening::Written { node, .. } => self.act(node, Node::finish_write)?,
            Happening::Save { node, run } => {
                self.act(node, Node::save)?;
                let delay = self.random.range(100..2000) * MILLISECOND;
                self.plan_in(delay, Happening::Save { node, run });
            }
            Happening::Disconnected { node, from } => self.disconnected(node, from)?,
            Happening::Stand { node, run } => {
                let mut again = None;
                self.act(node, |node, checker| {
                    again = node.run.as_mut().and_then(|run| run.machine.stand());
                    node.settle(checker)
                })?;
                self.plan_stand(node, run, again);
            }
            Happening::CatchUp { node, .. } => self.act(node, Node::catch_up)?,
            Happening::Crash { node, .. } => self.crash(node, true, 20 * MILLISECOND),
            Happening::Ask { client } => self.ask(client),
            Happening::Request { node, request } => {
                self.act(node, |node, checker| node.request(request, checker))?
            }
            Happening::Reply { request, reply } => self.reply(request, reply)?,
            Happening::Timeout { client, operation } => {
                if self.clients[client].waits.is_some_and(|(waits, _)| waits == operation) {
                    self.clients[client].waits = None;
                    self.plan_in(MILLISECOND, Happening::Ask { client });
                }
            }
            Happening::SnapshotOpened { node, to, .. } => {
                self.act(node, |node, _| node.open_snapshot(to))?;
            }
            Happening::Parcel { parcel, run } => self.deliver_parcel(*parcel, run)?,
            Happening::Boot { node } => self.boot(node)?,
            Happening::Watch { watcher } => self.watch(watcher)?,
            Happening::Step { node, step } => self.step(node, step)?,
            Happening::Trouble if self.plan.is_one_at_a_time => {
                if !self.calm {
                    self.episode();
                    self.plan_in(BETWEEN_EPISODES, Happening::Trouble);
                }
            }
            Happening::Trouble => {
                if !self.calm {
                    self.trouble();
                    let delay = self.random.range(50..1500) * MILLISECOND;
                    self.plan_in(delay, Happening::Trouble);
                }
            }
            Happening::Administration => {
                if !self.calm {
                    self.administrate()?;
                    let delay = self.random.range(200..3000) * MILLISECOND;
                    self.plan_in(delay, Happening::Administration);
                }
            }
        }
        Ok(())
    }

    fn boot(&mut self, id: u64) -> Result<(), Violation> {
        if self.nodes[&id].run.is_some() || self.nodes[&id].has_refused || !self.belongs(id) {
            return Ok(());
        }
        self.act(id, Node::boot)?;
        if self.nodes[&id].run.is_none() {
            self.plan_in(SECOND, Happening::Boot { node: id });
            return Ok(());
        }
        let run = self.nodes[&id].runs;
        let phase = self.random.below(TICK);
        self.plan_in(phase, Happening::Tick { node: id, run });
        self.plan_in(SECOND, Happening::Save { node: id, run });
        self.plan_stand(id, run, self.nodes[&id].run.as_ref().and_then(|run| run.machine.first_call()));
        Ok(())
    }

    /// True unless the leader knows the member as removed. Removed members are not started again.
    fn belongs(&self, id: u64) -> bool {
        let run = self.leader().and_then(|leader| self.nodes[&leader].run.as_ref());
        run.is_none_or(|run| !run.membership.removed.contains(&id))
    }

    /// Runs an action on a member, and schedules the messages, replies and writes that result from it.
    fn act(
        &mut self,
        id: u64,
        action: impl FnOnce(&mut Node, &mut Checker) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        let node = self.nodes.get_mut(&id).expect("the caller names a member that exists");
        node.hangs = self.hanging.contains(&(id, Trouble::HangingState));
        action(node, &mut self.checker)?;
        if let Some(divergence) = node.run.as_ref().and_then(|run| run.machine.divergence()) {
            // Only the founder with different data (the value 8) may stop because its history differs.
            if node.founding != 8 {
                return Err(format!("member {id} refuses to go on: {divergence}"));
            }
            (node.run, node.has_refused) = (None, true);
        }
        let runs = node.runs;
        let Some(run) = &mut node.run else { return Ok(()) };
        let messages = run.machine.take_messages();
        let replies = std::mem::take(&mut run.replies);
        let requests = run.machine.take_snapshot_requests();
        let term = run.machine.status().term;
        let departures = run.machine.take_departures().into_iter().filter_map(|(to, at)| {
            let content = run.pins.remove(&to)?;
            Some(Parcel { to, from: id, term, at, content })
        });
        let departures: Vec<Parcel> = departures.collect();
        let installed = std::mem::take(&mut run.just_installed);
        let began_installation = std::mem::take(&mut run.began_installation);
        if std::mem::take(&mut run.began_write) {
            let slow = self.slow_disks.contains(&id) || node.disk.is_full();
            let delay =
                if slow { self.random.range(100..2500) * MILLISECOND } else { self.random.range(100..2000) };
            let sync = if self.has(Trouble::SlowSyncs) { SLOW_SYNC } else { 0 };
            self.plan_in(sync + delay, Happening::Written { node: id, run: runs });
        }
        if began_installation {
            let delay = self.random.range(1..200) * MILLISECOND;
            self.plan_in(delay, Happening::CatchUp { node: id, run: runs });
            if self.has(Trouble::Crash) && self.random.percent(30) {
                self.plan_in(1, Happening::Crash { node: id, run: runs });
            }
        }
        if installed && self.has(Trouble::PowerFailure) && self.random.percent(30) {
            self.plan_in(1, Happening::Crash { node: id, run: runs });
        }
        for message in messages {
            self.send(message);
        }
        for (request, reply) in replies {
            let delay = self.random.range(100..3000);
            self.plan_in(delay, Happening::Reply { request, reply });
        }
        for to in requests {
            let delay = self.random.range(1..100) * MILLISECOND;
            self.plan_in(delay, Happening::SnapshotOpened { node: id, run: runs, to });
        }
        for parcel in departures {
            self.report.snapshots += 1;
            let delay = self.random.range(5..800) * MILLISECOND;
            self.plan_in(delay, Happening::Parcel { parcel: Box::new(parcel), run: runs });
        }
        Ok(())
    }

    fn deliver_parcel(&mut self, parcel: Parcel, run: u64) -> Result<(), Violation> {
        let (from, to) = (parcel.from, parcel.to);
        let connected = !self.hanging.contains(&(from, Trouble::SmallMessages))
            && !self.cuts.contains(&(from, to))
            && self.nodes.get(&to).is_some_and(|node| node.run.is_some());
        if connected {
            self.act(to, |node, checker| node.receive_snapshot(parcel, checker))?;
        }
        if self.nodes[&from].runs == run {
            self.act(from, |node, _| {
                if let Some(run) = &mut node.run {
                    run.machine.snapshot_sent(to, if connected { Ok(()) } else { Err(()) });
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    fn send(&mut self, message: wire::Message) {
        let sender = self.nodes.get_mut(&message.from).and_then(|node| node.run.as_mut());
        if let Some(run) = sender.filter(|run| !run.contacts.contains(&message.to)) {
            return run.machine.unreachable(message.to);
        }
        // The worst moment for a power failure is right after a vote.
        if message.is_vote() && self.has(Trouble::PowerFailure) && self.random.percent(30) {
            let run = self.nodes[&message.from].runs;
            self.plan_in(1, Happening::Crash { node: message.from, run });
        }
        let is_large = message.entries.iter().map(|entry| entry.data.len()).sum::<usize>() > SMALL_BYTES_MAX;
        if is_large && self.hanging.contains(&(message.from, Trouble::SmallMessages)) {
            return;
        }
        if self.has(Trouble::Loss) && self.random.percent(3) {
            return;
        }
        let distance = if self.has(Trouble::Distance) { DISTANCE } else { 0 };
        let copies = if self.has(Trouble::Duplicates) && self.random.percent(5) { 2 } else { 1 };
        for _ in 0..copies {
            let late = self.has(Trouble::Delay) && self.random.percent(10);
            let delay =
                if late { self.random.range(1..1500) * MILLISECOND } else { self.random.range(50..1500) };
            self.plan_in(distance + delay, Happening::Message(message.clone()));
        }
    }

    fn ask(&mut self, client: usize) {
        if self.calm && self.now > (self.plan.seconds + 2) * SECOND {
            return;
        }
        self.operations += 1;
        let operation = self.operations;
        let leader = self.leader();
        let random = &mut self.clients[client].random;
        let nodes: Vec<u64> = self.nodes.keys().copied().collect();
        let writes = random.percent(60);
        let anywhere = *random.pick(&nodes).expect("a cluster has members");
        let node = leader.filter(|_| writes && random.percent(80)).unwrap_or(anywhere);
        let register = random.below(state::REGISTERS as u64) as u8;
        let delay = random.range(50..1000);
        self.clients[client].waits = Some((operation, self.checker.answered));
        let request = Request { client, operation, register, writes };
        self.plan_in(delay, Happening::Request { node, request });
        let patience = if self.plan.is_one_at_a_time { 300 * MILLISECOND } else { 3 * SECOND };
        self.plan_in(patience, Happening::Timeout { client, operation });
    }

    /// Gives a watcher the new changes of its member. The watcher switches members at random, and whenever its member is down.
    fn watch(&mut self, number: usize) -> Result<(), Violation> {
        let watcher = &mut self.watchers[number];
        let has_member = self.nodes[&watcher.member].run.is_some();
        if !has_member || self.watching.percent(10) {
            let members: Vec<u64> = self.nodes.keys().copied().collect();
            watcher.member = *self.watching.pick(&members).expect("a cluster has members");
        }
        if let Some(run) = &self.nodes[&watcher.member].run {
            watcher.receive(&run.state)?;
        }
        let delay = self.watching.range(1..500) * MILLISECOND;
        self.plan_in(delay, Happening::Watch { watcher: number });
        Ok(())
    }

    fn reply(&mut self, request: Request, reply: Reply) -> Result<(), Violation> {
        let client = request.client;
        let Some((_, since)) =
            self.clients[client].waits.take_if(|(operation, _)| *operation == request.operation)
        else {
            return Ok(());
        };
        if let Reply::Done { index } = reply {
            self.checker.answered(request.operation, index, since, request.writes)?;
            if request.writes {
                self.written_at = self.now;
            }
        }
        let pause = self.clients[client].random.range(1..300) * MILLISECOND;
        self.plan_in(pause, Happening::Ask { client });
        Ok(())
    }

    fn disconnected(&mut self, id: u64, from: u64) -> Result<(), Violation> {
        let mut stand = None;
        self.act(id, |node, checker| {
            if let Some(run) = &mut node.run {
                stand = run.machine.disconnected(from);
                run.note_contacts();
            }
            node.settle(checker)
        })?;
        self.plan_stand(id, self.nodes[&id].runs, stand);
        Ok(())
    }

    fn plan_stand(&mut self, node: u64, run: u64, delay: Option<Duration>) {
        if let Some(delay) = delay {
            self.plan_in(delay.as_micros() as u64, Happening::Stand { node, run });
        }
    }
}

/// With every third seed, the second founder is a witness.
fn founders(plan: &Plan) -> Vec<Member> {
    let mut founders: Vec<Member> = (1..=plan.founders).map(member).collect();
    if let Some(second) = founders.get_mut(1).filter(|_| plan.seed.is_multiple_of(3)) {
        second.client_urls.push(crate::membership::WITNESS_URL.to_owned());
    }
    founders
}

fn member(id: u64) -> Member {
    Member { id, name: format!("m{id}"), peer_urls: vec![format!("sim://{id}")], ..Member::default() }
}
