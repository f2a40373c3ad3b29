//! Has the control plane behave as the cluster's recorded minor release while its programs are those of the next one.
//!
//! It then stores nothing that the earlier release cannot read, so every controller can go back. `run` begins the emulation, and
//! `cluster::emulation_end` ends it when the record has risen.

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

/// The configuration with the flag for each component that the user has not given it to.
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

/// The minor releases of an API server.
#[derive(Debug, Clone, Copy)]
pub struct Served {
    pub program: u32,
    pub behaviour: u32,
}

impl Served {
    /// `None` unless the server is ready.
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
