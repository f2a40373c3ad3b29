//! Version, URLs, features and limits of a server. Plain data: the configuration fills it, the services read it.

use std::time::Duration;

/// The etcd release whose behaviour this server offers and reports.
pub const EMULATED_ETCD_VERSION: &str = "3.7.1";
/// The text that is reported where etcd reports its Git commit and its Go version.
pub const NOT_GO: &str = concat!("none (kine-rs ", env!("CARGO_PKG_VERSION"), ")");
/// etcd's default of `--max-request-bytes`.
pub const MAX_REQUEST_BYTES: usize = 1_572_864;
/// etcd's default of `--max-txn-ops`.
pub const MAX_TXN_OPS: usize = 128;
/// etcd's time limit for a request. It limits the wait for a leader, for a quorum to confirm a read, and for an unreachable
/// database.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// Shortest TTL of a lease, as in etcd: 1.5 default election timeouts, rounded up.
pub const TTL_MIN_SECONDS: i64 = 2;
/// Bytes that gRPC may add to a request of the largest size.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// The server as it presents itself to clients.
#[derive(Clone, Debug)]
pub struct About {
    /// The etcd release whose behaviour is offered.
    pub version: String,
    pub member_name: String,
    /// URLs advertised to clients. If empty, each client is given the address that it connected to.
    pub client_urls: Vec<String>,
    pub features: Vec<Feature>,
}

/// One of etcd's feature gates, and its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Feature {
    pub name: &'static str,
    pub stage: &'static str,
    pub on: bool,
}

/// Limits of requests.
#[derive(Clone, Debug)]
pub struct Limits {
    pub request_bytes_max: usize,
    pub txn_operations_max: usize,
    /// The database size at which the NOSPACE alarm is raised, and writes that would grow the database are refused. 0 means no quota.
    pub quota_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { request_bytes_max: MAX_REQUEST_BYTES, txn_operations_max: MAX_TXN_OPS, quota_bytes: 0 }
    }
}

impl Limits {
    /// The size of the largest message that gRPC accepts.
    pub fn message_bytes_max(&self) -> usize {
        self.request_bytes_max + GRPC_OVERHEAD_BYTES
    }

    /// The quota as etcd reports it, where -1 means no quota.
    pub fn quota_reported(&self) -> i64 {
        if self.quota_bytes == 0 { -1 } else { self.quota_bytes as i64 }
    }
}

/// The durations above which a request, or the application of a command, is logged as slow. `None` turns that log off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlowRequests {
    pub unary: Option<Duration>,
    pub apply: Option<Duration>,
}

impl SlowRequests {
    /// etcd's default of `--warning-unary-request-duration`.
    pub const UNARY_DEFAULT: Duration = Duration::from_millis(300);
}

/// Turns `3.7.1` into `3.7.0`, because etcd's cluster version and storage version name only the minor release.
pub fn minor_release(version: &str) -> String {
    let mut parts = version.split('.');
    match (parts.next(), parts.next()) {
        (Some(major), Some(minor)) => format!("{major}.{minor}.0"),
        _ => version.to_owned(),
    }
}

/// An alarm type that etcd does not have: the store continued after its database had lost commits. This alarm blocks no request.
#[doc(hidden)]
pub const LOST_COMMITS: i32 = 100;

#[doc(hidden)]
pub fn alarm_name(alarm: i32) -> &'static str {
    match alarm {
        LOST_COMMITS => "LOSTCOMMITS",
        _ => proto::etcdserverpb::AlarmType::try_from(alarm).unwrap_or_default().as_str_name(),
    }
}
