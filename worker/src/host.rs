//! Parts that every node needs, whatever its role: paths, files, accounts, executables, ports, locks, the log and credentials.
//!
//! Used by the other modules of this crate and by `controller`. Nothing here starts a component or talks to a cluster.

pub mod accept;
pub mod accounts;
pub mod addresses;
pub mod api_client;
pub mod arguments;
pub mod causes;
#[doc(hidden)]
pub mod disk;
#[doc(hidden)]
pub mod dns;
pub mod executables;
pub mod files;
#[doc(hidden)]
pub mod firewall;
pub mod http;
pub mod instance;
pub mod join_token;
#[doc(hidden)]
pub mod kube_client;
pub mod kubeconfig;
pub mod logs;
pub mod memory;
pub mod mounts;
pub mod netlink;
pub mod ownership;
pub mod paths;
pub mod ports;
pub mod problems;
pub mod progress;
#[doc(hidden)]
pub mod resolver;
#[doc(hidden)]
pub mod routes;
pub mod text;
#[doc(hidden)]
pub mod timed;
