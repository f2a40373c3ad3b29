//! Finds out which store a database contains, without creating or changing anything. A caller that expects a certain store uses
//! this module before it opens the database, because opening creates a missing store, and takes over a Go kine's data.

use super::connection::{Columns, Connection, Value, now, quick};
use super::failure::{Failure, Kind};
use super::{Address, Background, Options, REPORT_INTERVAL, RETRY_AFTER, START_MAX, takeover, tend};
use std::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// No store, or no such database.
    Nothing,
    /// The table of a Go kine, which was not taken over yet.
    GoKine,
    Store {
        cluster_id: u64,
    },
}

impl Options {
    /// True if the database has no store, or a store without rows. Unlike [`Options::survey`], it does not wait for an
    /// unreachable database.
    #[doc(hidden)]
    pub async fn is_empty(&self) -> Result<bool, Failure> {
        match read(&self.address).await {
            Ok(Contents::Nothing) => Ok(true),
            Ok(Contents::GoKine) => Ok(false),
            Ok(Contents::Store { .. }) => {
                // Ignore the rows of a restore that did not finish (format -3), which MySQL keeps.
                let used = "SELECT 1 FROM kine_rows, kine_head WHERE format <> -3 LIMIT 1";
                let (mut connection, mut is_empty) = (Connection::open(&self.address).await?, true);
                let found = |_: &dyn Columns| {
                    is_empty = false;
                    Ok(())
                };
                quick(&self.address, connection.query(used, &[], found)).await?;
                Ok(is_empty)
            }
            Err(failure) if failure.kind == Kind::NoDatabase => Ok(true),
            Err(failure) => Err(failure),
        }
    }

    /// Reads a key without opening the store. It may have to search all rows.
    #[doc(hidden)]
    pub async fn last_value(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        let mut value = None;
        let read = async {
            let mut connection = Connection::open(&self.address).await?;
            let last = "SELECT value FROM kine_rows WHERE name = ? ORDER BY location DESC LIMIT 1";
            let found = |row: &dyn Columns| row.bytes(0).map(|bytes| value = Some(bytes.into_owned()));
            quick(&self.address, connection.query(last, &[Value::Bytes(key)], found)).await
        };
        match read.await {
            Err(failure) if !matches!(failure.kind, Kind::NoDatabase | Kind::NoTable) => Err(failure),
            _ => Ok(value),
        }
    }

    /// Returns the time of the last heartbeat of each process that still counts as using the store, in milliseconds of the
    /// database's clock. A process sends a heartbeat every 10 s, and may count for 30 s after it has stopped.
    #[doc(hidden)]
    pub async fn reports_of_users(&self) -> Result<Vec<i64>, Failure> {
        let mut reports = Vec::new();
        let read = async {
            let mut connection = Connection::open(&self.address).await?;
            let recent = match connection.is_postgres() {
                true => concat!("SELECT seen FROM kine_peers WHERE seen + ? >= ", now!(postgres)),
                false => concat!("SELECT seen FROM kine_peers WHERE seen + ? >= ", now!(mysql)),
            };
            let found = |row: &dyn Columns| row.number(0).map(|seen| reports.push(seen));
            quick(&self.address, connection.query(recent, &[Value::Number(tend::SILENT_MAX)], found)).await
        };
        match read.await {
            Err(failure) if !matches!(failure.kind, Kind::NoDatabase | Kind::NoTable) => Err(failure),
            _ => Ok(reports),
        }
    }

    /// Finds out what the database contains. Blocks. If the database is unreachable, it waits as long as a starting store would.
    pub fn survey(&self) -> Result<Contents, Failure> {
        let background = Background::start();
        let (started, mut reported) = (Instant::now(), None::<Instant>);
        loop {
            match background.handle().block_on(read(&self.address)) {
                Err(failure) if failure.kind == Kind::NoDatabase => return Ok(Contents::Nothing),
                Err(failure) if failure.is_outage() && started.elapsed() < START_MAX => {
                    self.health.failed(&failure);
                    if reported.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
                        tracing::warn!("{failure}; waiting for the database");
                        reported = Some(Instant::now());
                    }
                    std::thread::sleep(RETRY_AFTER);
                }
                outcome => return outcome,
            }
        }
    }
}

async fn read(address: &Address) -> Result<Contents, Failure> {
    let mut connection = Connection::open(address).await?;
    let head = connection.numbers("SELECT cluster_id FROM kine_head WHERE id = 1", &[]);
    let cluster_id = match quick(address, head).await {
        Err(failure) if failure.kind == Kind::NoTable => None,
        found => found?,
    };
    Ok(match cluster_id {
        Some([cluster_id]) => Contents::Store { cluster_id: cluster_id as u64 },
        None if takeover::is_due(&mut connection, address).await? => Contents::GoKine,
        None => Contents::Nothing,
    })
}
