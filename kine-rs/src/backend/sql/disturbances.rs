//! Moments after which the deadlines in the database can't be trusted: no process ran, renewals were not answered, a replica that took over
//! may lack the last of them, or the database's clock has jumped. No lease ends until its holder has had time to renew it.

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Longest delay of an answer, and largest step of the clock, that is no disturbance. The shortest lease is renewed with more time to spare.
const TOLERATED: Duration = Duration::from_secs(1);
/// Longest time that a lease gets after a disturbance. With their whole time, leases of an hour might never end.
const GRACE_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Disturbances(Mutex<Observed>);

#[derive(Default)]
struct Observed {
    last: Option<Instant>,
    /// The last reading of the database's clock, in milliseconds, and when it arrived.
    clock: Option<(i64, Instant)>,
    /// When this process was last seen running.
    pulse: Option<Instant>,
}

impl Disturbances {
    pub fn note(&self) {
        self.observed().last = Some(Instant::now());
    }

    /// Notices that this process has stood still.
    pub async fn follow_pulse(&self) {
        loop {
            self.pulse();
            tokio::time::sleep(TOLERATED / 2).await;
        }
    }

    fn pulse(&self) {
        let (mut observed, now) = (self.observed(), Instant::now());
        if observed.pulse.replace(now).is_some_and(|last| now - last > TOLERATED * 3 / 2) {
            observed.last = Some(now);
        }
    }

    /// Notes so many failures in a row. A single one may be no more than an idle session that the server has ended.
    pub fn failed(&self, failures: u64) {
        if failures > 1 {
            self.note();
        }
    }

    /// Notes the end of a wait for the database that began at `sent`.
    pub fn waited(&self, sent: Instant) {
        if sent.elapsed() > TOLERATED {
            self.note();
        }
    }

    /// Notes a reading of the database's clock that was asked for at `sent`.
    pub fn answered(&self, sent: Instant, clock: i64) {
        self.waited(sent);
        let (mut observed, now) = (self.observed(), Instant::now());
        if let Some((before, at)) = observed.clock.replace((clock, now))
            && u128::from((clock - before).abs_diff((now - at).as_millis() as i64)) > TOLERATED.as_millis()
        {
            observed.last = Some(now);
        }
    }

    /// Time for which a lease with this time to live must not end yet.
    pub fn grace(&self, ttl: Duration) -> Duration {
        self.pulse();
        self.observed().last.map_or(Duration::ZERO, |last| ttl.min(GRACE_MAX).saturating_sub(last.elapsed()))
    }

    fn observed(&self) -> MutexGuard<'_, Observed> {
        self.0.lock().expect("no holder of the observations panics")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_of_the_clock_gives_leases_a_bounded_time() {
        let (disturbances, hour) = (Disturbances::default(), Duration::from_secs(3600));
        assert_eq!(disturbances.grace(hour), Duration::ZERO);
        disturbances.answered(Instant::now(), 0);
        disturbances.answered(Instant::now(), hour.as_millis() as i64);
        assert!((GRACE_MAX / 2..=GRACE_MAX).contains(&disturbances.grace(hour)));
        assert!(disturbances.grace(TOLERATED) <= TOLERATED);
    }
}
