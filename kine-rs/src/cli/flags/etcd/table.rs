//! etcd's flags: their kind, their default, what they are for, and whether they change anything here.

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Text,
    Bool,
    Int,
    Uint,
    Uint32,
    Duration,
    /// URLs separated by commas.
    Urls,
    /// URLs, or `*`.
    Origins,
    /// Names of features and whether they are on.
    Gates,
    OneOf(&'static [&'static str]),
    SomeOf(&'static [&'static str]),
    /// Accepts any text. Used for flags that etcd removed long ago.
    Anything,
}

/// The effect of a flag on this store. Flags about etcd's bbolt file, its tracing and its profiler have no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Some,
    None,
    /// Every value except the default is refused, because this store does not support the flag's effect.
    Refused,
}

#[derive(Clone, Copy, Debug)]
pub struct Flag {
    pub name: &'static str,
    pub kind: Kind,
    pub default: &'static str,
    pub about: &'static str,
    pub effect: Effect,
    /// The warning for using a flag that etcd will remove.
    pub deprecated: Option<&'static str>,
}

impl Flag {
    const fn new(name: &'static str, kind: Kind, default: &'static str, about: &'static str) -> Self {
        Flag { name, kind, default, about, effect: Effect::Some, deprecated: None }
    }

    const fn without_effect(self) -> Self {
        Flag { effect: Effect::None, ..self }
    }

    const fn refused(self) -> Self {
        Flag { effect: Effect::Refused, ..self }
    }

    const fn deprecated(self, warning: &'static str) -> Self {
        Flag { deprecated: Some(warning), ..self }
    }

    pub fn find(name: &str) -> Option<&'static Flag> {
        Flag::all().find(|flag| flag.name == name)
    }

    /// Every flag that is accepted.
    pub fn all() -> impl Iterator<Item = &'static Flag> {
        SECTIONS.iter().flat_map(|(_, flags)| *flags).chain(GONE)
    }

    /// `max-txn-ops` -> `ETCD_MAX_TXN_OPS`.
    pub fn variable(&self) -> String {
        format!("ETCD_{}", self.name.replace('-', "_").to_uppercase())
    }
}

const ROTATION: &str =
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;

const V2_STAGES: &[&str] = &["write-only", "write-only-skip-check", "write-only-drop-data", "gone"];

/// The flags of etcd 3.7, in the order and under the headings of its help.
pub const SECTIONS: &[(&str, &[Flag])] = &[
    (
        "Member",
        &[
            Flag::new("name", Kind::Text, "default", "Name of this member."),
            Flag::new("data-dir", Kind::Text, "", "Directory in which this member stores its data."),
            Flag::new(
                "wal-dir",
                Kind::Text,
                "",
                "Directory of the raft log, if it is not in the data directory.",
            ),
            Flag::new(
                "snapshot-count",
                Kind::Uint,
                "10000",
                "Number of changes after which a snapshot shortens the raft log.",
            )
            .without_effect(),
            Flag::new(
                "heartbeat-interval",
                Kind::Uint,
                "100",
                "Milliseconds between two heartbeats that the leader sends.",
            ),
            Flag::new(
                "election-timeout",
                Kind::Uint,
                "1000",
                "Milliseconds for which a member waits for the leader before it starts an election.",
            ),
            Flag::new(
                "initial-election-tick-advance",
                Kind::Bool,
                "true",
                "Shorten the wait for the first election after this member starts.",
            )
            .without_effect(),
            Flag::new(
                "listen-peer-urls",
                Kind::Urls,
                "http://localhost:2380",
                "URLs on which this member accepts connections from other members.",
            ),
            Flag::new(
                "listen-client-urls",
                Kind::Urls,
                "http://localhost:2379",
                "URLs on which this member serves clients. They serve gRPC, and also HTTP unless --listen-client-http-urls is set.",
            ),
            Flag::new(
                "listen-client-http-urls",
                Kind::Urls,
                "",
                "URLs that serve only HTTP. If this flag is set, the URLs in --listen-client-urls serve only gRPC.",
            ),
            Flag::new("max-snapshots", Kind::Uint, "5", "Number of snapshot files to keep. 0 keeps all files.")
                .without_effect()
                .deprecated("--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8."),
            Flag::new("max-wals", Kind::Uint, "5", "Number of raft log files to keep. 0 keeps all files.").without_effect(),
            Flag::new(
                "memory-mlock",
                Kind::Bool,
                "false",
                "Lock the memory of this process, so that it is never swapped out.",
            ),
            Flag::new(
                "quota-backend-bytes",
                Kind::Int,
                "0",
                "Size of the database, in bytes, at which writes are refused and an alarm is raised. 0 means 2 GiB.",
            ),
            Flag::new(
                "backend-bbolt-freelist-type",
                Kind::Text,
                "map",
                "Data structure in which bbolt tracks its free pages: array or map.",
            )
            .without_effect(),
            Flag::new(
                "backend-batch-interval",
                Kind::Duration,
                "0",
                "Longest time for which bbolt collects changes before it commits them.",
            )
            .without_effect(),
            Flag::new(
                "backend-batch-limit",
                Kind::Int,
                "0",
                "Largest number of operations that bbolt collects before it commits them.",
            )
            .without_effect(),
            Flag::new("max-txn-ops", Kind::Uint, "128", "Refuse a transaction that has more than this many operations."),
            Flag::new("max-request-bytes", Kind::Uint, "1572864", "Refuse a client's request that is larger than this many bytes."),
            Flag::new(
                "max-concurrent-streams",
                Kind::Uint32,
                "4294967295",
                "Largest number of streams that a client may have open on one connection.",
            ),
            Flag::new(
                "grpc-keepalive-min-time",
                Kind::Duration,
                "5s",
                "Shortest time allowed between two pings of a client that has a request in progress. A client that pings more \
                 often is disconnected.",
            ),
            Flag::new(
                "grpc-keepalive-interval",
                Kind::Duration,
                "2h",
                "Time between the pings with which the server checks that a client is still connected. 0 turns the pings off.",
            ),
            Flag::new(
                "grpc-keepalive-timeout",
                Kind::Duration,
                "20s",
                "Close a client's connection if the client does not answer a ping within this time. 0 means 20s.",
            ),
            Flag::new(
                "socket-reuse-port",
                Kind::Bool,
                "false",
                "Let other processes listen on the same ports (SO_REUSEPORT).",
            ),
            Flag::new(
                "socket-reuse-address",
                Kind::Bool,
                "false",
                "Allow listening on a port that old connections still use (SO_REUSEADDR). This is always on here.",
            ),
            Flag::new("enable-grpc-gateway", Kind::Bool, "true", "Serve the JSON gateway at /v3/."),
            Flag::new("raft-read-timeout", Kind::Duration, "5s", "Time limit for reading from a connection to another member.")
                .without_effect(),
            Flag::new(
                "raft-write-timeout",
                Kind::Duration,
                "5s",
                "Time limit for writing to a connection to another member.",
            )
            .without_effect(),
            Flag::new("feature-gates", Kind::Gates, "", "Features to turn on or off, in the form Name=true,Name=false."),
        ],
    ),
    (
        "Clustering",
        &[
            Flag::new(
                "initial-advertise-peer-urls",
                Kind::Urls,
                "http://localhost:2380",
                "URLs at which other members reach this member. The member's ID is computed from these URLs and --initial-cluster-token.",
            ),
            Flag::new(
                "initial-cluster",
                Kind::Text,
                "",
                "Members of the cluster at the first start, in the form name=URL,name=URL. If it is empty, this member is the only one.",
            ),
            Flag::new(
                "initial-cluster-state",
                Kind::OneOf(&["new", "existing"]),
                "new",
                "At the first start, create a cluster (new) or join a running cluster (existing).",
            ),
            Flag::new(
                "initial-cluster-token",
                Kind::Text,
                "etcd-cluster",
                "A text that is unique to this cluster. The IDs of the cluster and of its first members are computed from it.",
            ),
            Flag::new(
                "advertise-client-urls",
                Kind::Urls,
                "http://localhost:2379",
                "URLs at which clients reach this member, as shown in the list of members.",
            ),
            Flag::new("discovery-token", Kind::Text, "", "Token that identifies this cluster at the discovery service.")
                .refused(),
            Flag::new(
                "discovery-endpoints",
                Kind::Text,
                "",
                "Addresses of the discovery service, which is another etcd that lists the first members of this cluster.",
            )
            .refused(),
            Flag::new("discovery-dial-timeout", Kind::Duration, "2s", "Time limit for connecting to the discovery service.")
                .without_effect(),
            Flag::new("discovery-request-timeout", Kind::Duration, "5s", "Time limit for a request to the discovery service.")
                .without_effect(),
            Flag::new("discovery-keepalive-time", Kind::Duration, "2s", "Time between two pings to the discovery service.")
                .without_effect(),
            Flag::new(
                "discovery-keepalive-timeout",
                Kind::Duration,
                "6s",
                "Time limit for the discovery service's answer to a ping.",
            )
            .without_effect(),
            Flag::new("discovery-insecure-transport", Kind::Bool, "true", "Connect to the discovery service without TLS.")
                .without_effect(),
            Flag::new(
                "discovery-insecure-skip-tls-verify",
                Kind::Bool,
                "false",
                "Accept any certificate that the discovery service presents.",
            )
            .without_effect(),
            Flag::new("discovery-cert", Kind::Text, "", "File with the client certificate that this member presents to the discovery service.").without_effect(),
            Flag::new("discovery-key", Kind::Text, "", "File with the private key for --discovery-cert.").without_effect(),
            Flag::new("discovery-cacert", Kind::Text, "", "File with the CA that must have signed the certificate of the discovery service.")
                .without_effect(),
            Flag::new("discovery-user", Kind::Text, "", "User with which this member logs in to the discovery service, as name or name:password.")
                .without_effect(),
            Flag::new("discovery-password", Kind::Text, "", "Password of --discovery-user.").without_effect(),
            Flag::new(
                "discovery-fallback",
                Kind::OneOf(&["exit", "proxy"]),
                "exit",
                "Action to take if discovery fails. The only supported value is exit.",
            ),
            Flag::new(
                "discovery-srv",
                Kind::Text,
                "",
                "DNS domain whose SRV records list the first members of the cluster.",
            )
            .refused(),
            Flag::new("discovery-srv-name", Kind::Text, "", "Suffix of the service name in the SRV records of --discovery-srv.")
                .without_effect(),
            Flag::new(
                "strict-reconfig-check",
                Kind::Bool,
                "true",
                "Refuse to add or remove a member if the cluster would then lose its quorum.",
            ),
            Flag::new("pre-vote", Kind::Bool, "true", "Start an election only after the other members have confirmed that this member could win it.")
                .without_effect(),
            Flag::new(
                "auto-compaction-retention",
                Kind::Text,
                "0",
                "Amount of history that automatic compaction keeps: a number of hours, a duration or a number of revisions. 0 \
                 keeps all history.",
            ),
            Flag::new(
                "auto-compaction-mode",
                Kind::Text,
                "periodic",
                "Meaning of --auto-compaction-retention: a time (periodic) or a number of revisions (revision).",
            ),
            Flag::new(
                "v2-deprecation",
                Kind::SomeOf(V2_STAGES),
                "write-only",
                "Stage of the removal of etcd's v2 store, which this server does not have.",
            )
            .without_effect()
            .deprecated(
                "--v2-deprecation is deprecated and scheduled for removal in v3.8. \
                 The default value is enforced, ignoring user input.",
            ),
        ],
    ),
    (
        "Security",
        &[
            Flag::new("cert-file", Kind::Text, "", "File with the TLS certificate that this server presents to clients."),
            Flag::new("key-file", Kind::Text, "", "File with the private key for --cert-file."),
            Flag::new(
                "client-cert-auth",
                Kind::Bool,
                "false",
                "Require a certificate from every client. If authentication is on, the certificate's common name is the user name.",
            ),
            Flag::new("client-cert-file", Kind::Text, "", "File with the certificate that this server presents when it acts as a client.")
                .without_effect(),
            Flag::new("client-key-file", Kind::Text, "", "File with the private key for --client-cert-file.").without_effect(),
            Flag::new("client-crl-file", Kind::Text, "", "File that lists the revoked certificates of clients (a CRL)."),
            Flag::new(
                "client-cert-allowed-hostname",
                Kind::Text,
                "",
                "Accept a client's certificate only if it is valid for one of these host names.",
            ),
            Flag::new("trusted-ca-file", Kind::Text, "", "File with the CA that must have signed the certificates of clients."),
            Flag::new("auto-tls", Kind::Bool, "false", "Create a self-signed certificate for the connections from clients."),
            Flag::new("peer-cert-file", Kind::Text, "", "File with the TLS certificate that this member presents to other members."),
            Flag::new("peer-key-file", Kind::Text, "", "File with the private key for --peer-cert-file."),
            Flag::new("peer-client-cert-auth", Kind::Bool, "false", "Require a certificate from every member that connects to this member."),
            Flag::new(
                "peer-client-cert-file",
                Kind::Text,
                "",
                "File with the certificate that this member presents when it connects to another member.",
            ),
            Flag::new("peer-client-key-file", Kind::Text, "", "File with the private key for --peer-client-cert-file."),
            Flag::new(
                "peer-trusted-ca-file",
                Kind::Text,
                "",
                "File with the CA that must have signed the certificates of other members.",
            ),
            Flag::new(
                "peer-cert-allowed-cn",
                Kind::Text,
                "",
                "Accept another member's certificate only if it has one of these common names.",
            ),
            Flag::new(
                "peer-cert-allowed-hostname",
                Kind::Text,
                "",
                "Accept another member's certificate only if it is valid for one of these host names.",
            ),
            Flag::new(
                "peer-auto-tls",
                Kind::Bool,
                "false",
                "Create a self-signed certificate for the connections between members.",
            ),
            Flag::new(
                "self-signed-cert-validity",
                Kind::Uint,
                "1",
                "Number of years after which the certificates from --auto-tls and --peer-auto-tls expire.",
            ),
            Flag::new("peer-crl-file", Kind::Text, "", "File that lists the revoked certificates of members (a CRL)."),
            Flag::new(
                "cipher-suites",
                Kind::Text,
                "",
                "Names of the cipher suites to offer with TLS 1.2. If it is empty, all secure suites are offered.",
            ),
            Flag::new("cors", Kind::Origins, "*", "Origins of the web pages that may read this server's responses (CORS). An empty value or * allows all origins."),
            Flag::new(
                "host-whitelist",
                Kind::Text,
                "*",
                "Host names to which a request without TLS may be addressed. An empty value or * allows all names.",
            ),
            Flag::new("tls-min-version", Kind::Text, "TLS1.2", "Oldest version of TLS to accept: TLS1.2 or TLS1.3."),
            Flag::new(
                "tls-max-version",
                Kind::Text,
                "",
                "Newest version of TLS to accept: TLS1.2 or TLS1.3. An empty value means TLS1.3.",
            ),
        ],
    ),
    (
        "Auth",
        &[
            Flag::new("auth-token", Kind::Text, "simple", "Kind of token that a client gets when it logs in: simple, or jwt followed by its options."),
            Flag::new("bcrypt-cost", Kind::Uint, "10", "Cost factor with which bcrypt hashes passwords, from 4 to 31."),
            Flag::new("auth-token-ttl", Kind::Uint, "300", "Number of seconds after which an unused token expires."),
        ],
    ),
    (
        "Profiling and Monitoring",
        &[
            Flag::new(
                "enable-pprof",
                Kind::Bool,
                "false",
                "Serve Go's profiling data at /debug/pprof/. This server is not written in Go.",
            )
            .without_effect(),
            Flag::new(
                "metrics",
                Kind::Text,
                "basic",
                "Level of detail of /metrics: basic or extensive. This server always serves the extensive metrics.",
            ),
            Flag::new(
                "listen-metrics-urls",
                Kind::Urls,
                "",
                "URLs that serve only /metrics and the health checks. An https URL uses the same certificate as the client URLs.",
            ),
        ],
    ),
    (
        "Logging",
        &[
            Flag::new(
                "logger",
                Kind::Text,
                "zap",
                "Logging library of etcd. The only supported value is zap.",
            ),
            Flag::new(
                "log-outputs",
                Kind::Text,
                "default",
                "Destinations of the log, separated by commas: stderr, stdout or paths of files.",
            ),
            Flag::new(
                "log-level",
                Kind::Text,
                "info",
                "Lowest level to log: debug, info, warn, error, panic or fatal.",
            ),
            Flag::new("log-format", Kind::Text, "json", "Format of the log: json or console."),
            Flag::new(
                "enable-log-rotation",
                Kind::Bool,
                "false",
                "Start a new log file when the file in --log-outputs reaches its size limit.",
            ),
            Flag::new(
                "log-rotation-config-json",
                Kind::Text,
                ROTATION,
                "Settings of log rotation, as JSON. maxsize is the size limit of a file in MB. maxage (days) and maxbackups \
                 (files) limit the old files, and 0 means no limit. localtime puts the local time into their names, and compress \
                 compresses them with gzip.",
            ),
            Flag::new(
                "warning-unary-request-duration",
                Kind::Duration,
                "300ms",
                "Log a warning for every request that takes longer than this.",
            ),
        ],
    ),
    (
        "Distributed tracing",
        &[
            Flag::new("enable-distributed-tracing", Kind::Bool, "false", "Send traces to a collector.")
                .without_effect(),
            Flag::new(
                "distributed-tracing-address",
                Kind::Text,
                "localhost:4317",
                "Address of the collector that receives the traces.",
            )
            .without_effect(),
            Flag::new(
                "distributed-tracing-service-name",
                Kind::Text,
                "etcd",
                "Name of this service in traces.",
            )
            .without_effect(),
            Flag::new("distributed-tracing-instance-id", Kind::Text, "", "Name of this instance in traces.")
                .without_effect(),
            Flag::new(
                "distributed-tracing-sampling-rate",
                Kind::Int,
                "0",
                "Number of traces to send out of every million.",
            )
            .without_effect(),
        ],
    ),
    (
        "Features",
        &[
            Flag::new(
                "corrupt-check-time",
                Kind::Duration,
                "0s",
                "Time between two checks that all members have the same data. 0 means five minutes, or longer for a large store.",
            ),
            Flag::new(
                "compact-hash-check-time",
                Kind::Duration,
                "1m",
                "Time between two checks that compaction had the same result on all members.",
            )
            .without_effect(),
            Flag::new(
                "compaction-batch-limit",
                Kind::Int,
                "1000",
                "Largest number of revisions that one step of a compaction removes.",
            )
            .without_effect(),
            Flag::new(
                "peer-skip-client-san-verification",
                Kind::Bool,
                "false",
                "Do not check that another member's certificate is valid for the address from which it connects.",
            )
            .without_effect(),
            Flag::new(
                "watch-progress-notify-interval",
                Kind::Duration,
                "10m",
                "Time between two progress notifications to a watch that has no events.",
            ),
            Flag::new(
                "warning-apply-duration",
                Kind::Duration,
                "100ms",
                "Log a warning for every request that takes longer than this to apply.",
            ),
            Flag::new(
                "bootstrap-defrag-threshold-megabytes",
                Kind::Uint,
                "0",
                "Defragment the database at the start if it has more than this many MB of unused space. 0 turns this off.",
            ),
            Flag::new("max-learners", Kind::Int, "1", "Largest number of learners (members that do not vote yet) in the cluster."),
            Flag::new(
                "compaction-sleep-interval",
                Kind::Duration,
                "10ms",
                "Pause between two steps of a compaction.",
            )
            .without_effect(),
            Flag::new(
                "downgrade-check-time",
                Kind::Duration,
                "5s",
                "Time between two checks whether a downgrade has finished.",
            )
            .without_effect(),
            Flag::new(
                "snapshot-catchup-entries",
                Kind::Uint,
                "5000",
                "Number of raft log entries to keep after a snapshot, so that a member that is behind can catch up.",
            )
            .without_effect(),
        ],
    ),
    (
        "Unsafe feature",
        &[
            Flag::new(
                "force-new-cluster",
                Kind::Bool,
                "false",
                "Remove all other members from this member's cluster. Use it only if they are permanently lost.",
            ),
            Flag::new(
                "unsafe-no-fsync",
                Kind::Bool,
                "false",
                "Do not wait until data is on the disk. Acknowledged writes can then be lost.",
            ),
        ],
    ),
    (
        "Usage",
        &[
            Flag::new(
                "config-file",
                Kind::Text,
                "",
                "File with all settings. If it is given, all other flags and environment variables are ignored.",
            ),
            Flag::new("version", Kind::Bool, "false", "Print the version and exit."),
            // Not a flag of etcd.
            Flag::new("serving-nice", Kind::Int, "-5", "Nice value of the threads that serve requests."),
        ],
    ),
];

/// Flags of old etcd releases, which the current etcd still accepts without a warning.
const GONE: &[Flag] = &[
    Flag::new("cluster-active-size", Kind::Anything, "", "").without_effect(),
    Flag::new("cluster-remove-delay", Kind::Anything, "", "").without_effect(),
    Flag::new("cluster-sync-interval", Kind::Anything, "", "").without_effect(),
    Flag::new("config", Kind::Anything, "", "").without_effect(),
    Flag::new("force", Kind::Anything, "", "").without_effect(),
    Flag::new("max-result-buffer", Kind::Anything, "", "").without_effect(),
    Flag::new("max-retry-attempts", Kind::Anything, "", "").without_effect(),
    Flag::new("peer-heartbeat-interval", Kind::Anything, "", "").without_effect(),
    Flag::new("peer-election-timeout", Kind::Anything, "", "").without_effect(),
    Flag::new("retry-interval", Kind::Anything, "", "").without_effect(),
    Flag::new("snapshot", Kind::Anything, "", "").without_effect(),
    Flag::new("v", Kind::Anything, "", "").without_effect(),
    Flag::new("vv", Kind::Anything, "", "").without_effect(),
    Flag::new("test.coverprofile", Kind::Anything, "", "").without_effect(),
    Flag::new("test.outputdir", Kind::Anything, "", "").without_effect(),
];

#[cfg(test)]
mod tests {
    use super::*;

    /// The flags that a text names.
    fn named(text: &str) -> Vec<String> {
        let names = text.split("`--").skip(1).filter_map(|rest| rest.split_once('`'));
        names.map(|(name, _)| name.to_owned()).collect()
    }

    #[test]
    fn the_documentation_names_every_flag_where_it_belongs() {
        let page = include_str!("../../../../../docs/reference/kine-flags.md");
        let (_, page) = page.split_once("## Flags of etcd").expect("a section");
        let (page, _) = page.split_once("\n## ").expect("another section");
        let (table, list) = page.split_once("Without effect").expect("a list after the table");
        let (list, _) = list.split_once("Their values").expect("text after the list");
        let with = |effect: &[Effect]| -> Vec<_> {
            let all = SECTIONS.iter().flat_map(|(_, flags)| *flags);
            let mut names: Vec<_> =
                all.filter(|flag| effect.contains(&flag.effect)).map(|flag| flag.name).collect();
            names.sort_unstable();
            names
        };
        let first_column = table.lines().filter_map(|row| row.split('|').nth(1));
        let mut rows: Vec<String> = first_column.flat_map(named).collect();
        let mut listed = named(list);
        rows.sort_unstable();
        listed.sort_unstable();
        assert_eq!(rows, with(&[Effect::Some, Effect::Refused]));
        assert_eq!(listed, with(&[Effect::None]));
    }

    #[test]
    fn defaults_are_of_their_kind() {
        for flag in Flag::all() {
            assert_eq!(
                crate::cli::flags::etcd::value::check(flag.kind, flag.default),
                Ok(()),
                "--{}",
                flag.name
            );
        }
    }
}
