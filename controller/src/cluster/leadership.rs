//! A lease that one controller holds at a time, and work that only its holder does.
//!
//! Invariant: work stops before another controller may take the lease, as long as no clock is wrong by more than the difference of
//! [`LEASE`] and [`GIVE_UP_AFTER`]. Work is idempotent, so a wrong clock costs requests and no consistency. The holder has the same
//! identity after a restart and goes on at once.

use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::PostParams;
use kube::{Api, Client};
use tokio::time::{Instant, sleep, timeout};

use super::api;

/// Namespace of upstream k0s' leases.
pub const NAMESPACE: &str = "kube-node-lease";
/// Time without a renewal after which others may take the lease (as upstream k0s).
pub const LEASE: Duration = Duration::from_secs(60);
pub const RENEW_EVERY: Duration = Duration::from_secs(15);
/// Time without a renewal after which the holder stops its work.
const GIVE_UP_AFTER: Duration = Duration::from_secs(40);
const RETRY_EVERY: Duration = Duration::from_secs(5);
const REQUEST_WITHIN: Duration = Duration::from_secs(5);

pub struct Leadership {
    leases: Api<Lease>,
    name: String,
    identity: String,
}

impl Leadership {
    pub fn new(client: &Client, name: impl Into<String>, identity: &str) -> Leadership {
        let leases = Api::namespaced(client.clone(), NAMESPACE);
        Leadership { leases, name: name.into(), identity: identity.to_owned() }
    }

    /// Does the work whenever this controller holds the lease.
    pub async fn work<F: Future<Output = Infallible>>(&self, work: impl Fn() -> F) -> Infallible {
        loop {
            if self.hold().await {
                tracing::info!("this controller holds the lease {}", self.name);
                tokio::select! {
                    never = work() => match never {},
                    () = self.keep() => tracing::warn!("this controller has lost the lease {}", self.name),
                }
            }
            sleep(RETRY_EVERY).await;
        }
    }

    /// Renews the lease until it is lost.
    async fn keep(&self) {
        let mut renewed = Instant::now();
        while renewed.elapsed() < GIVE_UP_AFTER {
            sleep(RENEW_EVERY).await;
            let began = Instant::now();
            match timeout(REQUEST_WITHIN, self.try_hold()).await {
                Ok(Ok(true)) => renewed = began,
                Ok(Ok(false)) => return,
                Ok(Err(error)) => tracing::debug!("cannot renew the lease {}: {error}", self.name),
                Err(_) => tracing::debug!("cannot renew the lease {}: no answer", self.name),
            }
        }
    }

    async fn hold(&self) -> bool {
        match timeout(REQUEST_WITHIN, self.try_hold()).await {
            Ok(Ok(held)) => held,
            Ok(Err(error)) => {
                tracing::warn!("cannot take the lease {}: {}", self.name, api::reason(&error));
                false
            }
            Err(_) => false,
        }
    }

    /// Takes or renews the lease. Returns false if another controller has it.
    async fn try_hold(&self) -> kube::Result<bool> {
        let now = Timestamp::now();
        let parameters = PostParams::default();
        let written = match self.leases.get_opt(&self.name).await? {
            None => {
                let metadata = ObjectMeta { name: Some(self.name.clone()), ..ObjectMeta::default() };
                let spec = Some(self.renewed(LeaseSpec::default(), now));
                self.leases.create(&parameters, &Lease { metadata, spec }).await
            }
            Some(lease) if !self.may_hold(&lease, now) => return Ok(false),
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

    fn may_hold(&self, lease: &Lease, now: Timestamp) -> bool {
        let holder = lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref());
        holder == Some(&self.identity) || !is_held(lease, now)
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
            spec.holder_identity = None;
            self.leases.replace(&self.name, &PostParams::default(), &lease).await.map(drop)
        };
        if let Err(error) = release.await {
            tracing::debug!("cannot release the lease {}: {error}", self.name);
        }
    }
}

/// Returns true if the lease has a holder who has renewed it in time.
pub fn is_held(lease: &Lease, now: Timestamp) -> bool {
    let Some(spec) = &lease.spec else { return false };
    let is_named = spec.holder_identity.as_ref().is_some_and(|holder| !holder.is_empty());
    let seconds = spec.lease_duration_seconds.unwrap_or(0);
    let is_fresh = spec
        .renew_time
        .as_ref()
        .is_some_and(|renewed| now.duration_since(renewed.0) <= SignedDuration::from_secs(seconds.into()));
    is_named && is_fresh
}
