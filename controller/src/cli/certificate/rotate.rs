//! `k0s certificate rotate`: checks everything, makes the new keys, and writes the record. A refusal changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use time::OffsetDateTime;
use worker::host::text;

use super::Controller;
use crate::config::{ClusterSpec, Datastore};
use crate::datastore::{client, existing, secrets};
use crate::operation::move_record::Board;
use crate::operation::rotation_record::{self, Phase};
use crate::pki::certificate::{Authority, CertifiedKey};
use crate::pki::succession::{Key, Successor, fingerprint};
use crate::rotation::leader::survey;

const FILE_BYTES_MAX: u64 = 64 * 1024;

#[derive(Debug, Args)]
pub struct Rotate {
    /// Replace these CAs; without a value the cluster's
    #[arg(long, value_name = "CA,…", num_args = 0..=1, value_delimiter = ',', default_missing_value = "cluster")]
    ca: Vec<Ca>,
    /// Certificate of your own new CA, with its chain [default: k0s makes one]
    #[arg(long, value_name = "FILE", requires_all = ["ca", "key"])]
    cert: Option<PathBuf>,
    /// Private key of that CA, not encrypted
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Replace the key that signs the tokens of service accounts
    #[arg(long)]
    service_account: bool,
    /// Accept a new CA that old clients cannot follow, or whose chain keeps the old one valid
    #[arg(long, requires = "ca")]
    force: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Ca {
    Cluster,
    FrontProxy,
    Datastore,
}

impl Rotate {
    /// Does nothing if this very rotation is in flight.
    pub(super) async fn begin(&self, controller: &Controller) -> anyhow::Result<()> {
        let (Controller { paths, spec, store }, dir) = (controller, controller.paths.pki_dir());
        let (kinds, given) = (self.kinds(), self.given(&dir)?);
        let (last, version) = store.read().await?;
        if last.phase != Phase::Done {
            let has_given =
                given.iter().all(|(kind, new)| fingerprint(&new.key).ok().as_ref() == last.keys.get(kind));
            ensure!(
                last.keys.keys().eq(&kinds) && has_given && last.phase != Phase::Drop,
                "another rotation is in flight: end it first, as `k0s certificate status` shows"
            );
            eprintln!("this rotation is in flight, so no further key is made");
            return Ok(());
        }
        last.check_dropped(&dir)?;
        let datastore = spec.datastore(&paths.data_dir)?;
        ensure!(
            !existing::runs_etcd(&datastore, paths),
            "the datastore is still upstream's etcd: first run `k0s datastore move --to raft`"
        );
        // An external etcd may refuse k0s the key of moves.
        if !store.needs_api() {
            Board::of(client::channel(paths.datastore_socket())).refuse_in_flight().await?;
        }
        let is_raft = matches!(datastore, Datastore::Raft { .. });
        ensure!(
            is_raft || !kinds.contains(&Key::Datastore),
            "--ca=datastore: only raft has this CA, and this cluster has another storage: leave it out"
        );
        ensure!(
            !crate::operation::upgrade_record::UpgradeRecord::is_on_trial(paths),
            "this machine is trying an upgrade: wait for its end"
        );
        if let Some(reason) =
            survey::obstacle(&controller.client()?).await.context("the Kubernetes API must answer")?
        {
            bail!(reason);
        }
        if self.service_account && !store.needs_api() {
            secrets::KeyringStore::of(paths)?.read().await?;
        }
        let mut successors = BTreeMap::new();
        for kind in kinds {
            check_arguments(kind, spec)?;
            successors.insert(kind, self.successor(kind, given.get(&kind), controller)?);
        }
        ensure!(
            store.replace(version, &last.begin(&dir, &successors)?).await?,
            "the record was changed at the same moment: repeat the command"
        );
        Ok(())
    }

    fn kinds(&self) -> BTreeSet<Key> {
        let kind = |ca: &Ca| match ca {
            Ca::Cluster => Key::Cluster,
            Ca::FrontProxy => Key::FrontProxy,
            Ca::Datastore => Key::Datastore,
        };
        self.ca.iter().map(kind).chain(self.service_account.then_some(Key::ServiceAccount)).collect()
    }

    /// The user's CA, if there is one.
    fn given(&self, dir: &Path) -> anyhow::Result<BTreeMap<Key, Successor>> {
        let (Some(certificate), Some(key), Some(kind)) = (&self.cert, &self.key, self.kinds().pop_first())
        else {
            return Ok(BTreeMap::new());
        };
        ensure!(self.ca.len() == 1, "--cert is for one CA: replace the others in rotations of their own");
        let files = CertifiedKey { certificate: read(certificate)?, key: read(key)? };
        ensure!(
            !files.key.contains("ENCRYPTED"),
            "{} is encrypted: decrypt it with `openssl pkey`",
            key.display()
        );
        let new = Successor::given(kind, &files, OffsetDateTime::now_utc())
            .with_context(|| format!("{} with {} cannot be {kind}", certificate.display(), key.display()))?;
        for other in Key::ALL.into_iter().filter(|other| *other != kind) {
            let is_apart = rotation_record::in_use(dir, other) != fingerprint(&new.key).ok();
            ensure!(
                is_apart,
                "{} is in use as {other}, whose holders would gain the rights of both: give another key",
                key.display()
            );
        }
        Ok([(kind, new)].into())
    }

    fn successor(
        &self,
        kind: Key,
        given: Option<&Successor>,
        Controller { paths, spec, .. }: &Controller,
    ) -> anyhow::Result<Successor> {
        let (now, settings) = (
            OffsetDateTime::now_utc(),
            if kind == Key::Datastore { &spec.storage.etcd.ca } else { &spec.api.ca },
        );
        let mut new = match given {
            Some(given) => given.clone(),
            None => Successor::generate(
                kind,
                settings.expires_after.to_std().context("expiresAfter must be positive")?,
                now,
            )?,
        };
        // Aggregated servers read the front proxy's CAs from the API, so they need no bridge.
        if matches!(kind, Key::Cluster | Key::Datastore) {
            let (public, private) = kind.files();
            let old =
                CertifiedKey { certificate: read(&paths.pki(public))?, key: read(&paths.pki(private))? };
            let old = Authority::load(old, now)
                .with_context(|| format!("pki/{public} cannot vouch for a new CA"))?;
            if let Some(caveat) = new.follow(&old, now)?.filter(|_| kind == Key::Cluster && !self.force) {
                bail!("{caveat}. To accept that, add --force");
            }
        }
        Ok(new)
    }
}

/// A PEM file as Go's programs can read it.
fn read(file: &Path) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let read = fs::File::open(file).and_then(|opened| opened.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.with_context(|| format!("cannot read {}", file.display()))?;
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

/// Refuses a key that a component does not take from `pki`.
fn check_arguments(kind: Key, spec: &ClusterSpec) -> anyhow::Result<()> {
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
    let (api, manager) = (&spec.api, &spec.controller_manager);
    for (section, extra, raw) in [
        ("api", &api.extra_args, &api.raw_args),
        ("controllerManager", &manager.extra_args, &manager.raw_args),
    ] {
        if let Some(flag) = flags
            .iter()
            .find(|flag| extra.contains_key(**flag) || crate::plan::last_value(raw, flag).is_some())
        {
            bail!(
                "spec.{section} sets {flag}, so that component would not follow {kind}: remove the argument, and restart k0s"
            );
        }
    }
    Ok(())
}
