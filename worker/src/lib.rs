//! Parts that every node needs, whatever its role, and the worker role itself.
//!
//! [`host`] has directories, files, accounts, executables and the log. [`supervise`] starts, watches, restarts and stops processes,
//! [`status`] reports on them, and [`preflight`] checks the machine. `controller` builds a control plane from these, and decides what
//! runs with which arguments. [`role`] joins a node to a cluster and runs pods with containerd and the kubelet. This crate knows no
//! datastore and no cluster configuration.

pub mod host;
pub mod preflight;
pub mod role;
pub mod status;
pub mod supervise;

// Earlier public paths of these modules.
pub use host::{
    accounts, arguments, causes, executables, files, http, instance, join_token, kubeconfig, logs, memory,
    paths, ports,
};
pub use role::{bootstrap, containerd, images, iptables, kubelet, profile};
pub use supervise::health;
