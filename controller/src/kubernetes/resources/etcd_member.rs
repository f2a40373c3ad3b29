//! EtcdMember: a voting member of the datastore.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub type EtcdMember = super::Object<Kind>;

#[derive(Debug, Clone, Default)]
pub struct Kind;

impl super::Kind for Kind {
    type Spec = Spec;
    type Status = Status;
    const NAME: &str = "EtcdMember";
    const API: (&str, &str) = ("etcd.k0sproject.io", "v1beta1");
    const COLUMNS: &[(&str, &str)] = &[
        ("Peer Address", ".status.peerAddress"),
        ("Member ID", ".status.memberID"),
        ("Joined", ".status.conditions[?(@.type==\"Joined\")].status"),
        ("Reconcile Status", ".status.reconcileStatus"),
    ];
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leave: Option<bool>,
}

/// In a patch, `None` removes a field.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub peer_address: String,
    /// The member's id in hexadecimal.
    #[serde(rename = "memberID")]
    pub member_id: String,
    pub reconcile_status: Option<String>,
    pub message: Option<String>,
    pub conditions: Vec<Condition>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Condition {
    pub r#type: String,
    pub status: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub last_transition_time: String,
}

impl Status {
    pub fn id(&self) -> Option<u64> {
        u64::from_str_radix(&self.member_id, 16).ok()
    }

    /// Returns the status with the `Joined` condition set. The condition's time changes only if its value changes.
    pub fn with_joined(&self, has_joined: bool, now: &str) -> Status {
        let r#type = "Joined".to_owned();
        let status = if has_joined { "True" } else { "False" }.to_owned();
        if self.conditions.iter().any(|old| old.r#type == r#type && old.status == status) {
            return self.clone();
        }
        let joined =
            Condition { r#type, status, message: String::new(), last_transition_time: now.to_owned() };
        Status { conditions: vec![joined], ..self.clone() }
    }
}
