//! The cluster's record of its last upgrade, the ConfigMap `k0s-upgrade`. It outlives the Plan, which may be deleted half way.
//!
//! ```text
//! checks passed ─► Running ─┬─► Ended ─► (`k0s upgrade --rollback --cluster`) ─┐
//!                           └─► RollingBack ◄──────────────────────────────────┘
//! ```
//! Two releases read and write it, so fields may be added, but none may change its meaning. Every write is conditional.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client};
use serde::{Deserialize, Serialize};

use super::baseline::Baseline;

pub const NAME: &str = "k0s-upgrade";
pub const SYSTEM: &str = "kube-system";
/// The record's key in the ConfigMap.
pub const KEY: &str = "record";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    Running,
    /// Each machine that has one of the upgrades rolls back, also if it is switched on much later.
    #[serde(rename = "Withdrawn")]
    RollingBack,
    /// The machines keep what they have.
    #[default]
    #[serde(other)]
    Ended,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Rollout {
    pub stage: Stage,
    /// Of the Plan.
    pub attempt: String,
    /// Beginnings of the ids in the machines' own records.
    pub upgrades: Vec<String>,
    /// The release in the Plan's last file.
    pub to: String,
    /// Names of the Plan's targets.
    pub machines: Vec<String>,
    pub baseline: Baseline,
    /// The generations of the add-ons at the time of the baseline.
    pub add_ons: std::collections::BTreeMap<String, i64>,
    /// The checks are then repeated when the Plan goes on.
    pub was_paused: bool,
    /// The Plan has forbidden a rollback.
    pub keeps: bool,
    /// Why it is rolled back, or why it has ended half way.
    pub reason: String,
    /// The nodes of controllers whose ControlNodes a restore has removed. The Plan may have left them cordoned.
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
        let ConfigMap { data, metadata, .. } = Rollout::api(client).get_opt(NAME).await?.unwrap_or_default();
        let record = data.and_then(|data| serde_json::from_str(data.get(KEY)?).ok());
        Ok(Rollout { resource_version: metadata.resource_version, ..record.unwrap_or_default() })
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

    /// The record of a Plan, which takes over the machines of one that it has replaced half way.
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

    /// The baseline for the trial with this id.
    pub fn baseline_of(self, id: &str) -> Option<Baseline> {
        (self.stage == Stage::Running && self.covers(id)).then_some(self.baseline)
    }
}
