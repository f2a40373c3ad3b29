//! A store in a PostgreSQL or MySQL database that several processes write to at once. `docs/internals/formats/sql-tables.md`
//! describes its tables.
//!
//! The table `kine_batches` defines the order of batches. A batch names its predecessor. One statement stores the batch with its
//! rows, and does nothing if another process has appended in the meantime. So this process evaluates commands on the state that
//! it knows, and needs one round trip while no other process writes. If another process was faster, this process is *outrun*.
//! It then applies the other process's batches, and gets a `turn` of at most two seconds in which the other processes wait.
//! Data that would take longer than a turn to send is sent before the turn (`link`) or after it (`tombstones`).
//!
//! The driver's thread has its own connection (`turns`). In the background, `follow` watches for batches of other processes and
//! answers linearizable reads, `leases` keeps lease deadlines, `tend` does periodic maintenance, `rivals` detects a second
//! writable server, `waits` diagnoses stalled writes, and `reader` reads rows. Each of their connections is made by `dial`, and
//! handed to sqlx by `relay`.

mod address;
mod append;
mod connection;
mod dial;
mod disturbances;
mod failure;
mod fill;
mod floor;
mod follow;
mod health;
mod last_batch;
mod leases;
mod link;
mod load;
mod loss;
mod proof;
mod reader;
mod relay;
mod rivals;
mod schema;
mod shared;
mod survey;
mod takeover;
mod tend;
mod tombstones;
mod turn;
mod turns;
mod waits;

pub use address::{Address, AddressError, Tls};
pub use dial::fuzzing;
pub use failure::Failure;
pub use fill::Filler;
pub use health::{Health, HealthReport, OutageReport};
pub use survey::Contents;

use super::interface::ReadOrder;
use super::{OpenError, Opened};
use crate::apply::Identity;
use connection::Connection;
use last_batch::LastBatch;
use leases::Leases;
use load::Loaded;
use reader::Reader;
use shared::Shared;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, Runtime};
use turns::Turns;

/// How long a starting process waits for an unreachable database. The Go kine waits equally long.
const START_MAX: Duration = Duration::from_secs(300);
/// Pause before a failed connection is tried again.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// Interval at which an outage is logged.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq)]
pub struct Options {
    pub address: Address,
    /// The health of the database connection. It is updated while the store is being opened and while it runs.
    pub health: Health,
}

impl Options {
    /// Checks that this login can create a store. Succeeds without a check if the database does not exist yet.
    #[doc(hidden)]
    pub async fn check_writable(&self) -> Result<(), Failure> {
        let mut connection = match Connection::open(&self.address).await {
            Err(missing) if missing.kind == failure::Kind::NoDatabase => return Ok(()),
            opened => opened?,
        };
        connection.check_limits(&self.address).await?;
        let probe = "CREATE TABLE IF NOT EXISTS kine_probe (id BIGINT PRIMARY KEY); DROP TABLE kine_probe";
        connection::quick(&self.address, connection.run(probe.to_owned())).await
    }

    /// Drops the tables of a store that no process has open. The placeholder table `kine`, which blocks the Go kine, is kept.
    #[doc(hidden)]
    pub async fn drop_store(&self) -> Result<(), Failure> {
        let mut connection = schema::connect(&self.address).await?;
        let all =
            "DROP TABLE IF EXISTS kine_head, kine_rows, kine_batches, kine_records, kine_leases, kine_peers";
        connection.run(all.to_owned()).await.map_err(|error| self.address.failure(error))
    }
}

impl From<Address> for Options {
    fn from(address: Address) -> Self {
        Options { address, health: Health::default() }
    }
}

/// A batch's position in the order of batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Place {
    seq: i64,
    /// Chosen at random by the process that appended the batch.
    id: i64,
    /// Location of the first row after the batch.
    next_location: i64,
}

impl Place {
    /// The empty batch that every store begins with.
    const FIRST: Place = Place { seq: 0, id: 0, next_location: 1 };

    fn followed_by(self, next_location: i64) -> Place {
        Place { seq: self.seq + 1, id: rand::random_range(1..i64::MAX), next_location }
    }
}

/// The runtime for all tasks except the driver. Dropping it does not block, so it may be dropped anywhere.
struct Background(Option<Runtime>);

impl Background {
    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("kine-sql")
            .enable_all()
            .build();
        Background(Some(runtime.expect("a runtime can be built while the process starts")))
    }

    fn handle(&self) -> &Handle {
        self.0.as_ref().expect("only drop takes the runtime").handle()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

pub fn open(Options { address, health }: &Options) -> Result<Opened, Failure> {
    let background = Arc::new(Background::start());
    let handle = background.handle().clone();
    let address = Arc::new(address.clone());
    let Started { identity, loaded: Loaded { state, place }, size, last_batch } =
        handle.block_on(start(&address, health))?;
    let shared = Arc::new(Shared::new(place, identity.cluster_id, size, health.clone()));
    // Give leases a grace period, because perhaps no process was running to renew them before this start.
    shared.disturbances.note();
    handle.spawn(follow::run(address.clone(), shared.clone()));
    handle.spawn(tend::run(address.clone(), shared.clone()));
    handle.spawn(rivals::run(address.clone(), shared.clone()));
    handle.spawn(waits::run(address.clone(), shared.clone()));
    let own = shared.clone();
    handle.spawn(async move { own.disturbances.follow_pulse().await });
    let reads: Arc<dyn ReadOrder> = shared.clone();
    let metrics = shared.metrics.clone();
    let leases = Leases::start(address.clone(), shared.clone(), &handle);
    Ok(Opened {
        storage: Box::new(Turns::new(address.clone(), shared.clone(), &state, last_batch, handle)),
        reader: Arc::new(Reader::new(address, background, shared)),
        state,
        identity,
        images: None,
        reads: Some(reads),
        deadlines: Some(Arc::new(leases)),
        group: None,
        metrics: Some(metrics.registry.clone()),
    })
}

/// Creates a store in one transaction, and lets `fill` put the data into it. Refuses a database that has a store. Blocks.
pub fn create<T, E: From<OpenError>>(
    address: &Address,
    fill: impl FnOnce(&mut Filler, &Handle) -> Result<T, E>,
) -> Result<T, E> {
    let background = Background::start();
    let runtime = background.handle();
    address.report_unused();
    let mut connection = runtime.block_on(first_connection(address)).map_err(OpenError::Sql)?;
    if !runtime.block_on(schema::begin_new(&mut connection, address)).map_err(OpenError::Sql)? {
        return Err(OpenError::Occupied(address.to_string()).into());
    }
    let mut filler = Filler::new(&mut connection, address);
    let filled = fill(&mut filler, runtime)?;
    runtime.block_on(filler.finish()).map_err(OpenError::Sql)?;
    runtime.block_on(schema::finish(&mut connection, address)).map_err(OpenError::Sql)?;
    Ok(filled)
}

/// Connects, and checks that the server's size limits allow every write.
async fn first_connection(address: &Address) -> Result<Connection, Failure> {
    let mut connection = schema::connect(address).await?;
    connection.check_limits(address).await?;
    Ok(connection)
}

struct Started {
    identity: Identity,
    loaded: Loaded,
    size: u64,
    last_batch: LastBatch,
}

/// Creates the tables if they are missing, and reads everything. Waits for a database that can't be reached yet.
async fn start(address: &Address, health: &Health) -> Result<Started, Failure> {
    let (started, mut reported) = (Instant::now(), None::<Instant>);
    address.report_unused();
    let (mut rivals, mut lacks_since) = (rivals::Rivals::default(), None);
    loop {
        let attempt = async {
            let mut connection = first_connection(address).await?;
            rivals.find(address).await.map_err(|rivalry| {
                // Continue only on a server that has the newest batch of all servers. This process may have missed the failover, so its own
                // last batch does not show which server is current.
                last_batch::raise_floor(address, rivalry.cluster_id, rivalry.furthest);
                rivalry.failure
            })?;
            let identity = schema::prepare(&mut connection, address).await?;
            let (last_batch, known) = LastBatch::open(address, identity.cluster_id);
            if let Some(known) = known {
                let found = loss::check(&mut connection, address, known, &mut lacks_since).await?;
                if found == loss::Found::Resumed {
                    let newest = connection::quick(address, load::newest(&mut connection)).await?;
                    last_batch::raise_floor(address, identity.cluster_id, newest);
                }
            }
            let read = async {
                let loaded = load::load(&mut connection, identity.term.get()).await?;
                Ok(Started { identity, loaded, size: connection.size().await?, last_batch })
            };
            read.await.map_err(|error| address.failure(error))
        };
        match attempt.await {
            Err(failure) if failure.is_outage() && started.elapsed() < START_MAX => {
                health.failed(&failure);
                if reported.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
                    tracing::warn!("{failure}; waiting for the database");
                    reported = Some(Instant::now());
                }
                tokio::time::sleep(RETRY_AFTER).await;
            }
            outcome => return outcome,
        }
    }
}
