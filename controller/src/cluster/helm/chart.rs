//! The state of a Chart's release, as recorded in the Chart object.

use kube::ResourceExt;
use sha2::{Digest, Sha256};

use crate::kubernetes::resources::chart::{Chart, Spec};

pub const FINALIZER: &str = "helm.k0sproject.io/uninstall-helm-release";
/// Annotation with the [`Chart::digest`] that is deployed. It is empty from the start of an operation until one succeeds.
pub const DEPLOYED: &str = "helm.k0sproject.io/deployed";
/// Annotation with the `NAMESPACE/NAME` of a release that k0s has begun to install for this object. k0s may uninstall that release.
pub const CREATED: &str = "helm.k0sproject.io/created";

pub fn sha256(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

impl Chart {
    pub fn is_deleted(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// Returns the name and namespace of the existing release, or else those that the release will get.
    pub fn release(&self) -> (String, String) {
        let first =
            |texts: [&str; 3]| texts.into_iter().find(|text| !text.is_empty()).unwrap_or_default().to_owned();
        let spec = &self.spec;
        let status = &self.status;
        (
            first([&status.release_name, &spec.release_name, &self.name_any()]),
            first([&status.namespace, &spec.namespace, "default"]),
        )
    }

    /// Name and namespace of the release that this object has deployed or begun to install.
    pub fn own_release(&self) -> Option<(String, String)> {
        if !self.status.release_name.is_empty() {
            return Some(self.release());
        }
        let (namespace, name) = self.annotations().get(CREATED)?.split_once('/')?;
        Some((name.to_owned(), namespace.to_owned()))
    }

    /// Returns the name of another Chart object that names the same release and takes precedence over this one.
    pub fn rival(&self, all: &[Chart]) -> Option<String> {
        let rank = |chart: &Chart| (chart.is_deleted(), chart.own_release().is_none(), chart.name_any());
        let is_rival = |other: &&Chart| other.release() == self.release() && rank(other) < rank(self);
        all.iter().filter(|other| !other.is_deleted()).find(is_rival).map(Chart::name_any)
    }

    /// Returns a digest of all settings that determine the content of the release.
    pub fn digest(&self) -> String {
        let Spec { chart_name, version, values, release_name, namespace, .. } = &self.spec;
        sha256(&format!(
            "{:?}{}",
            [chart_name, version, values, release_name, namespace],
            self.spec.secrets_digest
        ))
    }

    /// Returns the value for `status.valuesHash`, computed as upstream k0s does.
    pub fn values_hash(&self) -> String {
        sha256(&[self.spec.release_name.as_str(), &self.spec.values].concat())
    }

    pub fn needs_work(&self) -> bool {
        if self.is_deleted() {
            return self.finalizers().iter().any(|finalizer| finalizer == FINALIZER);
        }
        match self.annotations().get(DEPLOYED) {
            Some(deployed) => *deployed != self.digest(),
            None => true,
        }
    }

    /// Returns true if upstream k0s has already deployed the release as specified. A version range is assumed to be satisfied.
    pub fn is_as_upstream_left_it(&self) -> bool {
        let version = self.spec.version.trim_start_matches('v');
        let is_exact = version.starts_with(|c: char| c.is_ascii_digit())
            && version.matches('.').count() >= 2
            && !version.contains(['*', ' ', ','])
            && !version.ends_with(".x");
        !self.annotations().contains_key(DEPLOYED)
            && !self.status.release_name.is_empty()
            && !self.status.has_error()
            // From 1.35.4 on, upstream hashes the object's name if there is no `releaseName`.
            && [self.values_hash(), sha256(&(self.release().0 + &self.spec.values))].contains(&self.status.values_hash)
            && ["", &self.status.release_name].contains(&self.spec.release_name.as_str())
            && (!is_exact || version == self.status.version.trim_start_matches('v'))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_release_of_upstream_is_kept_unless_its_chart_has_changed() {
        let is_kept = |version: &str, values: &str, error: &str| {
            let spec = json!({"version": version, "values": values});
            let status = json!({"releaseName": "a", "version": "1.2.3", "valuesHash": sha256("ab: 1"), "error": error});
            serde_json::from_value::<Chart>(json!({"spec": spec, "status": status}))
                .unwrap()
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
