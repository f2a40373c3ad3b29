//! Tracks *disturbances*: events after which the lease deadlines in the database cannot be trusted. For example, no process was
//! running, renewals were not answered, a replica took over that may lack the last renewals, or the database's clock jumped.
//! After a disturbance, no lease expires until its holder has had time to renew it.

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// An answer that is delayed by at most this time is not a disturbance, and neither is a clock jump of this size. Even the
/// shortest lease has more than this time left when it is renewed.
const TOLERATED: Duration = Duration::from_secs(1);
/// Limit on the grace period that a lease gets after a disturbance. If a lease with a TTL of an hour got its whole TTL after
/// each disturbance, it might never expire.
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

    /// Runs forever, and notes a disturbance whenever this process was paused.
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

    /// Notes a disturbance after two or more `failures` in a row. A single failure may only be an idle session that the server
    /// has closed.
    pub fn failed(&self, failures: u64) {
        if failures > 1 {
            self.note();
        }
    }

    /// Notes a disturbance if a wait for the database, which began at `sent` and ends now, took too long.
    pub fn waited(&self, sent: Instant) {
        if sent.elapsed() > TOLERATED {
            self.note();
        }
    }

    /// Records a reading of the database's clock that was requested at `sent`. A slow answer or a clock step is a disturbance.
    pub fn answered(&self, sent: Instant, clock: i64) {
        self.waited(sent);
        let (mut observed, now) = (self.observed(), Instant::now());
        if let Some((before, at)) = observed.clock.replace((clock, now))
            && u128::from((clock - before).abs_diff((now - at).as_millis() as i64)) > TOLERATED.as_millis()
        {
            observed.last = Some(now);
        }
    }

    /// The remaining grace period for a lease with this TTL. The lease must not expire during that period.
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
