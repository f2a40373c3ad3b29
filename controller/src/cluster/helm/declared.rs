//! Creates a Chart object for each chart in `spec.extensions.helm`.
//!
//! Invariant: an object is deleted only if its chart is in no controller's `k0s.yaml`. A password is put into a Secret, never
//! into the object.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Resource, ResourceExt};
use serde_json::json;

use super::chart::{self, FINALIZER};
use super::repository;
use crate::cluster::context::Context;
use crate::cluster::leases;
use crate::config::{self, Helm, Repository};
use crate::kubernetes::controller_list;
use crate::kubernetes::reconcile::{api, leadership};
use crate::kubernetes::resources::chart::{self as resource, Chart, ConfigFrom, NAMESPACE, SecretRef, Spec};

/// Annotation of a controller's lease, with the [`summary`] of the charts in that controller's `k0s.yaml`.
pub const ANNOTATION: &str = "helm.k0sproject.io/charts";
/// Prefix of the names of the Chart objects.
pub const PREFIX: &str = "k0s-addon-chart-";
/// Annotation that marks a Chart object whose chart is, or once was, in a `k0s.yaml`. An object from upstream k0s is marked only
/// when this k0s finds its chart in a `k0s.yaml`. A file that never had the chart therefore does not cause the object's deletion.
pub const DECLARED: &str = "helm.k0sproject.io/declared";
/// A lease of upstream k0s does not list its controller's charts. For this long after a renewal of the lease, any chart is assumed
/// to be in that controller's `k0s.yaml`.
const UNKNOWN_FILE_COUNTS_FOR: Duration = Duration::from_secs(120);

/// Maps the lease name of each other controller, running or stopped, to its [`summary`], or to `None` if its charts are unknown.
pub type OtherFiles = BTreeMap<String, Option<String>>;

/// A chart of the configuration, with the versions of its Chart object and its Secret.
///
/// k0s writes the object and the Secret when this value differs from the value that the last write returned. Comparing the object
/// with `spec` would not work, because upstream's CRD adds defaults and drops unknown fields.
#[derive(Clone, PartialEq)]
pub struct Declaration {
    pub name: String,
    pub spec: Spec,
    /// The repository, if it has a login.
    login: Option<Repository>,
    /// Uid and generation of the object, if it is marked as declared.
    object: Option<(String, i64)>,
    secret_version: Option<String>,
}

/// Returns `NAME=DIGEST` for each chart, separated by commas.
pub fn summary(helm: &Helm) -> String {
    let entry = |(name, chart): (&str, &config::Chart)| {
        format!("{name}={}", &chart::sha256(&json!(spec(chart, None)).to_string())[..8])
    };
    by_name(helm).into_iter().map(entry).collect::<Vec<_>>().join(",")
}

fn by_name(helm: &Helm) -> BTreeMap<&str, &config::Chart> {
    helm.charts.iter().map(|chart| (chart.name.as_str(), chart)).collect()
}

fn secret_name(object: &str) -> String {
    format!("{object}-repository")
}

fn spec(chart: &config::Chart, repository: Option<&Repository>) -> Spec {
    let secret_ref =
        SecretRef { name: secret_name(&format!("{PREFIX}{}", chart.name)), namespace: NAMESPACE.to_owned() };
    Spec {
        chart_name: chart.chart_name.clone(),
        release_name: chart.name.clone(),
        namespace: chart.namespace.clone(),
        version: chart.version.clone(),
        values: chart.values.clone(),
        timeout: chart.timeout.0.to_string(),
        values_from: Vec::new(),
        secrets_digest: String::new(),
        order: chart.order.into(),
        force_upgrade: chart.force_upgrade,
        repository: repository.map(|repository| resource::Repository {
            url: repository.url.clone(),
            ca_file: repository.ca_file.clone(),
            cert_file: repository.cert_file.clone(),
            key_file: repository.key_file.clone(),
            insecure: repository.insecure.unwrap_or(false),
            config_from: has_login(repository).then_some(ConfigFrom { secret_ref }),
            ..resource::Repository::default()
        }),
    }
}

fn has_login(repository: &Repository) -> bool {
    !repository.username.is_empty() || !repository.password.is_empty()
}

fn version(object: &Chart) -> Option<(String, i64)> {
    object.uid().zip(object.metadata.generation).filter(|_| object.annotations().contains_key(DECLARED))
}

/// Returns a declaration for each configured chart. `secrets` maps Secret names to resource versions. A chart whose object is
/// being deleted is skipped, and its object is recreated once the old one is gone.
pub fn declarations(helm: &Helm, objects: &[Chart], secrets: &BTreeMap<String, String>) -> Vec<Declaration> {
    let declaration = |(name, chart): (&str, &config::Chart)| {
        let name = format!("{PREFIX}{name}");
        let repository = repository::of_chart(&chart.chart_name, &helm.repositories);
        let object = objects.iter().find(|object| object.name_any() == name);
        (!object.is_some_and(Chart::is_deleted)).then(|| Declaration {
            spec: spec(chart, repository),
            login: repository.filter(|repository| has_login(repository)).cloned(),
            object: object.and_then(version),
            secret_version: secrets.get(&secret_name(&name)).cloned(),
            name,
        })
    };
    by_name(helm).into_iter().filter_map(declaration).collect()
}

/// Returns true if the object's chart was once configured, and is now in no controller's configuration.
pub fn is_dropped(object: &Chart, helm: &Helm, others: &OtherFiles) -> bool {
    let name = object.name_any();
    let Some(name) = name.strip_prefix(PREFIX) else { return false };
    let has_it = |file: &Option<String>| {
        file.as_ref().is_none_or(|file| file.split(',').any(|entry| entry.split('=').next() == Some(name)))
    };
    object.annotations().contains_key(DECLARED)
        && !object.is_deleted()
        && !by_name(helm).contains_key(name)
        && !others.values().any(has_it)
}

/// Lists the releases that this configuration would install, change or uninstall.
pub fn differences(helm: &Helm, objects: &[Chart]) -> Vec<String> {
    let essence = |spec: &Spec| {
        (
            spec.chart_name.clone(),
            spec.version.clone(),
            config::document::parse_all(spec.values.as_bytes()).ok(),
        )
    };
    let written = declarations(helm, objects, &BTreeMap::new()).into_iter().filter_map(
        |Declaration { name, spec, .. }| match objects.iter().find(|object| object.name_any() == name) {
            Some(object) => (essence(&object.spec) != essence(&spec)).then(|| format!("change {name}")),
            None => Some(format!("install {name}")),
        },
    );
    let dropped = objects.iter().filter(|object| is_dropped(object, helm, &OtherFiles::new()));
    dropped.map(|object| format!("uninstall {}", object.name_any())).chain(written).collect()
}

impl Declaration {
    /// Writes the Chart object and its Secret, and returns the declaration with their new versions.
    pub async fn write(mut self, cx: &Context) -> kube::Result<Declaration> {
        let objects = Chart::api(&cx.client);
        let parameters = PostParams::default();
        let existing = objects.get_opt(&api::path_segment(&self.name)).await?;
        let mut object = existing.unwrap_or_else(|| Chart::new(&self.name, self.spec.clone()));
        let was_declared = object.annotations_mut().insert(DECLARED.to_owned(), "true".to_owned()).is_some();
        let old = std::mem::replace(&mut object.spec, self.spec.clone());
        if old.chart_name != self.spec.chart_name {
            // Mark the new chart as not deployed, because the status that upstream k0s has left does not say which chart is deployed.
            object.annotations_mut().entry(chart::DEPLOYED.to_owned()).or_default();
        }
        // `k0s.yaml` has no `valuesFrom`, so keep the object's value.
        object.spec.values_from.clone_from(&old.values_from);
        // Keep the old text if it has the same values: upstream k0s indents them differently.
        let values = |spec: &Spec| config::document::parse_all(spec.values.as_bytes()).ok();
        if values(&self.spec).is_some_and(|new| Some(new) == values(&old)) {
            object.spec.values.clone_from(&old.values);
        }
        if object.resource_version().is_none() {
            object.finalizers_mut().push(FINALIZER.to_owned());
            object = objects.create(&parameters, &object).await?;
        } else if object.spec != old || !was_declared {
            object = objects.replace(&self.name, &parameters, &object).await?;
        }
        if let Some(login) = &self.login {
            let secret = json!({
                "apiVersion": "v1",
                "kind": "Secret",
                // The Secret is deleted together with the Chart object.
                "metadata": {"name": secret_name(&self.name), "ownerReferences": [object.owner_ref(&())]},
                "data": {"username": ByteString(login.username.clone().into()), "password": ByteString(login.password.reveal().into())},
            });
            self.secret_version =
                api::apply(&cx.within::<Secret>(NAMESPACE), &secret).await?.resource_version();
        }
        Ok(Declaration { object: version(&object), ..self })
    }
}

pub async fn other_files(cx: &Context) -> kube::Result<OtherFiles> {
    let all =
        controller_list::leases(&cx.within(leadership::NAMESPACE), "app.kubernetes.io/name=k0s").await?;
    let file = |lease: Lease| {
        let name = (leases::key(&lease) != cx.key()).then(|| lease.name_any())?;
        let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
        let runs = renewed
            .is_some_and(|at| Timestamp::now().duration_since(at.0).unsigned_abs() < UNKNOWN_FILE_COUNTS_FOR);
        let file = lease.annotations().get(ANNOTATION).cloned();
        (file.is_some() || runs).then_some((name, file))
    };
    Ok(all.into_iter().filter_map(file).collect())
}
