//! Dynamic configuration: the cluster-wide settings are an object in the API, and every controller follows its changes.
//!
//! Invariant: an object that is not valid changes nothing, also at a start, and a setting that is not supported is left out
//! alone. Every controller reports the outcome as an event on the
//! object, where `k0s config status` shows it. Without dynamic configuration the file counts, and is reported once.

use std::convert::Infallible;
use std::future::pending;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Event, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DynamicObject, PostParams};
use kube::core::GroupVersionKind;
use kube::discovery::ApiResource;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, ResourceExt};
use serde_json::Value;
use tokio::time::sleep;
use worker::status::problems::{Reporter, Severity};

use super::addons::calico;
use super::objects::STACK;
use super::{Controller, ObjectState, addons, api};
use crate::config::{ClusterConfig, FieldError, Loaded, Problems, Provider};

/// Upstream's name of the stack with the object's definition.
pub const DEFINITION_STACK: &str = "api-config";
const NAME: &str = "k0s";
const NAMESPACE: &str = "kube-system";
const API_VERSION: &str = "k0s.k0sproject.io/v1beta1";
const KIND: &str = "ClusterConfig";
const PROVIDER: &str = "/spec/network/provider";
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The API server refuses longer ones.
const MESSAGE_BYTES_MAX: usize = 1024;
const GAP: &str = " ... ";

fn objects(client: &Client) -> Api<DynamicObject> {
    let kind = GroupVersionKind::gvk("k0s.k0sproject.io", "v1beta1", KIND);
    Api::namespaced_with(client.clone(), NAMESPACE, &ApiResource::from_gvk(&kind))
}

/// Creates the object from this controller's file, unless it exists. Part of the leader's work.
pub async fn create(client: &Client, own: &ClusterConfig) -> Infallible {
    let object = serde_json::from_value(own.to_cluster_wide()).expect("it has the form of every object");
    loop {
        match objects(client).create(&PostParams::default(), &object).await {
            Ok(_) => tracing::info!("created the ClusterConfig object from this controller's configuration"),
            Err(error) if api::is_conflict(&error) => {}
            // Its definition is applied at the same time.
            Err(error) => {
                tracing::debug!("cannot create the ClusterConfig object: {}", api::reason(&error));
                sleep(RETRY_AFTER).await;
                continue;
            }
        }
        return pending().await;
    }
}

/// Publishes the configuration that the object and this controller's own make together.
pub(super) async fn run(client: &Client, reconciler: &Controller) -> Infallible {
    if !reconciler.settings.has_dynamic_config {
        let provider = reconciler.own.spec.network.provider.as_str();
        let outcome = match reconciler.settings.disables("network-provider") {
            true => Ok(()),
            false => replaced_provider(client, provider)
                .await
                .map_or(Ok(()), |installed| Err(refusal(installed, provider))),
        };
        report(client, None, outcome).await;
        return pending().await;
    }
    loop {
        match objects(client).get_metadata_opt(NAME).await {
            Ok(Some(_)) => break,
            // A new cluster, whose object will be made from a controller's file.
            Ok(None) => settle(reconciler, ObjectState::Used),
            Err(error) => tracing::debug!("cannot read the ClusterConfig object: {}", api::reason(&error)),
        }
        sleep(RETRY_AFTER).await;
    }
    let mut changes = pin!(watcher::watch_object(objects(client), NAME).default_backoff());
    let mut refused = reconciler.refusal.subscribe();
    refused.mark_unchanged();
    let problem = Reporter::new("the ClusterConfig object");
    let mut current: Option<DynamicObject> = None;
    loop {
        let object = tokio::select! {
            change = changes.next() => match change {
                Some(Ok(Some(object))) => object,
                // Without the object, the last configuration stays.
                Some(Ok(None)) => {
                    settle(reconciler, ObjectState::Used);
                    continue;
                }
                _ => continue,
            },
            Ok(()) = refused.changed() => {
                let reason = refused.borrow_and_update().clone();
                report(client, current.as_ref(), Err(reason)).await;
                continue;
            }
        };
        // An object that was deleted and made again counts from 1 again.
        let content = |object: &DynamicObject| (object.uid(), object.metadata.generation);
        if current.as_ref().map(content) == Some(content(&object)) {
            continue;
        }
        let remedy = "change it with `k0s config edit`";
        let outcome = match accept(client, reconciler, &object).await {
            Ok(left_out) if left_out.is_empty() => {
                problem.resolve();
                Ok(())
            }
            Ok(left_out) => {
                let message = format!("{}; all other settings apply", left_out.join("; "));
                problem.report(Severity::Error, &message, remedy);
                Err(message)
            }
            Err(problems) => {
                problem.report(
                    Severity::Error,
                    format!("it has no effect: {}", in_one_line(&problems)),
                    remedy,
                );
                settle(reconciler, ObjectState::Unusable);
                Err(problems)
            }
        };
        report(client, Some(&object), outcome).await;
        current = Some(object);
    }
}

/// Publishes what the first look at the object has shown. Later ones change it by valid objects only.
fn settle(reconciler: &Controller, state: ObjectState) {
    reconciler.desired.send_if_modified(|desired| {
        let is_first = desired.object == ObjectState::Unread;
        if is_first {
            desired.object = state;
        }
        is_first
    });
}

/// Publishes the object's configuration. Returns the settings that were left out.
async fn accept(
    client: &Client,
    reconciler: &Controller,
    object: &DynamicObject,
) -> Result<Vec<String>, String> {
    let (mut data, mut left_out) = (object.data.clone(), Vec::new());
    let provider = object.data.pointer(PROVIDER).and_then(Value::as_str).filter(|name| !name.is_empty());
    let provider = provider.unwrap_or(Provider::KubeRouter.as_str());
    if let Some(installed) = replaced_provider(client, provider).await {
        match data.pointer_mut(PROVIDER) {
            Some(field) if installed == Provider::KubeRouter => *field = installed.as_str().into(),
            // Calico's settings may have left the object with it, and their defaults may be another kind of network.
            _ => return Err(refusal(installed, provider)),
        }
        left_out.push(refusal(installed, provider));
    }
    let data_dir = &reconciler.settings.paths.data_dir;
    let loaded = supported_part(&reconciler.own, data, data_dir, &mut left_out)
        .map_err(|problems| problems.to_string())?;
    for warning in loaded.warnings {
        tracing::warn!("{warning}");
    }
    reconciler.desired.send_if_modified(|desired| {
        let is_new = *desired.config != loaded.config || desired.object != ObjectState::Used;
        if is_new {
            (desired.config, desired.object) = (Arc::new(loaded.config), ObjectState::Used);
        }
        is_new
    });
    Ok(left_out)
}

/// Loads the object without the settings that this release does not support or know, and adds those to `left_out`.
fn supported_part(
    own: &ClusterConfig,
    mut object: Value,
    data_dir: &Path,
    left_out: &mut Vec<String>,
) -> Result<Loaded, Problems> {
    loop {
        let problems = match own.with_cluster_wide(&object, data_dir) {
            Ok(loaded) => return Ok(loaded),
            Err(problems) => problems,
        };
        let before = left_out.len();
        for error in &problems.errors {
            if leave_out(&mut object, error).is_some() {
                left_out.push(error.to_string());
            }
        }
        if left_out.len() == before {
            return Err(problems);
        }
    }
}

/// Removes the setting that an error is about. `None` if the others cannot do without it.
fn leave_out(object: &mut Value, error: &FieldError) -> Option<()> {
    let pointer = format!("/{}", error.path().as_str().replace(']', "").replace(['.', '['], "/"));
    if !matches!(error, FieldError::NotBuilt { .. } | FieldError::Unknown { .. }) {
        return None;
    }
    let (section, field) = pointer.rsplit_once('/')?;
    object.pointer_mut(section)?.as_object_mut()?.remove(field).map(drop)
}

/// The pod network that is installed and that `provider` would replace.
pub(super) async fn replaced_provider(client: &Client, provider: &str) -> Option<Provider> {
    let daemon_sets: Api<DaemonSet> = Api::namespaced(client.clone(), NAMESPACE);
    let networks = [
        (Provider::KubeRouter, addons::KUBE_ROUTER, "kube-router"),
        (Provider::Calico, addons::CALICO, calico::NODE),
    ];
    for (installed, stack, name) in networks {
        let Ok(Some(found)) = daemon_sets.get_metadata_opt(name).await else { continue };
        let has = |label: &str, value: &str| found.labels().get(label).is_some_and(|found| found == value);
        let is_users = installed == Provider::Calico
            && provider == Provider::Custom.as_str()
            && !has(calico::MANAGED_BY, "k0s");
        if has(STACK, stack) && !is_users {
            return (installed.as_str() != provider).then_some(installed);
        }
    }
    None
}

pub(super) fn refusal(installed: Provider, provider: &str) -> String {
    format!("cannot change CNI provider from {installed} to {provider}")
}

/// Puts problems into one line, because `kubectl get events` shows no further ones. The middle of a message that is too long for an event
/// goes: components print their flags before the reason why they stop.
fn in_one_line(problems: &str) -> String {
    let message = problems.lines().map(str::trim).collect::<Vec<_>>().join("; ").replace(":; ", ": ");
    if message.len() <= MESSAGE_BYTES_MAX {
        return message;
    }
    let half = (MESSAGE_BYTES_MAX - GAP.len()) / 2;
    let (begin, end) = (message.floor_char_boundary(half), message.ceil_char_boundary(message.len() - half));
    [&message[..begin], GAP, &message[end..]].concat()
}

/// Reports the outcome in upstream's words.
async fn report(client: &Client, object: Option<&DynamicObject>, outcome: Result<(), String>) {
    let now = Timestamp::now();
    let (type_, reason, message) = match outcome {
        Ok(()) => ("Normal", "SuccessfulReconcile", "Successfully reconciled cluster config".to_owned()),
        Err(problems) => ("Warning", "FailedReconciling", in_one_line(&problems)),
    };
    let host_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let event = Event {
        metadata: ObjectMeta { generate_name: Some(format!("{NAME}.")), ..ObjectMeta::default() },
        involved_object: ObjectReference {
            api_version: Some(API_VERSION.to_owned()),
            kind: Some(KIND.to_owned()),
            name: Some(NAME.to_owned()),
            namespace: Some(NAMESPACE.to_owned()),
            uid: object.and_then(ResourceExt::uid),
            resource_version: object.and_then(ResourceExt::resource_version),
            field_path: None,
        },
        action: Some("ConfigReconciling".to_owned()),
        event_time: Some(MicroTime(now)),
        first_timestamp: Some(Time(now)),
        last_timestamp: Some(Time(now)),
        message: Some(message),
        reason: Some(reason.to_owned()),
        reporting_component: Some("k0s-controller".to_owned()),
        reporting_instance: Some(host_name),
        type_: Some(type_.to_owned()),
        ..Event::default()
    };
    let events: Api<Event> = Api::namespaced(client.clone(), NAMESPACE);
    if let Err(error) = events.create(&PostParams::default(), &event).await {
        tracing::warn!("cannot report the state of the configuration: {}", api::reason(&error));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unsupported_settings_are_left_out_alone_and_mistakes_refuse_all() {
        let mut own = ClusterConfig::default();
        own.spec.api.address = "192.0.2.1".parse().unwrap();
        own.spec.storage.etcd.peer_address = "192.0.2.1".to_owned();
        let mut left_out = Vec::new();
        let mut load = |spec| supported_part(&own, json!({"spec": spec}), Path::new("/data"), &mut left_out);
        let spec = json!({
            "network": {"provider": "calico"},
            "scheduler": {"extraArgs": {"v": "2"}, "ofTheFuture": 1},
        });
        let spec = load(spec).unwrap().config.spec;
        assert_eq!((spec.network.provider, spec.scheduler.extra_args["v"].as_str()), (Provider::Calico, "2"));
        for range in ["nonsense", "fd00::/108"] {
            assert!(load(json!({"network": {"podCIDR": range}})).is_err());
        }
        assert_eq!(left_out.len(), 1, "{left_out:?}");
    }
}
