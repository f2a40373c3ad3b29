//! Public items of earlier releases that this crate no longer uses, kept so that other programs still compile.
//!
//! The crate root re-exports the modules below at their earlier paths. Each submodule here holds the old items of one public
//! module, and that public module re-exports them.

pub(crate) mod role;

pub use crate::host::{
    accounts, arguments, causes, executables, files, http, instance, join_token, kubeconfig, logs, memory,
    paths, ports,
};
pub use crate::role::{bootstrap, containerd, images, iptables, kubelet, profile};
pub use crate::supervise::health;
