//! Serves a restored backup through an isolated API server, for a drill (a test restore) or a sandbox. Blocks.
//!
//! Invariant: the server gets its keys and settings from the backup alone. It uses no file or KMS plugin of this machine.

use std::path::Path;

use anyhow::Context;
use worker::host::files::{self, Access};

use super::api_server::{ApiServer, Content, Store};
use crate::backup::named::NamedFiles;
use crate::backup::{KEYS, Restore};
use crate::config::{self, HostAddresses, Overrides, StorageType};
use crate::datastore::secrets::{KEYRING, Keyring, Seals};
use crate::operation::move_record::PREFIX;
use crate::plan;

const OWN_KEYS: &str = "encryption-provider-config";

pub struct RestoredCopy {
    pub store: Store,
    keyring: Keyring,
    arguments: Vec<String>,
}

impl RestoredCopy {
    pub fn open(restore: &Restore<'_>, named: &NamedFiles) -> anyhow::Result<RestoredCopy> {
        let store = Store::open(Some(restore.database()))?;
        let keyring = match store.runtime.block_on(store.values.get(KEYRING))? {
            Some(sealed) => Seals::of(&restore.directory().join(KEYS))?.open(&sealed.value)?.0,
            None => Keyring::default(),
        };
        let mut arguments = arguments(restore)?;
        if let Some(keys) = named.encryption_without_kms() {
            let file = restore.directory().join(OWN_KEYS);
            files::replace(&file, keys.as_bytes(), Access::new(0o600))?;
            arguments.push(format!("--{OWN_KEYS}={}", file.display()));
        }
        let prefix = store.runtime.block_on(store.values.get(PREFIX))?;
        arguments
            .extend(prefix.map(|pair| format!("--etcd-prefix={}", String::from_utf8_lossy(&pair.value))));
        Ok(RestoredCopy { store, keyring, arguments })
    }

    pub fn serve(self, kube_apiserver: &Path) -> anyhow::Result<ApiServer> {
        ApiServer::start(kube_apiserver, self.store, Content::Copy(&self.keyring), &self.arguments)
    }
}

/// Returns those arguments of the cluster's API server that affect which objects it can read.
fn arguments(restore: &Restore<'_>) -> anyhow::Result<Vec<String>> {
    let Some(text) = &restore.configuration else { return Ok(Vec::new()) };
    let overrides =
        Overrides { storage: None, default_storage: StorageType::Etcd, data_dir: restore.directory() };
    let spec = config::LoadedConfig::parse(text, &overrides, &HostAddresses::detect()?)
        .context("this release of k0s does not accept the configuration in the backup")?
        .config
        .spec;
    let given = |name: &str| spec.api.extra_args.get(name).cloned();
    let all = [
        (
            "feature-gates",
            spec.feature_gates_argument(plan::KUBE_APISERVER, given("feature-gates").as_deref()),
        ),
        ("service-cluster-ip-range", Some(plan::joined(&spec.service_cidrs()))),
        ("runtime-config", given("runtime-config")),
    ];
    Ok(all.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value?))).collect())
}
