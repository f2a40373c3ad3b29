//! The worker profile type that earlier releases made public, and the methods of `Source` that return it.

use kube::Client;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::role::profile::{Image, Konnectivity, NodeLocalLoadBalancing, NodeProfile, ProfileError, Source};

/// The fields of the worker profile that every release has.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Profile {
    /// `host:port` of every controller's API server.
    pub api_server_addresses: Vec<String>,
    /// A KubeletConfiguration.
    pub kubelet_configuration: Map<String, Value>,
    pub node_local_load_balancing: NodeLocalLoadBalancing,
    pub konnectivity: Konnectivity,
    pub pause_image: Option<Image>,
    pub dual_stack_enabled: bool,
    /// `IPv6` selects IPv6. Any other value means IPv4.
    pub primary_address_family: String,
    /// Not in upstream: the service CIDRs.
    pub service_cidrs: Vec<String>,
    /// Not in upstream: true if the node accepts upgrades from Autopilot Plans.
    pub accepts_upgrades: bool,
}

impl From<NodeProfile> for Profile {
    fn from(profile: NodeProfile) -> Profile {
        Profile {
            api_server_addresses: profile.api_server_addresses,
            kubelet_configuration: profile.kubelet_configuration,
            node_local_load_balancing: profile.node_local_load_balancing,
            konnectivity: profile.konnectivity,
            pause_image: profile.pause_image,
            dual_stack_enabled: profile.dual_stack_enabled,
            primary_address_family: profile.primary_address_family,
            service_cidrs: profile.service_cidrs,
            accepts_upgrades: profile.accepts_upgrades,
        }
    }
}

impl Source {
    /// Returns the profile that this node used last, if it is the profile that this source names.
    pub fn cached(&self) -> Option<Profile> {
        self.read_cache().map(Profile::from)
    }

    /// Requests the profile until the cluster answers. A node that has a cached profile falls back to it after a while.
    pub async fn load(&self, client: &Client) -> Result<Profile, ProfileError> {
        self.load_or(client, self.read_cache()).await.map(Profile::from)
    }

    /// Waits until the cluster's profile differs from `known`, and caches the new profile for the next start.
    pub async fn changed(&self, client: Client, known: &Profile) -> Option<Profile> {
        self.wait_for(client, |profile| Profile::from(profile.clone()) != *known).await.map(Profile::from)
    }
}
