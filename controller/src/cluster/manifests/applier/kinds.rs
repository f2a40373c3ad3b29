//! Finds the API resource for a manifest's kind. Results are cached for only one attempt to apply a stack, because CRDs change.

use std::collections::HashMap;
use std::time::Duration;

use kube::Client;
use kube::core::TypeMeta;
use kube::core::gvk::GroupVersion;
use kube::discovery::{self, ApiResource, Scope};
use tokio::time::{Instant, sleep};

use crate::kubernetes::reconcile::api;

/// The API server publishes a new kind a moment after its definition is established.
const PUBLISHED_WITHIN: Duration = Duration::from_secs(5);
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(200);

pub struct Kinds {
    client: Client,
    /// The discovered kinds by `apiVersion`.
    versions: HashMap<String, Result<Vec<Kind>, String>>,
    /// Until this time, discovery is repeated if a kind is missing.
    patient_until: Instant,
}

#[derive(Debug, Clone)]
pub struct Kind {
    pub resource: ApiResource,
    pub is_namespaced: bool,
}

impl Kinds {
    pub fn new(client: Client) -> Kinds {
        Kinds { client, versions: HashMap::new(), patient_until: Instant::now() }
    }

    /// Makes `find` wait briefly for missing kinds. Call this after applying a CRD.
    pub fn expect_new(&mut self) {
        self.patient_until = Instant::now() + PUBLISHED_WITHIN;
    }

    pub async fn find(&mut self, types: &TypeMeta) -> Result<Kind, String> {
        let version = &types.api_version;
        while self.known(types).await?.is_none() && Instant::now() < self.patient_until {
            self.versions.remove(version);
            sleep(ASK_AGAIN_AFTER).await;
        }
        let hint = if version.starts_with("helm.k0sproject.io/") {
            ": the kind does not exist if k0s runs with --disable-components=helm"
        } else {
            ""
        };
        self.known(types)
            .await?
            .ok_or_else(|| format!("the API server does not know this kind ({version}){hint}"))
    }

    async fn known(&mut self, TypeMeta { api_version, kind }: &TypeMeta) -> Result<Option<Kind>, String> {
        if !self.versions.contains_key(api_version) {
            let kinds = self.discover(api_version).await.map_err(|error| api::reason(&error));
            self.versions.insert(api_version.clone(), kinds);
        }
        Ok(self.versions[api_version].as_ref()?.iter().find(|known| known.resource.kind == *kind).cloned())
    }

    async fn discover(&self, api_version: &str) -> kube::Result<Vec<Kind>> {
        let Ok(version) = api_version.parse::<GroupVersion>() else { return Ok(Vec::new()) };
        let group = api::optional(discovery::pinned_group(&self.client, &version).await)?;
        let resources = group.map(|group| group.recommended_resources()).unwrap_or_default();
        let kinds = resources
            .into_iter()
            .map(|(resource, can)| Kind { resource, is_namespaced: can.scope == Scope::Namespaced });
        Ok(kinds.collect())
    }
}
