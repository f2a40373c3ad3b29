//! Creates the CRDs of k0s's own resources when other parts (reconcilers) request them, and notifies those parts once the API
//! serves the kinds.
//!
//! The CRDs belong to no stack, because pruning a CRD would delete its objects. An existing CRD, such as one from upstream k0s,
//! is left unchanged, except that missing fields are added to the CRD of Chart.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, PartialObjectMeta, PostParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use super::context::Context;
use crate::kubernetes::reconcile::{Cache, Decision, Describe, Failure, Part, Subject, Watches, all, api};

pub struct Definitions {
    cx: Context,
    existing: Cache<()>,
}

pub struct Facts {
    wanted: Vec<CustomResourceDefinition>,
    existing: BTreeMap<String, ()>,
    served: BTreeSet<String>,
}

#[derive(Debug)]
pub enum Step {
    Create(CustomResourceDefinition),
    /// Tells the waiting parts that the API serves the kind. The step fails as long as the kind is not served.
    Announce(CustomResourceDefinition),
}

impl Definitions {
    pub fn new(cx: Context, watches: &mut Watches) -> Definitions {
        watches.value(&cx.definitions);
        Definitions {
            existing: watches
                .cache(cx.all::<PartialObjectMeta<CustomResourceDefinition>>(), all(), |_| Some(())),
            cx,
        }
    }

    async fn extend(&self, wanted: &CustomResourceDefinition) -> kube::Result<()> {
        let all = self.cx.all::<CustomResourceDefinition>();
        let existing = all.get(&wanted.name_any()).await?;
        if let Some(patch) = super::manifests::schemas::update(&json!(existing), &json!(wanted)) {
            api::merge(&all, &wanted.name_any(), patch).await?;
        }
        Ok(())
    }
}

impl Part for Definitions {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        Subject::warning("definitions of k0s")
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let wanted = self.cx.definitions.borrow().values().map(|definition| definition()).collect();
        Ok(Facts { wanted, existing: self.existing.read()?, served: self.cx.served.borrow().clone() })
    }

    fn decide(facts: Facts, decision: &mut Decision<Step>) {
        for definition in facts.wanted {
            let subject = Subject::warning(format!("definition of {}", definition.spec.names.kind));
            if !facts.existing.contains_key(&definition.name_any()) {
                decision.step(subject, Step::Create(definition));
            } else if !facts.served.contains(&definition.name_any()) {
                decision.step(subject, Step::Announce(definition));
            }
        }
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        match step {
            Step::Create(definition) => {
                match self.cx.all().create(&PostParams::default(), definition).await {
                    Err(error) if !api::is_conflict(&error) => Err(error),
                    _ => Ok(()),
                }
            }
            Step::Announce(definition @ CustomResourceDefinition { spec, .. }) => {
                if spec.names.kind == "Chart" {
                    self.extend(definition).await.describe("cannot add the new fields to the CRD")?;
                }
                let kind = GroupVersionKind::gvk(&spec.group, &spec.versions[0].name, &spec.names.kind);
                let objects =
                    Api::<DynamicObject>::all_with(self.cx.client.clone(), &ApiResource::from_gvk(&kind));
                // List without a limit. A list with a limit would bypass the API server's cache, and so would succeed while that cache is
                // still filling and refuses other lists.
                let listed = objects.list_metadata(&ListParams::default()).await;
                listed.map(|_| self.cx.served.send_modify(|served| served.extend([definition.name_any()])))
            }
        }
        .describe("the API server does not serve this kind")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::resources::plan::Plan;

    #[test]
    fn a_definition_is_created_whenever_it_is_missing_and_announced_once() {
        for (exists, is_served, expected) in [
            (false, false, &["Create("][..]),
            (true, false, &["Announce("]),
            (true, true, &[]),
            (false, true, &["Create("]),
        ] {
            let name = |has: bool| has.then(|| Plan::definition().name_any()).into_iter();
            let existing = name(exists).map(|name| (name, ())).collect();
            Decision::of::<Definitions>(Facts {
                wanted: vec![Plan::definition()],
                existing,
                served: name(is_served).collect(),
            })
            .assert(expected);
        }
    }
}
