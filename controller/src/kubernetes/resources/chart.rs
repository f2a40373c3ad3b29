//! Chart: a Helm release that should be installed.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub type Chart = super::Object<Kind>;

#[derive(Debug, Clone, Default)]
pub struct Kind;

impl super::Kind for Kind {
    type Spec = Spec;
    type Status = Status;
    const NAME: &str = "Chart";
    const API: (&str, &str) = ("helm.k0sproject.io", "v1beta1");
    const NAMESPACE: Option<&str> = Some(NAMESPACE);
    const COLUMNS: &[(&str, &str)] =
        &[("Version", ".status.version"), ("Namespace", ".status.namespace"), ("Error", ".status.error")];
}

pub const NAMESPACE: &str = "kube-system";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    pub chart_name: String,
    pub release_name: String,
    pub namespace: String,
    pub version: String,
    pub values: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub values_from: Vec<ValuesFrom>,
    /// The digest of the values in the Secrets of `values_from`. It is set once those Secrets have been read.
    #[serde(skip)]
    pub secrets_digest: String,
    pub timeout: String,
    pub order: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub force_upgrade: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repository: Option<Repository>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Repository {
    pub url: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub username: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub password: String,
    pub ca_file: String,
    pub cert_file: String,
    pub key_file: String,
    pub insecure: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config_from: Option<ConfigFrom>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ConfigFrom {
    pub secret_ref: SecretRef,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct SecretRef {
    pub name: String,
    pub namespace: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub release_name: String,
    pub namespace: String,
    pub version: String,
    pub app_version: String,
    pub revision: i64,
    pub updated: String,
    pub values_hash: String,
    /// In a patch, `None` removes this field.
    pub error: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Condition {
    pub r#type: String,
    pub status: String,
    pub reason: String,
    pub message: String,
    pub observed_generation: i64,
    pub last_transition_time: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ValuesFrom {
    pub secret_key_ref: SecretKeyRef,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct SecretKeyRef {
    pub name: String,
    pub key: String,
}

impl Status {
    pub fn has_error(&self) -> bool {
        self.error.as_ref().is_some_and(|error| !error.is_empty())
    }
}
