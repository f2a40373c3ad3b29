//! Begins a rotation of certificates and keys: checks every condition, makes the new keys, and writes the record.
//!
//! Invariant: a refusal changes nothing. `operation::gate` checks for conflicts with other operations, and this file checks all
//! other conditions. `k0s certificate rotate` calls this.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use time::OffsetDateTime;
use worker::host::causes::with_causes;
use worker::host::paths::Paths;
use worker::host::text;

use crate::cluster::leases;
use crate::config::{ClusterSpec, Datastore};
use crate::datastore::existing;
use crate::datastore::secrets::KeyringStore;
use crate::kubernetes::api_client;
use crate::operation::gate::Operation;
use crate::operation::permit::{self, GateError};
use crate::operation::rotation_record::{self, Phase, RotationRecord, RotationStore};
use crate::operation::survey::Surveyor;
use crate::os::fault;
use crate::pki::certificate::{Authority, CertifiedKey};
use crate::pki::member;
use crate::pki::succession::{Key, Successor, fingerprint};

const FILE_BYTES_MAX: u64 = 64 * 1024;

pub struct Request<'a> {
    pub paths: &'a Paths,
    pub spec: &'a ClusterSpec,
    /// The keys to replace. If the set is empty, only the certificates of the machines are replaced.
    pub kinds: BTreeSet<Key>,
    /// The user's own CA, for the first of `kinds`.
    pub own_ca: Option<OwnCa>,
    /// Accept a new CA despite a `Caveat`. An example of a caveat is that clients which know only the old CA lose access.
    pub is_forced: bool,
}

pub struct OwnCa {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Begun {
    Now,
    /// An identical rotation is already in flight, so no key was made.
    Earlier,
}

#[derive(Debug, thiserror::Error)]
pub enum BeginError {
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Gate(#[from] GateError),
    #[error("the Kubernetes API must answer: {0}")]
    Api(String),
    #[error("cannot read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Record(#[from] io::Error),
}

fn refuse<T>(reason: impl Into<String>) -> Result<T, BeginError> {
    Err(BeginError::Refused(reason.into()))
}

/// Turns an error into a refusal that begins with `subject`.
fn refusal<E: std::error::Error + 'static>(subject: String) -> impl FnOnce(E) -> BeginError {
    move |error| BeginError::Refused(format!("{subject}: {}", with_causes(&error)))
}

impl Request<'_> {
    pub async fn begin(&self) -> Result<Begun, BeginError> {
        let dir = self.paths.pki_dir();
        let store = RotationStore::of(self.paths, self.spec);
        let surveyor = Surveyor::of(self.paths, self.spec);
        let given = self.own_successor()?;
        let (last, version) = store.read().await?;
        if self.is_in_flight(&last, given.as_ref()) {
            return Ok(Begun::Earlier);
        }
        permit::check(&surveyor, Operation::Rotation).await?;
        last.check_dropped(&dir)?;
        self.check_cluster(&store).await?;
        let mut successors = BTreeMap::new();
        for kind in self.kinds.iter().copied() {
            check_arguments(kind, self.spec)?;
            let given = given.as_ref().filter(|_| self.kinds.first() == Some(&kind));
            successors.insert(kind, self.successor(kind, given)?);
        }
        let record = last.begin(&dir, &successors)?;
        fault::step("write the record of the rotation")?;
        let write = async |permit: permit::Permit| store.begin(version, &record, &permit.unchanged).await;
        if !permit::with(&surveyor, Operation::Rotation, write).await?? {
            permit::check(&surveyor, Operation::Rotation).await?;
            return refuse("the state of the rotation was changed at the same moment: repeat the command");
        }
        Ok(Begun::Now)
    }

    fn is_in_flight(&self, record: &RotationRecord, given: Option<&Successor>) -> bool {
        let has_given =
            given.is_none_or(|given| fingerprint(&given.key).ok().as_ref() == record.keys.values().next());
        record.phase < Phase::Drop && record.keys.keys().eq(&self.kinds) && has_given
    }

    async fn check_cluster(&self, store: &RotationStore) -> Result<(), BeginError> {
        let datastore = self
            .spec
            .datastore(&self.paths.data_dir)
            .map_err(refusal("the storage configuration is not valid".to_owned()))?;
        if existing::runs_etcd(&datastore, self.paths) {
            return refuse(
                "the datastore is still upstream's etcd: first run `k0s datastore move --to raft`",
            );
        }
        if self.kinds.contains(&Key::Datastore) && !matches!(datastore, Datastore::Raft { .. }) {
            return refuse(
                "--ca=datastore: only raft has this CA, and this cluster has another storage: leave `datastore` out of --ca",
            );
        }
        let client = api_client::admin(self.paths, &self.spec.api)
            .map_err(|error| BeginError::Api(with_causes(&error)))?;
        if let Some(reason) =
            leases::too_old(&client).await.map_err(|error| BeginError::Api(error.to_string()))?
        {
            return refuse(reason);
        }
        if self.kinds.contains(&Key::ServiceAccount) && !store.needs_api() {
            // This key encrypts the keyring of Secrets, so check that the keyring can be decrypted before the key changes.
            KeyringStore::of(self.paths)?.read().await?;
        }
        Ok(())
    }

    fn own_successor(&self) -> Result<Option<Successor>, BeginError> {
        let (Some(OwnCa { certificate, key }), Some(&kind)) = (&self.own_ca, self.kinds.first()) else {
            return Ok(None);
        };
        let files = CertifiedKey { certificate: read(certificate)?, key: read(key)? };
        if files.key.contains("ENCRYPTED") {
            return refuse(format!("{} is encrypted: decrypt it with `openssl pkey`", key.display()));
        }
        let new = Successor::given(kind, &files, OffsetDateTime::now_utc()).map_err(refusal(format!(
            "{} with {} cannot be {kind}",
            certificate.display(),
            key.display()
        )))?;
        let has_it = |other: &Key| {
            rotation_record::in_use(&self.paths.pki_dir(), *other) == fingerprint(&new.key).ok()
        };
        if let Some(other) = Key::ALL.into_iter().filter(|other| *other != kind).find(has_it) {
            return refuse(format!(
                "{} is in use as {other}, so anyone who has this key would gain the rights of both roles: use another key",
                key.display()
            ));
        }
        Ok(Some(new))
    }

    fn successor(&self, kind: Key, given: Option<&Successor>) -> Result<Successor, BeginError> {
        let now = OffsetDateTime::now_utc();
        let settings = if kind == Key::Datastore { &self.spec.storage.etcd.ca } else { &self.spec.api.ca };
        let mut new = match given {
            Some(given) => given.clone(),
            None => Successor::generate(kind, member::lifetime(settings.expires_after), now)
                .map_err(refusal(format!("cannot make {kind}")))?,
        };
        // Aggregated API servers read the front proxy's CAs from the API, so that CA needs no bridge certificate.
        if matches!(kind, Key::Cluster | Key::Datastore) {
            let (public, private) = kind.files();
            let cannot_vouch = || format!("pki/{public} cannot be used to sign the new CA");
            let old = CertifiedKey {
                certificate: read(&self.paths.pki(public))?,
                key: read(&self.paths.pki(private))?,
            };
            let old = Authority::load(old, now).map_err(refusal(cannot_vouch()))?;
            let caveat = new.follow(&old, now).map_err(refusal(cannot_vouch()))?;
            if let Some(caveat) = caveat.filter(|_| kind == Key::Cluster && !self.is_forced) {
                return refuse(format!("{caveat}. To accept that, add --force"));
            }
        }
        Ok(new)
    }
}

/// Reads a PEM file, and normalises its encoding and line breaks so that Go programs can parse it.
fn read(file: &Path) -> Result<String, BeginError> {
    let mut bytes = Vec::new();
    let read = fs::File::open(file).and_then(|opened| opened.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|source| BeginError::Read { path: file.to_owned(), source })?;
    let text = text::decode(&bytes)
        .unwrap_or_else(|_| String::from_utf8_lossy(&bytes))
        .replace("----------", "-----\n-----");
    Ok(text
        .split(['\r', '\n', '\u{feff}'])
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .flat_map(|line| [line, "\n"])
        .collect())
}

/// Refuses to rotate a key if the user's arguments make a component read that key from somewhere other than `pki`.
fn check_arguments(kind: Key, spec: &ClusterSpec) -> Result<(), BeginError> {
    let flags: &[&str] = match kind {
        Key::Cluster => &[
            "client-ca-file",
            "kubelet-certificate-authority",
            "kubelet-client-key",
            "root-ca-file",
            "cluster-signing-key-file",
        ],
        Key::FrontProxy => &["requestheader-client-ca-file", "proxy-client-key-file"],
        Key::Datastore => &[],
        Key::ServiceAccount => &[
            "service-account-key-file",
            "service-account-signing-key-file",
            "service-account-private-key-file",
        ],
    };
    let api = &spec.api;
    let manager = &spec.controller_manager;
    for (section, extra, raw) in [
        ("api", &api.extra_args, &api.raw_args),
        ("controllerManager", &manager.extra_args, &manager.raw_args),
    ] {
        if let Some(flag) = flags
            .iter()
            .find(|flag| extra.contains_key(**flag) || crate::plan::last_value(raw, flag).is_some())
        {
            return refuse(format!(
                "spec.{section} sets {flag}, so that component would not follow the rotation of {kind}: remove the argument, and restart k0s"
            ));
        }
    }
    Ok(())
}
