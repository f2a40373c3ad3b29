//! Changes that the user makes to the manifests of k0s (`patches` in the configuration).
//!
//! Pure. JSON patches (RFC 6902) and merge patches (RFC 7386) follow their standards. Strategic merge patches follow Kubernetes
//! for the kinds in k0s's manifests: the items of certain lists are matched by a key, and all other lists are replaced.

use serde_json::{Map, Value};

use crate::config::{Patch, PatchContent};

/// Lists whose items are merged, each with the field that identifies an item. If two fields are given, the one that is present
/// in the patch is used.
const MERGED_LISTS: [(&str, &[&str]); 13] = [
    ("containers", &["name"]),
    ("env", &["name"]),
    ("ephemeralContainers", &["name"]),
    ("hostAliases", &["ip"]),
    ("imagePullSecrets", &["name"]),
    ("initContainers", &["name"]),
    ("ports", &["containerPort", "port"]),
    ("resourceClaims", &["name"]),
    ("secrets", &["name"]),
    ("topologySpreadConstraints", &["topologyKey"]),
    ("volumeDevices", &["devicePath"]),
    ("volumeMounts", &["mountPath"]),
    ("volumes", &["name"]),
];
const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";

#[derive(Debug, thiserror::Error)]
#[error("the patch of {kind} {name} failed: {reason}")]
pub struct PatchError {
    kind: String,
    name: String,
    reason: String,
}

/// Applies each patch to the objects that it targets.
pub fn apply(patches: &[Patch], objects: &mut [Value]) -> Result<(), PatchError> {
    for Patch { target, patch } in patches {
        let is_target = |object: &&mut Value| {
            let metadata = &object["metadata"];
            object["kind"] == target.kind.as_str()
                && metadata["name"] == target.name.as_str()
                && (target.namespace.is_empty() || metadata["namespace"] == target.namespace.as_str())
        };
        for object in objects.iter_mut().filter(is_target) {
            let patched = match patch.content() {
                Ok(PatchContent::Json(operations)) => {
                    json_patch::patch(object, &operations).map_err(|error| error.to_string())
                }
                Ok(PatchContent::Merge(changes)) => {
                    json_patch::merge(object, &changes);
                    Ok(())
                }
                Ok(PatchContent::StrategicMerge(changes)) => merge(object, &changes),
                Err(reason) => Err(reason),
            };
            patched.map_err(|reason| PatchError {
                kind: target.kind.clone(),
                name: target.name.clone(),
                reason,
            })?;
        }
    }
    Ok(())
}

fn merge(object: &mut Value, changes: &Value) -> Result<(), String> {
    let Value::Object(changes) = changes else {
        *object = changes.clone();
        return Ok(());
    };
    if !object.is_object() || directive(changes)? == Some("replace") {
        *object = Value::Object(Map::new());
    }
    let map = object.as_object_mut().expect("it is one, or was made one above");
    for (key, change) in changes {
        match change {
            _ if key == DIRECTIVE => {}
            _ if key == RETAIN_KEYS => {
                let retained = change.as_array().ok_or("$retainKeys must be a list")?;
                map.retain(|key, _| retained.iter().any(|retained| retained == key.as_str()));
            }
            _ if key.starts_with('$') => return Err(format!("{key} is not supported")),
            Value::Null => drop(map.remove(key)),
            Value::Object(inner) if directive(inner)? == Some("delete") => drop(map.remove(key)),
            Value::Array(items) => {
                let list = map.entry(key).or_insert_with(|| Value::Array(Vec::new()));
                merge_list(key, list, items)?;
            }
            change => merge(map.entry(key).or_insert(Value::Null), change)?,
        }
    }
    Ok(())
}

fn merge_list(field: &str, list: &mut Value, changes: &[Value]) -> Result<(), String> {
    let keys = MERGED_LISTS.iter().find(|(name, _)| *name == field).map(|(_, keys)| *keys);
    let (Some(keys), Some(items)) = (keys, list.as_array_mut()) else {
        *list = Value::Array(changes.to_vec());
        return Ok(());
    };
    for change in changes {
        let map = change.as_object().ok_or_else(|| format!("{field} must be a list of mappings"))?;
        let directive = directive(map)?;
        let key = keys.iter().find(|key| map.contains_key(**key));
        let Some(key) = key else {
            if directive == Some("replace") && map.len() == 1 {
                // The directive `replace` means that the other items of the patch replace the whole list.
                items.clear();
                continue;
            }
            return Err(format!("an item of {field} has no {}", keys[0]));
        };
        let place = items.iter().position(|item| item[*key] == map[*key]);
        match (place, directive) {
            (Some(place), Some("delete")) => drop(items.remove(place)),
            (None, Some("delete")) => {}
            (Some(place), _) => merge(&mut items[place], change)?,
            (None, _) => {
                let mut item = Value::Null;
                merge(&mut item, change)?;
                items.push(item);
            }
        }
    }
    Ok(())
}

fn directive(map: &Map<String, Value>) -> Result<Option<&str>, String> {
    match map.get(DIRECTIVE).map(|directive| directive.as_str().unwrap_or_default()) {
        Some(known @ ("delete" | "merge" | "replace")) => Ok(Some(known)),
        Some(_) => Err("$patch must be delete, merge or replace".to_owned()),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::config::{PatchSpec, PatchTarget, PatchType};

    fn patched(kind: PatchType, content: &str) -> Result<Value, String> {
        let mut objects = [json!({
            "kind": "Deployment",
            "metadata": {"name": "d", "labels": {"a": "b"}},
            "spec": {"strategy": {"type": "RollingUpdate", "rollingUpdate": {}}, "containers": [
                {"name": "one", "args": ["-a"], "env": [{"name": "X", "value": "1"}, {"name": "W", "value": "2"}]},
                {"name": "two"},
            ]},
        })];
        let target = PatchTarget { kind: "Deployment".into(), name: "d".into(), namespace: String::new() };
        let patch = PatchSpec { kind: Some(kind), content: content.to_owned() };
        apply(&[Patch { target, patch }], &mut objects).map_err(|error| error.to_string())?;
        Ok(objects[0]["spec"].take())
    }

    #[test]
    fn strategic_merge_patches_match_items_by_their_key_as_kubernetes_does() {
        let content = "
spec:
  strategy: {$retainKeys: [type], type: Recreate}
  containers:
  - name: one
    args: [-b]
    env: [{name: X, value: '3'}, {name: W, $patch: delete}, {name: Z, value: '4'}]
  - {name: two, $patch: delete}
  - {name: three}
";
        let expected = json!({"strategy": {"type": "Recreate"}, "containers": [
            {"name": "one", "args": ["-b"], "env": [{"name": "X", "value": "3"}, {"name": "Z", "value": "4"}]},
            {"name": "three"},
        ]});
        assert_eq!(patched(PatchType::StrategicMerge, content), Ok(expected));
        let content = "spec: {containers: [{$patch: replace}, {name: only}], strategy: null}";
        let expected = json!({"containers": [{"name": "only"}]});
        assert_eq!(patched(PatchType::StrategicMerge, content), Ok(expected));
        let error = patched(PatchType::StrategicMerge, "spec: {containers: [{image: x}]}").unwrap_err();
        assert_eq!(error, "the patch of Deployment d failed: an item of containers has no name");
    }

    #[test]
    fn json_and_merge_patches_follow_their_standards() {
        let spec =
            patched(PatchType::Json, r#"[{"op": "replace", "path": "/spec/containers", "value": []}]"#);
        assert_eq!(spec.unwrap()["containers"], json!([]));
        let spec = patched(PatchType::Merge, "spec: {containers: [{name: only}], strategy: null}");
        assert_eq!(spec, Ok(json!({"containers": [{"name": "only"}]})));
        assert!(patched(PatchType::Json, "[{op: remove, path: /spec/nothing}]").is_err());
    }
}
