//! Finds the objects in the cluster that carry a stack's label, so that those no longer in their stack can be deleted.
//!
//! Invariant: a kind that cannot be listed delays no other kind, and is listed again until it answers.

use std::time::Duration;

use backoff::Backoff;
use kube::discovery::{ApiResource, Discovery, verbs};

use crate::cluster::context::Context;
use crate::kubernetes::reconcile::{Decision, Describe, Failure, Memory, Part, Subject, Watches, api};

/// Limit of kinds that are listed at the same time.
const LISTS_MAX: usize = 8;
/// Kinds whose objects get their labels from the service they belong to.
const DERIVED: [&str; 2] = ["Endpoints", "EndpointSlice"];
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

pub struct Inventory {
    cx: Context,
    /// The kinds that are still to be listed, or `None` until discovery has run.
    unlisted: Memory<Option<Vec<ApiResource>>>,
}

fn subject() -> Subject {
    Subject::warning("stacks")
        .remedy("until k0s can list these objects, it does not delete them when their manifests are removed")
}

fn is_workload(kind: &ApiResource) -> bool {
    kind.group == "apps" && kind.kind != "ControllerRevision"
}

impl Inventory {
    pub fn new(cx: Context, _: &mut Watches) -> Inventory {
        Inventory { cx, unlisted: Memory::default() }
    }
}

impl Part for Inventory {
    type Facts = Vec<ApiResource>;
    type Step = ApiResource;

    fn subject(&self) -> Subject {
        subject()
    }

    async fn observe(&self) -> Result<Vec<ApiResource>, Failure> {
        if let Some(unlisted) = self.unlisted.get().clone() {
            return Ok(unlisted);
        }
        let discovery = Discovery::new(self.cx.client.clone())
            .run_aggregated()
            .await
            .describe("cannot list the kinds of objects that the API serves")?;
        let kinds = discovery.groups().flat_map(|group| group.resources_by_stability());
        let kinds = kinds
            .filter(|(_, can)| can.supports_operation(verbs::LIST) && can.supports_operation(verbs::DELETE));
        Ok(self.unlisted.get().insert(kinds.map(|(kind, _)| kind).collect()).clone())
    }

    fn decide(mut unlisted: Vec<ApiResource>, decision: &mut Decision<ApiResource>) {
        unlisted.sort_by_key(|kind| !is_workload(kind));
        for kind in unlisted.into_iter().filter(|kind| !DERIVED.contains(&kind.kind.as_str())) {
            decision
                .step(subject().key(format!("{}.{}", kind.plural, kind.group)), kind)
                .retry(RETRY)
                .in_flight_max(LISTS_MAX);
        }
    }

    async fn act(&self, kind: &ApiResource) -> Result<(), Failure> {
        let backlog = &self.cx.backlog;
        api::optional(backlog.applier.list(kind).await)
            .describe(&format!("cannot list {} of {}", kind.plural, kind.api_version))?;
        let mut unlisted = self.unlisted.get();
        let unlisted = unlisted.get_or_insert_default();
        unlisted.retain(|other| other != kind);
        backlog.has_workloads.send_replace(!unlisted.iter().any(is_workload));
        backlog.has_inventory.send_replace(unlisted.iter().all(|kind| DERIVED.contains(&kind.kind.as_str())));
        backlog.stacks.send_modify(|_| {});
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workloads_are_listed_first_and_derived_kinds_never() {
        let kinds = [("", "Secret"), ("", "Endpoints"), ("apps", "DaemonSet")];
        let kinds = kinds.map(|(group, kind)| {
            ApiResource::from_gvk(&kube::core::GroupVersionKind::gvk(group, "v1", kind))
        });
        Decision::of::<Inventory>(kinds.into()).assert(&["DaemonSet", "Secret"]);
    }
}
