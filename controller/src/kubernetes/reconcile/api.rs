//! Requests to the API server that many parts make, the names in them, and their errors.

use std::fmt::Debug;

use kube::Api;
use kube::api::{ListParams, ObjectMeta, Patch, PatchParams};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Owner of the fields that k0s applies (as upstream k0s).
pub const FIELD_MANAGER: &str = "k0s";
/// Objects in one reply.
const PAGE: u32 = 100;

/// Server-side apply. The API server stores nothing if the object is as wanted.
pub async fn apply<K: Clone + DeserializeOwned + Debug>(api: &Api<K>, object: &Value) -> kube::Result<K> {
    let name = path_segment(object["metadata"]["name"].as_str().unwrap_or_default());
    api.patch(&name, &PatchParams::apply(FIELD_MANAGER).force(), &Patch::Apply(object)).await
}

pub async fn merge<K: Clone + DeserializeOwned + Debug>(
    api: &Api<K>,
    name: &str,
    patch: Value,
) -> kube::Result<K> {
    api.patch(&path_segment(name), &PatchParams::default(), &Patch::Merge(patch)).await
}

pub async fn merge_status<K: DeserializeOwned>(api: &Api<K>, name: &str, patch: Value) -> kube::Result<K> {
    api.patch_status(&path_segment(name), &PatchParams::default(), &Patch::Merge(patch)).await
}

/// Lists page by page, and keeps only what `extract` returns.
pub async fn list<K: Clone + DeserializeOwned + Debug, T>(
    api: &Api<K>,
    selection: ListParams,
    extract: fn(K) -> T,
) -> kube::Result<Vec<T>> {
    let mut parameters = selection.limit(PAGE);
    let mut all = Vec::new();
    loop {
        let page = api.list(&parameters).await?;
        all.extend(page.items.into_iter().map(extract));
        let Some(token) = page.metadata.continue_.filter(|token| !token.is_empty()) else { return Ok(all) };
        parameters = parameters.continue_token(&token);
    }
}

/// An annotation whose value is JSON.
pub fn annotation<T: DeserializeOwned>(object: &ObjectMeta, name: &str) -> Option<T> {
    serde_json::from_str(object.annotations.as_ref()?.get(name)?).ok()
}

/// The server's message alone. kube's own text repeats the whole reply.
pub fn reason(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) if !status.message.is_empty() => status.message.clone(),
        error => error.to_string(),
    }
}

pub fn is_conflict(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.is_conflict() || status.is_already_exists())
}

/// Goes by the code: the reply for a path that nothing serves is plain text, without a reason.
pub fn is_not_found(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 404)
}

/// `None` if the object, or its whole kind, does not exist.
pub fn optional<T>(result: kube::Result<T>) -> kube::Result<Option<T>> {
    match result {
        Err(error) if is_not_found(&error) => Ok(None),
        result => result.map(Some),
    }
}

/// A name as a part of a URL. kube does not escape names, and those of roles may have spaces and `?`.
pub fn path_segment(name: &str) -> String {
    let escaped = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._:".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    name.bytes().map(escaped).collect()
}
