//! Watching the order for batches of other processes, and asking it for linearizable reads. The driver takes the batches in.
//!
//! PostgreSQL notifies; a notification can be lost, so the order is also looked at from time to time.

use super::address::{Address, Login};
use super::connection::{Connection, quick};
use super::failure::Failure;
use super::health::Health;
use super::leases::Disturbances;
use super::{Place, RETRY_AFTER, proof};
use crate::backend::interface::{Listener, ReadOrder};
use crate::metrics::database::Database;
use backoff::Backoff;
use sqlx::Executor;
use sqlx::postgres::{PgListener, PgPoolOptions};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;

/// Longest time between two looks at the order: when no other process is known, or notifications come.
const LOOK_RARELY: Duration = Duration::from_secs(2);
/// Longest time between two looks while other processes write and there are no notifications.
const LOOK_OFTEN: Duration = Duration::from_millis(50);
/// Time until the next look after a batch of another process. It doubles up to the longest one.
const LOOK_SOON: Duration = Duration::from_millis(4);

/// Longest time without a notification after which the connection for them is tested: it may be lost without a word.
const SILENT_MAX: Duration = Duration::from_secs(10);

/// Knowledge that the threads of this backend share.
pub struct Shared {
    pub listener: OnceLock<Listener>,
    /// Number by which the other processes know this one.
    pub process: i64,
    /// Other processes that use the database.
    pub peers: AtomicUsize,
    /// Size of the tables in bytes.
    pub allocated: AtomicU64,
    pub cluster_id: u64,
    pub disturbances: Disturbances,
    /// The last batch that the driver has appended or taken in. Every view has only rows up to it.
    known: Mutex<Place>,
    /// The last batch that is published here.
    published: AtomicI64,
    /// The last batch that was seen in the database.
    seen: AtomicI64,
    /// A proof has failed: the driver has to connect anew, and find out more.
    is_doubtful: AtomicBool,
    /// Number of the last linearizable read.
    asked: AtomicU64,
    /// Reads that wait for the driver, each with the batch that it needs.
    waiting: Mutex<VecDeque<(u64, i64)>>,
    look: Notify,
    /// The connection for notifications may lead to a server that is no longer the primary.
    listen_anew: Notify,
    health: Health,
    pub metrics: Arc<Database>,
}

impl Shared {
    pub fn new(place: Place, cluster_id: u64, allocated: u64, health: Health) -> Self {
        Shared {
            listener: OnceLock::new(),
            process: rand::random_range(1..i64::MAX),
            peers: AtomicUsize::new(0),
            allocated: AtomicU64::new(allocated),
            cluster_id,
            disturbances: Disturbances::default(),
            known: Mutex::new(place),
            published: AtomicI64::new(place.seq),
            seen: AtomicI64::new(place.seq),
            is_doubtful: AtomicBool::new(false),
            asked: AtomicU64::new(0),
            waiting: Mutex::default(),
            look: Notify::new(),
            listen_anew: Notify::new(),
            health,
            metrics: Arc::default(),
        }
    }

    pub fn publish(&self, seq: i64) {
        if self.published.swap(seq, Ordering::AcqRel) < seq
            && self.seen.load(Ordering::Acquire) <= seq
            && let Some(lag) = self.health.caught_up()
        {
            self.metrics.lag_seconds.observe(lag.as_secs_f64());
        }
    }

    pub fn published(&self) -> i64 {
        self.published.load(Ordering::Acquire)
    }

    pub fn known(&self) -> Place {
        *self.known.lock().expect("no holder of the place panics")
    }

    pub fn set_known(&self, place: Place) {
        *self.known.lock().expect("no holder of the place panics") = place;
    }

    pub fn seen(&self) -> i64 {
        self.seen.load(Ordering::Acquire)
    }

    /// Tells the driver that batches up to `seq` exist.
    pub fn saw(&self, seq: i64) {
        if self.seen.fetch_max(seq, Ordering::AcqRel) < seq {
            self.wake();
        }
    }

    /// Forgets batches after `seq`, which the driver did not find. If they exist, the next look finds them again.
    pub fn unsee(&self, seq: i64) {
        self.seen.store(seq, Ordering::Release);
        self.look.notify_one();
    }

    /// Reports a connection that does not lead to the newest commit. The others may not either.
    pub fn doubt(&self) {
        self.disturbances.note();
        self.listen_anew.notify_waiters();
        self.is_doubtful.store(true, Ordering::Release);
        self.wake();
    }

    pub fn take_doubt(&self) -> bool {
        self.is_doubtful.swap(false, Ordering::AcqRel)
    }

    /// The last read that can be answered once the batch `seq` is published.
    pub fn readable(&self, seq: i64) -> Option<u64> {
        let mut waiting = self.waiting.lock().expect("no holder of the reads panics");
        let mut last = None;
        while waiting.front().is_some_and(|(_, needed)| *needed <= seq) {
            last = waiting.pop_front().map(|(number, _)| number);
        }
        last
    }

    fn wake(&self) {
        if let Some(listener) = self.listener.get() {
            (listener.wake)();
        }
    }

    /// Answers the reads up to `number` once the driver has published the batch `seq`.
    fn found(&self, seq: i64, published: i64, number: Option<u64>) {
        if seq > published {
            self.health.is_behind();
        }
        if seq == published
            && let (Some(number), Some(listener)) = (number, self.listener.get())
        {
            (listener.readable)(number);
        } else {
            let mut waiting = self.waiting.lock().expect("no holder of the reads panics");
            waiting.extend(number.map(|number| (number, seq)));
            drop(waiting);
            self.wake();
        }
    }
}

impl ReadOrder for Shared {
    fn ask(&self) -> u64 {
        let number = self.asked.fetch_add(1, Ordering::AcqRel) + 1;
        self.look.notify_one();
        number
    }
}

/// Looks at the order until the store is closed.
pub async fn run(address: Arc<Address>, shared: Arc<Shared>) {
    let mut connection = None;
    let (mut answered, mut pause, mut failures) = (0, LOOK_RARELY, 0);
    let has_notifications = Arc::new(AtomicBool::new(false));
    if address.has_notifications() {
        tokio::spawn(listen(address.clone(), shared.clone(), has_notifications.clone()));
    }
    loop {
        if shared.asked.load(Ordering::Acquire) == answered {
            // Either way it is time to look.
            tokio::time::timeout(pause, shared.look.notified()).await.ok();
        }
        // Read before the order is: this process may append meanwhile.
        let published = shared.published();
        let asked = shared.asked.load(Ordering::Acquire);
        shared.health.asked();
        match newest(&address, &shared, &mut connection).await {
            Ok(seq) => {
                shared.health.answered();
                shared.disturbances.failed(std::mem::take(&mut failures));
                let is_alone = shared.peers.load(Ordering::Relaxed) == 0;
                let is_told = is_alone || has_notifications.load(Ordering::Relaxed);
                let longest = if is_told { LOOK_RARELY } else { LOOK_OFTEN };
                pause = if seq > published { LOOK_SOON } else { Backoff::new(pause, longest).nth(1) };
                if seq != published || asked > answered {
                    shared.found(seq, published, (asked > answered).then_some(asked));
                }
                answered = asked;
            }
            Err(error) => {
                shared.health.failed(&error);
                failures += 1;
                shared.disturbances.failed(failures);
                tracing::debug!(%error, "the order of batches cannot be read");
                connection = None;
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }
}

async fn newest(
    address: &Address,
    shared: &Shared,
    connection: &mut Option<Connection>,
) -> Result<i64, Failure> {
    let connection = match connection {
        Some(connection) => connection,
        None => connection.insert(Connection::open(address).await?),
    };
    Ok(proof::prove_order(connection, address, shared).await?.newest.seq)
}

/// Wakes `run` when another process has appended.
async fn listen(address: Arc<Address>, shared: Arc<Shared>, has_notifications: Arc<AtomicBool>) {
    loop {
        tokio::select! {
            ended = pass_on(&address, &shared, &has_notifications) => if let Err(error) = ended {
                tracing::debug!("notifications ended: {error}");
            },
            () = shared.listen_anew.notified() => {}
        }
        has_notifications.store(false, Ordering::Relaxed);
        // Notifications that were sent meanwhile are lost.
        shared.look.notify_one();
        tokio::time::sleep(LOOK_RARELY).await;
    }
}

async fn pass_on(address: &Address, shared: &Shared, has_notifications: &AtomicBool) -> Result<(), Failure> {
    let Login::Postgres(options) = address.login()? else { return Ok(()) };
    let own = shared.process.to_string();
    let pool = PgPoolOptions::new().max_connections(1).connect_lazy_with(*options);
    let listen = async {
        let mut listener = PgListener::connect_with(&pool).await?;
        listener.eager_reconnect(false);
        listener.listen("kine_batches").await?;
        Ok(listener)
    };
    let mut listener = listen.await.map_err(|error| address.failure(error))?;
    has_notifications.store(true, Ordering::Relaxed);
    loop {
        let Ok(received) = tokio::time::timeout(SILENT_MAX, listener.try_recv()).await else {
            quick(address, listener.execute("SELECT 1")).await?;
            continue;
        };
        match received.map_err(|error| address.failure(error))? {
            Some(notification) if notification.payload() == own => {}
            Some(_) => shared.look.notify_one(),
            None => return Ok(()),
        }
    }
}
