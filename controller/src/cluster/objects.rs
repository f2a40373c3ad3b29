//! Objects from manifests: validated, labelled with their stack, and given k0s's annotations.
//!
//! Pure. The labels and annotations are upstream's, so that its tools find the objects of a stack.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kube::core::TypeMeta;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

/// Label with the name of the stack.
pub const STACK: &str = "k0s.k0sproject.io/stack";
/// Annotation with a checksum of the manifest. An object whose manifest has not changed is left alone, even if others edited it.
pub const CHECKSUM: &str = "k0s.k0sproject.io/stack-checksum";
/// Annotation with the last applied manifest, which shows the fields that a patch must remove.
pub const LAST_APPLIED: &str = "k0s.k0sproject.io/last-applied-configuration";
/// A larger manifest is not stored in [`LAST_APPLIED`]. An object's annotations are limited to 256 KiB, and large CRDs exceed that.
const LAST_APPLIED_BYTES_MAX: usize = 128 * 1024;

/// Metadata that the API server writes. Manifests have it when they were exported from a cluster.
const SERVERS_OWN: [&str; 6] =
    ["creationTimestamp", "generation", "managedFields", "resourceVersion", "selfLink", "uid"];

/// An object of a stack, ready to be applied.
#[derive(Debug, Clone, PartialEq)]
pub struct Manifest {
    pub types: TypeMeta,
    pub namespace: Option<String>,
    pub name: String,
    pub checksum: String,
    pub object: Value,
    /// The source file, for messages. `None` for objects that k0s applies from memory.
    pub file: Option<PathBuf>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    #[error("an object must be a mapping with apiVersion, kind and metadata.name")]
    Incomplete,
    #[error("{kind} {name}: {field} must be a mapping of strings")]
    NotStrings { kind: String, name: String, field: &'static str },
}

impl Manifest {
    pub fn of(stack: &str, mut object: Value) -> Result<Manifest, ManifestError> {
        let text = |value: Option<&Value>| value.and_then(Value::as_str).map(str::to_owned);
        let types = TypeMeta {
            api_version: text(object.get("apiVersion")).ok_or(ManifestError::Incomplete)?,
            kind: text(object.get("kind")).ok_or(ManifestError::Incomplete)?,
        };
        let metadata =
            object.get_mut("metadata").and_then(Value::as_object_mut).ok_or(ManifestError::Incomplete)?;
        let name =
            text(metadata.get("name")).filter(|name| !name.is_empty()).ok_or(ManifestError::Incomplete)?;
        let namespace = text(metadata.get("namespace")).filter(|namespace| !namespace.is_empty());
        metadata.retain(|key, value| !SERVERS_OWN.contains(&key.as_str()) && !value.is_null());
        let not_strings =
            |field| ManifestError::NotStrings { kind: types.kind.clone(), name: name.clone(), field };
        let labels = strings(metadata, "labels").ok_or_else(|| not_strings("labels"))?;
        labels.insert(STACK.to_owned(), stack.into());
        if (types.api_version.as_str(), types.kind.as_str()) == ("v1", "Secret") {
            encode_string_data(&mut object).ok_or_else(|| not_strings("stringData"))?;
        }

        let text = object.to_string();
        let checksum = hex::encode(Sha256::digest(&text));
        let metadata = object["metadata"].as_object_mut().expect("it was one above");
        let annotations = strings(metadata, "annotations").ok_or_else(|| not_strings("annotations"))?;
        annotations.insert(CHECKSUM.to_owned(), checksum.as_str().into());
        if text.len() <= LAST_APPLIED_BYTES_MAX {
            annotations.insert(LAST_APPLIED.to_owned(), text.into());
        }
        Ok(Manifest { types, namespace, name, checksum, object, file: None })
    }

    /// Returns the object's name for messages, such as `Deployment kube-system/coredns`.
    pub fn title(&self) -> String {
        title(&self.types.kind, self.namespace.as_deref(), &self.name)
    }

    /// A message that names the object and its file.
    pub fn error(&self, reason: &str) -> String {
        let file = self.file.as_ref().map(|file| format!(" in {}", file.display())).unwrap_or_default();
        format!("{}{file}: {reason}", self.title())
    }
}

/// Keeps only the last manifest of each object. Applying all of them would change the object back and forth.
pub fn keep_last_of_each(manifests: &mut Vec<Manifest>) {
    let mut seen = BTreeSet::new();
    manifests.reverse();
    manifests.retain(|manifest| seen.insert((manifest.types.api_version.clone(), manifest.title())));
    manifests.reverse();
}

/// Moves a Secret's `stringData` to `data`. The API server would move it too, but would then keep the keys that are later removed
/// from the manifest.
fn encode_string_data(secret: &mut Value) -> Option<()> {
    let secret = secret.as_object_mut()?;
    if secret.get("stringData").is_none_or(Value::is_null) {
        return Some(());
    }
    let texts = std::mem::take(strings(secret, "stringData")?);
    secret.retain(|key, value| key != "stringData" && !value.is_null());
    let data = strings(secret, "data")?;
    for (key, text) in texts {
        data.insert(key, STANDARD.encode(text.as_str()?).into());
    }
    Some(())
}

pub fn title(kind: &str, namespace: Option<&str>, name: &str) -> String {
    match namespace {
        Some(namespace) => format!("{kind} {namespace}/{name}"),
        None => format!("{kind} {name}"),
    }
}

/// Returns the objects of a document. A `List` is expanded into its items.
pub fn flattened(document: Value) -> Vec<Value> {
    let of_items = document["kind"].as_str().and_then(|kind| kind.strip_suffix("List")).map(str::to_owned);
    // The kind of a custom resource may end with `List`, too.
    let is_empty_list =
        document["items"].is_null() && document["metadata"]["name"].as_str().is_none_or(str::is_empty);
    match (document, of_items) {
        (Value::Null, _) => Vec::new(),
        (_, Some(_)) if is_empty_list => Vec::new(),
        (mut list, Some(kind)) if list["items"].is_array() => {
            let Value::Array(mut items) = list["items"].take() else { unreachable!("it is an array") };
            // The API server omits `kind` and `apiVersion` from the items of a typed list, such as a `ConfigMapList`.
            for item in items.iter_mut().filter_map(Value::as_object_mut) {
                if !kind.is_empty() && !item.contains_key("kind") {
                    item.insert("kind".to_owned(), kind.as_str().into());
                    item.insert("apiVersion".to_owned(), list["apiVersion"].clone());
                }
            }
            items.into_iter().flat_map(flattened).collect()
        }
        (object, _) => vec![object],
    }
}

/// Returns the string map in `field`, or `None` if it is not one. A null value becomes an empty string, as with kubectl.
fn strings<'a>(metadata: &'a mut Map<String, Value>, field: &str) -> Option<&'a mut Map<String, Value>> {
    let entry = metadata.entry(field).or_insert_with(|| Value::Object(Map::new()));
    let map = entry.as_object_mut()?;
    map.values_mut().filter(|value| value.is_null()).for_each(|value| *value = "".into());
    map.values().all(Value::is_string).then_some(map)
}

/// Upstream's labels of objects that are a part of k0s.
pub fn common_labels(component: &str) -> BTreeMap<&'static str, String> {
    BTreeMap::from([
        ("app.kubernetes.io/name", "k0s".to_owned()),
        ("app.kubernetes.io/component", component.to_owned()),
        ("app.kubernetes.io/version", crate::config::release::K0S.replace('+', "-")),
        ("app.kubernetes.io/managed-by", "k0s".to_owned()),
    ])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn manifests_belong_to_their_stack_and_change_their_checksum_with_their_content() {
        let object = |data: &str| {
            json!({
                "apiVersion": "v1", "kind": "ConfigMap", "data": {"a": data},
                "metadata": {"name": "c", "namespace": "n", "uid": "1", "resourceVersion": "7", "annotations": null},
            })
        };
        let manifest = Manifest::of("mine", object("b")).unwrap();
        assert_eq!(manifest.title(), "ConfigMap n/c");
        let metadata = &manifest.object["metadata"];
        assert_eq!(metadata["labels"], json!({"k0s.k0sproject.io/stack": "mine"}));
        assert!(metadata["uid"].is_null() && metadata["resourceVersion"].is_null(), "{metadata}");
        let last = metadata["annotations"][LAST_APPLIED].as_str().unwrap();
        assert_eq!(hex::encode(Sha256::digest(last)), manifest.checksum);
        assert_eq!(Manifest::of("mine", object("b")).unwrap(), manifest);
        assert_ne!(Manifest::of("mine", object("c")).unwrap().checksum, manifest.checksum);

        let large = Manifest::of("mine", object(&"x".repeat(LAST_APPLIED_BYTES_MAX))).unwrap();
        assert!(large.object["metadata"]["annotations"][LAST_APPLIED].is_null());
    }

    #[test]
    fn broken_objects_are_refused() {
        for object in [
            json!(7),
            json!({"kind": "A"}),
            json!({"apiVersion": "v1", "kind": "A", "metadata": {"generateName": "x"}}),
        ] {
            assert_eq!(Manifest::of("s", object), Err(ManifestError::Incomplete));
        }
        let object =
            json!({"apiVersion": "v1", "kind": "A", "metadata": {"name": "x", "labels": {"on": true}}});
        let error = Manifest::of("s", object).unwrap_err();
        assert_eq!(error.to_string(), "A x: labels must be a mapping of strings");
    }

    #[test]
    fn lists_are_taken_apart() {
        let list =
            json!({"kind": "List", "items": [{"kind": "A"}, {"kind": "BList", "items": [{"kind": "B"}]}]});
        assert_eq!(flattened(list), [json!({"kind": "A"}), json!({"kind": "B"})]);
        assert_eq!(flattened(Value::Null), [] as [Value; 0]);
        assert_eq!(flattened(json!({"kind": "List", "items": null})), [] as [Value; 0]);
        let typed = json!({"apiVersion": "v1", "kind": "PodList", "items": [{}]});
        assert_eq!(flattened(typed), [json!({"apiVersion": "v1", "kind": "Pod"})]);
        let custom = json!({"kind": "AccessList", "metadata": {"name": "a"}});
        assert_eq!(flattened(custom.clone()), [custom]);
    }

    #[test]
    fn secrets_have_only_data_and_missing_values_are_empty() {
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s", "annotations": {"a": null}},
            "data": {"a": "eA==", "b": "eA=="}, "stringData": {"b": "y", "c": null},
        });
        let object = Manifest::of("s", secret).unwrap().object;
        assert_eq!(object["data"], json!({"a": "eA==", "b": "eQ==", "c": ""}));
        assert_eq!((object.get("stringData"), &object["metadata"]["annotations"]["a"]), (None, &json!("")));
    }
}
