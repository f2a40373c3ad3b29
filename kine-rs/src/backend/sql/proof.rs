//! Checks ("proves") that a connection leads to a server with the newest commit. Every use of a connection needs this proof,
//! because a session can outlive a switchover, a proxy can choose a replica, and a database can be restored to an older state.
//!
//! If a server is writable, has this store, and has the last batch that this process knows, then it has everything up to that
//! batch. If a proof fails, both the caller and the driver drop their connections. Only the driver decides that commits are
//! lost (see `turns`).

use super::Place;
use super::address::{Address, Route};
use super::connection::{Connection, Value, is_read_only, now, quick};
use super::failure::{Cause, Failure};
use super::shared::Shared;
use super::{floor, schema};
use crate::os::fatal::stop_process;
use std::time::Instant;

macro_rules! look {
    ($database:ident) => {
        concat!(
            "SELECT seq, id, next_location, COALESCE((SELECT id FROM kine_batches WHERE seq = ?), -1),
                    COALESCE((SELECT format FROM kine_head WHERE id = 1), 0),
                    COALESCE((SELECT cluster_id FROM kine_head WHERE id = 1), 0), CASE WHEN ",
            is_read_only!($database),
            " THEN 1 ELSE 0 END, ",
            now!($database),
            ", (SELECT COUNT(*) FROM kine_records WHERE bucket = -2) FROM kine_batches ORDER BY seq DESC LIMIT 1"
        )
    };
}

/// State of the database as one statement saw it.
pub struct Sight {
    pub newest: Place,
    /// The database's clock, in milliseconds since 1970.
    pub now: i64,
    /// True while the deferred tombstones of a large deletion are not all stored (see `tombstones`).
    pub lacks_tombstones: bool,
    known: Known,
}

/// Says whether the database has the last batch that this process knows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Known {
    Present,
    /// This process was paused for so long that its last known batch was deleted. Only later batches are left.
    Forgotten,
    /// The database's newest batch is older than the last batch that this process knows, or a different batch has the same number.
    Lacking,
}

/// Proves that the rows read through this connection match this process's index.
pub async fn prove(
    connection: &mut Connection,
    address: &Address,
    shared: &Shared,
) -> Result<Sight, Failure> {
    let sight = prove_order(connection, address, shared).await?;
    if sight.known == Known::Forgotten {
        return Err(Cause::outage(
            "this process has fallen too far behind the database, and must read all rows again",
        )
        .at(address));
    }
    Ok(sight)
}

/// Proves that this connection sees the newest batch. Unlike `prove`, it also succeeds if this process is too far behind.
pub async fn prove_order(
    connection: &mut Connection,
    address: &Address,
    shared: &Shared,
) -> Result<Sight, Failure> {
    let sight = look(connection, address, shared).await?;
    if sight.known == Known::Lacking {
        shared.doubt();
        address.doubt_server();
        floor::check(connection, address).await?;
        return Err(Failure::incomplete(address));
    }
    Ok(sight)
}

/// Proves only that the connection leads to a primary server with this store.
pub async fn look(connection: &mut Connection, address: &Address, shared: &Shared) -> Result<Sight, Failure> {
    // Read the known batch before the query, because this process may append while the query runs.
    let (known, sent) = (shared.known(), Instant::now());
    let sql = if connection.is_postgres() { look!(postgres) } else { look!(mysql) };
    let Some([seq, id, next_location, id_of_known, format, cluster_id, is_read_only, now, deferred]) =
        quick(address, connection.numbers(sql, &[Value::Number(known.seq)])).await?
    else {
        shared.doubt();
        address.doubt_server();
        return Err(Failure::incomplete(address));
    };
    if is_read_only != 0 && address.route() == Route::Writable {
        shared.doubt();
        return Err(read_only(address));
    }
    if cluster_id as u64 != shared.cluster_id {
        shared.doubt();
        address.doubt_server();
        let reason = "the database now contains another store (a different cluster id) than when this process started. Correct the \
         endpoint. If you want to use the new store, restart all processes";
        return Err(Cause::outage(reason).at(address));
    }
    if format == schema::HALTED {
        stop_process(&format!("{address}: {}", schema::LOST));
    }
    shared.disturbances.answered(sent, now);
    if seq > known.seq && is_read_only == 0 {
        shared.saw(seq);
    }
    let known = match id_of_known {
        id if id == known.id => Known::Present,
        -1 if seq > known.seq => Known::Forgotten,
        _ => Known::Lacking,
    };
    Ok(Sight { newest: Place { seq, id, next_location }, now, lacks_tombstones: deferred > 0, known })
}

pub fn read_only(address: &Address) -> Failure {
    Cause::read_only("the server is read-only and may lack the newest commits").at(address)
}
