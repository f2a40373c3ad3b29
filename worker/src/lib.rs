//! Parts that every node needs, whatever its role, and the worker role itself.
//!
//! [`host`] has directories, files, accounts, executables and the log. [`supervise`] starts, watches, restarts and stops processes,
//! [`status`] reports on them, and [`preflight`] checks the machine. The crate `controller` builds a control plane from these modules,
//! and decides what runs with which arguments. [`role`] joins a node to a cluster and runs pods with containerd and the kubelet. This
//! crate knows nothing about the datastore or the cluster configuration.

mod compat;
pub mod host;
pub mod preflight;
pub mod role;
pub mod status;
pub mod supervise;

pub use compat::*;
