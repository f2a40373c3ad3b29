//! A lease that one controller holds at a time, and work that only its holder does.
//!
//! Invariant: the work stops before another controller may acquire the lease. Each controller measures on its own monotonic
//! clock how long a lease has been unchanged, so clocks need not agree. A holder that restarts has the same identity, and so
//! continues at once.

use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::api;
use super::failure::{Describe, RETRY, Streak, Subject};
use crate::kubernetes::election::Elections;
use crate::os::failure_log::FailureLog;

/// Namespace of upstream k0s' leases.
pub const NAMESPACE: &str = "kube-node-lease";
/// Time without a renewal after which others may take the lease (as upstream k0s).
pub const LEASE: Duration = Duration::from_secs(60);
pub const RENEW_EVERY: Duration = Duration::from_secs(15);
/// Time without a renewal after which the holder stops its work.
const GIVE_UP_AFTER: Duration = Duration::from_secs(40);
const RETRY_EVERY: Duration = Duration::from_secs(5);
const REQUEST_WITHIN: Duration = Duration::from_secs(5);
/// A running holder renews its lease within this time. Another controller watches a lease for this long before it trusts the
/// lease's timestamps.
pub const WATCH_FOR: Duration = Duration::from_secs(20);

/// A lease as this controller has seen it.
#[derive(Debug, Clone)]
pub struct Sighting {
    spec: LeaseSpec,
    /// When the lease was first seen with this content.
    since: Instant,
    /// How long the lease is valid after `since`.
    remaining: Duration,
    has_changed: bool,
}

impl Sighting {
    /// Updates `last`, the previous observation of a lease. The wall time `clock` is used only for the first observation. If the
    /// lease's renewal time is then far before or after `clock`, the lease has no time remaining.
    pub fn of(lease: &Lease, last: Option<Sighting>, clock: Timestamp, now: Instant) -> Sighting {
        let spec = lease.spec.clone().unwrap_or_default();
        let duration = Duration::from_secs(spec.lease_duration_seconds.unwrap_or(0).try_into().unwrap_or(0));
        let remaining = match (&last, &spec.renew_time) {
            (Some(last), _) if last.spec == spec => return last.clone(),
            (Some(_), _) => duration,
            (None, Some(renewed)) => duration.saturating_sub(clock.duration_since(renewed.0).unsigned_abs()),
            (None, None) => Duration::ZERO,
        };
        Sighting { spec, since: now, remaining, has_changed: last.is_some() }
    }

    pub fn is_held(&self) -> bool {
        self.spec.holder_identity.as_ref().is_some_and(|holder| !holder.is_empty())
    }

    pub fn expires(&self) -> Instant {
        self.since + self.remaining
    }

    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    fn is_free(&self, now: Instant) -> bool {
        !self.is_held() || now >= self.expires().max(self.since + WATCH_FOR)
    }
}

pub struct Leadership {
    leases: Api<Lease>,
    name: String,
    identity: String,
    elections: Elections,
}

impl Leadership {
    pub fn new(client: &Client, name: impl Into<String>, identity: &str, elections: Elections) -> Leadership {
        Leadership::of(Api::namespaced(client.clone(), NAMESPACE), name, identity, elections)
    }

    pub fn of(
        leases: Api<Lease>,
        name: impl Into<String>,
        identity: &str,
        elections: Elections,
    ) -> Leadership {
        Leadership { leases, name: name.into(), identity: identity.to_owned(), elections }
    }

    /// Does the work whenever this controller holds the lease.
    pub async fn work<F: Future<Output = Infallible>>(&self, work: impl Fn() -> F) -> Infallible {
        let mut seen = None;
        let mut taking = Streak::new(Subject::warning(format!("lease {}", self.name)), RETRY);
        loop {
            let began = Instant::now();
            let attempt = async { self.try_hold(&mut seen).await.describe("cannot take it") };
            let is_held = match super::within(REQUEST_WITHIN, attempt).await {
                Ok(is_held) => is_held,
                Err(failure) => {
                    sleep(taking.add(&failure, began).min(RETRY_EVERY)).await;
                    continue;
                }
            };
            taking.end();
            if is_held {
                tracing::info!("this controller holds the lease {}", self.name);
                tokio::select! {
                    never = work() => match never {},
                    () = self.keep(began, &mut seen) => tracing::warn!("this controller has lost the lease {}", self.name),
                }
            }
            sleep(RETRY_EVERY).await;
        }
    }

    /// Renews the lease until it is lost.
    async fn keep(&self, mut renewed: Instant, seen: &mut Option<Sighting>) {
        let mut pause = RENEW_EVERY;
        if self.elections.are_spared() {
            // The lease needs no renewal while this is the only controller. A controller that joins waits for `WATCH_FOR` before
            // it takes the lease, however old the last renewal is.
            self.elections.resumed().await;
            (renewed, pause) = (Instant::now(), Duration::ZERO);
        }
        while let Ok(Some(again)) = timeout_at(renewed + GIVE_UP_AFTER, self.renew(pause, seen)).await {
            (renewed, pause) = (again, RENEW_EVERY);
        }
    }

    /// Retries until the lease is renewed. Returns the start time of the successful request, or `None` if another controller holds
    /// the lease.
    async fn renew(&self, pause: Duration, seen: &mut Option<Sighting>) -> Option<Instant> {
        sleep(pause).await;
        let mut failures = FailureLog::new(format!("cannot renew the lease {}", self.name));
        loop {
            let began = Instant::now();
            let held = match timeout(REQUEST_WITHIN, self.try_hold(seen)).await {
                Ok(held) => held.map_err(|error| error.to_string()),
                Err(_) => Err("no answer".to_owned()),
            };
            if let Some(is_held) = failures.note(held) {
                return is_held.then_some(began);
            }
            sleep(RETRY_EVERY).await;
        }
    }

    /// Takes or renews the lease. Returns false if another controller has it.
    async fn try_hold(&self, seen: &mut Option<Sighting>) -> kube::Result<bool> {
        let now = Timestamp::now();
        let parameters = PostParams::default();
        let written = match self.leases.get_opt(&self.name).await? {
            None => {
                let metadata = ObjectMeta { name: Some(self.name.clone()), ..ObjectMeta::default() };
                let spec = Some(self.renewed(LeaseSpec::default(), now));
                self.leases.create(&parameters, &Lease { metadata, spec }).await
            }
            Some(lease) if !self.may_hold(&lease, seen, now) => return Ok(false),
            Some(mut lease) => {
                lease.spec = Some(self.renewed(lease.spec.take().unwrap_or_default(), now));
                self.leases.replace(&self.name, &parameters, &lease).await
            }
        };
        match written {
            Err(error) if api::is_conflict(&error) => Ok(false),
            written => written.map(|_| true),
        }
    }

    fn may_hold(&self, lease: &Lease, seen: &mut Option<Sighting>, now: Timestamp) -> bool {
        let sighting = Sighting::of(lease, seen.take(), now, Instant::now());
        seen.insert(sighting).is_free(Instant::now()) || holder(lease) == Some(&self.identity)
    }

    fn renewed(&self, old: LeaseSpec, now: Timestamp) -> LeaseSpec {
        let is_new = old.holder_identity.as_deref() != Some(&self.identity);
        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: Some(LEASE.as_secs() as i32),
            acquire_time: if is_new { Some(MicroTime(now)) } else { old.acquire_time },
            renew_time: Some(MicroTime(now)),
            lease_transitions: Some(old.lease_transitions.unwrap_or(0) + i32::from(is_new)),
            ..old
        }
    }

    /// Gives the lease up, so that another controller need not wait until it expires.
    pub async fn release(&self) {
        let release = async {
            let Some(mut lease) = self.leases.get_opt(&self.name).await? else { return Ok(()) };
            let Some(spec) = lease.spec.as_mut() else { return Ok(()) };
            if spec.holder_identity.as_deref() != Some(&self.identity) {
                return Ok(());
            }
            spec.holder_identity = Some(String::new());
            self.leases.replace(&self.name, &PostParams::default(), &lease).await.map(drop)
        };
        if let Err(error) = release.await {
            tracing::debug!("cannot release the lease {}: {error}", self.name);
        }
    }
}

pub fn holder(lease: &Lease) -> Option<&str> {
    lease.spec.as_ref()?.holder_identity.as_deref().filter(|holder| !holder.is_empty())
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use hyper::{Request, Response};
    use kube::client::Body;
    use tower::service_fn;

    use super::*;

    #[test]
    fn a_lease_is_free_when_it_stays_unchanged_whatever_time_is_in_it() {
        let clock = Timestamp::from_second(100_000).unwrap();
        let first = Instant::now();
        let lease = |renewed| {
            let spec = LeaseSpec {
                holder_identity: Some("other".to_owned()),
                lease_duration_seconds: Some(60),
                renew_time: Some(MicroTime(Timestamp::from_second(renewed).unwrap())),
                ..LeaseSpec::default()
            };
            Lease { spec: Some(spec), ..Lease::default() }
        };
        for (renewed, free_after) in [(0, WATCH_FOR), (100_000, LEASE), (900_000, WATCH_FOR)] {
            let seen = Sighting::of(&lease(renewed), None, clock, first);
            let before = first + free_after - RETRY_EVERY;
            let then = first + free_after;
            let unchanged = Sighting::of(&lease(renewed), Some(seen.clone()), clock, before);
            assert!(!unchanged.is_free(before) && unchanged.is_free(then), "{renewed}");
            let changed = Sighting::of(&lease(renewed + 15), Some(seen), clock, before);
            assert!(!changed.is_free(before + GIVE_UP_AFTER) && changed.is_free(before + LEASE), "{renewed}");
        }
    }

    #[tokio::test]
    async fn work_stops_at_its_deadline_and_not_after_the_next_attempt_to_renew() {
        let silent = service_fn(|_: Request<Body>| pending::<Result<Response<Body>, Infallible>>());
        let leadership =
            Leadership::new(&Client::new(silent, NAMESPACE), "lease", "own", Elections::default());
        let renewed = Instant::now() - GIVE_UP_AFTER + Duration::from_millis(50);
        timeout(RENEW_EVERY, leadership.keep(renewed, &mut None)).await.unwrap();
    }
}
