//! Objects as manifests have them: checked, labelled as a part of their stack, and with k0s' annotations.
//!
//! Pure. The labels and annotations are upstream's, so that its tools find the objects of a stack.

use std::collections::BTreeMap;

use kube::core::TypeMeta;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

/// Label with the name of the stack.
pub const STACK: &str = "k0s.k0sproject.io/stack";
/// Annotation with a checksum of the manifest. An object whose manifest has not changed is left alone, with what others changed in it.
pub const CHECKSUM: &str = "k0s.k0sproject.io/stack-checksum";
/// Annotation with the manifest itself, for upstream k0s.
const LAST_APPLIED: &str = "k0s.k0sproject.io/last-applied-configuration";
/// All annotations of an object together may have 256 KiB, which the definitions of large custom resources exceed.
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
        let name = text(metadata.get("name")).ok_or(ManifestError::Incomplete)?;
        let namespace = text(metadata.get("namespace")).filter(|namespace| !namespace.is_empty());
        metadata.retain(|key, value| !SERVERS_OWN.contains(&key.as_str()) && !value.is_null());
        let not_strings =
            |field| ManifestError::NotStrings { kind: types.kind.clone(), name: name.clone(), field };
        let labels = strings(metadata, "labels").ok_or_else(|| not_strings("labels"))?;
        labels.insert(STACK.to_owned(), stack.into());

        let text = object.to_string();
        let checksum = hex(&Sha256::digest(&text));
        let metadata = object["metadata"].as_object_mut().expect("it was one above");
        let annotations = strings(metadata, "annotations").ok_or_else(|| not_strings("annotations"))?;
        annotations.insert(CHECKSUM.to_owned(), checksum.as_str().into());
        if text.len() <= LAST_APPLIED_BYTES_MAX {
            annotations.insert(LAST_APPLIED.to_owned(), text.into());
        }
        Ok(Manifest { types, namespace, name, checksum, object })
    }

    /// For messages: `Deployment kube-system/coredns`.
    pub fn title(&self) -> String {
        title(&self.types.kind, self.namespace.as_deref(), &self.name)
    }
}

pub fn title(kind: &str, namespace: Option<&str>, name: &str) -> String {
    match namespace {
        Some(namespace) => format!("{kind} {namespace}/{name}"),
        None => format!("{kind} {name}"),
    }
}

/// The objects of a document, with those of a `List` one by one.
pub fn flattened(document: Value) -> Vec<Value> {
    let is_list = document["kind"].as_str().is_some_and(|kind| kind.ends_with("List"));
    match document {
        Value::Null => Vec::new(),
        Value::Object(mut map) if is_list && map.get("items").is_some_and(Value::is_array) => {
            let Some(Value::Array(items)) = map.remove("items") else { unreachable!("it is an array") };
            items.into_iter().flat_map(flattened).collect()
        }
        object => vec![object],
    }
}

fn strings<'a>(metadata: &'a mut Map<String, Value>, field: &str) -> Option<&'a mut Map<String, Value>> {
    let entry = metadata.entry(field).or_insert_with(|| Value::Object(Map::new()));
    entry.as_object_mut().filter(|map| map.values().all(Value::is_string))
}

pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Upstream's labels of objects that are a part of k0s.
pub fn common_labels(component: &str) -> BTreeMap<&'static str, String> {
    BTreeMap::from([
        ("app.kubernetes.io/name", "k0s".to_owned()),
        ("app.kubernetes.io/component", component.to_owned()),
        ("app.kubernetes.io/version", crate::release::K0S.replace('+', "-")),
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
        assert_eq!(hex(&Sha256::digest(last)), manifest.checksum);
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
    }
}
