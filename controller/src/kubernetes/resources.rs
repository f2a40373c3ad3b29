//! Types and CRDs for k0s's own custom resources, with upstream's names. This module imports nothing from our other modules.
//!
//! A CRD that upstream k0s has created is left unchanged. So the objects have only upstream's fields, our own data is in
//! annotations, and every field may be missing.

pub mod chart;
pub mod control_node;
pub mod etcd_member;
pub mod plan;
pub mod update_config;

use std::borrow::Cow;
use std::fmt::Debug;
use std::ops::Deref;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Resource;
use kube::core::{NamespaceResourceScope, ObjectMeta, TypeMeta};
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

pub const AUTOPILOT: (&str, &str) = ("autopilot.k0sproject.io", "v1beta2");

pub trait Fields:
    Debug + Clone + Default + PartialEq + Serialize + DeserializeOwned + JsonSchema + Send + Sync
{
}
impl<T: Debug + Clone + Default + PartialEq + Serialize + DeserializeOwned + JsonSchema + Send + Sync> Fields
    for T
{
}

pub trait Kind: Debug + Clone + Default + Send + Sync + 'static {
    /// `()` for a kind without this section.
    type Spec: Fields;
    type Status: Fields;
    const NAME: &str;
    /// Group and version.
    const API: (&str, &str);
    /// The only namespace in which k0s reads such objects, or `None` for a cluster-scoped kind.
    const NAMESPACE: Option<&str> = None;
    /// Names and JSON paths of the columns of `kubectl get`.
    const COLUMNS: &[(&str, &str)];
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, bound = "")]
pub struct Object<K: Kind> {
    #[serde(flatten)]
    types: Option<TypeMeta>,
    pub metadata: ObjectMeta,
    #[serde(skip_serializing_if = "is_unit")]
    pub spec: K::Spec,
    /// Written only through its subresource.
    #[serde(skip_serializing)]
    pub status: K::Status,
}

fn is_unit<T>(_: &T) -> bool {
    size_of::<T>() == 0
}

impl<K: Kind> Object<K> {
    pub fn new(name: &str, spec: K::Spec) -> Object<K> {
        let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
        Object { types: Some(TypeMeta::resource::<Self>()), metadata, spec, status: K::Status::default() }
    }

    pub fn api(client: &kube::Client) -> kube::Api<Self> {
        match K::NAMESPACE {
            Some(namespace) => kube::Api::namespaced(client.clone(), namespace),
            None => kube::Api::all(client.clone()),
        }
    }

    pub fn definition() -> CustomResourceDefinition {
        let kind = K::NAME;
        let (group, version) = K::API;
        let plural = Self::plural(&());
        let sections = [("spec", schema::<K::Spec>()), ("status", schema::<K::Status>())];
        let sections: Value = sections.into_iter().filter(|(_, schema)| schema["type"] == "object").collect();
        let columns =
            K::COLUMNS.iter().map(|(name, path)| json!({"name": name, "type": "string", "jsonPath": path}));
        let document = json!({
            "metadata": {"name": format!("{plural}.{group}")},
            "spec": {
                "group": group,
                "names": {"kind": kind, "listKind": format!("{kind}List"), "plural": plural, "singular": kind.to_lowercase()},
                "scope": if K::NAMESPACE.is_some() { "Namespaced" } else { "Cluster" },
                "versions": [{
                    "name": version,
                    "served": true,
                    "storage": true,
                    "subresources": sections.get("status").map(|_| json!({"status": {}})),
                    "additionalPrinterColumns": columns.collect::<Vec<_>>(),
                    "schema": {"openAPIV3Schema": {"type": "object", "properties": sections}},
                }],
            },
        });
        serde_json::from_value(document).expect("it has this form")
    }
}

impl<K: Kind> Resource for Object<K> {
    type DynamicType = ();
    /// This scope allows both namespaced and cluster-wide requests. [`Object::api`] chooses the right one.
    type Scope = NamespaceResourceScope;

    fn kind((): &()) -> Cow<'_, str> {
        K::NAME.into()
    }

    fn group((): &()) -> Cow<'_, str> {
        K::API.0.into()
    }

    fn version((): &()) -> Cow<'_, str> {
        K::API.1.into()
    }

    fn plural((): &()) -> Cow<'_, str> {
        format!("{}s", K::NAME.to_lowercase()).into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

fn schema<T: JsonSchema>() -> Value {
    let settings = SchemaSettings::openapi3().with(|settings| settings.inline_subschemas = true);
    structure(settings.into_generator().into_root_schema_for::<T>().as_value())
}

/// Reduces a schema to its types and required fields. If the schema had default values, the API server would write them into
/// users' objects.
fn structure(schema: &Value) -> Value {
    let kept = schema.as_object().into_iter().flatten().filter_map(|(key, value)| match key.as_str() {
        "type" | "required" => Some((key, value.clone())),
        "items" | "additionalProperties" => Some((key, structure(value))),
        "properties" => {
            Some((key, value.as_object()?.iter().map(|(name, field)| (name, structure(field))).collect()))
        }
        _ => None,
    });
    kept.collect()
}

/// A value that keeps the JSON it was read from, including unknown fields. So all releases compute the same digest of the value,
/// even if they know different fields.
#[derive(Debug, Clone, Default, PartialEq, JsonSchema)]
#[schemars(with = "T")]
pub struct Verbatim<T> {
    value: T,
    json: Value,
}

impl<T> Deref for Verbatim<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: Serialize> From<T> for Verbatim<T> {
    fn from(value: T) -> Verbatim<T> {
        Verbatim { json: json!(value), value }
    }
}

impl<T> Serialize for Verbatim<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Verbatim<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Verbatim<T>, D::Error> {
        let json = Value::deserialize(deserializer)?;
        Ok(Verbatim { value: T::deserialize(&json).map_err(D::Error::custom)?, json })
    }
}

/// Returns the current time, in the format that the statuses of these resources use.
pub fn now() -> String {
    format!("{:.0}", jiff::Timestamp::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In an existing cluster, k0s adds fields only to the CRD of Chart. The API server would drop a new field of any other kind.
    #[test]
    fn definitions_are_those_of_release_100() {
        let released = include_str!("resources/definitions-100.jsonl").lines();
        let own = [
            chart::Chart::definition(),
            control_node::ControlNode::definition(),
            etcd_member::EtcdMember::definition(),
            plan::Plan::definition(),
            update_config::UpdateConfig::definition(),
        ];
        let released: Vec<Value> = released.map(|line| serde_json::from_str(line).unwrap()).collect();
        let own = own.map(|definition| json!(definition.spec));
        assert_eq!(own[1..], released[1..]);
        let changes = json_patch::diff(&released[0], &own[0]);
        assert!(
            changes.iter().all(|change| matches!(change, json_patch::PatchOperation::Add(_))),
            "{changes}"
        );
    }
}
