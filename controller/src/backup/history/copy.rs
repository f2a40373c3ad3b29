//! Serves a restored backup through an isolated API server, for a drill or a sandbox. Blocks.

use std::path::Path;

use anyhow::Context;

use super::api_server::{ApiServer, Content, Store};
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
    /// `data_dir` is the directory that the paths in the configuration are about.
    pub fn open(restore: &Restore<'_>, data_dir: &Path) -> anyhow::Result<RestoredCopy> {
        let store = Store::open(Some(restore.database()))?;
        let keyring = match store.runtime.block_on(store.values.get(KEYRING))? {
            Some(sealed) => Seals::of(&restore.directory().join(KEYS))?.open(&sealed.value)?.0,
            None => Keyring::default(),
        };
        let mut arguments = arguments(restore, data_dir)?;
        let prefix = store.runtime.block_on(store.values.get(PREFIX))?;
        arguments
            .extend(prefix.map(|pair| format!("--etcd-prefix={}", String::from_utf8_lossy(&pair.value))));
        Ok(RestoredCopy { store, keyring, arguments })
    }

    pub fn serve(self, kube_apiserver: &Path) -> anyhow::Result<ApiServer> {
        ApiServer::start(kube_apiserver, self.store, Content::Copy(&self.keyring), &self.arguments)
    }
}

/// The settings of the cluster's API server that decide what it can read.
fn arguments(restore: &Restore<'_>, data_dir: &Path) -> anyhow::Result<Vec<String>> {
    let Some(text) = &restore.configuration else { return Ok(Vec::new()) };
    let overrides = Overrides { storage: None, default_storage: StorageType::Etcd, data_dir };
    let spec = config::LoadedConfig::parse(text, &overrides, &HostAddresses::detect()?)
        .context("this k0s refuses the restored configuration")?
        .config
        .spec;
    let given = |name: &str| spec.api.extra_args.get(name).cloned();
    let own_keys = given(OWN_KEYS).map(|file| {
        restore.directory().join(Path::new(&file).strip_prefix(data_dir).unwrap_or(file.as_ref()))
    });
    let all = [
        (
            "feature-gates",
            spec.feature_gates_argument(plan::KUBE_APISERVER, given("feature-gates").as_deref()),
        ),
        ("service-cluster-ip-range", Some(plan::joined(&spec.service_cidrs()))),
        ("runtime-config", given("runtime-config")),
        (OWN_KEYS, own_keys.map(|file| file.display().to_string())),
    ];
    Ok(all.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value?))).collect())
}
