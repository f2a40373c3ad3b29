//! The contents of an endpoint as plain data, and the errors of its parsers. No error shows a value, because the value could be
//! part of a password.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The database name that kine uses by default.
pub(super) const DATABASE_DEFAULT: &str = "kubernetes";
/// The parameter that names a file with the password. kine does not have this parameter.
pub(super) const PASSWORD_FILE: &str = "password_file";
pub(super) const FENCED_FAILOVER: &str = "fenced_failover";
pub(super) const SET_BY_US: &str = "the datastore sets this parameter itself";

/// Files for TLS towards the database, from kine's flags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// Encrypt, but accept any certificate of the server.
    pub skip_verify: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("the endpoint is not a valid URL: {0}; {PERCENT_ENCODE}")]
    Url(url::ParseError),
    #[error("the endpoint has an @ or a # after its host, or a parameter without a value; {PERCENT_ENCODE}")]
    Unencoded,
    #[error("the endpoint must have one hostaddr for each host")]
    Hosts,
    #[error("the endpoint's parameter {name} has an invalid value; {expected}")]
    Parameter { name: String, expected: String },
    #[error("the endpoint's parameter {name} is not supported; {instead}")]
    Unsupported { name: String, instead: &'static str },
    #[error(
        "the endpoint does not have the form user:password@tcp(host:port)/database or user:password@unix(/path)/database"
    )]
    Mysql,
    #[error("a client certificate needs both files: --cert-file and --key-file, or sslcert and sslkey")]
    HalfIdentity,
}

const PERCENT_ENCODE: &str = "percent-encode special characters in the password (/ as %2F, @ as %40, # as %23, ? as %3F, & as %26), \
     or use the parameter password_file";

pub(super) fn invalid(name: &str, expected: &str) -> AddressError {
    AddressError::Parameter { name: name.to_owned(), expected: expected.to_owned() }
}

pub struct Settings {
    /// Never empty.
    pub hosts: Vec<Host>,
    pub user: String,
    pub password: Password,
    pub database: String,
    pub encryption: Encryption,
    /// Time limit for a login at one IP address.
    pub connect_max: Option<Duration>,
    /// The operator promises that a former primary never accepts writes again. Commits that the new primary lacks are then lost
    /// for good.
    pub has_fenced_failover: bool,
    pub protocol: Protocol,
    /// Parameters that have no effect here, each with the reason.
    pub unused: Vec<(String, &'static str)>,
    /// Words that are removed from a server's error message, because they may be part of a password with an unencoded `&`.
    pub hidden: Vec<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Host {
    /// If `address` is set, `name` is used only for TLS and for looking up the password.
    Tcp { name: String, port: u16, address: Option<IpAddr> },
    /// For PostgreSQL the path is a directory, and the port is part of the socket's file name.
    Unix { path: PathBuf, port: u16 },
}

impl Host {
    /// True if the text can be a host name or an IP address.
    pub(super) fn is_name(text: &str) -> bool {
        let is_ipv6 = || text.split('%').next().is_some_and(|address| address.parse::<IpAddr>().is_ok());
        text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:%".contains(&byte))
            && (!text.contains([':', '%']) || is_ipv6())
    }
}

impl std::fmt::Display for Host {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Host::Tcp { name, port, .. } if name.contains(':') => write!(out, "[{name}]:{port}"),
            Host::Tcp { name, port, .. } => write!(out, "{name}:{port}"),
            Host::Unix { path, .. } => write!(out, "{}", path.display()),
        }
    }
}

/// The source of the password. A file is read again for every new connection.
#[derive(Debug, PartialEq, Eq)]
pub enum Password {
    /// The password itself, which is empty if none was given.
    Given(Vec<u8>),
    File(PathBuf),
    /// A file in the format of `~/.pgpass`. `is_named` is true if the endpoint or an environment variable gave the path. If
    /// such a named file cannot be read and the login fails, the login's error mentions the unreadable file.
    Listed {
        file: PathBuf,
        is_named: bool,
    },
}

pub struct Encryption {
    pub mode: Mode,
    pub check: Check,
    /// File with the trusted CA certificates. `None` means the CAs that this machine trusts.
    pub authorities: Option<PathBuf>,
    pub identity: Option<Identity>,
    /// Send the host's name in the handshake (SNI).
    pub sends_name: bool,
    /// Begin the TLS handshake at once, without first asking PostgreSQL whether it supports TLS.
    pub is_direct: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Disable,
    /// Use TLS only if the server refuses a login without TLS.
    Allow,
    /// Use TLS, unless the server has no TLS or refuses a login with TLS.
    Prefer,
    Require,
}

/// Properties of the server's certificate that are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    Nothing,
    Authority,
    AuthorityAndName,
}

/// The client's certificate.
pub struct Identity {
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub key_password: Option<String>,
}

impl Identity {
    pub(super) fn of(
        certificate: Option<PathBuf>,
        key: Option<PathBuf>,
        key_password: Option<String>,
    ) -> Result<Option<Self>, AddressError> {
        match (certificate, key) {
            (Some(certificate), Some(key)) => Ok(Some(Identity { certificate, key, key_password })),
            (None, None) => Ok(None),
            _ => Err(AddressError::HalfIdentity),
        }
    }
}

pub enum Protocol {
    Postgres(Postgres),
    Mysql(Mysql),
}

pub struct Postgres {
    /// Settings of the session, sent with the login.
    pub startup: Vec<(String, String)>,
    /// True if connections go through a pooler. `None` means that this is detected at login.
    pub is_pooled: Option<bool>,
    /// Ways to log in that the server may ask for, by their names in `require_auth`.
    pub methods: Vec<&'static str>,
    pub channel_binding: ChannelBinding,
    /// Minor version of protocol 3.
    pub minor_version: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChannelBinding {
    Disable,
    Prefer,
    Require,
}

#[derive(Default)]
pub struct Mysql {
    /// Variables of the session, each with its value as a literal of SQL.
    pub variables: Vec<(String, String)>,
    /// Character sets to try. The first one that the server knows is used.
    pub charsets: Vec<String>,
    pub collation: Option<String>,
    pub attributes: Vec<(String, String)>,
    pub allows_cleartext: bool,
    pub refuses_native: bool,
    /// The operator promises that all processes use the same server, although the database cluster has several primaries.
    pub has_single_primary: bool,
}

/// Settings for every PostgreSQL session, as far as the server knows them. They override values from the endpoint, the role
/// and the server. Their purposes are:
///
/// - A process that is paused while it holds the lock on `kine_head` loses its connection, and so loses the lock.
/// - The server waits for a lock no longer than the client waits for the statement.
/// - Time limits that are meant for the database's other users are turned off, because reading the whole store at the start
///   can exceed them.
/// - Transactions are only `read committed`, because a statement that runs after taking the lock must see all earlier commits.
/// - A row security policy causes an error instead of hiding rows.
pub const POSTGRES_SESSION: &[(&str, &str)] = &[
    ("statement_timeout", "0"),
    ("transaction_timeout", "0"),
    ("idle_session_timeout", "0"),
    ("lock_timeout", "8s"),
    ("idle_in_transaction_session_timeout", "3s"),
    ("default_transaction_isolation", "read committed"),
    ("row_security", "off"),
    ("bytea_output", "hex"),
    ("client_min_messages", "warning"),
    ("exit_on_error", "off"),
];

/// Like `POSTGRES_SESSION`, for the variables that MySQL and MariaDB both have. They make sure that no limit truncates a
/// result or refuses a large statement, and that daylight saving time does not shift the clock used for lease deadlines.
pub const MYSQL_SESSION: &[(&str, &str)] = &[
    ("sql_mode", "'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION'"),
    ("autocommit", "1"),
    ("completion_type", "0"),
    ("innodb_lock_wait_timeout", "8"),
    ("lock_wait_timeout", "8"),
    ("net_read_timeout", "60"),
    ("net_write_timeout", "60"),
    ("sql_select_limit", "18446744073709551615"),
    ("max_join_size", "18446744073709551615"),
    ("sql_big_selects", "1"),
    ("sql_safe_updates", "0"),
    ("sql_auto_is_null", "0"),
    ("unique_checks", "1"),
    ("default_storage_engine", "InnoDB"),
    ("time_zone", "'+00:00'"),
];

/// Like `MYSQL_SESSION`, for variables that only some servers have. They turn off limits, and the caches of table sizes and
/// results.
pub const MYSQL_SESSION_IF_KNOWN: &[(&str, &str)] = &[
    ("max_execution_time", "0"),
    ("max_statement_time", "0"),
    ("information_schema_stats_expiry", "0"),
    ("query_cache_type", "0"),
    ("idle_transaction_timeout", "0"),
    ("idle_readonly_transaction_timeout", "0"),
    ("idle_write_transaction_timeout", "0"),
    ("innodb_snapshot_isolation", "0"),
    ("max_session_mem_used", "9223372036854775807"),
];
