//! Finds out what the database waits for while a write does not commit, for the log and the status.
//!
//! PostgreSQL has no time limit for a session that waits for its client in the middle of a statement. If such a session of
//! another process blocks our writes, this module terminates that session.

use super::address::Address;
use super::connection::{Connection, Idle, quick};
use super::failure::Failure;
use super::shared::Shared;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(500);
const ASK_AFTER: Duration = Duration::from_secs(1);
/// A stalled write is logged after this time. It is longer than a normal wait for another process's lock (see `turn`).
const LOGGED_AFTER: Duration = Duration::from_secs(3);

/// SQL condition that is true for a session whose lock blocks a statement of the datastore.
macro_rules! holds_up {
    () => {
        "pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity
                 WHERE datname = current_database() AND wait_event_type = 'Lock' AND query LIKE '%kine_%')"
    };
}

const END_SILENT: &str = concat!(
    "WITH silent AS MATERIALIZED (
         SELECT pid FROM pg_stat_activity WHERE usename = session_user AND state = 'active' AND wait_event_type = 'Client'
             AND query LIKE '%kine_%' AND xact_start < clock_timestamp() - interval '2 s' AND ",
    holds_up!(),
    ") SELECT count(pg_terminate_backend(pid)) FROM silent"
);
const OF_POSTGRES: &str = concat!(
    "SELECT CASE WHEN wait_event = 'SyncRep'
         THEN 'the database waits for a synchronous standby (SyncRep, synchronous_standby_names = ' || current_setting('synchronous_standby_names') || ')'
         ELSE 'the database waits for its session ' || pid || ' (' || concat_ws(', ', 'user ' || usename, host(client_addr), state, wait_event) || ')' END
     FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() AND cardinality(pg_blocking_pids(pid)) = 0
         AND (state = 'active' AND query LIKE '%kine_batches%' AND query_start < clock_timestamp() - interval '1 s' OR ",
    holds_up!(),
    ") ORDER BY xact_start LIMIT 1"
);
const OF_MYSQL: &str = "SELECT CASE WHEN info LIKE '%FOR UPDATE%' AND state NOT LIKE 'Waiting%' THEN 'the database waits for a session that has locked kine_head'
         ELSE CONCAT('the state of the oldest statement in the database is: ', state) END
     FROM information_schema.processlist WHERE db = DATABASE() AND command = 'Query' AND time > 0 AND state <> '' ORDER BY time DESC LIMIT 1";

pub async fn run(address: Arc<Address>, shared: Arc<Shared>) {
    let mut idle = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        if shared.health.report().outage.is_some() {
            // Wake the driver, so that it tests whether the outage is over even if no client writes.
            shared.wake();
        }
        if shared.health.writing_for() < ASK_AFTER {
            idle = None;
        } else if let Err(error) = examine(&address, &shared, &mut idle).await {
            tracing::debug!(%error, "cannot ask the database why a write is waiting");
        }
    }
}

async fn examine(address: &Address, shared: &Shared, idle: &mut Option<Idle>) -> Result<(), Failure> {
    let mut connection = Connection::from_idle(idle.take(), address).await?;
    let is_postgres = connection.is_postgres();
    if shared.health.writing_for() >= LOGGED_AFTER
        && let Some(wait) =
            quick(address, connection.bytes(if is_postgres { OF_POSTGRES } else { OF_MYSQL }, &[])).await?
        && let wait = String::from_utf8_lossy(&wait)
        && shared.health.waits(&wait)
    {
        tracing::warn!("{address}: a write is taking too long to commit; {wait}");
    }
    if is_postgres && quick(address, connection.count(END_SILENT)).await? > 0 {
        tracing::warn!("{address}: ended the session of an unresponsive process, which was blocking writes");
    }
    *idle = Some(connection.into());
    Ok(())
}
