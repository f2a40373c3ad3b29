//! Applies the objects of a stack, and deletes (prunes) objects that are no longer in its manifests.
//!
//! ```text
//! apply:  definitions of custom resources ─► namespaces ─► other objects of the cluster ─► objects in namespaces
//! prune:  objects in namespaces ─► objects of the cluster
//! ```
//! Invariant: an object is deleted only if it carries the stack's label and no stack declares or needs it. An object that fails
//! or hangs does not block the others. Several stacks may be applied at the same time. Callers prune a stack only after all of
//! its objects were applied.

mod kinds;
mod ledger;
mod write;

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DeleteParams, DynamicObject, ListParams, Preconditions};
use kube::discovery::ApiResource;
use kube::runtime::wait::{await_condition, conditions};
use kube::{Api, Client, ResourceExt};
use tokio::time::timeout;

use crate::cluster::addons::CALICO_DEFINITIONS;
use crate::cluster::objects::{CHECKSUM, Manifest, STACK};
use crate::kubernetes::reconcile::{Failure, api};
use kinds::{Kind, Kinds};
use ledger::{Id, Ledger};
use write::Written;

/// Time limit for a new CRD to become established (as in upstream k0s).
const ESTABLISHED_WITHIN: Duration = Duration::from_secs(5);
/// Objects and stacks are applied in order. If an object or a stack takes longer than this, the next one starts concurrently.
pub const TURN: Duration = Duration::from_secs(2);
/// Limit of concurrent writes for one stack. Further objects wait.
const WRITES_MAX: usize = 16;
/// Namespaces that Kubernetes either refuses to delete, or creates again.
const PERMANENT: [&str; 4] = ["default", "kube-node-lease", "kube-public", "kube-system"];

pub struct Applier {
    client: Client,
    ledger: Mutex<Ledger>,
}

/// Result of [`Applier::prune`].
#[derive(Debug, Default)]
pub struct Pruned {
    pub errors: Vec<String>,
    /// Stacks that must be applied again, to take over objects from the pruned stack.
    pub heirs: BTreeSet<String>,
    /// Version of the ledger (the applier's list of each stack's objects) when the pruning began.
    pub version: u64,
}

/// Returns true for Calico's CRDs, which are only extended and never replaced or deleted: the existing CRDs may validate fields,
/// and their objects store the addresses of all pods.
fn is_only_extended(stack: &str, id: &Id) -> bool {
    stack == CALICO_DEFINITIONS && id.is_definition()
}

impl Applier {
    pub fn new(client: Client) -> Applier {
        Applier { client, ledger: Mutex::default() }
    }

    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("no holder of the lock panics")
    }

    /// Lists the objects of this kind that carry a stack's label, and adds them to the ledger.
    pub async fn list(&self, resource: &ApiResource) -> kube::Result<()> {
        let api: Api<DynamicObject> = Api::all_with(self.client.clone(), resource);
        let objects = api.list_metadata(&ListParams::default().labels(STACK).match_any()).await?;
        for object in objects.iter().filter(|object| object.owner_references().is_empty()) {
            let Some(stack) = object.labels().get(STACK) else { continue };
            let ApiResource { group, kind, .. } = resource.clone();
            let id = Id { group, kind, name: object.name_any(), namespace: object.namespace() };
            self.ledger().suspect(&id, stack, resource);
        }
        Ok(())
    }

    /// Creates or updates the objects. Returns an error message for each object that failed, beginning with the object's name.
    pub async fn apply(&self, stack: &str, manifests: &[Manifest]) -> Vec<String> {
        let mut kinds = Kinds::new(self.client.clone());
        let mut errors = Vec::new();
        let (definitions, others): (Vec<_>, Vec<_>) =
            manifests.iter().partition(|manifest| Id::of(manifest).is_definition());
        for manifests in [definitions, others] {
            let mut known = Vec::new();
            for manifest in manifests {
                match kinds.find(&manifest.types).await {
                    Ok(kind) => known.push((kind, manifest)),
                    Err(reason) => errors.push(manifest.error(&reason)),
                }
            }
            known.sort_by_key(|(kind, manifest)| (kind.is_namespaced, manifest.types.kind != "Namespace"));
            let mut writes = FuturesUnordered::new();
            let mut results = Vec::new();
            for (kind, manifest) in known {
                if writes.len() == WRITES_MAX {
                    results.extend(writes.next().await);
                }
                writes.push(async move { (manifest, self.apply_object(stack, &kind, manifest).await) });
                results.extend(timeout(TURN, writes.next()).await.unwrap_or_default());
            }
            results.extend(writes.collect::<Vec<_>>().await);
            for (manifest, result) in results {
                match result {
                    Ok(Written::Changed) if Id::of(manifest).is_definition() => kinds.expect_new(),
                    Ok(_) => {}
                    Err(reason) => errors.push(manifest.error(&reason)),
                }
            }
        }
        errors.sort();
        errors
    }

    /// The changes that applying and pruning a stack would make.
    pub async fn differences(&self, stack: &str, manifests: &[Manifest]) -> Result<Vec<String>, Failure> {
        let leftovers = self.ledger().leftovers(stack);
        let mut found: Vec<_> = leftovers.iter().map(|(id, _)| format!("delete {id}")).collect();
        let mut kinds = Kinds::new(self.client.clone());
        for manifest in manifests {
            let mut id = Id::of(manifest);
            let mut live = None;
            if let Ok(kind) = kinds.find(&manifest.types).await {
                id.namespace.take_if(|_| !kind.is_namespaced);
                live = api::optional(
                    self.api(&kind.resource, &id).get_metadata(&api::path_segment(&id.name)).await,
                )?;
            }
            match live {
                None => found.push(format!("create {id}")),
                Some(live) if live.annotations().get(CHECKSUM) == Some(&manifest.checksum) => {}
                Some(_) if self.ledger().stacks_with(&id).count() > 1 => {}
                Some(_) => found.push(format!("change {id}")),
            }
        }
        Ok(found)
    }

    async fn apply_object(&self, stack: &str, kind: &Kind, manifest: &Manifest) -> Result<Written, String> {
        let mut id = Id::of(manifest);
        id.namespace = id.namespace.filter(|_| kind.is_namespaced);
        // Record the object in the ledger (the list of each stack's objects) first, because a failed request may still have created it.
        self.ledger().suspect(&id, stack, &kind.resource);
        let api = self.api(&kind.resource, &id);
        let written = match is_only_extended(stack, &id) {
            true => write::definition(&api, manifest).await?,
            false => write::object(&api, manifest).await?,
        };
        self.ledger().record(&id, stack, &kind.resource);
        if written == Written::Unchanged {
            return Ok(written);
        }
        for other in self.ledger().stacks_with(&id).filter(|other| *other != stack) {
            tracing::warn!(
                "{id} is in the stacks {other} and {stack}; the version from {stack} is now applied"
            );
        }
        if id.is_definition() {
            let definitions: Api<CustomResourceDefinition> = Api::all(self.client.clone());
            let established = await_condition(definitions, &id.name, conditions::is_crd_established());
            timeout(ESTABLISHED_WITHIN, established)
                .await
                .map_err(|_| {
                    format!(
                        "the CRD is not established (served by the API server) after {ESTABLISHED_WITHIN:?}"
                    )
                })?
                .map_err(|error| error.to_string())?;
        }
        Ok(written)
    }

    /// Deletes the objects that carry the stack's label and are no longer in its manifests.
    pub async fn prune(&self, stack: &str) -> Pruned {
        let mut pruned = Pruned { version: self.ledger().version(), ..Pruned::default() };
        let leftovers = self.ledger().leftovers(stack);
        for (id, resource) in leftovers {
            match self.delete(stack, &id, &resource).await {
                Ok(()) => pruned.heirs.extend(self.ledger().stacks_with(&id).map(str::to_owned)),
                Err(error) => pruned.errors.push(format!("cannot delete {id}: {}", api::reason(&error))),
            }
        }
        pruned
    }

    /// Deletes an object, unless it now has another owner. An object that a stack declares or needs is kept, and the ledger still
    /// lists it as a leftover (an object that is no longer in its stack's manifests).
    async fn delete(&self, stack: &str, id: &Id, resource: &ApiResource) -> kube::Result<()> {
        let api = self.api(resource, id);
        let name = api::path_segment(&id.name);
        let is_permanent =
            id.is_namespace() && PERMANENT.contains(&id.name.as_str()) || is_only_extended(stack, id);
        let live = api::optional(api.get(&name).await)?.filter(|live| {
            let is_labelled = live.labels().get(STACK).is_some_and(|label| label == stack);
            is_labelled && live.owner_references().is_empty() && !is_permanent
        });
        if let Some(live) = live {
            if self.ledger().stacks_with(id).next().is_some() {
                return Ok(());
            }
            if self.ledger().is_needed(id, &live.data) {
                tracing::debug!(
                    "{id} is no longer in stack {stack}, but is kept while objects of a stack need it"
                );
                return Ok(());
            }
            let uid = Preconditions { uid: live.uid(), resource_version: None };
            let parameters = DeleteParams { preconditions: Some(uid), ..DeleteParams::foreground() };
            api::optional(api.delete(&name, &parameters).await)?;
            tracing::info!("deleted {id}, which is no longer in stack {stack}");
        }
        self.ledger().forget(id, stack);
        Ok(())
    }

    fn api(&self, resource: &ApiResource, id: &Id) -> Api<DynamicObject> {
        match &id.namespace {
            Some(name) => Api::namespaced_with(self.client.clone(), &api::path_segment(name), resource),
            None => Api::all_with(self.client.clone(), resource),
        }
    }
}

/// Combines the errors of a stack into one failure. Returns `Ok` if there are none.
pub fn summary(errors: &[String]) -> Result<(), Failure> {
    /// Errors beyond this number are only counted.
    const SHOWN_MAX: usize = 5;
    match errors.split_at_checked(SHOWN_MAX) {
        _ if errors.is_empty() => Ok(()),
        Some((shown, more @ [_, ..])) => Err(format!("{}; and {} more", shown.join("; "), more.len()).into()),
        _ => Err(errors.join("; ").into()),
    }
}
