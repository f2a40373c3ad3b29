//! The parts (reconcilers) that represent the controllers in the API: their leases, members, endpoints and metrics.

pub(crate) mod agreement;
pub(crate) mod endpoints;
pub(crate) mod members;
pub(crate) mod metrics_service;
pub(crate) mod own_lease;
mod sole_leader;
