//! Finds the objects in the cluster that carry the label of a stack, so that those which have left their stack can be deleted.
//!
//! Invariant: a kind that cannot be listed delays no other kind, and is listed again until it answers.

use std::time::Duration;

use futures::{StreamExt, stream};
use kube::api::{DynamicObject, ListParams};
use kube::discovery::{ApiResource, Discovery, verbs};
use kube::{Api, ResourceExt};
use tokio::time::sleep;
use worker::status::problems::{Reporter, Severity};

use super::Applier;
use super::ledger::Id;
use crate::cluster::api;
use crate::cluster::objects::STACK;

/// Kinds that are listed at the same time.
const LISTS_MAX: usize = 8;
/// Kinds whose objects get their labels from the service they belong to.
const DERIVED: [&str; 2] = ["Endpoints", "EndpointSlice"];
/// Pause after an error; doubled with each one that follows.
const RETRY_AFTER: Duration = Duration::from_millis(500);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// Errors are reported once the pause is this long: an API server that has just started is still filling its caches.
const REPORT_FROM: Duration = Duration::from_secs(2);

impl Applier {
    /// Enters the objects of the wanted kinds in the ledger. Returns when every kind was listed.
    pub async fn take_inventory(&self, is_wanted: fn(&ApiResource) -> bool) {
        let reporter = Reporter::new("stacks");
        let mut listed: Vec<(String, String)> = Vec::new();
        let mut pause = RETRY_AFTER;
        while let Err(problem) = self.list_others(is_wanted, &mut listed).await {
            if pause >= REPORT_FROM {
                let remedy = "until that works, such objects are not deleted when they have left their stack";
                reporter.report(Severity::Warning, problem, remedy);
            }
            sleep(pause).await;
            pause = (pause * 2).min(RETRY_AFTER_MAX);
        }
        reporter.resolve();
    }

    /// Lists the wanted kinds whose group and name are not yet in `listed`, and adds them to it.
    async fn list_others(
        &self,
        is_wanted: fn(&ApiResource) -> bool,
        listed: &mut Vec<(String, String)>,
    ) -> Result<(), String> {
        let key = |resource: &ApiResource| (resource.group.clone(), resource.plural.clone());
        let discovery = Discovery::new(self.client.clone()).run_aggregated().await;
        let discovery =
            discovery.map_err(|error| format!("cannot list the kinds: {}", api::reason(&error)))?;
        let mut lists = Vec::new();
        for (resource, can) in discovery.groups().flat_map(|group| group.resources_by_stability()) {
            let is_possible = can.supports_operation(verbs::LIST) && can.supports_operation(verbs::DELETE);
            let is_derived = DERIVED.contains(&resource.kind.as_str());
            if is_possible && !is_derived && is_wanted(&resource) && !listed.contains(&key(&resource)) {
                lists.push(async move { (self.list(&resource).await, resource) });
            }
        }
        let mut failed = Vec::new();
        for (result, resource) in stream::iter(lists).buffer_unordered(LISTS_MAX).collect::<Vec<_>>().await {
            match result {
                Ok(()) => listed.push(key(&resource)),
                Err(error) => {
                    let ApiResource { plural, api_version, .. } = resource;
                    failed.push(format!("cannot list {plural} of {api_version}: {}", api::reason(&error)));
                }
            }
        }
        failed.sort();
        if failed.is_empty() { Ok(()) } else { Err(failed.join("; ")) }
    }

    pub async fn list(&self, resource: &ApiResource) -> kube::Result<()> {
        let api: Api<DynamicObject> = Api::all_with(self.client.clone(), resource);
        let objects = api.list_metadata(&ListParams::default().labels(STACK).match_any()).await?;
        for object in objects.iter().filter(|object| object.owner_references().is_empty()) {
            let Some(stack) = object.labels().get(STACK) else { continue };
            let ApiResource { group, kind, .. } = resource.clone();
            let id = Id { group, kind, name: object.name_any(), namespace: object.namespace() };
            self.ledger().suspect(&id, stack, resource);
            self.found.notify_one();
        }
        Ok(())
    }
}
