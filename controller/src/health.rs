//! Finds out and reports whether the cluster works: `k0s check`, the metrics port and `k0s support-bundle`.

pub(crate) mod check;
pub(crate) mod monitoring;
pub(crate) mod support_bundle;
