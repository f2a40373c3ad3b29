//! Versions of this program and of what it runs, as `k0s version` and the status report them.

use serde::Serialize;
use time::OffsetDateTime;
use time::macros::datetime;

/// The release that `upstream/versions.toml` builds.
pub const KUBERNETES: &str = env!("K0S_KUBERNETES_VERSION");

/// `v<Kubernetes version>+k0s.<n>`.
pub const K0S: &str = concat!("v", env!("K0S_KUBERNETES_VERSION"), "+k0s.0");

/// `1.37` of `1.37.3`: names the objects that only nodes of this release use.
pub fn kubernetes_minor() -> String {
    KUBERNETES.split('.').take(2).collect::<Vec<_>>().join(".")
}

/// The datastore is part of this program and has its version.
pub const KINE: &str = env!("CARGO_PKG_VERSION");

/// A moment before this release was made. A clock that shows an earlier time is wrong. Not the time of the build, so that two
/// builds are equal.
pub const MADE_AFTER: OffsetDateTime = datetime!(2026-12-01 00:00 UTC);

/// Output of `version --json`. Keys and their order are upstream's; parts that this release does not have are left out, as upstream does.
#[derive(Debug, Serialize)]
pub struct Versions {
    pub k0s: &'static str,
    pub runc: &'static str,
    pub containerd: &'static str,
    pub kubernetes: &'static str,
    pub kine: &'static str,
    pub konnectivity: &'static str,
}

pub const VERSIONS: Versions = Versions {
    k0s: K0S,
    runc: env!("K0S_RUNC_VERSION"),
    containerd: env!("K0S_CONTAINERD_VERSION"),
    kubernetes: KUBERNETES,
    kine: KINE,
    konnectivity: env!("K0S_KONNECTIVITY_VERSION"),
};
