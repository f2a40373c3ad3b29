//! The paths and types that earlier releases have made public, implemented on top of the current code.
//!
//! Invariant: k0s itself never uses anything from here. If a released module still exists under its name, it re-exports the
//! module of the same name below `compat`. `lib.rs` re-exports the other modules. A released (*frozen*) type is converted to its
//! current private (*living*) successor by `to_living`, and back by `of`.
//! `xtask/api/promised/controller.txt` lists what must keep working.

pub mod backup;
pub mod cluster;
pub mod config;
pub mod datastore;
pub mod join;
pub mod plan;
pub mod run;
#[cfg(test)]
mod stored_formats;
pub mod upgrade;
mod virtual_address;

/// The accounts that a controller's processes run as and its files belong to.
pub mod accounts {
    pub use crate::os::accounts::{Account, Accounts, ClosedDirectory};
}

/// Collects images for air-gapped nodes.
pub mod airgap {
    use std::collections::BTreeSet;

    use super::config::ClusterConfig;
    pub use crate::machine::airgap::{
        AirgapError, Download, LoginError, Logins, Security, bundle, bundle_with_logins, full_name,
    };

    /// Returns the images that the configuration uses. With `all`, it also includes those of components that are not enabled.
    pub fn images(config: &ClusterConfig, all: bool) -> BTreeSet<String> {
        crate::machine::airgap::images(&config.to_living(), all)
    }
}

/// Client of this node's own kube-apiserver, as the cluster's administrator.
pub mod api_client {
    pub use crate::kubernetes::api_client::{ClientError, admin};
}

/// Lets the only controller of a raft group skip its leader elections.
pub mod election {
    pub use crate::kubernetes::election::Elections;
}

/// The metrics port.
pub mod monitoring {
    pub use crate::health::monitoring::{DEFAULT_PORT, ListenError, MetricsPort, Sources};
}

/// Versions of this program and of what it runs.
pub mod release {
    pub use crate::config::release::{
        K0S, KINE, KUBERNETES, MADE_AFTER, Release, VERSIONS, Versions, architecture, kubernetes_minor,
    };
}

/// Removes k0s from this machine.
pub mod reset {
    pub use crate::machine::reset::{Options, ResetError, run};
}

/// k0s as a service of this machine.
pub mod service {
    pub use crate::machine::service::{Definition, Manager, Role, Service, ServiceError, users, value};
}
