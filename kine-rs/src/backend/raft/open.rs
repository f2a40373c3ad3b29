//! Opens a member's log and rows, and arranges for damaged rows to be fetched from other members. Also creates the rows of a
//! member that has never started.

mod first_start;

use super::mailbox::Mailbox;
use super::rowfiles;
use super::rowfiles::{Applied, Receiver, RowFiles, WriteSpeed};
use super::{Options, Replicated, continuation, data_dir};
use crate::apply::{Identity, Term};
use crate::backend::files::lock::LockFile;
use crate::backend::files::paths::directory_of;
use crate::backend::interface::ReadOrder;
use crate::backend::{DataDirError, DataDirState, Group, Opened};
use crate::metrics::members::Members;
use crate::mvcc::State;
use crate::os::probe::DiskProbe;
use crate::os::{tcp_socket, unix_socket};
use raftstore::vfs::Disk;
use raftstore::{Address, Handle, Role};
use std::collections::VecDeque;
use std::io;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Non-members may connect to the peer addresses. At most this many such connections wait for the server to accept them, and
/// further connections are closed.
const STRANGERS_MAX: usize = 64;

/// Marks the directory as belonging to a member that joins an existing group. From now on the member cannot create a new group,
/// not even after a crash.
pub fn mark_joining(log_dir: &Path) -> io::Result<()> {
    raftstore::start::mark_joining(&Disk::open(log_dir)?)
}

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Rows(#[from] rowfiles::OpenError),
    #[error(transparent)]
    Log(#[from] raftstore::OpenStoreError),
    #[error("the identity of this member cannot be read: {0}")]
    Identity(#[from] io::Error),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("cannot write the raft log in {dir}: {error}")]
    Founding { dir: PathBuf, error: io::Error },
    #[error("{0} contains data, which joining a cluster would replace: to join, move that data away")]
    JoinWithData(PathBuf),
    #[error(
        "{0} is missing or empty, and no other member has its data: put the directory back (is its disk mounted?), or restore a backup"
    )]
    RowsMissing(PathBuf),
    #[error("cannot listen on {url} for the other members: {error}")]
    Listen { url: String, error: io::Error },
}

pub fn open(options: &Options) -> Result<Opened, OpenError> {
    let rows = rowfiles::Options::beside(&options.database, options.fsync);
    let files = Arc::<RowFiles>::default();
    let lock = rowfiles::lock(&rows.dir)?;
    let found = DataDirState::read(options, None)?;
    rowfiles::remove_received(&rows.dir)?;
    let bind = |url: &String| match bind(url) {
        Err(error) if options.may_be_unreachable && error.kind() == io::ErrorKind::AddrInUse => {
            tracing::warn!(
                url,
                "the peer address is in use by another process: other members cannot reach this member"
            );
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
    let (opened, applied, mut log) = if found == DataDirState::Member {
        restore_identity(&options.log_dir)?;
        rowfiles::complete_earlier(&rows.dir)?;
        // Open the log first, because it says which entries the rows must contain.
        let log = open_log(config)?;
        let (opened, applied) = open_rows(options, &rows, &files, lock, &log)?;
        (opened, applied, log)
    } else {
        let start = first_start::FirstStart { options, rows: &rows, files: &files };
        let (opened, log) = start.open(found, config, lock)?;
        let applied = applied(&opened.state);
        (opened, Some(applied), log)
    };
    rowfiles::import::unmark(&rows.dir)?;
    // A failure is only logged, because a member must be able to start on a full disk.
    if let Err(error) = continuation::mark(&options.log_dir, &opened.state) {
        tracing::warn!(dir = %options.log_dir.display(), %error, "cannot record that this member was created with existing data");
    }
    let rowfiles::Opened { writer, state, link, images } = opened;
    log.advertise(options.advertised.clone());
    if applied.is_some_and(|applied| applied.index == 0) && log.is_cofounder() {
        let unreadable = |error| rowfiles::OpenError::io(&rows.dir, io::Error::other(error));
        log.found_on(super::founding::digest(&state, &*files).map_err(unreadable)?);
    }
    let metrics = Arc::<Members>::default();
    let (has_leader, leader) = watch::channel(false);
    let (stranger, strangers) = mpsc::channel(STRANGERS_MAX);
    let mailbox = Arc::new(Mailbox::new(rows.clone(), files.clone(), metrics.clone(), stranger));
    let group = log.start(applied, mailbox.clone())?;
    options.suggestions.pass_to(&group);
    let store = group.clone();
    files.on_damage(move |damage| store.damaged(damage.to_owned()));
    let identity = Identity {
        cluster_id: group.cluster_id(),
        member_id: group.member_id(),
        term: Term::new(state.term),
    };
    let rows_dir = rows.dir.clone();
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
        link,
        appended: VecDeque::new(),
        events: VecDeque::new(),
        unstored: Vec::new(),
        unreported_bytes: 0,
        is_full: false,
        free_bytes: u64::MAX,
        watched_at: None,
        synced: 0,
        is_forced: options.force_new_cluster,
        has_skipped: false,
        is_repaired: false,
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
            disk: DiskProbe::of([options.log_dir.clone(), rows_dir]),
            strangers: Mutex::new(Some(strangers)),
        }),
    })
}

fn open_log(config: raftstore::Config) -> Result<raftstore::Stopped, raftstore::OpenStoreError> {
    raftstore::open_with_segments(config, continuation::segment_bytes())
}

/// Writes a member's identity file again if it is lost, so that the settings for a first start have no effect.
fn restore_identity(log_dir: &Path) -> io::Result<()> {
    if data_dir::identity(log_dir)?.is_none()
        && let Some(owner) = data_dir::log_owner(log_dir)?
    {
        tracing::warn!(dir = %log_dir.display(), "the identity of this member was missing; writing it again from the raft log");
        raftstore::identity::Identity::Member(owner).write(&Disk::open(log_dir)?)?;
    }
    Ok(())
}

/// Creates the rows of a member that has never started, and lets `fill` put the data into them. The member's first start
/// founds a group with these rows.
pub fn create<T, E: From<crate::backend::OpenError>>(
    options: &Options,
    fill: impl FnOnce(&mut Receiver) -> Result<T, E>,
) -> Result<T, E> {
    let failed = |error: rowfiles::OpenError| crate::backend::OpenError::from(error);
    let rows = rowfiles::Options::beside(&options.database, options.fsync);
    let _lock = rowfiles::lock(&rows.dir).map_err(failed)?;
    if !matches!(DataDirState::read(options, None), Ok(DataDirState::Empty)) {
        return Err(crate::backend::OpenError::Occupied(directory_of(&rows.dir).display().to_string()).into());
    }
    rowfiles::remove_received(&rows.dir).map_err(failed)?;
    let mut receiver = Receiver::begin(&rows, WriteSpeed::Full).map_err(failed)?;
    let filled = fill(&mut receiver)?;
    receiver.finish(Applied::default()).and_then(|()| receiver.replace()).map_err(failed)?;
    Ok(filled)
}

/// The shortest time to live of a lease, as in etcd: 1.5 election timeouts in whole heartbeats, rounded up to seconds.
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

/// Opens the rows of a member, and returns the log position up to which they are complete. If the rows are damaged or missing
/// and other members exist, the rows are set aside and replaced by empty rows, and the position is `None`.
fn open_rows(
    options: &Options,
    rows: &rowfiles::Options,
    files: &Arc<RowFiles>,
    lock: LockFile,
    log: &raftstore::Stopped,
) -> Result<(rowfiles::Opened, Option<raftstore::Applied>), OpenError> {
    let open = |lock| rowfiles::open(rows, &options.database, files.clone(), lock, log.forgotten());
    let is_lost = continuation::has_lost_rows(&options.log_dir, &rows.dir);
    if is_lost && !log.has_others() {
        return Err(OpenError::RowsMissing(rows.dir.clone()));
    }
    let opened = open(lock);
    let problem = match &opened {
        Err(rowfiles::OpenError::Damaged { path }) => Some(format!("{} is damaged", path.display())),
        Ok(opened)
            if is_lost || opened.state.index < log.forgotten() || rowfiles::is_set_aside(&rows.dir) =>
        {
            Some(format!("some of the data in {} is missing", rows.dir.display()))
        }
        Ok(opened) => log.damage(applied(&opened.state)),
        Err(_) => None,
    };
    let Some(problem) = problem.filter(|_| log.has_others()) else {
        let opened = opened?;
        if rowfiles::is_set_aside(&rows.dir) {
            // Refuse to start. Otherwise a lone member would continue without any data, and the damaged files would be removed.
            return Err(rowfiles::OpenError::Damaged { path: rows.dir.clone() }.into());
        }
        let applied = applied(&opened.state);
        return Ok((opened, Some(applied)));
    };
    drop(opened);
    tracing::error!(%problem, "fetching all data again from another member");
    rowfiles::set_aside(&rows.dir)?;
    Ok((open(rowfiles::lock(&rows.dir)?)?, None))
}

/// The position in the log up to which `state` has applied the entries.
fn applied(state: &State) -> raftstore::Applied {
    raftstore::Applied { index: state.index, term: if state.index == 0 { 0 } else { state.term } }
}

struct Reads(Handle);

impl ReadOrder for Reads {
    fn ask(&self) -> u64 {
        self.0.read_index().0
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
