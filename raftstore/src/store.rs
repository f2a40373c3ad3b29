//! The running store: opening, and the handle through which the rest of the process talks to it.
//!
//! All work happens on the store's own thread, see [`task`]. The handle only puts requests into an inbox and wakes that thread.

mod task;

use crate::event::{Leadership, ReadTicket, Ticket};
use crate::log::{Damage, ENTRY_BYTES_MAX, SEGMENT_BYTES};
use crate::machine::{
    Applied, FOUNDING_INDEX, Follower, MESSAGE_BYTES_MAX, Machine, ProposeChangeError, Settings, StartError,
    Status, needed,
};
use crate::membership::{Change, Membership};
use crate::network::Network;
use crate::network::tls::{Tls, TlsError, TlsFiles};
use crate::request::{Question, RequestError, Watch};
use crate::socket::Listener;
use crate::start::{
    PeerNetwork, PrepareError, Prepared, Start, begin_anew, force_new_cluster, prepare, repair,
};
use crate::state_machine::StateMachine;
use crate::vfs::Disk;
use bytes::Bytes;
use prost::Message as _;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use task::Task;
use tokio::runtime::Runtime;
use tokio::sync::{Notify, oneshot};

/// Maximum number of appends that wait for their outcome. Further appends are refused, and the state machine keeps their
/// commands in its own queue.
pub const APPENDS_IN_FLIGHT_MAX: usize = 64;

/// The log is purged in this many steps per segment (one file of the log).
///
/// The next file is needed when the current segment is half full. With small steps, the oldest file is free by then, and is reused
/// instead of creating a new file. Reuse is faster, because each sync of a new file also writes the file system's journal.
const PURGES_PER_SEGMENT: usize = 8;

pub struct Config {
    /// Directory of the log. Nothing else may be in it.
    pub dir: PathBuf,
    pub start: Start,
    /// Continue as the only member, although the cluster had other members. For a cluster that has lost its quorum permanently.
    pub force_new_cluster: bool,
    /// Interval at which the leader shows that it is alive.
    pub heartbeat: Duration,
    /// Time without a message from the leader after which the others elect a new leader.
    pub election: Duration,
    /// The sockets on which the other members connect, already bound.
    pub listeners: Vec<Listener>,
    /// Maximum number of learners that the cluster may have at a time.
    pub learners_max: usize,
    /// A member is added or removed only if a quorum of the resulting membership has been connected for this long. With zero,
    /// the check requires only that a quorum exists right after the change, so learners can always be added. `None` turns the
    /// check off, and a change may then cost the cluster its quorum.
    pub connected_for: Option<Duration>,
    /// Certificate for the connections to and from other members. Needed if the members' peer URLs begin with `https`.
    pub tls: Option<TlsFiles>,
}

#[derive(Debug, thiserror::Error)]
pub enum OpenStoreError {
    #[error("{path}: {error}")]
    Dir { path: PathBuf, error: io::Error },
    #[error(transparent)]
    Prepare(#[from] PrepareError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("the election timeout must be at least five heartbeat intervals")]
    Timing,
    #[error("the thread of the raft store could not start: {0}")]
    Thread(io::Error),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    #[error("{APPENDS_IN_FLIGHT_MAX} appends are in flight: append again after the next event")]
    Full,
    #[error("an entry cannot be larger than {ENTRY_BYTES_MAX} bytes")]
    TooLarge,
}

/// The state machine's access to the store. Clones share one store.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<Shared>,
}

struct Shared {
    inbox: Mutex<Inbox>,
    wake: Notify,
    /// Number of appends that wait for their outcome.
    in_flight: AtomicUsize,
    /// True while the log waits for space on the disk.
    is_stalled: AtomicBool,
    /// Set when this member's data is found to differ from the majority's data, and cleared when the data has been replaced.
    differs: AtomicBool,
    /// A copy of the leader's id in `view`, which callers can read for each request without a lock.
    leader: AtomicU64,
    /// Tracks whether requests get answers, as `[ordinary, urgent]`.
    requests: [Watch; 2],
    view: Mutex<View>,
    thread: Mutex<Option<JoinHandle<()>>>,
    cluster: u64,
    member: u64,
}

/// Requests that the state machine has made since the store last emptied the inbox.
#[derive(Default)]
struct Inbox {
    appends: Vec<(Leadership, Ticket, Bytes)>,
    last_ticket: u64,
    last_read: ReadTicket,
    applied: u64,
    durable: u64,
    installed: bool,
    /// Damage that the state machine has found in its data.
    damage: Option<String>,
    /// Requests to other members, as (request, is urgent, receiver). A receiver of `None` means the leader.
    questions: Vec<(Question, bool, Option<u64>)>,
    changes: Vec<(Change, oneshot::Sender<Result<(), ProposeChangeError>>)>,
    transfer: Option<u64>,
    /// Callers that wait until another member leads.
    resignations: Vec<oneshot::Sender<()>>,
    is_full: bool,
    suggested: Option<Vec<(Option<String>, String)>>,
    stop: bool,
}

/// State of the store after its last step.
#[derive(Clone)]
struct View {
    status: Status,
    membership: Arc<Membership>,
    followers: Vec<Follower>,
}

impl Handle {
    /// Appends an entry, which must not be empty. An event reports the outcome.
    ///
    /// # Errors
    /// When too many appends are in flight, or the entry is too large.
    pub fn append(&self, leadership: Leadership, entry: Bytes) -> Result<Ticket, AppendError> {
        assert!(!entry.is_empty(), "an empty entry marks the beginning of a leader's term");
        if entry.len() > ENTRY_BYTES_MAX {
            return Err(AppendError::TooLarge);
        }
        if self.shared.in_flight.load(Ordering::Relaxed) >= APPENDS_IN_FLIGHT_MAX {
            return Err(AppendError::Full);
        }
        self.shared.in_flight.fetch_add(1, Ordering::Relaxed);
        Ok(self.tell(|inbox| {
            inbox.last_ticket += 1;
            let ticket = Ticket(inbox.last_ticket);
            inbox.appends.push((leadership, ticket, entry));
            ticket
        }))
    }

    /// Asks for a linearizable read. [`crate::Event::Readable`] answers this ticket and all earlier tickets.
    pub fn read_index(&self) -> ReadTicket {
        self.tell(|inbox| {
            inbox.last_read.0 += 1;
            inbox.last_read
        })
    }

    /// Reports the last entry that the state machine has applied, which lets the store deliver further payloads. Entries that
    /// this member appended are delivered without a payload, and need no report.
    pub fn applied(&self, index: u64) {
        self.tell(|inbox| inbox.applied = index);
    }

    /// Reports the last entry whose effects are synced in the state machine's own file. The log may be purged up to this entry.
    pub fn durable(&self, index: u64) {
        self.tell(|inbox| inbox.durable = index);
    }

    /// Reports that the snapshot of the last [`crate::Event::Install`] has durably replaced the state. This clears any damage
    /// that was reported for the old state.
    pub fn installed(&self) {
        self.tell(|inbox| (inbox.installed, inbox.damage) = (true, None));
    }

    /// Reports damage in the state machine's data. If there is another member, a copy of that member's data arrives later in an
    /// [`crate::Event::Install`].
    pub fn damaged(&self, damage: String) {
        self.tell(|inbox| inbox.damage = Some(damage));
    }

    /// Notes whether the state machine's data is readable but differs from that of the majority.
    #[doc(hidden)]
    pub fn set_differs(&self, differs: bool) {
        self.shared.differs.store(differs, Ordering::Release);
    }

    #[doc(hidden)]
    pub fn differs(&self) -> bool {
        self.shared.differs.load(Ordering::Acquire)
    }

    /// Sends a request to the leader's state machine, which is the local state machine if this member leads.
    ///
    /// # Errors
    /// The error tells whether the request was certainly not sent, or its outcome is unknown.
    pub async fn request(&self, body: Bytes) -> Result<Bytes, RequestError> {
        self.ask(body, false).await
    }

    /// Like [`Handle::request`], for a small request with a small answer. It uses a separate connection, so large requests do not
    /// delay it.
    ///
    /// # Errors
    /// As [`Handle::request`].
    pub async fn request_urgently(&self, body: Bytes) -> Result<Bytes, RequestError> {
        self.ask(body, true).await
    }

    /// Like [`Handle::request`], to any member.
    #[doc(hidden)]
    pub async fn request_of(&self, member: u64, body: Bytes) -> Result<Bytes, RequestError> {
        let (answer, answered) = oneshot::channel();
        self.tell(|inbox| inbox.questions.push((Question { body, answer }, false, Some(member))));
        answered.await.unwrap_or(Err(RequestError::Unknown))
    }

    async fn ask(&self, body: Bytes, is_urgent: bool) -> Result<Bytes, RequestError> {
        let (answer, answered) = oneshot::channel();
        self.tell(|inbox| inbox.questions.push((Question { body, answer }, is_urgent, None)));
        self.shared.requests[usize::from(is_urgent)]
            .of(async { answered.await.unwrap_or(Err(RequestError::Unknown)) })
            .await
    }

    /// Changes the membership, and returns when the change is in force. Only the leader can do this.
    ///
    /// # Errors
    /// When the change isn't possible or would cost the cluster its quorum.
    pub async fn change(&self, change: Change) -> Result<(), ProposeChangeError> {
        let (answer, answered) = oneshot::channel();
        self.tell(|inbox| inbox.changes.push((change, answer)));
        answered.await.unwrap_or(Err(ProposeChangeError::Unknown))
    }

    /// Asks this member, if it leads, to hand the leadership to another voter. [`crate::Event::Role`] shows the result.
    pub fn transfer_leadership(&self, to: u64) {
        self.tell(|inbox| inbox.transfer = Some(to));
    }

    /// Hands the leadership to another voter, and completes when that voter leads. Completes at once if this member doesn't lead,
    /// or if no other voter is available.
    pub async fn resign(&self) {
        let (done, is_done) = oneshot::channel();
        self.tell(|inbox| inbox.resignations.push(done));
        // The sender is dropped when there is nothing to wait for.
        let _ = is_done.await;
    }

    /// Reports whether the state machine's disk is full. While it is full, a member with space takes over as leader if it can.
    pub fn set_full(&self, is_full: bool) {
        self.tell(|inbox| inbox.is_full = is_full);
    }

    /// True while the log waits for space on its disk. During that time, appends get no outcome. The state machine is woken when
    /// this value changes.
    pub fn is_stalled(&self) -> bool {
        self.shared.is_stalled.load(Ordering::Relaxed)
    }

    /// Suggests additional peer URLs at which to look for other members. Each URL comes with the name of the member to look for
    /// there, or `None` for any member. The list replaces earlier suggestions, and is not stored.
    pub fn suggest(&self, addresses: Vec<(Option<String>, String)>) {
        self.tell(|inbox| inbox.suggested = Some(addresses));
    }

    /// True if this member leads. Unlike the role events, this stays up to date while the state machine hangs.
    pub fn leads(&self) -> bool {
        self.shared.leader.load(Ordering::Relaxed) == self.shared.member
    }

    pub fn status(&self) -> Status {
        self.view(|view| view.status)
    }

    pub fn membership(&self) -> Arc<Membership> {
        self.view(|view| Arc::clone(&view.membership))
    }

    /// The progress of each other member. Empty unless this member leads.
    pub fn followers(&self) -> Vec<Follower> {
        self.view(|view| view.followers.clone())
    }

    pub fn cluster_id(&self) -> u64 {
        self.shared.cluster
    }

    pub fn member_id(&self) -> u64 {
        self.shared.member
    }

    /// Stops the store: hands over the leadership, and ends after the write that is under way. The state machine is dropped
    /// when that is done. Appends without an outcome may or may not be in the log.
    pub fn stop(&self) {
        self.tell(|inbox| inbox.stop = true);
    }

    /// Waits until the store has stopped, so that nothing writes to the log any more.
    pub fn join(&self) {
        let thread = self.shared.thread.lock().expect("no holder of the thread panics").take();
        // Ignore a panic of the thread, which has already printed its message.
        thread.map(JoinHandle::join);
    }

    fn view<T>(&self, read: impl FnOnce(&View) -> T) -> T {
        read(&self.shared.view.lock().expect("no holder of the view panics"))
    }

    fn tell<T>(&self, change: impl FnOnce(&mut Inbox) -> T) -> T {
        let result = change(&mut self.shared.inbox.lock().expect("no holder of the inbox panics"));
        self.shared.wake.notify_one();
        result
    }
}

/// A store that has read its log, and waits for the state machine.
pub struct Stopped {
    config: Config,
    ticks: usize,
    tls: Option<Tls>,
    runtime: Runtime,
    disk: Disk,
    prepared: Prepared<Disk>,
    url: Option<String>,
    founding: u64,
}

/// Reads the log.
///
/// # Errors
/// When the log can't be used, or the settings don't fit together.
///
/// # Panics
/// When it is called from an asynchronous task, because it blocks.
pub fn open(config: Config) -> Result<Stopped, OpenStoreError> {
    open_with_segments(config, SEGMENT_BYTES)
}

/// Like [`open`], with another size for the files of the log. With larger files, more of the log is kept for followers.
///
/// # Errors
/// As [`open`].
pub fn open_with_segments(config: Config, segment_bytes: usize) -> Result<Stopped, OpenStoreError> {
    let ticks = config.election.as_millis().checked_div(config.heartbeat.as_millis()).unwrap_or(0);
    if ticks < 5 {
        return Err(OpenStoreError::Timing);
    }
    let tls = config.tls.clone().map(Tls::new).transpose()?;
    let disk =
        Disk::open(&config.dir).map_err(|error| OpenStoreError::Dir { path: config.dir.clone(), error })?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(OpenStoreError::Thread)?;
    let network = PeerNetwork { tls: tls.as_ref(), listeners: &config.listeners, election: config.election };
    let start = runtime.block_on(config.start.clone().resolve(&disk, &network))?;
    let prepared = prepare(disk.clone(), &start, segment_bytes)?;
    Ok(Stopped { config, ticks: ticks as usize, tls, runtime, disk, prepared, url: None, founding: 0 })
}

impl Stopped {
    /// Sets the peer URL that this member announces to the others. The default is its URL in the membership.
    pub fn advertise(&mut self, url: Option<String>) {
        self.url = url;
    }

    /// True if this member has created the cluster together with other members, and has received no snapshot since then.
    pub fn is_cofounder(&self) -> bool {
        let start = &self.prepared.contents.start;
        let founders = Membership::decode(&start.membership[..]).unwrap_or_default().members;
        start.index == FOUNDING_INDEX && founders.len() > 1
    }

    /// Sets the digest of the initial state of a member that creates a cluster: its state before it has applied any entry.
    /// See [`crate::membership::Lineage`].
    pub fn found_on(&mut self, digest: u64) {
        self.founding = digest;
    }

    /// Index of the last purged log entry that was meant for the state machine. The state must already contain all entries up to
    /// this index.
    pub fn forgotten(&self) -> u64 {
        needed(&self.prepared.contents.start)
    }

    /// Describes the damage to the log, if it cannot be repaired for the state at `applied`. The member then needs another
    /// member's snapshot.
    pub fn damage(&self, applied: Applied) -> Option<String> {
        self.prepared.damage(applied).map(Damage::to_string)
    }

    /// True if other members have the same data. If the log is damaged, this also checks that a quorum of those members answers.
    pub fn has_others(&self) -> bool {
        let answer = || {
            let answers = self.prepared.others_answer(self.tls.as_ref(), self.config.election);
            self.prepared.contents.hole.is_none() || self.runtime.block_on(answers)
        };
        !self.config.force_new_cluster && self.prepared.has_others() && answer()
    }

    /// Starts the store. `applied` is the last entry in the state machine's own file, and events continue after it. `None` means
    /// that the state machine's data is lost and must be fetched from the other members.
    ///
    /// # Errors
    /// When the log and the state can't be used together; nothing has been changed then.
    pub fn start(
        self,
        applied: Option<Applied>,
        state_machine: Arc<dyn StateMachine>,
    ) -> Result<Handle, OpenStoreError> {
        let Stopped { config, ticks, tls, runtime, disk, prepared, url, founding } = self;
        let mut prepared = match applied {
            Some(applied) => repair(disk.clone(), prepared, applied)?,
            None => begin_anew(disk.clone(), prepared)?,
        };
        let applied = applied.unwrap_or_default();
        if config.force_new_cluster {
            prepared = force_new_cluster(disk, prepared, applied.index)?;
        }
        let Prepared { owner, log, contents, .. } = prepared;
        let settings = Settings {
            id: owner.member,
            election_ticks: ticks,
            run: std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_nanos() as u64),
            log_bytes_kept: 2 * log.segment_bytes(),
            purge_bytes: log.segment_bytes() / PURGES_PER_SEGMENT,
            message_bytes: MESSAGE_BYTES_MAX,
            learners_max: config.learners_max,
            connected_ticks: config
                .connected_for
                .map(|time| time.as_millis().div_ceil(config.heartbeat.as_millis()) as u64),
            founding,
        };
        let machine = Machine::new(settings, contents, applied)?;
        let membership = machine.membership();
        let listed = membership.member(owner.member).and_then(|member| member.peer_urls.first());
        let url = url.or(listed.cloned()).unwrap_or_default();
        let network = Network::new(owner.cluster, owner.member, url, tls, Arc::clone(&state_machine));
        let shared = Arc::new(Shared {
            inbox: Mutex::default(),
            wake: Notify::new(),
            in_flight: AtomicUsize::new(0),
            is_stalled: AtomicBool::new(false),
            differs: AtomicBool::new(false),
            leader: AtomicU64::new(machine.status().leader),
            view: Mutex::new(View { status: machine.status(), membership, followers: Vec::new() }),
            requests: Default::default(),
            thread: Mutex::default(),
            cluster: owner.cluster,
            member: owner.member,
        });
        let handle = Handle { shared: Arc::clone(&shared) };
        let task = Task::new(machine, log, network, shared, state_machine);
        let (heartbeat, listeners) = (config.heartbeat, config.listeners);
        let thread = std::thread::Builder::new()
            .name("raft".to_owned())
            .spawn(move || runtime.block_on(task.run(heartbeat, listeners)))
            .map_err(OpenStoreError::Thread)?;
        *handle.shared.thread.lock().expect("no holder of the thread panics") = Some(thread);
        Ok(handle)
    }
}

/// Ends the process of a member whose history differs from that of the other members. Its data is left unchanged.
pub fn stop_diverged(cause: &dyn std::fmt::Display, member: u64) -> ! {
    let reason = format!(
        "{cause}. The data of this member is unchanged. To keep the data of the other members, remove this member from their cluster \
         (`etcdctl member remove {member:x}`, or `k0s etcd leave --peer-address ADDRESS`) and let it join again with an empty data \
         directory. To keep the data of this member, stop the other members and start this member with force-new-cluster"
    );
    console::stop_process("stopping: this member and the others have different histories", &reason)
}
