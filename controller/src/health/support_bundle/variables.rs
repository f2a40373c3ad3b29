//! Finds the secrets that this node's pods get as environment variables. The kubelet does not write these secrets to files, as it
//! does for the Secrets in volumes.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::api::{ListParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use tokio::time::timeout;
use tower::BoxError;
use worker::host::api_client;
use worker::host::paths::Paths;

use super::{FILE_BYTES_MAX, OWN_PODS, entries, tail};
use crate::kubernetes::reconcile::api;

const READ_WITHIN: Duration = Duration::from_secs(60);
/// The variables that the runtime sets in every container.
const OF_RUNTIME: [&str; 4] = ["HOME", "HOSTNAME", "PATH", "TERM"];

/// Reads the Secrets that the environment variables of this node's pods refer to. It uses the kubelet's certificate, which may
/// read only the Secrets of this node's pods.
pub async fn secrets_of_pods(paths: &Paths, mut add: impl FnMut(Secret)) -> Result<(), BoxError> {
    let read = async {
        let client = api_client::of_file(&paths.kubelet_kubeconfig_in_use()).await?;
        let review =
            Api::all(client.clone()).create(&PostParams::default(), &SelfSubjectReview::default()).await?;
        let user = review.status.and_then(|status| status.user_info?.username).unwrap_or_default();
        let own = ListParams::default()
            .fields(&format!("spec.nodeName={}", user.trim_start_matches("system:node:")));
        let named = api::list(&Api::all(client.clone()), own, named_secrets).await?;
        for (namespace, name) in BTreeSet::from_iter(named.into_iter().flatten()) {
            Api::namespaced(client.clone(), &namespace).get_opt(&name).await?.into_iter().for_each(&mut add);
        }
        Ok(())
    };
    timeout(READ_WITHIN, read).await?
}

/// The namespace and the name of each Secret that the pod's environment variables refer to.
fn named_secrets(pod: Pod) -> Vec<(String, String)> {
    let spec = json!(pod.spec);
    let containers =
        ["containers", "initContainers", "ephemeralContainers"].iter().flat_map(|kind| items(&spec[kind]));
    let references = containers.flat_map(|container| {
        let whole = items(&container["envFrom"]).map(|source| &source["secretRef"]);
        whole.chain(items(&container["env"]).map(|variable| &variable["valueFrom"]["secretKeyRef"]))
    });
    references.filter_map(|secret| Some((pod.namespace()?, secret["name"].as_str()?.to_owned()))).collect()
}

/// Returns the values of all environment variables of the users' running containers, except for the addresses of Services.
/// This is the fallback if the API cannot tell which variables are secret.
pub fn of_containers(paths: &Paths) -> Vec<String> {
    let mut values = Vec::new();
    for task in entries(&paths.run_dir.join("containerd/io.containerd.runtime.v2.task/k8s.io")) {
        let spec: Value =
            serde_json::from_str(&tail(&task.join("config.json"), FILE_BYTES_MAX)).unwrap_or_default();
        let [namespace, pod] = ["namespace", "name"].map(|field| {
            spec["annotations"][format!("io.kubernetes.cri.sandbox-{field}")].as_str().unwrap_or_default()
        });
        if namespace == "kube-system" && OWN_PODS.iter().any(|own| pod.starts_with(own)) {
            continue;
        }
        for (name, value) in
            items(&spec["process"]["env"]).filter_map(|variable| variable.as_str()?.split_once('='))
        {
            if !OF_RUNTIME.contains(&name) && !describes_service(name, value) {
                values.push(value.to_owned());
            }
        }
    }
    values
}

/// True for the variables that the kubelet sets for each Service, such as `WEB_PORT=tcp://10.96.0.7:80`.
fn describes_service(name: &str, value: &str) -> bool {
    let address = value.split_once("://").map_or(value, |(_, address)| address);
    let is_address = address.parse::<SocketAddr>().is_ok() || address.parse::<IpAddr>().is_ok();
    is_address && (name.ends_with("_SERVICE_HOST") || name.contains("_PORT"))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_addresses_of_services_are_left_out() {
        assert!(describes_service("WEB_PORT_80_TCP", "tcp://10.96.0.7:80"));
        assert!(describes_service("WEB_SERVICE_HOST", "fd00::1"));
        assert!(!describes_service("CUSTOMER_PORTAL_KEY", "hunter2"));
    }
}
