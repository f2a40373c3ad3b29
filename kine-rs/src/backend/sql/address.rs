//! The address and credentials of a database, parsed from kine's endpoints, and the facts that logins have revealed about its
//! servers. Nothing here prints a password. `docs/reference/sql-endpoints.md` describes the forms of endpoints.

mod files;
mod mysql;
mod postgres;
pub(super) mod settings;

pub(super) use files::listed_password;
pub use settings::{AddressError, Tls};

use super::Place;
use super::failure::{Cause, Failure};
use settings::{Protocol, Settings};
use sqlx::mysql::MySqlConnectOptions;
use sqlx::postgres::PgConnectOptions;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

#[derive(Clone)]
pub struct Address(Arc<Parsed>, Route);

/// The servers that a connection may lead to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Writable,
    /// Any server, including a read-only one.
    Any,
    /// Only this server, even if it is read-only.
    Only(Target),
}

/// The index of a host in the endpoint's list, and one of the host's IP addresses. A Unix socket has no IP address.
pub(super) type Target = (usize, Option<SocketAddr>);

struct Parsed {
    settings: Settings,
    learned: Mutex<Learned>,
    /// The name by which messages refer to the database.
    place: String,
    /// The input from which the address was parsed, used to compare addresses. It can contain a password.
    source: (String, Tls),
}

/// Facts that this process has learned from its logins.
#[derive(Default)]
pub(super) struct Learned {
    pub slowest_login: Option<Duration>,
    /// Index of the host of the last login. That host and its IP address `last_address` are tried first.
    pub last_host: usize,
    pub last_address: Option<SocketAddr>,
    /// True if the store on the server of the last login did not match this process's state. That server is then tried last.
    pub is_last_doubted: bool,
    /// Number of logins that reached a different writable server than the previous login did.
    pub server_changes: u64,
    /// The batch that a server must have before the store may continue on that server after a failover. See `floor`.
    pub floor: Option<Place>,
    /// True if a login has gone through a connection pooler.
    pub has_pooler: bool,
    /// True once this process has logged the warning that the server's TLS cannot be used.
    pub has_reported_plain: bool,
    /// The file in which this process notes its last batch.
    pub memory: Option<PathBuf>,
}

/// Options with which sqlx makes one connection; see `relay`.
#[derive(Clone)]
pub(super) enum Login {
    Postgres(Box<PgConnectOptions>),
    /// Options for a connection through a pooler, which may run each transaction in a different session.
    Pooled(Box<PgConnectOptions>),
    Mysql(Box<MySqlConnectOptions>),
}

impl PartialEq for Address {
    fn eq(&self, other: &Self) -> bool {
        self.0.source == other.0.source
    }
}

impl std::fmt::Debug for Address {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(&self.0.place)
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(&self.0.place)
    }
}

impl Address {
    /// Parses what follows `postgres://`. Missing settings come from environment variables such as `PGHOST` and from files in
    /// the home directory.
    pub fn postgres(rest: &str, tls: &Tls) -> Result<Self, AddressError> {
        let settings = postgres::parse(rest, tls, &|name| std::env::var(name).ok())?;
        Ok(Address::new("PostgreSQL", settings, (format!("postgres://{rest}"), tls.clone())))
    }

    /// Parses what follows `mysql://`: `user:password@tcp(host:port)/database?parameters`, where every part may be missing.
    pub fn mysql(rest: &str, tls: &Tls) -> Result<Self, AddressError> {
        Ok(Address::new("MySQL", mysql::parse(rest, tls)?, (format!("mysql://{rest}"), tls.clone())))
    }

    /// Returns the endpoint with `mask` in place of its passwords, or `None` if it is not the endpoint of a database server.
    /// If the endpoint cannot be parsed, any part of it may be a password, so only its scheme is kept.
    #[doc(hidden)]
    pub fn masked(endpoint: &str, mask: &str) -> Option<String> {
        let (scheme, rest) = endpoint.split_once("://")?;
        let masked = match scheme {
            _ if rest.is_empty() => return None,
            "postgres" | "postgresql" => postgres::masked(rest, mask),
            "mysql" => mysql::masked(rest, mask),
            _ => return None,
        };
        Some(format!("{scheme}://{}", masked.as_deref().unwrap_or(mask)))
    }

    fn new(product: &str, settings: Settings, source: (String, Tls)) -> Self {
        let hosts: Vec<String> = settings.hosts.iter().map(ToString::to_string).collect();
        let place = format!("{product} database {} at {}", settings.database, hosts.join(","));
        Address(Arc::new(Parsed { settings, learned: Mutex::default(), place, source }), Route::Writable)
    }

    /// Makes a store at this address record its last batch in `file`. The store's next start can then notice if the database has lost
    /// commits.
    #[doc(hidden)]
    pub fn remember_in(&self, file: PathBuf) {
        self.learned().memory = Some(file);
    }

    pub(super) fn by(&self, route: Route) -> Address {
        Address(self.0.clone(), route)
    }

    pub(super) fn route(&self) -> Route {
        self.1
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.0.settings
    }

    pub(super) fn learned(&self) -> MutexGuard<'_, Learned> {
        self.0.learned.lock().expect("no holder of the results panics")
    }

    /// The name by which messages refer to a server.
    pub(super) fn name_of(&self, (host, found): Target) -> String {
        found.map_or_else(|| self.settings().hosts[host].to_string(), |found| found.to_string())
    }

    /// Name of the writable server that the last login reached.
    pub(super) fn last_server(&self) -> String {
        let learned = self.learned();
        self.name_of((learned.last_host, learned.last_address))
    }

    /// Makes the next connection prefer another host or IP address. The current server may be a former primary that has come back
    /// and still accepts writes.
    pub(super) fn doubt_server(&self) {
        self.learned().is_last_doubted = true;
    }

    /// True if a connection pooler may run each transaction in a different PostgreSQL session.
    pub(super) fn is_pooled(&self) -> bool {
        match &self.settings().protocol {
            Protocol::Postgres(postgres) => postgres.is_pooled.unwrap_or_else(|| self.learned().has_pooler),
            Protocol::Mysql(_) => false,
        }
    }

    /// True if connections keep their session, so that PostgreSQL's notifications can reach them.
    pub(super) fn has_notifications(&self) -> bool {
        matches!(self.settings().protocol, Protocol::Postgres(_)) && !self.is_pooled()
    }

    pub(super) fn failure(&self, error: sqlx::Error) -> Failure {
        Cause::from(error).at(self)
    }

    /// The database's name.
    pub(super) fn database(&self) -> &str {
        &self.settings().database
    }

    /// Logs the parameters that are accepted for compatibility with kine but have no effect here.
    pub(super) fn report_unused(&self) {
        for (name, reason) in &self.settings().unused {
            tracing::warn!("{self}: {name} has no effect: {reason}");
        }
    }
}
