//! Writes one object of a stack by server-side apply, or like `kubectl apply` if the server accepts the manifest only that way.
//!
//! Invariant: a field that is removed from the manifest is removed from the object, whichever way it was written. Fields that
//! other clients have set are kept.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use kube::Api;
use kube::api::{DynamicObject, ObjectMeta, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use crate::cluster::objects::{CHECKSUM, LAST_APPLIED, Manifest};
use crate::kubernetes::reconcile::api::{self, FIELD_MANAGER};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Written {
    Changed,
    /// The existing object was written from the same manifest.
    Unchanged,
}

pub async fn object(api: &Api<DynamicObject>, manifest: &Manifest) -> Result<Written, String> {
    let name = api::path_segment(&manifest.name);
    let reason = |error| api::reason(&error);
    let live = api::optional(api.get_metadata(&name).await).map_err(reason)?.map(|live| live.metadata);
    if let Some(live) = &live {
        if live.deletion_timestamp.is_some() {
            return Err("it is being deleted, and is created again when it is gone".to_owned());
        }
        if annotation(live, CHECKSUM) == Some(&manifest.checksum) {
            return Ok(Written::Unchanged);
        }
        if let Some(entries) = with_updates_as_applied(live.managed_fields.as_deref().unwrap_or_default()) {
            let metadata = json!({"managedFields": entries, "resourceVersion": live.resource_version});
            merge(api, &name, json!({"metadata": metadata})).await.map_err(reason)?;
        }
    }
    let parameters = PatchParams::apply(FIELD_MANAGER).force();
    let refusal = match api.patch_metadata(&name, &parameters, &Patch::Apply(&manifest.object)).await {
        Ok(_) => return Ok(Written::Changed),
        Err(error) if fits_no_schema(&error) => reason(error),
        Err(error) => return Err(reason(error)),
    };
    let written = match &live {
        Some(live) => {
            let last = annotation(live, LAST_APPLIED).and_then(|text| serde_json::from_str(text).ok());
            merge(api, &name, merge_patch(&last.unwrap_or_default(), &manifest.object)).await
        }
        None => {
            let object =
                serde_json::from_value(manifest.object.clone()).map_err(|error| error.to_string())?;
            let parameters = PostParams { field_manager: Some(FIELD_MANAGER.to_owned()), dry_run: false };
            api.create(&parameters, &object).await.map(drop)
        }
    };
    match written {
        // Return the error from server-side apply, because the error for a rejected patch may quote the whole Secret.
        Err(_) if manifest.types.kind == "Secret" => return Err(refusal),
        // A value has the wrong type. Only the error from server-side apply names its path.
        Err(kube::Error::Api(status)) if status.code == 400 => return Err(refusal),
        written => written.map_err(reason)?,
    }
    tracing::warn!("applied a manifest although it has a mistake: {}", manifest.error(&refusal));
    Ok(Written::Changed)
}

/// Returns true if server-side apply seems to have rejected unknown fields or duplicate keys, which are only warnings for other
/// requests. That reply has code 500 and no reason. If another error has the same form, the fallback to a patch either fails too
/// or is harmless.
fn fits_no_schema(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 500 && status.reason.is_empty())
}

/// Creates a CRD. If the CRD exists and only k0s has written its spec, adds the missing fields to its schema.
pub async fn definition(api: &Api<DynamicObject>, manifest: &Manifest) -> Result<Written, String> {
    let reason = |error| api::reason(&error);
    let Some(live) = api.get_opt(&api::path_segment(&manifest.name)).await.map_err(reason)? else {
        let object = serde_json::from_value(manifest.object.clone()).map_err(|error| error.to_string())?;
        let parameters = PostParams { field_manager: Some(FIELD_MANAGER.to_owned()), dry_run: false };
        return api.create(&parameters, &object).await.map(|_| Written::Changed).map_err(reason);
    };
    let mut writers = live
        .metadata
        .managed_fields
        .iter()
        .flatten()
        .filter(|entry| json!(entry.fields_v1)["f:spec"].is_object());
    let is_own = writers.all(|entry| entry.manager.as_deref() == Some(FIELD_MANAGER));
    match crate::cluster::manifests::schemas::update(&json!(live), &manifest.object).filter(|_| is_own) {
        Some(patch) => merge(api, &manifest.name, patch).await.map(|()| Written::Changed).map_err(reason),
        None => Ok(Written::Unchanged),
    }
}

fn annotation<'a>(metadata: &'a ObjectMeta, name: &str) -> Option<&'a String> {
    metadata.annotations.as_ref()?.get(name)
}

async fn merge(api: &Api<DynamicObject>, name: &str, patch: Value) -> kube::Result<()> {
    let parameters = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
    api.patch_metadata(name, &parameters, &Patch::Merge(patch)).await.map(drop)
}

/// Returns a JSON merge patch that sets the fields of `wanted`, and removes the fields that only `last` has.
fn merge_patch(last: &Value, wanted: &Value) -> Value {
    let (Value::Object(last), Value::Object(wanted)) = (last, wanted) else { return wanted.clone() };
    let mut patch = wanted.clone();
    for (key, last) in last {
        patch.insert(key.clone(), wanted.get(key).map_or(Value::Null, |wanted| merge_patch(last, wanted)));
    }
    Value::Object(patch)
}

/// Returns the `managedFields` with k0s's `Update` entries merged into its `Apply` entry, or `None` if k0s has no `Update` entry.
/// The API server treats the two operations as different owners, and keeps a field as long as either of them owns it.
fn with_updates_as_applied(entries: &[ManagedFieldsEntry]) -> Option<Vec<ManagedFieldsEntry>> {
    let (ours, mut others): (Vec<_>, Vec<_>) = entries.iter().cloned().partition(|entry| {
        entry.manager.as_deref() == Some(FIELD_MANAGER)
            && entry.subresource.as_deref().unwrap_or("").is_empty()
    });
    let mut applied = ours.iter().rfind(|entry| entry.operation.as_deref() == Some("Update"))?.clone();
    applied.operation = Some("Apply".to_owned());
    // Fields of another version of the API have other names.
    for entry in ours.iter().filter(|entry| entry.api_version == applied.api_version) {
        if let (Some(all), Some(fields)) = (&mut applied.fields_v1, &entry.fields_v1) {
            json_patch::merge(&mut all.0, &fields.0);
        }
    }
    others.push(applied);
    Some(others)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_removes_only_what_has_left_the_manifest() {
        let last = json!({"data": {"a": "1", "b": "2"}, "list": [1, 2], "gone": {"x": 1}});
        let wanted = json!({"data": {"a": "3"}, "list": [2]});
        let mut live = json!({"data": {"a": "1", "b": "2", "theirs": "4"}, "list": [1, 2], "gone": {"x": 1}});
        json_patch::merge(&mut live, &merge_patch(&last, &wanted));
        assert_eq!(live, json!({"data": {"a": "3", "theirs": "4"}, "list": [2]}));
    }
}
