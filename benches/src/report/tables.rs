//! The tables on the manual's performance page: their rows, the names of the rows, and the servers that are compared.

use crate::goals::Metric::{self, *};
use crate::server::Kind::{self, Etcd, Kine, Ours, Raft};

/// Selects the runs that a table takes its figures from, by their `--members` flag.
#[derive(Debug, Clone, Copy)]
pub enum Members {
    One,
    Several,
    /// The experiment starts the same servers in every run.
    Any,
}

impl Members {
    pub fn includes(self, members: usize) -> bool {
        match self {
            Self::One => members == 1,
            Self::Several => members > 1,
            Self::Any => true,
        }
    }
}

pub struct Table {
    pub title: &'static str,
    pub intro: &'static str,
    pub members: Members,
    /// Servers with their headings.
    pub columns: &'static [(Kind, &'static str)],
    /// The two servers whose ratio the table shows: our store, and the server that it is compared with.
    pub factor: (Kind, Kind),
    pub rows: &'static [(Metric, &'static str)],
}

const RAFT_AND_ETCD: &[(Kind, &str)] = &[(Raft, "ours"), (Etcd, "etcd")];
pub const ALL_SERVERS: &[(Kind, &str)] =
    &[(Raft, "ours, raft"), (Ours, "ours, SQLite"), (Etcd, "etcd"), (Kine, "kine, SQLite")];

/// Rows for the experiments that can run on either a single server or a group.
const OF_A_STORE: &[(Metric, &str)] = &[
    (CreateThroughput, "creates of 1 KiB"),
    (CreateP99, "create: p99"),
    (CreateCpu, "create: CPU"),
    (CreateWritten, "create: bytes written"),
    (SharedCreateThroughput, "creates on shared cores"),
    (SharedCreateP99, "create on shared cores: p99"),
    (UpdateThroughput, "updates of hot keys, 500 B"),
    (UpdateCpu, "update: CPU"),
    (PutP50, "put of one client: p50"),
    (ChurnThroughput, "updates of 1 KiB with compactions"),
    (ChurnP99, "update with compactions: p99"),
    (ChurnWorst, "update with compactions: worst"),
    (ChurnWritten, "update with compactions: bytes written"),
    (DeleteWorst, "worst put while 300,000 keys are deleted"),
    (RevokeWorst, "worst put while a lease of 300,000 keys ends"),
    (GetThroughput, "linearizable gets"),
    (GetCpu, "get: CPU"),
    (GetP99, "get beside 64 writers: p99"),
    (List1kP50, "first 500 of 1,000 keys: p50"),
    (List100kP50, "first 500 of 100,000 keys: p50"),
    (List1mP50, "first 500 of 1 M keys: p50"),
    (CountP50, "count of 1 M keys: p50"),
    (PagesOf10k, "list of 1 M keys in pages of 10,000"),
    (UnaryList, "list of 46 MB in one reply"),
    (PagedList, "list of 46 MB in pages of 500"),
    (StreamedList, "list of 46 MB as a stream"),
    (ListsPeak, "8 lists of 46 MB at once: extra memory"),
    (FanoutCpu, "1,000 watchers, 100 events/s: CPU per event"),
    (FanoutP99, "1,000 watchers, 100 events/s: p99"),
    (ProgressP99, "progress request beside 64 writers: p99"),
    (PutP99Growth, "growth of a put's p99 with 10,000 idle watchers"),
    (WatcherBytes, "memory of an idle watcher"),
    (KeepAliveThroughput, "lease renewals"),
    (KeepAliveCpu, "lease renewal: CPU"),
    (IdleRss, "memory (RSS), empty store"),
    (IdleCpu, "CPU, idle with 2,000 keys and 10 watchers"),
    (LoadedAnonymous, "memory (anonymous), 1 M keys of 512 B"),
    (LoadedDisk, "disk space, 1 M keys of 512 B"),
    (ColdStart, "start with an empty store"),
    (Restart, "start after kill -9 with 1 M keys"),
    (SnapshotSave, "snapshot of 1 M keys: save"),
    (SnapshotSend, "snapshot of 1 M keys: send without saving"),
    (SnapshotRestore, "snapshot of 1 M keys: restore"),
];

pub const TABLES: &[Table] = &[
    Table {
        title: "One server",
        intro: "`k0s controller` uses raft by default, and SQLite with `--single`. The factor compares raft with etcd.",
        members: Members::One,
        columns: ALL_SERVERS,
        factor: (Raft, Etcd),
        rows: OF_A_STORE,
    },
    Table {
        title: "Several members, clients on the leader",
        intro: "The members share one core and one disk. CPU and memory are the leader's; written bytes are those of all members.",
        members: Members::Several,
        columns: RAFT_AND_ETCD,
        factor: (Raft, Etcd),
        rows: OF_A_STORE,
    },
    Table {
        title: "Three members, clients on all",
        intro: "The members and the load generator share two cores and one disk.",
        members: Members::Any,
        columns: RAFT_AND_ETCD,
        factor: (Raft, Etcd),
        rows: &[
            (GroupCreateThroughput, "creates of 1 KiB"),
            (GroupCreateP99, "create: p99"),
            (GroupCreateCpu, "create: CPU of all members"),
            (MemberIdleRss, "memory of a member, empty store"),
            (MemberLoadedRss, "memory of a member, 100,000 keys of 1 KiB"),
            (FirstCommit, "leader killed: time to the next commit"),
            (HeldWrite, "leader killed: answer to a write sent at that moment"),
        ],
    },
    Table {
        title: "PostgreSQL and MariaDB",
        intro: "The database, the server and the load generator share two cores.",
        members: Members::Any,
        columns: &[(Ours, "ours"), (Kine, "kine")],
        factor: (Ours, Kine),
        rows: &[
            (PostgresCreateThroughput, "PostgreSQL: creates of 1 KiB"),
            (PostgresCreateP99, "PostgreSQL: create, p99"),
            (PostgresIdleStatements, "PostgreSQL: idle load"),
            (PostgresIdleCpu, "PostgreSQL: idle CPU of the database"),
            (MariadbCreateThroughput, "MariaDB: creates of 1 KiB"),
            (MariadbCreateP99, "MariaDB: create, p99"),
            (MariadbIdleStatements, "MariaDB: idle load"),
            (MariadbIdleCpu, "MariaDB: idle CPU of the database"),
        ],
    },
    Table {
        title: "Below kube-apiserver",
        intro: "`k0s controller` beside the same kube-apiserver on etcd, on shared cores. The factor compares SQLite with etcd.",
        members: Members::Any,
        columns: &[(Raft, "ours, raft"), (Ours, "ours, SQLite"), (Etcd, "etcd")],
        factor: (Ours, Etcd),
        rows: &[
            (ObjectsCpu, "10,000 ConfigMaps and 5,000 Pods: CPU of the datastore"),
            (ObjectsWritten, "10,000 ConfigMaps and 5,000 Pods: bytes written"),
            (ReadyzAfter, "start until `/readyz`, certificates exist"),
            (FirstReadyzAfter, "first start until `/readyz`"),
            (ControllerRss, "memory (RSS) of the k0s process"),
            (BinarySize, "size of k0s without its payload; of etcd and kine together"),
        ],
    },
];

/// The figures in the README. Each compares our raft store with etcd.
pub const HEADLINES: [(Members, Metric, &str); 5] = [
    (Members::One, CreateThroughput, "creates of 1 KiB, one member on one core"),
    (Members::Any, GroupCreateCpu, "CPU for a create, three members together"),
    (Members::Any, FirstCommit, "next commit after the leader is killed"),
    (Members::One, LoadedAnonymous, "memory (anonymous) with 1 M keys of 512 B"),
    (Members::One, Restart, "start after kill -9 with 1 M keys"),
];

/// Panels of the chart. They show single-server metrics that are also measured for the Go kine.
pub const CHARTED: [(Metric, &str); 6] = [
    (CreateThroughput, "Creates of 1 KiB"),
    (CreateP99, "Latency of a create, p99"),
    (CreateCpu, "CPU for a create"),
    (CreateWritten, "Bytes written for a create"),
    (IdleRss, "Memory, empty store"),
    (ColdStart, "Start, empty store"),
];
