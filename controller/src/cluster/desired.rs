//! The configuration that the cluster shall have, and the number of its controllers.

use std::sync::Arc;

use crate::config::K0sConfig;

/// State of the cluster that the components of every controller depend on.
#[derive(Debug, Clone)]
pub struct Desired {
    pub config: Arc<K0sConfig>,
    /// Controllers that run.
    pub controllers: u32,
    /// `None` until the controllers were counted.
    pub(crate) census: Option<Census>,
    pub(crate) object: ObjectState,
}

/// Result of counting the controllers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Census {
    pub running: u32,
    /// True if controllers have run side by side at some time.
    pub has_had_several: bool,
}

/// State of the ClusterConfig object, as far as this controller knows it. Without dynamic configuration there is none, and the file counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ObjectState {
    Unread,
    /// It was not valid when it was read for the first time, so the components run with this controller's file.
    Unusable,
    /// It was valid once, or does not exist yet and will be made from the file.
    Used,
}

impl Desired {
    /// Configuration of the objects that k0s keeps in the API. `None` leaves them as they are: this controller's file may differ from the
    /// configuration that they were made with, and without the number of controllers every start would change them for a moment.
    ///
    /// With several controllers and no external load balancer, node-local load balancing is on: kube-proxy and konnectivity's agents take one
    /// address only, and must reach every controller.
    pub(crate) fn of_objects(&self) -> Option<K0sConfig> {
        let is_known = self.object == ObjectState::Used && self.census.is_some();
        let mut config = is_known.then(|| K0sConfig::clone(&self.config))?;
        let spec = &mut config.spec;
        let has_virtual_address = spec.network.keepalived().is_some();
        spec.network.node_local_load_balancing.enabled |=
            self.has_had_several() && (spec.api.external_address.is_none() || has_virtual_address);
        Some(config)
    }

    pub(crate) fn has_had_several(&self) -> bool {
        self.census.is_some_and(|census| census.running > 1 || census.has_had_several)
    }

    /// Returns true if the census differs from the last.
    pub(crate) fn take(&mut self, census: Census) -> bool {
        self.controllers = census.running;
        self.census.replace(census) != Some(census)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_balance_between_several_controllers_that_have_no_external_address() {
        let balances = |config: &K0sConfig, running, has_had_several| {
            let config = Arc::new(config.clone());
            let object = ObjectState::Used;
            let mut desired = Desired { config, controllers: 1, census: None, object };
            assert!(desired.of_objects().is_none());
            desired.take(Census { running, has_had_several });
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
