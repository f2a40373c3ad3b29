//! Finds out and reports whether the cluster works: `k0s check`, the metrics port, stale settings and `k0s support-bundle`.

pub(crate) mod check;
pub(crate) mod monitoring;
pub(crate) mod stale;
pub(crate) mod support_bundle;
