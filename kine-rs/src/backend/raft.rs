//! A store that is replicated by raft: `raftstore` orders the batches and makes them durable on a quorum, and each member keeps
//! the rows in files of its own (`rowfiles`).
//!
//! A batch is *final* once raft has committed it. It is then written to the row files, together with its position in the log.
//! The files are not synced for each batch: after a power cut the log still has the missing batches, because it purges only
//! entries that are synced in the row files (`RowWriter::synced`). The driver evaluates commands only on the leader. On other
//! members, the driver applies ("absorbs") the batches that the leader has evaluated.
//!
//! A final batch cannot be refused. So a leader whose disk is nearly full hands the leadership to a member that has space. If
//! no member has space, the leader refuses new values early enough that the batches in flight still fit. If a batch does not
//! fit all the same, the batch waits in the log, and the driver continues without it.

pub(super) mod continuation;
pub(super) mod data_dir;
mod evidence;
mod founding;
mod mailbox;
mod open;
mod options;
mod pulse;
pub(super) mod rowfiles;
#[cfg(test)]
mod simulated;
mod transfer;

pub use data_dir::identity;
pub use evidence::evidence_directory;
pub use open::{OpenError, create, mark_joining, open};
pub use options::{Options, Removal, Suggestions, found_alone};
pub use transfer::received_bytes;

use super::interface::{
    Appended, BATCHES_IN_FLIGHT_MAX, CommitError, Event, Listener, Log, NotNow, ReadError, Rows, Size, Ticket,
};
use crate::apply::Term;
use crate::batch::{Batch, Link, Location, Version};
use crate::metrics::members::Members;
use crate::mvcc::State;
use crate::mvcc::image::ImageId;
use crate::os::fatal::{stop_process, stop_removed_member};
use crate::os::space::Space;
use bytes::Bytes;
use mailbox::Mailbox;
use raftstore::membership::Membership;
use raftstore::{CommittedEntry, Handle, Install, Leadership, Role};
use rowfiles::Applied;
use rowfiles::{RowFiles, RowWriter};
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use transfer::Incoming;

/// Limit on the log entries that are stored with one commit record. The limit is reached only while this member catches up.
const STORED_TOGETHER_MAX: usize = 256;
/// The log is told which entries have been applied only after this many payload bytes, because each such report wakes the
/// log's thread.
const REPORTED_BYTES_MIN: usize = raftstore::UNAPPLIED_BYTES_MAX / 256;

/// A disk with less free space than this counts as full. The reserve is for batches in flight, batches from another leader,
/// and the next file of the log.
const SPACE_KEPT_BYTES: u64 = 64 << 20;
/// A leader whose disk counts as full still accepts new values while this much space is free, so that writes continue until
/// another member leads.
const SPACE_TO_HAND_OVER_BYTES: u64 = 32 << 20;
/// Free space beyond `SPACE_KEPT_BYTES` that a full disk must have before it no longer counts as full.
const SPACE_REGAINED_BYTES: u64 = 8 << 20;
/// Interval between checks of the free space while the driver is active.
const SPACE_WATCHED_EVERY: Duration = Duration::from_millis(10);

struct Replicated {
    group: Handle,
    mailbox: Arc<Mailbox>,
    database: PathBuf,
    log_dir: PathBuf,
    removal: Option<Removal>,
    options: rowfiles::Options,
    /// `None` only while the rows are being replaced by a store from another member.
    rows: Option<RowWriter>,
    files: Arc<RowFiles>,
    role: Role,
    /// The last leader that was known.
    leader: u64,
    has_leader: watch::Sender<bool>,
    /// The term that is reported in replies to clients.
    term: Term,
    metrics: Arc<Members>,
    /// The revision, next location and checksum at the end of the history so far. The next committed batch must continue from here.
    link: Link,
    /// Batches that this member has appended and whose outcome is not known yet. The `Link` of each batch has the revision, next
    /// location and checksum after that batch.
    appended: VecDeque<(raftstore::Ticket, Arc<Batch>, Link)>,
    /// Events from the log that are queued behind the batches in `unstored`.
    events: VecDeque<raftstore::Event>,
    /// Committed batches that are not in the row files yet. They stay here only while the disk has no space for them.
    unstored: Vec<Final>,
    /// Payload bytes that the log has delivered since this member last reported which entries it has applied.
    unreported_bytes: usize,
    /// The disk is full, or nearly.
    is_full: bool,
    /// Free disk space as of `watched_at`.
    free_bytes: u64,
    watched_at: Option<Instant>,
    /// The last log index that was reported to the log as synced.
    synced: u64,
    /// The member was started with `force_new_cluster`, to continue alone with its own data.
    is_forced: bool,
    /// True if this member has skipped a log entry that does not continue its data. That happens only with `force_new_cluster`.
    has_skipped: bool,
    /// True if the last pass of the driver's loop has replaced this member's data, because the data differed from the majority's.
    is_repaired: bool,
    /// There is no other member.
    is_alone: bool,
    /// This member's format level, which says which kinds of stored records it can read.
    own_level: u32,
    /// The lowest format level among all members.
    level: u32,
}

/// A batch that is stored in the logs of a quorum of members.
struct Final {
    applied: Applied,
    batch: Arc<Batch>,
    /// `None` if another member, or an earlier run of this member, appended the batch.
    ticket: Option<Ticket>,
}

impl Replicated {
    fn rows(&mut self) -> &mut RowWriter {
        self.rows.as_mut().expect("the rows are open")
    }

    fn know(&mut self, membership: &Membership) {
        self.is_alone = membership.members.len() == 1;
        // Use at least level 1, which every release can read. A member that was just added has not reported its level yet.
        self.level = membership.level().max(1);
    }

    /// Stores the committed batches in `unstored`. Reports each batch as `Durable` if this member appended it, and otherwise as
    /// `Absorb`. Returns false if the disk has no space for the batches.
    fn store(&mut self, report: &mut dyn FnMut(Event)) -> bool {
        let Some(last) = self.unstored.last() else { return true };
        let applied = last.applied;
        let batches: Vec<Arc<Batch>> = self.unstored.iter().map(|one| one.batch.clone()).collect();
        // A lone member stores no checksum, because no other member can send it a different history.
        let checksum = self.link.checksum.filter(|_| !self.is_alone);
        match self.rows().store(&batches, applied, checksum) {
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

    /// Measures the free space on the disks of the log and of the rows.
    fn watch_space(&mut self) {
        let spaces = [&self.options.dir, &self.log_dir].into_iter().filter_map(|dir| Space::at(dir));
        self.free_bytes = spaces.map(|space| space.free).min().unwrap_or(u64::MAX);
        self.watched_at = Some(Instant::now());
    }

    /// True while a batch waits for disk space. No later batch can become durable before it.
    fn is_stuck(&self) -> bool {
        !self.unstored.is_empty() || self.group.is_stalled()
    }

    /// Records whether the disk is full. A member with a full disk leaves the leadership to a member with free space, if such a
    /// member exists.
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
            stop_process(&format!("cannot install the data that was received from another member: {error}"))
        };
        let incoming = install.snapshot.into_any().downcast::<Incoming>();
        let incoming = incoming.expect("the mailbox has made the sink");
        drop(self.rows.take());
        if self.group.differs() {
            evidence::keep(&self.database);
            self.is_repaired = true;
            self.mailbox.wake();
        }
        let open = |lock| rowfiles::open(&self.options, &self.database, self.files.clone(), lock, 0);
        let replaced = incoming.replace().and_then(|()| rowfiles::lock(&self.options.dir));
        let opened = replaced.and_then(open).unwrap_or_else(|error| failed(&error));
        self.link = opened.link;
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

    fn batch_bytes_max(&self) -> Option<usize> {
        Some(raftstore::log::ENTRY_BYTES_MAX)
    }

    /// A lone member has only one batch in flight. Its log syncs batches one after the other, so more batches would gain nothing.
    /// With one batch, all commands that arrive during a sync go into the next batch, and share the cost of its sync.
    fn in_flight_max(&self) -> usize {
        let most = if self.is_alone { 1 } else { BATCHES_IN_FLIGHT_MAX };
        // Allow one more batch while a batch waits for disk space, so that later commands are refused at once.
        if self.is_stuck() { most + 1 } else { most }
    }

    fn begin(&mut self, report: &mut dyn FnMut(Event)) -> Result<(), NotNow> {
        // When the driver begins a turn (one pass of its loop), the published state has every batch that was stored.
        let mailbox = self.mailbox.clone();
        mailbox.pulse.turn();
        if std::mem::take(&mut self.is_repaired) {
            self.group.set_differs(false);
        }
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
        // Deletions and compactions may use the reserved space, because they free more than they take.
        let may_hand_over = !self.is_alone && self.free_bytes >= SPACE_TO_HAND_OVER_BYTES;
        if self.is_stuck() || self.is_full && batch.has_values() && !may_hand_over {
            return Err(CommitError::Full);
        }
        let follows = self.appended.back().map_or(self.link, |(.., link)| *link);
        let encoded = batch.encode_after(self.level, Some(follows));
        let link = follows.after(batch, &encoded);
        match self.group.append(leadership, encoded) {
            Ok(ticket) => {
                self.appended.push_back((ticket, batch.clone(), link));
                Ok(Appended::Pending(Ticket(ticket.0)))
            }
            Err(raftstore::AppendError::Full) => unreachable!("the driver has fewer batches in flight"),
            Err(raftstore::AppendError::TooLarge) => Err(CommitError::TooLarge),
        }
    }
}

impl Replicated {
    /// Processes the log's events in order. Returns false if a batch does not fit on the disk: that batch and all later events
    /// must wait.
    fn take_events(&mut self, report: &mut dyn FnMut(Event)) -> bool {
        loop {
            // Consecutive batches are stored together.
            let is_batch = matches!(self.events.front(), Some(raftstore::Event::Committed { .. }));
            if (!is_batch || self.unstored.len() >= STORED_TOGETHER_MAX) && !self.store(report) {
                return false;
            }
            let Some(event) = self.events.pop_front() else { return true };
            // If this member appended a batch after losing the leadership, the log reports that batch as lost only after the next
            // leader's batches. The driver must learn of the loss before it applies the next leader's batches.
            if let raftstore::Event::Committed { entry: CommittedEntry::Other(_), .. }
            | raftstore::Event::Install(_) = event
                && let Some(&(first, ..)) = self.appended.front()
            {
                self.appended.clear();
                report(Event::Lost(Ticket(first.0)));
            }
            match event {
                raftstore::Event::Committed { index, term, entry } => {
                    let (batch, ticket) = match entry {
                        CommittedEntry::Own(ticket) => {
                            let (first, batch, link) =
                                self.appended.pop_front().expect("an own batch is kept");
                            assert_eq!(first, ticket, "batches become final in their order");
                            self.link = link;
                            (batch, Some(Ticket(ticket.0)))
                        }
                        CommittedEntry::Other(bytes) => (Arc::new(self.follow(index, bytes)), None),
                    };
                    self.unstored.push(Final { applied: Applied { index, term }, batch, ticket });
                }
                raftstore::Event::Lost(ticket) => {
                    // The driver gives up all later batches along with this one, so ignore the log's own reports for those batches.
                    let lost = self.appended.partition_point(|(appended, ..)| *appended < ticket);
                    if self.appended.get(lost).is_some_and(|(appended, ..)| *appended == ticket) {
                        self.appended.truncate(lost);
                        report(Event::Lost(Ticket(ticket.0)));
                    }
                }
                raftstore::Event::Unresolved(ticket) => {
                    let unresolved = self.appended.partition_point(|(appended, ..)| *appended < ticket);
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

    /// Decodes a batch from another leader. The process exits if the batch does not continue this member's history.
    fn follow(&mut self, index: u64, bytes: Bytes) -> Batch {
        self.unreported_bytes += bytes.len();
        let decoded = Batch::decode_linked(bytes.clone(), self.own_level);
        let (mut batch, follows) =
            decoded.unwrap_or_else(|error| stop_process(&format!("entry {index} of the log: {error}")));
        let checked = self.link.check(&batch, follows);
        if self.is_forced && self.is_alone && (self.has_skipped || checked.is_err()) {
            if !std::mem::replace(&mut self.has_skipped, true) {
                tracing::warn!(
                    index,
                    "skipping the rest of the raft log, because it does not continue this member's data"
                );
            }
            return Batch { term: batch.term, ..Batch::default() };
        }
        if let Err(error) = checked {
            let cause =
                format!("entry {index} of the raft log does not continue the data of this member: {error}");
            raftstore::stop_diverged(&cause, self.group.member_id());
        }
        self.link = self.link.after(&batch, &bytes);
        // Copy the bytes, because the cache and the recent changes keep rows for a long time. A slice would keep the
        // connection's whole buffer alive.
        for row in &mut batch.rows {
            (row.key, row.value) = (Bytes::copy_from_slice(&row.key), Bytes::copy_from_slice(&row.value));
        }
        batch
    }

    /// While a batch waits for disk space, processes those events that do not depend on the batch.
    fn go_on_without_space(&mut self, report: &mut dyn FnMut(Event)) {
        let roles = self.events.iter().rev().find_map(|event| match event {
            raftstore::Event::Role(role) => Some(role.clone()),
            _ => None,
        });
        match roles {
            // A member may act as the leader only after it has stored all earlier batches.
            Some(Role::Leader(Leadership { term, .. })) => self.take_role(Role::NoLeader { term }),
            Some(role) => self.take_role(role),
            None => {}
        }
        // If a lone member has appended all waiting batches itself, no client has seen their effects, so reads need not wait.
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
        mailbox.pulse.away(|| self.rows().defragment())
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
