//! The *floor* is a batch of writes that a database server must contain. Even with `fenced_failover`, the store does not
//! continue on a server that lacks this batch.
//!
//! `fenced_failover` promises that a former primary never comes back. A process raises its floor whenever it has evidence that
//! some server lacks commits: two servers are writable, the process has written to a different server than before, or the store has
//! continued after a loss of commits. The floor identifies a batch and not a server. So it still applies after the outdated server
//! has restarted or changed its address, and stops applying once that server has been rebuilt as a replica. `last_batch` keeps the
//! floor across restarts.

use super::address::Address;
use super::connection::{Connection, Value, quick};
use super::failure::{Cause, Failure};
use super::{Place, load};
use sqlx::Error;

/// Number of revisions and row locations that the store skips after a loss of commits. The number is so large that no other
/// process can have seen a later revision or location.
pub const MARGIN: i64 = 1_000_000_000;

/// A number that grows whenever the store continues after a loss of commits.
pub fn era(place: Place) -> i64 {
    place.next_location / MARGIN
}

/// True if the server has the batch at `place`, or had it before old batches were deleted.
pub async fn has(connection: &mut Connection, place: Place) -> Result<bool, Error> {
    const FROM: &str = "SELECT seq, id FROM kine_batches WHERE seq >= ? ORDER BY seq LIMIT 1";
    Ok(match connection.numbers(FROM, &[Value::Number(place.seq)]).await? {
        None => false,
        Some([seq, id]) if seq == place.seq => id == place.id,
        Some(_) => load::newest(connection).await?.next_location >= place.next_location,
    })
}

/// Fails if the server lacks the floor (the batch that every server must contain), unless an operator has accepted the loss
/// of that batch.
///
/// The failure counts as an outage, so the process continues by itself when the real primary is back.
pub async fn check(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    let floor = address.learned().floor;
    let Some(floor) = floor.filter(|_| address.settings().has_fenced_failover) else { return Ok(()) };
    // The record's name includes the `era`, which grows with each loss. An operator who accepts the loss of writes in one failover
    // then does not also accept a loss in a later failover.
    let acceptance = format!("accept-loss/{}", era(floor));
    if quick(address, has(connection, floor)).await?
        || quick(address, connection.record(0, acceptance.as_bytes())).await?.is_some()
    {
        return Ok(());
    }
    address.doubt_server();
    let reason = format!(
        "the server {} is outdated: it lacks commits that this process has seen on another server, so fenced_failover does not apply. \
         Stop it, and start the real primary. If that primary is permanently lost, accept the loss by running this in the database: \
         INSERT INTO kine_records VALUES (0, '{acceptance}', '')",
        address.last_server()
    );
    Err(Cause::outage(&reason).at(address))
}
