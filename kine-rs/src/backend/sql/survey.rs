//! Finds out which store a database contains, without creating or changing anything. A caller that expects a certain store asks before it
//! opens one, because opening makes a store where there is none, and takes over that of a Go kine.

use super::connection::{Connection, quick};
use super::failure::{Failure, Kind};
use super::{Address, Background, Options, REPORT_INTERVAL, RETRY_AFTER, START_MAX, takeover};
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
    /// Blocks, and waits for a database that cannot be reached as long as a start does.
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
