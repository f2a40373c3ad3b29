//! Finding out whether a Go kine still uses its table. The method works without the right to see other users' sessions.
//!
//! A kine reads its table every second, even when it is idle. On PostgreSQL we lock the table, and any user can see who waits
//! for that lock. On MySQL we make the server close the table, and check whether it is opened again.

use crate::backend::files::go_kine::TABLE;
use crate::backend::sql::RETRY_AFTER;
use crate::backend::sql::address::Address;
use crate::backend::sql::connection::{Columns, Connection, quick};
use crate::backend::sql::failure::Failure;
use sqlx::Error;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// If nobody uses the table for this long, no kine is running.
const QUIET_MIN: Duration = Duration::from_secs(3);
/// How long to wait for a kine that is being stopped.
const LEAVES_WITHIN: Duration = Duration::from_secs(8);
/// Pause between two checks after a kine was found. During the pause, the kine can use its table.
const UNDISTURBED: Duration = Duration::from_millis(300);

/// Waits until no kine uses the table. In PostgreSQL, the table then stays locked against other sessions until the
/// transaction ends.
pub async fn wait_until_gone(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    let started = Instant::now();
    while let Some(users) = watch(connection, address).await? {
        if started.elapsed() > LEAVES_WITHIN {
            return Err(in_use(address, &users));
        }
        tokio::time::sleep(UNDISTURBED).await;
    }
    Ok(())
}

pub fn in_use(address: &Address, sign: &str) -> Failure {
    Failure::refused(
        address,
        format!("a Go kine uses this database ({sign}); stop the Go kine everywhere and start again"),
    )
}

/// Watches the table for `QUIET_MIN`. Returns a description of the first users of the table that appear, or `None` if nobody
/// uses it.
async fn watch(connection: &mut Connection, address: &Address) -> Result<Option<String>, Failure> {
    let is_postgres = connection.is_postgres();
    let begin = if is_postgres {
        format!("SAVEPOINT watch; LOCK TABLE {TABLE} IN ACCESS EXCLUSIVE MODE")
    } else {
        // This statement changes nothing in InnoDB, but makes the server close the table.
        format!("ALTER TABLE {TABLE} ENABLE KEYS")
    };
    quick(address, connection.run(begin)).await?;
    let (started, mut was_closed) = (Instant::now(), false);
    loop {
        let is_last = started.elapsed() >= QUIET_MIN;
        let mut users = quick(address, sessions(connection)).await?;
        if !is_postgres && users.is_empty() {
            // An open table counts only if it was seen closed before, because some servers never close it.
            let is_open = quick(address, is_open(connection)).await?;
            users.extend((is_open && was_closed).then(|| format!("another login reads table {TABLE}")));
            was_closed = !is_open;
        }
        if !users.is_empty() {
            if is_postgres {
                quick(address, connection.run("ROLLBACK TO SAVEPOINT watch".to_owned())).await?;
            }
            return Ok(Some(Vec::from_iter(users).join(", ")));
        }
        if is_last {
            return Ok(None);
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// User names and hosts of the sessions that may belong to a Go kine.
async fn sessions(connection: &mut Connection) -> Result<BTreeSet<String>, Error> {
    let sessions = if connection.is_postgres() {
        // Without this call, a transaction keeps seeing the list of sessions as it was at its first query.
        connection.run("SELECT pg_stat_clear_snapshot()".to_owned()).await?;
        // `usename IS NOT NULL` excludes autovacuum, which has no user.
        "SELECT CONCAT(usename, ' at ' || HOST(client_addr)) FROM pg_locks JOIN pg_stat_activity USING (pid)
         WHERE NOT granted AND relation = 'kine'::regclass AND datname = current_database() AND usename IS NOT NULL"
    } else {
        // Ignore idle sessions, which may belong to a proxy or a person, and our own processes that wait for the lock.
        "SELECT CONCAT(user, ' at ', host) FROM information_schema.processlist
         WHERE db = DATABASE() AND id <> CONNECTION_ID() AND COALESCE(info, '') NOT LIKE 'SELECT GET_LOCK%'
           AND (command <> 'Sleep' OR time < 2)"
    };
    let mut found = BTreeSet::new();
    let take = |row: &dyn Columns| {
        found.insert(String::from_utf8_lossy(&row.bytes(0)?).into_owned());
        Ok(())
    };
    connection.query(sessions, &[], take).await?;
    Ok(found)
}

/// True if the table is in MySQL's cache of open tables.
async fn is_open(connection: &mut Connection) -> Result<bool, Error> {
    const OPEN: &str = "SHOW OPEN TABLES WHERE `Database` = DATABASE() AND `Table` = 'kine'";
    Ok(connection.numbers::<0>(OPEN, &[]).await?.is_some())
}
