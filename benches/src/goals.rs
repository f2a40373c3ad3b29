//! The measured metrics, and the three targets of each row of the project's goals: floor, goal and moonshot, in rising order.
//!
//! Ratios are written so that bigger is better for us. Below the floor we do not ship.

use crate::server::Kind;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Metric {
    /// The `Shared` metrics are measured with the load generator on the server's cores. For the other metrics, the server and the
    /// load generator have one core each.
    SharedCreateThroughput,
    SharedCreateP99,
    CreateThroughput,
    CreateP99,
    CreateWritten,
    CreateCpu,
    UpdateThroughput,
    UpdateCpu,
    PutP50,
    /// Updates of many keys, with compactions.
    ChurnThroughput,
    ChurnP99,
    ChurnWorst,
    ChurnWritten,
    /// Longest wait of a writer while a range of many keys is deleted. The next variant is the same for a revoked lease.
    DeleteWorst,
    RevokeWorst,
    GetThroughput,
    GetCpu,
    List1kP50,
    List100kP50,
    List1mP50,
    ListGrowth,
    CountP50,
    PagesOf10k,
    UnaryList,
    PagedList,
    StreamedList,
    ListsPeak,
    GetP99,
    PutP99Growth,
    WatcherBytes,
    FanoutCpu,
    FanoutP99,
    /// p99 latency of a watch progress request, while other clients write.
    ProgressP99,
    SnapshotSave,
    /// Time to send a snapshot to a client that discards it, so that the client's disk doesn't count.
    SnapshotSend,
    SnapshotRestore,
    /// This and the following metrics are for three members. Memory is the average of the members, and CPU time is their sum.
    MemberIdleRss,
    MemberLoadedRss,
    GroupCreateThroughput,
    GroupCreateP99,
    GroupCreateCpu,
    /// Time from killing the leader to the next commit. The next variant is the time until a write that was sent right after the
    /// kill is answered.
    FirstCommit,
    HeldWrite,
    KeepAliveThroughput,
    KeepAliveCpu,
    /// For the `Postgres` and `Mariadb` metrics, the store is in a database server, and all processes share the same cores.
    PostgresCreateThroughput,
    PostgresCreateP99,
    /// CPU time of the database server while no client sends requests.
    PostgresIdleCpu,
    PostgresIdleStatements,
    MariadbCreateThroughput,
    MariadbCreateP99,
    MariadbIdleCpu,
    MariadbIdleStatements,
    IdleRss,
    LoadedAnonymous,
    LoadedDisk,
    IdleCpu,
    Restart,
    ColdStart,
    ControllerRss,
    BinarySize,
    /// Time until `/readyz` succeeds if the certificates and keys already exist. They also exist for the server that we compare with.
    ReadyzAfter,
    /// Time until `/readyz` succeeds on the first start, in an empty directory.
    FirstReadyzAfter,
    /// CPU time that the datastore uses to serve kube-apiserver's objects.
    ObjectsCpu,
    ObjectsWritten,
    ClientLoad,
}

impl Metric {
    pub fn unit(self) -> &'static str {
        match self {
            Self::SharedCreateThroughput
            | Self::CreateThroughput
            | Self::UpdateThroughput
            | Self::ChurnThroughput
            | Self::PostgresCreateThroughput
            | Self::MariadbCreateThroughput
            | Self::GetThroughput
            | Self::GroupCreateThroughput
            | Self::KeepAliveThroughput => "/s",
            Self::CreateCpu | Self::UpdateCpu | Self::GetCpu | Self::FanoutCpu | Self::KeepAliveCpu => "us",
            Self::SharedCreateP99 | Self::CreateP99 | Self::PutP50 | Self::FanoutP99 | Self::GetP99 => "ms",
            Self::PagesOf10k | Self::UnaryList | Self::PagedList | Self::StreamedList => "ms",
            Self::List1kP50 | Self::List100kP50 | Self::List1mP50 | Self::CountP50 => "ms",
            Self::Restart | Self::ColdStart | Self::ReadyzAfter | Self::FirstReadyzAfter => "ms",
            Self::ChurnP99 | Self::ChurnWorst | Self::ProgressP99 => "ms",
            Self::DeleteWorst | Self::RevokeWorst => "ms",
            Self::SnapshotSave | Self::SnapshotSend | Self::SnapshotRestore | Self::ObjectsCpu => "ms",
            Self::GroupCreateP99 | Self::FirstCommit | Self::HeldWrite => "ms",
            Self::GroupCreateCpu => "us",
            Self::PostgresCreateP99 | Self::MariadbCreateP99 => "ms",
            Self::PostgresIdleStatements | Self::MariadbIdleStatements => "statements/s",
            Self::CreateWritten | Self::ChurnWritten | Self::WatcherBytes => "B",
            Self::IdleRss | Self::LoadedAnonymous | Self::ControllerRss | Self::BinarySize => "MB",
            Self::ObjectsWritten | Self::LoadedDisk => "MB",
            Self::ListsPeak | Self::MemberIdleRss | Self::MemberLoadedRss => "MB",
            Self::IdleCpu | Self::ClientLoad | Self::PostgresIdleCpu | Self::MariadbIdleCpu => "%",
            Self::ListGrowth | Self::PutP99Growth => "x",
        }
    }

    pub(crate) fn more_is_better(self) -> bool {
        self.unit() == "/s"
    }

    /// Factor by which `ours` is better than `peer`; below 1 it is worse.
    pub fn ratio(self, ours: f64, peer: f64) -> f64 {
        if self.more_is_better() { ours / peer } else { peer / ours }
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Against {
    /// Another server, measured in the same run.
    Peer(Kind),
    /// A fixed figure from the goals, because the peer cannot be run here.
    Figure(f64),
    /// There is no peer: our own value is judged, and smaller is better.
    Absolute,
}

#[derive(Debug, Clone, Copy)]
pub struct Targets {
    pub floor: f64,
    pub goal: f64,
    pub moonshot: f64,
}

#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// Number in the project's goals; `None` for a figure that is only reported.
    pub number: Option<u32>,
    pub what: &'static str,
    /// Which of our stores is judged.
    pub of: Kind,
    pub metric: Metric,
    pub against: Against,
    pub targets: Option<Targets>,
}

const fn row(number: u32, what: &'static str, metric: Metric, against: Against, targets: [f64; 3]) -> Row {
    let [floor, goal, moonshot] = targets;
    let targets = Some(Targets { floor, goal, moonshot });
    Row { number: Some(number), what, of: Kind::Ours, metric, against, targets }
}

const fn shown(what: &'static str, metric: Metric, against: Kind) -> Row {
    Row { number: None, what, of: Kind::Ours, metric, against: Against::Peer(against), targets: None }
}

impl Row {
    /// Returns the same row for our raft store.
    const fn replicated(self) -> Row {
        Row { of: Kind::Raft, ..self }
    }
}

use Against::{Absolute, Figure, Peer};
use Kind::{Etcd, Kine};

/// The most ambitious target (moonshot) of row 28 is an idle CPU usage of 0.01 %. It is written as a ratio to etcd's 0.35 %.
/// Row 36 compares with upstream k0s, including its API server and etcd.
const ROWS: &[Row] = &[
    row(
        7,
        "create, 64 clients, 1 KiB, shared cores: throughput",
        Metric::SharedCreateThroughput,
        Peer(Kine),
        [3.0, 6.0, 10.0],
    ),
    row(8, "create, 64 clients, shared cores: p99", Metric::SharedCreateP99, Peer(Kine), [5.0, 15.0, 30.0]),
    row(9, "device bytes per 1 KiB create", Metric::CreateWritten, Peer(Kine), [4.0, 15.0, 30.0]),
    row(
        10,
        "create on PostgreSQL: throughput",
        Metric::PostgresCreateThroughput,
        Peer(Kine),
        [4.0, 10.0, 15.0],
    ),
    row(10, "create on PostgreSQL: p99", Metric::PostgresCreateP99, Peer(Kine), [1.0, 10.0, 15.0]),
    row(10, "idle on PostgreSQL: CPU of the database", Metric::PostgresIdleCpu, Peer(Kine), [1.0, 2.0, 4.0]),
    row(10, "idle on PostgreSQL: statements", Metric::PostgresIdleStatements, Peer(Kine), [1.0, 2.0, 4.0]),
    row(11, "create on MariaDB: throughput", Metric::MariadbCreateThroughput, Peer(Kine), [3.0, 6.0, 10.0]),
    row(11, "create on MariaDB: p99", Metric::MariadbCreateP99, Peer(Kine), [1.0, 6.0, 10.0]),
    row(11, "idle on MariaDB: CPU of the database", Metric::MariadbIdleCpu, Peer(Kine), [1.0, 2.0, 4.0]),
    row(11, "idle on MariaDB: statements", Metric::MariadbIdleStatements, Peer(Kine), [1.0, 2.0, 4.0]),
    shown("create, a core each: throughput", Metric::CreateThroughput, Kine),
    shown("create, a core each: p99", Metric::CreateP99, Kine),
    shown("create: server CPU per operation", Metric::CreateCpu, Kine),
    shown("update of hot keys, 500 B: throughput", Metric::UpdateThroughput, Kine),
    row(1, "create: server CPU per operation", Metric::CreateCpu, Peer(Etcd), [1.5, 2.5, 3.5]),
    row(2, "create, a core each: throughput", Metric::CreateThroughput, Peer(Etcd), [1.5, 2.5, 3.5]),
    row(3, "update of hot keys, 500 B: throughput", Metric::UpdateThroughput, Peer(Etcd), [2.0, 3.0, 4.3]),
    shown("update: server CPU per operation", Metric::UpdateCpu, Etcd),
    row(4, "put, 1 client: p50", Metric::PutP50, Peer(Etcd), [1.3, 1.6, 1.8]),
    row(5, "create, a core each: p99", Metric::CreateP99, Peer(Etcd), [1.5, 3.0, 4.0]),
    row(30, "device bytes per 1 KiB create", Metric::CreateWritten, Peer(Etcd), [1.0, 1.5, 2.5]),
    row(6, "updates with compactions: throughput", Metric::ChurnThroughput, Peer(Etcd), [1.5, 2.5, 3.5]),
    row(6, "updates with compactions: p99", Metric::ChurnP99, Peer(Etcd), [1.5, 3.0, 4.0]),
    row(6, "updates with compactions: worst", Metric::ChurnWorst, Peer(Etcd), [2.0, 5.0, 10.0]),
    row(6, "device bytes per 1 KiB update", Metric::ChurnWritten, Peer(Etcd), [1.0, 2.0, 2.7]),
    row(48, "worst write while 300,000 keys are deleted", Metric::DeleteWorst, Peer(Etcd), [2.0, 5.0, 10.0]),
    row(48, "worst write while their lease ends", Metric::RevokeWorst, Peer(Etcd), [2.0, 5.0, 10.0]),
    row(12, "linearizable get: throughput", Metric::GetThroughput, Peer(Etcd), [1.4, 2.0, 2.9]),
    shown("get: server CPU per operation", Metric::GetCpu, Etcd),
    row(13, "linearizable get while 64 writers saturate: p99", Metric::GetP99, Peer(Etcd), [3.0, 10.0, 50.0]),
    shown("list limit=500 of 1 k keys: p50", Metric::List1kP50, Etcd),
    shown("list limit=500 of 100 k keys: p50", Metric::List100kP50, Etcd),
    row(14, "list limit=500 of 1 M keys: p50", Metric::List1mP50, Peer(Etcd), [20.0, 200.0, 1000.0]),
    row(15, "the same, from 1 k to 1 M keys: growth", Metric::ListGrowth, Absolute, [5.0, 1.3, 1.1]),
    row(16, "count_only of 1 M keys: p50", Metric::CountP50, Peer(Etcd), [20.0, 1000.0, 2500.0]),
    row(17, "list of 1 M keys in pages of 10 k", Metric::PagesOf10k, Peer(Etcd), [8.0, 14.0, 20.0]),
    row(18, "list of 46 MB: one reply", Metric::UnaryList, Peer(Etcd), [1.5, 2.2, 3.0]),
    row(18, "list of 46 MB: pages of 500", Metric::PagedList, Peer(Etcd), [1.5, 4.0, 5.0]),
    row(18, "list of 46 MB: RangeStream", Metric::StreamedList, Peer(Etcd), [1.5, 2.5, 4.0]),
    row(
        19,
        "watch, 1,000 watchers: server CPU per 1 KiB event",
        Metric::FanoutCpu,
        Peer(Etcd),
        [1.8, 3.0, 5.0],
    ),
    row(20, "watch, 1,000 watchers x 100 events/s: p99", Metric::FanoutP99, Peer(Etcd), [2.0, 4.0, 6.0]),
    row(
        21,
        "progress request while 64 writers saturate: p99",
        Metric::ProgressP99,
        Absolute,
        [250.0, 100.0, 20.0],
    ),
    row(22, "put p99, 10,000 idle watchers to none", Metric::PutP99Growth, Absolute, [1.5, 1.2, 1.05]),
    shown("memory of an idle watcher", Metric::WatcherBytes, Etcd),
    row(23, "3 members: CPU of all per create", Metric::GroupCreateCpu, Peer(Etcd), [1.5, 2.5, 3.5])
        .replicated(),
    shown("3 members: create, shared cores: throughput", Metric::GroupCreateThroughput, Etcd).replicated(),
    shown("3 members: create, shared cores: p99", Metric::GroupCreateP99, Etcd).replicated(),
    shown("3 members: memory of each, idle", Metric::MemberIdleRss, Etcd).replicated(),
    shown("3 members: memory of each, 100,000 keys x 1 KiB", Metric::MemberLoadedRss, Etcd).replicated(),
    row(33, "leader killed: next commit", Metric::FirstCommit, Peer(Etcd), [1.2, 2.5, 4.0]).replicated(),
    row(
        34,
        "leader killed: answer to a write sent at once",
        Metric::HeldWrite,
        Peer(Etcd),
        [3.0, 10.0, 14.0],
    )
    .replicated(),
    row(24, "lease keepalive: throughput", Metric::KeepAliveThroughput, Peer(Etcd), [0.7, 1.0, 1.5]),
    shown("lease keepalive: server CPU per operation", Metric::KeepAliveCpu, Etcd),
    row(25, "idle RSS, empty store", Metric::IdleRss, Peer(Etcd), [1.5, 2.0, 2.7]),
    row(26, "anonymous RSS, 1 M keys x 512 B", Metric::LoadedAnonymous, Peer(Etcd), [3.0, 10.0, 20.0]),
    row(
        27,
        "8 lists of 46 MB at once: peak of extra RSS",
        Metric::ListsPeak,
        Peer(Etcd),
        [3.0, 100.0, 250.0],
    ),
    row(28, "idle CPU, 2,000 keys, 10 watchers", Metric::IdleCpu, Peer(Etcd), [4.0, 10.0, 35.0]),
    row(29, "disk after 1 M keys x 512 B", Metric::LoadedDisk, Peer(Etcd), [1.3, 1.7, 2.0]),
    row(
        31,
        "kill -9 with 1 M keys to first linearizable read",
        Metric::Restart,
        Peer(Etcd),
        [3.0, 15.0, 30.0],
    ),
    row(32, "cold start, empty store", Metric::ColdStart, Peer(Etcd), [5.0, 10.0, 20.0]),
    row(35, "snapshot of 1 M keys x 512 B: save", Metric::SnapshotSave, Peer(Etcd), [2.0, 5.0, 20.0]),
    row(35, "the same: save to no file", Metric::SnapshotSend, Peer(Etcd), [2.0, 5.0, 20.0]),
    row(35, "the same: restore", Metric::SnapshotRestore, Peer(Etcd), [2.0, 4.0, 8.0]),
    row(36, "k0s process, RSS beside its children", Metric::ControllerRss, Figure(282.0), [4.0, 10.0, 14.0]),
    row(37, "k0s binary (peers: etcd and kine together)", Metric::BinarySize, Peer(Etcd), [2.0, 4.0, 8.0]),
    row(38, "exec to /readyz (peer: etcd, kube-apiserver)", Metric::ReadyzAfter, Peer(Etcd), [1.0, 1.3, 2.0]),
    Row {
        number: None,
        what: "the same, first start: certificates are made (figure: upstream k0s)",
        of: Kind::Ours,
        metric: Metric::FirstReadyzAfter,
        against: Figure(3_900.0),
        targets: None,
    },
    row(43, "10,000 ConfigMaps, 5,000 Pods: CPU", Metric::ObjectsCpu, Peer(Etcd), [1.5, 2.5, 4.0]),
    row(44, "the same: bytes written", Metric::ObjectsWritten, Peer(Etcd), [1.0, 2.0, 3.0]),
];

/// Returns the rows whose numbers are in `wanted`, or all rows if it is empty. Comparisons with etcd apply to both of our stores.
pub fn rows(wanted: &[u32]) -> impl Iterator<Item = Row> {
    let asked =
        move |row: &&Row| wanted.is_empty() || row.number.is_some_and(|number| wanted.contains(&number));
    ROWS.iter().filter(asked).flat_map(|row| {
        let of_both = row.of == Kind::Ours && matches!(row.against, Peer(Etcd) | Absolute);
        [Some(*row), of_both.then(|| row.replicated())].into_iter().flatten()
    })
}
