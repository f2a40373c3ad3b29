//! The worker profile: settings that controllers give to nodes, as ConfigMap `worker-config-<profile>-<release>` in kube-system.
//!
//! Invariant: names and format are upstream's: each key of the ConfigMap is a field in JSON, and zero values are left out. The last
//! profile is kept in `<data>/worker-profile.yaml`, so that a node whose controllers are down starts its pods all the same.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::START_USUALLY_WITHIN;
use super::api_client::Failure;
use super::failures::Failures;
pub use crate::compat::role::profile::Profile;
use crate::host::causes::with_causes;
use crate::host::files::{self, Access};
use crate::host::paths::Paths;
use crate::status::problems::{Reporter, Severity};

const NAMESPACE: &str = "kube-system";
/// Number of consecutive rejections to tolerate. An API server that has just started rejects every token until it has read the tokens.
const REJECTIONS_MAX: u32 = 20;
const CACHE_MODE: u32 = 0o644;
const RETRY_EVERY: Duration = Duration::from_millis(500);
/// Time after which a node reports what it is waiting for.
const REPORTED_AFTER: Duration = Duration::from_secs(10);
/// A node that has joined earlier waits this long for the cluster's answer, and then uses its cached worker profile.
const CACHE_AFTER: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct NodeProfile {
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
    /// Not in upstream: true if the controllers run k0s's cloud provider. The cache file stores this field outside of the profile.
    #[serde(skip)]
    pub has_own_cloud_provider: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeLocalLoadBalancing {
    pub enabled: bool,
    #[serde(rename = "type")]
    pub kind: String,
    pub envoy_proxy: Option<LoadBalancerPorts>,
    pub traefik: Option<LoadBalancerPorts>,
}

/// Ports on loopback that pods of the host network connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LoadBalancerPorts {
    pub api_server_bind_port: u16,
    pub konnectivity_server_bind_port: u16,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Konnectivity {
    pub enabled: bool,
    pub agent_port: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    pub image: String,
    pub version: String,
}

#[derive(Debug, thiserror::Error)]
pub enum ProfileError {
    #[error("{name}: key {key} cannot be parsed")]
    Field { name: String, key: &'static str, source: serde_json::Error },
    #[error(
        "the cluster does not accept this node's credentials: make a new token with `k0s token create --role=worker` on a \
         controller, and start k0s with it"
    )]
    Unauthorized { kubeconfig: String },
    #[error("{0}")]
    NotYet(String),
}

impl Default for LoadBalancerPorts {
    fn default() -> LoadBalancerPorts {
        LoadBalancerPorts { api_server_bind_port: 7443, konnectivity_server_bind_port: 7132 }
    }
}

impl NodeProfile {
    pub(super) fn cluster_dns(&self) -> Option<IpAddr> {
        self.kubelet_configuration.get("clusterDNS")?[0].as_str()?.parse().ok()
    }

    pub(super) fn cluster_domain(&self) -> &str {
        self.kubelet_configuration.get("clusterDomain").and_then(Value::as_str).unwrap_or("cluster.local")
    }
}

impl NodeLocalLoadBalancing {
    /// Returns the ports, or `None` if node-local load balancing is disabled.
    pub fn ports(&self) -> Option<LoadBalancerPorts> {
        let of_type = if self.kind == "Traefik" { self.traefik } else { self.envoy_proxy };
        self.enabled.then(|| of_type.unwrap_or_default())
    }
}

impl Image {
    /// The reference that containerd pulls.
    pub fn reference(&self) -> String {
        format!("{}:{}", self.image, self.version)
    }
}

/// The name of a worker profile, and the places in which to look for that profile.
#[derive(Debug, Clone)]
pub struct Source {
    pub profile: String,
    /// Minor release of Kubernetes: `1.37`. Controllers of different releases each write their own profile.
    pub release: String,
    pub paths: Paths,
}

/// The content of the cache file.
#[derive(Serialize, Deserialize)]
struct Cached {
    name: String,
    profile: NodeProfile,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_own_cloud_provider: bool,
}

impl Source {
    #[doc(hidden)]
    pub fn name(&self) -> String {
        format!("worker-config-{}-{}", self.profile, self.release)
    }

    /// Returns the profile that this node used last, if it is the profile that this source names.
    pub(crate) fn read_cache(&self) -> Option<NodeProfile> {
        let cached: Cached =
            serde_saphyr::from_str(&fs::read_to_string(self.paths.profile_cache()).ok()?).ok()?;
        let profile = NodeProfile { has_own_cloud_provider: cached.has_own_cloud_provider, ..cached.profile };
        (cached.name == self.name()).then_some(profile)
    }

    /// Requests the profile until the cluster answers. Falls back to the `last` profile after a while, if there is one.
    pub(crate) async fn load_or(
        &self,
        client: &Client,
        mut last: Option<NodeProfile>,
    ) -> Result<NodeProfile, ProfileError> {
        let started = Instant::now();
        let mut rejections = 0;
        let reporter = Reporter::new("node");
        loop {
            let (failure, remedy) = match Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE)
                .get(&self.name())
                .await
            {
                Ok(map) => return self.remember(map),
                // A missing profile can also give 403, because nodes may read only the profiles that exist.
                Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => (
                    Failure::Refused(status.message),
                    "if `k0s status` shows that the controllers are ready, check --profile, and check that they do not run an older \
                     k0s version than this worker",
                ),
                Err(error) => (Failure::of(&error), Failure::of(&error).remedy()),
            };
            rejections = if failure == Failure::Unauthorized { rejections + 1 } else { 0 };
            if rejections > REJECTIONS_MAX {
                return Err(ProfileError::Unauthorized {
                    kubeconfig: self.paths.kubelet_kubeconfig().display().to_string(),
                });
            }
            let missing = failure.message();
            let waited = started.elapsed();
            if let Some(profile) = last.take_if(|_| waited > CACHE_AFTER && rejections == 0) {
                tracing::warn!("{missing}: starting with the worker profile of the last start");
                return Ok(profile);
            }
            let message = format!("waiting for the worker profile: {missing}");
            if failure.is_final() && rejections == 0 || waited > START_USUALLY_WITHIN {
                reporter.report(Severity::NotReady, message, remedy);
            } else if waited > REPORTED_AFTER {
                // A new cluster needs some seconds to write its profiles, so the operator has nothing to correct yet.
                match failure {
                    Failure::Refused(_) => reporter.report(
                        Severity::Waiting,
                        format!("waiting for the controllers to publish the worker profile {}", self.name()),
                        "",
                    ),
                    _ => reporter.report(Severity::Waiting, message, remedy),
                }
            }
            tokio::time::sleep(RETRY_EVERY).await;
        }
    }

    /// Waits until the cluster has a profile for which `is_wanted` returns true. Every profile seen is cached for the next start.
    pub(crate) async fn wait_for(
        &self,
        client: Client,
        is_wanted: impl Fn(&NodeProfile) -> bool,
    ) -> Option<NodeProfile> {
        let maps = Api::<ConfigMap>::namespaced(client, NAMESPACE);
        let mut maps = pin!(watcher::watch_object(maps, &self.name()).default_backoff());
        let failures = Failures::new("watch the worker profile");
        let ignored = Reporter::new("worker profile");
        loop {
            let Some(Some(map)) = failures.note(maps.next().await?) else { continue };
            match self.remember(map) {
                Ok(profile) if is_wanted(&profile) => return Some(profile),
                Ok(_) => ignored.resolve(),
                Err(error) => ignored.report(
                    Severity::Warning,
                    format!("the changed worker profile is ignored: {}", with_causes(&error)),
                    "correct it in spec.workerProfiles",
                ),
            }
        }
    }

    fn remember(&self, map: ConfigMap) -> Result<NodeProfile, ProfileError> {
        let name = self.name();
        let profile = parse(&name, &map.data.unwrap_or_default())?;
        let cached = Cached { name, has_own_cloud_provider: profile.has_own_cloud_provider, profile };
        let text = serde_saphyr::to_string(&cached).expect("a profile has string keys and plain values only");
        if let Err(error) =
            files::ensure(&self.paths.profile_cache(), text.as_bytes(), Access::new(CACHE_MODE))
        {
            tracing::warn!("{error}: {}", error.source);
        }
        Ok(cached.profile)
    }
}

fn parse(name: &str, data: &BTreeMap<String, String>) -> Result<NodeProfile, ProfileError> {
    Ok(NodeProfile {
        api_server_addresses: field(name, data, "apiServerAddresses")?,
        kubelet_configuration: field(name, data, "kubeletConfiguration")?,
        node_local_load_balancing: field(name, data, "nodeLocalLoadBalancing")?,
        konnectivity: field(name, data, "konnectivity")?,
        pause_image: field(name, data, "pauseImage")?,
        dual_stack_enabled: field(name, data, "dualStackEnabled")?,
        primary_address_family: field(name, data, "primaryAddressFamily")?,
        service_cidrs: field(name, data, "serviceCIDRs")?,
        accepts_upgrades: field(name, data, "acceptsUpgrades")?,
        has_own_cloud_provider: field(name, data, "k0sCloudProvider")?,
    })
}

fn field<T: DeserializeOwned + Default>(
    name: &str,
    data: &BTreeMap<String, String>,
    key: &'static str,
) -> Result<T, ProfileError> {
    let Some(text) = data.get(key) else { return Ok(T::default()) };
    serde_json::from_str(text).map_err(|source| ProfileError::Field { name: name.to_owned(), key, source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::paths::PathChoices;

    #[test]
    fn the_cache_keeps_the_cloud_provider_where_earlier_releases_have_it() {
        let dir = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(dir.path().to_owned()), ..Default::default() };
        let paths = Paths::resolve(choices, false).unwrap();
        let source = Source { profile: "default".into(), release: "1.37".into(), paths };
        let data = ["k0sCloudProvider", "acceptsUpgrades"].map(|key| (key.to_owned(), "true".to_owned()));
        let profile = source.remember(ConfigMap { data: Some(data.into()), ..ConfigMap::default() }).unwrap();
        assert!(profile.has_own_cloud_provider);
        assert_eq!(source.read_cache(), Some(profile));

        let released = Profile { accepts_upgrades: true, ..Profile::default() };
        let file: Value =
            serde_saphyr::from_str(&fs::read_to_string(source.paths.profile_cache()).unwrap()).unwrap();
        assert_eq!(
            file,
            serde_json::json!({"name": "worker-config-default-1.37", "profile": released, "has_own_cloud_provider": true})
        );
        assert_eq!(source.cached(), Some(released));
    }

    #[test]
    fn fields_are_json_and_missing_ones_have_their_zero_value() {
        let data = [
            ("apiServerAddresses", r#"["192.0.2.1:6443"]"#),
            ("kubeletConfiguration", r#"{"clusterDNS":["10.96.0.10"],"kind":"KubeletConfiguration"}"#),
            (
                "nodeLocalLoadBalancing",
                r#"{"enabled":true,"type":"EnvoyProxy","envoyProxy":{"image":{},"apiServerBindPort":1}}"#,
            ),
            ("pauseImage", r#"{"image":"quay.io/k0sproject/pause","version":"3.10.2-0"}"#),
        ];
        let data = data.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let profile = parse("x", &data).unwrap();
        assert_eq!(profile.pause_image.unwrap().reference(), "quay.io/k0sproject/pause:3.10.2-0");
        let ports = LoadBalancerPorts { api_server_bind_port: 1, konnectivity_server_bind_port: 7132 };
        assert_eq!(profile.node_local_load_balancing.ports(), Some(ports));
        assert!(!profile.konnectivity.enabled);
        let error = parse("x", &[("konnectivity".to_owned(), "7".to_owned())].into()).unwrap_err();
        assert_eq!(error.to_string(), "x: key konnectivity cannot be parsed");
    }
}
