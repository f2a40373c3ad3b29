//! kine's flags and `KINE_*` variables.
//!
//! One default differs from kine's: without TLS, metrics are served only on the loopback address.

use super::{parse_bool, parse_duration, parse_positive_duration};
use crate::about::{EMULATED_ETCD_VERSION, Limits};
use crate::backend::SqlTls;
use crate::config::{
    Config, Http, Listen, Listener, ParseError, SERVING_NICE, SERVING_NICE_RANGE, Serves, Tls, parse_address,
    parse_endpoint_with, parse_listen,
};
use crate::metrics::rows::SlowAccess;
use crate::store::auto_compaction::AutoCompaction;
use clap::builder::Resettable;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

const METRICS_ADDRESS: &str = ":8080";

/// The smallest `--compact-batch-size` that kine accepts.
const COMPACT_BATCH_SIZE_MIN: u64 = 100;

/// Flags that are accepted without effect: they are about connection pools, batch sizes, peers and S3, which
/// this store does not have.
const WITHOUT_MEANING: [&str; 19] = [
    "datastore_max_idle_connections",
    "datastore_max_open_connections",
    "datastore_connection_max_lifetime",
    "datastore_connection_max_idle_time",
    "compact_timeout",
    "compact_batch_size",
    "poll_batch_size",
    "peer_bind_address",
    "peer_advertise_address",
    "s3_bucket",
    "s3_folder",
    "s3_endpoint",
    "s3_region",
    "s3_access_key",
    "s3_secret_key",
    "s3_session_token",
    "s3_profile",
    "s3_ca_bundle",
    "schema_migration",
];

/// TLS flags for the connection to a database server. They have no effect on other backends.
const FOR_SERVERS: [&str; 4] = ["ca_file", "cert_file", "key_file", "skip_verify"];

/// Flags that have no effect unless both a certificate and its key are given. If the certificate or the key is missing, the
/// server runs without TLS, as the Go kine does.
const FOR_TLS: [&str; 3] = ["server_cert_file", "server_key_file", "trusted_ca_file"];

#[derive(Debug, clap::Args)]
pub(super) struct DatabaseTls {
    /// File with the CA that must have signed the certificate of the database server
    #[arg(long, env = "KINE_CA_FILE", value_parser = PathBuf::from_str)]
    ca_file: Option<PathBuf>,
    /// File with the client certificate that this server presents to the database server
    #[arg(long, env = "KINE_CERT_FILE", value_parser = PathBuf::from_str)]
    cert_file: Option<PathBuf>,
    /// File with the private key for --cert-file
    #[arg(long, env = "KINE_KEY_FILE", value_parser = PathBuf::from_str)]
    key_file: Option<PathBuf>,
    /// Accept any certificate of the database server
    #[arg(long, env = "KINE_SKIP_VERIFY", value_parser = parse_bool, num_args = 0..=1, require_equals = true,
        default_missing_value = "true", default_value = "false", hide_default_value = true)]
    skip_verify: bool,
}

impl From<DatabaseTls> for SqlTls {
    fn from(flags: DatabaseTls) -> SqlTls {
        let files = [flags.ca_file, flags.cert_file, flags.key_file];
        let [ca_file, cert_file, key_file] =
            files.map(|file| file.filter(|file| !file.as_os_str().is_empty()));
        SqlTls { ca_file, cert_file, key_file, skip_verify: flags.skip_verify }
    }
}

/// Serves the etcd v3 API from an SQL database.
#[derive(Debug, Parser)]
#[command(
    name = "kine",
    version = concat!("version v", env!("CARGO_PKG_VERSION"), " (kine-rs)"),
    disable_version_flag = true,
    after_help = "To create a database from a snapshot of etcd or of kine, use `kine snapshot restore`. See `kine snapshot --help`."
)]
pub struct Args {
    /// Address to listen on: host:port, tcp://host:port, or unix:///path. TLS is used if a certificate and its key are given
    #[arg(long, env = "KINE_LISTEN_ADDRESS", default_value = "0.0.0.0:2379")]
    listen_address: String,
    /// Database: sqlite:///path/to/file (default ./db/state.db), postgres://user:password@host:port/database,
    /// mysql://user:password@tcp(host:port)/database, memory://
    #[arg(
        long,
        env = "KINE_ENDPOINT",
        default_value = "",
        hide_default_value = true,
        hide_env_values = true
    )]
    endpoint: String,
    #[command(flatten)]
    database_tls: DatabaseTls,
    /// File with the TLS certificate that this server presents to its clients
    #[arg(long, env = "KINE_SERVER_CERT_FILE", value_parser = PathBuf::from_str)]
    server_cert_file: Option<PathBuf>,
    /// File with the private key for --server-cert-file
    #[arg(long, env = "KINE_SERVER_KEY_FILE", value_parser = PathBuf::from_str)]
    server_key_file: Option<PathBuf>,
    /// File with a CA; every client must present a certificate that this CA has signed
    #[arg(long, env = "KINE_TRUSTED_CA_FILE", value_parser = PathBuf::from_str)]
    trusted_ca_file: Option<PathBuf>,
    /// Address for /metrics, /health and /version; 0 turns them off. Without a host, only this machine can connect, or any
    /// machine if TLS is used
    #[arg(long, env = "KINE_METRICS_BIND_ADDRESS", default_value = METRICS_ADDRESS)]
    metrics_bind_address: String,
    /// Serve metrics without TLS, even if clients use TLS
    #[arg(long, env = "KINE_METRICS_IGNORE_TLS_CONFIG", value_parser = parse_bool, num_args = 0..=1,
        require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true)]
    metrics_ignore_tls_config: bool,
    /// Refused: there is no profiler in this program
    #[arg(long, env = "KINE_METRICS_ENABLE_PROFILING", value_parser = parse_bool, num_args = 0..=1, hide = true,
        require_equals = true, default_missing_value = "true", default_value = "false")]
    metrics_enable_profiling: bool,
    /// Time between two progress notifications to a watch that has no events
    #[arg(long, env = "KINE_WATCH_PROGRESS_NOTIFY_INTERVAL", default_value = "5s", value_parser = parse_positive_duration)]
    watch_progress_notify_interval: Duration,
    /// etcd release to report to clients
    #[arg(long, env = "KINE_EMULATED_ETCD_VERSION", default_value = EMULATED_ETCD_VERSION)]
    emulated_etcd_version: String,
    /// Interval of automatic compactions, each of which removes history older than the interval; 0: only clients compact
    #[arg(long, env = "KINE_COMPACT_INTERVAL", default_value = "0s", value_parser = parse_duration)]
    compact_interval: Duration,
    /// Vary --compact-interval by this many percent either way
    #[arg(long, env = "KINE_COMPACT_INTERVAL_JITTER", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=100))]
    compact_interval_jitter: u32,
    /// Minimum number of revisions that automatic compaction keeps
    #[arg(long, env = "KINE_COMPACT_MIN_RETAIN", default_value_t = 1000, value_parser = clap::value_parser!(i64).range(0..))]
    compact_min_retain: i64,
    /// Log accesses to the database that take at least this long; 0 or less: never
    #[arg(long, env = "KINE_SLOW_SQL_THRESHOLD", default_value = "1s", allow_hyphen_values = true,
        value_parser = parse_or_nothing)]
    slow_sql_threshold: Duration,
    /// Log slow accesses to the database as warnings if they take at least this long
    #[arg(long, env = "KINE_SLOW_SQL_WARNING_THRESHOLD", default_value = "5s", allow_hyphen_values = true,
        value_parser = parse_or_nothing)]
    slow_sql_warning_threshold: Duration,
    /// Memory for values that were read or written recently, in MiB
    #[arg(long, env = "KINE_CACHE_MIB", default_value_t = 32)]
    cache_mib: usize,
    /// Size of the database, in bytes, at which writes are refused with NOSPACE; 0: no quota
    #[arg(long, env = "KINE_QUOTA_BACKEND_BYTES", default_value_t = 0)]
    quota_backend_bytes: u64,
    /// Nice value of the threads that serve requests, from -20 to 0; 0: do not raise their priority
    #[arg(long, env = "KINE_SERVING_NICE", value_name = "NICE", default_value_t = SERVING_NICE, allow_hyphen_values = true,
        value_parser = clap::value_parser!(i32).range(SERVING_NICE_RANGE))]
    serving_nice: i32,
    /// Do not wait for the disk: an acknowledged write can be lost. For tests only
    #[arg(long)]
    unsafe_no_fsync: bool,
    /// Log format: plain or json
    #[arg(long, env = "KINE_LOG_FORMAT", default_value = "plain")]
    pub log_format: LogFormat,
    /// Log debug messages
    #[arg(long, env = "KINE_DEBUG", value_parser = parse_bool, num_args = 0..=1,
        require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true)]
    pub debug: bool,
    /// Print the version
    #[arg(short = 'v', long, action = clap::ArgAction::Version)]
    version: (),
    #[command(flatten)]
    pool: Pool,
}

/// Flags about databases on a network, and about other stores of kine.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Accepted for compatibility with the Go kine, without effect here")]
struct Pool {
    #[arg(long, env = "KINE_DATASTORE_MAX_IDLE_CONNECTIONS", allow_hyphen_values = true)]
    datastore_max_idle_connections: Option<String>,
    #[arg(long, env = "KINE_DATASTORE_MAX_OPEN_CONNECTIONS", allow_hyphen_values = true)]
    datastore_max_open_connections: Option<String>,
    #[arg(long, env = "KINE_DATASTORE_CONNECTION_MAX_LIFETIME", allow_hyphen_values = true)]
    datastore_connection_max_lifetime: Option<String>,
    #[arg(long, env = "KINE_DATASTORE_CONNECTION_MAX_IDLE_TIME", allow_hyphen_values = true)]
    datastore_connection_max_idle_time: Option<String>,
    #[arg(long, env = "KINE_COMPACT_TIMEOUT")]
    compact_timeout: Option<String>,
    #[arg(long, env = "KINE_COMPACT_BATCH_SIZE", value_parser = clap::value_parser!(u64).range(COMPACT_BATCH_SIZE_MIN..))]
    compact_batch_size: Option<u64>,
    #[arg(long, env = "KINE_POLL_BATCH_SIZE")]
    poll_batch_size: Option<String>,
    #[arg(long, env = "KINE_PEER_BIND_ADDRESS")]
    peer_bind_address: Option<String>,
    #[arg(long, env = "KINE_PEER_ADVERTISE_ADDRESS")]
    peer_advertise_address: Option<String>,
    #[arg(long, env = "KINE_S3_BUCKET")]
    s3_bucket: Option<String>,
    #[arg(long, env = "KINE_S3_FOLDER")]
    s3_folder: Option<String>,
    #[arg(long, env = "KINE_S3_ENDPOINT")]
    s3_endpoint: Option<String>,
    #[arg(long)]
    s3_region: Option<String>,
    #[arg(long)]
    s3_access_key: Option<String>,
    #[arg(long, hide = true)]
    s3_secret_key: Option<String>,
    #[arg(long, hide = true)]
    s3_session_token: Option<String>,
    #[arg(long)]
    s3_profile: Option<String>,
    #[arg(long)]
    s3_ca_bundle: Option<String>,
    /// The Go kine uses this flag for PostgreSQL and MySQL
    #[arg(long, env = "KINE_SCHEMA_MIGRATION", hide = true)]
    schema_migration: Option<String>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum LogFormat {
    Plain,
    Json,
}

#[derive(Debug, thiserror::Error)]
pub enum FlagError {
    #[error(transparent)]
    Parse(#[from] ParseError),
    #[error("--metrics-bind-address {0:?} is not host:port")]
    MetricsAddress(String),
    #[error("--listen-address {0:?} needs TLS, but --server-cert-file is missing")]
    NoCertificate(String),
    #[error("--metrics-enable-profiling: this program has no profiler; leave the flag out and use perf")]
    Profiling,
}

/// A parsed command line.
pub struct Flags {
    pub args: Args,
    /// Names of the given flags that have no effect on this store.
    pub ignored: Vec<String>,
}

impl Flags {
    /// # Errors
    /// Prints the help, the version or an error, and returns the exit code. As in kine, an error gives 1 and not clap's 2.
    pub fn parse(arguments: Vec<String>) -> Result<Flags, ExitCode> {
        Flags::try_parse(arguments).map_err(|error| {
            // Ignore a failure to print: if the output is closed, the failure cannot be reported anywhere.
            error.print().ok();
            if error.use_stderr() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
        })
    }

    fn try_parse(arguments: Vec<String>) -> Result<Flags, clap::Error> {
        // As in kine, an empty environment variable counts as unset. An empty listen address, however, means kine's Unix socket.
        let command = Args::command().mut_args(|argument| {
            let value = argument.get_env().and_then(std::env::var_os);
            let is_empty =
                value.is_some_and(|value| value.is_empty()) && argument.get_id() != "listen_address";
            if is_empty { argument.env(Resettable::Reset) } else { argument }
        });
        let matches = command.try_get_matches_from(arguments)?;
        let given =
            |id: &&str| matches.value_source(id).is_some_and(|source| source != ValueSource::DefaultValue);
        let flag = |id: &str| format!("--{}", id.replace('_', "-"));
        let mut args = Args::from_arg_matches(&matches)?;
        for file in [&mut args.server_cert_file, &mut args.server_key_file, &mut args.trusted_ca_file] {
            file.take_if(|file| file.as_os_str().is_empty());
        }
        let has_server = ["postgres", "mysql"].iter().any(|scheme| args.endpoint.starts_with(scheme));
        let has_tls = args.server_cert_file.is_some() && args.server_key_file.is_some();
        let unused = FOR_SERVERS.into_iter().filter(|_| !has_server);
        let unused = unused.chain(FOR_TLS.into_iter().filter(|_| !has_tls)).chain(WITHOUT_MEANING);
        let ignored = unused.filter(given).map(flag).collect();
        Ok(Flags { args, ignored })
    }
}

impl Args {
    /// Builds the server's configuration. As in kine, the metrics listener never asks for a client certificate.
    ///
    /// # Errors
    /// Fails if a flag has an invalid or unsupported value.
    pub fn configure(self) -> Result<Config, FlagError> {
        if self.metrics_enable_profiling {
            return Err(FlagError::Profiling);
        }
        let endpoint = parse_endpoint_with(&self.endpoint, &self.database_tls.into())?;
        let endpoint = if self.unsafe_no_fsync { endpoint.without_fsync() } else { endpoint };
        let files = self.server_cert_file.zip(self.server_key_file);
        let tls = files.map(|(cert_file, key_file)| Tls {
            trusted_ca_file: self.trusted_ca_file,
            ..Tls::new(cert_file, key_file)
        });
        if self.listen_address.starts_with("unixs://") && tls.is_none() {
            return Err(FlagError::NoCertificate(self.listen_address));
        }
        let metrics_tls = tls.clone().filter(|_| !self.metrics_ignore_tls_config);
        let metrics_tls = metrics_tls.map(|tls| Tls { trusted_ca_file: None, ..tls });
        let metrics = metrics_address(&self.metrics_bind_address, metrics_tls.is_some())?;
        let auto_compaction = (!self.compact_interval.is_zero()).then(|| {
            AutoCompaction::interval(
                self.compact_interval,
                self.compact_interval_jitter,
                self.compact_min_retain,
            )
        });
        let some = |threshold: Duration| (!threshold.is_zero()).then_some(threshold);
        Ok(Config {
            endpoint,
            listen: vec![parse_listen(&self.listen_address)?],
            tls,
            others: metrics
                .map(|address| Listener {
                    at: Listen::Tcp(address),
                    tls: metrics_tls,
                    serves: Serves::Metrics,
                })
                .into_iter()
                .collect(),
            limits: Limits { quota_bytes: self.quota_backend_bytes, ..Limits::default() },
            cache_bytes: self.cache_mib << 20,
            progress_interval: self.watch_progress_notify_interval,
            auto_compaction,
            slow: SlowAccess {
                info: some(self.slow_sql_threshold),
                warn: some(self.slow_sql_warning_threshold),
            },
            // Allow no origin. kine does not serve browsers, and has no flag to configure CORS.
            http: Http { cors: Vec::new(), ..Http::default() },
            serving_nice: self.serving_nice,
            version: self.emulated_etcd_version,
            ..Config::default()
        })
    }
}

/// Parses a Go duration. A negative duration counts as zero.
fn parse_or_nothing(text: &str) -> Result<Duration, String> {
    match text.strip_prefix('-') {
        Some(rest) => parse_duration(rest).map(|_| Duration::ZERO),
        None => parse_duration(text),
    }
}

/// Parses `--metrics-bind-address`. An address without a host means all addresses if TLS is used, and otherwise the loopback
/// address.
fn metrics_address(text: &str, tls: bool) -> Result<Option<SocketAddr>, FlagError> {
    if text == "0" {
        return Ok(None);
    }
    let text = if text.is_empty() { METRICS_ADDRESS } else { text };
    let mut address = parse_address(text).ok_or_else(|| FlagError::MetricsAddress(text.to_owned()))?;
    if text.starts_with(':') && !tls {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    Ok(Some(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: &[&str]) -> Flags {
        let arguments = ["kine"].iter().chain(flags).map(|flag| (*flag).to_owned()).collect();
        Flags::try_parse(arguments).expect("the flags are valid")
    }

    #[test]
    fn flags_of_other_databases_are_accepted_and_named() {
        let flags = parse(&[
            "--datastore-max-idle-connections",
            "-1",
            "--poll-batch-size=500",
            "--compact-batch-size=1000",
            "--skip-verify",
            "--trusted-ca-file=ca",
            "--ca-file=",
        ]);
        assert_eq!(SqlTls::from(flags.args.database_tls).ca_file, None);
        assert_eq!(
            flags.ignored,
            [
                "--ca-file",
                "--skip-verify",
                "--trusted-ca-file",
                "--datastore-max-idle-connections",
                "--compact-batch-size",
                "--poll-batch-size"
            ]
        );
        assert!(Flags::try_parse(vec!["kine".into(), "--compact-batch-size=99".into()]).is_err());
    }

    #[test]
    fn every_flag_without_meaning_exists() {
        let command = Args::command();
        for id in WITHOUT_MEANING {
            assert!(command.get_arguments().any(|argument| argument.get_id() == id), "{id}");
        }
    }

    #[test]
    fn metrics_without_tls_stay_on_this_machine() {
        let metrics = |flags: &[&str]| parse(flags).args.configure().expect("valid").others;
        let at = |flags: &[&str]| (metrics(flags)[0].at.to_string(), metrics(flags)[0].tls.is_some());
        assert_eq!(at(&[]), ("127.0.0.1:8080".into(), false));
        let tls = ["--server-cert-file=c", "--server-key-file=k"];
        assert_eq!(at(&tls), ("0.0.0.0:8080".into(), true));
        let ignored = [tls[0], tls[1], "--metrics-ignore-tls-config"];
        assert_eq!(at(&ignored), ("127.0.0.1:8080".into(), false));
        assert_eq!(at(&["--metrics-bind-address=10.0.0.1:81"]), ("10.0.0.1:81".into(), false));
        assert!(metrics(&["--metrics-bind-address=0"]).is_empty());
        assert_eq!(at(&["--metrics-bind-address="]), ("127.0.0.1:8080".into(), false));
    }

    #[test]
    fn a_socket_speaks_tls_when_there_is_a_certificate() {
        let configure = |flags: &[&str]| parse(flags).args.configure();
        let tls = [
            "--server-cert-file=c",
            "--server-key-file=k",
            "--trusted-ca-file=a",
            "--listen-address=unix://s",
        ];
        let config = configure(&tls).expect("valid");
        assert_eq!(config.tls.map(|tls| tls.trusted_ca_file.is_some()), Some(true));
        let metrics = config.others[0].tls.as_ref().expect("TLS");
        assert_eq!(metrics.trusted_ca_file, None, "scraping needs no certificate");
        assert!(matches!(configure(&["--listen-address=unixs://s"]), Err(FlagError::NoCertificate(_))));
    }

    #[test]
    fn the_documentation_names_every_flag_that_differs() {
        let page = include_str!("../../../../docs/reference/kine-flags.md");
        let (_, page) = page.split_once("## Flags of kine").expect("a section");
        let (page, _) = page.split_once("\n## ").expect("another section");
        let flag = |id: &str| format!("`--{}`", id.replace('_', "-"));
        let missing: Vec<_> =
            WITHOUT_MEANING.iter().map(|id| flag(id)).filter(|flag| !page.contains(flag)).collect();
        assert_eq!(missing, Vec::<String>::new());
        let command = Args::command();
        let known: Vec<_> = command.get_arguments().filter_map(|argument| argument.get_long()).collect();
        for named in page.split("`--").skip(1).filter_map(|rest| rest.split_once('`')).map(|(name, _)| name) {
            assert!(known.contains(&named), "--{named} is documented, but there is no such flag");
        }
    }

    #[test]
    fn an_interval_of_compaction_turns_it_on() {
        let compaction = |flags: &[&str]| parse(flags).args.configure().expect("valid").auto_compaction;
        assert_eq!(compaction(&[]), None);
        let wanted = AutoCompaction::interval(Duration::from_secs(300), 10, 5);
        let flags = ["--compact-interval=5m", "--compact-interval-jitter=10", "--compact-min-retain=5"];
        assert_eq!(compaction(&flags), Some(wanted));
    }
}
