//! Dynamic configuration: the cluster-wide settings are an object in the API, and every controller follows its changes.
//!
//! Invariant: an invalid object changes nothing, even at startup. An unsupported setting is skipped, and the other settings
//! still apply. Every controller reports the outcome as an event on the object, which `k0s config status` shows. Without
//! dynamic configuration, `k0s.yaml` is used and its outcome is reported once.

pub(crate) mod dns_address;
mod event;
mod first;
pub(crate) mod ranges;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::api::DynamicObject;
use kube::core::GroupVersionKind;
use kube::discovery::ApiResource;
use kube::{Api, Client, ResourceExt};
use serde_json::Value;

pub use self::first::FirstConfiguration;
use super::addons::pod_network::{refusal, replaced_provider};
use super::context::Context;
use super::desired::ObjectState;
use crate::config::{FieldError, K0sConfig, LoadedConfig, Problems, Provider};
use crate::kubernetes::reconcile::{Decision, Describe, Failure, Memory, Part, Subject, Watches, api, named};

/// Upstream's name of the stack that contains the ClusterConfig CRD.
pub const DEFINITION_STACK: &str = "api-config";
const NAME: &str = "k0s";
const NAMESPACE: &str = "kube-system";
const API_VERSION: &str = "k0s.k0sproject.io/v1beta1";
const KIND: &str = "ClusterConfig";
const PROVIDER: &str = "/spec/network/provider";
const SUBJECT: &str = "the ClusterConfig object";

fn objects(client: &Client) -> Api<DynamicObject> {
    let kind = GroupVersionKind::gvk("k0s.k0sproject.io", "v1beta1", KIND);
    Api::namespaced_with(client.clone(), NAMESPACE, &ApiResource::from_gvk(&kind))
}

/// Publishes the configuration that results from combining the ClusterConfig object with this controller's own settings.
pub struct Configuration {
    cx: Context,
    published: Memory<Option<Content>>,
    reported: Memory<Option<Content>>,
}

/// The object's uid and generation. The uid is needed because the generation of a recreated object starts at 1 again.
type Content = (Option<String>, Option<i64>);

#[derive(Default)]
pub struct Facts {
    own: Arc<K0sConfig>,
    data_dir: PathBuf,
    is_dynamic: bool,
    object: Option<DynamicObject>,
    /// The network provider that the configuration asks for. `replaced` is the installed provider that it would replace.
    provider: String,
    replaced: Option<Provider>,
    refusal: Option<String>,
    published: Option<Content>,
    reported: Option<Content>,
}

#[derive(Debug)]
pub enum Step {
    Publish(Content, Box<LoadedConfig>),
    /// Publishes the state that the ClusterConfig object had when it was first read. Afterwards, only a valid object changes that state.
    Settle(ObjectState),
    Report(Result<(), String>, Content, ObjectReference),
    ReportRefusal(String, ObjectReference),
}

fn content(object: &DynamicObject) -> Content {
    (object.uid(), object.metadata.generation)
}

impl Configuration {
    pub fn new(cx: Context, watches: &mut Watches) -> Configuration {
        if cx.settings.has_dynamic_config {
            watches.cache(objects(&cx.client), named(NAME), |object| Some(content(&object)));
            watches.value(&cx.refusal);
        }
        Configuration { cx, published: Memory::default(), reported: Memory::default() }
    }
}

impl Part for Configuration {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let cx = &self.cx;
        let is_dynamic = self.cx.settings.has_dynamic_config;
        let object = match is_dynamic {
            true => api::optional(objects(&cx.client).get(NAME).await).describe("cannot read it")?,
            false => None,
        };
        let provider = object.as_ref().map_or(cx.own.spec.network.provider.as_str(), |object| {
            let named = object.data.pointer(PROVIDER).and_then(Value::as_str).filter(|name| !name.is_empty());
            named.unwrap_or(Provider::KubeRouter.as_str())
        });
        let replaced =
            replaced_provider(&cx.client, provider).await.describe("cannot read the pod network")?;
        Ok(Facts {
            own: Arc::clone(&cx.own),
            data_dir: cx.settings.paths.data_dir.clone(),
            is_dynamic,
            provider: provider.to_owned(),
            replaced: replaced.filter(|_| is_dynamic || !cx.settings.disables("network-provider")),
            object,
            refusal: cx.refusal.borrow().clone(),
            published: self.published.get().clone(),
            reported: self.reported.get().clone(),
        })
    }

    fn decide(facts: Facts, decision: &mut Decision<Step>) {
        let subject = |key| Subject::warning(SUBJECT).key(key);
        let object = facts.object.as_ref();
        let uid = object.and_then(ResourceExt::uid);
        let resource_version = object.and_then(ResourceExt::resource_version);
        let reference = ObjectReference { uid, resource_version, ..ObjectReference::default() };
        if let Some(reason) = facts.refusal.clone() {
            decision.step(subject("refusal"), Step::ReportRefusal(reason, reference.clone()));
        }
        let content = object.map(content).unwrap_or_default();
        let mistake = Subject::error(SUBJECT).remedy("change it with `k0s config edit`");
        let mut left_out = Vec::new();
        let outcome = match object.map(|object| load(&facts, object.data.clone(), &mut left_out)) {
            // The object is missing, so keep the last configuration. In a new cluster it will be created from a `k0s.yaml`.
            None if facts.is_dynamic => {
                decision.step(subject("state"), Step::Settle(ObjectState::Used));
                return;
            }
            None => facts.replaced.map_or(Ok(()), |installed| Err(refusal(installed, &facts.provider))),
            Some(Err(problems)) => {
                decision.step(subject("state"), Step::Settle(ObjectState::Unusable));
                decision
                    .problem(mistake, format!("it has no effect: {}", super::events::in_one_line(&problems)));
                Err(problems)
            }
            Some(Ok(loaded)) => {
                if facts.published.as_ref() != Some(&content) {
                    decision.step(subject("state"), Step::Publish(content.clone(), Box::new(loaded)));
                }
                let refusals = (!left_out.is_empty()).then(|| left_out.join("; "));
                refusals
                    .inspect(|refusals| {
                        decision.problem(mistake, format!("{refusals}; all other settings apply"))
                    })
                    .map_or(Ok(()), Err)
            }
        };
        if facts.reported.as_ref() != Some(&content) {
            decision.step(subject("event"), Step::Report(outcome, content, reference));
        }
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        const FAILURE: &str = "cannot report the state of the configuration";
        let cx = &self.cx;
        match step {
            Step::Publish(content, loaded) => {
                loaded.warnings.iter().for_each(|warning| tracing::warn!("{}", warning.message));
                cx.desired.send_if_modified(|desired| {
                    let is_new = *desired.config != loaded.config || desired.object != ObjectState::Used;
                    if is_new {
                        (desired.config, desired.object) =
                            (Arc::new(loaded.config.clone()), ObjectState::Used);
                    }
                    is_new
                });
                *self.published.get() = Some(content.clone());
            }
            Step::Settle(state) if cx.desired.borrow().object == ObjectState::Unread => {
                cx.desired.send_modify(|desired| desired.object = *state)
            }
            Step::Settle(_) => {}
            Step::Report(outcome, content, object) => {
                event::report(&cx.client, object, outcome).await.describe(FAILURE)?;
                *self.reported.get() = Some(content.clone());
            }
            Step::ReportRefusal(reason, object) => {
                event::report(&cx.client, object, &Err(reason.clone())).await.describe(FAILURE)?;
                cx.refusal.send_if_modified(|last| last.take_if(|last| last == reason).is_some());
            }
        }
        Ok(())
    }
}

/// Loads the configuration from the object, and adds each skipped setting to `left_out`.
fn load(facts: &Facts, mut object: Value, left_out: &mut Vec<String>) -> Result<LoadedConfig, String> {
    if let Some(installed) = facts.replaced {
        match object.pointer_mut(PROVIDER) {
            Some(field) if installed == Provider::KubeRouter => *field = installed.as_str().into(),
            // An installed Calico cannot be kept by skipping the changed provider. Calico's settings may have been removed from the
            // object too, and their defaults may describe a different network.
            _ => return Err(refusal(installed, &facts.provider)),
        }
        left_out.push(refusal(installed, &facts.provider));
    }
    supported_part(&facts.own, object, &facts.data_dir, left_out).map_err(|problems| problems.to_string())
}

/// Loads the object without the settings that this release does not support or know, and adds those to `left_out`.
fn supported_part(
    own: &K0sConfig,
    mut object: Value,
    data_dir: &Path,
    left_out: &mut Vec<String>,
) -> Result<LoadedConfig, Problems> {
    let mut loaded = own.with_cluster_wide(&object, data_dir);
    while let Err(problems) = &loaded {
        let before = left_out.len();
        left_out.extend(
            problems
                .errors
                .iter()
                .filter(|error| leave_out(&mut object, error).is_some())
                .map(ToString::to_string),
        );
        if left_out.len() == before {
            break;
        }
        loaded = own.with_cluster_wide(&object, data_dir);
    }
    loaded
}

/// Removes the unsupported or unknown setting that `error` is about. Returns `None` if the error is of another kind, or if
/// nothing was removed.
fn leave_out(object: &mut Value, error: &FieldError) -> Option<()> {
    let pointer = format!("/{}", error.path().as_str().replace(']', "").replace(['.', '['], "/"));
    if !matches!(error, FieldError::NotBuilt { .. } | FieldError::Unknown { .. }) {
        return None;
    }
    let (section, field) = pointer.rsplit_once('/')?;
    object.pointer_mut(section)?.as_object_mut()?.remove(field).map(drop)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unsupported_setting_is_skipped_but_a_mistake_refuses_the_whole_object() {
        let mut own = K0sConfig::default();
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

    #[test]
    fn only_a_valid_object_is_published_and_each_is_reported_once() {
        let mut own = K0sConfig::default();
        own.spec.api.address = "192.0.2.1".parse().unwrap();
        own.spec.storage.etcd.peer_address = "192.0.2.1".to_owned();
        for (network, replaced, is_known, expected) in [
            (None, None, false, &["Settle(Used)"][..]),
            (Some(json!({})), None, false, &["Publish(", "Report(Ok"]),
            (Some(json!({})), None, true, &[]),
            (
                Some(json!({"podCIDR": "x"})),
                None,
                false,
                &["Settle(Unusable)", "Report(Err", "it has no effect"],
            ),
            (
                Some(json!({"provider": "calico"})),
                Some(Provider::KubeRouter),
                false,
                &["provider: KubeRouter", "Report(Err", "all other settings apply"],
            ),
            (
                Some(json!({})),
                Some(Provider::Calico),
                true,
                &["Settle(Unusable)", "cannot change CNI provider"],
            ),
        ] {
            let object = network.map(|network| {
                serde_json::from_value(json!({"metadata": {}, "spec": {"network": network}})).unwrap()
            });
            let [published, reported] = [(); 2].map(|()| is_known.then(Content::default));
            let facts = Facts {
                own: Arc::new(own.clone()),
                data_dir: "/data".into(),
                is_dynamic: true,
                object,
                replaced,
                published,
                reported,
                ..Facts::default()
            };
            Decision::of::<Configuration>(facts).assert(expected);
        }
    }
}
