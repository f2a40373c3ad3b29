//! Compares the credentials that a node has stored with its name and its token, at every start.
//!
//! | the stored certificate is | controller | worker with a token | worker without one |
//! |---|---|---|---|
//! | for another name, missing or damaged | requests a new one | joins again | refuses to start |
//! | rejected by the cluster | the kubelet requests a new one | joins again | refuses to start |
//! | expired | the kubelet requests a new one | joins again | reports the problem |
//!
//! Invariant: a worker keeps its old certificate until the cluster has accepted its token, so a wrong token costs nothing.

use std::fmt;
use std::path::Path;

use super::api_client::NEW_TOKEN;
use super::certificates::{self, Certificate};

/// The reason why a node cannot keep using its certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stale {
    Renamed { old: String, new: String },
    Damaged,
    Rejected,
}

impl Stale {
    /// Checks the certificate of a node that has joined.
    pub(super) fn of(kubelet_dir: &Path, name: &str) -> Option<Stale> {
        match Certificate::read(&certificates::client_file(kubelet_dir)) {
            None => Some(Stale::Damaged),
            Some(Certificate { node, .. }) if node != name => {
                Some(Stale::Renamed { old: node, new: name.to_owned() })
            }
            Some(_) => None,
        }
    }

    /// The remedy for a worker that has no valid token.
    pub(super) fn remedy(&self) -> String {
        match self {
            Stale::Renamed { old, new } => format!(
                "to keep the node name {old}, restore the host name or start with --node-name={old}. To join as {new} instead, {NEW_TOKEN}"
            ),
            Stale::Damaged | Stale::Rejected => NEW_TOKEN.to_owned(),
        }
    }

    pub(super) fn log_new_certificate(&self) {
        match self {
            Stale::Renamed { old, new } => tracing::warn!(
                "{self}, so the node joins the cluster as {new}. Remove the old node, so that its pods are scheduled again: `k0s \
                 kubectl delete node {old}`"
            ),
            Stale::Damaged | Stale::Rejected => {
                tracing::warn!("{self}, so the node requests a new certificate")
            }
        }
    }
}

impl fmt::Display for Stale {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Stale::Renamed { old, new } => write!(f, "this node's host name has changed from {old} to {new}"),
            Stale::Damaged => f.write_str("this node's certificate is missing or damaged"),
            Stale::Rejected => f.write_str("the cluster does not accept this node's certificate"),
        }
    }
}

/// Checks that Kubernetes accepts `name` as the name of a node, and as the value of its label `kubernetes.io/hostname`.
pub fn check_name(name: &str) -> Result<(), InvalidName> {
    const BYTES_MAX: usize = 63;
    let is_part = |part: &str| {
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        !part.is_empty() && part.trim_matches('-') == part && part.chars().all(is_allowed)
    };
    match name.len() <= BYTES_MAX && name.split('.').all(is_part) {
        true => Ok(()),
        false => Err(InvalidName(name.to_owned())),
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the host name {0:?} cannot be the name of a node. A node name has at most 63 characters (letters, digits, '-' and '.'), and begins \
     and ends with a letter or digit. Change the host name, or start with --node-name=NAME"
)]
pub struct InvalidName(String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_fits_only_the_name_that_it_was_issued_for() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Stale::of(dir.path(), "box"), Some(Stale::Damaged));
        certificates::tests::write(&certificates::client_file(dir.path()), "box");
        assert_eq!(Stale::of(dir.path(), "box"), None);
        let remedy = Stale::of(dir.path(), "renamed").unwrap().remedy();
        assert!(remedy.contains("--node-name=box") && remedy.contains("token create"), "{remedy}");
    }

    #[test]
    fn names_follow_the_rules_of_kubernetes() {
        for good in ["a", "edge-7.example.com", "7", &"a".repeat(63)] {
            assert!(check_name(good).is_ok(), "{good}");
        }
        for bad in ["", "my_box", "-a", "a.", "a-.b", "(none)", "büro", &"a".repeat(64)] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }
}
