//! Earlier paths of public modules, kept for programs that use them. The root of the crate re-exports them.

pub use crate::host::{
    accounts, arguments, causes, executables, files, http, instance, join_token, kubeconfig, logs, memory,
    paths, ports,
};
pub use crate::role::{bootstrap, containerd, images, iptables, kubelet, profile};
pub use crate::supervise::health;
