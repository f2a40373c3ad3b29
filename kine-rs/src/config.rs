//! Configuration of a server: plain data, parsed and checked before anything is opened.

use crate::about::{EMULATED_ETCD_VERSION, Feature, Limits, SlowRequests};
use crate::auth;
use crate::backend::{Endpoint, SqlAddress, SqlAddressError, SqlTls};
use crate::metrics::rows::SlowAccess;
use crate::store::auto_compaction::AutoCompaction;
use percent_encoding::percent_decode_str;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Default budget of the value cache.
pub const CACHE_BYTES: usize = 32 << 20;
/// Memory budget for large replies, from their evaluation until they are written. Small replies are not counted.
pub const REPLY_BYTES: usize = 64 << 20;
/// Memory budget for encoded watch events that wait to be sent to clients.
pub const WATCH_BYTES: usize = 128 << 20;
/// Memory budget for large requests while they are being received. Small requests are not counted.
pub const REQUEST_BYTES: usize = 64 << 20;
/// Most client connections that are served at once, over all listeners and including WebSockets.
const CONNECTIONS_MAX: usize = 32 << 10;
/// kine's default of `--listen-address`.
const KINE_SOCKET: &str = "unix://kine.sock";
/// kine's interval between progress notifications of a watch. etcd's is 10 minutes.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Pause between two comparisons of the members' data. A large store is compared less often.
pub const COMPARISON_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// Default nice value of the threads that serve requests. It gives them three times the CPU share of a normal thread.
pub const SERVING_NICE: i32 = -5;
pub const SERVING_NICE_RANGE: std::ops::RangeInclusive<i64> = -20..=0;

#[derive(Clone, Debug)]
pub struct Config {
    pub endpoint: Endpoint,
    /// Addresses that serve gRPC and all HTTP paths, with TLS if `tls` is set.
    pub listen: Vec<Listen>,
    pub tls: Option<Tls>,
    /// More listeners, each with its own security and set of services. Two listeners that differ only in `tls` become one listener
    /// that accepts connections with and without TLS.
    pub others: Vec<Listener>,
    /// Other processes may listen on the same TCP ports.
    pub reuse_port: bool,
    pub limits: Limits,
    pub cache_bytes: usize,
    pub reply_bytes: usize,
    pub watch_bytes: usize,
    pub request_bytes: usize,
    pub progress_interval: Duration,
    pub auth: auth::AuthOptions,
    pub auto_compaction: Option<AutoCompaction>,
    /// Store the remaining time of leases, so that a restart or a new leader does not give the leases their full TTL again.
    pub lease_checkpoints: bool,
    /// Pause between two comparisons of the data of a raft group's members.
    pub comparison_interval: Duration,
    pub slow: SlowAccess,
    pub slow_requests: SlowRequests,
    /// If the database has at least this many unused bytes at the start, it is defragmented before anything is served.
    pub defragment_above: Option<u64>,
    /// Features that `/metrics` lists by name.
    pub features: Vec<Feature>,
    pub http: Http,
    pub connections: Connections,
    /// Nice value of the threads that serve requests; 0: their priority is not raised.
    pub serving_nice: i32,
    pub version: String,
    pub member_name: String,
    pub client_urls: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listen {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl std::fmt::Display for Listen {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Listen::Tcp(address) => address.fmt(out),
            Listen::Unix(path) => write!(out, "unix://{}", path.display()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listener {
    pub at: Listen,
    pub tls: Option<Tls>,
    pub serves: Serves,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serves {
    Everything,
    Grpc,
    /// The JSON gateway, `/version`, and the paths of `Metrics`.
    Http,
    /// Health and metrics.
    Metrics,
    /// `/version` and `/members`, at the address where the raft group listens for its members.
    Peers,
}

/// Settings of plain HTTP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Http {
    pub gateway: bool,
    /// Origins that CORS allows. `*` allows all.
    pub cors: Vec<String>,
    /// Host names that a client without TLS may use in its requests. `*` allows all names.
    pub host_whitelist: Vec<String>,
}

/// Limits and keepalive settings of client connections. The keepalive defaults are etcd's: the server pings every two hours and
/// waits twenty seconds for the answer, and clients may ping every five seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connections {
    pub concurrent_streams_max: u32,
    /// `None`: never ping.
    pub ping_interval: Option<Duration>,
    pub ping_timeout: Duration,
    /// The shortest allowed time between two pings of a client that has a request in flight. With `None`, pings are not counted.
    pub client_ping_interval_min: Option<Duration>,
    /// If true, pings are also counted on TLS listeners that serve both gRPC and HTTP.
    pub pings_counted_beside_http: bool,
    /// Time within which a client must read the next part of a reply, or send the whole of a request. It applies only to replies
    /// and requests that have reserved memory from a budget.
    pub stall_max: Duration,
    /// Most connections at the same time. The limit on open files can lower this number.
    pub total_max: usize,
    /// While new connections are being refused because of `total_max`, a connection that is idle for this long is closed.
    pub idle_max: Duration,
}

/// Certificates of the client listeners. If the files have changed, they are read again at the next handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tls {
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    /// Clients must show a certificate signed by one of the CAs in this file.
    pub trusted_ca_file: Option<PathBuf>,
    /// Revoked certificates of clients, PEM or DER.
    pub client_crl_file: Option<PathBuf>,
    /// A client's certificate must be valid for one of these names. An empty list allows any name.
    pub client_hostnames: Vec<String>,
    /// A client's certificate must have one of these common names. An empty list allows any name.
    pub client_common_names: Vec<String>,
    pub version_min: TlsVersion,
    pub version_max: TlsVersion,
    /// Cipher suites of TLS 1.2, by their IANA names. If empty, all supported suites are offered. As in Go, the suites of TLS 1.3
    /// cannot be configured.
    pub cipher_suites: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    V1_2,
    V1_3,
}

impl Tls {
    /// The paths in `dir` of the self-signed certificate and its key. They are generated if no certificate is configured.
    pub fn made_in(dir: &Path) -> Self {
        Tls::new(dir.join("cert.pem"), dir.join("key.pem"))
    }

    pub fn new(cert_file: impl Into<PathBuf>, key_file: impl Into<PathBuf>) -> Self {
        Tls {
            cert_file: cert_file.into(),
            key_file: key_file.into(),
            trusted_ca_file: None,
            client_crl_file: None,
            client_hostnames: Vec::new(),
            client_common_names: Vec::new(),
            version_min: TlsVersion::V1_2,
            version_max: TlsVersion::V1_3,
            cipher_suites: Vec::new(),
        }
    }
}

impl Default for Http {
    fn default() -> Self {
        Http { gateway: true, cors: vec!["*".to_owned()], host_whitelist: vec!["*".to_owned()] }
    }
}

impl Default for Connections {
    fn default() -> Self {
        Connections {
            concurrent_streams_max: u32::MAX,
            ping_interval: Some(Duration::from_secs(2 * 60 * 60)),
            ping_timeout: Duration::from_secs(20),
            client_ping_interval_min: Some(Duration::from_secs(5)),
            pings_counted_beside_http: true,
            stall_max: Duration::from_secs(60),
            total_max: CONNECTIONS_MAX,
            idle_max: Duration::from_secs(10),
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Config {
            endpoint: Endpoint::sqlite("./db/state.db"),
            listen: vec![Listen::Tcp(SocketAddr::from(([127, 0, 0, 1], 2379)))],
            tls: None,
            others: Vec::new(),
            reuse_port: false,
            limits: Limits::default(),
            cache_bytes: CACHE_BYTES,
            reply_bytes: REPLY_BYTES,
            watch_bytes: WATCH_BYTES,
            request_bytes: REQUEST_BYTES,
            progress_interval: PROGRESS_INTERVAL,
            auth: auth::AuthOptions::default(),
            auto_compaction: None,
            comparison_interval: COMPARISON_INTERVAL,
            slow: SlowAccess::default(),
            slow_requests: SlowRequests::default(),
            defragment_above: None,
            lease_checkpoints: false,
            features: Vec::new(),
            http: Http::default(),
            connections: Connections::default(),
            serving_nice: SERVING_NICE,
            version: EMULATED_ETCD_VERSION.to_owned(),
            member_name: "kine".to_owned(),
            client_urls: Vec::new(),
        }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("endpoint {0:?} is not <scheme>://<address>, for example sqlite:///var/lib/kine/state.db")]
    NoScheme(String),
    #[error(transparent)]
    Sql(#[from] SqlAddressError),
    #[error("endpoint scheme {scheme:?} is not supported: {reason}; use sqlite://, postgres:// or mysql://")]
    Never { scheme: String, reason: &'static str },
    #[error("no driver has the endpoint scheme {0:?}; use sqlite://, postgres:// or mysql://")]
    Scheme(String),
    #[error("endpoint: SQLite parameter {name}={value} is not supported: {reason}")]
    Parameter { name: String, value: String, reason: &'static str },
    #[error("listen address {0:?} is neither host:port, tcp://host:port, unix:///path nor unixs:///path")]
    Listen(String),
}

/// Parses kine's `--endpoint`. An error never repeats text that may contain a password.
pub fn parse_endpoint(text: &str) -> Result<Endpoint, ParseError> {
    parse_endpoint_with(text, &SqlTls::default())
}

/// Like `parse_endpoint`, with files for TLS towards a database server.
pub fn parse_endpoint_with(text: &str, tls: &SqlTls) -> Result<Endpoint, ParseError> {
    if text.is_empty() {
        return Ok(Config::default().endpoint);
    }
    let Some((scheme, rest)) = text.split_once("://") else {
        return Err(ParseError::NoScheme(without_login(text)));
    };
    match scheme {
        "" | "sqlite" => sqlite_endpoint(rest),
        "memory" => Ok(Endpoint::Memory),
        "postgres" | "postgresql" => Ok(Endpoint::Sql(SqlAddress::postgres(rest, tls)?.into())),
        "mysql" => Ok(Endpoint::Sql(SqlAddress::mysql(rest, tls)?.into())),
        other => match reason_against(other) {
            Some(reason) => Err(ParseError::Never { scheme: other.to_owned(), reason }),
            None => Err(ParseError::Scheme(without_login(other))),
        },
    }
}

/// Prepares an endpoint for an error message. If the text may contain a password, only its first word is kept.
fn without_login(text: &str) -> String {
    match text.find(|character: char| !character.is_ascii_alphanumeric()) {
        Some(end) if text.contains(['@', '=']) => format!("{}...", &text[..end]),
        _ => text.to_owned(),
    }
}

/// Returns the reason why the kine driver with this URL scheme is not supported here.
fn reason_against(scheme: &str) -> Option<&'static str> {
    Some(match scheme {
        "litestream" => {
            "Litestream needs a write-ahead log that no other program shortens, but this server shortens that log regularly"
        }
        "nats" | "jetstream" => "this server cannot store its data in NATS",
        "t4" => "this server cannot store its data in S3",
        "http" | "https" | "unix" | "unixs" => {
            "the endpoint is already an etcd server, so connect the clients to it directly"
        }
        _ => return None,
    })
}

fn sqlite_endpoint(rest: &str) -> Result<Endpoint, ParseError> {
    let file = sqlite_file(rest)?;
    Ok(if file.as_os_str().is_empty() { Config::default().endpoint } else { Endpoint::sqlite(file) })
}

/// Returns the file of a SQLite endpoint, which is `PATH?parameters` or a `file:` URI. Parameters that ask for another kind of
/// store or for less safety are refused. All other parameters are ignored, as kine's driver ignores unknown parameters.
pub fn sqlite_file(rest: &str) -> Result<PathBuf, ParseError> {
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    for (name, value) in query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, ""))) {
        let refuse =
            |reason| Err(ParseError::Parameter { name: name.to_owned(), value: value.to_owned(), reason });
        match (name, value.to_ascii_uppercase().as_str()) {
            ("_journal" | "_journal_mode", "WAL") | ("mode", "RWC" | "RW") => {}
            ("_sync" | "_synchronous", "FULL" | "EXTRA" | "NORMAL" | "1" | "2" | "3") => {}
            ("_journal" | "_journal_mode", _) => return refuse("the journal is always WAL"),
            ("_sync" | "_synchronous", _) => {
                return refuse("commits are always durable (FULL); --unsafe-no-fsync turns that off");
            }
            ("mode", _) => return refuse("the database is always opened for reading and writing"),
            ("_kine_disable_compact_wal_checkpoint" | "_kine_disable_wal_autocheckpoint", _) => {
                return refuse("this server always limits the size of the WAL");
            }
            _ => {}
        }
    }
    // `file:///path` and `file://localhost/path` are absolute, `file:path` is not.
    Ok(match path.strip_prefix("file:") {
        Some(uri) => {
            let uri = uri.strip_prefix("//localhost").or_else(|| uri.strip_prefix("//")).unwrap_or(uri);
            OsString::from_vec(percent_decode_str(uri).collect()).into()
        }
        None => path.into(),
    })
}

/// Parses kine's `--listen-address`; an empty text means kine's socket.
pub fn parse_listen(text: &str) -> Result<Listen, ParseError> {
    let bad = || ParseError::Listen(text.to_owned());
    let text = if text.is_empty() { KINE_SOCKET } else { text };
    if let Some(path) = text.strip_prefix("unix://").or_else(|| text.strip_prefix("unixs://")) {
        return if path.is_empty() { Err(bad()) } else { Ok(Listen::Unix(path.into())) };
    }
    let address =
        ["tcp://", "http://", "https://"].iter().find_map(|scheme| text.strip_prefix(scheme)).unwrap_or(text);
    parse_address(address).map(Listen::Tcp).ok_or_else(bad)
}

/// Parses `host:port`. An empty host means all addresses.
pub fn parse_address(text: &str) -> Option<SocketAddr> {
    use std::net::ToSocketAddrs;
    let text = if text.starts_with(':') { format!("0.0.0.0{text}") } else { text.to_owned() };
    text.to_socket_addrs().ok()?.next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sqlite_endpoints_of_kine_are_accepted_unless_they_ask_for_less_safety() {
        let dsn = "sqlite:///data/state.db?_journal_mode=WAL&_busy_timeout=30000&_synchronous=NORMAL&_txlock=immediate&_stmt_cache_size=20&cache=shared";
        assert_eq!(parse_endpoint(dsn), Ok(Endpoint::sqlite("/data/state.db")));
        assert_eq!(parse_endpoint("sqlite://rel.db"), Ok(Endpoint::sqlite("rel.db")));
        // An earlier default endpoint of k0s has the typo `more` instead of `mode`.
        assert_eq!(parse_endpoint("sqlite:///x.db?more=rwc&_journal=WAL"), Ok(Endpoint::sqlite("/x.db")));
        assert_eq!(parse_endpoint("sqlite://file:///a%20b.db?mode=rwc"), Ok(Endpoint::sqlite("/a b.db")));
        assert_eq!(parse_endpoint("sqlite:///a%20b.db"), Ok(Endpoint::sqlite("/a%20b.db")));
        let error = parse_endpoint("sqlite:///x?_journal=DELETE").unwrap_err().to_string();
        assert!(error.contains("_journal=DELETE"), "{error}");
        let error = parse_endpoint("postgres://user:secret@db:port/kine").unwrap_err().to_string();
        assert!(!error.contains("secret"), "{error}");
    }

    #[test]
    fn every_driver_of_kine_is_one_of_ours_or_refused_by_name() {
        let drivers =
            "sqlite litestream postgres postgresql mysql nats jetstream t4 memory http https unix unixs";
        for scheme in drivers.split(' ') {
            let parsed = parse_endpoint(&format!("{scheme}://x/y"));
            let known = !matches!(parsed, Err(ParseError::Scheme(_) | ParseError::NoScheme(_)));
            assert!(known, "{scheme}: {parsed:?}");
        }
        assert!(matches!(parse_endpoint("foo://x"), Err(ParseError::Scheme(_))));
    }

    #[test]
    fn listen_addresses_of_every_form_are_understood() {
        assert_eq!(parse_listen("127.0.0.1:0"), Ok(Listen::Tcp(([127, 0, 0, 1], 0).into())));
        assert_eq!(parse_listen("tcp://127.0.0.1:5"), Ok(Listen::Tcp(([127, 0, 0, 1], 5).into())));
        assert_eq!(parse_listen("unix:///run/kine.sock"), Ok(Listen::Unix("/run/kine.sock".into())));
        assert_eq!(parse_listen("unixs://kine.sock"), Ok(Listen::Unix("kine.sock".into())));
        assert_eq!(parse_listen(""), Ok(Listen::Unix("kine.sock".into())));
        assert!(parse_listen("nowhere").is_err());
    }
}
