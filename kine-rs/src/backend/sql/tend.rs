//! Periodic work on a shared database: every process reports to the others that it runs, and one process does the work
//! that is needed only once.
//!
//! The process with the lowest number is the *keeper*. It removes compacted rows soon after a compaction, and deletes old
//! batches. The other processes remove the same rows later, so nothing is left undone when the keeper dies. It does no harm if two
//! processes act as the keeper.

mod defragment;

pub use defragment::Defragmenter;

use super::address::Address;
use super::connection::{Columns, Connection, Value, quick};
use super::failure::Failure;
use super::shared::Shared;
use super::{link, load, proof};
use crate::backend::pin::Pin;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(10);
/// Time after which the connection is replaced. The address may lead to another server by now, while the old server still
/// accepts writes. Only a new connection reveals such a change.
const CONNECTION_KEPT: Duration = Duration::from_secs(60);
/// A process that has not reported for this long is considered gone. In milliseconds, like the database's clock.
pub(super) const SILENT_MAX: i64 = 30_000;
/// Time for which batches are kept. A process that was paused for longer than this reads the whole store again.
const KEPT: Duration = Duration::from_secs(600);
/// Time for which compacted rows are kept, so that the other processes can still read and apply the batches that precede the
/// compaction.
const KEEPER_WAITS: Duration = Duration::from_secs(10);
const OTHERS_WAIT: Duration = Duration::from_secs(20);
/// If the tombstones of a large deletion (see `tombstones`) are still missing after this many rounds, this process stores them.
/// It no longer waits for the process that made the deletion.
const LACKING_MAX: u32 = 3;

#[derive(Default)]
struct Tending {
    /// The connection, and the time at which it was opened.
    connection: Option<(Connection, Instant)>,
    /// Pairs of a time and the newest batch published at that time. Old pairs show which batches can be deleted.
    marks: VecDeque<(Instant, i64)>,
    /// The value of `Shared::history` when `marks` were recorded.
    history: u64,
    /// Number of consecutive rounds in which the tombstones of a large deletion were still missing.
    lacking: u32,
    /// Pins that delay the removal of compacted rows, each with the time at which it was taken.
    pins: VecDeque<(Instant, Pin)>,
}

pub async fn run(address: Arc<Address>, shared: Arc<Shared>) {
    let mut tending = Tending::default();
    loop {
        if let Err(error) = tending.tend(&address, &shared).await {
            tracing::debug!(%error, "cannot report to the other processes on the database that this process is running");
            tending.connection = None;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

impl Tending {
    async fn tend(&mut self, address: &Address, shared: &Shared) -> Result<(), Failure> {
        let kept = self.connection.take().filter(|(_, opened)| opened.elapsed() < CONNECTION_KEPT);
        let (mut connection, opened) = match kept {
            Some(kept) => kept,
            None => (Connection::open_patiently(address).await?, Instant::now()),
        };
        // Without this check of the server, the newest batches of a restored database could be mistaken for old ones and deleted.
        let proof::Sight { now, lacks_tombstones, .. } =
            proof::prove(&mut connection, address, shared).await?;
        let history = shared.history.load(Ordering::Acquire);
        if std::mem::replace(&mut self.history, history) != history {
            self.marks.clear();
        }
        let peers = quick(address, greet(&mut connection, shared.process, now)).await?;
        if shared.peers.swap(peers.len(), Ordering::Relaxed) != peers.len() {
            tracing::info!("{address}: {} other processes use this database", peers.len());
        }
        let is_keeper = peers.iter().all(|peer| *peer > shared.process);
        self.hold_rows(shared, if is_keeper { KEEPER_WAITS } else { OTHERS_WAIT });
        if is_keeper {
            self.forget_batches(&mut connection, address, shared).await?;
        }
        let size = quick(address, connection.size()).await?;
        shared.allocated.store(size, Ordering::Relaxed);
        self.lacking = if lacks_tombstones { self.lacking + 1 } else { 0 };
        if self.lacking >= LACKING_MAX {
            self.lacking = 0;
            load::load(&mut connection, 0).await.map_err(|error| address.failure(error))?;
        }
        // Wake the driver, because it may have compacted rows that it could not remove earlier.
        shared.wake();
        self.connection = Some((connection, opened));
        Ok(())
    }

    fn hold_rows(&mut self, shared: &Shared, wait: Duration) {
        let now = Instant::now();
        self.pins.retain(|(since, _)| now - *since < wait);
        if shared.peers.load(Ordering::Relaxed) == 0 {
            self.pins.clear();
        } else if let Some(listener) = shared.listener.get() {
            let (_, pin) = (listener.pin)();
            self.pins.push_back((now, pin));
        }
    }

    async fn forget_batches(
        &mut self,
        connection: &mut Connection,
        address: &Address,
        shared: &Shared,
    ) -> Result<(), Failure> {
        let now = Instant::now();
        self.marks.push_back((now, shared.published()));
        while let Some((since, seq)) = self.marks.front().copied()
            && now - since >= KEPT
        {
            let before = [Value::Number(seq)];
            quick(address, connection.execute("DELETE FROM kine_batches WHERE seq < ?", &before)).await?;
            self.marks.pop_front();
        }
        Ok(())
    }
}

/// Reports that this process runs, and returns the ids of the other processes.
async fn greet(connection: &mut Connection, process: i64, now: i64) -> Result<Vec<i64>, sqlx::Error> {
    let mut known = Vec::new();
    let take = |row: &dyn Columns| {
        known.push((row.number(0)?, row.number(1)?));
        Ok(())
    };
    connection.query("SELECT id, seen FROM kine_peers", &[], take).await?;
    let is_known = known.iter().any(|(id, _)| *id == process);
    let greet = if is_known {
        "UPDATE kine_peers SET seen = ? WHERE id = ?"
    } else {
        "INSERT INTO kine_peers (seen, id) VALUES (?, ?)"
    };
    connection.execute(greet, &[Value::Number(now), Value::Number(process)]).await?;
    let lost = now - SILENT_MAX;
    for (gone, _) in known.iter().filter(|(id, seen)| *id != process && *seen < lost) {
        link::remove_parcels(connection, *gone).await?;
        connection.execute("DELETE FROM kine_peers WHERE id = ?", &[Value::Number(*gone)]).await?;
    }
    Ok(known.into_iter().filter(|(id, seen)| *id != process && *seen >= lost).map(|(id, _)| id).collect())
}
