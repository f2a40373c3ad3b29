//! The gRPC services. Each handler decodes a request, checks its limits, calls the store and encodes the reply. Handlers keep no
//! state.
//!
//! There is one file for each service, and `error` maps errors to etcd's texts and codes. Only the services that deal with
//! members know about the raft backend.

pub mod auth;
mod blocking;
pub mod caller;
pub mod cluster;
pub mod contest;
#[doc(hidden)]
pub mod details;
pub mod election;
pub mod error;
pub mod kv;
pub mod lease;
pub mod lock;
pub mod maintenance;
mod members;
mod read;
pub mod reply;
pub mod slow;
pub mod watch;

use crate::about::{About, Limits};
use crate::store::Store;

/// State and settings that all services share.
#[derive(Clone)]
pub struct Api {
    pub store: Store,
    pub limits: Limits,
    pub about: std::sync::Arc<About>,
    pub auth: std::sync::Arc<caller::Authenticator>,
    pub slow: slow::SlowLog,
    /// Number of requests under way on all connections.
    pub requests: std::sync::Arc<std::sync::atomic::AtomicUsize>,
}

/// The URL that a client connected to, taken from its `:authority`. The server puts it into the request's extensions.
#[derive(Clone, Debug)]
pub struct Authority(pub String);
