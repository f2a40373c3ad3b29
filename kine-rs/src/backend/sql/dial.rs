//! Makes a connection: finds the writable server among the hosts of an address and their IP addresses, negotiates TLS, logs in
//! and sets up the session. It never returns a connection to a server that would give wrong answers. It returns a connection to
//! a standby only if the address's `Route` allows standbys.
//!
//! Passwords and certificates are read from their files each time, so they can be renewed while the process runs.

pub mod fuzzing;
mod keys;
mod mysql;
mod plugins;
mod postgres;
mod session;
mod tls;
mod trust;
pub(super) mod wire;

use super::address::settings::{Host, Mode, Password, Protocol, Settings};
use super::address::{Address, Route, listed_password};
use super::failure::{Cause, Kind};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rustix::net::sockopt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tls::Connector;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use wire::Stream;

/// Time limit for a new connection, including its login. A MySQL server can spend ten seconds on looking up the client's
/// host name.
pub const CONNECT_MAX: Duration = Duration::from_secs(15);
/// Time limit for a new connection to a server whose logins are known to be fast. It is shorter than `CONNECT_MAX`, because
/// requests wait for the connection.
const FAST_CONNECT_MAX: Duration = Duration::from_secs(3);
/// If a host has not answered after this time, the next host is tried in parallel. The time is long enough that the order of
/// the hosts usually decides which host is used.
const NEXT_HOST_AFTER: Duration = Duration::from_secs(1);
/// Like `NEXT_HOST_AFTER`, for the IP addresses of one host.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);
/// Interval of TCP keepalive probes. If the server is gone, the probes end the wait for a statement that has no time limit.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Time limit for a new connection that a request waits for.
pub fn usual_max(address: &Address) -> Duration {
    max_after(address.learned().slowest_login)
}

fn max_after(slowest_login: Option<Duration>) -> Duration {
    slowest_login.map_or(CONNECT_MAX, |slowest| (slowest * 2).clamp(FAST_CONNECT_MAX, CONNECT_MAX))
}

/// Connects to a database of the address's server. `max` limits each DNS lookup and each login, unless the endpoint has its
/// own limit.
pub async fn dial(address: &Address, database: &str, max: Duration) -> Result<Stream, Cause> {
    let settings = address.settings();
    let needs_tls = settings.hosts.iter().any(|host| mode(settings, host) != Mode::Disable);
    let connector = needs_tls.then(|| Connector::new(&settings.encryption)).transpose()?;
    let dialer = Dialer { address, database, max: settings.connect_max.unwrap_or(max), connector };
    let mut order: Vec<usize> = (0..settings.hosts.len()).collect();
    let first = {
        let learned = address.learned();
        learned.last_host + usize::from(learned.is_last_doubted)
    };
    order.rotate_left(first);
    if let Route::Only((host, _)) = address.route() {
        order = vec![host];
    }
    let attempts = order.into_iter().map(|at| (settings.hosts[at].to_string(), dialer.host(at))).collect();
    first_success(attempts, NEXT_HOST_AFTER).await.map_err(|mut cause| {
        for word in &settings.hidden {
            for shown in [format!("\"{word}\""), format!("parameter: {word}")] {
                cause.reason = cause.reason.replace(
                    &shown,
                    "(name hidden, because it may be part of the password: write an & in the password as %26)",
                );
            }
        }
        cause
    })
}

/// The IP addresses of a host; `None` stands for a Unix socket.
pub async fn resolve(host: &Host, max: Duration) -> Result<Vec<Option<SocketAddr>>, Cause> {
    let mut targets = match host {
        Host::Unix { .. } => vec![None],
        Host::Tcp { address: Some(address), port, .. } => vec![Some(SocketAddr::new(*address, *port))],
        Host::Tcp { name, port, .. } => {
            let lookup = timeout(max, tokio::net::lookup_host((name.as_str(), *port))).await;
            let found = lookup.map_err(|_| Cause::outage("the DNS server did not answer in time"))?;
            found?.map(Some).collect()
        }
    };
    targets.dedup();
    Ok(targets)
}

/// The TLS mode for a host. PostgreSQL has no TLS on a Unix socket.
fn mode(settings: &Settings, host: &Host) -> Mode {
    match (&settings.protocol, host) {
        (Protocol::Postgres(_), Host::Unix { .. }) => Mode::Disable,
        _ => settings.encryption.mode,
    }
}

struct Dialer<'a> {
    address: &'a Address,
    database: &'a str,
    max: Duration,
    connector: Option<Connector>,
}

impl Dialer<'_> {
    async fn host(&self, at: usize) -> Result<Stream, Cause> {
        let settings = self.address.settings();
        let host = &settings.hosts[at];
        let (password, note) = password(settings, host)?;
        let mut targets = match self.address.route() {
            Route::Only((_, target)) => vec![target],
            Route::Writable | Route::Any => resolve(host, self.max).await?,
        };
        {
            let learned = self.address.learned();
            if let Some(last) = targets.iter().position(|target| *target == learned.last_address) {
                targets.rotate_left(last + usize::from(learned.is_last_doubted));
            }
        }
        let password = &password;
        let attempt = |target: Option<SocketAddr>| async move {
            let started = Instant::now();
            let logged_in = timeout(self.max, self.log_in(host, target, password)).await;
            let stream = logged_in.map_err(|_| Cause::outage("the database did not answer in time"))??;
            let mut learned = self.address.learned();
            learned.slowest_login = learned.slowest_login.max(Some(started.elapsed()));
            if self.address.route() == Route::Writable {
                let is_other = (learned.last_host, learned.last_address) != (at, target);
                learned.server_changes += u64::from(is_other);
                (learned.last_host, learned.last_address, learned.is_last_doubted) = (at, target, false);
            }
            Ok(stream)
        };
        let label =
            |target: Option<SocketAddr>| target.map(|target| target.ip().to_string()).unwrap_or_default();
        let attempts = targets.into_iter().map(|target| (label(target), attempt(target))).collect();
        first_success(attempts, NEXT_ADDRESS_AFTER).await.map_err(|cause| match note {
            Some(note) if cause.kind == Kind::Refused => Cause::refused(format!("{} ({note})", cause.reason)),
            _ => cause,
        })
    }

    /// Logs in. If the login fails for a reason that may depend on TLS, and the TLS mode allows both kinds of connection, tries
    /// again with TLS turned on instead of off, or off instead of on.
    async fn log_in(
        &self,
        host: &Host,
        target: Option<SocketAddr>,
        password: &[u8],
    ) -> Result<Stream, Cause> {
        let mode = mode(self.address.settings(), host);
        let first = match self.attempt(host, target, password, mode).await {
            Err(cause) if cause.depends_on_tls && matches!(mode, Mode::Allow | Mode::Prefer) => cause,
            outcome => return outcome,
        };
        let other = if mode == Mode::Allow { Mode::Require } else { Mode::Disable };
        match self.attempt(host, target, password, other).await {
            Ok(stream) => {
                if other == Mode::Disable
                    && !std::mem::replace(&mut self.address.learned().has_reported_plain, true)
                {
                    let (address, reason) = (self.address, first.reason);
                    tracing::warn!(
                        "{address}: {reason}. The connection is not encrypted, because the endpoint allows a fallback without TLS"
                    );
                }
                Ok(stream)
            }
            Err(second) if second.kind == Kind::Refused && second.reason != first.reason => {
                let way = if other == Mode::Disable { "without" } else { "with" };
                Err(Cause { reason: format!("{}; {way} TLS: {}", first.reason, second.reason), ..first })
            }
            Err(second) => Err(second),
        }
    }

    async fn attempt(
        &self,
        host: &Host,
        target: Option<SocketAddr>,
        password: &[u8],
        mode: Mode,
    ) -> Result<Stream, Cause> {
        let settings = self.address.settings();
        let socket = connect(settings, host, target).await?;
        let connector = self.connector.as_ref().filter(|_| matches!(mode, Mode::Prefer | Mode::Require));
        let offer =
            connector.map(|connector| tls::Offer { connector, host, is_required: mode == Mode::Require });
        let login = wire::Login { user: &settings.user, password, database: self.database };
        match &settings.protocol {
            Protocol::Postgres(options) => {
                let (mut stream, process) = postgres::log_in(socket, offer, &login, options).await?;
                let facts = session::PostgresFacts::ask(
                    &mut stream,
                    self.database == settings.database,
                    self.address.route(),
                )
                .await?;
                self.address.learned().has_pooler |= Some(facts.process) != process;
                if !self.address.is_pooled() {
                    session::set_up_postgres(&mut stream).await?;
                }
                Ok(stream)
            }
            Protocol::Mysql(options) => {
                let is_local = matches!(host, Host::Unix { .. });
                let mut stream = mysql::log_in(socket, offer, &login, options, is_local).await?;
                session::set_up_mysql(&mut stream, options, self.address.route()).await?;
                Ok(stream)
            }
        }
    }
}

async fn connect(settings: &Settings, host: &Host, target: Option<SocketAddr>) -> std::io::Result<Stream> {
    match (host, target) {
        (Host::Unix { path, port }, _) => Ok(Box::new(match settings.protocol {
            Protocol::Postgres(_) => UnixStream::connect(path.join(format!(".s.PGSQL.{port}"))).await?,
            Protocol::Mysql(_) => UnixStream::connect(path).await?,
        })),
        (Host::Tcp { .. }, target) => {
            let socket = TcpStream::connect(target.as_slice()).await?;
            socket.set_nodelay(true)?;
            sockopt::set_socket_keepalive(&socket, true)?;
            sockopt::set_tcp_keepidle(&socket, KEEPALIVE_INTERVAL)?;
            sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
            Ok(Box::new(socket))
        }
    }
}

/// Reads the current password for a host. Also returns a hint to add to the error if the server refuses the login.
fn password(settings: &Settings, host: &Host) -> Result<(Vec<u8>, Option<String>), Cause> {
    let unreadable =
        |file: &std::path::Path, error| format!("cannot read the password from {}: {error}", file.display());
    match &settings.password {
        Password::Given(password) => Ok((password.clone(), None)),
        Password::File(file) => {
            let mut text = std::fs::read(file).map_err(|error| Cause::refused(unreadable(file, error)))?;
            while text.pop_if(|last| matches!(last, b'\r' | b'\n')).is_some() {}
            Ok((text, None))
        }
        // A missing entry or file is no error yet, because the server may not ask for a password.
        Password::Listed { file, is_named } => Ok(match std::fs::read_to_string(file) {
            Ok(text) => match listed_password(&text, settings, host) {
                Some(password) => (password.into_bytes(), None),
                None => (
                    Vec::new(),
                    Some(format!("no line of the password file {} matches this connection", file.display())),
                ),
            },
            Err(error) => (Vec::new(), is_named.then(|| unreadable(file, error))),
        }),
    }
}

/// Runs attempts concurrently and returns the first success. Each attempt begins when the previous one has failed, or after
/// `delay`. If all attempts fail, the error lists their labels and reasons. Its `Kind` is that of the attempt that got furthest.
async fn first_success<T>(
    attempts: Vec<(String, impl Future<Output = Result<T, Cause>>)>,
    delay: Duration,
) -> Result<T, Cause> {
    let (mut waiting, mut running, mut failed) = (attempts.into_iter(), FuturesUnordered::new(), Vec::new());
    let has = |failed: &[(String, Cause)], kind| failed.iter().any(|(_, cause)| cause.kind == kind);
    loop {
        let have_all_begun = waiting.len() == 0;
        if let Some((label, attempt)) = waiting.next() {
            running.push(async move { (label, attempt.await) });
        }
        match timeout(delay, running.next()).await {
            Ok(Some((_, Ok(result)))) => return Ok(result),
            Ok(Some((label, Err(cause)))) => failed.push((label, cause)),
            Ok(None) => break,
            // A server reports that the database does not exist, which is normal at a first start. Stop waiting for servers that have
            // not answered, so that the caller can create the database.
            Err(_) if have_all_begun && has(&failed, Kind::NoDatabase) => break,
            Err(_) => {}
        }
    }
    if failed.len() == 1 {
        return Err(failed.remove(0).1);
    }
    let kind = [Kind::NoDatabase, Kind::Refused].into_iter().find(|kind| has(&failed, *kind));
    let kind = kind.unwrap_or(Kind::Outage);
    let reasons: Vec<_> =
        failed.iter().map(|(label, cause)| format!("[{label}: {}]", cause.reason)).collect();
    Err(Cause { kind, reason: reasons.join(" "), depends_on_tls: false })
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::future::{pending, ready};

    #[test]
    fn logins_have_much_time_only_where_they_need_it() {
        let limit = |slowest: Option<u64>| max_after(slowest.map(Duration::from_secs)).as_secs();
        assert_eq!([None, Some(0), Some(4), Some(10)].map(limit), [15, 3, 8, 15]);
    }

    #[tokio::test]
    async fn neither_a_silent_nor_a_failed_attempt_holds_up_the_next() {
        let attempts = [pending().boxed(), ready(Err(Cause::refused("no"))).boxed(), ready(Ok(3)).boxed()];
        let attempts = attempts.into_iter().map(|attempt| (String::new(), attempt)).collect();
        assert_eq!(first_success(attempts, Duration::from_millis(1)).await.unwrap(), 3);
    }

    #[tokio::test]
    async fn a_refusal_counts_more_than_a_host_that_is_down() {
        let causes = [("a", Cause::outage("down")), ("b", Cause::refused("wrong password"))];
        let attempts = causes.map(|(label, cause)| (label.to_owned(), ready(Err::<(), _>(cause))));
        let cause = first_success(attempts.into(), Duration::MAX).await.unwrap_err();
        assert_eq!((cause.kind, cause.reason.as_str()), (Kind::Refused, "[a: down] [b: wrong password]"));
    }
}
