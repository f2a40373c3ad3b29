//! The annotations of a Node or ControlNode with its release, and with the order to roll back.

use kube::api::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::kubernetes::reconcile::api;

/// Has the machine's [`Standing`] as JSON.
pub const STANDING: &str = "k0s.k0sproject.io/release";
/// Has the id of the upgrade that the machine shall roll back.
pub const GO_BACK: &str = "k0s.k0sproject.io/go-back";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standing {
    pub runs: String,
    /// The id of the upgrade that has brought this release, and the release before it. Both are empty without a way back.
    pub upgrade: String,
    pub previous: String,
}

impl Standing {
    /// With whether the machine has the order to go back.
    pub fn of(machine: &ObjectMeta) -> (Option<Standing>, bool) {
        let standing: Option<Standing> = api::annotation(machine, STANDING);
        let order = machine.annotations.as_ref().and_then(|all| all.get(GO_BACK));
        let is_ordered = standing.as_ref().is_some_and(|standing| Some(&standing.upgrade) == order);
        (standing, is_ordered)
    }
}
