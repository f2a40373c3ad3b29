//! The message between the leader and one machine during a Plan: two annotations of its ControlNode or Node, in upstream's form.
//!
//! ```text
//! leader:   (no phase)                     drains ─► ApplyingUpdate                            uncordons ─► Completed
//! machine:       └─► Downloading ─► Cordoning ─┘            └─► Restart ─► (trial) ─► UnCordoning ─┘
//! ```
//! Each side writes only if the object has not changed since it was read. Many accounts may write to a Node, so a signal alone
//! permits nothing: see `authority`.

use std::time::Duration;

use kube::api::{DynamicObject, GroupVersionKind, ObjectMeta, Patch, PatchParams};
use kube::discovery::ApiResource;
use kube::{Api, Client};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::download::Source;
use crate::kubernetes::resources::AUTOPILOT;
pub use crate::kubernetes::resources::now;

pub const GROUP: &str = AUTOPILOT.0;
pub const VERSION: &str = AUTOPILOT.1;
const FORM: &str = "k0sproject.io/autopilot-signal-version";
const DATA: &str = "k0sproject.io/autopilot-signal-data";
/// An annotation with a copy of the fields `created`, `attempt` and `seconds` of the upgrade request (signal). Upstream's agent
/// drops the last two fields when it writes the request.
const ATTEMPT: &str = "k0s.k0sproject.io/signal-attempt";
/// Label of a machine whose upgrade request (signal) is *open*, that is, not yet closed by the leader. With this label, the
/// leader need not list all nodes.
pub const OPEN: &str = "autopilot.k0sproject.io/signalled";

/// The kind of object that stands for a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Controller,
    Worker,
}

impl Role {
    pub fn objects(self, client: &Client) -> Api<DynamicObject> {
        let kind = match self {
            Role::Controller => GroupVersionKind::gvk(GROUP, VERSION, "ControlNode"),
            Role::Worker => GroupVersionKind::gvk("", "v1", "Node"),
        };
        Api::all_with(client.clone(), &ApiResource::from_gvk(&kind))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    Downloading,
    Cordoning,
    ApplyingUpdate,
    Restart,
    UnCordoning,
    Completed,
    FailedDownload,
    Failed,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Signal {
    pub plan_id: String,
    pub created: String,
    pub command: Command,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<Progress>,
    /// Distinguishes this run of a Plan from others with the same id. Upstream does not have this field.
    pub attempt: String,
    /// The time limit for the trial run of the new release. Upstream does not have this field.
    pub seconds: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Command {
    pub id: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub k0supdate: Option<File>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub airgapupdate: Option<File>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct File {
    pub url: String,
    pub version: String,
    pub sha256: String,
    pub forceupdate: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub status: Phase,
    #[serde(default)]
    pub timestamp: String,
    /// The reason for a failure. In two cases the field holds the release of the new binary instead: in the phase `Cordoning`, and
    /// in the phase `Restart` if the new release gets no trial run. Upstream does not have this field.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

impl Signal {
    pub fn of(machine: &ObjectMeta) -> Option<Signal> {
        let annotations = machine.annotations.as_ref()?;
        let signal: Signal = serde_json::from_str(annotations.get(DATA)?).ok()?;
        Some(
            match annotations.get(ATTEMPT).and_then(|text| serde_json::from_str::<(String, _, _)>(text).ok())
            {
                Some((created, attempt, seconds))
                    if signal.attempt.is_empty() && created == signal.created =>
                {
                    Signal { attempt, seconds, ..signal }
                }
                _ => signal,
            },
        )
    }

    pub fn phase(&self) -> Option<Phase> {
        self.status.as_ref().map(|progress| progress.status)
    }

    pub(crate) fn message(&self) -> &str {
        self.status.as_ref().map_or("", |progress| &progress.message)
    }

    pub fn in_phase(&self, status: Phase, message: &str) -> Signal {
        self.in_phase_at(status, message, &now())
    }

    pub(crate) fn in_phase_at(&self, status: Phase, message: &str, now: &str) -> Signal {
        Signal {
            status: Some(Progress { status, timestamp: now.to_owned(), message: message.to_owned() }),
            ..self.clone()
        }
    }

    /// The id of this upgrade in the machine's upgrade record.
    pub fn id(&self) -> String {
        self.order() + &self.created
    }

    /// The prefix of [`Signal::id`] that is the same in all upgrade requests (signals) for this command of this Plan.
    pub(super) fn order(&self) -> String {
        format!("plan {} {} {} ", self.plan_id, self.attempt, self.command.id)
    }

    /// True if both upgrade requests ask for the same file in the same command of the same Plan. Either URL may lack its credentials.
    pub(crate) fn asks_the_same_as(&self, other: &Signal) -> bool {
        let [own, other] = [self, other].map(Signal::without_credentials);
        (own.plan_id, own.attempt, own.command) == (other.plan_id, other.attempt, other.command)
    }

    /// Removes the login and the query from the URL, because more accounts can read a Node than can read the Plan. The machine
    /// then reads the whole URL from the Plan. Releases before `+k0s.102` cannot do that.
    pub(crate) fn without_credentials(&self) -> Signal {
        let mut signal = self.clone();
        for file in signal.command.k0supdate.iter_mut().chain(&mut signal.command.airgapupdate) {
            if let Ok(source @ Source::Url(_)) = Source::parse(&file.url) {
                file.url = source.to_string();
            }
        }
        signal
    }

    pub fn healthy_within(&self) -> Duration {
        self.seconds.map_or(super::HEALTHY_WITHIN, Duration::from_secs)
    }

    /// Writes the upgrade request to a machine's object, unless the object has changed. `is_open` sets or removes the label [`OPEN`].
    pub async fn write(
        &self,
        objects: &Api<DynamicObject>,
        machine: &ObjectMeta,
        is_open: Option<bool>,
    ) -> kube::Result<()> {
        let attempt = json!([self.created, self.attempt, self.seconds]).to_string();
        let annotations = json!({FORM: "v2", DATA: json!(self).to_string(), ATTEMPT: attempt});
        let mut metadata = json!({"annotations": annotations, "resourceVersion": machine.resource_version});
        if let Some(is_open) = is_open {
            metadata["labels"] = json!({OPEN: is_open.then_some("true")});
        }
        let patch = Patch::<Value>::Merge(json!({"metadata": metadata}));
        objects
            .patch_metadata(machine.name.as_deref().unwrap_or_default(), &PatchParams::default(), &patch)
            .await
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_keeps_its_attempt_when_upstreams_agent_has_written_it() {
        let attempt = |created: &str| {
            let annotations =
                json!({DATA: json!({"created": created}).to_string(), ATTEMPT: r#"["noon", "a1", 60]"#});
            Signal::of(&serde_json::from_value(json!({"annotations": annotations})).unwrap()).unwrap().attempt
        };
        assert_eq!([attempt("noon"), attempt("later")], ["a1", ""]);
    }
}
