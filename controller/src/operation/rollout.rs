//! The cluster's record of its last upgrade, the ConfigMap `k0s-upgrade`. It outlives the Plan, which may be deleted half way.
//!
//! ```text
//! checks passed ─► Running ─┬─► Ended ─► (`k0s upgrade --rollback --cluster`) ─┐
//!                           └─► RollingBack ◄──────────────────────────────────┘
//! ```
//! Both the old and the new release read and write it, so fields may be added, but no field may change its meaning.
//! Every write is conditional.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client};
use serde::{Deserialize, Serialize};

use super::baseline::Baseline;
use crate::kubernetes::reconcile::api::patiently;

pub const NAME: &str = "k0s-upgrade";
pub const SYSTEM: &str = "kube-system";
/// The record's key in the ConfigMap.
pub const KEY: &str = "record";
/// Size limit of the record when it is created. A ConfigMap holds 1 MiB, and the rest is left for fields that are filled in later.
const BYTES_MAX: usize = 960 * 1024;
/// If the record is too large, its baseline (the result of `k0s check` before the upgrade) keeps only this many nodes.
const SAMPLE_NODES: usize = 500;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    Running,
    /// The upgrade is being rolled back. This applies to every machine that has installed one of the record's `upgrades`, even to a
    /// machine that is powered on much later.
    #[serde(rename = "Withdrawn")]
    RollingBack,
    /// The machines keep the releases that they run.
    #[default]
    #[serde(other)]
    Ended,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Rollout {
    pub stage: Stage,
    /// Identifies this attempt to carry out the Plan.
    pub attempt: String,
    /// The upgrades that this record covers. Each entry is a prefix of the ids that the machines store in their own upgrade records.
    pub upgrades: Vec<String>,
    /// The release of the last k0s binary that the Plan installs.
    pub to: String,
    /// Names of the Plan's targets.
    pub machines: Vec<String>,
    pub baseline: Baseline,
    /// The `metadata.generation` of each add-on when the cluster was checked before the upgrade.
    pub add_ons: std::collections::BTreeMap<String, i64>,
    /// True if the Plan was paused when its checks ran. The checks are then repeated when the Plan resumes.
    pub was_paused: bool,
    /// True if the Plan forbids a rollback, so that upgraded machines keep the new release.
    pub keeps: bool,
    /// The reason why the upgrade is being rolled back, or why it has ended half way.
    pub reason: String,
    /// The nodes of the controllers whose ControlNode objects were removed by a restore. The Plan may have left these nodes cordoned.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub to_uncordon: Vec<String>,
    /// `None` if the ConfigMap does not exist.
    #[serde(skip)]
    pub resource_version: Option<String>,
}

impl Rollout {
    pub fn api(client: &Client) -> Api<ConfigMap> {
        Api::namespaced(client.clone(), SYSTEM)
    }

    pub async fn read(client: &Client) -> kube::Result<Rollout> {
        let maps = Rollout::api(client);
        Ok(Rollout::of(patiently(|| maps.get_opt(NAME)).await?.unwrap_or_default()))
    }

    pub fn of(ConfigMap { data, metadata, .. }: ConfigMap) -> Rollout {
        let record = data.and_then(|data| serde_json::from_str(data.get(KEY)?).ok());
        Rollout { resource_version: metadata.resource_version, ..record.unwrap_or_default() }
    }

    /// Shortens the baseline (the result of `k0s check` before the upgrade) until the record fits into a ConfigMap. The causes of
    /// its failures can be dropped, because no trial compares them. Its list of nodes can be cut, because the list only says where
    /// the controllers' trials and the check of the add-ons may run their pods.
    pub fn fitted(mut self) -> Rollout {
        let is_too_large = |rollout: &Rollout| serde_json::json!(rollout).to_string().len() > BYTES_MAX;
        if is_too_large(&self) {
            self.baseline.failed.iter_mut().for_each(|failed| failed.cause.clear());
        }
        if is_too_large(&self) {
            self.baseline.nodes.truncate(SAMPLE_NODES);
        }
        self
    }

    pub async fn write(&self, client: &Client) -> kube::Result<()> {
        let metadata = ObjectMeta {
            name: Some(NAME.to_owned()),
            resource_version: self.resource_version.clone(),
            ..ObjectMeta::default()
        };
        let data = Some([(KEY.to_owned(), serde_json::json!(self).to_string())].into());
        let api = Rollout::api(client);
        let object = ConfigMap { metadata, data, ..ConfigMap::default() };
        match self.resource_version {
            Some(_) => api.replace(NAME, &PostParams::default(), &object).await.map(drop),
            None => api.create(&PostParams::default(), &object).await.map(drop),
        }
    }

    /// Returns the record for a new Plan. If the new Plan replaces a Plan that was still running, the record keeps the upgrades
    /// that were done so far.
    pub fn continued_by(&self, attempt: &str, upgrade: String) -> Rollout {
        let mut next = match self.stage {
            Stage::Running => self.clone(),
            _ => Rollout {
                stage: Stage::Running,
                resource_version: self.resource_version.clone(),
                ..Rollout::default()
            },
        };
        next.upgrades.extend(Some(upgrade).filter(|upgrade| !next.covers(upgrade)));
        Rollout { attempt: attempt.to_owned(), ..next }
    }

    pub fn covers(&self, id: &str) -> bool {
        self.upgrades.iter().any(|upgrade| id.starts_with(upgrade))
    }

    pub fn rolls_back(&self, id: &str) -> bool {
        self.stage == Stage::RollingBack && self.covers(id)
    }

    /// Returns the result of `k0s check` from before the upgrade, if the upgrade `id` belongs to this rollout and the rollout is running.
    pub fn baseline_of(self, id: &str) -> Option<Baseline> {
        (self.stage == Stage::Running && self.covers(id)).then_some(self.baseline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::probe::{Failed, Probe};

    #[test]
    fn the_record_of_5000_nodes_with_long_names_and_many_faults_fits_into_a_config_map() {
        let rollout = |nodes: usize| {
            let names = Vec::from_iter((0..nodes).map(|number| format!("{number:063}")));
            let failed = |name: &String| Failed {
                subject: format!("{name} to {name}"),
                ..Failed::of_cluster(Probe::PodToPod, "x".repeat(400))
            };
            let failed = names.iter().take(1000).map(failed).collect();
            let baseline =
                Baseline { failed, nodes: names.clone(), silent: names.clone(), ..Baseline::default() };
            Rollout { machines: names, baseline, ..Rollout::default() }
        };
        assert_eq!(rollout(100).fitted(), rollout(100));
        let large = rollout(5000).fitted();
        assert!(serde_json::json!(large).to_string().len() <= BYTES_MAX);
        assert_eq!(
            [large.machines.len(), large.baseline.silent.len(), large.baseline.failed.len()],
            [5000, 5000, 1000]
        );
    }
}
