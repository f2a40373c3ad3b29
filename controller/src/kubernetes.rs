//! Access to the Kubernetes API: clients, k0s's own resource types, and the driver that runs the controller's parts.
//!
//! The parts (reconcilers) themselves are in higher-level modules, most of them in `cluster`.

pub(crate) mod api_client;
pub(crate) mod api_servers;
pub(crate) mod controller_list;
pub(crate) mod election;
pub(crate) mod reconcile;
pub(crate) mod resources;
