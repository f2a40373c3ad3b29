//! The cluster's desired configuration, and the number of its controllers.

use std::sync::Arc;

use crate::config::{Hardening, K0sConfig};

/// State of the cluster that the components of every controller depend on.
#[derive(Debug, Clone)]
pub struct Desired {
    pub config: Arc<K0sConfig>,
    /// Number of running controllers.
    pub controllers: u32,
    /// `None` until the controllers were counted.
    pub(crate) census: Option<Census>,
    pub(crate) object: ObjectState,
}

/// Result of counting the controllers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Census {
    pub running: u32,
    /// True if several controllers have ever run at the same time.
    pub has_had_several: bool,
    /// True if another controller, running or not, has `spec.hardening`.
    pub is_hardened_elsewhere: bool,
}

/// State of the ClusterConfig object, as far as this controller knows it. Without dynamic configuration there is no such
/// object, and `k0s.yaml` is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ObjectState {
    Unread,
    /// The object was invalid when it was first read, so the components run with this controller's `k0s.yaml`.
    Unusable,
    /// The object has been valid at least once, or it does not exist yet and will be created from `k0s.yaml`.
    Used,
}

impl Desired {
    /// Returns the configuration for the objects that k0s maintains in the API, or `None` if they must stay unchanged for now.
    /// There are two reasons for `None`. First, this controller's `k0s.yaml` may differ from the configuration that the objects were
    /// created with. Second, the controllers may not be counted yet, and without the count every start of k0s would briefly change
    /// the objects.
    ///
    /// With several controllers and no external load balancer, node-local load balancing is enabled: kube-proxy and the
    /// konnectivity agents accept only one address, but must reach every controller.
    ///
    /// The objects are hardened if any controller has `spec.hardening`, so that they do not depend on which controller leads.
    pub(crate) fn of_objects(&self) -> Option<K0sConfig> {
        let is_known = self.object == ObjectState::Used && self.census.is_some();
        let mut config = is_known.then(|| K0sConfig::clone(&self.config))?;
        let spec = &mut config.spec;
        if self.census.is_some_and(|census| census.is_hardened_elsewhere) {
            spec.hardening = Some(Hardening::Cis);
        }
        let has_virtual_address = spec.network.keepalived().is_some();
        spec.network.node_local_load_balancing.enabled |=
            self.has_had_several() && (spec.api.external_address.is_none() || has_virtual_address);
        Some(config)
    }

    pub(crate) fn has_had_several(&self) -> bool {
        self.census.is_some_and(|census| census.running > 1 || census.has_had_several)
    }

    /// Stores a new count of the controllers. Returns true if it differs from the previous count.
    pub(crate) fn take(&mut self, census: Census) -> bool {
        self.controllers = census.running;
        self.census.replace(census) != Some(census)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_objects_stay_hardened_while_any_controller_is() {
        for is_hardened_elsewhere in [true, false] {
            let census = Some(Census { is_hardened_elsewhere, ..Census::default() });
            let desired =
                Desired { config: Arc::default(), controllers: 2, census, object: ObjectState::Used };
            assert_eq!(desired.of_objects().unwrap().is_hardened(), is_hardened_elsewhere);
        }
    }

    #[test]
    fn nodes_balance_between_several_controllers_that_have_no_external_address() {
        let balances = |config: &K0sConfig, running, has_had_several| {
            let config = Arc::new(config.clone());
            let object = ObjectState::Used;
            let mut desired = Desired { config, controllers: 1, census: None, object };
            assert!(desired.of_objects().is_none());
            desired.take(Census { running, has_had_several, ..Census::default() });
            desired.of_objects().unwrap().spec.network.node_local_load_balancing.enabled
        };
        let [usual, mut external, mut enabled] = std::array::from_fn(|_| K0sConfig::default());
        external.spec.api.external_address = Some("lb.example.com".parse().unwrap());
        enabled.spec.network.node_local_load_balancing.enabled = true;
        assert!(!balances(&usual, 1, false) && balances(&usual, 2, false) && balances(&usual, 1, true));
        assert!(!balances(&external, 3, true));
        assert!(balances(&enabled, 1, false));
    }
}
