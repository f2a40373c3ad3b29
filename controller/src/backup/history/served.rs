//! Finds the API version under which an API server serves a stored resource.

use std::collections::BTreeMap;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DynamicObject, GroupVersionKind};
use kube::discovery::{ApiResource, Discovery};
use kube::{Api, Client};
use serde_json::Value;
use tokio::sync::OnceCell;

use super::manifest;
use super::names::{Name, is_custom};
use crate::kubernetes::reconcile::{Memory, api};

pub struct Served {
    client: Client,
    /// The built-in resources, by their plural name.
    built_in: OnceCell<BTreeMap<String, ApiResource>>,
    /// The custom resources that were looked up so far.
    custom: Memory<BTreeMap<String, Kind>>,
}

#[derive(Clone)]
pub struct Kind {
    /// The resource in its preferred version. A custom resource prefers its storage version, if that version is served.
    pub resource: ApiResource,
    /// The served versions of a custom resource. Each maps to true if that version has a status subresource.
    versions: Option<BTreeMap<String, bool>>,
    pub has_webhook: bool,
}

impl Served {
    pub fn new(client: Client) -> Served {
        Served { client, built_in: OnceCell::new(), custom: Memory::default() }
    }

    /// Returns the API of a resource in `namespace`, or in all namespaces if `namespace` is empty.
    pub fn api(&self, resource: &ApiResource, namespace: &str) -> Api<DynamicObject> {
        match namespace {
            "" => Api::all_with(self.client.clone(), resource),
            _ => Api::namespaced_with(self.client.clone(), namespace, resource),
        }
    }

    /// Looks up a resource, which is written as in [`Name::resource`]. Returns `None` if the server does not serve it.
    pub async fn kind(&self, resource: &str) -> kube::Result<Option<Kind>> {
        if is_custom(resource) {
            return self.defined(resource).await;
        }
        let found = self
            .built_in
            .get_or_try_init(|| self.discover())
            .await?
            .get(resource.split('.').next().unwrap_or_default());
        Ok(found.map(|resource| Kind { resource: resource.clone(), versions: None, has_webhook: false }))
    }

    /// The object as it is now.
    pub async fn get(&self, resource: &ApiResource, name: &Name) -> kube::Result<Option<Value>> {
        let found =
            api::optional(self.api(resource, &name.namespace).get(&api::path_segment(&name.name)).await)?;
        Ok(found.map(|object| serde_json::json!(object)))
    }

    /// Prepares an old object for `kubectl apply` to this server.
    pub async fn fit(&self, name: &Name, object: &mut Value) -> Result<(), String> {
        let failed = |error| api::reason(&error);
        let Some(kind) = self.kind(&name.resource).await.map_err(failed)? else { return Ok(()) };
        let resource = kind.convert(object)?;
        if ["apps", "batch"].contains(&resource.group.as_str()) {
            manifest::cancel_added(
                object,
                &self.get(&resource, name).await.map_err(failed)?.unwrap_or_default(),
            );
        }
        Ok(())
    }

    /// Lists the built-in resources. Extensions may use the same plural names, so this reads only the API groups that
    /// the API server labels as built in.
    async fn discover(&self) -> kube::Result<BTreeMap<String, ApiResource>> {
        let services =
            ApiResource::from_gvk(&GroupVersionKind::gvk("apiregistration.k8s.io", "v1", "APIService"));
        let own =
            kube::api::ListParams::default().labels("kube-aggregator.kubernetes.io/automanaged=onstart");
        let own = self.api(&services, "").list(&own).await?;
        let groups: Vec<_> = own
            .iter()
            .map(|service| service.data["spec"]["group"].as_str().unwrap_or_default())
            .chain([&*services.group])
            .collect();
        let mut all = BTreeMap::new();
        // Events exist in two API groups. They are stored in the format of the group whose name comes first in the alphabet.
        for group in
            Discovery::new(self.client.clone()).filter(&groups).run_aggregated().await?.groups_alphabetical()
        {
            for (resource, _) in group.resources_by_stability() {
                all.entry(resource.plural.clone()).or_insert(resource);
            }
        }
        Ok(all)
    }

    async fn defined(&self, name: &str) -> kube::Result<Option<Kind>> {
        if let Some(known) = self.custom.get().get(name) {
            return Ok(Some(known.clone()));
        }
        let Some(definition) =
            Api::<CustomResourceDefinition>::all(self.client.clone()).get_opt(name).await?
        else {
            return Ok(None);
        };
        let spec = &definition.spec;
        let served = definition.spec.versions.iter().filter(|version| version.served);
        let Some(version) = served.clone().max_by_key(|version| version.storage) else { return Ok(None) };
        let versions = served.map(|version| {
            (version.name.clone(), version.subresources.as_ref().is_some_and(|has| has.status.is_some()))
        });
        let kind = Kind {
            resource: ApiResource::from_gvk_with_plural(
                &GroupVersionKind::gvk(&spec.group, &version.name, &spec.names.kind),
                &spec.names.plural,
            ),
            versions: Some(versions.collect()),
            has_webhook: spec.conversion.as_ref().is_some_and(|conversion| conversion.strategy == "Webhook"),
        };
        self.custom.get().insert(name.to_owned(), kind.clone());
        Ok(Some(kind))
    }
}

impl Kind {
    /// Changes a custom resource to a served API version if necessary, as the API server would. Returns the API of
    /// the object's resulting version.
    pub fn convert(&self, object: &mut Value) -> Result<ApiResource, String> {
        let api_version = object["apiVersion"].as_str().unwrap_or_default().to_owned();
        let version = api_version.rsplit('/').next().unwrap_or_default().to_owned();
        if self.versions.as_ref().is_none_or(|served| served.contains_key(&version)) {
            return Ok(ApiResource { version, api_version, ..self.resource.clone() });
        }
        if self.has_webhook {
            return Err(format!(
                "{api_version} is no longer served, and only the conversion webhook can convert the object. Enable that version in the \
                 CustomResourceDefinition again"
            ));
        }
        object["apiVersion"] = self.resource.api_version.clone().into();
        Ok(self.resource.clone())
    }

    /// True if `status` is an ordinary field of this custom resource, and not a subresource.
    pub fn has_plain_status(&self, resource: &ApiResource) -> bool {
        self.versions.as_ref().is_some_and(|served| served.get(&resource.version) == Some(&false))
    }
}
