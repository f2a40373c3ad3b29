//! Parts that every node needs, whatever its role: directories, files, accounts, executables, processes, log and
//! status; and the worker role itself.
//!
//! [`supervise`] starts, watches, restarts and stops processes. `controller` builds a control plane from this and the other
//! modules, and decides what runs with which arguments. [`role`] joins a node to a cluster and runs pods with containerd and the
//! kubelet. This crate knows no datastore and no cluster configuration.

pub mod bootstrap;
pub mod containerd;
mod controller_ports;
mod deprecations;
pub mod host;
pub mod images;
pub mod iptables;
mod kernel;
pub mod kubelet;
mod load_balancer;
mod node_ip;
pub mod preflight;
pub mod profile;
mod resolv_conf;
pub mod role;
pub mod status;
pub mod supervise;

// Short paths of the same modules. They are public, so they stay.
pub use host::{
    accounts, arguments, causes, executables, files, http, instance, join_token, kubeconfig, logs, memory,
    paths, ports,
};
pub use supervise::health;
