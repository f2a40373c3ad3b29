//! An etcd v3 service in a library: one deterministic state machine, durable through a backend, served over gRPC.
//!
//! For a write, `api` checks the request and `store` queues a command. The driver evaluates the command (`apply`, `txn`, `mvcc`)
//! and commits a whole batch. Then the new state is published, `watch` delivers the events, and the replies are sent. For a read,
//! `api` answers from the published state. Each layer calls only the layers that are named after it here, and gets back the events
//! of each revision (changesets).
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
