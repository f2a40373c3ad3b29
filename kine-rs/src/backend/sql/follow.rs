//! Polls `kine_batches` for batches of other processes, and for the newest batch that a linearizable read must see. The driver
//! applies the batches that are found to its state.
//!
//! PostgreSQL sends notifications of new batches. A notification can be lost, so the table is also polled from time to time.

use super::address::{Address, Login};
use super::connection::{Connection, quick};
use super::failure::Failure;
use super::shared::Shared;
use super::{RETRY_AFTER, proof};
use backoff::Backoff;
use sqlx::Executor;
use sqlx::postgres::{PgListener, PgPoolOptions};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Longest polling interval when no other process is known, or when notifications work.
const LOOK_RARELY: Duration = Duration::from_secs(2);
/// Longest polling interval when other processes use the database and there are no notifications.
const LOOK_OFTEN: Duration = Duration::from_millis(50);
/// Polling interval right after a batch of another process. It doubles until it reaches the longest interval.
const LOOK_SOON: Duration = Duration::from_millis(4);

/// Time without a notification after which the listening connection is tested, because it may have been dropped silently.
const SILENT_MAX: Duration = Duration::from_secs(10);

/// Polls for the newest batch until the store is closed.
pub async fn run(address: Arc<Address>, shared: Arc<Shared>) {
    let mut connection = None;
    let (mut answered, mut pause, mut failures) = (0, LOOK_RARELY, 0);
    let has_notifications = Arc::new(AtomicBool::new(false));
    if address.has_notifications() {
        tokio::spawn(listen(address.clone(), shared.clone(), has_notifications.clone()));
    }
    loop {
        if shared.asked.load(Ordering::Acquire) == answered {
            // Poll after a notification, or else after the pause.
            tokio::time::timeout(pause, shared.look.notified()).await.ok();
        }
        // Read both numbers before running the query, because this process may append a batch while the query runs.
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
                tracing::debug!(%error, "cannot read the newest writes from the database");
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
    shared.check_rivals(address)?;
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
                tracing::debug!("the database's notifications have stopped: {error}");
            },
            () = shared.listen_anew.notified() => {}
        }
        has_notifications.store(false, Ordering::Relaxed);
        // Poll now, because notifications that were sent while nobody was listening are lost.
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
