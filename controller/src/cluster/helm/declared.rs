//! The Chart objects of `spec.extensions.helm`.
//!
//! Invariant: an object is deleted only if no controller's file has its chart. A password is put into a Secret, never into the object.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::{Value, json};
use worker::status::problems::{Reporter, Severity};

use super::chart::{self, FINALIZER, NAMESPACE};
use super::repository;
use crate::cluster::applier::FIELD_MANAGER;
use crate::cluster::{api, leadership, leases};
use crate::config::{self, Helm, Repository};

/// Annotation of a controller's lease, with the [`summary`] of its file.
pub const ANNOTATION: &str = "helm.k0sproject.io/charts";
/// Of the names of the objects.
const PREFIX: &str = "k0s-addon-chart-";
/// Annotation of the objects whose chart was in a configuration. One of upstream k0s lacks it until then, and so is never deleted by a
/// file that was written without its chart.
const DECLARED: &str = "helm.k0sproject.io/declared";
/// A lease of upstream k0s says nothing about charts. Its controller counts for this time after a renewal.
const UNKNOWN_FILE_COUNTS_FOR: Duration = Duration::from_secs(120);

/// The other controllers, if each has a file of its own.
#[derive(Clone, Copy)]
pub struct Peers<'a> {
    pub own_lease: &'a str,
    pub files: &'a Reporter,
}

/// `NAME=DIGEST` of each chart, separated by commas.
pub fn summary(helm: &Helm) -> String {
    let entry = |(name, chart): (&str, &config::Chart)| {
        format!("{name}={}", &chart::sha256(&spec(chart, None).to_string())[..8])
    };
    by_name(helm).into_iter().map(entry).collect::<Vec<_>>().join(",")
}

fn by_name(helm: &Helm) -> BTreeMap<&str, &config::Chart> {
    helm.charts.iter().map(|chart| (chart.name.as_str(), chart)).collect()
}

fn secret_name(chart: &config::Chart) -> String {
    format!("{PREFIX}{}-repository", chart.name)
}

fn spec(chart: &config::Chart, repository: Option<&Repository>) -> Value {
    let mut spec = json!({
        "chartName": chart.chart_name,
        "releaseName": chart.name,
        "namespace": chart.namespace,
        "version": chart.version,
        "values": chart.values,
        "timeout": chart.timeout.0.to_string(),
        "order": chart.order,
    });
    if let Some(force) = chart.force_upgrade {
        spec["forceUpgrade"] = force.into();
    }
    if let Some(repository) = repository {
        spec["repository"] = json!({
            "url": repository.url,
            "caFile": repository.ca_file,
            "certFile": repository.cert_file,
            "keyFile": repository.key_file,
            "insecure": repository.insecure.unwrap_or(false),
        });
        if has_login(repository) {
            spec["repository"]["configFrom"] =
                json!({"secretRef": {"name": secret_name(chart), "namespace": NAMESPACE}});
        }
    }
    spec
}

fn has_login(repository: &Repository) -> bool {
    !repository.username.is_empty() || !repository.password.is_empty()
}

/// Makes the objects as `helm` has them. Returns true if it has changed one.
pub async fn update(
    client: &Client,
    helm: &Helm,
    all: &[DynamicObject],
    peers: Option<Peers<'_>>,
) -> kube::Result<bool> {
    let (objects, params) = (chart::objects(client), PostParams::default());
    let wanted = by_name(helm);
    let mut has_changed = false;
    for (name, chart) in &wanted {
        let name = format!("{PREFIX}{name}");
        let repository = repository::of_chart(&chart.chart_name, &helm.repositories);
        let mut spec = spec(chart, repository);
        let object = match all.iter().find(|object| object.name_any() == name) {
            // It is made again when it is gone.
            Some(object) if object.metadata.deletion_timestamp.is_some() => continue,
            Some(object) => {
                // Upstream has indented the same values in another way.
                let values = |spec: &Value| {
                    config::document::parse_all(spec["values"].as_str().unwrap_or_default().as_bytes()).ok()
                };
                if values(&spec).is_some_and(|new| Some(new) == values(&object.data["spec"])) {
                    spec["values"] = object.data["spec"]["values"].as_str().unwrap_or_default().into();
                }
                let mut object = object.clone();
                let was_declared =
                    object.annotations_mut().insert(DECLARED.to_owned(), "true".to_owned()).is_some();
                if object.data["spec"] != spec || !was_declared {
                    (object.data["spec"], has_changed) = (spec, true);
                    object = match objects.replace(&name, &params, &object).await {
                        // The change that came first starts another round.
                        Err(error) if api::is_conflict(&error) => continue,
                        replaced => replaced?,
                    };
                }
                object
            }
            None => {
                let mut object = DynamicObject::new(&name, &chart::resource()).data(json!({"spec": spec}));
                object.finalizers_mut().push(FINALIZER.to_owned());
                object.annotations_mut().insert(DECLARED.to_owned(), "true".to_owned());
                has_changed = true;
                objects.create(&params, &object).await?
            }
        };
        if let Some(repository) = repository.filter(|repository| has_login(repository)) {
            write_login(client, &secret_name(chart), repository, &object).await?;
        }
    }

    let others = match peers {
        Some(peers) if !all.is_empty() => other_files(client, &summary(helm), peers).await?,
        _ => Vec::new(),
    };
    for object in all.iter().filter(|object| {
        object.annotations().contains_key(DECLARED) && object.metadata.deletion_timestamp.is_none()
    }) {
        let full_name = object.name_any();
        let Some(name) = full_name.strip_prefix(PREFIX) else { continue };
        let has_it = |file: &Option<String>| {
            file.as_ref()
                .is_none_or(|file| file.split(',').any(|entry| entry.split('=').next() == Some(name)))
        };
        if !wanted.contains_key(name) && !others.iter().any(has_it) {
            api::optional(objects.delete(&full_name, &DeleteParams::default()).await)?;
            has_changed = true;
        }
    }
    Ok(has_changed)
}

/// The Secret ends with the Chart object.
async fn write_login(
    client: &Client,
    name: &str,
    repository: &Repository,
    owner: &DynamicObject,
) -> kube::Result<()> {
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name, "ownerReferences": [owner.owner_ref(&chart::resource())]},
        "stringData": {"username": repository.username, "password": repository.password.reveal()},
    });
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    secrets.patch(name, &PatchParams::apply(FIELD_MANAGER).force(), &Patch::Apply(secret)).await.map(drop)
}

/// The summaries of the other controllers, also of those that are stopped; `None` for an unknown file. Reports those that differ from `own`.
async fn other_files(client: &Client, own: &str, peers: Peers<'_>) -> kube::Result<Vec<Option<String>>> {
    let leases: Api<Lease> = Api::namespaced(client.clone(), leadership::NAMESPACE);
    let (mut files, mut differing) = (Vec::new(), Vec::new());
    // Leases of nodes have no label of this name.
    for lease in leases.list(&ListParams::default().labels("app.kubernetes.io/name=k0s")).await? {
        let name = lease.name_any();
        if !name.starts_with(leases::PREFIX) || name == peers.own_lease {
            continue;
        }
        let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
        let runs = renewed
            .is_some_and(|at| Timestamp::now().duration_since(at.0).unsigned_abs() < UNKNOWN_FILE_COUNTS_FOR);
        let file = lease.annotations().get(ANNOTATION).cloned();
        differing.extend(file.as_ref().filter(|file| *file != own).map(|_| name));
        files.extend((file.is_some() || runs).then_some(file));
    }
    match differing.is_empty() {
        true => peers.files.resolve(),
        false => peers.files.report(
            Severity::Warning,
            format!(
                "the files of the controllers differ, those with the leases {} from this one's: a chart stays installed while any file has it",
                differing.join(", ")
            ),
            format!("give all controllers the same charts, or delete the lease of one that is gone (namespace {})", leadership::NAMESPACE),
        ),
    }
    Ok(files)
}
