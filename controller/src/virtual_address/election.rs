//! Decides when this controller holds the addresses of one virtual router: the state machine of VRRP.
//!
//! This module does no I/O. A controller whose API is not ready still takes part with a lower priority, so that the addresses have
//! a holder even if no controller is ready. A controller with the same priority does not replace the holder.

use std::cmp::Ordering;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// The priority of a ready controller. Upstream gives this priority to every controller.
pub const READY: u8 = 200;
pub const NOT_READY: u8 = 100;
/// The priority that the holder of the addresses sends in its last advertisement when it stops.
pub const LEAVING: u8 = 0;
/// The number of missed advertisements after which the holder counts as gone.
pub const MISSED_MAX: u32 = 3;
/// The number of replies that a controller sends after it has given up the addresses to another holder. That holder may not have
/// noticed that both had the addresses, and a reply makes it announce the addresses again.
const REPLIES: u32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Wait,
    /// Add or renew the addresses, and advertise them.
    Advertise,
    /// Take the addresses over from another machine: add and advertise them, and announce the move to the neighbours.
    Claim,
    Release,
    /// Advertise without holding the addresses, which makes the holder claim them again.
    Reply,
}

/// An advertisement that was received from another member of the virtual router.
#[derive(Debug, Clone, Copy)]
pub struct Heard {
    pub source: IpAddr,
    pub priority: u8,
    pub interval: Duration,
}

#[derive(Debug)]
pub struct Election {
    source: IpAddr,
    interval: Duration,
    pub priority: u8,
    pub is_holder: bool,
    /// The time at which [`Election::on_time`] must be called.
    pub due: Instant,
    /// True if the holder has left or has a lower priority. Further advertisements of that holder do not postpone the takeover.
    is_taking_over: bool,
    /// The number of replies that are left to send, and the time of the last reply.
    replies: (u32, Instant),
}

impl Election {
    pub fn new(source: IpAddr, interval: Duration, priority: u8, now: Instant) -> Election {
        let mut election = Election {
            source,
            interval,
            priority,
            is_holder: false,
            due: now,
            is_taking_over: false,
            replies: (0, now),
        };
        election.follow(interval, now);
        election
    }

    /// VRRP's skew time: a delay that shrinks with the priority, so that the member with the highest priority acts first.
    fn skew(&self, interval: Duration) -> Duration {
        interval.min(Duration::from_secs(1)) * (256 - u32::from(self.priority)) / 256
    }

    fn follow(&mut self, interval: Duration, now: Instant) {
        (self.is_holder, self.is_taking_over) = (false, false);
        self.due = now + MISSED_MAX * interval + self.skew(interval);
    }

    pub fn on_time(&mut self, now: Instant) -> Step {
        // This process was paused for so long that its addresses have expired, and another member may hold them now.
        if now.saturating_duration_since(self.due) > (MISSED_MAX - 1) * self.interval {
            self.follow(self.interval, now);
            return Step::Release;
        }
        self.due = now + self.interval;
        if std::mem::replace(&mut self.is_holder, true) { Step::Advertise } else { Step::Claim }
    }

    pub fn on_advertisement(&mut self, heard: Heard, now: Instant) -> Step {
        let rank = (heard.priority, heard.source).cmp(&(self.priority, self.source));
        if !self.is_holder {
            if heard.priority >= self.priority {
                self.follow(heard.interval, now);
            } else if !std::mem::replace(&mut self.is_taking_over, true) {
                self.due = now + self.skew(heard.interval);
            }
            let (left, last) = self.replies;
            if rank == Ordering::Greater && left > 0 && now - last > self.interval / 2 {
                self.replies = (left - 1, now);
                return Step::Reply;
            }
            return Step::Wait;
        }
        match rank {
            Ordering::Greater => {
                self.replies = (REPLIES, now);
                self.follow(heard.interval, now);
                Step::Release
            }
            Ordering::Equal => Step::Wait,
            Ordering::Less => {
                self.due = now + self.interval;
                Step::Claim
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const SKEW: Duration = Duration::from_micros(218_750);

    fn heard(host: u8, priority: u8) -> Heard {
        Heard { source: [10, 0, 0, host].into(), priority, interval: SECOND }
    }

    fn backup(now: Instant) -> Election {
        Election::new([10, 0, 0, 5].into(), SECOND, READY, now)
    }

    fn holder() -> (Election, Instant) {
        let mut election = backup(Instant::now());
        let now = election.due;
        assert_eq!(election.on_time(now), Step::Claim);
        (election, now)
    }

    #[test]
    fn a_backup_waits_for_a_holder_of_equal_priority_and_replaces_one_that_leaves_or_is_not_ready() {
        let now = Instant::now();
        for (priority, wait) in [(READY, 3 * SECOND + SKEW), (LEAVING, SKEW), (NOT_READY, SKEW)] {
            let mut election = backup(now - SECOND);
            assert_eq!(election.on_advertisement(heard(1, priority), now), Step::Wait);
            assert_eq!(election.due, now + wait, "{priority}");
        }
        let mut election = backup(now);
        election.on_advertisement(heard(1, NOT_READY), now);
        election.on_advertisement(heard(1, NOT_READY), now + SKEW / 2);
        assert_eq!(election.due, now + SKEW);
    }

    #[test]
    fn of_two_holders_the_higher_priority_and_then_the_higher_address_stays() {
        for (other, step) in [
            (heard(9, READY), Step::Release),
            (heard(1, READY), Step::Claim),
            (heard(9, NOT_READY), Step::Claim),
        ] {
            let (mut election, now) = holder();
            assert_eq!(
                (election.on_advertisement(other, now), election.is_holder),
                (step, step == Step::Claim)
            );
        }
    }

    #[test]
    fn a_holder_that_has_hung_listens_before_it_takes_the_addresses_again() {
        let (mut election, now) = holder();
        assert_eq!(election.on_time(now + SECOND), Step::Advertise);
        assert_eq!(election.on_time(now + 5 * SECOND), Step::Release);
        assert_eq!(election.on_time(election.due), Step::Claim);
    }

    #[test]
    fn a_holder_that_has_yielded_replies_a_few_times_but_not_to_the_claim_that_it_causes() {
        let (mut election, now) = holder();
        let steps = [0, 1, 1, 2, 3, 4, 5]
            .map(|seconds| election.on_advertisement(heard(9, READY), now + seconds * SECOND));
        assert_eq!(format!("{steps:?}"), "[Release, Reply, Wait, Reply, Reply, Reply, Wait]");
    }
}
