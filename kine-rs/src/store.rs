//! The store as the API uses it: propose a command, read a view, watch.
//!
//! `Store::open` starts the threads that own the state: the driver, the watch hub and the lease expiry. `Store` is a handle
//! that is cheap to clone. `Threads::stop` ends the threads in order. Every acknowledged write is on disk, even if `Threads::stop`
//! is never called.

pub mod auto_compaction;
pub mod budget;
mod cache;
pub(crate) mod driver;
pub mod forward;
mod group;
pub mod hashed;
pub mod lease;
mod leases;
pub(crate) mod measured;
pub mod progress;
mod quota;
mod start;
mod values;
pub mod watch;

pub use start::{StoreOptions, Threads};

use crate::about::REQUEST_TIMEOUT;
use crate::apply::{ApplyError, Command, Identity, Reply};
use crate::auth::sessions::Sessions;
use crate::auth::{Caller, Refusal};
use crate::backend::Group;
use crate::backend::interface::{Deadlines, PeerRequest, ReadOrder, RowReader, Size};
use crate::backend::key_hash::Hasher;
use crate::backend::pin::{Pin, Pins};
use crate::metrics::Metrics;
use crate::metrics::requests::Kind;
use crate::mvcc::{ReadView, State};
use arc_swap::ArcSwap;
use budget::{Budget, Share};
use cache::ValueCache;
use driver::answers::Forwarded;
use driver::hashes::{Compacted, HashError, Hashes};
use driver::{AnswerAt, Gauges, Proposal, QueuedBytes, Request, Signals, Waiting, WriteReply};
use forward::{Forwarding, LeaderAnswer, LeaderRequest, Origin, Requester};
use lease::Lessor;
use prometheus::Registry;
use proto::etcdserverpb::{AlarmType, ResponseHeader};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc, oneshot};
use watch::HubHandle;

/// Most bytes of commands that may wait for the driver. Further commands are refused with "too many requests".
const PROPOSAL_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error("too many write requests are waiting")]
    TooMany,
    #[error("the store is stopping")]
    Stopped,
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    #[error(transparent)]
    Change(#[from] raftstore::ProposeChangeError),
    #[error("the leader was lost before it answered")]
    Unanswered,
    /// An error from a leader of another release. Its gRPC status is passed on to the client.
    #[error("{message}")]
    Relayed { code: tonic::Code, message: String },
}

impl From<Refusal> for ProposeError {
    fn from(refusal: Refusal) -> Self {
        ProposeError::Apply(refusal.into())
    }
}

/// Says how recent the state that a reader sees must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The state must include every write that any process acknowledged before the read began.
    Linearizable,
    /// Any state that this process has reached is recent enough.
    Serializable,
}

impl Freshness {
    /// Freshness that a request asks for with its field `serializable`.
    pub fn of(serializable: bool) -> Self {
        if serializable { Freshness::Serializable } else { Freshness::Linearizable }
    }
}

/// The leader did not confirm its newest position in the log in time.
#[derive(Debug, thiserror::Error)]
#[error("no answer within {} seconds: is there a leader?", REQUEST_TIMEOUT.as_secs())]
pub struct Unavailable;

#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
    /// This connection's share of the memory budget for large replies to reads.
    replies: Share,
    /// Set if this handle serves a request that another member has forwarded.
    origin: Option<Arc<Origin>>,
}

struct Inner {
    identity: Identity,
    mailbox: mpsc::Sender<Proposal>,
    requests: mpsc::Sender<Request>,
    signals: Arc<Signals>,
    gauges: Arc<Gauges>,
    published: Arc<ArcSwap<State>>,
    cache: Arc<ValueCache>,
    reader: Arc<dyn RowReader>,
    lessor: Arc<Lessor>,
    sessions: Arc<Sessions>,
    hub: HubHandle,
    waiting: Arc<Waiting>,
    pins: Pins,
    hashes: Hashes,
    sorting: Arc<Budget>,
    write_replies: Arc<Budget>,
    hashing: Arc<Semaphore>,
    metrics: Arc<Metrics>,
    /// `None` if no other process appends batches. This process's state is then always the newest.
    reads: Option<Arc<dyn ReadOrder>>,
    /// Lease deadlines shared with other processes. `None` if only `lessor` knows when leases expire.
    deadlines: Option<Arc<dyn Deadlines>>,
    /// The receiver of other members' requests. `peer_requests` takes it out.
    peer_requests: Mutex<Option<mpsc::Receiver<PeerRequest>>>,
    group: Option<Group>,
    /// `None` if the store has no raft group.
    forwarding: Option<Forwarding>,
    /// Above this size of the database, writes that make it grow are refused. 0 means no quota.
    quota_bytes: u64,
    /// Time at which this process sent the last leadership check that a quorum has answered.
    confirmed: Mutex<Option<Instant>>,
    /// Metrics that only this backend has.
    own_metrics: Option<Registry>,
}

impl Store {
    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// The header of a response. For a forwarded request it names the forwarding member, because the client is connected to that
    /// member.
    pub fn header(&self, revision: i64) -> ResponseHeader {
        let header = self.inner.identity.header(revision);
        ResponseHeader {
            member_id: self.origin.as_deref().map_or(header.member_id, Origin::member),
            ..header
        }
    }

    /// Sets the ids in an answer's header to those of the member that the client is connected to.
    fn address(&self, header: Option<&mut ResponseHeader>) {
        if let Some(header) = header {
            let ResponseHeader { cluster_id, member_id, .. } = self.header(header.revision);
            (header.cluster_id, header.member_id) = (cluster_id, member_id);
        }
    }

    /// The newest published state. It includes every write that this process acknowledged before this call.
    pub fn view(&self) -> ReadView {
        self.inner.published.load_full()
    }

    /// The raised alarms, as (member id, `AlarmType`). They include NOSPACE while this member's disk is full. That alarm is not
    /// stored in the state, and it disappears by itself when the disk has space again.
    pub fn alarms(&self, view: &State) -> BTreeSet<(u64, i32)> {
        let mut alarms = BTreeSet::clone(&view.alarms);
        if self.inner.gauges.disk_full.load(Ordering::Relaxed) {
            alarms.insert((self.inner.identity.member_id, AlarmType::Nospace as i32));
        }
        alarms
    }

    /// The raised alarms, with NOSPACE for every member whose disk is full. Only the leader knows about other members' disks.
    pub fn alarms_of_members(&self, view: &State) -> BTreeSet<(u64, i32)> {
        let mut alarms = self.alarms(view);
        let followers = self.group().map(raftstore::Handle::followers).unwrap_or_default();
        let full = followers.into_iter().filter(|follower| follower.is_full);
        alarms.extend(full.map(|follower| (follower.id, AlarmType::Nospace as i32)));
        alarms
    }

    /// A view that is as fresh as asked for.
    pub async fn read(&self, freshness: Freshness) -> Result<ReadView, Unavailable> {
        if self.group().is_some_and(raftstore::Handle::differs) {
            return Err(Unavailable);
        }
        if let Some(reads) = self.inner.reads.as_ref().filter(|_| freshness == Freshness::Linearizable) {
            let readable = self.inner.signals.readable(reads.ask());
            let answered = tokio::time::timeout(REQUEST_TIMEOUT, readable).await;
            if answered.is_err()
                && let Some(metrics) = self.member_metrics()
            {
                metrics.failed_reads.inc();
            }
            answered.map_err(|_| Unavailable)?;
        }
        Ok(self.view())
    }

    /// Metrics that only this store's backend has.
    pub fn backend_metrics(&self) -> Option<&Registry> {
        self.inner.own_metrics.as_ref()
    }

    /// True if this process is the leader: it may append, and it decides when leases expire.
    pub fn leads(&self) -> bool {
        self.inner.signals.leads() && self.group().is_none_or(raftstore::Handle::leads)
    }

    /// The sessions of users with simple tokens, and the flag that says whether authentication is on.
    pub fn sessions(&self) -> &Sessions {
        &self.inner.sessions
    }

    pub fn hub(&self) -> &HubHandle {
        &self.inner.hub
    }

    /// Commands that are not answered yet.
    pub fn proposals_pending(&self) -> usize {
        self.inner.waiting.commands.load(Ordering::Relaxed)
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.inner.metrics
    }

    pub fn reader(&self) -> &Arc<dyn RowReader> {
        &self.inner.reader
    }

    /// Bytes the database had allocated after the last commit.
    pub fn allocated(&self) -> u64 {
        self.inner.gauges.allocated.load(Ordering::Relaxed)
    }

    /// Returns a handle for a new connection, with its own share of the budget for replies.
    pub fn of_connection(&self) -> Store {
        Store { replies: self.replies.another(), ..self.clone() }
    }

    /// This connection's share of the memory budget for large replies to reads.
    pub fn replies(&self) -> &Share {
        &self.replies
    }

    /// The memory budget for sorting replies to reads.
    pub fn sorting(&self) -> &Arc<Budget> {
        &self.inner.sorting
    }

    /// The memory budget for large replies to writes, including replies received from the leader.
    pub fn write_replies(&self) -> &Arc<Budget> {
        &self.inner.write_replies
    }

    /// Proposes a command, which is forwarded if another member leads. Returns once it is durable and visible on this member.
    pub async fn propose(
        &self,
        requester: impl Into<Requester>,
        command: Command,
    ) -> Result<Reply, ProposeError> {
        Ok(self.propose_until(requester.into(), command, AnswerAt::Commit).await?.reply)
    }

    /// Like `propose`, but also returns the memory reservation of a large reply.
    pub fn propose_counted(
        &self,
        requester: impl Into<Requester>,
        command: Command,
    ) -> impl Future<Output = Result<WriteReply, ProposeError>> {
        self.propose_until(requester.into(), command, AnswerAt::Commit)
    }

    /// Compacts up to `revision`. Returns once the leader has removed the compacted rows, except those that a client still reads.
    pub async fn compact_physically(
        &self,
        requester: impl Into<Requester>,
        revision: i64,
    ) -> Result<Reply, ProposeError> {
        Ok(self
            .propose_until(requester.into(), Command::Compact { revision }, AnswerAt::Removal)
            .await?
            .reply)
    }

    /// Proposes a command without waiting for its reply.
    pub fn submit(&self, caller: Caller, command: Command) -> Result<(), ProposeError> {
        if self.group().is_some() {
            // The runtime is already gone when the last requests are dropped at the end of the process.
            let runtime = tokio::runtime::Handle::try_current().map_err(|_| ProposeError::Stopped)?;
            let store = self.clone();
            runtime.spawn(async move {
                if let Err(error) = store.propose(caller, command).await {
                    tracing::debug!(%error, "an internal command of the server failed");
                }
            });
            return Ok(());
        }
        let weight = QueuedBytes::add(&self.inner.waiting, &command, PROPOSAL_BYTES_MAX)
            .ok_or(ProposeError::TooMany)?;
        let answer = AnswerAt::Commit;
        let proposal = Proposal { caller, command, reply: None, weight, answer, forwarded: None };
        self.send(&self.inner.mailbox, proposal)
    }

    async fn propose_until(
        &self,
        requester: Requester,
        command: Command,
        answer: AnswerAt,
    ) -> Result<WriteReply, ProposeError> {
        let answered = self.at_leader(requester, LeaderRequest::Command(command, answer)).await?;
        let LeaderAnswer::Reply(mut answered) = answered else { unreachable!("a command has a reply") };
        self.address(answered.reply.header_mut());
        Ok(answered)
    }

    /// Proposes the server's own commands in the given order, in as few batches as possible. Fails unless this process leads.
    #[doc(hidden)]
    pub async fn order_all(&self, commands: Vec<Command>) -> Result<Vec<Reply>, ProposeError> {
        let (mut outcomes, mut replies) = (Vec::new(), Vec::new());
        for command in commands {
            let weight =
                QueuedBytes::add(&self.inner.waiting, &command, usize::MAX).expect("no bound is given");
            let (reply, outcome) = oneshot::channel();
            let (caller, answer) = (Caller::Server, AnswerAt::Commit);
            let proposal = Proposal { caller, command, reply: Some(reply), weight, answer, forwarded: None };
            self.inner.mailbox.send(proposal).await.map_err(|_| ProposeError::Stopped)?;
            outcomes.push(outcome);
        }
        for outcome in outcomes {
            replies.push(outcome.await.map_err(|_| ProposeError::Stopped)??.reply);
        }
        Ok(replies)
    }

    /// Hands a command to the driver of this process, and waits for its reply.
    async fn order(
        &self,
        caller: Caller,
        command: Command,
        answer: AnswerAt,
        forwarded: Option<Forwarded>,
    ) -> Result<WriteReply, ProposeError> {
        let (kind, started) = (Kind::of(&command), Instant::now());
        let weight = QueuedBytes::add(&self.inner.waiting, &command, PROPOSAL_BYTES_MAX)
            .ok_or(ProposeError::TooMany)?;
        let (reply, outcome) = oneshot::channel();
        let proposal = Proposal { caller, command, reply: Some(reply), weight, answer, forwarded };
        self.send(&self.inner.mailbox, proposal)?;
        let outcome = outcome.await.map_err(|_| ProposeError::Stopped)?;
        if let Some(kind) = kind {
            self.inner.metrics.requests.observe(kind, outcome.is_ok(), started.elapsed());
        }
        Ok(outcome?)
    }

    /// Fails with the reason if the database is reachable but accepts no writes.
    pub(crate) async fn confirm_writes(&self) -> Result<(), String> {
        match &self.inner.reads {
            Some(reads) => reads.confirm_writes().await,
            None => Ok(()),
        }
    }

    pub(crate) fn write_outage(&self) -> Option<String> {
        self.inner.reads.as_ref()?.outage()
    }

    pub async fn size(&self) -> Result<Size, ProposeError> {
        if let Some(allocated) = self.inner.reads.as_ref().and_then(|reads| reads.allocated()) {
            return Ok(Size { allocated, in_use: allocated });
        }
        self.ask(|reply| Request::Size { reply }).await
    }

    /// Waits until all compacted rows are removed, and returns the size. The wait matters after a start, when the size of the row
    /// files still counts compacted rows as used space.
    pub async fn swept_size(&self) -> Result<Size, ProposeError> {
        self.ask(|reply| Request::SweptSize { reply }).await
    }

    pub async fn defragment(&self) -> Result<(), ProposeError> {
        Ok(self.ask(|reply| Request::Defragment { reply }).await??)
    }

    /// Returns the newest view, and a pin that protects its rows from compaction. The pin expires after `held_max`, if given.
    pub fn pin(&self, held_max: Option<Duration>) -> (ReadView, Pin) {
        pin(&self.inner.pins, &self.inner.published, held_max)
    }

    /// Hashes the rows of `view` up to `revision`. `pin` must be the pin of that view.
    pub async fn hash(&self, view: ReadView, revision: i64, pin: Pin) -> Result<u32, HashError> {
        let turn = self.inner.hashing.clone().acquire_owned().await.expect("the semaphore is never closed");
        let reader = self.inner.reader.clone();
        let hashed = tokio::task::spawn_blocking(move || {
            // The blocking task holds the permit, because the task keeps running if the caller is cancelled.
            let _turn = turn;
            crate::store::driver::hashes::hash(Hasher::new(&view, revision), &pin, reader.as_ref())
        });
        hashed.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }

    /// Returns the compaction at exactly this revision, with the hash of the state before it. Returns `None` if that hash is neither
    /// known nor being computed.
    pub fn compacted_at(&self, revision: i64) -> Option<Compacted> {
        self.inner.hashes.at(revision)
    }

    async fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> Result<T, ProposeError> {
        let (reply, answer) = oneshot::channel();
        self.send(&self.inner.requests, request(reply))?;
        self.inner.signals.wake();
        answer.await.map_err(|_| ProposeError::Stopped)
    }

    fn send<T>(&self, to: &mpsc::Sender<T>, message: T) -> Result<(), ProposeError> {
        to.try_send(message).map_err(|error| {
            self.inner.metrics.proposals_failed.inc();
            match error {
                mpsc::error::TrySendError::Full(_) => ProposeError::TooMany,
                mpsc::error::TrySendError::Closed(_) => ProposeError::Stopped,
            }
        })
    }
}

/// The newest state, with a pin that protects its rows from compaction.
fn pin(pins: &Pins, published: &ArcSwap<State>, held_max: Option<Duration>) -> (ReadView, Pin) {
    // The view is loaded after the pin was taken, so compaction cannot remove any of the view's rows between the two steps.
    let pin = pins.take(published.load().compact_revision, Instant::now(), held_max);
    (published.load_full(), pin)
}
