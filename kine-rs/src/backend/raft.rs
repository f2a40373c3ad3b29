//! A store that is replicated by raft: `raftstore` orders the batches and makes them durable on a quorum, and each member keeps the
//! rows in files of its own (`rowfiles`).
//!
//! A batch is stored in the files, together with its place in the log, once it is final. They are not synced for that: after a power
//! cut the log has what is missing, because it forgets only what was synced there too (`RowWriter::synced`).
//! The driver evaluates commands on the leader only; elsewhere it absorbs what the leader has evaluated.
//!
//! A final batch can't be refused. So a member whose disk is nearly full hands the leadership to one that has space. If there is none it
//! refuses new values while the batches on their way still fit. A batch that doesn't fit nevertheless waits in the log, and the driver goes
//! on without it.

mod mailbox;
pub(super) mod rowfiles;
mod transfer;

use super::files::lock::LockFile;
use super::files::paths::directory_of;
use super::interface::{
    Appended, BATCHES_IN_FLIGHT_MAX, CommitError, Event, Listener, Log, NotNow, ReadError, ReadOrder, Rows,
    Size, Ticket,
};
use super::{Group, Opened};
use crate::apply::{Identity, Term};
use crate::batch::{Batch, LEVEL, Location, Version};
use crate::metrics::members::Members;
use crate::mvcc::State;
use crate::mvcc::image::ImageId;
use crate::os::fatal::{stop_process, stop_removed_member};
use crate::os::space::Space;
use crate::os::{tcp_socket, unix_socket};
use crate::threshold;
use bytes::Bytes;
use mailbox::Mailbox;
use raftstore::identity::{self, member_id};
use raftstore::membership::{Member, Membership};
use raftstore::vfs::Disk;
use raftstore::{Address, CommittedEntry, Handle, Install, Leadership, Role, Start, TlsFiles};
use rowfiles::{Applied, Receiver, RowFiles, RowWriter, WriteSpeed};
use std::collections::VecDeque;
use std::io;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, watch};
use transfer::Incoming;

/// Entries that are stored with one commit of the file. More are committed together only while this member catches up.
const STORED_TOGETHER_MAX: usize = 256;
/// Payloads after which the log hears that they are applied. Each report wakes its thread.
const REPORTED_BYTES_MIN: usize = raftstore::UNAPPLIED_BYTES_MAX / 256;

/// With less free space a disk counts as full. The rest is for the batches on their way, those that other members order, and the next file
/// of the log.
const SPACE_KEPT_BYTES: u64 = 64 << 20;
/// Part of it that a leader may use for new values until another member leads.
const SPACE_TO_HAND_OVER_BYTES: u64 = 32 << 20;
/// Space beyond it that a full disk must have before it no longer counts as full.
const SPACE_REGAINED_BYTES: u64 = 8 << 20;
/// Time between two looks at the free space, while there is something to do.
const SPACE_WATCHED_EVERY: Duration = Duration::from_millis(10);

/// Connections from callers that are not members, to the addresses for members, which may wait for the server. Further ones are closed.
const STRANGERS_MAX: usize = 64;

/// etcd's defaults.
const HEARTBEAT: Duration = Duration::from_millis(100);
const ELECTION: Duration = Duration::from_millis(1000);
const LEARNERS_MAX: usize = 1;

/// Settings of a member of a raft group.
#[derive(Clone, Debug, PartialEq)]
pub struct Options {
    /// Directory of the log.
    pub log_dir: PathBuf,
    /// Path of the database that this member had before it was replicated. The rows are beside it.
    pub database: PathBuf,
    /// True if rows are synced. The log always is.
    pub fsync: bool,
    pub start: Start,
    /// Go on as the only member, when the others are lost for good.
    pub force_new_cluster: bool,
    /// Peer URLs to listen on: `https://HOST:PORT`, `unix://PATH`.
    pub listen: Vec<String>,
    /// Start without an address for other members if another process has it.
    pub may_be_unreachable: bool,
    /// Certificate for the other members.
    pub tls: Option<TlsFiles>,
    pub heartbeat: Duration,
    pub election: Duration,
    /// Learners that the group may have at a time.
    pub learners_max: usize,
    /// Time for which a quorum must have been connected before a member is added or removed, see [`raftstore::Config::connected_for`].
    pub connected_for: Option<Duration>,
    /// `None`: the process ends when the other members have removed this one.
    pub removal: Option<Removal>,
    /// Kinds of records that this member knows. A test makes a member of an older release with a lower number.
    pub level: u32,
}

/// Tells a program with an embedded member that the other members have removed it. The member takes no part any more.
#[derive(Clone, Debug, Default)]
pub struct Removal(Arc<Notify>);

impl Removal {
    /// Completes when the member has been removed.
    pub async fn happened(&self) {
        self.0.notified().await;
    }
}

impl PartialEq for Removal {
    fn eq(&self, other: &Removal) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Options {
    /// A member with etcd's timing, which the others can't reach yet.
    pub fn new(database: &Path, log_dir: &Path, start: Start) -> Self {
        Options {
            log_dir: log_dir.into(),
            database: database.into(),
            fsync: true,
            start,
            force_new_cluster: false,
            listen: Vec::new(),
            may_be_unreachable: false,
            tls: None,
            heartbeat: HEARTBEAT,
            election: ELECTION,
            learners_max: LEARNERS_MAX,
            connected_for: Some(Duration::ZERO),
            removal: None,
            level: LEVEL,
        }
    }

    /// Such a member in the `--data-dir` of our `etcd`.
    pub fn in_data_dir(data_dir: &Path, start: Start) -> Self {
        Options::new(&data_dir.join("member/state.db"), &data_dir.join("member/raft"), start)
    }
}

/// Founds a group of one member. Groups with different tokens have different ids.
pub fn found_alone(name: String, peer_url: &str, token: &str) -> Start {
    let peer_urls = vec![peer_url.to_owned()];
    let id = member_id(&peer_urls, token, None);
    Start::Found { id, members: vec![Member { id, name, peer_urls, ..Member::default() }] }
}

/// The member that a log directory belongs to; `None`: it never belonged to a group.
pub fn identity(log_dir: &Path) -> io::Result<Option<identity::Identity>> {
    if !log_dir.exists() {
        return Ok(None);
    }
    identity::Identity::read(&Disk::open(log_dir)?)
}

/// Marks the directory as one that joins a group. From now on it can't found one, not even after a crash.
pub fn mark_joining(log_dir: &Path) -> io::Result<()> {
    raftstore::start::mark_joining(&Disk::open(log_dir)?)
}

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Rows(#[from] rowfiles::OpenError),
    #[error(transparent)]
    Log(#[from] raftstore::OpenStoreError),
    #[error("the identity of this member can't be read: {0}")]
    Identity(#[from] io::Error),
    #[error("can't listen on {url} for the other members: {error}")]
    Listen { url: String, error: io::Error },
}

pub fn open(options: &Options) -> Result<Opened, OpenError> {
    let rows = rowfiles::Options::beside(&options.database, options.fsync);
    let files = Arc::<RowFiles>::default();
    let lock = rowfiles::lock(&rows.dir)?;
    rowfiles::remove_received(&rows.dir)?;
    let bind = |url: &String| match bind(url) {
        Err(error) if options.may_be_unreachable && error.kind() == io::ErrorKind::AddrInUse => {
            tracing::warn!(url, "another process listens there: other members can't reach this one");
            None
        }
        bound => Some(bound.map_err(|error| OpenError::Listen { url: url.clone(), error })),
    };
    let config = raftstore::Config {
        dir: options.log_dir.clone(),
        start: options.start.clone(),
        force_new_cluster: options.force_new_cluster,
        heartbeat: options.heartbeat,
        election: options.election,
        listeners: options.listen.iter().filter_map(bind).collect::<Result<_, _>>()?,
        tls: options.tls.clone(),
        learners_max: options.learners_max,
        connected_for: options.connected_for,
    };
    let (opened, applied, log) = if let Some(identity::Identity::Member(_)) = identity(&options.log_dir)? {
        // The log says what the rows must have.
        let log = open_log(config)?;
        let (opened, applied) = open_rows(options, &rows, &files, lock, &log)?;
        (opened, applied, log)
    } else {
        // A database that can't be taken over must leave no log.
        let opened = rowfiles::open(&rows, &options.database, files.clone(), lock, 0)?;
        let applied = applied(&opened.state);
        (opened, Some(applied), open_log(config)?)
    };
    let rowfiles::Opened { writer, state, images } = opened;
    let metrics = Arc::<Members>::default();
    let (has_leader, leader) = watch::channel(false);
    let (stranger, strangers) = mpsc::channel(STRANGERS_MAX);
    let mailbox = Arc::new(Mailbox::new(rows.clone(), files.clone(), metrics.clone(), stranger));
    let group = log.start(applied, mailbox.clone())?;
    let store = group.clone();
    files.on_damage(move |damage| store.damaged(damage.to_owned()));
    let identity = Identity {
        cluster_id: group.cluster_id(),
        member_id: group.member_id(),
        term: Term::new(state.term),
    };
    let mut storage = Replicated {
        group: group.clone(),
        mailbox,
        database: options.database.clone(),
        log_dir: options.log_dir.clone(),
        removal: options.removal.clone(),
        options: rows,
        rows: Some(writer),
        files: files.clone(),
        role: Role::NoLeader { term: state.term },
        leader: 0,
        has_leader,
        term: identity.term.clone(),
        metrics: metrics.clone(),
        appended: VecDeque::new(),
        events: VecDeque::new(),
        unstored: Vec::new(),
        unreported_bytes: 0,
        is_full: false,
        free_bytes: u64::MAX,
        watched_at: None,
        synced: 0,
        is_alone: false,
        own_level: options.level,
        level: 0,
    };
    storage.know(&group.membership());
    let reads: Arc<dyn ReadOrder> = Arc::new(Reads(group.clone()));
    Ok(Opened {
        storage: Box::new(storage),
        reader: files,
        state,
        identity,
        images: Some(images),
        reads: Some(reads),
        deadlines: None,
        metrics: Some(metrics.registry.clone()),
        group: Some(Group {
            handle: group,
            level: options.level,
            has_leader: leader,
            election: options.election,
            ttl_min_seconds: ttl_min_seconds(options.heartbeat, options.election),
            metrics,
            strangers: Mutex::new(Some(strangers)),
        }),
    })
}

/// With small thresholds the log is small, too: it forgets entries soon, and a member that was down needs a snapshot.
fn open_log(config: raftstore::Config) -> Result<raftstore::Stopped, raftstore::OpenStoreError> {
    const SMALL_SEGMENT_BYTES: usize = 64 << 10;
    let segment_bytes =
        if threshold::are_small() { SMALL_SEGMENT_BYTES } else { raftstore::log::SEGMENT_BYTES };
    raftstore::open_with_segments(config, segment_bytes)
}

/// Makes the rows of a member that has never started, of what `fill` puts into them. Its first start founds a group with them.
pub fn create<T, E: From<super::OpenError>>(
    options: &Options,
    fill: impl FnOnce(&mut Receiver) -> Result<T, E>,
) -> Result<T, E> {
    let failed = |error: rowfiles::OpenError| super::OpenError::from(error);
    let rows = rowfiles::Options::beside(&options.database, options.fsync);
    let _lock = rowfiles::lock(&rows.dir).map_err(failed)?;
    if rows.dir.exists() || options.database.exists() || !matches!(identity(&options.log_dir), Ok(None)) {
        return Err(super::OpenError::Occupied(directory_of(&rows.dir).display().to_string()).into());
    }
    rowfiles::remove_received(&rows.dir).map_err(failed)?;
    let mut receiver = Receiver::begin(&rows, WriteSpeed::Full).map_err(failed)?;
    let filled = fill(&mut receiver)?;
    receiver.finish(Applied::default()).and_then(|()| receiver.replace()).map_err(failed)?;
    Ok(filled)
}

/// One and a half elections in whole heartbeats, rounded up to seconds, as in etcd.
fn ttl_min_seconds(heartbeat: Duration, election: Duration) -> i64 {
    let heartbeats = election.as_millis() / heartbeat.as_millis();
    (3 * heartbeats / 2 * heartbeat.as_millis()).div_ceil(1000) as i64
}

fn bind(peer_url: &str) -> io::Result<raftstore::Listener> {
    match Address::parse(peer_url) {
        Some((Address::Tcp(address), _)) => {
            let mut bound = Err(io::ErrorKind::AddrNotAvailable.into());
            for address in address.to_socket_addrs()? {
                bound = bound.or_else(|_| tcp_socket::bind(address, false));
            }
            bound.map(raftstore::Listener::Tcp)
        }
        Some((Address::Unix(path), _)) => unix_socket::bind(&path).map(raftstore::Listener::Unix),
        None => Err(io::Error::new(io::ErrorKind::InvalidInput, "not the URL of a member")),
    }
}

/// Opens the rows of a member. If they are damaged or missing, and other members have the same data, they are set aside and begun anew:
/// then nothing is applied.
fn open_rows(
    options: &Options,
    rows: &rowfiles::Options,
    files: &Arc<RowFiles>,
    lock: LockFile,
    log: &raftstore::Stopped,
) -> Result<(rowfiles::Opened, Option<raftstore::Applied>), OpenError> {
    let open = |lock| rowfiles::open(rows, &options.database, files.clone(), lock, log.forgotten());
    let opened = open(lock);
    let problem = match &opened {
        Err(rowfiles::OpenError::Damaged { path }) => Some(format!("{} is damaged", path.display())),
        Ok(opened) if opened.state.index < log.forgotten() || rowfiles::is_set_aside(&rows.dir) => {
            Some(format!("{} lacks a part of the data", rows.dir.display()))
        }
        Ok(opened) => log.damage(applied(&opened.state)),
        Err(_) => None,
    };
    let Some(problem) = problem.filter(|_| log.has_others()) else {
        let opened = opened?;
        if rowfiles::is_set_aside(&rows.dir) {
            // Alone, this member would go on without any data, and the damaged files would be removed.
            return Err(rowfiles::OpenError::Damaged { path: rows.dir.clone() }.into());
        }
        let applied = applied(&opened.state);
        return Ok((opened, Some(applied)));
    };
    drop(opened);
    tracing::error!(%problem, "getting all data anew from another member");
    rowfiles::set_aside(&rows.dir)?;
    Ok((open(rowfiles::lock(&rows.dir)?)?, None))
}

/// Place in the log that a state has.
fn applied(state: &State) -> raftstore::Applied {
    raftstore::Applied { index: state.index, term: if state.index == 0 { 0 } else { state.term } }
}

struct Reads(Handle);

impl ReadOrder for Reads {
    fn ask(&self) -> u64 {
        self.0.read_index().0
    }
}

struct Replicated {
    group: Handle,
    mailbox: Arc<Mailbox>,
    database: PathBuf,
    log_dir: PathBuf,
    removal: Option<Removal>,
    options: rowfiles::Options,
    /// `None` only while the rows are replaced.
    rows: Option<RowWriter>,
    files: Arc<RowFiles>,
    role: Role,
    /// The last leader that was known.
    leader: u64,
    has_leader: watch::Sender<bool>,
    /// The term that answers to clients have.
    term: Term,
    metrics: Arc<Members>,
    /// Batches that were appended here and whose outcome is not known yet.
    appended: VecDeque<(raftstore::Ticket, Arc<Batch>)>,
    /// Events behind the batches that are not stored.
    events: VecDeque<raftstore::Event>,
    /// Final batches that are not stored yet. They stay only while the disk has no space for them.
    unstored: Vec<Final>,
    /// Payloads that the log has delivered since it heard last what is applied.
    unreported_bytes: usize,
    /// The disk is full, or nearly.
    is_full: bool,
    /// Free space, and when it was looked at last.
    free_bytes: u64,
    watched_at: Option<Instant>,
    /// The last place in the log that was reported as synced.
    synced: u64,
    /// There is no other member.
    is_alone: bool,
    /// Kinds of records that this member knows.
    own_level: u32,
    /// Kinds of records that all members know.
    level: u32,
}

/// A batch that a quorum has in its logs.
struct Final {
    applied: Applied,
    batch: Arc<Batch>,
    /// `None`: another member, or an earlier run of this one, has appended it.
    ticket: Option<Ticket>,
}

impl Replicated {
    fn rows(&mut self) -> &mut RowWriter {
        self.rows.as_mut().expect("the rows are open")
    }

    fn know(&mut self, membership: &Membership) {
        self.is_alone = membership.members.len() == 1;
        // Every release knows the first kinds. A member that was just added has not reported its level yet.
        self.level = membership.level().max(1);
    }

    /// Stores the final batches that were gathered, and reports each: an own one as durable. False: there is no space for them now.
    fn store(&mut self, report: &mut dyn FnMut(Event)) -> bool {
        let Some(last) = self.unstored.last() else { return true };
        let applied = last.applied;
        let batches: Vec<Arc<Batch>> = self.unstored.iter().map(|one| one.batch.clone()).collect();
        match self.rows().store(&batches, applied) {
            Ok(()) => {}
            Err(CommitError::Full) => return false,
            Err(error) => stop_process(&error.to_string()),
        }
        if self.unreported_bytes >= REPORTED_BYTES_MIN {
            self.unreported_bytes = 0;
            self.group.applied(applied.index);
        }
        for Final { applied: Applied { index, .. }, batch, ticket } in self.unstored.drain(..) {
            report(match ticket {
                Some(ticket) => Event::Durable { index, ticket },
                None => Event::Absorb { index, batch },
            });
        }
        true
    }

    /// Looks how much space is left on the disks of the log and of the rows.
    fn watch_space(&mut self) {
        let spaces = [&self.options.dir, &self.log_dir].into_iter().filter_map(|dir| Space::at(dir));
        self.free_bytes = spaces.map(|space| space.free).min().unwrap_or(u64::MAX);
        self.watched_at = Some(Instant::now());
    }

    /// True while a batch waits for space. No other can become durable before it.
    fn is_stuck(&self) -> bool {
        !self.unstored.is_empty() || self.group.is_stalled()
    }

    /// Notes whether the disk is full. While it is, another member leads if there is one with space.
    fn set_full(&mut self, is_full: bool) {
        self.is_full = is_full;
        self.group.set_full(is_full);
    }

    fn take_role(&mut self, role: Role) {
        let (leader, term) = match role {
            Role::Leader(Leadership { term, .. }) => (self.group.member_id(), term),
            Role::Follower { leader, term } => (leader, term),
            Role::NoLeader { term } => (self.leader, term),
        };
        self.has_leader.send_replace(!matches!(role, Role::NoLeader { .. }));
        self.term.set(term);
        if leader != self.leader {
            self.metrics.leader_changes.inc();
        }
        (self.role, self.leader) = (role, leader);
    }

    fn install(&mut self, install: Install) -> State {
        self.know(&install.membership);
        let failed = |error: &dyn std::fmt::Display| -> ! {
            stop_process(&format!("the store of another member can't be installed: {error}"))
        };
        let incoming = install.snapshot.into_any().downcast::<Incoming>();
        let incoming = incoming.expect("the mailbox has made the sink");
        drop(self.rows.take());
        let open = |lock| rowfiles::open(&self.options, &self.database, self.files.clone(), lock, 0);
        let replaced = incoming.replace().and_then(|()| rowfiles::lock(&self.options.dir));
        let opened = replaced.and_then(open).unwrap_or_else(|error| failed(&error));
        self.rows = Some(opened.writer);
        self.group.installed();
        opened.state
    }
}

impl Log for Replicated {
    fn listen(&mut self, listener: Listener) {
        self.mailbox.listen(listener);
    }

    fn term(&self) -> Option<u64> {
        match self.role {
            Role::Leader(Leadership { term, .. }) => Some(term),
            _ => None,
        }
    }

    fn level(&self) -> u32 {
        self.level
    }

    /// A member without others has one batch in flight: its log syncs batches one after the other, so more of them gain nothing. With one,
    /// all commands that arrive during a sync share the next batch, and the work that each batch costs.
    fn in_flight_max(&self) -> usize {
        let most = if self.is_alone { 1 } else { BATCHES_IN_FLIGHT_MAX };
        // Commands behind a batch that waits for space are refused at once.
        if self.is_stuck() { most + 1 } else { most }
    }

    fn begin(&mut self, report: &mut dyn FnMut(Event)) -> Result<(), NotNow> {
        // Now the published state has every batch that was stored.
        let mailbox = self.mailbox.clone();
        if let Err(error) = self.rows().rotate(|| mailbox.records()) {
            stop_process(&error.to_string());
        }
        self.events.extend(self.mailbox.take());
        if !self.take_events(report) {
            self.go_on_without_space(report);
        }
        if self.watched_at.is_none_or(|at| at.elapsed() >= SPACE_WATCHED_EVERY) {
            self.watch_space();
        }
        if !self.is_full && (self.is_stuck() || self.free_bytes < SPACE_KEPT_BYTES) {
            self.set_full(true);
            report(Event::Full);
        }
        let synced = self.rows().synced();
        if synced > self.synced {
            self.synced = synced;
            self.group.durable(synced);
        }
        match self.role {
            Role::Leader(_) => Ok(()),
            Role::Follower { leader, .. } => Err(NotNow::Leader(leader)),
            Role::NoLeader { .. } => Err(NotNow::NoLeader),
        }
    }

    fn append(&mut self, batch: &Arc<Batch>) -> Result<Appended, CommitError> {
        let Role::Leader(leadership) = self.role else { unreachable!("the turn has begun as the leader's") };
        // Deletions and compactions may use the space that is kept, because they free more.
        let may_hand_over = !self.is_alone && self.free_bytes >= SPACE_TO_HAND_OVER_BYTES;
        if self.is_stuck() || self.is_full && batch.has_values() && !may_hand_over {
            return Err(CommitError::Full);
        }
        match self.group.append(leadership, batch.encode_for(self.level)) {
            Ok(ticket) => {
                self.appended.push_back((ticket, batch.clone()));
                Ok(Appended::Pending(Ticket(ticket.0)))
            }
            Err(raftstore::AppendError::Full) => unreachable!("the driver has fewer batches in flight"),
            Err(raftstore::AppendError::TooLarge) => Err(CommitError::TooLarge),
        }
    }
}

impl Replicated {
    /// Takes in the events of the log. False: those from the first batch on that doesn't fit on the disk have to wait.
    fn take_events(&mut self, report: &mut dyn FnMut(Event)) -> bool {
        loop {
            // Batches are stored together.
            let is_batch = matches!(self.events.front(), Some(raftstore::Event::Committed { .. }));
            if (!is_batch || self.unstored.len() >= STORED_TOGETHER_MAX) && !self.store(report) {
                return false;
            }
            let Some(event) = self.events.pop_front() else { return true };
            match event {
                raftstore::Event::Committed { index, term, entry } => {
                    let (batch, ticket) = match entry {
                        CommittedEntry::Own(ticket) => {
                            let (first, batch) = self.appended.pop_front().expect("an own batch is kept");
                            assert_eq!(first, ticket, "batches become final in their order");
                            (batch, Some(Ticket(ticket.0)))
                        }
                        CommittedEntry::Other(bytes) => {
                            self.unreported_bytes += bytes.len();
                            match Batch::decode(bytes, self.own_level) {
                                Ok(batch) => (Arc::new(batch), None),
                                Err(error) => stop_process(&format!("entry {index} of the log: {error}")),
                            }
                        }
                    };
                    self.unstored.push(Final { applied: Applied { index, term }, batch, ticket });
                }
                raftstore::Event::Lost(ticket) => {
                    // The driver gives up all later ones with it, and they are reported one by one afterwards.
                    let lost = self.appended.partition_point(|(appended, _)| *appended < ticket);
                    if self.appended.get(lost).is_some_and(|(appended, _)| *appended == ticket) {
                        self.appended.truncate(lost);
                        report(Event::Lost(Ticket(ticket.0)));
                    }
                }
                raftstore::Event::Unresolved(ticket) => {
                    let unresolved = self.appended.partition_point(|(appended, _)| *appended < ticket);
                    if unresolved < self.appended.len() {
                        self.appended.truncate(unresolved);
                        report(Event::Unresolved(Ticket(ticket.0)));
                    }
                }
                raftstore::Event::Role(role) => self.take_role(role),
                raftstore::Event::Membership { index, membership } => {
                    self.know(&membership);
                    self.group.applied(index);
                }
                raftstore::Event::Removed => match &self.removal {
                    Some(removal) => removal.0.notify_one(),
                    None => stop_removed_member(),
                },
                raftstore::Event::Readable { ticket, .. } => report(Event::Readable(ticket.0)),
                raftstore::Event::Install(install) => {
                    let state = self.install(install);
                    report(Event::Replaced(Box::new(state)));
                }
            }
        }
    }

    /// Takes in what needn't wait behind a batch that doesn't fit.
    fn go_on_without_space(&mut self, report: &mut dyn FnMut(Event)) {
        let roles = self.events.iter().rev().find_map(|event| match event {
            raftstore::Event::Role(role) => Some(role.clone()),
            _ => None,
        });
        match roles {
            // A member leads only once it has stored all earlier batches.
            Some(Role::Leader(Leadership { term, .. })) => self.take_role(Role::NoLeader { term }),
            Some(role) => self.take_role(role),
            None => {}
        }
        // If this member has no others, no client has seen the effects of its own batches that still wait, so reads needn't wait for them.
        if self.is_alone && self.unstored.iter().all(|one| one.ticket.is_some()) {
            self.events.retain(|event| match event {
                raftstore::Event::Readable { ticket, .. } => {
                    report(Event::Readable(ticket.0));
                    false
                }
                _ => true,
            });
        }
    }
}

impl Rows for Replicated {
    fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
        self.rows().load(versions)
    }

    fn remove(&mut self, locations: &[Location]) -> Result<(), CommitError> {
        self.rows().remove(locations)
    }

    fn name_image(&mut self, image: ImageId) -> Result<(), CommitError> {
        self.rows().name_image(image)
    }

    fn release_space(&mut self) -> Result<bool, CommitError> {
        self.rows().release_space()
    }

    fn defragment(&mut self) -> Result<(), CommitError> {
        let mailbox = self.mailbox.clone();
        self.rows().set_garbage_apart(|| mailbox.records())?;
        self.rows().defragment()
    }

    fn tidies_when_full(&self) -> bool {
        !self.is_stuck()
    }

    fn probe_space(&mut self) -> Result<(), CommitError> {
        self.watch_space();
        if self.is_stuck() || self.free_bytes < SPACE_KEPT_BYTES + SPACE_REGAINED_BYTES {
            return Err(CommitError::Full);
        }
        self.rows().probe_space()?;
        self.set_full(false);
        Ok(())
    }

    fn size(&self) -> Size {
        self.rows.as_ref().map_or(Size::default(), Rows::size)
    }
}

impl Drop for Replicated {
    fn drop(&mut self) {
        self.group.stop();
        self.group.join();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_lease_follows_the_election_timeout() {
        let ttl_min = |heartbeat, election| {
            ttl_min_seconds(Duration::from_millis(heartbeat), Duration::from_millis(election))
        };
        assert_eq!([ttl_min(100, 1000), ttl_min(500, 5000), ttl_min(10, 100)], [2, 8, 1]);
    }
}
