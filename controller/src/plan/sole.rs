//! Settings of kube-apiserver that are correct only while no second API server can exist.
//!
//! API servers find each other through two datastore keys and a Lease, which each server writes every ten seconds. Those writes
//! are seven of every eight commits on an idle node, and these settings turn them off. Invariant: every setting of the user is
//! kept, and no feature that such a setting depends on is turned off.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{Disableable, KUBE_APISERVER, last_value, reconciled_endpoint};
use crate::config::release::Kubernetes;
use crate::config::{FeatureGate, HostPort, K0sConfig, join_host_port};

const RECONCILER: &str = "endpoint-reconciler-type";
const GATES: [&str; 2] = ["APIServerIdentity", "UnknownVersionInteroperabilityProxy"];
/// The minor releases in which both `GATES` can be turned off.
const GATES_IN: std::ops::RangeInclusive<u32> = 28..=37;
/// Feature gates and flags that depend on one of the `GATES`. The list also has flags that may enable such a dependent gate.
const DEPENDENTS: [&str; 5] =
    ["StorageVersionAPI", "CoordinatedLeaderElection", "AllAlpha", "AllBeta", "peer-"];

/// Returns the configuration with the settings for a sole API server added.
pub fn configured(config: &K0sConfig, disabled: &BTreeSet<Disableable>, kubernetes: Kubernetes) -> K0sConfig {
    let mut sole = config.clone();
    let api = &config.spec.api;
    if endpoint(config, disabled).is_some() {
        sole.spec.api.extra_args.insert(RECONCILER.to_owned(), "none".to_owned());
    }
    let gates = config
        .spec
        .feature_gates_argument(KUBE_APISERVER, api.extra_args.get("feature-gates").map(String::as_str));
    let mut given = gates.iter().chain(&api.raw_args).chain(api.extra_args.keys());
    // kube-apiserver rejects a mix of gates with and without a component prefix such as `kube:`.
    let is_concerned =
        |text: &String| GATES.iter().chain(&DEPENDENTS).chain(&["kube:"]).any(|name| text.contains(name));
    if GATES_IN.contains(&kubernetes.minor) && !given.any(is_concerned) {
        let off = |name: &str| FeatureGate {
            name: name.to_owned(),
            enabled: false,
            components: vec![KUBE_APISERVER.to_owned()],
        };
        sole.spec.feature_gates.extend(GATES.map(off));
    }
    sole
}

/// Returns the API server's address if k0s must write it to the endpoints of the `kubernetes` service. Returns `None` if k0s
/// does not take over that task from the API server.
pub fn endpoint(config: &K0sConfig, disabled: &BTreeSet<Disableable>) -> Option<HostPort> {
    let api = &config.spec.api;
    let given = |name: &str| last_value(&api.raw_args, name).or(api.extra_args.get(name).map(String::as_str));
    let is_left_to_us =
        [RECONCILER, "advertise-address", "secure-port"].into_iter().all(|name| given(name).is_none())
            && !disabled.contains(&Disableable("endpoint-reconciler"))
            && reconciled_endpoint(config, disabled).is_none();
    // If the address cannot be an endpoint, leave it to kube-apiserver's own reconciler, which rejects it and says why.
    let is_link_local = match api.address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    let is_usable = !(is_link_local || api.address.is_loopback() || api.address.is_unspecified())
        && api.address.is_ipv6() == config.spec.service_cidrs()[0].is_ipv6();
    join_host_port(api.address, api.port.get()).parse().ok().filter(|_| is_left_to_us && is_usable)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether k0s writes the endpoints, and whether it turns the gates off.
    fn savings(raw: &str, minor: u32) -> (bool, bool) {
        let mut config = K0sConfig::default();
        config.spec.api.address = [192, 0, 2, 1].into();
        config.spec.api.raw_args.push(raw.to_owned());
        let spec = configured(&config, &BTreeSet::new(), Kubernetes { minor, patch: 0 }).spec;
        (spec.api.extra_args.contains_key(RECONCILER), !spec.feature_gates.is_empty())
    }

    #[test]
    fn an_address_that_cannot_be_an_endpoint_is_left_to_the_server() {
        let mut config = K0sConfig::default();
        for address in ["127.0.0.1", "169.254.0.7", "0.0.0.0", "2001:db8::1"] {
            config.spec.api.address = address.parse().unwrap();
            assert_eq!(endpoint(&config, &BTreeSet::new()), None, "{address}");
        }
    }

    #[test]
    fn the_settings_of_the_user_win_and_unknown_releases_keep_their_gates() {
        let own = Kubernetes::default().minor;
        assert_eq!(savings("--v=2", own), (true, true), "if this release has both gates, extend GATES_IN");
        assert_eq!(savings("--v=2", 99), (true, false));
        assert_eq!(savings("--endpoint-reconciler-type=lease", own), (false, true));
        assert_eq!(savings("--advertise-address=192.0.2.7", own), (false, true));
        for gates in
            ["APIServerIdentity=true", "StorageVersionAPI=true", "AllAlpha=true", "kube:WatchList=true"]
        {
            assert_eq!(savings(&format!("--feature-gates={gates}"), own), (true, false));
        }
    }
}
