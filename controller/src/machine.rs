//! The commands that prepare or clean a machine without a running k0s: `k0s install`, `k0s reset` and `k0s airgap`.

pub(crate) mod airgap;
pub(crate) mod reset;
pub(crate) mod service;
