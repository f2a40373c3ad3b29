//! During an upgrade to the next minor release of Kubernetes, makes the new binaries of the control plane emulate the previous
//! minor release. That is the release which the cluster has recorded.
//!
//! The control plane then stores nothing that the earlier release cannot read, so every controller can still roll back. `run`
//! starts the emulation, and `upgrade::releases::emulation_end` ends it once the new release has been recorded.

use std::time::Duration;

use hyper::Request;
use kube::Client;
use serde_json::Value;
use tokio::time::timeout;
use worker::host::paths::Paths;

use crate::config::K0sConfig;
use crate::kubernetes::api_client;

pub const FLAG: &str = "emulated-version";
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Returns the configuration with `--emulated-version` added to each component, unless the user has set that flag there.
pub fn configured(config: &K0sConfig, minor: Option<u32>) -> K0sConfig {
    let mut config = config.clone();
    let Some(minor) = minor else { return config };
    let spec = &mut config.spec;
    for (arguments, raw) in [
        (&mut spec.api.extra_args, &spec.api.raw_args),
        (&mut spec.controller_manager.extra_args, &spec.controller_manager.raw_args),
        (&mut spec.scheduler.extra_args, &spec.scheduler.raw_args),
    ] {
        if crate::plan::last_value(raw, FLAG).is_none() {
            arguments.entry(FLAG.to_owned()).or_insert(format!("1.{minor}"));
        }
    }
    config
}

/// The minor release of an API server's binary, and the minor release that it behaves as.
#[derive(Debug, Clone, Copy)]
pub struct Served {
    pub program: u32,
    pub behaviour: u32,
}

impl Served {
    /// Asks an API server for its binary's minor release and its emulated minor release. Returns `None` unless the server is ready.
    pub async fn by(client: &Client) -> Option<Served> {
        let read =
            |path| client.request_text(Request::get(path).body(Vec::new()).expect("the path is valid"));
        let both = futures::future::try_join(read("/readyz"), read("/version"));
        let version: Value = serde_json::from_str(&timeout(ANSWER_WITHIN, both).await.ok()?.ok()?.1).ok()?;
        let minor = |field: &str| version[field].as_str()?.trim_end_matches('+').parse().ok();
        Some(Served { program: minor("minor")?, behaviour: minor("emulationMinor").or(minor("minor"))? })
    }

    pub async fn at(paths: &Paths, url: &str) -> Option<Served> {
        Served::by(&api_client::admin_at(paths, url).ok()?).await
    }

    pub fn emulates(self) -> bool {
        self.behaviour < self.program
    }
}
