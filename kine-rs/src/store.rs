//! The store as the API uses it: propose a command, read a view, watch.
//!
//! `Store::open` starts the threads (driver, watch hub, lease expiry) that own the state; the handle is cheap to clone and
//! owns nothing. `Threads::stop` ends them in order. Every acknowledged write is on disk before and after.

pub mod auto_compaction;
pub mod budget;
mod cache;
pub(crate) mod driver;
pub mod lease;
pub mod watch;

use crate::apply::{ApplyError, Command, Identity, Machine, Reply};
use crate::auth::Caller;
use crate::auth::sessions::Sessions;
use crate::backend::interface::{
    Deadlines, Listener, NotNow, PeerRequest, ReadError, ReadOrder, RowReader, Rows, Size,
};
use crate::backend::pin::{Pin, Pins};
use crate::backend::{Endpoint, Group, OpenError, Opened};
use crate::batch::LEVEL;
use crate::metrics::Metrics;
use crate::metrics::members::Members;
use crate::metrics::requests::{Applied, Kind};
use crate::metrics::rows::{MeasuredReader, MeasuredStorage, SlowAccess};
use crate::mvcc::hash::Hasher;
use crate::mvcc::{Granted, ReadView, State, Version};
use crate::os::park::block_on;
use arc_swap::ArcSwap;
use budget::{Budget, Share};
use bytes::Bytes;
use cache::ValueCache;
use driver::answers::Forwarded;
use driver::hashes::{Compacted, HashError, Hashes, Hashing};
use driver::indexer::Indexer;
use driver::{AnswerAt, Driver, Gauges, Proposal, QueuedBytes, Request, Signals, Waiting, Work, WriteReply};
use lease::{
    CHECKPOINT_INTERVAL, CHECKPOINTS_TOGETHER_MAX, Checkpoint, Due, Lessor, Remaining, TTL_MIN_SECONDS, Task,
};
use prometheus::Registry;
use proto::etcdserverpb::{AlarmType, ResponseHeader};
use std::collections::BTreeSet;
use std::future::pending;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc, oneshot};
use watch::{Hub, HubHandle, WatchBudget};

/// Commands that may wait for the writer; one more is refused with "too many requests".
const PROPOSALS_MAX: usize = 8192;
/// Requests for the size or a defragmentation that may wait for the driver.
const REQUESTS_MAX: usize = 1024;
/// Bytes that waiting commands may hold; one more is refused likewise.
const PROPOSAL_BYTES_MAX: usize = 64 << 20;
/// Memory of replies to writes that are not small: reads can't use it up.
const WRITE_REPLY_BYTES: usize = 32 << 20;
/// Reads that may wait for memory for their replies; one more is refused likewise.
const REPLIES_WAITING_MAX: usize = 1024;
/// Requests of other members that may wait to be served.
const PEER_REQUESTS_MAX: usize = 8192;
/// Hashes of all data that clients may ask for at the same time: each reads the whole store, on a thread that other reads need, too.
const HASHING_MAX: usize = 1;
/// Time for a member with a full disk to show what the leader has answered.
const FULL_PATIENCE: Duration = Duration::from_millis(100);
/// Time limit for a linearizable read to learn its place in the order: etcd's request timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(7);
/// Time for which a leader renews leases without asking a quorum again. If another member leads by then, a lease can end too early by this
/// time. etcd's leader doesn't ask at all.
const CONFIRMED_FOR: Duration = Duration::from_millis(100);

tokio::task_local! {
    /// The request of another member that the current task serves. It may lead to one successful command at most: a repetition of the
    /// request gets the reply to that one.
    pub static FORWARDED: Forwarded;
}

#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Budget of the value cache.
    pub cache_bytes: usize,
    /// Budget of replies that are not small.
    pub reply_bytes: usize,
    /// Budget of events that wait for clients.
    pub watch_bytes: usize,
    pub progress_interval: Duration,
    /// Lifetime of an unused simple token.
    pub session_ttl: Duration,
    pub metrics: Arc<Metrics>,
    pub slow: SlowAccess,
    /// Size of the database above which writes that grow it are refused; 0: none.
    pub quota_bytes: u64,
    /// Time to apply a command above which it is logged; `None`: never.
    pub slow_apply: Option<Duration>,
    /// Store how much time leases have left. With `Deadlines` that is not needed.
    pub lease_checkpoints: bool,
}

/// Elections without a leader after which streams end whose clients want one, as in etcd.
const LOST_AFTER_ELECTIONS: u32 = 3;

#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error("too many requests wait for the writer")]
    TooMany,
    #[error("the store is stopping")]
    Stopped,
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
}

/// Freshness that a reader needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Every write that was acknowledged anywhere before the read began.
    Linearizable,
    /// Any state that this process has reached.
    Serializable,
}

impl Freshness {
    /// Freshness that a request asks for with its field `serializable`.
    pub fn of(serializable: bool) -> Self {
        if serializable { Freshness::Serializable } else { Freshness::Linearizable }
    }
}

/// The leader did not confirm the newest place in the order in time.
#[derive(Debug, thiserror::Error)]
#[error("no answer within {} seconds: is there a leader?", READ_TIMEOUT.as_secs())]
pub struct Unavailable;

#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
    /// Memory of replies to reads that are not small.
    replies: Share,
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
    /// `None`: this process alone orders batches, so its state is always the newest.
    reads: Option<Arc<dyn ReadOrder>>,
    /// `None`: `lessor` alone knows when leases end.
    deadlines: Option<Arc<dyn Deadlines>>,
    /// Requests of other members, until `peer_requests` is called.
    peer_requests: Mutex<Option<mpsc::Receiver<PeerRequest>>>,
    group: Option<Group>,
    /// Time at which this process last asked a quorum whether it leads, and got it confirmed.
    confirmed: Mutex<Option<Instant>>,
    /// Metrics that only this backend has.
    own_metrics: Option<Registry>,
}

/// The threads behind a store.
pub struct Threads {
    store: Store,
    driver: JoinHandle<()>,
    hub: JoinHandle<()>,
    expiry: JoinHandle<()>,
}

impl Store {
    /// Opens the endpoint and starts serving it. Blocks while the index is rebuilt.
    pub fn open(endpoint: &Endpoint, options: &StoreOptions) -> Result<(Store, Threads), OpenError> {
        Ok(Self::start(endpoint.open()?, options))
    }

    /// Starts serving a backend that is open.
    pub fn start(opened: Opened, options: &StoreOptions) -> (Store, Threads) {
        let Opened {
            mut storage,
            reader,
            state,
            identity,
            images,
            reads,
            deadlines,
            group,
            metrics: own_metrics,
        } = opened;
        let (metrics, slow) = (options.metrics.clone(), options.slow);
        let signals = Arc::<Signals>::default();
        let wake = {
            let signals = signals.clone();
            move || signals.wake()
        };
        let (pins, published) = (Pins::waking(wake.clone()), Arc::new(ArcSwap::from_pointee(state.clone())));
        let pin = {
            let (pins, published) = (pins.clone(), published.clone());
            move || pin(&pins, &published, None)
        };
        let (peer_requests, received) = mpsc::channel(PEER_REQUESTS_MAX);
        // One that does not fit is dropped: its sender learns that the outcome is unknown.
        let serve = move |request| drop(peer_requests.try_send(request));
        let readable = {
            let signals = signals.clone();
            move |number| signals.answer(number)
        };
        let index = {
            let published = published.clone();
            move || published.load().index
        };
        let is_stopping = {
            let signals = signals.clone();
            move || signals.is_stopping()
        };
        storage.listen(Listener {
            wake: Arc::new(wake.clone()),
            readable: Arc::new(readable),
            published: Arc::new(index),
            pin: Arc::new(pin),
            serve: Arc::new(serve),
            is_stopping: Arc::new(is_stopping),
        });
        let storage = Box::new(MeasuredStorage { storage, metrics: metrics.clone(), slow });
        let reader: Arc<dyn RowReader> =
            Arc::new(MeasuredReader { rows: reader, metrics: metrics.clone(), slow });
        let lessor = Arc::new(Lessor::default());
        let now = Instant::now();
        for (id, granted) in state.lease_ids() {
            lessor.grant(id, granted, now);
        }
        if options.lease_checkpoints && deadlines.is_none() {
            lessor.make_checkpoints(CHECKPOINT_INTERVAL, now);
        }
        let sessions = Arc::new(Sessions::new(options.session_ttl, state.auth.enabled));
        let cache = Arc::new(ValueCache::new(options.cache_bytes));
        let (hub, hub_handle) = Hub::new(
            identity.clone(),
            published.clone(),
            cache.clone(),
            reader.clone(),
            options.progress_interval,
            WatchBudget::new(options.watch_bytes),
        );
        let (mailbox, commands) = mpsc::channel(PROPOSALS_MAX);
        let (requests, asked) = mpsc::channel(REQUESTS_MAX);
        let waiting = Arc::<Waiting>::default();
        let gauges = Arc::<Gauges>::default();
        gauges.allocated.store(storage.size().allocated, Ordering::Relaxed);
        let hashes = Hashes::default();
        let sorting = Budget::new(options.reply_bytes, REPLIES_WAITING_MAX);
        let replies = Share::new(Budget::new(options.reply_bytes, REPLIES_WAITING_MAX));
        let write_replies = Budget::new(WRITE_REPLY_BYTES, 0);
        let driver = Driver {
            machine: Machine::new(state),
            storage,
            cache: cache.clone(),
            published: published.clone(),
            publisher: hub_handle.publisher(),
            lessor: lessor.clone(),
            sessions: sessions.clone(),
            mailbox: commands,
            requests: asked,
            signals: signals.clone(),
            gauges: gauges.clone(),
            member_id: identity.member_id,
            quota_bytes: options.quota_bytes,
            pins: pins.clone(),
            replies: write_replies.clone(),
            hashing: Hashing::new(hashes.clone(), Pins::waking(wake.clone()), reader.clone()),
            indexer: images.map(|images| Indexer::start(images, wake)),
            applied: Applied { metrics: metrics.clone(), slow: options.slow_apply },
            runtime: tokio::runtime::Handle::try_current().ok(),
            work: Work::default(),
        };
        let store = Store {
            replies,
            inner: Arc::new(Inner {
                identity,
                mailbox: mailbox.clone(),
                requests,
                signals,
                gauges,
                published,
                cache,
                reader,
                lessor: lessor.clone(),
                sessions,
                hub: hub_handle,
                waiting: waiting.clone(),
                pins,
                hashes,
                sorting,
                write_replies,
                hashing: Arc::new(Semaphore::new(HASHING_MAX)),
                metrics: metrics.clone(),
                reads,
                deadlines: deadlines.clone(),
                peer_requests: Mutex::new(Some(received)),
                group,
                confirmed: Mutex::default(),
                own_metrics,
            }),
        };
        let threads = Threads {
            store: store.clone(),
            driver: start("kine-driver", move || driver.run()),
            hub: start("kine-watch", move || hub.run()),
            expiry: start("kine-expiry", move || {
                expire(&lessor, deadlines.as_deref(), &mailbox, &waiting, &metrics);
            }),
        };
        (store, threads)
    }

    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// Header of an answer. The answer to a request of another member names that one, because its client asked there.
    pub fn header(&self, revision: i64) -> ResponseHeader {
        let header = self.inner.identity.header(revision);
        match FORWARDED.try_with(|forwarded| forwarded.request.member) {
            Ok(member_id) => ResponseHeader { member_id, ..header },
            Err(_) => header,
        }
    }

    /// The newest published state: everything acknowledged before this call is in it.
    pub fn view(&self) -> ReadView {
        self.inner.published.load_full()
    }

    /// Raised alarms as (member id, `AlarmType`). While the disk of this member is full, NOSPACE is one of them. No command has raised it,
    /// and it ends by itself.
    pub fn alarms(&self, view: &State) -> BTreeSet<(u64, i32)> {
        let mut alarms = BTreeSet::clone(&view.alarms);
        if self.inner.gauges.disk_full.load(Ordering::Relaxed) {
            alarms.insert((self.inner.identity.member_id, AlarmType::Nospace as i32));
        }
        alarms
    }

    /// The raised alarms, with NOSPACE for every member whose disk is full. Only the leader of a raft group knows them.
    pub fn alarms_of_members(&self, view: &State) -> BTreeSet<(u64, i32)> {
        let mut alarms = self.alarms(view);
        let followers = self.group().map(raftstore::Handle::followers).unwrap_or_default();
        let full = followers.into_iter().filter(|follower| follower.is_full);
        alarms.extend(full.map(|follower| (follower.id, AlarmType::Nospace as i32)));
        alarms
    }

    /// A view that is as fresh as asked for.
    pub async fn read(&self, freshness: Freshness) -> Result<ReadView, Unavailable> {
        if let Some(reads) = self.inner.reads.as_ref().filter(|_| freshness == Freshness::Linearizable) {
            let readable = self.inner.signals.readable(reads.ask());
            let answered = tokio::time::timeout(READ_TIMEOUT, readable).await;
            if answered.is_err()
                && let Some(metrics) = self.member_metrics()
            {
                metrics.failed_reads.inc();
            }
            answered.map_err(|_| Unavailable)?;
        }
        Ok(self.view())
    }

    /// Waits until this member shows what the leader has answered at this place in the log. With a full disk it may never do, so the wait
    /// is short then.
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

    /// Requests of other members; `None` after the first call.
    pub fn peer_requests(&self) -> Option<mpsc::Receiver<PeerRequest>> {
        self.inner.peer_requests.lock().expect("no holder of the requests panics").take()
    }

    /// The raft group that replicates the store; `None`: there is none.
    pub fn group(&self) -> Option<&raftstore::Handle> {
        self.inner.group.as_ref().map(|group| &group.handle)
    }

    /// True if this member gets the log but does not vote.
    pub fn is_learner(&self) -> bool {
        let own = self.inner.identity.member_id;
        self.group().is_some_and(|group| group.membership().member(own).is_some_and(|member| member.learner))
    }

    /// Kinds of records that this member of a group knows.
    pub fn level(&self) -> u32 {
        self.inner.group.as_ref().map_or(LEVEL, |group| group.level)
    }

    /// True if a leader is known: always, if the store is not replicated.
    pub fn has_leader(&self) -> bool {
        self.inner.group.as_ref().is_none_or(|group| *group.has_leader.borrow())
    }

    /// Completes when no leader is known.
    pub async fn leaderless(&self) {
        let Some(group) = &self.inner.group else { return pending().await };
        let mut has_leader = group.has_leader.clone();
        // The channel ends with the store.
        has_leader.wait_for(|has_leader| !has_leader).await.ok();
    }

    /// Completes when no leader has been known for three elections.
    pub fn leader_lost(&self) -> impl Future<Output = ()> + Send + 'static {
        let group = self.inner.group.as_ref();
        let group = group.map(|group| (group.has_leader.clone(), group.election * LOST_AFTER_ELECTIONS));
        async move {
            let Some((mut has_leader, patience)) = group else { return pending().await };
            // The channel ends with the store.
            while has_leader.wait_for(|has_leader| !has_leader).await.is_ok() {
                let found =
                    tokio::time::timeout(patience, has_leader.wait_for(|has_leader| *has_leader)).await;
                if found.is_err() {
                    return;
                }
            }
        }
    }

    /// Connections to the members' addresses from callers who are no members. They are closed once this is dropped.
    pub fn strangers(&self) -> Option<mpsc::Receiver<raftstore::Socket>> {
        let group = self.inner.group.as_ref()?;
        group.strangers.lock().expect("no holder of the connections panics").take()
    }

    /// Metrics of a member of a raft group; `None`: the store is not replicated.
    pub fn member_metrics(&self) -> Option<&Members> {
        self.inner.group.as_ref().map(|group| &*group.metrics)
    }

    /// Metrics that only this store's backend has.
    pub fn backend_metrics(&self) -> Option<&Registry> {
        self.inner.own_metrics.as_ref()
    }

    /// True if this process leads: it may append, and it decides when leases end.
    pub fn leads(&self) -> bool {
        self.inner.signals.leads()
    }

    pub fn lessor(&self) -> &Lessor {
        &self.inner.lessor
    }

    /// Renews a lease; its time to live, or `None` when it does not exist or is over.
    pub async fn renew_lease(&self, id: i64) -> Result<Option<i64>, ProposeError> {
        let Inner { lessor, deadlines, .. } = &*self.inner;
        let Some(deadlines) = deadlines else {
            // The others may have a new leader, which knows nothing of this renewal and would end the lease too early.
            if !self.is_confirmed().await || !self.leads() {
                return Err(ApplyError::NotNow(NotNow::NoLeader).into());
            }
            if let Some(Granted { ttl, grant, .. }) = lessor.with_checkpoint(id) {
                // First, or a new leader would go by the old checkpoint, and end a lease that has been renewed.
                let renewed = Command::LeaseCheckpoint(vec![Checkpoint { id, grant, left_seconds: ttl }]);
                self.propose(Caller::Server, renewed).await?;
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
        if self.read(Freshness::Linearizable).await.is_err() {
            return false;
        }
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

    /// A lease that was granted, maybe by another process a moment ago.
    async fn granted(&self, id: i64) -> Result<Option<Granted>, Unavailable> {
        match self.view().lease(id) {
            Some(granted) => Ok(Some(granted)),
            None => Ok(self.read(Freshness::Linearizable).await?.lease(id)),
        }
    }

    /// Sessions of users with simple tokens, and the switch of authentication.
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

    /// The store as another connection uses it.
    pub fn of_connection(&self) -> Store {
        Store { replies: self.replies.another(), ..self.clone() }
    }

    /// Memory of replies to reads that are not small.
    pub fn replies(&self) -> &Share {
        &self.replies
    }

    /// Memory to sort replies to reads.
    pub fn sorting(&self) -> &Arc<Budget> {
        &self.inner.sorting
    }

    /// Memory of replies to writes that are not small, also of those that another member has made.
    pub fn write_replies(&self) -> &Arc<Budget> {
        &self.inner.write_replies
    }

    /// Orders a command on behalf of `caller`; returns once it is durable and visible.
    pub async fn propose(&self, caller: Caller, command: Command) -> Result<Reply, ProposeError> {
        Ok(self.propose_counted(caller, command).await?.reply)
    }

    /// Like `propose`, for a command whose reply can be large.
    pub async fn propose_counted(
        &self,
        caller: Caller,
        command: Command,
    ) -> Result<WriteReply, ProposeError> {
        self.order(caller, command, AnswerAt::Commit).await
    }

    /// Compacts up to `revision`; returns once the rows that this makes invisible are gone, except those that a client still reads.
    pub async fn compact_physically(&self, caller: Caller, revision: i64) -> Result<Reply, ProposeError> {
        Ok(self.order(caller, Command::Compact { revision }, AnswerAt::Removal).await?.reply)
    }

    /// Orders a command without waiting for its reply.
    pub fn submit(&self, caller: Caller, command: Command) -> Result<(), ProposeError> {
        let weight = QueuedBytes::add(&self.inner.waiting, &command, PROPOSAL_BYTES_MAX)
            .ok_or(ProposeError::TooMany)?;
        let answer = AnswerAt::Commit;
        let proposal = Proposal { caller, command, reply: None, weight, answer, forwarded: None };
        self.send(&self.inner.mailbox, proposal)
    }

    async fn order(
        &self,
        caller: Caller,
        command: Command,
        answer: AnswerAt,
    ) -> Result<WriteReply, ProposeError> {
        let (kind, started) = (Kind::of(&command), Instant::now());
        let weight = QueuedBytes::add(&self.inner.waiting, &command, PROPOSAL_BYTES_MAX)
            .ok_or(ProposeError::TooMany)?;
        let forwarded = FORWARDED.try_with(|forwarded| *forwarded).ok();
        let (reply, outcome) = oneshot::channel();
        let proposal = Proposal { caller, command, reply: Some(reply), weight, answer, forwarded };
        self.send(&self.inner.mailbox, proposal)?;
        let outcome = outcome.await.map_err(|_| ProposeError::Stopped)?;
        if let Some(kind) = kind {
            self.inner.metrics.requests.observe(kind, outcome.is_ok(), started.elapsed());
        }
        let mut answered = outcome?;
        if let Some(header) = answered.reply.header_mut() {
            let ResponseHeader { cluster_id, member_id, .. } = self.header(header.revision);
            (header.cluster_id, header.member_id) = (cluster_id, member_id);
        }
        Ok(answered)
    }

    pub async fn size(&self) -> Result<Size, ProposeError> {
        self.ask(|reply| Request::Size { reply }).await
    }

    /// The size once compacted rows are removed. After a start, row files count them as used until then.
    pub async fn swept_size(&self) -> Result<Size, ProposeError> {
        self.ask(|reply| Request::SweptSize { reply }).await
    }

    pub async fn defragment(&self) -> Result<(), ProposeError> {
        self.ask(|reply| Request::Defragment { reply }).await
    }

    /// The newest view, with its rows held back from compaction while the pin is, for at most `held_max` if that is given.
    pub fn pin(&self, held_max: Option<Duration>) -> (ReadView, Pin) {
        pin(&self.inner.pins, &self.inner.published, held_max)
    }

    /// The hash of what a view has up to a revision. The view is `pin`'s.
    pub async fn hash(&self, view: ReadView, revision: i64, pin: Pin) -> Result<u32, HashError> {
        let turn = self.inner.hashing.clone().acquire_owned().await.expect("the semaphore is never closed");
        let reader = self.inner.reader.clone();
        let hashed = tokio::task::spawn_blocking(move || {
            // Kept until the work is done: that goes on when the caller has gone.
            let _turn = turn;
            crate::store::driver::hashes::hash(Hasher::new(&view, revision), &pin, reader.as_ref())
        });
        hashed.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }

    /// The compaction to exactly this revision, if the hash from before it is known or will be.
    pub fn compacted_at(&self, revision: i64) -> Option<Compacted> {
        self.inner.hashes.at(revision)
    }

    /// Values from memory; `None` when one of them is not there.
    pub fn cached_values(&self, versions: &[Version]) -> Option<Vec<Bytes>> {
        self.inner.cache.load(versions, |_| Err(())).ok()
    }

    /// Shows values as `visit_values` does, if all of them are in memory.
    pub fn visit_cached_values(&self, versions: &[Version], each: impl FnMut(usize, &[u8])) -> Option<()> {
        self.inner.cache.visit(versions, each, |_, _| Err(()), false).ok()
    }

    /// Values from memory or disk, kept in memory; blocks.
    pub fn stored_values(&self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        self.inner.cache.load(versions, |missing| self.inner.reader.load(missing))
    }

    /// Shows the values that are not empty, in any order, each with the place of its version; blocks. For one of many steps of
    /// a long read: it must not push out what is read more often.
    pub fn visit_values(
        &self,
        versions: &[Version],
        each: impl FnMut(usize, &[u8]),
    ) -> Result<(), ReadError> {
        self.inner.cache.visit(versions, each, |missing, each| self.inner.reader.visit(missing, each), false)
    }

    /// Like `visit_values`, for the values of a whole reply, which may be kept in memory.
    pub fn visit_reply(&self, versions: &[Version], each: impl FnMut(usize, &[u8])) -> Result<(), ReadError> {
        self.inner.cache.visit(versions, each, |missing, each| self.inner.reader.visit(missing, each), true)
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

impl Threads {
    /// Commits what waits and ends all threads. Blocks.
    pub fn stop(self) {
        let Threads { store, driver, hub, expiry } = self;
        store.inner.lessor.close();
        join(expiry);
        store.inner.signals.stop();
        join(driver);
        store.inner.hub.stop();
        join(hub);
    }
}

/// The newest state, with its rows held back from compaction.
fn pin(pins: &Pins, published: &ArcSwap<State>, held_max: Option<Duration>) -> (ReadView, Pin) {
    // The view is loaded after the pin was taken, so compaction removes none of its rows in between.
    let pin = pins.take(published.load().compact_revision, Instant::now(), held_max);
    (published.load_full(), pin)
}

fn start(name: &str, run: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    std::thread::Builder::new()
        .name(name.into())
        .spawn(run)
        .expect("a thread can be started while the process starts")
}

fn join(thread: JoinHandle<()>) {
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

/// Keeps the leases that were not renewed through another process.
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
        // The lessor names the lease again.
        Some(Err(_)) | None => false,
    });
    due
}

/// Revokes leases whose time is over, and stores checkpoints of others, by ordinary commands.
fn expire(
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
