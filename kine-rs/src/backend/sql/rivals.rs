//! Detects that several servers accept writes for one store. It checks all hosts of the endpoint and all their IP addresses.
//!
//! This module cannot tell which server is the real primary, so writes and linearizable reads are refused until only one writable
//! server is left. Two writable servers also prove that fencing has failed, so the floor is raised (see `floor`). No query is sent
//! if the endpoint has only one IP address.

use super::address::{Address, Route, Target};
use super::connection::{Connection, is_read_only};
use super::failure::{Cause, Failure};
use super::shared::Shared;
use super::{Place, dial, last_batch};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(2);
/// Time limit for a DNS lookup, and for a login with its query. A silent server must not delay the results from other
/// servers.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// Query that returns a row only on a writable server. The row has the store's id, the server's id (which does not depend on
/// the address used to reach it), and the newest batch.
macro_rules! writable {
    ($database:ident, $server:literal) => {
        concat!(
            "SELECT cluster_id, ",
            $server,
            ", newest.seq, newest.id, newest.next_location
             FROM kine_head, (SELECT seq, id, next_location FROM kine_batches ORDER BY seq DESC LIMIT 1) AS newest WHERE NOT ",
            is_read_only!($database)
        )
    };
}
const OF_POSTGRES: &str =
    writable!(postgres, "CAST(EXTRACT(EPOCH FROM pg_postmaster_start_time()) * 1000000 AS BIGINT)");
const OF_MYSQL: &str =
    writable!(mysql, "CAST(CRC32(CONCAT(@@server_id, @@hostname, @@port, @@datadir)) AS SIGNED)");

/// Two writable servers with the same store.
pub struct Rivalry {
    pub failure: Failure,
    pub cluster_id: u64,
    /// The newest batch of whichever server is further ahead.
    pub furthest: Place,
}

#[derive(Default)]
pub struct Rivals {
    connections: BTreeMap<Target, Connection>,
    /// Servers that were writable at the last check. Processes may still write to them even if DNS no longer lists them.
    former: Vec<Target>,
}

pub async fn run(address: Arc<Address>, shared: Arc<Shared>) {
    let mut rivals = Rivals::default();
    loop {
        let found = rivals.find(&address).await.err().map(|rivalry| rivalry.failure);
        if found.is_some() {
            last_batch::raise_floor(&address, shared.cluster_id, shared.known());
        }
        shared.set_rivals(found);
        sleep(INTERVAL).await;
    }
}

impl Rivals {
    /// Fails if two servers take writes.
    pub async fn find(&mut self, address: &Address) -> Result<(), Rivalry> {
        let hosts = &address.settings().hosts;
        let resolved = join_all(hosts.iter().map(|host| dial::resolve(host, ANSWER_MAX))).await;
        let of_host =
            |(at, found): (usize, Result<Vec<_>, _>)| found.into_iter().flatten().map(move |one| (at, one));
        let listed: BTreeSet<Target> = resolved.into_iter().enumerate().flat_map(of_host).collect();
        let targets: BTreeSet<Target> = listed.iter().chain(&self.former).copied().collect();
        let mut open = std::mem::take(&mut self.connections);
        if targets.len() < 2 {
            self.former = targets.into_iter().collect();
            return Ok(());
        }
        let asked =
            targets.iter().map(|target| timeout(ANSWER_MAX, ask(address, *target, open.remove(target))));
        let mut writable = BTreeMap::new();
        for (target, connection, server) in join_all(asked).await.into_iter().flatten().flatten() {
            self.connections.insert(target, connection);
            let Some([store, server, seq, id, next_location]) = server else { continue };
            if listed.contains(&target) || !writable.contains_key(&[store, server]) {
                writable.insert([store, server], (target, Place { seq, id, next_location }));
            }
        }
        self.former = writable.values().map(|(target, _)| *target).collect();
        match writable
            .iter()
            .zip(writable.iter().skip(1))
            .find(|(([store, _], _), ([next, _], _))| store == next)
        {
            Some((([store, _], (one, of_one)), (_, (other, of_other)))) => {
                let reason = format!(
                    "two servers are writable, {} and {}; stop the one that is not the primary, or make it read-only",
                    address.name_of(*one),
                    address.name_of(*other)
                );
                Err(Rivalry {
                    failure: Cause::outage(&reason).at(address),
                    cluster_id: *store as u64,
                    furthest: std::cmp::max_by_key(*of_one, *of_other, |place| {
                        (place.next_location, place.seq)
                    }),
                })
            }
            None => Ok(()),
        }
    }
}

/// Queries one server. Returns `None` if it is unreachable or has no store. The row is `None` if the server is read-only.
async fn ask(
    address: &Address,
    target: Target,
    open: Option<Connection>,
) -> Option<(Target, Connection, Option<[i64; 5]>)> {
    let mut connection = match open {
        Some(connection) => connection,
        None => Connection::open(&address.by(Route::Only(target))).await.ok()?,
    };
    let server =
        connection.numbers(if connection.is_postgres() { OF_POSTGRES } else { OF_MYSQL }, &[]).await.ok()?;
    Some((target, connection, server))
}
