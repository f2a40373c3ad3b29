//! The meaning of `extraArgs` and `rawArgs` in `spec.storage`.
//!
//! Upstream passes them to etcd or kine. Our datastore honours a few of them, and the others get a warning.

use std::path::PathBuf;
use std::time::Duration;

use kine_rs::about::MAX_REQUEST_BYTES;
use kine_rs::backend::SqlTls;

use super::{Etcd, Kine, scheme_of};
use crate::config::flags;
use crate::config::problem::{FieldPath, Report};

/// The arguments of etcd that mean something to our datastore. Times are in milliseconds, and have etcd's defaults.
const FORCE_NEW_CLUSTER: &str = "force-new-cluster";
const TIMES: [(&str, u64); 2] = [("heartbeat-interval", 100), ("election-timeout", 1000)];
const ELECTION_MS_MAX: u64 = 50_000;
const REQUEST_BYTES: &str = "max-request-bytes";
/// The upper limit for `max-request-bytes`. It is half the limit of a raft log entry, and half the memory for all requests.
const REQUEST_BYTES_MAX: usize = 32 << 20;

/// Arguments of kine for the connection to the database. The others have no meaning for our datastore.
const KINE_TLS: [&str; 4] = ["ca-file", "cert-file", "key-file", "skip-verify"];

impl Etcd {
    /// Returns the heartbeat interval and the election timeout, or `None` if etcd would refuse them.
    pub fn timing(&self) -> Option<[Duration; 2]> {
        let given =
            |(name, default)| self.extra_args.get(name).map_or(Some(default), |value| value.parse().ok());
        let [Some(heartbeat), Some(election)] = TIMES.map(given) else { return None };
        let is_valid = (1..=election / 5).contains(&heartbeat) && election <= ELECTION_MS_MAX;
        is_valid.then(|| [heartbeat, election].map(Duration::from_millis))
    }

    pub(crate) fn member_name(&self) -> Option<&str> {
        self.extra_args.get("name").map(|name| name.trim()).filter(|name| !name.is_empty())
    }

    /// The size of the largest request that this controller's datastore accepts, on every storage except a real etcd.
    pub(crate) fn request_bytes_max(&self) -> usize {
        let given = self.request_bytes_argument().and_then(|value| value.parse().ok());
        given.filter(|bytes| *bytes > 0).unwrap_or(MAX_REQUEST_BYTES).min(REQUEST_BYTES_MAX)
    }

    /// As on etcd's command line, a raw argument wins over `extraArgs`.
    fn request_bytes_argument(&self) -> Option<&str> {
        flags::last_value(&self.raw_args, REQUEST_BYTES)
            .or(self.extra_args.get(REQUEST_BYTES).map(String::as_str))
    }

    pub(super) fn forces_new_cluster(&self) -> bool {
        self.extra_args.get(FORCE_NEW_CLUSTER).is_some_and(|value| value == "true")
    }

    pub(super) fn warn_of_request_bytes(&self, at: &FieldPath, report: &mut Report) {
        let used = self.request_bytes_max();
        if let Some(value) = self.request_bytes_argument().filter(|value| value.parse() != Ok(used)) {
            report.warn_of(
                &at.child("extraArgs").key(REQUEST_BYTES),
                format!(
                    "{at}: {REQUEST_BYTES} is {value:?}, but the datastore uses {used}: give a number of bytes from 1 to {REQUEST_BYTES_MAX}"
                ),
            );
        }
    }

    /// True if this section has only what `config create` writes, and settings that apply to every storage. The peer address is
    /// ignored, because `config create` writes the address of the host where it ran.
    pub(super) fn is_plain(&self) -> bool {
        let mut rest = Self { raw_args: flags::without(&self.raw_args, REQUEST_BYTES), ..self.clone() };
        rest.extra_args.remove(REQUEST_BYTES);
        rest == Self { peer_address: self.peer_address.clone(), ..Self::default() }
    }

    pub(super) fn warn_of_arguments(&self, at: &FieldPath, report: &mut Report) {
        if self.timing().is_none() {
            report.warn_of(&at.child("extraArgs"), format!("{at}.extraArgs.heartbeat-interval and election-timeout have no \
                effect: give milliseconds, with an election timeout of at least five heartbeat intervals and at most {ELECTION_MS_MAX}"
            ));
        }
        let is_known = |name: &str| {
            ["name", FORCE_NEW_CLUSTER, REQUEST_BYTES].contains(&name)
                || TIMES.iter().any(|(time, _)| name == *time)
        };
        let without_effect = self.extra_args.keys().filter(|name| !is_known(name));
        warn_of_arguments(without_effect, &flags::without(&self.raw_args, REQUEST_BYTES), at, report);
    }
}

impl Kine {
    pub(super) fn tls(&self) -> SqlTls {
        let [ca_file, cert_file, key_file, skip_verify] = KINE_TLS.map(|name| self.extra_args.get(name));
        SqlTls {
            ca_file: ca_file.map(PathBuf::from),
            cert_file: cert_file.map(PathBuf::from),
            key_file: key_file.map(PathBuf::from),
            skip_verify: skip_verify.is_some_and(|value| value == "true"),
        }
    }

    pub(super) fn warn_of_arguments(&self, at: &FieldPath, report: &mut Report) {
        let is_server = scheme_of(self.data_source.reveal()).is_some_and(|scheme| scheme != "sqlite");
        let without_effect =
            self.extra_args.keys().filter(|name| !is_server || !KINE_TLS.contains(&name.as_str()));
        warn_of_arguments(without_effect, &self.raw_args, at, report);
    }
}

/// Warns about arguments that are meant for the etcd or kine process that upstream k0s would start.
fn warn_of_arguments<'a>(
    without_effect: impl Iterator<Item = &'a String>,
    raw_args: &[String],
    at: &FieldPath,
    report: &mut Report,
) {
    for name in without_effect {
        report.warn_of(
            &at.child("extraArgs").key(name),
            format!("{at}.extraArgs.{name} has no effect: the datastore is in the k0s process"),
        );
    }
    if !raw_args.is_empty() {
        report.warn_of(
            &at.child("rawArgs"),
            format!("{at}.rawArgs has no effect: the datastore is in the k0s process"),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Storage, StorageType};

    #[test]
    fn max_request_bytes_applies_to_every_storage() {
        // The extra argument, the raw arguments, the limit, and the number of warnings.
        for (extra, raw, expected, warnings) in [
            (None, "", MAX_REQUEST_BYTES, 0),
            (Some("4194304"), "", 4 << 20, 0),
            (Some("1"), "--max-request-bytes=4194304", 4 << 20, 0),
            (None, "--max-request-bytes 4194304", 4 << 20, 0),
            (None, "--max-request-bytes=4194304 --other", 4 << 20, 1),
            (Some("4Mi"), "", MAX_REQUEST_BYTES, 1),
            (Some("0"), "", MAX_REQUEST_BYTES, 1),
            (Some("104857600"), "", REQUEST_BYTES_MAX, 1),
        ] {
            let etcd = Etcd {
                extra_args: extra
                    .map(|value| (REQUEST_BYTES.to_owned(), value.to_owned()))
                    .into_iter()
                    .collect(),
                raw_args: raw.split_whitespace().map(str::to_owned).collect(),
                ..Etcd::default()
            };
            assert_eq!(etcd.request_bytes_max(), expected, "{extra:?} {raw}");
            for kind in [StorageType::Raft, StorageType::Sqlite] {
                let mut report = Report::default();
                Storage { kind, etcd: etcd.clone(), kine: None }
                    .rules(&FieldPath::from("spec.storage"), &mut report);
                assert_eq!(report.into_warnings().unwrap().len(), warnings, "{kind} {extra:?} {raw}");
            }
        }
    }

    #[test]
    fn the_times_of_elections_are_those_that_etcd_accepts() {
        let timing = |name: &str, value: &str| {
            let etcd = Etcd { extra_args: [(name.to_owned(), value.to_owned())].into(), ..Etcd::default() };
            etcd.timing().map(|times| times.map(|time| time.as_millis()))
        };
        assert_eq!(timing("election-timeout", "5000"), Some([100, 5000]));
        assert_eq!(timing("heartbeat-interval", "200"), Some([200, 1000]));
        for (name, value) in
            [("heartbeat-interval", "0"), ("heartbeat-interval", "201"), ("election-timeout", "5s")]
        {
            assert_eq!(timing(name, value), None, "{name}={value}");
        }
    }
}
