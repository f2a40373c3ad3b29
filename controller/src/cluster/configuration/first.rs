//! Creates the ClusterConfig object from the leader's `k0s.yaml`, unless the object exists.
//!
//! Each leader does this only once. `kubectl replace --force` deletes the object for a moment, and it must not be recreated from
//! a `k0s.yaml` that may be older than the deleted object.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::PostParams;
use kube::runtime::wait::{Condition, conditions};

use super::{NAME, SUBJECT, objects};
use crate::cluster::context::Context;
use crate::cluster::helm::passwords;
use crate::config::K0sConfig;
use crate::kubernetes::reconcile::{
    Cache, Decision, Describe, Failure, Memory, Part, Subject, Watches, named,
};

pub struct FirstConfiguration {
    cx: Context,
    /// Contains the ClusterConfig CRD once it is established. A stack creates that CRD.
    definition: Cache<()>,
    has_existed: Memory<bool>,
}

pub struct Facts {
    is_defined: bool,
    has_existed: bool,
}

impl FirstConfiguration {
    pub fn new(cx: Context, watches: &mut Watches) -> FirstConfiguration {
        let established = |definition: CustomResourceDefinition| {
            conditions::is_crd_established().matches_object(Some(&definition)).then_some(())
        };
        let definition = watches.cache(cx.all(), named("clusterconfigs.k0s.k0sproject.io"), established);
        FirstConfiguration { cx, definition, has_existed: Memory::default() }
    }
}

impl Part for FirstConfiguration {
    type Facts = Facts;
    type Step = ();

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        Ok(Facts { is_defined: self.definition.only()?.is_some(), has_existed: *self.has_existed.get() })
    }

    fn decide(facts: Facts, decision: &mut Decision<()>) {
        if facts.is_defined && !facts.has_existed {
            decision.step(Subject::warning(SUBJECT), ());
        }
    }

    async fn act(&self, (): &()) -> Result<(), Failure> {
        let objects = objects(&self.cx.client);
        if objects.get_opt(NAME).await.describe("cannot read it")?.is_none() {
            let mut config = K0sConfig::clone(&self.cx.own);
            passwords::move_out(&self.cx, &mut config.spec.extensions.helm)
                .await
                .describe("cannot store its passwords")?;
            let object =
                serde_json::from_value(config.to_cluster_wide()).expect("it has the form of every object");
            objects.create(&PostParams::default(), &object).await.describe("cannot create it")?;
            tracing::info!("created the ClusterConfig object from this controller's configuration");
        }
        *self.has_existed.get() = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_object_is_created_once_when_its_kind_exists() {
        for (is_defined, has_existed, steps) in [(false, false, 0), (true, false, 1), (true, true, 0)] {
            assert_eq!(
                Decision::of::<FirstConfiguration>(Facts { is_defined, has_existed }).steps().len(),
                steps
            );
        }
    }
}
