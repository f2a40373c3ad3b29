//! The objects of one check, and their removal.
//!
//! The objects are in `kube-system`, because a namespace of their own could not be deleted while an aggregated API, such as the
//! metrics API, is down.

use std::sync::OnceLock;
use std::time::Duration;

use futures::future::try_join_all;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Event, Pod, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use worker::role::readiness::diagnosis::CHECK_LABEL;

use super::api::Api;
use super::{AGAIN_AFTER, Fault, in_pod};

const ROLE_LABEL: &str = "app.kubernetes.io/component";
/// This range is above Linux's ephemeral ports and above the node ports of services.
const HOST_PORTS: std::ops::Range<u16> = 61000..65000;

pub struct Objects {
    /// Name of the Job, the service and the network policy, and prefix of the pods' names.
    pub name: String,
    pub host_port: u16,
    pub limit_seconds: u64,
    /// The Job's uid, once it exists.
    pub owner: OnceLock<String>,
}

impl Objects {
    pub fn new(limit: Duration) -> Objects {
        let name = format!("k0s-check-{:08x}", rand::random::<u32>());
        Objects {
            name,
            host_port: rand::random_range(HOST_PORTS),
            limit_seconds: limit.as_secs(),
            owner: OnceLock::new(),
        }
    }

    /// Returns a Job that runs no pod. It fails at its deadline, and is then deleted with all the objects that it owns.
    pub fn job(&self, pod: Value) -> Value {
        let labels = json!({CHECK_LABEL: self.name});
        json!({
            "metadata": {"name": self.name, "labels": labels},
            "spec": {"parallelism": 0, "activeDeadlineSeconds": self.limit_seconds, "ttlSecondsAfterFinished": 0, "template": {"metadata": {"labels": labels}, "spec": pod}},
        })
    }

    pub fn owned(&self, name: &str, role: &str, spec: Value) -> Value {
        let owner =
            json!({"apiVersion": "batch/v1", "kind": "Job", "name": self.name, "uid": self.owner.get()});
        json!({"metadata": {"name": name, "labels": {CHECK_LABEL: self.name, ROLE_LABEL: role}, "ownerReferences": [owner]}, "spec": spec})
    }

    pub fn service(&self) -> Value {
        let selector = json!({CHECK_LABEL: self.name, ROLE_LABEL: "server"});
        self.owned(&self.name, "server", json!({"selector": selector, "ipFamilyPolicy": "PreferDualStack", "ports": [{"port": in_pod::PORT}]}))
    }

    /// Returns a network policy that exempts the check's pods from the namespace's other policies.
    pub fn policy(&self) -> Value {
        self.owned(&self.name, "server", json!({"podSelector": {"matchLabels": {CHECK_LABEL: self.name}}, "ingress": [{}], "egress": [{}]}))
    }

    /// Selects the check's pods.
    pub fn pods(&self) -> ListParams {
        ListParams::default().labels(&format!("{CHECK_LABEL}={}", self.name))
    }

    pub async fn events(&self, api: &Api, selection: ListParams) -> Result<Vec<Event>, Fault> {
        let is_own = |event: &Event| {
            event.involved_object.name.as_ref().is_some_and(|name| name.starts_with(&self.name))
        };
        let events = api.system().list(selection, |event| Some(event).filter(is_own)).await?;
        Ok(events.into_iter().flatten().collect())
    }

    /// Deletes the objects. Pods that their kubelets have not stopped within `patience` are force-deleted.
    pub async fn remove(&self, api: &Api, patience: Duration) -> Result<(), Fault> {
        if self.owner.get().is_none() {
            return Ok(());
        }
        api.system::<Job>().delete(&self.name).await?;
        api.system::<NetworkPolicy>().delete(&self.name).await?;
        api.system::<Service>().delete(&self.name).await?;
        let pods = api.system::<Pod>();
        let delete_pods = |grace_seconds| {
            let how = DeleteParams::background().grace_period(grace_seconds);
            pods.call(move |pods| {
                let how = how.clone();
                async move { pods.delete_collection(&how, &self.pods()).await.map(drop) }
            })
        };
        let end = Instant::now() + patience;
        delete_pods(1).await?;
        while Instant::now() < end && pods.find(self.pods(), |_| Some(())).await?.is_some() {
            sleep(AGAIN_AFTER).await;
        }
        delete_pods(0).await?;
        let events = self.events(api, ListParams::default()).await?;
        let delete = async |event: &Event| api.system::<Event>().delete(&event.name_any()).await;
        try_join_all(events.iter().map(delete)).await.map(drop)
    }
}
