//! Notices that several servers take writes for one store, among all hosts of the endpoint and all their IP addresses.
//!
//! Nothing here can tell which of them the operator means, so writes and linearizable reads are refused until one is left. An endpoint with a
//! single IP address costs no statement.

use super::address::{Address, Route, Target};
use super::connection::{Connection, is_read_only};
use super::dial;
use super::failure::{Cause, Failure};
use super::shared::Shared;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(2);
/// Time for a lookup, and for a login with its statement. A silent server must not delay the news of another.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// The store of a writable server, and a number that tells the server from others, by whichever address it is reached.
const OF_POSTGRES: &str = concat!(
    "SELECT cluster_id, CAST(EXTRACT(EPOCH FROM pg_postmaster_start_time()) * 1000000 AS BIGINT) FROM kine_head WHERE NOT ",
    is_read_only!(postgres)
);
const OF_MYSQL: &str = concat!(
    "SELECT cluster_id, CAST(CRC32(CONCAT(@@server_id, @@hostname, @@port, @@datadir)) AS SIGNED) FROM kine_head WHERE NOT ",
    is_read_only!(mysql)
);

#[derive(Default)]
pub struct Rivals {
    connections: BTreeMap<Target, Connection>,
    /// Servers that processes may still write to, although their name now leads elsewhere.
    former: Vec<Target>,
}

pub async fn run(address: Arc<Address>, shared: Arc<Shared>) {
    let mut rivals = Rivals::default();
    loop {
        shared.set_rivals(rivals.find(&address).await.err());
        sleep(INTERVAL).await;
    }
}

impl Rivals {
    /// Fails if two servers take writes.
    pub async fn find(&mut self, address: &Address) -> Result<(), Failure> {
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
            if let Some(server) =
                server.filter(|server| listed.contains(&target) || !writable.contains_key(server))
            {
                writable.insert(server, target);
            }
        }
        self.former = writable.values().copied().collect();
        let name =
            |(at, found): &Target| found.map_or_else(|| hosts[*at].to_string(), |found| found.to_string());
        match writable
            .iter()
            .zip(writable.iter().skip(1))
            .find(|(([store, _], _), ([next, _], _))| store == next)
        {
            Some(((_, one), (_, other))) => {
                let reason = format!(
                    "two servers are writable, {} and {}; stop the one that is not the primary, or make it read-only",
                    name(one),
                    name(other)
                );
                Err(Cause::outage(&reason).at(address))
            }
            None => Ok(()),
        }
    }
}

/// `None`: the server is unreachable, or has no store.
async fn ask(
    address: &Address,
    target: Target,
    open: Option<Connection>,
) -> Option<(Target, Connection, Option<[i64; 2]>)> {
    let mut connection = match open {
        Some(connection) => connection,
        None => Connection::open(&address.by(Route::Only(target))).await.ok()?,
    };
    let server =
        connection.numbers(if connection.is_postgres() { OF_POSTGRES } else { OF_MYSQL }, &[]).await.ok()?;
    Some((target, connection, server))
}
