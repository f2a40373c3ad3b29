//! The floor: a batch that a server must have before `fenced_failover` lets the store continue on it.
//!
//! The setting promises that a former primary never comes back. A process raises its floor whenever it has evidence that some server lacks
//! commits: two servers are writable, it has written to another server than before, or the store has continued after a loss. The floor names
//! data and no server, so it also applies after that server has restarted or has got another address, and stops applying once the server
//! has been rebuilt as a replica. `last_batch` keeps it across restarts.

use super::address::Address;
use super::connection::{Connection, Value, quick};
use super::failure::{Cause, Failure};
use super::{Place, load};
use sqlx::Error;

/// More revisions and rows than other processes can have seen beyond those that this one knows. The store skips so many after a loss.
pub const MARGIN: i64 = 1_000_000_000;

/// A number that grows whenever the store continues after a loss.
pub fn era(place: Place) -> i64 {
    place.next_location / MARGIN
}

/// True if the server has the batch, or has had it before it removed its old batches.
pub async fn has(connection: &mut Connection, place: Place) -> Result<bool, Error> {
    const FROM: &str = "SELECT seq, id FROM kine_batches WHERE seq >= ? ORDER BY seq LIMIT 1";
    Ok(match connection.numbers(FROM, &[Value::Number(place.seq)]).await? {
        None => false,
        Some([seq, id]) if seq == place.seq => id == place.id,
        Some(_) => load::newest(connection).await?.next_location >= place.next_location,
    })
}

/// Fails if the server lacks the floor, unless an operator has accepted that loss.
///
/// The failure is an outage, so the process continues by itself when the real primary is back.
pub async fn check(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    let floor = address.learned().floor;
    let Some(floor) = floor.filter(|_| address.settings().has_fenced_failover) else { return Ok(()) };
    // The era keeps one decision from covering a later loss.
    let acceptance = format!("accept-loss/{}", era(floor));
    if quick(address, has(connection, floor)).await?
        || quick(address, connection.record(0, acceptance.as_bytes())).await?.is_some()
    {
        return Ok(());
    }
    address.doubt_server();
    let reason = format!(
        "the server {} is outdated: it lacks commits that this process has seen on another server, so fenced_failover does not apply. \
         Stop it, and start the real primary. If that primary is lost for good, accept the loss by running this in the database: \
         INSERT INTO kine_records VALUES (0, '{acceptance}', '')",
        address.last_server()
    );
    Err(Cause::outage(&reason).at(address))
}
