//! `spec.extensions`: Helm charts to install with the cluster.

use super::duration::DurationOrNanos;
use super::field::{choice, section};
use super::problem::{FieldPath, Report, quoted};
use super::secret::Secret;

section! {
    pub struct Extensions {
        helm "helm": Helm = Helm::default(),
        /// Without effect in upstream since 1.31; accepted because existing files contain it.
        storage "storage": Option<StorageExtension> = None,
    }
}

section! {
    pub struct StorageExtension {
        kind "type" (zero_is_default): StorageExtensionType = StorageExtensionType::External,
        create_default_storage_class "create_default_storage_class": bool = false,
    }
}

choice! {
    pub enum StorageExtensionType {
        External = "external_storage",
        OpenEbsLocal = "openebs_local_storage",
    }
}

section! {
    pub struct Helm: rules {
        concurrency_level "concurrencyLevel": i32 = 5,
        repositories "repositories": Vec<Repository> = Vec::new(),
        charts "charts": Vec<Chart> = Vec::new(),
    }
}

section! {
    pub struct Repository: rules {
        name "name": String = String::new(),
        url "url": String = String::new(),
        insecure "insecure": Option<bool> = None,
        ca_file "caFile": String = String::new(),
        cert_file "certFile": String = String::new(),
        key_file "keyfile": String = String::new(),
        username "username": String = String::new(),
        password "password": Secret = Secret::default(),
    }
}

section! {
    pub struct Chart: rules {
        name "name": String = String::new(),
        chart_name "chartname": String = String::new(),
        version "version": String = String::new(),
        /// YAML.
        values "values": String = String::new(),
        namespace "namespace": String = String::new(),
        timeout "timeout": DurationOrNanos = DurationOrNanos::default(),
        /// If true, an upgrade replaces the chart's objects instead of patching them.
        force_upgrade "forceUpgrade": Option<bool> = None,
        /// The chart waits for charts with a lower order. With 0, it neither waits nor delays other charts.
        order "order": i32 = 0,
    }
}

impl Helm {
    /// Reports only warnings, because a wrong chart affects only itself, and must not keep the API server from starting.
    fn rules(&self, at: &FieldPath, report: &mut Report) {
        for (index, chart) in self.charts.iter().enumerate() {
            let mut warn = |field: &str, problem: &str| {
                let path = at.child("charts").index(index).child(field);
                report.warn_of(&path, format!("{path}: {problem}"));
            };
            if self.charts[index + 1..].iter().any(|later| later.name == chart.name) {
                warn("name", "a later chart has the same name, so this one is ignored");
            }
            if chart.timeout.0.to_std().is_none_or(|timeout| !timeout.is_zero() && timeout.as_secs() == 0) {
                warn("timeout", &format!("{} is too short: give a duration such as 10m", chart.timeout.0));
            }
            if !chart.namespace.is_empty() && !is_dns_label(&chart.namespace) {
                warn("namespace", "must be lower case letters, digits and '-'");
            }
            if super::document::parse_all(chart.values.as_bytes()).is_err() {
                warn("values", "must be YAML");
            }
            let repository = chart.chart_name.split('/').next().unwrap_or_default();
            let needs_one =
                !repository.is_empty() && !repository.starts_with('.') && !repository.ends_with(':');
            if needs_one && self.repositories.iter().all(|known| known.name != repository) {
                warn("chartname", &format!("{repository:?} is not among the repositories"));
            }
        }
    }
}

impl Repository {
    /// Moves a login from the URL to `username` and `password`, because the URL is written to Kubernetes objects.
    pub(super) fn settle(&mut self) {
        let Ok(mut url) = reqwest::Url::parse(&self.url) else { return };
        let decoded = |text| percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned();
        let Some(password) = url.password().map(decoded) else { return };
        if self.password.is_empty() {
            (self.username, self.password) = (decoded(url.username()), password.into());
        }
        if url.set_password(None).and(url.set_username("")).is_ok() {
            self.url = url.into();
        }
    }

    fn rules(&self, at: &FieldPath, report: &mut Report) {
        for (name, value) in [("name", &self.name), ("url", &self.url)] {
            if value.is_empty() {
                report.required(&at.child(name), "must be specified");
            }
        }
    }
}

impl Chart {
    fn rules(&self, at: &FieldPath, report: &mut Report) {
        for (name, value) in
            [("name", &self.name), ("chartname", &self.chart_name), ("namespace", &self.namespace)]
        {
            if value.is_empty() {
                report.required(&at.child(name), "must be specified");
            }
        }
        if !self.name.is_empty() && !is_release_name(&self.name) {
            let detail = "must be lower case letters, digits, '-' and '.', at most 53 characters";
            report.invalid(&at.child("name"), quoted(&self.name), detail);
        }
    }
}

/// Helm's rule for the name of a release.
fn is_release_name(name: &str) -> bool {
    const NAME_MAX: usize = 53;
    name.len() <= NAME_MAX && name.split('.').all(is_dns_label)
}

/// True for lower-case letters, digits and `-`, with no `-` at the beginning or the end.
pub fn is_dns_label(label: &str) -> bool {
    let alphanumeric = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit();
    let ends_ok = |c: Option<&u8>| c.is_some_and(|c| alphanumeric(*c));
    let bytes = label.as_bytes();
    ends_ok(bytes.first()) && ends_ok(bytes.last()) && bytes.iter().all(|c| alphanumeric(*c) || *c == b'-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_names_follow_helm() {
        for good in ["a", "prometheus-stack", "a.b-c.9"] {
            assert!(is_release_name(good), "{good:?}");
        }
        for bad in ["", "A", "a_b", "-a", "a-", "a..b", &"a".repeat(54)] {
            assert!(!is_release_name(bad), "{bad:?}");
        }
    }
}
