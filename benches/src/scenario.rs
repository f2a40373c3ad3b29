//! The experiments: each runs on one server in one fresh directory and yields figures.
//!
//! A scenario sends the same requests to every server, except for requests that a server does not support: the Go kine has no
//! plain puts and no lease keepalive. Under load, the Go kine also answers some requests with "database is locked", and its
//! figures cover only the other requests. The order of the steps matters, because idle figures are measured before any load.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conformance::database::{Database, Durable, Engine};
use proto::etcdserverpb::SnapshotRequest;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::deletion;
use crate::effort::{CLIENTS, CREATE_BYTES, Effort, Figures, SETTLE, mb, ms, us};
use crate::endpoint::Connection;
use crate::fanout::{self, Watchers};
use crate::goals::Metric;
use crate::group;
use crate::load::{self, Caller, Outcome, Pace, Plan};
use crate::process::{self, Process};
use crate::request::{
    Churn, Compactions, Count, Create, Get, KeepAlive, List, ListAll, Progress, Put, Update, Way, fill,
};
use crate::server::{Kind, Program, Server};

/// The scenarios, in the order in which a suite runs them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scenario {
    Idle,
    SharedWrite,
    Write,
    Churn,
    Deletion,
    Read,
    Lists,
    Watched,
    Fanout,
    KeepAlive,
    Postgres,
    Mariadb,
    Million,
    Group,
}

const CONNECTIONS: usize = 8;
const HOT_BYTES: usize = 500;
const HOT_KEYS_PER_CLIENT: u64 = 4;
const READ_KEYS: u64 = 10_000;
const MILLION_BYTES: usize = 512;
const LIST_LIMIT: i64 = 500;
const PAGE_OF_A_MILLION: i64 = 10_000;
/// Together these keys have 46 MB of values.
const LISTED_KEYS: u64 = 45_000;
const WATCHERS: usize = 10_000;
const WATCH_STREAMS: usize = 100;
/// This rate is well below the limit of every server, because the experiment measures the latency of a put, not the throughput.
const PUTS_PER_SECOND: f64 = 1_000.0;
const IDLE_KEYS: u64 = 2_000;
const IDLE_WATCHERS: usize = 10;
const FANOUT: (usize, usize, f64) = (1_000, 50, 100.0);
const LEASES: usize = 64;
const LEASE_SECONDS: i64 = 3_600;
const CREATE_RETRIES_MAX: u32 = 20;
const CREATE_RETRY_AFTER: Duration = Duration::from_millis(20);

impl Scenario {
    pub const ALL: [Self; 14] = [
        Self::Idle,
        Self::SharedWrite,
        Self::Write,
        Self::Churn,
        Self::Deletion,
        Self::Read,
        Self::Lists,
        Self::Watched,
        Self::Fanout,
        Self::KeepAlive,
        Self::Postgres,
        Self::Mariadb,
        Self::Million,
        Self::Group,
    ];

    /// True if the server and the load generator share their cores. Comparisons with the Go kine need this, because on one core its
    /// writers cannot contend for SQLite's lock. Scenarios with a database server need it too, because that server also uses a core.
    pub fn shares_cores(self) -> bool {
        matches!(self, Self::SharedWrite | Self::Postgres | Self::Mariadb | Self::Group)
    }

    pub fn servers(self) -> &'static [Kind] {
        match self {
            Self::Idle => &[Kind::Ours, Kind::Raft, Kind::Etcd, Kind::Kine],
            Self::SharedWrite => &[Kind::Ours, Kind::Etcd, Kind::Kine],
            Self::Postgres | Self::Mariadb => &[Kind::Ours, Kind::Kine],
            Self::Write => &[Kind::Ours, Kind::Raft, Kind::Etcd, Kind::Kine],
            Self::Churn | Self::Read | Self::Lists => &[Kind::Ours, Kind::Raft, Kind::Etcd],
            Self::Watched | Self::Fanout | Self::KeepAlive => &[Kind::Ours, Kind::Raft, Kind::Etcd],
            Self::Million | Self::Deletion => &[Kind::Ours, Kind::Raft, Kind::Etcd],
            Self::Group => &[Kind::Raft, Kind::Etcd],
        }
    }

    pub fn measures(self, metric: Metric) -> bool {
        let scenario = match metric {
            Metric::IdleRss | Metric::IdleCpu | Metric::ColdStart => Self::Idle,
            Metric::SharedCreateThroughput | Metric::SharedCreateP99 => Self::SharedWrite,
            Metric::CreateThroughput | Metric::CreateP99 | Metric::CreateWritten | Metric::CreateCpu => {
                Self::Write
            }
            Metric::UpdateThroughput | Metric::UpdateCpu | Metric::PutP50 => Self::Write,
            Metric::ChurnThroughput | Metric::ChurnP99 => Self::Churn,
            Metric::ChurnWorst | Metric::ChurnWritten => Self::Churn,
            Metric::GetThroughput | Metric::GetCpu | Metric::GetP99 => Self::Read,
            Metric::DeleteWorst | Metric::RevokeWorst => Self::Deletion,
            Metric::ProgressP99 => Self::Read,
            Metric::UnaryList | Metric::PagedList | Metric::StreamedList | Metric::ListsPeak => Self::Lists,
            Metric::PutP99Growth | Metric::WatcherBytes => Self::Watched,
            Metric::FanoutCpu | Metric::FanoutP99 => Self::Fanout,
            Metric::KeepAliveThroughput | Metric::KeepAliveCpu => Self::KeepAlive,
            Metric::PostgresCreateThroughput | Metric::PostgresCreateP99 => Self::Postgres,
            Metric::PostgresIdleCpu | Metric::PostgresIdleStatements => Self::Postgres,
            Metric::MariadbCreateThroughput | Metric::MariadbCreateP99 => Self::Mariadb,
            Metric::MariadbIdleCpu | Metric::MariadbIdleStatements => Self::Mariadb,
            Metric::List1kP50 | Metric::List100kP50 | Metric::List1mP50 | Metric::ListGrowth => Self::Million,
            Metric::CountP50 | Metric::PagesOf10k | Metric::Restart => Self::Million,
            Metric::LoadedAnonymous | Metric::LoadedDisk => Self::Million,
            Metric::SnapshotSave | Metric::SnapshotSend | Metric::SnapshotRestore => Self::Million,
            Metric::MemberIdleRss | Metric::MemberLoadedRss | Metric::GroupCreateThroughput => Self::Group,
            Metric::GroupCreateP99 | Metric::GroupCreateCpu => Self::Group,
            Metric::FirstCommit | Metric::HeldWrite => Self::Group,
            Metric::ControllerRss | Metric::BinarySize | Metric::ClientLoad => return false,
            Metric::ReadyzAfter | Metric::FirstReadyzAfter => return false,
            Metric::ObjectsCpu | Metric::ObjectsWritten => return false,
        };
        scenario == self
    }

    pub async fn run(self, program: &Program, dir: &Path, effort: &Effort) -> Result<Figures> {
        match self {
            Self::Postgres => return on_database(Engine::Postgres, program, dir, effort).await,
            Self::Mariadb => return on_database(Engine::Mariadb, program, dir, effort).await,
            Self::Group => return group::run(program, dir, effort).await,
            _ => {}
        }
        let server = program.start(dir).await?;
        let connections = server.connections(CONNECTIONS).await?;
        let bench = Bench { kind: program.kind, server, connections, effort };
        match self {
            Self::Idle => bench.idle().await,
            Self::SharedWrite => bench.shared_write().await,
            Self::Write => bench.write().await,
            Self::Churn => bench.churn().await,
            Self::Deletion => deletion::run(&bench.connections).await,
            Self::Read => bench.read().await,
            Self::Lists => bench.lists().await,
            Self::Watched => bench.watched().await,
            Self::Fanout => bench.fanout().await,
            Self::KeepAlive => bench.keep_alive().await,
            Self::Million => bench.million(program, dir).await,
            Self::Postgres | Self::Mariadb | Self::Group => unreachable!("they start more than one server"),
        }
    }
}

struct Bench<'a> {
    kind: Kind,
    server: Server,
    connections: Vec<Connection>,
    effort: &'a Effort,
}

impl Bench<'_> {
    fn process(&self) -> Process {
        self.server.process()
    }

    fn connection(&self, client: usize) -> &Connection {
        &self.connections[client % self.connections.len()]
    }

    async fn load<C: Caller>(&self, plan: Plan, callers: Vec<C>) -> Result<Outcome> {
        let outcome = load::run(plan, Some(self.process()), callers).await?;
        if self.kind == Kind::Kine { Ok(outcome) } else { Ok(outcome.flawless()?) }
    }

    async fn idle(self) -> Result<Figures> {
        let mut figures = vec![(Metric::ColdStart, ms(self.server.ready_after))];
        sleep(SETTLE).await;
        figures.push((Metric::IdleRss, mb(self.process().memory()?.rss_bytes)));

        create_keys(&self.connections, "/registry/idle/", IDLE_KEYS, MILLION_BYTES).await?;
        let shape = fanout::Shape {
            prefix: "/registry/idle/".into(),
            watchers: IDLE_WATCHERS,
            streams: IDLE_WATCHERS,
            events_per_second: 0.0,
            value_bytes: 0,
        };
        let watchers = Watchers::open(&self.connections, &shape, Instant::now()).await?;
        sleep(SETTLE).await;
        let before = self.process().cpu()?;
        sleep(self.effort.idle).await;
        let used = self.process().cpu()? - before;
        drop(watchers);
        figures.push((Metric::IdleCpu, 100.0 * used.as_secs_f64() / self.effort.idle.as_secs_f64()));
        self.server.stop().await?;
        Ok(figures)
    }

    async fn create(&self) -> Result<Outcome> {
        let create = |client: u64| Create {
            kv: self.connection(client as usize).kv(),
            prefix: "/registry/create/".into(),
            value_bytes: CREATE_BYTES,
            next: client,
            step: CLIENTS,
        };
        self.load(self.effort.closed(), (0..CLIENTS).map(create).collect()).await
    }

    async fn shared_write(self) -> Result<Figures> {
        let created = self.create().await?;
        self.server.stop().await?;
        Ok(vec![
            (Metric::SharedCreateThroughput, created.per_second()),
            (Metric::SharedCreateP99, ms(created.latency_at(0.99))),
        ])
    }

    async fn write(self) -> Result<Figures> {
        let created = self.create().await?;
        let mut figures = vec![
            (Metric::CreateThroughput, created.per_second()),
            (Metric::CreateP99, ms(created.latency_at(0.99))),
            (Metric::CreateWritten, created.written_bytes_per_operation().context("no usage")?),
            (Metric::CreateCpu, us(created.server_cpu_per_operation().context("no usage")?)),
            (Metric::ClientLoad, 100.0 * created.client_load()),
        ];

        let mut updaters = Vec::new();
        for client in 0..CLIENTS {
            let prefix = format!("/registry/update/{client}/");
            let kv = self.connection(client as usize).kv();
            updaters.push(Update::new(kv, &prefix, HOT_KEYS_PER_CLIENT, HOT_BYTES).await?);
        }
        let updated = self.load(self.effort.closed(), updaters).await?;
        figures.push((Metric::UpdateThroughput, updated.per_second()));
        figures.push((Metric::UpdateCpu, us(updated.server_cpu_per_operation().context("no usage")?)));

        if self.kind != Kind::Kine {
            let prefix = "/registry/put/".to_owned();
            let alone = Put { kv: self.connection(0).kv(), prefix, value_bytes: CREATE_BYTES, next: 0 };
            let put = self.load(self.effort.brief(), vec![alone]).await?;
            figures.push((Metric::PutP50, ms(put.latency_at(0.5))));
        }
        self.server.stop().await?;
        Ok(figures)
    }

    /// Steady updates. The history is compacted a few times in the measuring window, and once before it.
    async fn churn(self) -> Result<Figures> {
        let (prefix, keys) = ("/registry/churn/", self.effort.churned_keys);
        fill(&self.connections, prefix, 0..keys, CREATE_BYTES).await?;
        // Compact after 3.5 updates of each key on average. A sizeable cluster makes about that many in five minutes.
        let compactions = Compactions::every(keys * 7 / 2);
        let mut callers = Vec::new();
        for client in 0..CLIENTS {
            let numbers = client * keys / CLIENTS..(client + 1) * keys / CLIENTS;
            let kv = self.connection(client as usize).kv();
            callers.push(Churn::new(kv, prefix, numbers, CREATE_BYTES, compactions.clone()).await?);
        }
        // Time that etcd, the slower server, takes for two compactions.
        let cycle = Duration::from_secs_f64(keys as f64 / 2_000.0);
        let plan = Plan { pace: Pace::Closed, warm_up: cycle, duration: 2 * cycle };
        let updated = self.load(plan, callers).await?;
        self.server.stop().await?;
        Ok(vec![
            (Metric::ChurnThroughput, updated.per_second()),
            (Metric::ChurnP99, ms(updated.latency_at(0.99))),
            (Metric::ChurnWorst, ms(updated.latency_at(1.0))),
            (Metric::ChurnWritten, updated.written_bytes_per_operation().context("no usage")?),
            (Metric::ClientLoad, 100.0 * updated.client_load()),
        ])
    }

    async fn read(self) -> Result<Figures> {
        let prefix = "/registry/get/";
        create_keys(&self.connections, prefix, READ_KEYS, CREATE_BYTES).await?;
        let get = |client: u64| Get {
            kv: self.connection(client as usize).kv(),
            prefix: prefix.into(),
            keys: READ_KEYS,
            next: client * READ_KEYS / CLIENTS,
        };
        let got = self.load(self.effort.closed(), (0..CLIENTS).map(get).collect()).await?;
        let creating = self.create();
        let reader = load::run(self.effort.closed(), None, vec![get(0)]);
        let progress = Progress::new(self.connection(0), "/registry/create/").await?;
        let progress = load::run(self.effort.closed(), None, vec![progress]);
        let (_, beside, progress) =
            futures::future::try_join3(creating, async { Ok(reader.await?.flawless()?) }, async {
                Ok(progress.await?.flawless()?)
            })
            .await?;
        self.server.stop().await?;
        Ok(vec![
            (Metric::GetThroughput, got.per_second()),
            (Metric::GetCpu, us(got.server_cpu_per_operation().context("no usage")?)),
            (Metric::ClientLoad, 100.0 * got.client_load()),
            (Metric::GetP99, ms(beside.latency_at(0.99))),
            (Metric::ProgressP99, ms(progress.latency_at(0.99))),
        ])
    }

    async fn lists(self) -> Result<Figures> {
        let prefix = "/registry/lists/";
        fill(&self.connections, prefix, 0..LISTED_KEYS, CREATE_BYTES).await?;
        let list = |client: usize, way| ListAll {
            connection: self.connection(client).clone(),
            prefix: prefix.into(),
            way,
            keys: LISTED_KEYS,
            value_bytes: CREATE_BYTES,
        };
        let mut figures = Vec::new();
        for (metric, way) in [
            (Metric::UnaryList, Way::Unary),
            (Metric::PagedList, Way::Pages(LIST_LIMIT)),
            (Metric::StreamedList, Way::RangeStream),
        ] {
            let listed = self.load(self.effort.brief(), vec![list(0, way)]).await?;
            figures.push((metric, ms(listed.latency_at(0.5))));
        }
        // Background work from the lists above must not affect the next measurement.
        sleep(SETTLE).await;
        let before = self.process().memory()?.rss_bytes;
        self.process().forget_peak()?;
        let at_once = (0..CONNECTIONS).map(|client| async move {
            let mut list = list(client, Way::Unary);
            list.call().await
        });
        futures::future::try_join_all(at_once).await?;
        figures.push((Metric::ListsPeak, mb(self.process().peak_rss_bytes()?.saturating_sub(before))));
        self.server.stop().await?;
        Ok(figures)
    }

    /// Runs the same puts twice: without watchers, and with many watchers of other keys.
    async fn watched(self) -> Result<Figures> {
        let puts = async || {
            let put = |client: u64| {
                let prefix = format!("/registry/put/{client}/");
                let kv = self.connection(client as usize).kv();
                Put { kv, prefix, value_bytes: CREATE_BYTES, next: 0 }
            };
            let plan = Plan { pace: Pace::Open { per_second: PUTS_PER_SECOND }, ..self.effort.closed() };
            anyhow::Ok(self.load(plan, (0..CLIENTS).map(put).collect()).await?.latency_at(0.99))
        };
        let alone = puts().await?;
        sleep(SETTLE).await;
        let before = self.process().memory()?.rss_bytes;
        let shape = fanout::Shape {
            prefix: "/registry/watched/".into(),
            watchers: WATCHERS,
            streams: WATCH_STREAMS,
            events_per_second: 0.0,
            value_bytes: 0,
        };
        let watchers = Watchers::open(&self.connections, &shape, Instant::now()).await?;
        let grown = self.process().memory()?.rss_bytes.saturating_sub(before);
        let watched = puts().await?;
        drop(watchers);
        self.server.stop().await?;
        Ok(vec![
            (Metric::PutP99Growth, watched.as_secs_f64() / alone.as_secs_f64()),
            (Metric::WatcherBytes, grown as f64 / WATCHERS as f64),
        ])
    }

    async fn fanout(self) -> Result<Figures> {
        let (watchers, streams, events_per_second) = FANOUT;
        let prefix = "/registry/fanout/".to_owned();
        let shape = fanout::Shape { prefix, watchers, streams, events_per_second, value_bytes: CREATE_BYTES };
        let seen = fanout::run(&self.connections, &shape, self.effort.duration, Some(self.process())).await?;
        self.server.stop().await?;
        Ok(vec![
            (Metric::FanoutCpu, us(seen.server_cpu_per_operation().context("no usage")?)),
            (Metric::FanoutP99, ms(seen.latency_at(0.99))),
            (Metric::ClientLoad, 100.0 * seen.client_load()),
        ])
    }

    async fn keep_alive(self) -> Result<Figures> {
        let mut callers = Vec::new();
        for lease in 0..LEASES {
            callers.push(KeepAlive::new(self.connection(lease), LEASE_SECONDS).await?);
        }
        let renewed = self.load(self.effort.closed(), callers).await?;
        self.server.stop().await?;
        Ok(vec![
            (Metric::KeepAliveThroughput, renewed.per_second()),
            (Metric::KeepAliveCpu, us(renewed.server_cpu_per_operation().context("no usage")?)),
            (Metric::ClientLoad, 100.0 * renewed.client_load()),
        ])
    }

    async fn million(mut self, program: &Program, dir: &Path) -> Result<Figures> {
        let prefix = "/registry/million/";
        let list = || List { kv: self.connection(0).kv(), prefix: prefix.into(), limit: LIST_LIMIT };
        let (small, medium, all) = (self.effort.keys / 1_000, self.effort.keys / 10, self.effort.keys);

        fill(&self.connections, prefix, 0..small, MILLION_BYTES).await?;
        let of_1k = self.load(self.effort.brief(), vec![list()]).await?.latency_at(0.5);
        fill(&self.connections, prefix, small..medium, MILLION_BYTES).await?;
        let of_100k = self.load(self.effort.brief(), vec![list()]).await?.latency_at(0.5);
        fill(&self.connections, prefix, medium..all, MILLION_BYTES).await?;
        sleep(SETTLE).await;
        let (anonymous, on_disk) =
            (self.process().memory()?.anonymous_bytes, allocated_bytes(self.server.dir())?);
        let of_1m = self.load(self.effort.brief(), vec![list()]).await?.latency_at(0.5);
        let mut pages = ListAll {
            connection: self.connection(0).clone(),
            prefix: prefix.into(),
            way: Way::Pages(PAGE_OF_A_MILLION),
            keys: all,
            value_bytes: MILLION_BYTES,
        };
        // A single list of all keys takes longer than the other measurements do in total, so it is timed only once.
        let begun = Instant::now();
        pages.call().await.context("cannot list all in pages")?;
        let in_pages = begun.elapsed();
        let count = Count { kv: self.connection(0).kv(), prefix: prefix.into(), expected: all as i64 };
        let counted = self.load(self.effort.brief(), vec![count]).await?.latency_at(0.5);

        let file = dir.join("snapshot");
        let begun = Instant::now();
        // Sync the file, as `etcdctl snapshot save` does.
        self.snapshot(File::create(&file)?).await?.sync_all()?;
        let saved = begun.elapsed();
        let begun = Instant::now();
        restore_snapshot(program, &file, dir)?;
        let restored = begun.elapsed();
        let begun = Instant::now();
        self.snapshot(std::io::sink()).await?;
        let sent = begun.elapsed();

        program.restart(&mut self.server).await.context("after kill -9")?;
        let restart = self.server.ready_after;
        self.server.stop().await?;
        Ok(vec![
            (Metric::List1kP50, ms(of_1k)),
            (Metric::List100kP50, ms(of_100k)),
            (Metric::List1mP50, ms(of_1m)),
            (Metric::ListGrowth, of_1m.as_secs_f64() / of_1k.as_secs_f64()),
            (Metric::CountP50, ms(counted)),
            (Metric::PagesOf10k, ms(in_pages)),
            (Metric::LoadedAnonymous, mb(anonymous)),
            (Metric::LoadedDisk, mb(on_disk)),
            (Metric::Restart, ms(restart)),
            (Metric::SnapshotSave, ms(saved)),
            (Metric::SnapshotSend, ms(sent)),
            (Metric::SnapshotRestore, ms(restored)),
        ])
    }

    async fn snapshot<W: Write>(&self, mut out: W) -> Result<W> {
        let mut parts = self.connection(0).maintenance().snapshot(SnapshotRequest {}).await?.into_inner();
        while let Some(part) = parts.message().await? {
            out.write_all(&part.blob)?;
        }
        Ok(out)
    }
}

/// Restores a snapshot into a new store.
fn restore_snapshot(program: &Program, file: &Path, dir: &Path) -> Result<()> {
    let restored = dir.join("restored");
    let (tool, target) = match program.kind {
        Kind::Ours => (program.path.clone(), format!("--endpoint=sqlite://{}", restored.display())),
        Kind::Etcd => (program.path.with_file_name("etcdutl"), format!("--data-dir={}", restored.display())),
        Kind::Raft => (program.path.clone(), format!("--data-dir={}", restored.display())),
        Kind::Kine => unreachable!("Go kine has no snapshots"),
    };
    let done = Command::new(tool).args(["snapshot", "restore"]).arg(file).arg(target).output()?;
    ensure!(done.status.success(), "restore: {}", String::from_utf8_lossy(&done.stderr));
    Ok(())
}

/// Disk space of the files below `dir`.
pub(crate) fn allocated_bytes(dir: &Path) -> Result<u64> {
    const BLOCK_BYTES: u64 = 512;
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        bytes += match entry.metadata() {
            Ok(found) if found.is_dir() => allocated_bytes(&entry.path())?,
            Ok(found) => found.blocks() * BLOCK_BYTES,
            // The server has removed the file since the directory was listed.
            Err(error) if error.kind() == ErrorKind::NotFound => 0,
            Err(error) => return Err(error.into()),
        };
    }
    Ok(bytes)
}

/// Runs the scenario on a newly started database server. The idle figures are measured before the load.
async fn on_database(engine: Engine, program: &Program, dir: &Path, effort: &Effort) -> Result<Figures> {
    let database = Database::start(engine, Durable::Yes)?;
    let program = Program { database: Some(database.endpoint_of("kubernetes")), ..program.clone() };
    let server = program.start(dir).await?;
    let connections = server.connections(CONNECTIONS).await?;
    let bench = Bench { kind: program.kind, server, connections, effort };
    create_keys(&bench.connections, "/registry/idle/", IDLE_KEYS, MILLION_BYTES).await?;
    sleep(SETTLE).await;
    let (cpu, statements) = (process::cpu_below(database.pid())?, database.statements()?);
    sleep(effort.idle).await;
    let cpu = process::cpu_below(database.pid())?.saturating_sub(cpu);
    // Subtract one, because the query that counts the statements is itself a statement.
    let statements = database.statements()? - statements - 1;
    let created = bench.create().await?;
    bench.server.stop().await?;
    let [throughput, p99, idle_cpu, idle_statements] = match engine {
        Engine::Postgres | Engine::Postgres18 => [
            Metric::PostgresCreateThroughput,
            Metric::PostgresCreateP99,
            Metric::PostgresIdleCpu,
            Metric::PostgresIdleStatements,
        ],
        Engine::Mariadb | Engine::Mysql => [
            Metric::MariadbCreateThroughput,
            Metric::MariadbCreateP99,
            Metric::MariadbIdleCpu,
            Metric::MariadbIdleStatements,
        ],
    };
    Ok(vec![
        (throughput, created.per_second()),
        (p99, ms(created.latency_at(0.99))),
        (idle_cpu, 100.0 * cpu.as_secs_f64() / effort.idle.as_secs_f64()),
        (idle_statements, statements as f64 / effort.idle.as_secs_f64()),
    ])
}

/// Creates `keys` objects one by one, as a cluster does. The Go kine supports no other way of creating keys.
async fn create_keys(connections: &[Connection], prefix: &str, keys: u64, value_bytes: usize) -> Result<()> {
    let creators = (0..CLIENTS).map(|client| {
        let kv = connections[client as usize % connections.len()].kv();
        let create = Create { kv, prefix: prefix.into(), value_bytes, next: client, step: CLIENTS };
        create_up_to(create, keys)
    });
    futures::future::try_join_all(creators).await.context("cannot create the keys to measure with")?;
    Ok(())
}

async fn create_up_to(mut create: Create, keys: u64) -> Result<(), Status> {
    let mut retries = 0;
    while create.next < keys {
        match create.call().await {
            Ok(()) => retries = 0,
            // An earlier attempt has created the key, although it was reported as failed.
            Err(failure) if failure.code() == Code::AlreadyExists && retries > 0 => retries = 0,
            Err(_) if retries < CREATE_RETRIES_MAX => {
                retries += 1;
                create.next -= create.step;
                sleep(CREATE_RETRY_AFTER).await;
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}
