//! Released items that the crate no longer uses itself, kept for the programs that do.
//!
//! The root of the crate re-exports the earlier paths below. Each module here has the items of one public module, which re-exports them.

pub(crate) mod role;

pub use crate::host::{
    accounts, arguments, causes, executables, files, http, instance, join_token, kubeconfig, logs, memory,
    paths, ports,
};
pub use crate::role::{bootstrap, containerd, images, iptables, kubelet, profile};
pub use crate::supervise::health;
