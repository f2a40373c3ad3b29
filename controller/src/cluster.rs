//! Objects that k0s keeps up to date in the Kubernetes API while it runs.
//!
//! `run::parts` lists the parts, `kubernetes::reconcile` drives them, and `context` has what they share.
//!
//! Invariant: every part can be interrupted at any point and started again, on this controller or another one; what it finds in the
//! API is all it needs. `run` starts them as one `task` and tells it when the API server is ready. Failures are shown and tried again:
//! nothing here ends the node.

pub(crate) mod addons;
pub(crate) mod configuration;
pub(crate) mod context;
pub(crate) mod controllers;
pub(crate) mod definitions;
pub(crate) mod desired;
pub(crate) mod events;
pub(crate) mod helm;
pub(crate) mod images;
pub(crate) mod leases;
pub(crate) mod manifests;
pub(crate) mod nodes;
pub(crate) mod objects;
pub(crate) mod runner;
mod settings;
pub(crate) mod stacks;
pub(crate) mod task;

pub use crate::compat::cluster::{Desired, Handle, Settings, new};
use crate::config::{K0sConfig, Provider};
pub(crate) use leases::{Roster, all_running, too_old};
pub(crate) use settings::ControllerSettings;

/// The stacks that k0s writes from the configuration.
pub(crate) fn own_stacks(config: &K0sConfig) -> Vec<&'static str> {
    let calico = (config.spec.network.provider == Provider::Calico).then_some(addons::CALICO);
    addons::STACKS.into_iter().chain(calico).collect()
}
