//! Leases as the API uses them: renewals and the time left, and the thread that revokes leases when they expire.

use super::driver::{AnswerAt, Proposal, QueuedBytes, Signals, Waiting};
use super::forward::{LeaderAnswer, LeaderRequest, Requester};
use super::lease::{
    CHECKPOINTS_TOGETHER_MAX, CONFIRMED_FOR, Checkpoint, Due, Lessor, Remaining, TTL_MIN_SECONDS, Task,
};
use super::{Freshness, Inner, ProposeError, Store, Unavailable};
use crate::apply::{ApplyError, Command};
use crate::auth::Caller;
use crate::backend::Group;
use crate::backend::interface::{Deadlines, NotNow, ReadOrder};
use crate::metrics::Metrics;
use crate::mvcc::Granted;
use crate::os::park::block_on;
use proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

impl Store {
    pub fn lessor(&self) -> &Lessor {
        &self.inner.lessor
    }

    /// Renews a lease for a client, either on this member or by forwarding the request to the leader.
    pub async fn keep_alive(
        &self,
        requester: Requester,
        request: LeaseKeepAliveRequest,
    ) -> Result<LeaseKeepAliveResponse, ProposeError> {
        let answer = self.at_leader(requester, LeaderRequest::Renew(request)).await?;
        let LeaderAnswer::Renewed(mut response) = answer else {
            unreachable!("a renewal is answered with one")
        };
        self.address(response.header.as_mut());
        Ok(response)
    }

    /// Looks up a lease for a client, either on this member or by forwarding the request to the leader.
    pub async fn time_to_live(
        &self,
        requester: Requester,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, ProposeError> {
        let answer = self.at_leader(requester, LeaderRequest::TimeToLive(request)).await?;
        let LeaderAnswer::TimeToLive(mut response) = answer else {
            unreachable!("a look-up is answered with a lease")
        };
        self.address(response.header.as_mut());
        Ok(response)
    }

    /// Renews a lease in this process and returns its time to live. Returns `None` if the lease does not exist or has expired.
    pub async fn renew_lease(&self, id: i64) -> Result<Option<i64>, ProposeError> {
        let Inner { lessor, deadlines, .. } = &*self.inner;
        let Some(deadlines) = deadlines else {
            // Confirm the leadership first. A new leader would not know of this renewal, and would expire the lease too early.
            if !self.is_confirmed().await || !self.leads() {
                return Err(ApplyError::NotNow(NotNow::NoLeader).into());
            }
            if let Some(Granted { ttl, grant, .. }) = lessor.with_checkpoint(id) {
                // Reset the checkpoint before renewing. Otherwise a new leader would use the old checkpoint and expire a renewed lease.
                let renewed = Command::LeaseCheckpoint(vec![Checkpoint { id, grant, left_seconds: ttl }]);
                Box::pin(self.order(Caller::Server, renewed, AnswerAt::Commit, None)).await?;
            }
            return Ok(lessor.renew(id, Instant::now()));
        };
        let Some(granted) = self.granted(id).await? else { return Ok(None) };
        let is_renewed = deadlines.renew(id, granted.ttl).await.map_err(|_| Unavailable)?;
        if is_renewed {
            lessor.extend(id, Duration::from_secs(granted.ttl as u64), Instant::now());
        }
        Ok(is_renewed.then_some(granted.ttl))
    }

    /// True if a quorum confirms that this process leads, or did so less than `CONFIRMED_FOR` ago.
    async fn is_confirmed(&self) -> bool {
        let confirmed = || self.inner.confirmed.lock().expect("no holder of a time panics");
        let asked = Instant::now();
        if confirmed().is_some_and(|at| at.elapsed() < CONFIRMED_FOR) {
            return true;
        }
        let confirming = self.inner.lessor.confirming(asked);
        if self.read(Freshness::Linearizable).await.is_err() {
            return false;
        }
        confirming.confirmed(Instant::now());
        *confirmed() = Some(asked);
        true
    }

    /// The shortest time to live of a lease.
    pub fn ttl_min_seconds(&self) -> i64 {
        self.inner.group.as_ref().map_or(TTL_MIN_SECONDS, |group| group.ttl_min_seconds)
    }

    /// Time left of a lease; `None` when it does not exist.
    pub async fn lease_time(&self, id: i64) -> Result<Option<Remaining>, Unavailable> {
        let Inner { lessor, deadlines, .. } = &*self.inner;
        if let Some(deadlines) = deadlines
            && self.granted(id).await?.is_some()
            && let Some(left) = deadlines.left(id).await.map_err(|_| Unavailable)?
        {
            lessor.extend(id, left, Instant::now());
        }
        Ok(lessor.remaining(id, Instant::now()))
    }

    /// Looks up a lease, including one that another process has granted a moment ago.
    async fn granted(&self, id: i64) -> Result<Option<Granted>, Unavailable> {
        match self.view().lease(id) {
            Some(granted) => Ok(Some(granted)),
            None => Ok(self.read(Freshness::Linearizable).await?.lease(id)),
        }
    }
}

/// Returns a function that checks whether renewals can be answered: a quorum confirms the leader, and no follower's renewals are
/// stuck. The function blocks for two election timeouts at most.
pub(super) fn confirmation(
    group: &Group,
    reads: Arc<dyn ReadOrder>,
    signals: Arc<Signals>,
) -> impl Fn() -> bool + use<> {
    let (group, election) = (group.handle.clone(), group.election);
    move || {
        let end = Instant::now() + election;
        while group.status().urgent_requests_wait {
            if Instant::now() >= end {
                return false;
            }
            std::thread::sleep(CONFIRMED_FOR);
        }
        block_on(signals.readable(reads.ask()), Some(election)).is_some()
    }
}

/// Filters the due leases. Returns those that no other process has renewed, and that have therefore really expired.
fn over(lessor: &Lessor, deadlines: Option<&dyn Deadlines>, mut due: Vec<Due>) -> Vec<Due> {
    let Some(deadlines) = deadlines else { return due };
    let ended = futures::future::join_all(due.iter().map(|due| deadlines.end(due.id)));
    let mut ended = block_on(ended, None).expect("there is no time limit").into_iter();
    due.retain(|due| match ended.next() {
        Some(Ok(None)) => true,
        Some(Ok(Some(left))) => {
            lessor.extend(due.id, left, Instant::now());
            false
        }
        // After an error, the lessor reports the lease as due again later.
        Some(Err(_)) | None => false,
    });
    due
}

/// Runs the expiry thread. It proposes ordinary commands that revoke expired leases and store checkpoints of the others.
pub(super) fn expire(
    lessor: &Lessor,
    deadlines: Option<&dyn Deadlines>,
    mailbox: &mpsc::Sender<Proposal>,
    waiting: &Arc<Waiting>,
    metrics: &Metrics,
) {
    while let Some(task) = lessor.wait() {
        let commands: Vec<Command> = match task {
            Task::Expire(due) => {
                let over = over(lessor, deadlines, due);
                metrics.leases.expired.inc_by(over.len() as u64);
                over.into_iter().map(|Due { id, grant }| Command::LeaseExpire { id, grant }).collect()
            }
            Task::Checkpoint(leases) => leases
                .chunks(CHECKPOINTS_TOGETHER_MAX)
                .map(|leases| Command::LeaseCheckpoint(leases.to_vec()))
                .collect(),
        };
        for command in commands {
            let weight = QueuedBytes::add(waiting, &command, usize::MAX).expect("no bound is given");
            let revoke = Proposal {
                caller: Caller::Server,
                command,
                reply: None,
                weight,
                answer: AnswerAt::Commit,
                forwarded: None,
            };
            if mailbox.blocking_send(revoke).is_err() {
                return;
            }
        }
    }
}
