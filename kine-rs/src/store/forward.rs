//! Gets a request served by the leader: by this process if it leads, otherwise by another member of the raft group.
//!
//! The member that a client is connected to keeps the request until there is an answer, and sends it again after a change of the
//! leader. Each attempt is called a *copy* of the request. All copies have the same id, by which a leader finds the reply to an
//! earlier copy (`driver::answers`). So a write takes effect once.
//!
//! `execute` serves a request, `link` carries it to another member, and `wire` encodes it. `server::members` receives it on the
//! other member.

mod execute;
#[doc(hidden)]
pub mod fuzzing;
pub(crate) mod legacy;
mod link;
mod request;
pub(crate) mod wire;

pub(crate) use link::Link;
pub use request::{Credentials, IdentifiedUser, LeaderAnswer, LeaderRequest, Origin, Requester};

use super::budget::UNCOUNTED_BYTES_MAX;
use super::driver::answers::Forwarded;
use super::driver::{AnswerAt, WriteReply};
use super::{ProposeError, Store, Unavailable};
use crate::about::REQUEST_TIMEOUT;
use crate::apply::{ApplyError, NotNow};
use crate::auth::{Caller, Refusal};
use crate::batch::RequestId;
use link::Received;
use raftstore::ProposeChangeError;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, timeout};

/// Time limit of a request while no leader has accepted it.
const LEADER_WAIT_MAX: Duration = REQUEST_TIMEOUT;
/// Time limit of a request that a leader has accepted. A leader that makes no progress loses its leadership long before this limit.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(30);
/// Time limit of a request that goes through all rows: a physical compaction, or a hash.
const SCAN_WAIT_MAX: Duration = Duration::from_secs(600);
/// Time that a request still waits for this member's driver after another member has become the leader. The wait is needed
/// because a large reply is not stored for retries, so only this driver has that reply.
const DEPOSED_WAIT_MAX: Duration = Duration::from_millis(300);
/// Time for this member to apply all batches that the leader had published when the leader answered.
const CATCH_UP_MAX: Duration = REQUEST_TIMEOUT;
/// Used instead of `CATCH_UP_MAX` for a lease renewal. It is short because later renewals on the same stream wait behind this
/// one, and their leases must not expire.
const RENEWAL_CATCH_UP_MAX: Duration = Duration::from_millis(100);
/// Pause before a request is sent again.
const RETRY_AFTER: Duration = Duration::from_millis(20);
/// Interval at which waiting requests check their time limits and the leader.
const TICK: Duration = Duration::from_millis(100);

/// A member's state for forwarding the requests of its clients.
pub(super) struct Forwarding {
    link: Link,
    /// The number of the next request. It begins at a random value, so that a restarted member does not reuse numbers.
    next_number: AtomicU64,
    /// Held by the one request that is waiting for a large reply from another member.
    large_reply: Mutex<()>,
    /// Waiting requests share one timer, because a timer for each request would often wake a thread.
    tick: Notify,
    tick_wanted: Notify,
}

/// Reason why a request stops waiting for its answer.
enum Interruption {
    TimedOut,
    /// The request waits for this member's driver, but another member has become the leader.
    Deposed,
}

/// The member that serves a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ServedBy {
    ThisMember,
    AnotherMember,
}

impl Forwarding {
    pub(super) fn new(group: raftstore::Handle) -> Self {
        Forwarding {
            link: Link::new(group),
            next_number: AtomicU64::new(rand::random::<u64>() / 2),
            large_reply: Mutex::default(),
            tick: Notify::new(),
            tick_wanted: Notify::new(),
        }
    }

    async fn next_tick(&self) {
        let tick = self.tick.notified();
        self.tick_wanted.notify_one();
        tick.await;
    }
}

impl Store {
    /// Builds a `Requester` from the credentials, and from the `caller` that this member has derived from them.
    ///
    /// # Errors
    /// Fails if the credentials are invalid and this member is the leader. If another member is the leader, that member verifies the
    /// credentials again.
    pub fn requester(
        &self,
        caller: Result<Caller, Refusal>,
        credentials: Credentials,
    ) -> Result<Requester, Refusal> {
        match caller {
            Err(refusal) if self.serves_requests() => Err(refusal),
            caller => Ok(Requester { caller, credentials, password: None }),
        }
    }

    /// Returns a handle for serving one request of another member. The handle neither forwards nor retries requests, and its response
    /// headers name the other member. The request must not run more than one successful command, because a retry of the request is
    /// answered with the stored reply of a single command.
    pub fn serving(&self, origin: Origin) -> Store {
        Store { origin: Some(Arc::new(origin)), ..self.clone() }
    }

    /// True if this process leads and so serves requests itself. The raft log is asked too, because it can learn of another leader
    /// before a busy driver does.
    pub fn serves_requests(&self) -> bool {
        self.group().is_none_or(|group| self.leads() && !is_led_by_another(group))
    }

    /// Serves a request here if this process leads, and otherwise forwards it to the leader.
    pub(crate) async fn at_leader(
        &self,
        requester: Requester,
        request: LeaderRequest,
    ) -> Result<LeaderAnswer, ProposeError> {
        let is_alone = |group: &raftstore::Handle| group.membership().members.len() == 1 && self.leads();
        let forwarding = self.inner.forwarding.as_ref().filter(|forwarding| {
            self.origin.is_none() && request.may_be_forwarded() && !is_alone(forwarding.link.group())
        });
        match forwarding {
            Some(forwarding) => self.until_answered(forwarding, &requester, &request).await,
            None => self.execute(requester.caller, request, self.origin.as_deref()).await,
        }
    }

    /// Sends one of the server's own requests to the leader, once, without waiting for a leader to be elected.
    pub(crate) async fn ask_leader(&self, request: LeaderRequest) -> Result<LeaderAnswer, ProposeError> {
        match &self.inner.forwarding {
            Some(forwarding) if !self.serves_requests() => ask_once(&forwarding.link, request).await,
            _ => {
                let executed = timeout(wait_max(&request), self.execute(Ok(Caller::Server), request, None));
                executed.await.map_err(|_| Unavailable)?
            }
        }
    }

    async fn until_answered(
        &self,
        forwarding: &Forwarding,
        requester: &Requester,
        request: &LeaderRequest,
    ) -> Result<LeaderAnswer, ProposeError> {
        let (started, mut origin) = (Instant::now(), self.new_origin(forwarding));
        loop {
            let by = if self.serves_requests() { ServedBy::ThisMember } else { ServedBy::AnotherMember };
            let attempt = async {
                if by == ServedBy::AnotherMember {
                    // Boxed, so that the future stays small for requests that the leader serves itself.
                    return Box::pin(self.ask_and_hold(forwarding, requester, request, origin)).await;
                }
                self.execute(requester.caller.clone(), request.clone(), Some(&origin)).await.into()
            };
            let ended = tokio::select! {
                biased;
                received = attempt => Ok(received),
                interruption = self.interrupted(forwarding, by, started, wait_max(request)) => Err(interruption),
            };
            let Received { outcome, index } = match ended {
                Ok(received) => received,
                // The request may still take effect.
                Err(Interruption::TimedOut) => return Err(timed_out(request, &origin)),
                Err(Interruption::Deposed) => {
                    origin.forwarded.is_repeated = true;
                    continue;
                }
            };
            match outcome {
                Err(ProposeError::Unanswered) => origin.forwarded.is_repeated = true,
                Err(error) if is_not_taken(&error) => {}
                outcome => {
                    self.catch_up(request, index).await;
                    return conclude(request, &origin, outcome);
                }
            }
            if started.elapsed() >= LEADER_WAIT_MAX {
                return Err(timed_out(request, &origin));
            }
            sleep(RETRY_AFTER).await;
        }
    }

    fn new_origin(&self, forwarding: &Forwarding) -> Origin {
        let number = forwarding.next_number.fetch_add(1, Ordering::Relaxed);
        let forwarded = Forwarded {
            request: RequestId { member: self.identity().member_id, number },
            since: self.inner.published.load().index,
            is_repeated: false,
            wants_small_reply: false,
        };
        Origin { forwarded, room: self.room() }
    }

    /// Sends the request to another member, and counts the reply's memory in the budget.
    async fn ask_and_hold(
        &self,
        forwarding: &Forwarding,
        requester: &Requester,
        request: &LeaderRequest,
        origin: Origin,
    ) -> Received {
        if !request.may_return_keys() {
            return forwarding.link.ask(requester, request, &origin).await;
        }
        let small = Origin { forwarded: Forwarded { wants_small_reply: true, ..origin.forwarded }, ..origin };
        let mut received = forwarding.link.ask(requester, request, &small).await;
        // Ask for only one large reply at a time, so that each reply's memory is counted before the next reply is requested.
        let mut _turn = None;
        if matches!(received.outcome, Err(ProposeError::Apply(ApplyError::Busy))) {
            _turn = Some(forwarding.large_reply.lock().await);
            if !self.write_replies().is_overdrawn() {
                received = forwarding.link.ask(requester, request, &origin).await;
            }
        }
        if let Ok(LeaderAnswer::Reply(WriteReply { reply, held })) = &mut received.outcome {
            // The write has taken effect, so its client gets the reply even if the reply exceeds the memory budget.
            let bytes = reply.value_bytes();
            *held = (bytes > UNCOUNTED_BYTES_MAX).then(|| self.write_replies().owe(bytes));
        }
        received
    }

    /// Waits until this member has published the state from which the leader answered. The wait is needed because the client's next
    /// read may be served here without the leader.
    async fn catch_up(&self, request: &LeaderRequest, index: u64) {
        if self.inner.published.load().index >= index {
            return;
        }
        if matches!(request, LeaderRequest::Renew(_)) {
            timeout(RENEWAL_CATCH_UP_MAX, self.absorbed(index)).await.ok();
        } else if timeout(CATCH_UP_MAX, self.absorbed(index)).await.is_err() {
            tracing::warn!("this member is behind the leader");
        }
    }

    /// Completes when a request must stop waiting. A wait for another member also ends when the connection to that member closes. The
    /// raft log closes that connection as soon as the member stops leading.
    async fn interrupted(
        &self,
        forwarding: &Forwarding,
        by: ServedBy,
        started: Instant,
        wait_max: Duration,
    ) -> Interruption {
        let group = forwarding.link.group();
        let mut deposed_at = None;
        loop {
            forwarding.next_tick().await;
            let has_leader = self.has_leader() && group.status().leader != 0;
            if started.elapsed() >= if has_leader { wait_max } else { LEADER_WAIT_MAX } {
                return Interruption::TimedOut;
            }
            if by == ServedBy::ThisMember
                && is_led_by_another(group)
                && deposed_at.get_or_insert_with(Instant::now).elapsed() >= DEPOSED_WAIT_MAX
            {
                return Interruption::Deposed;
            }
        }
    }

    /// Completes when a forwarded request that begins now must be dropped without an answer. That happens after a timeout or a
    /// change of the leader.
    pub(crate) async fn serving_ends(&self) {
        let Some(forwarding) = &self.inner.forwarding else { return pending().await };
        self.interrupted(forwarding, ServedBy::ThisMember, Instant::now(), SCAN_WAIT_MAX).await;
    }

    /// Runs the timer of waiting requests. It never completes, and sleeps while no request waits.
    pub(crate) async fn time_requests(self) {
        let Some(forwarding) = &self.inner.forwarding else { return pending().await };
        loop {
            forwarding.tick_wanted.notified().await;
            sleep(TICK).await;
            forwarding.tick.notify_waiters();
        }
    }
}

/// Sends one of the server's own requests to another member, once. The request must be safe to serve twice.
pub(crate) async fn ask_once(link: &Link, request: LeaderRequest) -> Result<LeaderAnswer, ProposeError> {
    let id = RequestId { member: link.group().member_id(), number: rand::random() };
    let forwarded = Forwarded { request: id, since: 0, is_repeated: false, wants_small_reply: false };
    let (requester, origin) = (Caller::Server.into(), Origin { forwarded, room: None });
    let received = timeout(wait_max(&request), link.ask(&requester, &request, &origin)).await;
    received.map_err(|_| Unavailable)?.outcome
}

fn is_led_by_another(group: &raftstore::Handle) -> bool {
    ![0, group.member_id()].contains(&group.status().leader)
}

fn wait_max(request: &LeaderRequest) -> Duration {
    match request {
        LeaderRequest::Command(_, AnswerAt::Removal) | LeaderRequest::Hash => SCAN_WAIT_MAX,
        _ => ANSWER_WAIT_MAX,
    }
}

/// True if this attempt to send a request has changed nothing, because its receiver is not the leader.
fn is_not_taken(error: &ProposeError) -> bool {
    matches!(
        error,
        ProposeError::Apply(ApplyError::NotNow(_))
            | ProposeError::Change(ProposeChangeError::NotLeader | ProposeChangeError::Lost)
    )
}

/// The outcome for the client.
fn conclude(
    request: &LeaderRequest,
    origin: &Origin,
    outcome: Result<LeaderAnswer, ProposeError>,
) -> Result<LeaderAnswer, ProposeError> {
    match outcome {
        Ok(answer) if !request.is_answered_by(&answer) => Err(ApplyError::Unresolved.into()),
        // The leader refused this attempt because its queue is full, but an earlier attempt of the request may have taken effect.
        Err(ProposeError::TooMany) if origin.forwarded.is_repeated && !request.is_repeatable() => {
            Err(ApplyError::Unresolved.into())
        }
        outcome => outcome,
    }
}

/// etcd's error for a request that no leader has answered in time.
fn timed_out(request: &LeaderRequest, origin: &Origin) -> ProposeError {
    match request {
        LeaderRequest::Renew(_) | LeaderRequest::TimeToLive(_) => ApplyError::NotNow(NotNow::NoLeader).into(),
        _ if origin.forwarded.is_repeated => ApplyError::Unresolved.into(),
        _ => Unavailable.into(),
    }
}
