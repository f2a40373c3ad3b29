//! Steps that grant leases, revoke them and let them expire, and the comparison of leases with the model.
//!
//! Invariant: a lease either outlasts the run, or expires within the step that granted it. So no other step sees a change that it did
//! not make.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use tokio::time::sleep;
use tonic::Code;

use super::compare::{revision_of, same};
use super::data::Key;
use super::model::Lease;
use super::write::{NO_LEASE, Write};
use super::{Count, Soak};

const LASTING_TTL_SECONDS: i64 = 365 * 24 * 3600;
/// etcd's shortest time to live.
const SHORT_TTL_SECONDS: i64 = 2;
/// Time limit for short leases to expire, counted from the writing of their keys.
const EXPIRY_MAX: Duration = Duration::from_secs(120);
/// Pause between the writes that go on while leases expire.
const WRITE_PAUSE: Duration = Duration::from_millis(20);
/// Tolerance for a database server, which times leases by a different clock than the test does.
const CLOCK_ERROR_MAX: Duration = Duration::from_millis(100);
/// How long a server is suspended, and how long it then runs before the next suspension. The running time is shorter than the
/// lease's time to live.
const STALL: [Duration; 2] = [Duration::from_millis(2200), Duration::from_millis(1200)];
/// After this many suspensions (stalls), the server has run for more than twice the lease's time to live plus its grace period.
const STALLS_MAX: usize = 8;
const LASTING_LEASES_MAX: usize = 8;

pub struct Expiring {
    pub id: i64,
    not_before: Instant,
}

impl Soak {
    pub(super) async fn grant_lasting_lease(&mut self) -> Result<()> {
        if self.model.leases.len() >= LASTING_LEASES_MAX {
            self.revoke_lease().await?;
        }
        let id = self.grant(LASTING_TTL_SECONDS).await?;
        let keys = self.keys_for_lease(self.config.keys / 8);
        self.put_all(keys, id).await
    }

    /// Attaches more keys to a lease and revokes it. Other steps may have removed all keys that the lease had.
    pub(super) async fn revoke_lease(&mut self) -> Result<()> {
        let ids: Vec<i64> = self.model.leases.keys().copied().collect();
        let id = if ids.is_empty() { self.grant(LASTING_TTL_SECONDS).await? } else { self.random.pick(&ids) };
        let keys = self.keys_for_lease(self.config.keys / 16);
        self.put_all(keys, id).await?;
        let member = self.any_member();
        let revoke = async |channel| LeaseClient::new(channel).lease_revoke(LeaseRevokeRequest { id }).await;
        let reply = self.cluster.change(member, Code::NotFound, revoke).await.context("revoke a lease")?;
        self.counts.add(Count::KeysRevoked, self.model.revoke(id));
        for member in self.cluster.running() {
            let renewed = self.cluster.ask(member, async |channel| renew(channel, id).await).await??;
            same("the renewal of a revoked lease", renewed, 0)?;
        }
        let Some(reply) = reply else { return Ok(()) };
        same("the revision of a revocation", revision_of(reply.header), self.model.revision)
    }

    /// Attaches keys to short leases, and keeps writing until the leases have expired. Sometimes a server is killed during these writes.
    pub(super) async fn expire_leases(&mut self) -> Result<()> {
        let restarts = self.random.one_in(3);
        let expired_before = self.counts.of(Count::KeysExpired);
        // On a slow machine a lease can expire before its first key is written.
        for ttl_seconds in [1, 4, 16].map(|factor| factor * SHORT_TTL_SECONDS) {
            for _ in 0..self.random.within(1..4) {
                self.attach_to_short_lease(ttl_seconds).await?;
            }
            if restarts {
                let member = self.any_member();
                self.cluster.kill(member)?;
                self.counts.add(Count::Kills, 1);
                self.cluster.start_stopped().await?;
                self.resume_watchers().await?;
            }
            self.await_expiries().await?;
            if self.counts.of(Count::KeysExpired) > expired_before {
                break;
            }
        }
        let member = self.any_member();
        if restarts { self.compare_all(member).await } else { self.compare_leases(member).await }
    }

    /// Checks that a lease expires although the server is suspended repeatedly. The expiry may be late by the total time of the
    /// suspensions plus one grace period, but no more.
    pub(super) async fn expire_lease_through_stalls(&mut self) -> Result<()> {
        self.attach_to_short_lease(SHORT_TTL_SECONDS).await?;
        for _ in 0..STALLS_MAX {
            self.cluster.stall(0, STALL[0]).await?;
            sleep(STALL[1]).await;
            let listed = self.listed_leases(0).await?;
            if self.expiring.iter().all(|lease| !listed.contains(&lease.id)) {
                return self.await_expiries().await;
            }
        }
        anyhow::bail!("a lease that nobody renews has outlived {STALLS_MAX} stalls")
    }

    async fn attach_to_short_lease(&mut self, ttl_seconds: i64) -> Result<()> {
        let not_before = Instant::now() + Duration::from_secs(ttl_seconds as u64) - CLOCK_ERROR_MAX;
        let id = self.grant(ttl_seconds).await?;
        self.expiring.push(Expiring { id, not_before });
        let keys = self.keys_for_lease(self.config.keys / 16);
        for write in self.puts(keys, id) {
            match self.try_commit(write).await? {
                Err(status) if status.code() == Code::NotFound && Instant::now() >= not_before => break,
                outcome => outcome.context("a put with a short lease")?,
            }
        }
        Ok(())
    }

    async fn await_expiries(&mut self) -> Result<()> {
        let deadline = Instant::now() + EXPIRY_MAX;
        loop {
            let put = self.put(self.hot_key(0));
            self.commit(Write::of(vec![put])).await?;
            let listed = self.listed_leases(self.cluster.running()[0]).await?;
            if self.expiring.iter().all(|lease| !listed.contains(&lease.id)) {
                break;
            }
            ensure!(Instant::now() < deadline, "a short lease has not expired within {EXPIRY_MAX:?}");
            sleep(WRITE_PAUSE).await;
        }
        self.resolve(Vec::new()).await?;
        // The expiry of a lease without keys creates no new revision.
        while let Some(Expiring { id, .. }) = self.expiring.first() {
            ensure!(self.model.leases[id].keys.is_empty(), "lease {id} is gone, but its keys are not");
            self.note_expiry(0)?;
        }
        Ok(())
    }

    /// Records that the store has revoked the lease at index `at` of `expiring`.
    pub(super) fn note_expiry(&mut self, at: usize) -> Result<()> {
        let Expiring { id, not_before } = self.expiring.swap_remove(at);
        ensure!(Instant::now() >= not_before, "lease {id} has expired before its time");
        self.counts.add(Count::KeysExpired, self.model.revoke(id));
        Ok(())
    }

    pub(super) async fn compare_leases(&mut self, member: usize) -> Result<()> {
        // The leader answers requests for a lease's time to live, so it must have applied all writes too.
        self.cluster.settle().await?;
        let listed = self.listed_leases(member).await?;
        same("the list of leases", listed, self.model.leases.keys().copied().collect())?;
        for (&id, lease) in &self.model.leases {
            let ask = async |channel| {
                let mut client = LeaseClient::new(channel).max_decoding_message_size(usize::MAX);
                client.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await
            };
            let mut reply = self.cluster.ask(member, ask).await??;
            reply.keys.sort();
            let names: Vec<_> = lease.keys.iter().map(|key| self.data.name(*key)).collect();
            (0..names.len().max(reply.keys.len()))
                .try_for_each(|at| same("a key", reply.keys.get(at), names.get(at)))
                .and_then(|()| same("the granted TTL", reply.granted_ttl, lease.ttl_seconds))
                .and_then(|()| same("being alive", reply.ttl > 0, true))
                .with_context(|| format!("lease {id} on member {member}"))?;
            self.counts.add(Count::LeasesCompared, 1);
        }
        Ok(())
    }

    /// Returns a random lease, or more often `NO_LEASE`.
    pub(super) fn any_lease(&mut self) -> i64 {
        let at = self.random.within(0..3 * LASTING_LEASES_MAX);
        self.model.leases.keys().nth(at).copied().unwrap_or(NO_LEASE)
    }

    async fn grant(&mut self, ttl_seconds: i64) -> Result<i64> {
        let id = (self.random.next() >> 1).max(1) as i64;
        let member = self.any_member();
        let request = LeaseGrantRequest { id, ttl: ttl_seconds };
        let grant = async |channel| LeaseClient::new(channel).lease_grant(request).await;
        let reply = self.cluster.change(member, Code::FailedPrecondition, grant).await;
        if let Some(reply) = reply.context("grant a lease")? {
            same("the granted lease", (reply.id, reply.ttl), (id, ttl_seconds))?;
        }
        self.model.leases.insert(id, Lease { ttl_seconds, keys: BTreeSet::new() });
        Ok(id)
    }

    async fn listed_leases(&mut self, member: usize) -> Result<BTreeSet<i64>> {
        // The list of leases is not linearizable, so make the member catch up with a linearizable read first.
        self.cluster.revision(member).await?;
        let list = async |channel| LeaseClient::new(channel).lease_leases(LeaseLeasesRequest {}).await;
        Ok(self.cluster.ask(member, list).await??.leases.iter().map(|lease| lease.id).collect())
    }

    /// Returns adjacent keys, or every second or third key of a longer range.
    fn keys_for_lease(&mut self, most: usize) -> Vec<Key> {
        let (stride, length) = (self.random.within(1..4), self.random.within(most / 2..most));
        self.random.run(self.data.all(), length * stride).step_by(stride).collect()
    }
}

/// Renews a lease. Returns the new time to live, or 0 if the lease has expired.
async fn renew(channel: tonic::transport::Channel, id: i64) -> Result<tonic::Response<i64>, tonic::Status> {
    let mut replies = LeaseClient::new(channel)
        .lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id }))
        .await?
        .into_inner();
    Ok(tonic::Response::new(replies.message().await?.map_or(0, |reply| reply.ttl)))
}
