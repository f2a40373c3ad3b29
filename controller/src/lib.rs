//! `k0s` itself: the command line, the control plane, and the operations on a cluster.
//!
//! `docs/internals/architecture.md` describes each module and its layer. Everything that any node needs (paths, files, processes,
//! status, log) is in the crate `worker`, and the datastore is in the crate `kine-rs`. New items are private. Earlier releases
//! made some items public, and the `compat` module keeps those items working.

pub mod backup;
pub mod cli;
pub mod cluster;
mod compat;
pub mod config;
pub mod datastore;
mod health;
pub mod join;
mod kubernetes;
mod machine;
mod moving;
mod operation;
mod os;
pub mod pki;
pub mod plan;
mod rotation;
pub mod run;
mod sandbox;
pub mod upgrade;
pub mod virtual_address;

pub use compat::{accounts, airgap, api_client, election, monitoring, release, reset, service};
