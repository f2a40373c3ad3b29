//! The Chart object, with upstream's names.

use kube::api::DynamicObject;
use kube::discovery::ApiResource;
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::cluster::untyped::{Definition, object, of_type};

pub const NAMESPACE: &str = "kube-system";
pub const FINALIZER: &str = "helm.k0sproject.io/uninstall-helm-release";
/// Annotation with the [`Chart::digest`] that is deployed. It is empty from the start of an operation until one succeeds.
pub const DEPLOYED: &str = "helm.k0sproject.io/deployed";
/// Annotation with `NAMESPACE/NAME` of a release that this object has begun to install, and so may uninstall.
pub const CREATED: &str = "helm.k0sproject.io/created";

pub const DEFINITION: Definition = Definition {
    group: "helm.k0sproject.io",
    version: "v1beta1",
    kind: "Chart",
    is_namespaced: true,
    columns: &[
        ("Version", ".status.version"),
        ("Namespace", ".status.namespace"),
        ("Error", ".status.error"),
    ],
    schema,
};

pub fn resource() -> ApiResource {
    DEFINITION.resource()
}

pub fn objects(client: &Client) -> Api<DynamicObject> {
    Api::namespaced_with(client.clone(), NAMESPACE, &resource())
}

fn schema() -> Value {
    let secret = object(&[], json!({"secretRef": object(&["name", "namespace"], json!({}))}));
    let repository = object(
        &["url", "username", "password", "caFile", "certFile", "keyFile"],
        json!({"insecure": of_type("boolean"), "configFrom": secret}),
    );
    let spec = object(
        &["chartName", "releaseName", "values", "version", "namespace", "timeout"],
        json!({"forceUpgrade": of_type("boolean"), "order": of_type("integer"), "repository": repository}),
    );
    let status = object(
        &["releaseName", "version", "appVersion", "namespace", "updated", "valuesHash", "error"],
        json!({"revision": of_type("integer")}),
    );
    object(&[], json!({"spec": spec, "status": status}))
}

#[derive(Clone)]
pub struct Chart(pub DynamicObject);

pub fn sha256(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

impl Chart {
    pub fn name(&self) -> String {
        self.0.name_any()
    }

    /// Empty if the field is missing.
    pub fn spec(&self, field: &str) -> &str {
        self.0.data["spec"][field].as_str().unwrap_or_default()
    }

    pub fn status(&self, field: &str) -> &str {
        self.0.data["status"][field].as_str().unwrap_or_default()
    }

    pub fn order(&self) -> i64 {
        self.0.data["spec"]["order"].as_i64().unwrap_or_default()
    }

    pub fn is_deleted(&self) -> bool {
        self.0.metadata.deletion_timestamp.is_some()
    }

    /// Name and namespace of the release: those that it has, else those that it shall get.
    pub fn release(&self) -> (String, String) {
        let first = |field, default: &str| {
            let known = [self.status(field), self.spec(field)].into_iter().find(|text| !text.is_empty());
            known.unwrap_or(default).to_owned()
        };
        (first("releaseName", &self.name()), first("namespace", "default"))
    }

    /// Name and namespace of the release that this object has deployed or begun to install.
    pub fn own_release(&self) -> Option<(String, String)> {
        if !self.status("releaseName").is_empty() {
            return Some(self.release());
        }
        let (namespace, name) = self.0.annotations().get(CREATED)?.split_once('/')?;
        Some((name.to_owned(), namespace.to_owned()))
    }

    /// The name of another object to which this one must leave its release.
    pub fn rival(&self, all: &[Chart]) -> Option<String> {
        let rank = |chart: &Chart| (chart.is_deleted(), chart.own_release().is_none(), chart.name());
        let is_rival = |other: &&Chart| other.release() == self.release() && rank(other) < rank(self);
        all.iter().filter(|other| !other.is_deleted()).find(is_rival).map(Chart::name)
    }

    /// Of all that makes the release what it is.
    pub fn digest(&self) -> String {
        sha256(&format!(
            "{:?}",
            ["chartName", "version", "values", "releaseName", "namespace"].map(|field| self.spec(field))
        ))
    }

    /// As upstream computes it.
    pub fn values_hash(&self) -> String {
        sha256(&[self.spec("releaseName"), self.spec("values")].concat())
    }

    pub fn needs_work(&self) -> bool {
        if self.is_deleted() {
            return self.0.finalizers().iter().any(|finalizer| finalizer == FINALIZER);
        }
        match self.0.annotations().get(DEPLOYED) {
            Some(deployed) => *deployed != self.digest(),
            None => true,
        }
    }

    /// True if upstream k0s has deployed the release as it shall be. A range of versions is taken to be met.
    pub fn is_as_upstream_left_it(&self) -> bool {
        let version = self.spec("version").trim_start_matches('v');
        let is_exact = version.starts_with(|c: char| c.is_ascii_digit())
            && version.matches('.').count() >= 2
            && !version.contains(['*', ' ', ','])
            && !version.ends_with(".x");
        !self.0.annotations().contains_key(DEPLOYED)
            && !self.status("releaseName").is_empty()
            && self.status("error").is_empty()
            && self.status("valuesHash") == self.values_hash()
            && (!is_exact || version == self.status("version").trim_start_matches('v'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_of_upstream_is_kept_unless_its_chart_has_changed() {
        let is_kept = |version: &str, values: &str, error: &str| {
            let spec = json!({"releaseName": "a", "version": version, "values": values});
            let status = json!({"releaseName": "a", "version": "1.2.3", "valuesHash": sha256("ab: 1"), "error": error});
            Chart(DynamicObject::new("a", &resource()).data(json!({"spec": spec, "status": status})))
                .is_as_upstream_left_it()
        };
        for version in ["", "1.2.3", "v1.2.3", "^1.0.0", "1.2", "1.2.x"] {
            assert!(is_kept(version, "b: 1", ""), "{version}");
        }
        assert!(
            !is_kept("1.2.4", "b: 1", "")
                && !is_kept("1.2.3", "b: 2", "")
                && !is_kept("1.2.3", "b: 1", "failed")
        );
    }
}
