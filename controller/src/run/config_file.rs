//! Reports that `k0s.yaml` has changed in a way that takes effect only after a restart.
//!
//! Invariant: settings are compared, not text, so a comment or a spelled-out default is no change. Settings that k0s follows while
//! it runs are no change either. The warning names fields but never their values, which may be secrets.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use worker::host::paths::Paths;
use worker::status::problems::{Reporter, Severity};

use super::ControllerOptions;
use crate::config::{
    self, Field, HostAddresses, K0sConfig, LoadedConfig, Overrides, Source, StorageType, flags,
};
use crate::datastore::moves::Moves;
use crate::os::blocking::blocking;

const READ_EVERY: Duration = Duration::from_secs(2);
/// The warning names fields down to this many levels below `spec`.
const DEPTH_MAX: usize = 2;

/// The configuration that this controller runs with, and the other inputs that were used to parse the file at the start.
struct Started {
    config: K0sConfig,
    paths: Paths,
    host: HostAddresses,
    storage: Option<StorageType>,
    default_storage: StorageType,
    has_dynamic_config: bool,
}

/// Watches the file until the future is dropped. `arguments` is the command line of this process.
pub(super) fn follow(options: &ControllerOptions, arguments: &[String]) -> impl Future<Output = ()> + use<> {
    // A pipe, as in `--config <(…)`, cannot be read a second time.
    let file = options.config_file.as_deref().filter(|file| file.is_file() || !file.exists());
    let source = file.map(Source::of_started);
    let mut started = Started {
        config: options.config.clone(),
        paths: options.paths.clone(),
        host: options.host.clone(),
        storage: flags::last_value(arguments, "storage").and_then(|name| name.parse().ok()),
        default_storage: if options.single { StorageType::Kine } else { StorageType::Etcd },
        has_dynamic_config: options.has_dynamic_config,
    };
    // `options.config` differs from the file, because flags and datastore moves have changed it. So parse the file again, and use
    // the result as the base for later comparisons.
    if let Some(config) =
        source.as_ref().and_then(|source| started.parse(&source.read().ok()?.unwrap_or_default()))
    {
        started.config = config;
    }
    let started = Arc::new(started);
    async move {
        let Some(source) = source else { return std::future::pending().await };
        let reporter = Reporter::new("k0s.yaml");
        let mut harmless = None;
        loop {
            let started = Arc::clone(&started);
            let source = source.clone();
            let looked = blocking(move || started.look(&source, harmless)).await;
            match &looked {
                Ok(_) => reporter.resolve(),
                Err(Change { message, remedy }) => reporter.report(Severity::Warning, message, remedy),
            }
            harmless = looked.ok();
            tokio::time::sleep(READ_EVERY).await;
        }
    }
}

struct Change {
    message: String,
    remedy: String,
}

impl Started {
    /// Returns the text of the file if that text needs no restart. `harmless` is a text that is already known to need no restart,
    /// so it is not parsed again.
    fn look(&self, source: &Source, harmless: Option<Vec<u8>>) -> Result<Vec<u8>, Change> {
        let text = source.read().map(Option::unwrap_or_default).map_err(|error| Change {
            message: format!("{source} cannot be read, so k0s would fail to restart: {error}"),
            remedy: "put the file back before k0s restarts".to_owned(),
        })?;
        if harmless.as_ref() == Some(&text) {
            return Ok(text);
        }
        let fields = self.changed_fields(&text).ok_or_else(|| Change {
            message: format!("{source} has changed and is not valid, so k0s would fail to restart"),
            remedy: format!("correct the mistakes that `k0s config validate --config {source}` names"),
        })?;
        match fields.is_empty() {
            true => Ok(text),
            false => Err(Change {
                message: format!(
                    "{source} has changed, and these settings need a restart: {}",
                    fields.join(", ")
                ),
                remedy: "run `k0s restart`; pods keep running".to_owned(),
            }),
        }
    }

    fn parse(&self, text: &[u8]) -> Option<K0sConfig> {
        let overrides = Overrides {
            storage: self.storage,
            default_storage: self.default_storage,
            data_dir: &self.paths.data_dir,
        };
        Some(LoadedConfig::parse(text, &overrides, &self.host).ok()?.config)
    }

    /// Returns the fields that a restart with this text would change, or `None` if the text is not valid.
    fn changed_fields(&self, text: &[u8]) -> Option<Vec<String>> {
        let edited = self.parse(text)?;
        let moved = Moves::in_use(&self.paths);
        let [old, new] = [self.config.clone(), edited].map(|K0sConfig { mut spec, .. }| {
            // After a move, k0s uses the new storage, whether the file names the old one or the new one.
            if let Some(target) = &moved {
                spec.storage = target.applied_to(&spec.storage);
            }
            spec.registries.clear();
            spec.write()
        });
        let pointers = differences(&old, &new, DEPTH_MAX).into_iter();
        let pointers =
            pointers.filter(|pointer| !self.has_dynamic_config || config::is_always_read_from_file(pointer));
        Some(pointers.map(|pointer| format!("spec{}", pointer.replace('/', "."))).collect())
    }
}

/// Returns the JSON pointers of the fields that differ.
fn differences(old: &Value, new: &Value, depth: usize) -> Vec<String> {
    match (old, new) {
        _ if old == new => Vec::new(),
        (Value::Object(old_fields), Value::Object(new_fields)) if depth > 0 => {
            let names: BTreeSet<&String> = old_fields.keys().chain(new_fields.keys()).collect();
            let below = |name: &String| {
                Vec::from_iter(
                    differences(&old[name], &new[name], depth - 1)
                        .iter()
                        .map(|rest| format!("/{name}{rest}")),
                )
            };
            names.into_iter().flat_map(below).collect()
        }
        _ => vec![String::new()],
    }
}

#[cfg(test)]
mod tests {
    use worker::host::paths::PathChoices;

    use super::*;

    #[test]
    fn only_a_setting_that_a_restart_would_change_counts() {
        let dir = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(dir.path().to_owned()), ..PathChoices::default() };
        let host = HostAddresses::detect().unwrap();
        let storage = Some(StorageType::Sqlite);
        let overrides = Overrides { storage, default_storage: StorageType::Etcd, data_dir: dir.path() };
        let mut started = Started {
            config: LoadedConfig::parse(b"", &overrides, &host).unwrap().config,
            paths: Paths::resolve(choices, true).unwrap(),
            host,
            storage,
            default_storage: StorageType::Etcd,
            has_dynamic_config: false,
        };
        // Each row has a text and two lists of changed fields: one without dynamic configuration, and one with it.
        for (text, expected) in [
            ("# A comment\nmetadata: {name: other}\nspec: {api: {port: 6443}}", ["", ""]),
            ("spec: {storage: {type: sqlite}}", ["", ""]),
            ("spec: {registries: [{host: registry.example.com}]}", ["", ""]),
            ("spec: {api: {sans: [a.example.com]}}", ["spec.api.sans", "spec.api.sans"]),
            ("spec: {scheduler: {extraArgs: {v: '4'}}}", ["spec.scheduler.extraArgs", ""]),
            (
                "spec: {network: {podCIDR: 10.50.0.0/16, clusterDomain: a.local}}",
                ["spec.network.clusterDomain spec.network.podCIDR", "spec.network.clusterDomain"],
            ),
        ] {
            let found = [false, true].map(|is_dynamic| {
                started.has_dynamic_config = is_dynamic;
                started.changed_fields(text.as_bytes()).expect(text).join(" ")
            });
            assert_eq!(found, expected, "{text}");
        }
        assert_eq!(started.changed_fields(b"spec: {api: {port: x}}"), None);
    }
}
