//! An etcd v3 service in a library: one deterministic state machine, durable through a backend, served over gRPC.
//!
//! The path of a write: `api` checks the request -> `store` queues a command -> the driver evaluates it (`apply`, `txn`, `mvcc`) and
//! commits a whole batch -> the new state is published, `watch` fans out, replies go. The path of a read: `api` takes the published state
//! and answers from it. Calls go down this list, changesets come out, nothing calls up.
//!
//! Entry points: `embed::Datastore` (inside another program), `server::App` (inside an async program), and the `kine` binary.

pub mod about;
pub mod api;
pub mod auth;
pub mod backend;
pub mod cli;
pub mod config;
pub mod embed;
pub mod metrics;
pub mod mvcc;
pub mod server;
pub mod snapshot;
pub mod store;

mod compat;
mod os;

pub use compat::root::*;
pub use kine_bbolt as bbolt;
use kine_state::permit;
pub use kine_state::{apply, batch, invariant, threshold, txn};
