//! Plan: an upgrade of machines, and its progress.

use std::collections::BTreeMap;

use kube::ResourceExt;
use kube::api::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Plans with other names are ignored.
pub const NAME: &str = "autopilot";
/// Annotation of a Plan that identifies the upgrade attempt which the Plan's status describes.
pub const ATTEMPT: &str = "autopilot.k0sproject.io/attempt";
/// Annotation of a Plan. While it is `true`, no further machine begins its upgrade.
pub const PAUSED: &str = "autopilot.k0sproject.io/paused";
/// Annotation that marks a Plan as outdated, because the Plan was in the datastore when the datastore was set back to an earlier
/// state. Its value is the result of [`edition`].
pub(crate) const HISTORY: &str = "autopilot.k0sproject.io/history";

pub type Plan = super::Object<Kind>;

/// Returns a string that identifies a Plan together with its current spec.
pub(crate) fn edition(metadata: &ObjectMeta) -> String {
    format!("{}/{}", metadata.uid.as_deref().unwrap_or_default(), metadata.generation.unwrap_or_default())
}

/// Returns true if the Plan dates from before a restore, or before a failover that lost commits, and nobody has changed it since.
/// Such a Plan must not upgrade any machine.
pub(crate) fn is_history(plan: &Plan) -> bool {
    plan.annotations().get(HISTORY) == Some(&edition(&plan.metadata))
}

#[derive(Debug, Clone, Default)]
pub struct Kind;

impl super::Kind for Kind {
    type Spec = super::Verbatim<Spec>;
    type Status = Option<Status>;
    const NAME: &str = "Plan";
    const API: (&str, &str) = super::AUTOPILOT;
    const COLUMNS: &[(&str, &str)] =
        &[("State", ".status.state"), ("Description", ".status.commands[?(@.description)].description")];
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    pub id: String,
    pub timestamp: String,
    pub commands: Vec<Command>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Command {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub k0supdate: Option<K0sUpdate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub airgapupdate: Option<AirgapUpdate>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct K0sUpdate {
    pub version: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forceupdate: Option<bool>,
    pub platforms: Platforms,
    pub targets: Roles,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct AirgapUpdate {
    pub version: String,
    pub platforms: Platforms,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workers: Option<Machines>,
}

/// Downloads by platform name, such as `linux-amd64`.
pub type Platforms = BTreeMap<String, Download>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Download {
    pub url: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sha256: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Roles {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub controllers: Option<Machines>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workers: Option<Machines>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Machines {
    pub discovery: Discovery,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limits: Option<Limits>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Discovery {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub r#static: Option<Names>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<Selector>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Names {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes: Option<Vec<String>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Selector {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub labels: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub fields: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Limits {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub concurrent: Option<i64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    #[schemars(with = "String")]
    pub state: State,
    pub commands: Vec<Progress>,
}

/// Status of one command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Progress {
    pub id: usize,
    #[schemars(with = "String")]
    pub state: State,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub k0supdate: Option<Targets>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub airgapupdate: Option<Targets>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Targets {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub controllers: Vec<Target>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub workers: Vec<Target>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Target {
    pub name: String,
    #[schemars(with = "String")]
    pub state: TargetState,
    pub last_updated_timestamp: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    #[default]
    #[serde(alias = "")]
    SchedulableWait,
    /// The Plan has not begun yet, because it waits for a controller.
    Schedulable,
    /// The cluster uses an API that the new release removes.
    Warning,
    Completed,
    IncompleteTargets,
    #[serde(other)]
    ApplyFailed,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::enum_variant_names, reason = "they are upstream's")]
pub enum TargetState {
    #[default]
    SignalPending,
    SignalSent,
    SignalCompleted,
    SignalMissingNode,
    SignalMissingPlatform,
    #[serde(other)]
    SignalApplyFailed,
}

impl State {
    pub fn is_final(self) -> bool {
        !matches!(self, State::SchedulableWait | State::Schedulable)
    }
}
