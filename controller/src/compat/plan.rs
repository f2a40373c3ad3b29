//! Released items of `controller::plan`.

use std::collections::BTreeSet;

use super::config::ClusterConfig;
use crate::config::HostPort;
use crate::plan::check::{self, Findings};
use crate::plan::{self, Disableable, Facts, Plan};

/// The components of a control plane, with their order and their arguments.
pub fn control_plane(config: &ClusterConfig, facts: &Facts) -> Plan {
    plan::of_control_plane(&config.to_living(), facts)
}

/// The external address, if k0s writes it into the endpoints of the service `kubernetes`.
pub fn external_endpoint<'a>(
    config: &'a ClusterConfig,
    disabled: &BTreeSet<Disableable>,
) -> Option<&'a HostPort> {
    let is_reconciled = plan::reconciled_endpoint(&config.to_living(), disabled).is_some();
    config.spec.api.external_address.as_ref().filter(|_| is_reconciled)
}

/// Finds the arguments in `plan` (the components' command lines) that a component would refuse.
pub fn arguments(config: &ClusterConfig, plan: &Plan) -> Findings {
    check::of_arguments(&config.to_living(), plan)
}
