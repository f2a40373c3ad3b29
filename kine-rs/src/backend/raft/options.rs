//! Settings of a member of a raft group.

use crate::batch::LEVEL;
use raftstore::identity::member_id;
use raftstore::membership::Member;
use raftstore::{Handle, Start, TlsFiles};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;

/// The defaults of etcd's heartbeat interval and election timeout.
const HEARTBEAT: Duration = Duration::from_millis(100);
const ELECTION: Duration = Duration::from_millis(1000);
const LEARNERS_MAX: usize = 1;

/// Settings of a member of a raft group.
#[derive(Clone, Debug, PartialEq)]
pub struct Options {
    /// Directory of the log.
    pub log_dir: PathBuf,
    /// Path of the SQLite database that this member used before it ran on raft. The directory of row files is beside this path.
    pub database: PathBuf,
    /// True if the row files are synced. The log is always synced.
    pub fsync: bool,
    pub start: Start,
    /// Continue as the only member. This is for when the other members are permanently lost.
    pub force_new_cluster: bool,
    /// Peer URLs to listen on: `https://HOST:PORT`, `unix://PATH`.
    pub listen: Vec<String>,
    /// Peer URL at which the other members can reach this member now. `None` means the URL that the group's membership records.
    pub advertised: Option<String>,
    /// Addresses at which to look for other members, in addition to the addresses that the membership records.
    pub suggestions: Suggestions,
    /// If another process is using a peer address, start without that address instead of failing.
    pub may_be_unreachable: bool,
    /// TLS files for the connections between members.
    pub tls: Option<TlsFiles>,
    pub heartbeat: Duration,
    pub election: Duration,
    /// The maximum number of learners that the group may have at a time.
    pub learners_max: usize,
    /// A member is added or removed only after a quorum has been connected for this long. See
    /// [`raftstore::Config::connected_for`].
    pub connected_for: Option<Duration>,
    /// Notified when this member is removed from the group. If it is `None`, the process exits instead.
    pub removal: Option<Removal>,
    /// This member's format level, which says which kinds of stored records it can read. Tests lower it to imitate an older release.
    pub level: u32,
}

/// Tells a program with an embedded member that the member was removed from its group and no longer takes part.
#[derive(Clone, Debug, Default)]
pub struct Removal(pub(super) Arc<Notify>);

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

/// Peer URLs at which to look for other members. The URLs can be set before or after this member starts. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct Suggestions(Arc<Mutex<Suggested>>);

#[derive(Default)]
struct Suggested {
    addresses: Vec<(Option<String>, String)>,
    group: Option<Handle>,
}

impl std::fmt::Debug for Suggested {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.addresses.fmt(out)
    }
}

impl Suggestions {
    /// See [`Handle::suggest`].
    pub fn replace(&self, addresses: Vec<(Option<String>, String)>) {
        let mut suggested = self.lock();
        suggested.group.iter().for_each(|group| group.suggest(addresses.clone()));
        suggested.addresses = addresses;
    }

    pub(super) fn pass_to(&self, group: &Handle) {
        let mut suggested = self.lock();
        group.suggest(suggested.addresses.clone());
        suggested.group = Some(group.clone());
    }

    fn lock(&self) -> MutexGuard<'_, Suggested> {
        self.0.lock().expect("no holder of the suggestions panics")
    }
}

impl PartialEq for Suggestions {
    fn eq(&self, other: &Suggestions) -> bool {
        let own = self.lock().addresses.clone();
        own == other.lock().addresses
    }
}

impl Options {
    /// Options for a member with etcd's default timing and no peer address yet.
    pub fn new(database: &Path, log_dir: &Path, start: Start) -> Self {
        Options {
            log_dir: log_dir.into(),
            database: database.into(),
            fsync: true,
            start,
            force_new_cluster: false,
            listen: Vec::new(),
            advertised: None,
            suggestions: Suggestions::default(),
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

    /// Like `new`, with the paths that our `etcd` command uses inside its `--data-dir`.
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
