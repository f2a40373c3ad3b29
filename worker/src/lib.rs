//! Parts that every node needs, whatever its role: directories, files, accounts, executables, processes, log and
//! status; and the worker role itself.
//!
//! [`supervise`] starts, watches, restarts and stops processes. `controller` builds a control plane from this and the other
//! modules, and decides what runs with which arguments. [`role`] joins a node to a cluster and runs pods with containerd and the
//! kubelet. This crate knows no datastore and no cluster configuration.

pub mod accounts;
pub mod arguments;
pub mod bootstrap;
pub mod causes;
pub mod containerd;
mod controller_ports;
mod deprecations;
pub mod executables;
pub mod files;
pub mod health;
pub mod http;
pub mod images;
pub mod instance;
pub mod iptables;
pub mod join_token;
mod kernel;
pub mod kubeconfig;
pub mod kubelet;
mod load_balancer;
pub mod logs;
pub mod memory;
mod node_ip;
pub mod paths;
pub mod ports;
pub mod preflight;
pub mod profile;
mod resolv_conf;
pub mod role;
pub mod status;
pub mod supervise;
