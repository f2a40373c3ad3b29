//! Versions of this program and of what it runs, as `k0s version` and the status report them.

use serde::Serialize;
use time::OffsetDateTime;
use time::macros::datetime;

/// The release that `upstream/versions.toml` builds.
pub const KUBERNETES: &str = env!("K0S_KUBERNETES_VERSION");

/// `v<Kubernetes version>+k0s.<n>`.
pub const K0S: &str = concat!("v", env!("K0S_KUBERNETES_VERSION"), "+k0s.", env!("K0S_NUMBER"));

/// The `<n>` in [`K0S`].
pub(crate) const NUMBER: &str = env!("K0S_NUMBER");

/// A release of Kubernetes 1. By default the one that this k0s was built for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Kubernetes {
    pub minor: u32,
    pub patch: u32,
}

impl Kubernetes {
    pub fn parse(text: &str) -> Option<Kubernetes> {
        let [major, minor, patch] = Release::parse(text)?.kubernetes;
        (major == 1).then_some(Kubernetes { minor, patch })
    }
}

impl Default for Kubernetes {
    fn default() -> Kubernetes {
        Kubernetes::parse(KUBERNETES).expect("it has this form")
    }
}

impl std::fmt::Display for Kubernetes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "1.{}.{}", self.minor, self.patch)
    }
}

/// Returns `1.37` for `1.37.3`. It is part of the names of objects that only nodes of this minor release use.
pub fn kubernetes_minor() -> String {
    KUBERNETES.split('.').take(2).collect::<Vec<_>>().join(".")
}

/// The name of a release, ordered as k0sctl orders it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    pub kubernetes: [u32; 3],
    is_final: bool,
    number: Option<u32>,
}

impl Release {
    pub fn own() -> Release {
        Release::parse(K0S).expect("it has this form")
    }

    /// True for a release of upstream k0s. This project's releases are numbered from `+k0s.100`.
    pub(crate) fn is_upstream(self) -> bool {
        self.number < Some(100)
    }

    /// `+k0s.101` is the first release that takes part in a rotation of keys.
    pub(crate) fn follows_rotations(self) -> bool {
        self.number >= Some(101)
    }

    /// `+k0s.102` is the first release that takes the download URL from the Plan, and not from the upgrade request (signal) in
    /// the machine's annotation.
    pub(crate) fn reads_url_from_plan(self) -> bool {
        self.number >= Some(102)
    }

    pub fn parse(text: &str) -> Option<Release> {
        let text = text.trim().trim_start_matches('v');
        let (version, build) = text.split_once('+').unwrap_or((text, ""));
        let numbers: Option<Vec<u32>> =
            version.split('-').next()?.split('.').map(|part| part.parse().ok()).collect();
        let number = build.strip_prefix("k0s.").and_then(|rest| rest.split('.').next()?.parse().ok());
        Some(Release { kubernetes: numbers?.try_into().ok()?, is_final: !version.contains('-'), number })
    }
}

/// Name of this machine's architecture in Kubernetes and in the files of a release.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The datastore is part of this program and has its version.
pub const KINE: &str = env!("CARGO_PKG_VERSION");

/// A time shortly before this release was made. A clock that shows an earlier time is wrong. The time of the build is not used,
/// so that builds are reproducible.
pub const MADE_AFTER: OffsetDateTime = datetime!(2026-12-01 00:00 UTC);

/// Output of `version --json`. Keys and their order are upstream's; parts that this release does not have are
/// left out, as upstream does.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_ordered_by_kubernetes_and_then_by_their_number() {
        let names = [
            "v1.9.9+k0s.500",
            "v1.37.3-rc.1+k0s.7",
            "1.37.3",
            "v1.37.3+k0s.2",
            "v1.37.3+k0s.100",
            "v1.37.10+k0s.101",
        ];
        assert!(names.map(|name| Release::parse(name).unwrap()).is_sorted_by(|a, b| a < b));
        assert!(Release::own() > Release::parse(&format!("{KUBERNETES}+k0s.99")).unwrap());
        assert_eq!(["", "latest", "v1.37", "v1.2.3.4"].map(Release::parse), [None; 4]);
    }
}
