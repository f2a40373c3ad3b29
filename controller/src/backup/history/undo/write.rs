//! Compares one stored object with the cluster's, and writes it.

use kube::api::{DynamicObject, PostParams};
use kube::core::{GroupVersionKind, TypeMeta};
use kube::discovery::{self, ApiResource, Scope};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};

use super::{records, volumes};
use crate::backup::history::manifest::{self, remove};
use crate::backup::history::names::Name;
use crate::backup::history::served::Served;
use crate::kubernetes::reconcile::api;

/// Fields of `spec` that Kubernetes assigns, by resource. They keep their live values when an object is replaced.
const ASSIGNED: [(&str, &str); 7] = [
    ("services", "clusterIP"),
    ("services", "clusterIPs"),
    ("services", "healthCheckNodePort"),
    ("persistentvolumeclaims", "volumeName"),
    ("persistentvolumes", "claimRef"),
    ("pods", "nodeName"),
    ("namespaces", "finalizers"),
];
const BEING_DELETED: &str = "it is being deleted: repeat the undo when it is gone";

pub struct Refusal {
    pub reason: String,
    pub may_pass: bool,
}

impl Refusal {
    pub fn waits_for(holder: &Name) -> Refusal {
        Refusal { reason: format!("{holder} is being deleted"), may_pass: true }
    }

    pub fn is_deletion(&self) -> bool {
        self.reason == BEING_DELETED
    }
}

impl From<kube::Error> for Refusal {
    fn from(error: kube::Error) -> Refusal {
        let is_final =
            matches!(&error, kube::Error::Api(status) if [400, 403, 413, 422].contains(&status.code));
        let reason = api::reason(&error);
        // These errors are temporary: kube-controller-manager soon creates the ServiceAccount of a new namespace, and
        // the status of a new quota.
        let is_early = ["error looking up service account", "status unknown for quota"]
            .iter()
            .any(|sign| reason.contains(sign));
        Refusal { reason, may_pass: !is_final || is_early }
    }
}

impl From<String> for Refusal {
    fn from(reason: String) -> Refusal {
        Refusal { reason, may_pass: false }
    }
}

/// A live object and its stored counterpart, both in the same served version.
struct Pair {
    resource: ApiResource,
    live: Option<Value>,
    /// The live object and the stored object, without the fields that the API server sets.
    clean: [Value; 2],
}

fn is_deleted(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

/// True if the object is being deleted.
pub async fn is_going(served: &Served, name: &Name) -> bool {
    let Ok(Some(kind)) = served.kind(&name.resource).await else { return false };
    served.get(&kind.resource, name).await.ok().flatten().is_some_and(|live| is_deleted(&live))
}

/// Returns the live object together with the stored object, or `None` if the server does not serve their kind.
async fn pair(served: &Served, name: &Name, stored: &Value) -> Result<Option<Pair>, Refusal> {
    let (Some(kind), mut stored) = (served.kind(&name.resource).await?, stored.clone()) else {
        return Ok(None);
    };
    let resource = kind.convert(&mut stored)?;
    let live = served.get(&resource, name).await?;
    let lasting = live.clone().filter(|live| !is_deleted(live)).unwrap_or_default();
    volumes::protect(name, &mut stored, &lasting)?;
    records::protect(name, &mut stored, &lasting);
    for (_, field) in ASSIGNED
        .iter()
        .filter(|(resource, field)| *resource == name.resource && !lasting["spec"][field].is_null())
    {
        // Do not keep the live values for a headless Service. If a Service was headless and has an address now, the comparison must
        // show that difference.
        if stored["spec"]["clusterIP"] != "None" && lasting["spec"]["clusterIP"] != "None" {
            stored["spec"][field] = lasting["spec"][field].clone();
        }
    }
    // Default a Job's labels to those of its pod template, as the API server does at each read.
    if name.resource == "jobs" && stored["metadata"]["labels"].is_null() && !lasting.is_null() {
        stored["metadata"]["labels"] = stored["spec"]["template"]["metadata"]["labels"].clone();
    }
    let clean = [lasting, stored].map(|mut object| {
        let status = object.get("status").filter(|_| kind.has_plain_status(&resource)).cloned();
        manifest::clean(&mut object);
        status.into_iter().for_each(|status| object["status"] = status);
        object
    });
    Ok(Some(Pair { resource, live, clean }))
}

/// Returns the object as it is now (null if it is missing or being deleted), and as it was.
pub async fn compare(served: &Served, name: &Name, stored: &Value) -> Result<[Value; 2], Refusal> {
    let without_kind = || {
        let mut old = stored.clone();
        manifest::clean(&mut old);
        [Value::Null, old]
    };
    Ok(pair(served, name, stored).await?.map_or_else(without_kind, |pair| pair.clean))
}

/// Creates or replaces the object, and returns the verb for the report, such as `created`.
pub async fn put(
    served: &Served,
    client: &Client,
    name: &Name,
    stored: &Value,
) -> Result<&'static str, Refusal> {
    let Pair { resource, live, clean: [now, mut object] } = pair(served, name, stored)
        .await?
        .ok_or_else(|| "the API server does not serve its kind".to_owned())?;
    if let Some(live) = &live {
        if is_deleted(live) {
            return Err(Refusal { reason: BEING_DELETED.to_owned(), may_pass: true });
        }
        keep_servers_fields(&mut object, live, &now);
    }
    // Restore the last-applied annotations too, because the next `kubectl apply` computes its changes from them.
    for annotation in manifest::LAST_APPLIED {
        match stored["metadata"]["annotations"].get(annotation) {
            Some(last) => object["metadata"]["annotations"][annotation] = last.clone(),
            None => remove(&mut object, "/metadata/annotations", &[annotation]),
        }
    }
    let object: DynamicObject =
        serde_json::from_value(object).map_err(|_| "its metadata is damaged".to_owned())?;
    let objects = served.api(&resource, &name.namespace);
    let parameters = PostParams { dry_run: false, field_manager: Some(api::FIELD_MANAGER.to_owned()) };
    let verb = match live {
        Some(_) => {
            objects.replace(&api::path_segment(&name.name), &parameters, &object).await.map(|_| "replaced")?
        }
        None => {
            volumes::reserve(client, stored).await?;
            create(&objects, &parameters, object, name).await?
        }
    };
    // Restore the field managers. Otherwise the next server-side apply, such as Helm's, would conflict with k0s as the manager. This
    // needs a second request, because a write that changes fields cannot also set their managers.
    if let Some(managers) = stored["metadata"].get("managedFields") {
        api::merge(&objects, &name.name, json!({"metadata": {"managedFields": managers}})).await?;
    }
    Ok(verb)
}

/// Creates the object. A Service gives up its old address or node ports if other Services have them now.
async fn create(
    objects: &Api<DynamicObject>,
    parameters: &PostParams,
    mut object: DynamicObject,
    name: &Name,
) -> kube::Result<&'static str> {
    let mut verb = "created";
    loop {
        let Err(error) = objects.create(parameters, &object).await else { return Ok(verb) };
        let before = object.data.clone();
        let is_about = |field| name.resource == "services" && api::reason(&error).contains(field);
        if is_about("spec.clusterIPs") {
            remove(&mut object.data, "/spec", &["clusterIP", "clusterIPs"]);
        } else if is_about("port is already allocated") {
            remove(&mut object.data, "/spec", &["healthCheckNodePort"]);
            object.data["spec"]["ports"]
                .as_array_mut()
                .into_iter()
                .flatten()
                .for_each(|port| remove(port, "", &["nodePort"]));
        }
        if object.data == before {
            return Err(error);
        }
        verb = "created with another address or other node ports";
    }
}

/// Copies into `object` the fields that the API server has set. These are the fields of `live` that are missing in `clean`.
fn keep_servers_fields(object: &mut Value, live: &Value, clean: &Value) {
    for (field, value) in
        live.as_object().into_iter().flatten().filter(|(field, value)| clean.get(field) != Some(value))
    {
        match value {
            Value::Object(fields) if !fields.is_empty() => {
                keep_servers_fields(&mut object[field], value, &clean[field])
            }
            _ => object[field] = value.clone(),
        }
    }
}

/// If an object has no owner references, restores its references to the old owners that exist now. It uses the owners' current
/// uids, because with the old uids the garbage collector would delete the object.
pub async fn link_owners(
    served: &Served,
    client: &Client,
    name: &Name,
    stored: &Value,
) -> Result<(), Refusal> {
    let mut owners = Vec::new();
    for mut owner in stored["metadata"]["ownerReferences"].as_array().cloned().unwrap_or_default() {
        let kind = serde_json::from_value::<TypeMeta>(owner.clone())
            .ok()
            .and_then(|types| GroupVersionKind::try_from(types).ok());
        let Some(kind) = kind else { continue };
        let Ok(group) = discovery::group(client, &kind.group).await else { continue };
        let Some((resource, can)) =
            group.resources_by_stability().into_iter().find(|(found, _)| found.kind == kind.kind)
        else {
            continue;
        };
        let all = served.api(&resource, if can.scope == Scope::Namespaced { &name.namespace } else { "" });
        let live = api::optional(
            all.get_metadata(&api::path_segment(owner["name"].as_str().unwrap_or_default())).await,
        )?;
        if let Some(live) = live.filter(|live| live.metadata.deletion_timestamp.is_none()) {
            (owner["uid"], owner["apiVersion"]) = (live.uid().into(), resource.api_version.into());
            owners.push(owner);
        }
    }
    if !owners.is_empty()
        && let Some(Pair { resource, live: Some(live), .. }) = pair(served, name, stored).await?
        && live["metadata"]["ownerReferences"].is_null()
    {
        api::merge(
            &served.api(&resource, &name.namespace),
            &name.name,
            json!({"metadata": {"ownerReferences": owners}}),
        )
        .await?;
    }
    Ok(())
}
