//! Finding out whether a Go kine still uses its table. The method needs no right to see the sessions of other logins.
//!
//! A kine reads its table every second, also when it is idle. PostgreSQL shows every login who waits for a lock on the table. MySQL shows
//! whether the table was opened again after we have made the server close it.

use crate::backend::files::go_kine::TABLE;
use crate::backend::sql::RETRY_AFTER;
use crate::backend::sql::address::Address;
use crate::backend::sql::connection::{Columns, Connection, quick};
use crate::backend::sql::failure::Failure;
use sqlx::Error;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Time without a use of the table after which no kine runs.
const QUIET_MIN: Duration = Duration::from_secs(3);
/// Time for a kine that is being stopped to end.
const LEAVES_WITHIN: Duration = Duration::from_secs(8);
/// Time for which a kine that was found may use its table undisturbed.
const UNDISTURBED: Duration = Duration::from_millis(300);

/// Returns when no kine uses the table. In PostgreSQL no other session can use it from then on, until the transaction ends.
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
    Failure::refused(address, format!("a Go kine uses it ({sign}); stop it everywhere and start again"))
}

/// Watches the table for `QUIET_MIN`. Returns the first users of it.
async fn watch(connection: &mut Connection, address: &Address) -> Result<Option<String>, Failure> {
    let is_postgres = connection.is_postgres();
    let begin = if is_postgres {
        format!("SAVEPOINT watch; LOCK TABLE {TABLE} IN ACCESS EXCLUSIVE MODE")
    } else {
        // It changes nothing in InnoDB.
        format!("ALTER TABLE {TABLE} ENABLE KEYS")
    };
    quick(address, connection.run(begin)).await?;
    let (started, mut was_closed) = (Instant::now(), false);
    loop {
        let is_last = started.elapsed() >= QUIET_MIN;
        let mut users = quick(address, sessions(connection)).await?;
        if !is_postgres && users.is_empty() {
            // A server that never closes the table gives no sign this way.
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

/// Logins and hosts of the sessions that may be a kine's.
async fn sessions(connection: &mut Connection) -> Result<BTreeSet<String>, Error> {
    let sessions = if connection.is_postgres() {
        // Otherwise a transaction always sees the sessions that it saw first.
        connection.run("SELECT pg_stat_clear_snapshot()".to_owned()).await?;
        // Autovacuum has no user.
        "SELECT CONCAT(usename, ' at ' || HOST(client_addr)) FROM pg_locks JOIN pg_stat_activity USING (pid)
         WHERE NOT granted AND relation = 'kine'::regclass AND datname = current_database() AND usename IS NOT NULL"
    } else {
        // Idle sessions may be those of a proxy, or of a person. Other processes of ours wait for the lock.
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
