//! Refuses a kube-apiserver that is older than the cluster's data, or more than one minor release newer.
//!
//! The release is part of some object names, so the datastore's keys show it before any API server runs, even if the values are
//! encrypted. `upgrade::releases::recorded_minor` writes a ConfigMap such as `k0s-kubernetes-1.37`. A cluster without that record
//! has a worker profile such as `worker-config-default-1.37`.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

use regex::bytes::Regex;
use worker::host::files::FileError;
use worker::host::paths::Paths;

use crate::config::release::Kubernetes;
use crate::config::{Api, Datastore};
use crate::datastore::client::Client;
use crate::datastore::existing;
use crate::plan;
use crate::plan::emulation::FLAG;
use crate::plan::programs::Program;

/// Name prefix of the ConfigMap in `kube-system` that records the cluster's minor release.
pub const RECORD: &str = "k0s-kubernetes-1.";
/// Environment variable that skips the check, for cases in which the datastore's keys show the wrong release. For example, the
/// ConfigMap may have been copied from another cluster, or a value in a searched file may quote such a key.
const IGNORE: &str = "K0S_IGNORE_VERSION_SKEW";
const CONFIG_MAPS: &str = "/registry/configmaps/kube-system/";
const PROFILE: &str = "worker-config-default-1.";
const ROLES: &str = "/registry/clusterroles/system:controller:";
/// ClusterRoles, each with the first minor release in which the API server creates it by default. They reveal the Kubernetes
/// release of a cluster from `+k0s.100` or earlier. The worker profiles of such a cluster cannot do that, because their names always
/// contain 1.37. A feature gate can add or remove each role, so no single role decides.
const ROLE_SINCE: [(&str, u32); 5] = [
    ("deployment-controller", 0),
    ("device-taint-eviction-controller", 36),
    ("kube-apiserver-serving-clustertrustbundle-publisher", 37),
    ("podcertificaterequestcleaner", 37),
    ("storage-version-migrator-controller", 37),
];
const CHUNK_BYTES: u64 = 1 << 20;
/// Overlap between the chunks of a searched file. It is longer than any of the keys that are searched for.
const OVERLAP_BYTES: usize = 128;

/// The keys that show a cluster's release.
#[derive(Debug, Default)]
pub struct Evidence {
    recorded: Option<u32>,
    of_profiles: Option<u32>,
    roles: BTreeSet<(&'static str, u32)>,
}

impl Evidence {
    pub async fn in_datastore(paths: &Paths) -> io::Result<Evidence> {
        let datastore = Client::of(&paths.datastore_socket())?;
        let mut evidence = Evidence::default();
        for prefix in [&format!("{CONFIG_MAPS}{RECORD}"), &format!("{CONFIG_MAPS}{PROFILE}"), ROLES] {
            datastore.names(prefix).await?.iter().for_each(|key| evidence.add(key));
        }
        Ok(evidence)
    }

    /// Collects evidence from the data directory alone. It searches the files of upstream's etcd or kine that a start would
    /// convert. For an external etcd, it searches the file that `note` names.
    pub fn before_start(datastore: &Datastore, paths: &Paths) -> Result<Evidence, FileError> {
        let sqlite = match datastore {
            Datastore::ExternalEtcd(_) => return Evidence::in_files(&[note(paths)]),
            _ if existing::is_remembered(paths) => return Ok(Evidence::default()),
            Datastore::Sqlite { file } => file.clone(),
            _ => paths.database(),
        };
        let mut log = sqlite.clone().into_os_string();
        log.push("-wal");
        Evidence::in_files(&[paths.etcd_dir().join("member/snap/db"), sqlite, log.into()])
    }

    /// Searches the raw bytes of those `files` that exist. This works because all formats store keys as plain text, even while
    /// etcd or kine is running. Deleted keys are found too, which is harmless because the highest release counts.
    pub fn in_files(files: &[PathBuf]) -> Result<Evidence, FileError> {
        let roles = ROLE_SINCE.map(|(role, _)| role).join("|");
        let keys = format!("{CONFIG_MAPS}({RECORD}|{PROFILE})[0-9][0-9]|{ROLES}({roles})");
        let keys = Regex::new(&keys).expect("it is valid");
        let mut evidence = Evidence::default();
        for path in files.iter().filter(|path| path.is_file()) {
            let file = File::open(path).map_err(FileError::on("read", path))?;
            let mut window = Vec::new();
            while (&file).take(CHUNK_BYTES).read_to_end(&mut window).map_err(FileError::on("read", path))? > 0
            {
                keys.find_iter(&window).for_each(|key| evidence.add(key.as_bytes()));
                window.drain(..window.len().saturating_sub(OVERLAP_BYTES));
            }
        }
        Ok(evidence)
    }

    fn add(&mut self, key: &[u8]) {
        let minor =
            |name| std::str::from_utf8(key).ok()?.strip_prefix(CONFIG_MAPS)?.strip_prefix(name)?.parse().ok();
        self.recorded = self.recorded.max(minor(RECORD));
        self.of_profiles = self.of_profiles.max(minor(PROFILE));
        self.roles.extend(
            ROLE_SINCE.iter().find(|(role, _)| key.strip_prefix(ROLES.as_bytes()) == Some(role.as_bytes())),
        );
    }

    /// False if nothing shows the cluster's release.
    pub fn exists(&self) -> bool {
        self.recorded.or(self.of_profiles).is_some()
    }

    /// Returns the data's minor release if `server` is one minor release newer and the user has not configured an emulation.
    pub fn to_emulate(&self, server: &Program, api: &Api) -> Option<u32> {
        let minor = self.recorded.or(self.of_profiles)?;
        (server.release?.minor == minor.saturating_add(1) && emulated_minor(api).is_none()).then_some(minor)
    }

    /// Like [`Evidence::refusal`], but accepts the server if `api` makes it emulate a release that fits the data.
    pub fn refusal_of_start(&self, server: &Program, api: &Api) -> Option<String> {
        if let Some(minor) = emulated_minor(api) {
            self.refusal(&Program { release: Some(Kubernetes { minor, patch: 0 }), ..server.clone() })?;
        }
        self.refusal(server)
    }

    /// The reason why this kube-apiserver must not run on the data.
    pub fn refusal(&self, server: &Program) -> Option<String> {
        let reason = self.conflict(server)?;
        if std::env::var_os(IGNORE).is_some_and(|value| value == "1") {
            tracing::warn!("continuing because of {IGNORE}, although {reason}");
            return None;
        }
        Some(format!("{reason}. If k0s is wrong about the data's Kubernetes version, set {IGNORE}=1"))
    }

    fn conflict(&self, server: &Program) -> Option<String> {
        let minor = self.recorded.or(self.of_profiles)?;
        let release = server.release?;
        if self.recorded.is_none() && minor == 37 && (1..ROLE_SINCE.len()).contains(&self.roles.len()) {
            return (release.minor >= 37 && self.roles.iter().all(|(_, since)| *since < 36)).then(|| {
                format!(
                    "the cluster's data is of Kubernetes 1.35 or earlier, and {} is {release}. Kubernetes allows one minor release \
                     at a time, so start k0s once with the programs of the cluster's Kubernetes version in --bin-dir",
                    server.file.display()
                )
            });
        }
        let next = minor.saturating_add(1);
        let way_out = match release.minor {
            own if own < minor => format!(
                "Kubernetes cannot be downgraded, so run 1.{minor}, or restore a backup from before the upgrade"
            ),
            own if own > next => format!(
                "Kubernetes allows one minor release at a time, so run 1.{next} on all controllers first"
            ),
            _ => return None,
        };
        Some(format!(
            "the cluster's data is of Kubernetes 1.{minor}, and {} is {release}: {way_out} (use another release of k0s, or put that \
             version's programs in --bin-dir)",
            server.file.display()
        ))
    }
}

/// Returns the earlier minor release that the user has configured kube-apiserver to emulate, if any. The server then stores
/// objects in that release's form.
pub fn emulated_minor(api: &Api) -> Option<u32> {
    let given = plan::last_value(&api.raw_args, FLAG).or(api.extra_args.get(FLAG).map(String::as_str))?;
    given
        .split(',')
        .find_map(|part| part.trim_start_matches("kube=").strip_prefix("1.")?.split('.').next()?.parse().ok())
}

/// Returns the path of a file that holds the key of the ConfigMap [`RECORD`]. k0s has no client for an external etcd, so each
/// controller of a cluster with an external etcd keeps this file.
pub fn note(paths: &Paths) -> PathBuf {
    paths.pki("kubernetes-release")
}

pub fn key_of_record(minor: u32) -> String {
    format!("{CONFIG_MAPS}{RECORD}{minor}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the minor releases that may run on the data in a file with these keys. In that file, the first key spans a chunk
    /// boundary, and a digit separates the keys.
    fn allowed(keys: &[&str]) -> Vec<u32> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "\0".repeat(CHUNK_BYTES as usize - 20) + &keys.join("9")).unwrap();
        let evidence = Evidence::in_files(&[file.path().to_owned(), "/missing".into()]).unwrap();
        let server = |minor| Program { file: PathBuf::new(), release: Some(Kubernetes { minor, patch: 0 }) };
        (34..=38).filter(|minor| evidence.refusal(&server(*minor)).is_none()).collect()
    }

    #[test]
    fn a_server_that_emulates_the_release_of_the_data_may_run() {
        let evidence = Evidence { recorded: Some(34), ..Evidence::default() };
        let server = Program { file: PathBuf::new(), release: Kubernetes::parse("1.37.0") };
        let is_refused = |flag: &str| {
            evidence
                .refusal_of_start(&server, &Api { raw_args: vec![flag.into()], ..Api::default() })
                .is_some()
        };
        assert_eq!(
            ["--v=1", "--emulated-version=1.36", "--emulated-version=kube=1.34"].map(is_refused),
            [true, true, false]
        );
    }

    #[test]
    fn the_release_of_the_data_and_the_next_one_may_run() {
        let profile = |minor| format!("{CONFIG_MAPS}{PROFILE}{minor}");
        assert_eq!(allowed(&[&key_of_record(35), &key_of_record(34), &profile(36)]), [35, 36]);
        assert_eq!(allowed(&[&profile(34), &profile(33)]), [34, 35]);
        let roles = ROLE_SINCE.map(|(role, _)| format!("{ROLES}{role}"));
        assert_eq!(allowed(&[&profile(37), &roles.concat()]), [37, 38]);
        assert_eq!(allowed(&[&profile(37), &roles[0]]), [34, 35, 36]);
        assert_eq!(allowed(&[&profile(37), &roles[0], &roles[4]]), allowed(&[]), "a gate may have made it");
        assert_eq!(allowed(&[]).len(), 5);
    }
}
