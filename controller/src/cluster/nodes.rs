//! The parts (reconcilers) that admit, configure, label and watch nodes.

pub(crate) mod addresses;
pub(crate) mod approvals;
pub(crate) mod cloud_provider;
pub(crate) mod names;
pub(crate) mod reachability;
pub(crate) mod roles;
pub(crate) mod worker_config;
