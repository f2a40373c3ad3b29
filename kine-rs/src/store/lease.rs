//! Deadlines of leases: decides when a lease has expired.
//!
//! The state machine has no clock. The `Lessor` keeps each lease's deadline in memory, renews it on a keep-alive without any
//! write, and reports the leases that are due. An ordinary command then revokes each due lease. The command names the grant,
//! because an id can be granted again. After a restart or a change of the leader, every lease starts with its full time to
//! live, or with the time left at its last checkpoint if checkpoints are on. This file does no I/O, and the time is passed as
//! an argument.
//!
//! No lease expires while renewals cannot be answered. A renewal waits until a quorum confirms this leader, and so does an
//! expiry. An outage is a time in which that confirmation took long, or in which the whole process was paused. After an outage,
//! a lease gets a grace period, but only once between two renewals. Further outages add only their own length, so the lease of
//! a dead client still expires.

pub use crate::about::TTL_MIN_SECONDS;
pub use crate::apply::Checkpoint;

use crate::invariant::{Broken, enforce_in_tests, ensure};
use crate::mvcc::Granted;
use crate::threshold::Threshold;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Condvar, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// Most leases in one `Task::Expire`, so that a mass expiry does not delay other commands.
const DUE_MAX: Threshold = Threshold::new(512, 2);
/// Time after which a due lease is reported again if its revoke has not been applied.
const RETRY_AFTER: Duration = Duration::from_secs(3);

/// Time without answers that counts as an outage. A raft group uses its election timeout instead.
const OUTAGE: Duration = Duration::from_secs(1);
/// Minimum time that every lease has left after an outage. A lease with a shorter time to live gets only its time to live.
const GRACE: Duration = Duration::from_secs(30);

/// Time for which a leader renews leases without asking a quorum again. A new leader adds this time to every lease.
pub(super) const CONFIRMED_FOR: Duration = Duration::from_millis(100);

/// etcd's pause between two checkpoints.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Most leases in one checkpoint command, as in etcd.
pub const CHECKPOINTS_TOGETHER_MAX: usize = 1000;

#[derive(Default)]
pub struct Lessor {
    table: Mutex<Table>,
    changed: Condvar,
    leadership: OnceLock<Leadership>,
}

/// The means by which a member of a raft group confirms that it still leads.
struct Leadership {
    election: Duration,
    confirm: Box<dyn Fn() -> bool + Send + Sync>,
}

/// A pending request for the quorum to confirm this leader, see [`Lessor::confirming`].
pub struct Confirming<'a> {
    lessor: &'a Lessor,
    asked_at: Instant,
}

impl Confirming<'_> {
    pub fn confirmed(self, now: Instant) {
        let mut table = self.lessor.lock();
        if !table.rests
            && let Some(since) =
                table.unconfirmed_since.take().filter(|since| *since + self.lessor.outage() <= now)
        {
            table.make_up_for(since, now);
        }
    }
}

impl Drop for Confirming<'_> {
    /// Forgets a request that is cancelled early, because a client that gives up after a moment is no sign of an outage.
    fn drop(&mut self) {
        let is_early = self.asked_at.elapsed() < self.lessor.outage();
        self.lessor.lock().unconfirmed_since.take_if(|since| *since == self.asked_at && is_early);
    }
}

#[derive(Default)]
struct Table {
    leases: HashMap<i64, Deadline>,
    by_deadline: BTreeSet<(Instant, i64)>,
    /// True while another process decides when leases expire.
    rests: bool,
    /// True while this store is a mirror of another store, in which the leases expire.
    is_mirror: bool,
    /// `None`: no checkpoints are made.
    checkpoints: Option<Checkpoints>,
    /// Start of a possible outage: the time of the first request for confirmation after the quorum's last answer.
    unconfirmed_since: Option<Instant>,
    /// End of the last outage for which leases were extended. Two threads can notice the same outage, but the outage must
    /// count only once.
    made_up_until: Option<Instant>,
    /// True if the authoritative deadlines are in a shared database, which compensates for outages itself.
    is_shared: bool,
    closed: bool,
}

struct Checkpoints {
    interval: Duration,
    next: Instant,
}

/// Work for the caller of `Lessor::wait`.
#[derive(Debug, PartialEq, Eq)]
pub enum Task {
    Expire(Vec<Due>),
    Checkpoint(Vec<Checkpoint>),
}

struct Deadline {
    granted: Granted,
    at: Instant,
    expired: bool,
    /// True if the lease has had a grace period since its last renewal.
    had_grace: bool,
}

/// An expired lease. `grant` distinguishes it from a later lease with the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Due {
    pub id: i64,
    pub grant: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remaining {
    pub granted: i64,
    /// Whole seconds left, at least 0.
    pub seconds: i64,
}

impl Lessor {
    /// From now on leases expire only after `confirm` has returned true. `confirm` must not block for long.
    pub fn confirm_with(&self, election: Duration, confirm: impl Fn() -> bool + Send + Sync + 'static) {
        let set = self.leadership.set(Leadership { election, confirm: Box::new(confirm) });
        assert!(set.is_ok(), "a store has one log");
    }

    /// Notes that a renewal or an expiry waits for the quorum.
    pub fn confirming(&self, now: Instant) -> Confirming<'_> {
        self.lock().unconfirmed_since.get_or_insert(now);
        Confirming { lessor: self, asked_at: now }
    }

    fn outage(&self) -> Duration {
        self.leadership.get().map_or(OUTAGE, |leadership| leadership.election)
    }

    /// Returns true if this process may expire leases. Blocks while the quorum is asked.
    fn confirm(&self) -> bool {
        let Some(Leadership { confirm, .. }) = self.leadership.get() else { return true };
        let confirming = self.confirming(Instant::now());
        confirm().then(|| confirming.confirmed(Instant::now())).is_some()
    }

    /// Makes checkpoints from now on.
    pub fn make_checkpoints(&self, interval: Duration, now: Instant) {
        self.lock().checkpoints = Some(Checkpoints { interval, next: now + interval });
        self.changed.notify_one();
    }

    pub fn grant(&self, id: i64, granted: Granted, now: Instant) {
        let mut table = self.lock();
        table.grant(id, granted, now);
        if table.by_deadline.first().is_some_and(|(_, first)| *first == id) {
            self.changed.notify_one();
        }
    }

    /// Records a stored checkpoint. The deadline changes only if the checkpoint marks a lease that is being revoked in steps.
    pub fn checkpointed(&self, id: i64, granted: Granted) {
        let mut table = self.lock();
        let Some(lease) = table.leases.get_mut(&id) else { return };
        lease.granted = granted;
        if granted.left == 0 {
            table.grant(id, granted, Instant::now() + RETRY_AFTER);
            self.changed.notify_one();
        }
    }

    /// Returns the lease if it has a checkpoint (a stored remaining time). A new leader would give such a lease less than its full
    /// time to live.
    pub fn with_checkpoint(&self, id: i64) -> Option<Granted> {
        let table = self.lock();
        table
            .leases
            .get(&id)
            .map(|lease| lease.granted)
            .filter(|granted| (1..granted.ttl).contains(&granted.left))
    }

    /// Replaces all leases. Each gets the remaining time that is stored for it.
    pub fn replace(&self, leases: Vec<(i64, Granted)>, now: Instant) {
        self.lock().replace(leases, now);
        self.changed.notify_one();
    }

    /// Sets whether this process decides when leases expire. If it does, each lease restarts with its stored remaining time.
    pub fn keep(&self, keeps: bool, now: Instant) {
        let mut table = self.lock();
        (table.rests, table.unconfirmed_since) = (!keeps, (!keeps).then_some(now));
        if keeps {
            let leases = table.leases.iter().map(|(id, deadline)| (*id, deadline.granted)).collect();
            table.replace(leases, now);
        }
        self.changed.notify_one();
    }

    /// Resumes expiring leases after a pause in which no other process has led. The pause counts as an outage.
    pub(super) fn resume(&self, now: Instant) {
        let mut table = self.lock();
        table.rests = false;
        if let Some(since) = table.unconfirmed_since.take() {
            table.make_up_for(since, now);
        }
        self.changed.notify_one();
    }

    /// Sets whether the store is a mirror of another store. No lease expires in a mirror. When mirroring ends, each lease restarts
    /// with its stored remaining time, because renewals are not mirrored.
    #[doc(hidden)]
    pub fn set_mirror(&self, is_mirror: bool, now: Instant) {
        let mut table = self.lock();
        table.is_mirror = is_mirror;
        let leases = table.leases.iter().map(|(id, deadline)| (*id, deadline.granted)).collect();
        table.replace(leases, now);
        self.changed.notify_one();
    }

    /// Stops extending leases after outages, because the shared database does that.
    pub(super) fn share(&self) {
        self.lock().is_shared = true;
    }

    pub fn revoke(&self, id: i64) {
        self.lock().remove(id);
    }

    /// Renews a lease and returns its time to live. Returns `None` if the lease does not exist or has expired.
    pub fn renew(&self, id: i64, now: Instant) -> Option<i64> {
        let mut table = self.lock();
        let lease = table.leases.get_mut(&id).filter(|lease| !lease.expired)?;
        let (ttl, before) = (lease.granted.ttl, lease.at);
        (lease.at, lease.had_grace) = (now + Duration::from_secs(ttl as u64), false);
        let after = lease.at;
        table.by_deadline.remove(&(before, id));
        table.by_deadline.insert((after, id));
        Some(ttl)
    }

    /// Sets a lease's remaining time to `left`, after a renewal by another process or as reported by the shared database.
    pub fn extend(&self, id: i64, left: Duration, now: Instant) {
        let mut table = self.lock();
        let Some(lease) = table.leases.get_mut(&id).filter(|lease| lease.granted.left > 0) else { return };
        let before = std::mem::replace(&mut lease.at, now + left);
        lease.expired = false;
        let after = lease.at;
        table.by_deadline.remove(&(before, id));
        table.by_deadline.insert((after, id));
        self.changed.notify_one();
    }

    pub fn remaining(&self, id: i64, now: Instant) -> Option<Remaining> {
        let table = self.lock();
        let lease = table.leases.get(&id)?;
        let left = if lease.expired { Duration::ZERO } else { lease.at.saturating_duration_since(now) };
        Some(Remaining { granted: lease.granted.ttl, seconds: left.as_secs() as i64 })
    }

    /// True if the lease was reported as due, and has not got a new deadline since.
    pub fn has_expired(&self, id: i64) -> bool {
        self.lock().leases.get(&id).is_some_and(|lease| lease.expired)
    }

    /// All leases, the next to expire first.
    pub fn ids(&self) -> Vec<i64> {
        self.lock().by_deadline.iter().map(|(_, id)| *id).collect()
    }

    /// Blocks until there is a task. Returns `None` after `close`. A lease that was reported as due cannot be renewed any more.
    pub fn wait(&self) -> Option<Task> {
        let mut table = self.lock();
        loop {
            if table.closed {
                return None;
            }
            let now = Instant::now();
            if !table.rests && !table.is_mirror && table.by_deadline.first().is_some_and(|(at, _)| *at <= now)
            {
                drop(table);
                let is_confirmed = self.confirm();
                table = self.lock();
                let due = if is_confirmed { table.take_due(now) } else { Vec::new() };
                if due.is_empty() {
                    continue;
                }
                return Some(Task::Expire(due));
            }
            let checkpoints = table.take_checkpoints(now);
            if !checkpoints.is_empty() {
                return Some(Task::Checkpoint(checkpoints));
            }
            table = match table.by_deadline.first().filter(|_| !table.rests && !table.is_mirror) {
                Some(&(at, _)) => {
                    // Close to a deadline, wait in short steps. A step that ends late shows that the process was paused.
                    let wait = at.saturating_duration_since(now);
                    let at = now + wait.min(self.outage()).max(wait.saturating_sub(GRACE));
                    let at = table.checkpoints.as_ref().map_or(at, |checkpoints| at.min(checkpoints.next));
                    let waited = self.changed.wait_timeout(table, at.saturating_duration_since(now));
                    let mut table = waited.expect("no holder of the lease table panics").0;
                    if at.elapsed() >= self.outage() {
                        table.make_up_for(at, Instant::now());
                    }
                    table
                }
                None => self.changed.wait(table).expect("no holder of the lease table panics"),
            };
        }
    }

    pub fn close(&self) {
        self.lock().closed = true;
        self.changed.notify_all();
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Table> {
        let table = self.table.lock().expect("no holder of the lease table panics");
        enforce_in_tests(|| table.check());
        table
    }
}

impl Table {
    fn check(&self) -> Result<(), Broken> {
        let is_listed = |(id, lease): (&i64, &Deadline)| self.by_deadline.contains(&(lease.at, *id));
        let agree = self.leases.len() == self.by_deadline.len() && self.leases.iter().all(is_listed);
        ensure(agree, "the sorted list of deadlines must contain each lease once, with its deadline")
    }

    fn grant(&mut self, id: i64, granted: Granted, now: Instant) {
        self.remove(id);
        let at = now + Duration::from_secs(granted.left as u64);
        self.leases.insert(id, Deadline { granted, at, expired: granted.left == 0, had_grace: false });
        self.by_deadline.insert((at, id));
    }

    /// Replaces all leases under one lock. Otherwise a concurrent renewal could find no lease, and its client would abandon the lease.
    fn replace(&mut self, leases: Vec<(i64, Granted)>, now: Instant) {
        self.leases.clear();
        self.by_deadline.clear();
        leases.into_iter().for_each(|(id, granted)| self.grant(id, granted, now));
    }

    fn remove(&mut self, id: i64) {
        if let Some(lease) = self.leases.remove(&id) {
            self.by_deadline.remove(&(lease.at, id));
        }
    }

    /// Extends the leases that would expire soon after an outage.
    fn make_up_for(&mut self, since: Instant, now: Instant) {
        if self.is_shared {
            return;
        }
        let lost = now.saturating_duration_since(since.max(self.made_up_until.replace(now).unwrap_or(since)));
        let soon = self.by_deadline.range(..(now + GRACE, i64::MIN));
        for (at, id) in soon.copied().collect::<Vec<_>>() {
            let lease = self.leases.get_mut(&id).expect("the order lists what the table holds");
            let grace = now + GRACE.min(Duration::from_secs(lease.granted.ttl as u64));
            if !lease.expired && at < grace {
                lease.at = if lease.had_grace { grace.min(at + lost) } else { grace };
                lease.had_grace = true;
                self.by_deadline.remove(&(at, id));
                self.by_deadline.insert((lease.at, id));
            }
        }
    }

    fn take_due(&mut self, now: Instant) -> Vec<Due> {
        let mut due = Vec::new();
        while !self.rests
            && !DUE_MAX.is_reached(due.len())
            && let Some(&(at, id)) = self.by_deadline.first()
            && at <= now
        {
            self.by_deadline.pop_first();
            let lease = self.leases.get_mut(&id).expect("the order lists what the table holds");
            lease.expired = true;
            lease.at = now + RETRY_AFTER;
            self.by_deadline.insert((lease.at, id));
            due.push(Due { id, grant: lease.granted.grant });
        }
        due
    }

    /// The leases that have used up at least one interval since their last checkpoint, and have more than one interval left.
    fn take_checkpoints(&mut self, now: Instant) -> Vec<Checkpoint> {
        let is_due = |checkpoints: &&mut Checkpoints| !self.rests && checkpoints.next <= now;
        let Some(checkpoints) = self.checkpoints.as_mut().filter(is_due) else { return Vec::new() };
        checkpoints.next = now + checkpoints.interval;
        let interval = checkpoints.interval.as_secs() as i64;
        let checkpoint = |(&id, lease): (&i64, &Deadline)| {
            let left = lease.at.saturating_duration_since(now).as_secs() as i64;
            let is_due = !lease.expired && left > interval && lease.granted.left - left >= interval;
            is_due.then_some(Checkpoint { id, grant: lease.granted.grant, left_seconds: left })
        };
        self.leases.iter().filter_map(checkpoint).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn granted(ttl: i64) -> Granted {
        Granted { ttl, grant: 1, left: ttl }
    }

    #[test]
    fn a_lease_is_due_at_its_deadline_and_not_before() {
        let lessor = Lessor::default();
        let start = Instant::now();
        lessor.grant(7, granted(10), start);
        assert_eq!(lessor.lock().take_due(start + Duration::from_secs(9)), Vec::new());
        assert_eq!(lessor.renew(7, start + Duration::from_secs(9)), Some(10));
        assert_eq!(lessor.lock().take_due(start + Duration::from_secs(18)), Vec::new());
        assert_eq!(lessor.lock().take_due(start + Duration::from_secs(19)), vec![Due { id: 7, grant: 1 }]);
    }

    #[test]
    fn an_expired_lease_cannot_be_renewed_and_is_named_again_until_revoked() {
        let lessor = Lessor::default();
        let start = Instant::now();
        lessor.grant(7, granted(2), start);
        let later = start + Duration::from_secs(2);
        assert_eq!(lessor.lock().take_due(later), vec![Due { id: 7, grant: 1 }]);
        assert_eq!(lessor.renew(7, later), None);
        assert!(lessor.has_expired(7));
        assert_eq!(lessor.lock().take_due(later), Vec::new());
        assert_eq!(lessor.lock().take_due(later + RETRY_AFTER), vec![Due { id: 7, grant: 1 }]);
        lessor.revoke(7);
        assert_eq!(lessor.lock().take_due(later + 2 * RETRY_AFTER), Vec::new());
        assert_eq!(lessor.remaining(7, later), None);
    }

    #[test]
    fn a_lease_goes_on_from_its_last_checkpoint() {
        let lessor = Lessor::default();
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        lessor.make_checkpoints(Duration::from_secs(10), start);
        lessor.grant(7, granted(100), start);
        lessor.grant(8, granted(15), start);
        assert_eq!(lessor.lock().take_checkpoints(after(9)), Vec::new());
        let checkpoint = Checkpoint { id: 7, grant: 1, left_seconds: 90 };
        assert_eq!(lessor.lock().take_checkpoints(after(10)), vec![checkpoint]);
        lessor.checkpointed(7, Granted { left: 90, ..granted(100) });
        assert_eq!(lessor.lock().take_checkpoints(after(19)), Vec::new(), "one in each interval");
        // This process stops leading, and later leads again.
        lessor.keep(false, after(20));
        assert_eq!(lessor.lock().take_checkpoints(after(40)), Vec::new());
        lessor.keep(true, after(50));
        assert_eq!(lessor.remaining(7, after(50)), Some(Remaining { granted: 100, seconds: 90 }));
        assert_eq!(lessor.remaining(8, after(50)), Some(Remaining { granted: 15, seconds: 15 }));
        assert!(!lessor.has_expired(8));
    }

    #[test]
    fn leases_can_be_renewed_while_a_new_leader_takes_them_over() {
        let (lessor, now) = (Lessor::default(), Instant::now());
        lessor.replace((0..20_000).map(|id| (id, granted(60))).collect(), now);
        std::thread::scope(|scope| {
            let leader = scope.spawn(|| (0..5).for_each(|_| lessor.keep(true, now)));
            while !leader.is_finished() {
                assert_eq!(lessor.renew(7, now), Some(60));
            }
        });
        assert_eq!(lessor.lock().check(), Ok(()));
    }

    #[test]
    fn clients_get_time_to_renew_after_an_outage_only() {
        let (lessor, start) = (Lessor::default(), Instant::now());
        let after = |milliseconds| start + Duration::from_millis(milliseconds);
        let left = |now| [7, 8, 9].map(|id| lessor.remaining(id, now).unwrap().seconds);
        for (id, ttl) in [(7, 10), (8, 100), (9, 1000)] {
            lessor.grant(id, granted(ttl), start);
        }
        lessor.confirming(after(8500)).confirmed(after(9000));
        assert_eq!(left(after(9000)), [1, 91, 991]);
        // The first confirmation ends the outage, even if it answers a later request.
        let waiting = lessor.confirming(after(9000));
        lessor.confirming(after(89_900)).confirmed(after(90_000));
        assert_eq!(left(after(90_000)), [10, 30, 910]);
        drop(waiting);
    }

    #[test]
    fn a_lease_that_is_being_revoked_in_steps_is_over_for_every_leader() {
        let (lessor, now) = (Lessor::default(), Instant::now());
        lessor.grant(7, granted(60), now);
        lessor.checkpointed(7, Granted { left: 0, ..granted(60) });
        assert_eq!((lessor.with_checkpoint(7), lessor.renew(7, now)), (None, None));
        lessor.keep(true, now);
        assert_eq!(lessor.renew(7, now), None);
        assert_eq!(lessor.wait(), Some(Task::Expire(vec![Due { id: 7, grant: 1 }])));
    }

    /// Simulates random renewals, stalls, failed transfers and new leaders, and checks that the lease expires within its bounds.
    #[test]
    fn a_lease_ends_within_its_bounds_whatever_happens() {
        for seed in 0..2000 {
            let mut random = raftstore::sim::random::Random::new(seed);
            let (lessor, mut now) = (Lessor::default(), Instant::now());
            let ttl = Duration::from_secs(random.range(2..60));
            let bounds = |now| (now + ttl, now + ttl + ttl.min(GRACE));
            lessor.grant(7, granted(ttl.as_secs() as i64), now);
            let (mut earliest, mut latest) = bounds(now);
            while lessor.lock().take_due(now).is_empty() {
                assert!(now < latest, "seed {seed}: the lease outlives its time");
                let time = Duration::from_millis(random.range(1000..4000));
                match random.below(40) {
                    0 => {
                        lessor.renew(7, now).unwrap();
                        (earliest, latest) = bounds(now);
                    }
                    1 => {
                        lessor.keep(true, now);
                        (earliest, latest) = bounds(now);
                    }
                    2..10 => {
                        lessor.confirming(now).confirmed(now + time);
                        (earliest, latest) =
                            (earliest.max(now + time + Duration::from_millis(1)), latest + time);
                    }
                    10..14 => {
                        lessor.keep(false, now);
                        lessor.resume(now + time);
                        latest += time;
                    }
                    _ => {}
                }
                now += time;
            }
            assert!(now >= earliest, "seed {seed}: the lease has ended early");
            assert_eq!(lessor.renew(7, now), None);
        }
    }
}
