//! Connections to the other members: one task for each member and channel, and a listener.
//!
//! [`crate::store`] hands messages in and takes [`Arrival`]s out. Raft tolerates lost messages, so if a queue is full or a
//! connection is broken, the messages are dropped and the loss is reported. All tasks run on the store's thread, so a message
//! costs no thread switch.

pub mod connection;
mod race;
mod remote;
pub mod requests;
pub mod roster;
pub mod tls;
pub mod transfer;

pub use remote::Remote;

use crate::event::Install;
use crate::membership::Membership;
use crate::request::{Question, RequestError};
use crate::socket::{Accepting, Listener, Socket};
use crate::state_machine::{Measured, StateMachine};
use crate::wire;
use backoff::Backoff;
use bytes::BytesMut;
use connection::{
    Channel, ConnectError, Connection, Frames, Greeting, Refusal, accept, explained, may_be_member, put_frame,
};
use prost::Message as _;
use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tls::Tls;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

/// Most messages queued for one member on one channel. Further messages are dropped, and raft recovers from that.
const QUEUE_MESSAGES_MAX: usize = 1024;

/// Most received messages queued for the store. When the queue is full, reading pauses, and the senders' queues fill.
const ARRIVALS_MAX: usize = 1024;

/// Limit on connections from other members, counted once the greeting (the first message) is complete. Further connections are
/// closed.
const CONNECTIONS_MAX: usize = 256;

/// Limit on callers that have not completed their greeting (the first message). When another caller arrives, the oldest caller
/// is disconnected. Members send their greeting at once, so silent callers cannot lock a member out.
const CALLERS_MAX: usize = 64;

/// Most file descriptors that a member's connections use, including an allowance for outgoing connections.
pub const FILES_MAX: usize = CONNECTIONS_MAX + CALLERS_MAX + 64;

/// Pauses between attempts to connect.
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// Pause after a connection could not be accepted.
const ACCEPT_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// Shortest time between two warnings about refused connections. Refusals in between are logged as debug messages.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Largest send buffer that is kept for reuse. A buffer that has grown beyond this size is freed.
const BUFFER_BYTES_KEPT: usize = 256 << 10;

/// Entries count as arriving if at least this many bytes, about one full packet, arrive between two ticks. Smaller packets prove
/// nothing, because they also pass a link with a wrong MTU.
const ARRIVING_BYTES_MIN: usize = 1000;

/// Messages and news from other members.
pub enum Arrival {
    Message(wire::Message),
    /// Member `from` has opened a connection, and can be reached at `url`.
    Connected {
        from: u64,
        url: String,
    },
    /// A connection from member `from` has ended.
    Disconnected {
        from: u64,
        /// True if the other side has closed the connection, as happens when a process exits. In contrast, an outage ends a
        /// connection with an error.
        was_closed: bool,
    },
    /// The member's process has exited: its machine answers, but nothing listens at its address.
    Exited(u64),
    /// A message to the member with this id was dropped.
    Unreachable(u64),
    /// Member `by` says that the local member has been removed.
    Removed {
        by: u64,
        /// True if the report needs no confirmation by a second member.
        is_certain: bool,
    },
    /// The leader has sent a complete snapshot.
    Snapshot {
        from: u64,
        term: u64,
        install: Install,
    },
    /// The transfer of a snapshot to member `to` has finished or failed.
    SnapshotSent {
        to: u64,
        result: Result<(), ()>,
    },
}

/// State that all connections of this member share.
pub struct Local {
    pub cluster: u64,
    pub member: u64,
    /// Address of this member for the others.
    pub url: String,
    pub tls: Option<Tls>,
    pub state_machine: Arc<dyn StateMachine>,
    pub arrivals: mpsc::Sender<Arrival>,
    membership: Mutex<Membership>,
    members_changed: watch::Sender<()>,
    /// The received part of an interrupted snapshot transfer. The connection that receives chunks holds the lock.
    partial: tokio::sync::Mutex<Option<transfer::Partial>>,
    /// Notified each time that a new connection starts to send a snapshot.
    snapshot_connected: watch::Sender<()>,
    /// Term of the newest leader that has sent a snapshot. Snapshots from earlier leaders are refused.
    snapshot_term: AtomicU64,
    /// Bytes that have arrived on connections for entries since the last tick.
    entry_bytes: AtomicUsize,
    /// When the last warning of a refused connection was logged.
    warned_at: Mutex<Option<Instant>>,
}

pub struct Network {
    local: Arc<Local>,
    peers: BTreeMap<u64, Peer>,
    pub arrivals: mpsc::Receiver<Arrival>,
    tasks: JoinSet<()>,
    /// Running snapshot transfers, by receiver.
    snapshots: BTreeMap<u64, JoinSet<()>>,
}

/// Queues to one member. The tasks that serve the queues end when this value is dropped.
struct Peer {
    urgent: mpsc::Sender<wire::Message>,
    entries: mpsc::Sender<wire::Message>,
    /// Queues of requests, as `[ordinary, urgent]`.
    requests: [Asking; 2],
    remote: Remote,
    _tasks: JoinSet<()>,
    /// The task that finds out whether the member has exited.
    checking: JoinSet<()>,
}

impl Peer {
    fn new(remote: Remote) -> Peer {
        let mut tasks = JoinSet::new();
        let (urgent, queue) = mpsc::channel(QUEUE_MESSAGES_MAX);
        tasks.spawn(feed(remote.clone(), Channel::Urgent, queue));
        let (entries, queue) = mpsc::channel(QUEUE_MESSAGES_MAX);
        tasks.spawn(feed(remote.clone(), Channel::Entries, queue));
        let requests = Asking::both(&remote);
        Peer { urgent, entries, requests, remote, _tasks: tasks, checking: JoinSet::new() }
    }

    /// Ends all requests without an answer: their outcome is unknown.
    fn hang_up(&mut self) {
        self.requests = Asking::both(&self.remote);
    }
}

/// A queue of requests. The task that sends the requests ends when the queue is dropped.
struct Asking {
    queue: mpsc::Sender<Question>,
    _task: JoinSet<()>,
}

impl Asking {
    fn both(remote: &Remote) -> [Asking; 2] {
        std::array::from_fn(|_| {
            let ((queue, questions), mut task) = (mpsc::channel(requests::REQUESTS_MAX), JoinSet::new());
            task.spawn(requests::ask(remote.clone(), questions));
            Asking { queue, _task: task }
        })
    }
}

impl Network {
    pub fn new(
        cluster: u64,
        member: u64,
        url: String,
        tls: Option<Tls>,
        state_machine: Arc<dyn StateMachine>,
    ) -> Network {
        let (sender, arrivals) = mpsc::channel(ARRIVALS_MAX);
        let local = Local {
            cluster,
            member,
            url,
            tls,
            state_machine,
            arrivals: sender,
            membership: Mutex::default(),
            members_changed: watch::Sender::new(()),
            partial: Default::default(),
            snapshot_connected: watch::Sender::new(()),
            snapshot_term: AtomicU64::new(0),
            entry_bytes: AtomicUsize::new(0),
            warned_at: Mutex::default(),
        };
        Network {
            local: Arc::new(local),
            peers: BTreeMap::new(),
            arrivals,
            tasks: JoinSet::new(),
            snapshots: BTreeMap::new(),
        }
    }

    /// Accepts connections from other members. Must be called on the store's runtime.
    pub fn listen(&mut self, listener: Listener) -> std::io::Result<()> {
        self.tasks.spawn(listen(Accepting::new(listener)?, Arc::clone(&self.local)));
        Ok(())
    }

    /// Updates the membership. Removed members are refused from now on.
    pub fn set_members(&mut self, membership: &Membership) {
        self.local.membership.lock().expect("no holder of the membership panics").clone_from(membership);
        self.local.members_changed.send_replace(());
    }

    /// Connects to new members, updates the addresses of known members, and forgets the members that are not listed.
    pub fn set_contacts(&mut self, contacts: BTreeMap<u64, Vec<String>>) {
        self.peers.retain(|id, _| contacts.contains_key(id));
        for (id, urls) in contacts {
            match self.peers.get(&id) {
                Some(peer) => peer.remote.readdress(urls),
                None => drop(self.peers.insert(id, Peer::new(Remote::new(&self.local, id, urls)))),
            }
        }
    }

    /// Skips the backoff and reconnects at once. Called when a member that was unreachable has just connected to this member.
    pub fn call_back(&self, id: u64) {
        if let Some(peer) = self.peers.get(&id) {
            peer.remote.is_back.notify_waiters();
        }
    }

    /// Checks whether a member that closed its connection has exited. If it has, an [`Arrival::Exited`] follows.
    pub fn check_for_exit(&mut self, id: u64) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.checking = JoinSet::new();
            peer.checking.spawn(peer.remote.clone().check_for_exit());
        }
    }

    /// True if entries, or parts of an entry, have arrived since the last call.
    pub fn entries_arrive(&self) -> bool {
        self.local.entry_bytes.swap(0, Ordering::Relaxed) >= ARRIVING_BYTES_MIN
    }

    /// Fails the pending requests to a member that no longer leads. That member may be unreachable, so its answers might never come.
    pub fn hang_up(&mut self, id: u64) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.hang_up();
        }
    }

    /// Queues a message. Returns false if it was dropped.
    pub fn send(&self, message: wire::Message) -> bool {
        let Some(peer) = self.peers.get(&message.to) else { return false };
        let queue = if message.is_urgent() { &peer.urgent } else { &peer.entries };
        queue.try_send(message).is_ok()
    }

    /// Queues a request to another member. If that is not possible, the request fails with [`RequestError::NotSent`].
    pub fn request(&self, to: u64, question: Question, is_urgent: bool) {
        match self.peers.get(&to) {
            Some(peer) => {
                if let Err(mpsc::error::TrySendError::Full(question)) =
                    peer.requests[usize::from(is_urgent)].queue.try_send(question)
                {
                    question.fail(RequestError::NotSent);
                }
            }
            None => question.fail(RequestError::NotSent),
        }
    }

    /// Begins to send a snapshot, replacing any earlier transfer to that member. [`Arrival::SnapshotSent`] reports its end.
    pub fn send_snapshot(&mut self, to: u64, departure: transfer::Departure) {
        let remote = self.peers.get(&to).map(|peer| peer.remote.clone());
        let remote = remote.unwrap_or_else(|| Remote::new(&self.local, to, Vec::new()));
        let mut sending = JoinSet::new();
        sending.spawn(transfer::send(remote, departure));
        self.snapshots.insert(to, sending);
    }

    /// Cancels all outgoing snapshots, because this member no longer leads.
    pub fn stop_snapshots(&mut self) {
        self.snapshots.clear();
    }
}

/// Sends the queue's messages, connecting as often as necessary.
async fn feed(remote: Remote, channel: Channel, mut queue: mpsc::Receiver<wire::Message>) {
    let mut reconnect = RECONNECT;
    // The failure that was logged last.
    let mut logged = None;
    loop {
        let refused = match remote.connect(channel).await {
            Ok(connection) => {
                tracing::debug!(member = format_args!("{:x}", remote.id), ?channel, "connected");
                match write(&remote, connection, &mut queue).await {
                    Ok(()) => return,
                    // In TLS 1.3 a client learns only after the handshake that its certificate was refused.
                    Err(error) if error.kind() == ErrorKind::PermissionDenied => Some(error.into()),
                    Err(_) => None,
                }
            }
            Err(error) => Some(error),
        };
        match refused {
            None => (reconnect, logged) = (RECONNECT, None),
            Some(error) if channel == Channel::Urgent => {
                let is_of_network = match &error {
                    ConnectError::Io(error) => {
                        !matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidData)
                    }
                    error => matches!(error, ConnectError::Timeout),
                };
                let error = error.to_string();
                // Log the first failure. After that, log only refusals that differ from the last logged failure. Different network errors
                // alternate, so logging each change of the error would fill the log.
                if logged.as_ref().is_none_or(|logged| *logged != error && !is_of_network) {
                    tracing::warn!(member = format_args!("{:x}", remote.id), error = %error, "cannot reach another member");
                    logged = Some(error);
                }
            }
            Some(_) => {}
        }
        // Drop the queued messages, which will be out of date when the connection is back.
        while queue.try_recv().is_ok() {}
        if remote.local.arrivals.send(Arrival::Unreachable(remote.id)).await.is_err() {
            return;
        }
        tokio::time::timeout(reconnect.next_pause(), remote.is_back.notified()).await.ok();
    }
}

/// Writes messages until the queue is closed. Fails if the connection ends first.
async fn write(
    remote: &Remote,
    connection: Connection,
    queue: &mut mpsc::Receiver<wire::Message>,
) -> std::io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(connection);
    let mut buffer = BytesMut::new();
    let mut messages = Vec::new();
    loop {
        let count = tokio::select! {
            count = queue.recv_many(&mut messages, 64) => count,
            // The other side never sends on this channel, so a read returns only when the connection ends.
            end = reader.read_u8() => {
                return Err(end.map_or_else(explained, |_| ErrorKind::InvalidData.into()));
            }
        };
        if count == 0 {
            return Ok(());
        }
        let mut rest = messages.drain(..).peekable();
        while let Some(message) = rest.next() {
            put_frame(&mut buffer, |buffer| message.encode(buffer).expect("the buffer grows"));
            if rest.peek().is_none() || buffer.len() > BUFFER_BYTES_KEPT {
                remote.local.state_machine.observe(Measured::Sent { to: remote.id, bytes: buffer.len() });
                writer.write_all_buf(&mut buffer).await?;
            }
        }
        writer.flush().await?;
        if buffer.capacity() > BUFFER_BYTES_KEPT {
            buffer = BytesMut::new();
        }
    }
}

async fn listen(listener: Accepting, local: Arc<Local>) {
    let (mut greeting, mut serving) = (JoinSet::new(), JoinSet::new());
    // Callers that are still greeting, oldest first.
    let mut callers = VecDeque::<AbortHandle>::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(socket) => {
                    callers.retain(|caller| !caller.is_finished());
                    if callers.len() >= CALLERS_MAX {
                        callers.pop_front().expect("there are so many").abort();
                    }
                    callers.push_back(greeting.spawn(greet(Arc::clone(&local), socket)));
                }
                Err(error) => {
                    // The usual cause is a lack of file descriptors.
                    tracing::warn!(%error, "cannot accept a connection from another member");
                    tokio::time::sleep(ACCEPT_AGAIN_AFTER).await;
                }
            },
            Some(greeted) = greeting.join_next() => {
                let Ok(Some((greeting, connection))) = greeted else { continue };
                if serving.len() < CONNECTIONS_MAX {
                    serving.spawn(serve(Arc::clone(&local), greeting, connection));
                } else {
                    let text = "there are too many connections from other members";
                    let error = std::io::Error::new(ErrorKind::PermissionDenied, text);
                    local.log_refusal(&format!("member {:x}", greeting.from), &error);
                }
            }
            Some(_) = serving.join_next() => {}
        }
    }
}

/// Returns a member's greeting and its connection. A caller that is not a member is passed to `StateMachine::stranger`.
async fn greet(local: Arc<Local>, socket: Socket) -> Option<(Greeting, Connection)> {
    if !may_be_member(&socket).await {
        local.state_machine.stranger(socket);
        return None;
    }
    let caller = socket.caller();
    let greeted = accept(socket, local.tls.as_ref(), |greeting| local.check(greeting)).await;
    greeted.inspect_err(|error| local.log_refusal(&caller, error)).ok()
}

impl Local {
    fn check(&self, greeting: &Greeting) -> Result<(), Refusal> {
        if greeting.channel == Channel::Roster {
            return Ok(());
        }
        if greeting.cluster != self.cluster {
            return Err(Refusal::OtherCluster);
        }
        if greeting.to != self.member {
            return Err(Refusal::OtherMember);
        }
        if self.has_removed(greeting.from) { Err(Refusal::Removed) } else { Ok(()) }
    }

    /// Logs a refused connection. Warnings are rate-limited, because anyone who can connect can cause them.
    fn log_refusal(&self, caller: &str, error: &std::io::Error) {
        let mut warned_at = self.warned_at.lock().expect("no holder of the time panics");
        let is_news = warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if error.kind() == ErrorKind::PermissionDenied && is_news {
            *warned_at = Some(Instant::now());
            tracing::warn!(caller, %error, "refused a connection on the peer address");
        } else {
            tracing::debug!(caller, %error, "refused a connection on the peer address");
        }
    }

    fn has_removed(&self, id: u64) -> bool {
        self.membership.lock().expect("no holder of the membership panics").removed.contains(&id)
    }
}

async fn serve(local: Arc<Local>, greeting: Greeting, connection: Connection) {
    let from = greeting.from;
    // A member has several connections. Only the one for `Channel::Urgent` decides whether the member counts as connected.
    let is_urgent = greeting.channel == Channel::Urgent;
    if is_urgent {
        local.state_machine.observe(Measured::Connected { here: local.member, from });
        let _ = local.arrivals.send(Arrival::Connected { from, url: greeting.url }).await;
    }
    let mut changes = local.members_changed.subscribe();
    let result = match greeting.channel {
        // A removed member gets no heartbeats, so it sends nothing. Closing this connection makes it reconnect, and the
        // refusal then tells it that it was removed.
        Channel::Urgent => tokio::select! {
            read = read(&local, from, connection) => read,
            _ = changes.wait_for(|()| local.has_removed(from)) => Ok(()),
        },
        Channel::Entries => read(&local, from, Counted { connection, bytes: &local.entry_bytes }).await,
        Channel::Requests => requests::answer(&local, from, connection).await,
        Channel::Roster => roster::answer(&local, connection).await,
        Channel::Snapshots => transfer::receive(&local, from, connection).await,
    };
    let was_closed = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::UnexpectedEof);
    if let Err(error) = result {
        match greeting.channel {
            // An orderly close is not a failure, because that is what happens when a member's process exits.
            Channel::Urgent | Channel::Entries if !was_closed => {
                local.state_machine.observe(Measured::NotReceived { from });
            }
            Channel::Snapshots => local.state_machine.observe(Measured::SnapshotNotReceived { from }),
            _ => {}
        }
        tracing::debug!(member = format_args!("{from:x}"), channel = ?greeting.channel, %error, "a peer connection was closed");
    }
    if is_urgent {
        local.state_machine.observe(Measured::Disconnected { here: local.member, from });
        let _ = local.arrivals.send(Arrival::Disconnected { from, was_closed }).await;
    }
}

/// A connection that counts the bytes that are read from it.
struct Counted<'a> {
    connection: Connection,
    bytes: &'a AtomicUsize,
}

impl AsyncRead for Counted<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let before = buffer.filled().len();
        let result = Pin::new(&mut self.connection).poll_read(context, buffer);
        self.bytes.fetch_add(buffer.filled().len() - before, Ordering::Relaxed);
        result
    }
}

async fn read(local: &Local, from: u64, connection: impl AsyncRead + Unpin) -> std::io::Result<()> {
    let mut frames = Frames::new(connection);
    loop {
        let frame = frames.next().await?;
        local.state_machine.observe(Measured::Received { from, bytes: frame.len() });
        let message = wire::Message::decode(frame)?;
        if message.kind == wire::PROBE {
            // Do not count a probe's bytes as arriving entries.
            local.entry_bytes.store(0, Ordering::Relaxed);
        }
        // Each message must come from the member that the connection belongs to. A removed member is disconnected, and learns
        // of its removal when it connects again.
        if message.from != from
            || local.has_removed(from)
            || local.arrivals.send(Arrival::Message(message)).await.is_err()
        {
            return Ok(());
        }
    }
}
