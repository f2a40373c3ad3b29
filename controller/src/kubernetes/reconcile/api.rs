//! Common requests to the API server, with helpers for object names and errors.

use std::fmt::Debug;
use std::time::Duration;

use kube::Api;
use kube::api::{ListParams, ObjectList, ObjectMeta, Patch, PatchParams};
use serde::de::DeserializeOwned;
use serde_json::Value;
use worker::host::causes::with_causes;

/// The field manager for server-side apply (as in upstream k0s).
pub const FIELD_MANAGER: &str = "k0s";
/// Maximum number of objects in one page of a list.
const PAGE: u32 = 100;
/// How often a request is repeated while the API server answers "429 Too Many Requests", and the pause before each repetition.
const BUSY_RETRIES_MAX: usize = 15;
const BUSY_PAUSE: Duration = Duration::from_secs(1);

/// Writes the object by server-side apply. The API server stores nothing if the object is already as wanted.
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
    list_through(|page| async move { api.list(&page).await }, selection, extract).await
}

/// Like [`list`], but `request` sends the request for each page, and can give it a time limit.
pub async fn list_through<K: Clone, T, F: Future<Output = kube::Result<ObjectList<K>>>>(
    request: impl Fn(ListParams) -> F,
    selection: ListParams,
    extract: impl Fn(K) -> T,
) -> kube::Result<Vec<T>> {
    let mut all = Vec::new();
    let keep = |object| {
        all.push(extract(object));
        None::<()>
    };
    search(request, selection.limit(PAGE), keep).await?;
    Ok(all)
}

/// Lists page by page until `choose` returns something. The limit of `selection` is the size of the first page.
pub async fn search<K: Clone, T, F: Future<Output = kube::Result<ObjectList<K>>>>(
    request: impl Fn(ListParams) -> F,
    mut selection: ListParams,
    mut choose: impl FnMut(K) -> Option<T>,
) -> kube::Result<Option<T>> {
    loop {
        let page = patiently(|| request(selection.clone())).await?;
        let found = page.items.into_iter().find_map(&mut choose);
        match page.metadata.continue_.filter(|token| found.is_none() && !token.is_empty()) {
            Some(token) => selection = selection.limit(PAGE).continue_token(&token),
            None => return Ok(found),
        }
    }
}

/// Repeats a request while the API server is busy.
pub async fn patiently<T, F: Future<Output = kube::Result<T>>>(request: impl Fn() -> F) -> kube::Result<T> {
    for _ in 0..BUSY_RETRIES_MAX {
        match request().await {
            Err(error) if is_busy(&error) => {}
            answer => return answer,
        }
        tokio::time::sleep(BUSY_PAUSE).await;
    }
    request().await
}

fn is_busy(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 429)
}

/// Parses an annotation whose value is JSON.
pub fn annotation<T: DeserializeOwned>(object: &ObjectMeta, name: &str) -> Option<T> {
    serde_json::from_str(object.annotations.as_ref()?.get(name)?).ok()
}

/// Returns the API server's message without the objects that the message quotes. For other errors, returns their causes.
pub fn reason(error: &kube::Error) -> String {
    with_causes(error)
}

pub fn is_conflict(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.is_conflict() || status.is_already_exists())
}

/// Checks the status code and not the reason, because the reply for an unserved path is plain text and has no reason.
pub fn is_not_found(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 404)
}

/// Turns a "not found" error, for the object or for its whole kind, into `None`.
pub fn optional<T>(result: kube::Result<T>) -> kube::Result<Option<T>> {
    match result {
        Err(error) if is_not_found(&error) => Ok(None),
        result => result.map(Some),
    }
}

/// Escapes a name for use in a URL path. kube does not escape names, and role names may contain spaces and `?`.
pub fn path_segment(name: &str) -> String {
    let escaped = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._:".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    name.bytes().map(escaped).collect()
}
