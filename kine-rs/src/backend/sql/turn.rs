//! A *turn* lets a process append its batch after it has lost a race with another process. During the turn, the other
//! processes wait while this process evaluates its commands again.
//!
//! A turn is the lock on `kine_head`, held by a connection that does nothing else. So the server ends the turn after two idle
//! seconds, whatever happens to the process, its network or its statements. Turns matter only for fairness: a batch that
//! arrives after the turn has ended is stored or refused like any other batch.

use super::address::Address;
use super::connection::{Connection, Idle, quick};
use super::failure::Failure;
use std::time::{Duration, Instant};

/// If a turn takes longer than this, the process waits equally long before its next turn, to give the others time.
const BRIEF: Duration = Duration::from_millis(100);
/// Must match the idle timeout in the statements of `Connection::lock`.
const TURN_MAX: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Turn {
    idle: Option<Idle>,
    held: Option<(Connection, Instant)>,
    not_before: Option<Instant>,
}

impl Turn {
    pub fn is_held(&self) -> bool {
        self.held.is_some()
    }

    /// Waits until this process may have a turn again, and opens the connection for the turn.
    pub async fn prepare(&mut self, address: &Address) -> Result<(), Failure> {
        if let Some(at) = self.not_before.take() {
            tokio::time::sleep_until(at.into()).await;
        }
        self.idle = Some(Connection::from_idle(self.idle.take(), address).await?.into());
        Ok(())
    }

    pub async fn take(&mut self, address: &Address) -> Result<(), Failure> {
        let mut connection = Connection::from_idle(self.idle.take(), address).await?;
        quick(address, connection.lock()).await?;
        self.held = Some((connection, Instant::now()));
        Ok(())
    }

    pub async fn end(&mut self) {
        // The server has closed the connection if the turn took too long.
        if let Some(mut connection) = self.give_up()
            && let Ok(Ok(())) = tokio::time::timeout(TURN_MAX, connection.unlock("ROLLBACK")).await
        {
            self.idle = Some(connection.into());
        }
    }

    pub fn disconnect(&mut self) {
        self.idle = None;
        self.give_up();
    }

    fn give_up(&mut self) -> Option<Connection> {
        let (connection, since) = self.held.take()?;
        let took = since.elapsed().min(TURN_MAX);
        self.not_before = (took > BRIEF).then(|| since + 2 * took);
        Some(connection)
    }
}
