//! etcd's command line: translates its flags and `ETCD_*` variables into the configuration of this server.
//!
//! `parse` reads the flags as etcd does, `table` lists them, `value` checks their types, and this file applies them. Flags
//! without effect are listed in one warning. Flags that ask for something unsupported are refused. Everything that etcd refuses is
//! refused here too, with etcd's error texts.

mod data_dir;
mod first_start;
mod gates;
mod group;
mod help;
mod listeners;
mod logging;
mod parse;
mod table;
mod value;

pub use help::{USAGE, help};
pub use listeners::SelfSigned;
pub use logging::{LogError, Logging};
pub use parse::{ParseError, Values};

use super::{parse_bool, parse_duration};
use crate::about::{Feature, Limits, SlowRequests};
use crate::auth::sessions::TTL_DEFAULT;
use crate::auth::{self, OptionsError, Tokens};
use crate::backend::Endpoint;
use crate::config::{COMPARISON_INTERVAL, Config, Connections, Http, SERVING_NICE_RANGE};
use crate::store::auto_compaction::AutoCompaction;
use first_start::FirstStart;
use gates::Switches;
use listeners::{CLIENTS, Listeners};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;
use table::{Effect, Flag};

/// etcd's quota when none is given.
const QUOTA_DEFAULT: u64 = 2 << 30;
/// Costs that bcrypt supports.
const BCRYPT_COSTS: std::ops::RangeInclusive<u64> = 4..=31;
const BCRYPT_COST_DEFAULT: u32 = 10;
const ELECTION_MS_MAX: u64 = 50_000;
/// gRPC's default for the shortest interval between a client's pings.
const GRPC_PING_INTERVAL_MIN: Duration = Duration::from_secs(5 * 60);
/// Interval of progress notifications to idle watches, if the flag's value is unusable.
const PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(10 * 60);
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
const HOUR: Duration = Duration::from_secs(60 * 60);
const MEGABYTE: u64 = 1 << 20;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    #[error("--advertise-client-urls is required when --listen-client-urls is set explicitly")]
    NotAdvertised,
    #[error("couldn't find local name {0:?} in the initial cluster configuration")]
    NotInCluster(String),
    #[error("--initial-cluster: {0:?} is not name=URL")]
    NoMember(String),
    #[error(
        "--initial-cluster has duplicate url {url}, for {first} and for {second}: give each member its own URL"
    )]
    DuplicateUrl { url: String, first: String, second: String },
    #[error("--initial-cluster has {name}={missing} but missing from --initial-advertise-peer-urls={given}")]
    NotAdvertisedToPeers { name: String, missing: String, given: String },
    #[error("--initial-advertise-peer-urls has {missing} but missing from --initial-cluster={given}")]
    NotInInitialCluster { missing: String, given: String },
    #[error("both --discovery-token and --discovery-endpoints must be set")]
    HalfDiscovery,
    #[error(
        "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \
         \"discovery-srv\""
    )]
    SeveralBootstraps,
    #[error("--{0} is not supported: name the members with --initial-cluster, and leave this flag out")]
    Discovery(&'static str),
    #[error("v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"")]
    Fallback,
    #[error("--{flag} {url:?} cannot be listened on: {reason}")]
    Url { flag: &'static str, url: String, reason: &'static str },
    #[error("expected IP in URL for binding ({0})")]
    NoAddress(String),
    #[error("cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {0}")]
    SharedAddress(String),
    #[error("--initial-advertise-peer-urls {urls:?} must be \"host:port\" ({reason})")]
    PeerUrls { urls: String, reason: String },
    #[error(
        "--advertise-client-urls {urls:?} must be in the format \"host:port\", \"unix:/path/to/socket\" or \
         \"unixs:/path/to/socket\" ({reason})"
    )]
    ClientUrls { urls: String, reason: String },
    #[error("--heartbeat-interval must be >0 (set to 0ms)")]
    Heartbeat,
    #[error("--election-timeout must be >0 (set to 0ms)")]
    Election,
    #[error(
        "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
    )]
    ElectionTooShort { election: u64, heartbeat: u64 },
    #[error("--election-timeout[{0}ms] is too long, and should be set less than {ELECTION_MS_MAX}ms")]
    ElectionTooLong(u64),
    #[error("undefined auto-compaction-mode")]
    NoCompactionMode,
    #[error("unknown auto-compaction-mode {0:?}")]
    CompactionMode(String),
    #[error("error parsing CompactionRetention: time: {0}")]
    CompactionRetention(String),
    #[error("distributed tracing configurition is not valid: (tracing sampling rate must be positive)")]
    SamplingRate,
    #[error("enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint")]
    Gates,
    #[error("--compact-hash-check-time must be >0 (set to {0})")]
    HashCheckTime(String),
    #[error("unexpected TLS version {0:?} (must be one of: TLS1.2, TLS1.3)")]
    TlsVersion(String),
    #[error("min version ({min}) is greater than max version ({max})")]
    TlsVersions { min: String, max: String },
    #[error("cipher suites cannot be configured when only TLS1.3 is enabled")]
    CipherSuites,
    #[error("unexpected TLS cipher suite {0:?}")]
    CipherSuite(String),
    #[error("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")]
    HalfPair { key: String, cert: String },
    #[error("TLS key/cert (--cert-file, --key-file) must be provided for client url {0} with HTTPS scheme")]
    NoCertificate(String),
    #[error("client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url")]
    NoMetricsCertificate,
    #[error("--peer-cert-file and --peer-key-file must be provided for peer url {0} with HTTPS scheme")]
    NoPeerCertificate(String),
    #[error("selfSignedCertValidity is invalid,it should be greater than 0")]
    NoValidity,
    #[error("--{flag} needs --{needs}, which names the trusted CA")]
    NoClientCa { flag: &'static str, needs: &'static str },
    #[error("the data of a real etcd cannot be taken over: {0}")]
    ForeignData(String),
    #[error(
        "{0} contains the data of a real etcd that was one of several members. The members may have different data, so take a snapshot \
         with etcdctl. Then restore it for each member with etcdutl into a new --data-dir"
    )]
    ForeignMember(PathBuf),
    #[error(
        "{0} contains the data of a real etcd member that was removed from its cluster: use another --data-dir, or empty this directory"
    )]
    ForeignRemoved(PathBuf),
    #[error(
        "{0} contains the data of a real etcd without its log: move the *.wal files from etcd's --wal-dir to {0}/member/wal, and start once \
         without --wal-dir"
    )]
    ForeignLog(PathBuf),
    #[error("--auth-token: {0}")]
    AuthToken(#[from] OptionsError),
    #[error("{0}")]
    Data(String),
    #[error("--serving-nice={0} is not between -20 and 0")]
    Nice(i64),
    #[error("data directory {path}: {error}")]
    DataDir { path: PathBuf, error: String },
    #[error(
        "the raft log of this member is in {found}: leave --wal-dir out, or move that directory to {wanted} and remove {link}"
    )]
    WalDir { found: PathBuf, wanted: PathBuf, link: PathBuf },
}

/// A server's configuration, made from etcd's flags.
#[derive(Debug)]
pub struct Etcd {
    pub config: Config,
    pub data_dir: PathBuf,
    /// A separate directory for the raft log (`--wal-dir`).
    wal_dir: Option<PathBuf>,
    /// Self-signed certificates that `config` refers to. They must be created before the server starts.
    pub to_make: Vec<SelfSigned>,
    /// True if the process's memory is to be locked, so that it is never swapped out.
    pub lock_memory: bool,
    /// Names of the given flags that have no effect on this store.
    pub ignored: Vec<&'static str>,
    /// Warnings for the log.
    pub warnings: Vec<String>,
    first_start: FirstStart,
}

impl Etcd {
    /// # Errors
    /// Refuses values that etcd refuses too, and values that this store does not support.
    pub fn new(values: &Values) -> Result<Etcd, VerifyError> {
        let flags = Flags(values);
        flags.check_discovery()?;
        flags.check_raft()?;
        let name = values.text("name");
        let data_dir = match values.text("data-dir") {
            "" => PathBuf::from(format!("{name}.etcd")),
            dir => PathBuf::from(dir),
        };
        let Listeners { all, to_make, mut warnings } = Listeners::of(&flags, &data_dir)?;
        flags.check_advertised()?;
        // This check applies only to the command line. A configuration file that sets only one of the two flags
        // does so on purpose.
        if values.file().is_none()
            && values.is_given("listen-client-urls")
            && !values.is_given("advertise-client-urls")
        {
            return Err(VerifyError::NotAdvertised);
        }
        let first_start = FirstStart::of(&flags)?;
        let gates = flags.gates()?;
        let without_effect = gates.switched().filter(|gate| !gate.name.starts_with("LeaseCheckpoint"));
        warnings.extend(
            without_effect.map(|gate| format!("feature gate {} has no effect on this server", gate.name)),
        );
        let endpoint = Endpoint::Raft(Box::new(group::options(&flags, &first_start, &data_dir)?));
        let config = Config {
            endpoint,
            listen: Vec::new(),
            others: all,
            reuse_port: flags.bool("socket-reuse-port"),
            limits: Limits {
                request_bytes_max: flags.uint("max-request-bytes") as usize,
                txn_operations_max: flags.uint("max-txn-ops") as usize,
                quota_bytes: match flags.int("quota-backend-bytes") {
                    0 => QUOTA_DEFAULT,
                    none if none < 0 => 0,
                    bytes => bytes as u64,
                },
            },
            progress_interval: flags.progress_interval(&mut warnings),
            auth: flags.auth(&mut warnings)?,
            auto_compaction: flags.auto_compaction()?,
            comparison_interval: match flags.duration("corrupt-check-time") {
                Duration::ZERO => COMPARISON_INTERVAL,
                interval => interval,
            },
            slow_requests: SlowRequests {
                unary: Some(match flags.duration("warning-unary-request-duration") {
                    Duration::ZERO => SlowRequests::UNARY_DEFAULT,
                    duration => duration,
                }),
                apply: Some(flags.duration("warning-apply-duration")),
            },
            defragment_above: match flags.uint("bootstrap-defrag-threshold-megabytes") {
                0 => None,
                megabytes => Some(megabytes * MEGABYTE),
            },
            lease_checkpoints: gates.is_on("LeaseCheckpoint"),
            features: gates
                .all()
                .map(|(gate, on)| Feature { name: gate.name, stage: gate.stage.name(), on })
                .collect(),
            http: Http {
                gateway: flags.bool("enable-grpc-gateway"),
                cors: flags.list("cors"),
                host_whitelist: flags.list("host-whitelist"),
            },
            connections: Connections {
                concurrent_streams_max: flags.uint("max-concurrent-streams").min(u32::MAX.into()) as u32,
                ping_interval: Some(flags.duration("grpc-keepalive-interval"))
                    .filter(|interval| !interval.is_zero()),
                ping_timeout: match flags.duration("grpc-keepalive-timeout") {
                    Duration::ZERO => Connections::default().ping_timeout,
                    timeout => timeout,
                },
                client_ping_interval_min: Some(match flags.duration("grpc-keepalive-min-time") {
                    Duration::ZERO => GRPC_PING_INTERVAL_MIN,
                    interval => interval,
                }),
                // As in etcd, pings are not counted on a TLS port that also serves HTTP. On such a port, etcd puts Go's HTTP server in front
                // of gRPC, and that server does not count pings.
                pings_counted_beside_http: false,
                ..Connections::default()
            },
            serving_nice: {
                let nice = flags.int("serving-nice");
                SERVING_NICE_RANGE.contains(&nice).then_some(nice as i32).ok_or(VerifyError::Nice(nice))?
            },
            member_name: name.to_owned(),
            client_urls: flags.advertised("advertise-client-urls", "listen-client-urls"),
            ..Config::default()
        };
        let ignored =
            values.changed().filter(|flag| flag.effect == Effect::None).map(|flag| flag.name).collect();
        Ok(Etcd {
            config,
            data_dir,
            wal_dir: Some(values.text("wal-dir")).filter(|dir| !dir.is_empty()).map(PathBuf::from),
            to_make,
            lock_memory: flags.bool("memory-mlock"),
            ignored,
            warnings,
            first_start,
        })
    }

    /// Creates the data directory, accessible only to its owner. If the directory has the data of a real etcd or of
    /// `etcdutl snapshot restore`, takes that data over.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or taken over, or if it is new and the flags do not describe a valid cluster.
    pub fn prepare_data_dir(&mut self) -> Result<(), VerifyError> {
        let Endpoint::Raft(options) = &mut self.config.endpoint else {
            unreachable!("etcd's flags describe a member");
        };
        data_dir::prepare(&self.data_dir, self.wal_dir.as_deref(), &self.first_start, options)
    }
}

/// The local IP address through which this machine reaches other networks.
fn default_address() -> Option<IpAddr> {
    // Connecting a UDP socket sends nothing. 192.0.2.1 is reserved for documentation, so only the default route leads there.
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9)).ok()?;
    socket.local_addr().ok().map(|address| address.ip())
}

/// Typed access to the values of the flags. Their syntax was checked when they were parsed.
struct Flags<'a>(&'a Values);

impl Flags<'_> {
    fn check_discovery(&self) -> Result<(), VerifyError> {
        if self.0.text("discovery-fallback") == "proxy" {
            return Err(VerifyError::Fallback);
        }
        let given = |flag: &&str| !self.0.text(flag).is_empty();
        let ways = ["initial-cluster", "discovery-endpoints", "discovery-srv"];
        if ways.iter().filter(|flag| given(flag)).count() > 1 {
            return Err(VerifyError::SeveralBootstraps);
        }
        if given(&"discovery-token") != given(&"discovery-endpoints") {
            return Err(VerifyError::HalfDiscovery);
        }
        match ["discovery-endpoints", "discovery-srv"].into_iter().find(|flag| given(flag)) {
            Some(flag) => Err(VerifyError::Discovery(flag)),
            None => Ok(()),
        }
    }

    /// Refuses flag values with which etcd does not start, even if the flag has no effect here.
    fn check_raft(&self) -> Result<(), VerifyError> {
        let (heartbeat, election) = (self.uint("heartbeat-interval"), self.uint("election-timeout"));
        if heartbeat == 0 {
            return Err(VerifyError::Heartbeat);
        }
        if election == 0 {
            return Err(VerifyError::Election);
        }
        if heartbeat.saturating_mul(5) > election {
            return Err(VerifyError::ElectionTooShort { election, heartbeat });
        }
        if election > ELECTION_MS_MAX {
            return Err(VerifyError::ElectionTooLong(election));
        }
        if self.duration("compact-hash-check-time").is_zero() {
            return Err(VerifyError::HashCheckTime(self.0.text("compact-hash-check-time").to_owned()));
        }
        if self.bool("enable-distributed-tracing") && self.int("distributed-tracing-sampling-rate") < 0 {
            return Err(VerifyError::SamplingRate);
        }
        Ok(())
    }

    fn check_advertised(&self) -> Result<(), VerifyError> {
        if let Some(reason) = self.without_host("initial-advertise-peer-urls") {
            let urls = self.0.text("initial-advertise-peer-urls").to_owned();
            return Err(VerifyError::PeerUrls { urls, reason });
        }
        match self.without_host("advertise-client-urls") {
            None => Ok(()),
            Some(reason) => {
                let urls = self.0.text("advertise-client-urls").to_owned();
                Err(VerifyError::ClientUrls { urls, reason })
            }
        }
    }

    /// URLs at which others find this member. As in etcd, if the member listens on all addresses, the default host `localhost` is
    /// replaced with an address of this machine.
    fn advertised(&self, flag: &str, listen: &str) -> Vec<String> {
        let (urls, listens) = (self.list(flag), self.list(listen));
        let port = listens.first().and_then(|url| url.split_once("://0.0.0.0:")).map(|(_, port)| port);
        let is_default = Flag::find(flag).is_some_and(|flag| urls == [flag.default]);
        match port.filter(|_| is_default).zip(default_address()) {
            Some((port, address)) => vec![format!("http://{address}:{port}")],
            None => urls,
        }
    }

    /// Returns the error text for the first URL that has no host. The URL of a Unix socket needs no host.
    fn without_host(&self, flag: &str) -> Option<String> {
        let urls = self.list(flag);
        let is_without = |url: &&String| url.contains("://:");
        urls.iter().find(is_without).map(|url| format!("unexpected empty host ({url})"))
    }

    fn gates(&self) -> Result<Switches, VerifyError> {
        let switches = Switches::parse(self.0.text("feature-gates")).unwrap_or_default();
        if switches.is_on("LeaseCheckpointPersist") && !switches.is_on("LeaseCheckpoint") {
            return Err(VerifyError::Gates);
        }
        Ok(switches)
    }

    fn auth(&self, warnings: &mut Vec<String>) -> Result<auth::AuthOptions, VerifyError> {
        let ttl = match self.uint("auth-token-ttl") {
            0 => TTL_DEFAULT,
            seconds => Duration::from_secs(seconds),
        };
        let cost = self.uint("bcrypt-cost");
        let bcrypt_cost = if BCRYPT_COSTS.contains(&cost) {
            cost as u32
        } else {
            warnings.push(format!("use default bcrypt cost instead of the invalid given cost {cost}"));
            BCRYPT_COST_DEFAULT
        };
        Ok(auth::AuthOptions {
            tokens: Tokens::parse(self.0.text("auth-token"), ttl, parse_duration)?,
            bcrypt_cost,
            certificate_names_user: self.bool("client-cert-auth") && !CLIENTS.are_self_signed(self),
        })
    }

    fn progress_interval(&self, warnings: &mut Vec<String>) -> Duration {
        match self.duration("watch-progress-notify-interval") {
            Duration::ZERO => PROGRESS_INTERVAL_DEFAULT,
            interval if interval < PROGRESS_INTERVAL_MIN => {
                warnings.push("adjusting watch progress notify interval to minimum period".to_owned());
                PROGRESS_INTERVAL_MIN
            }
            interval => interval,
        }
    }

    fn auto_compaction(&self) -> Result<Option<AutoCompaction>, VerifyError> {
        let text = match self.0.text("auto-compaction-retention") {
            "" => "0",
            text => text,
        };
        let bad = || {
            let unit = text.trim_start_matches('-').bytes().all(|byte| byte.is_ascii_digit());
            let what = if unit && !text.is_empty() { "missing unit in" } else { "invalid" };
            VerifyError::CompactionRetention(format!("{what} duration {text:?}"))
        };
        match self.0.text("auto-compaction-mode") {
            "" => Err(VerifyError::NoCompactionMode),
            "revision" => match text.parse() {
                Ok(0) => Ok(None),
                Ok(retain @ 1..) => Ok(Some(AutoCompaction::revision(retain))),
                _ => Err(bad()),
            },
            "periodic" => {
                let retention = match text.parse::<u32>() {
                    Ok(hours) => HOUR * hours,
                    Err(_) => parse_duration(text).map_err(|_| bad())?,
                };
                Ok((!retention.is_zero()).then(|| AutoCompaction::periodic(retention)))
            }
            other => Err(VerifyError::CompactionMode(other.to_owned())),
        }
    }

    fn bool(&self, name: &str) -> bool {
        parse_bool(self.0.text(name)).is_ok_and(|value| value)
    }

    fn int(&self, name: &str) -> i64 {
        value::number(self.0.text(name)).ok().and_then(|number| number.try_into().ok()).unwrap_or_default()
    }

    fn uint(&self, name: &str) -> u64 {
        value::number(self.0.text(name)).ok().and_then(|number| number.try_into().ok()).unwrap_or_default()
    }

    /// A negative duration counts as zero.
    fn duration(&self, name: &str) -> Duration {
        parse_duration(self.0.text(name)).unwrap_or_default()
    }

    fn list(&self, name: &str) -> Vec<String> {
        let items = self.0.text(name).split(',').map(str::trim);
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Serves, Tls};

    fn etcd(arguments: &[&str]) -> Result<Etcd, VerifyError> {
        let arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        Etcd::new(&Values::parse(&arguments, std::iter::empty()).expect("the form is right"))
    }

    #[test]
    fn defaults_are_etcds() {
        let unlimited = etcd(&["--quota-backend-bytes", "-1"]).unwrap();
        assert_eq!(unlimited.config.limits.quota_reported(), -1);
        let etcd = etcd(&[]).unwrap();
        assert_eq!(etcd.data_dir, PathBuf::from("default.etcd"));
        assert_eq!(etcd.config.limits.quota_reported(), 2 << 30);
        assert_eq!(etcd.config.progress_interval, Duration::from_secs(600));
        let [clients] = etcd.config.others.as_slice() else { panic!("{:?}", etcd.config.others) };
        assert_eq!((clients.at.to_string().as_str(), &clients.tls), ("127.0.0.1:2379", &None));
        assert_eq!((etcd.ignored.len(), etcd.config.auto_compaction), (0, None));
    }

    #[test]
    fn progress_notifications_have_a_least_interval() {
        let told = |interval: &str| {
            let etcd = etcd(&["--watch-progress-notify-interval", interval]).unwrap();
            (etcd.config.progress_interval, etcd.warnings.len())
        };
        assert_eq!(["0s", "-1s"].map(told), [(Duration::from_secs(600), 0); 2]);
        assert_eq!(told("99ms"), (Duration::from_millis(100), 1));
        assert_eq!(told("101ms"), (Duration::from_millis(101), 0));
    }

    #[test]
    fn listeners_follow_from_their_urls() {
        let etcd = etcd(&[
            "--listen-client-urls=https://0.0.0.0:1,unix://a.sock,unixs://host:5,https://0.0.0.0:1",
            "--advertise-client-urls=https://h:1",
            "--listen-client-http-urls=http://[::1]:2",
            "--listen-metrics-urls=http://127.0.0.1:3",
            "--listen-peer-urls=http://127.0.0.1:4",
            "--cert-file=c",
            "--key-file=k",
        ])
        .unwrap();
        let all: Vec<_> = etcd
            .config
            .others
            .iter()
            .map(|door| (door.at.to_string(), door.tls.is_some(), door.serves))
            .collect();
        let wanted = [
            ("0.0.0.0:1".to_owned(), true, Serves::Grpc),
            ("unix://a.sock".to_owned(), false, Serves::Grpc),
            ("unix://host:5".to_owned(), true, Serves::Grpc),
            ("[::1]:2".to_owned(), false, Serves::Http),
            ("127.0.0.1:3".to_owned(), false, Serves::Metrics),
            ("127.0.0.1:4".to_owned(), false, Serves::Peers),
        ];
        assert_eq!(all, wanted);
        assert_eq!(etcd.config.client_urls, ["https://h:1"]);
        assert_eq!(etcd.warnings.len(), 2, "{:?}", etcd.warnings);
    }

    #[test]
    fn the_member_must_be_in_the_initial_cluster() {
        let cluster = |cluster: &str| {
            let url = "--initial-advertise-peer-urls=http://127.0.0.1:2380";
            etcd(&["--name=a", url, "--initial-cluster", cluster]).map(|etcd| etcd.first_start.check())
        };
        assert_eq!(cluster("a=http://127.0.0.1:2380"), Ok(Ok(())));
        assert_eq!(cluster("a=http://localhost:2380"), Ok(Ok(())), "names stand for their addresses");
        assert_eq!(cluster("a=http://127.0.0.1:2380,b=http://y:2380"), Ok(Ok(())), "a member of two");
        assert_eq!(cluster("b=http://127.0.0.1:2380"), Ok(Err(VerifyError::NotInCluster("a".into()))));
        let other = cluster("a=http://127.0.0.1:9").unwrap().unwrap_err().to_string();
        let text = "--initial-cluster has a=http://127.0.0.1:9 but missing from \
                    --initial-advertise-peer-urls=http://127.0.0.1:2380";
        assert_eq!(other, text);
        let twice = cluster("a=http://127.0.0.1:2380,b=http://y:2380,c=http://z:2380,c=http://y:2380");
        let text = "--initial-cluster has duplicate url http://y:2380, for b and for c: give each member its own URL";
        assert_eq!(twice.unwrap().unwrap_err().to_string(), text);
        let srv = VerifyError::Discovery("discovery-srv");
        assert_eq!(etcd(&["--discovery-srv=x"]).unwrap_err(), srv);
    }

    #[test]
    fn retention_is_a_time_or_a_number() {
        let compaction = |flags: &[&str]| etcd(flags).map(|etcd| etcd.config.auto_compaction);
        assert_eq!(
            compaction(&["--auto-compaction-retention=2"]),
            Ok(Some(AutoCompaction::periodic(HOUR * 2)))
        );
        let minutes = Ok(Some(AutoCompaction::periodic(Duration::from_secs(600))));
        assert_eq!(compaction(&["--auto-compaction-retention=10m"]), minutes);
        let flags = ["--auto-compaction-mode=revision", "--auto-compaction-retention=1000"];
        assert_eq!(compaction(&flags), Ok(Some(AutoCompaction::revision(1000))));
        assert_eq!(compaction(&["--auto-compaction-retention="]), Ok(None));
    }

    #[test]
    fn a_member_that_listens_on_all_addresses_is_not_advertised_as_localhost() {
        let found = |listen: &str, advertise: &str| {
            let peers = [
                format!("--listen-peer-urls={listen}"),
                format!("--initial-advertise-peer-urls={advertise}"),
            ];
            let etcd = etcd(&peers.each_ref().map(String::as_str)).unwrap();
            let raftstore::Start::Found { members, .. } = etcd.first_start.found() else {
                panic!("it founds a cluster")
            };
            members[0].peer_urls.clone()
        };
        let host = default_address().map_or_else(|| "localhost".to_owned(), |address| address.to_string());
        // If the machine has no default route, the default URL stays as it is, including its port.
        let port = if host == "localhost" { 2380 } else { 7 };
        assert_eq!(found("http://0.0.0.0:7", ""), [format!("http://{host}:{port}")]);
        assert_eq!(found("http://0.0.0.0:7", "http://b:7"), ["http://b:7"]);
        assert_eq!(found("http://127.0.0.1:7", ""), ["http://localhost:2380"]);
    }

    #[test]
    fn a_lifetime_of_tokens_of_zero_is_the_default() {
        let ttl = |seconds: &str| etcd(&["--auth-token-ttl", seconds]).unwrap().config.auth.tokens;
        assert_eq!(ttl("0"), Tokens::Simple { ttl: TTL_DEFAULT });
        assert_eq!(ttl("7"), Tokens::Simple { ttl: Duration::from_secs(7) });
    }

    #[test]
    fn the_minimum_ping_interval_is_never_zero() {
        let least = |flags: &[&str]| etcd(flags).unwrap().config.connections.client_ping_interval_min;
        assert_eq!(least(&[]), Some(Duration::from_secs(5)));
        assert_eq!(least(&["--grpc-keepalive-min-time=30s"]), Some(Duration::from_secs(30)));
        assert_eq!(least(&["--grpc-keepalive-min-time=0"]), Some(Duration::from_secs(300)));
    }

    #[test]
    fn flags_without_effect_are_named_only_if_they_differ_from_the_default() {
        let etcd = etcd(&["--snapshot-count=10000", "--max-wals=7", "--name=x"]).unwrap();
        assert_eq!(etcd.ignored, ["max-wals"]);
    }

    #[test]
    fn members_and_clients_have_certificates_of_their_own() {
        let listen = [
            "--listen-client-urls=https://10.0.0.1:1",
            "--advertise-client-urls=https://x:1",
            "--listen-peer-urls=https://10.0.0.2:2",
            "--auto-tls",
            // As in etcd, the next two flags have no effect together with `--auto-tls`.
            "--client-cert-auth",
            "--trusted-ca-file=b",
        ];
        let peers = [
            "--peer-cert-file=c",
            "--peer-key-file=k",
            "--peer-trusted-ca-file=a",
            "--peer-cert-allowed-cn=x,y",
        ];
        let etcd = etcd(&[listen.as_slice(), peers.as_slice()].concat()).unwrap();
        let [clients, peers] = etcd.config.others.as_slice() else { panic!("{:?}", etcd.config.others) };
        let made = Tls::made_in("default.etcd/fixtures/client".as_ref());
        assert_eq!((&clients.tls, etcd.config.auth.certificate_names_user), (&Some(made), false));
        let wanted = Tls {
            trusted_ca_file: Some("a".into()),
            client_common_names: vec!["x".into(), "y".into()],
            ..Tls::new("c", "k")
        };
        assert_eq!(peers.tls, Some(wanted));
        let [to_make] = etcd.to_make.as_slice() else { panic!("{:?}", etcd.to_make) };
        assert_eq!(to_make.hosts, ["10.0.0.1", "127.0.0.1", "localhost"]);
    }

    #[test]
    fn incomplete_tls_settings_are_refused() {
        let https = ["--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://x:1"];
        let error = |flags: &[&str]| etcd(&[https.as_slice(), flags].concat()).unwrap_err().to_string();
        assert_eq!(error(&["--cert-file=c"]), "KeyFile and CertFile must both be present[key: , cert: c]");
        let flags = ["--cert-file=c", "--key-file=k", "--client-cert-auth"];
        assert_eq!(error(&flags), "--client-cert-auth needs --trusted-ca-file, which names the trusted CA");
        assert!(etcd(&["--cert-file=c"]).is_ok());
        let peers = [
            "--listen-peer-urls=https://127.0.0.1:1",
            "--initial-advertise-peer-urls=https://127.0.0.1:1",
            "--initial-cluster=default=https://127.0.0.1:1",
            "--peer-cert-file=c",
            "--peer-key-file=k",
            "--peer-trusted-ca-file=a",
            "--peer-client-cert-file=x",
        ];
        let error = etcd(&peers).unwrap_err().to_string();
        assert_eq!(error, "KeyFile and CertFile must both be present[key: , cert: x]");
    }
}
