//! The store as a member of a raft group: its role, its leader, and requests of other members. These methods also work without a
//! group.

use super::forward::{LeaderAnswer, LeaderRequest, Requester};
use super::progress::Progress;
use super::{ProposeError, Store};
use crate::backend::interface::PeerRequest;
use crate::batch::LEVEL;
use crate::metrics::members::Members;
use raftstore::membership::{Change, Membership};
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Time limit of `Store::absorbed` while this member's disk is full.
const FULL_PATIENCE: Duration = Duration::from_millis(100);
/// Streams that require a leader are ended after this many election timeouts without a leader, as in etcd.
const LOST_AFTER_ELECTIONS: u32 = 3;

impl Store {
    /// Waits until this member has published the given log index. With a full disk that may never happen, so the wait is then
    /// limited to `FULL_PATIENCE`.
    pub async fn absorbed(&self, index: u64) {
        if self.view().index < index {
            let absorbed = self.inner.signals.absorbed(index);
            if self.inner.gauges.disk_full.load(Ordering::Relaxed) {
                tokio::time::timeout(FULL_PATIENCE, absorbed).await.ok();
            } else {
                absorbed.await;
            }
        }
    }

    /// The receiver for the requests of other members. Only the first call returns it; later calls return `None`.
    pub fn peer_requests(&self) -> Option<mpsc::Receiver<PeerRequest>> {
        self.inner.peer_requests.lock().expect("no holder of the requests panics").take()
    }

    /// The raft group that replicates the store; `None`: there is none.
    pub fn group(&self) -> Option<&raftstore::Handle> {
        self.inner.group.as_ref().map(|group| &group.handle)
    }

    /// The members of the group, with every change that was acknowledged.
    pub async fn members(&self, requester: Requester) -> Result<Arc<Membership>, ProposeError> {
        self.at_leader(requester, LeaderRequest::Members).await.map(into_members)
    }

    /// Changes the members of the group, and returns them after the change.
    pub async fn change_members(
        &self,
        requester: Requester,
        change: Change,
    ) -> Result<Arc<Membership>, ProposeError> {
        self.at_leader(requester, LeaderRequest::ChangeMembers(change)).await.map(into_members)
    }

    /// The log index that each member has reached. Returns `None` while there is no leader.
    pub async fn progress(&self) -> Option<Progress> {
        match self.ask_leader(LeaderRequest::Progress).await {
            Ok(LeaderAnswer::Progress(progress)) => Some(progress),
            _ => None,
        }
    }

    /// True if this member gets the log but does not vote.
    pub fn is_learner(&self) -> bool {
        let own = self.inner.identity.member_id;
        self.group().is_some_and(|group| group.membership().member(own).is_some_and(|member| member.learner))
    }

    /// This member's `batch::LEVEL`, which says what kinds of records it knows.
    pub fn level(&self) -> u32 {
        self.inner.group.as_ref().map_or(LEVEL, |group| group.level)
    }

    /// True if a leader is known: always, if the store is not replicated.
    pub fn has_leader(&self) -> bool {
        self.inner.group.as_ref().is_none_or(|group| *group.has_leader.borrow())
    }

    /// A channel that tracks [`Store::has_leader`], or `None` if there is no group.
    pub(crate) fn leader_known(&self) -> Option<watch::Receiver<bool>> {
        self.inner.group.as_ref().map(|group| group.has_leader.clone())
    }

    /// Completes when this member's disk has answered a write, or at once if there is no group.
    pub async fn disk_answers(&self) {
        if let Some(group) = &self.inner.group {
            group.disk.answers().await;
        }
    }

    /// Completes when no leader has been known for three election timeouts.
    pub fn leader_lost(&self) -> impl Future<Output = ()> + Send + 'static {
        let group = self.inner.group.as_ref();
        let group = group.map(|group| (group.has_leader.clone(), group.election * LOST_AFTER_ELECTIONS));
        async move {
            let Some((mut has_leader, patience)) = group else { return pending().await };
            // The channel closes when the store stops.
            while has_leader.wait_for(|has_leader| !has_leader).await.is_ok() {
                let found =
                    tokio::time::timeout(patience, has_leader.wait_for(|has_leader| *has_leader)).await;
                if found.is_err() {
                    return;
                }
            }
        }
    }

    /// The receiver for connections to the peer addresses from callers that are not members. Such connections are closed once
    /// the receiver is dropped.
    pub fn strangers(&self) -> Option<mpsc::Receiver<raftstore::Socket>> {
        let group = self.inner.group.as_ref()?;
        group.strangers.lock().expect("no holder of the connections panics").take()
    }

    /// Metrics of a member of a raft group; `None`: the store is not replicated.
    pub fn member_metrics(&self) -> Option<&Members> {
        self.inner.group.as_ref().map(|group| &*group.metrics)
    }
}

fn into_members(answer: LeaderAnswer) -> Arc<Membership> {
    let LeaderAnswer::Members(members) = answer else {
        unreachable!("a request about members is answered with them")
    };
    members
}
