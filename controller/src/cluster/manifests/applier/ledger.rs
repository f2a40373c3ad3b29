//! The ledger: the objects that each stack has in its manifests, and the objects in the cluster that carry a stack's label.
//!
//! Pure. The applier uses the ledger to decide which objects may be deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kube::discovery::ApiResource;
use serde_json::Value;

use crate::cluster::objects::{self, Manifest};

/// Identifies an object, whatever version of its API is used.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    pub group: String,
    pub kind: String,
    pub name: String,
    /// This field is last, so that an id without a namespace sorts directly before all namespaced ids with the same name.
    pub namespace: Option<String>,
}

#[derive(Debug, Default)]
pub struct Ledger {
    /// The objects in each stack's manifests. Every id here has a namespace, because a manifest does not say if its kind is namespaced.
    declared: BTreeMap<String, BTreeSet<Id>>,
    /// The objects in the cluster, each with the stack that its label names.
    labelled: BTreeMap<Id, (String, ApiResource)>,
    version: u64,
}

impl Id {
    /// If the manifest has no namespace, the namespace is `default`, as for kubectl.
    pub fn of(manifest: &Manifest) -> Id {
        let group = manifest.types.api_version.split_once('/').map_or("", |(group, _)| group);
        Id {
            group: group.to_owned(),
            kind: manifest.types.kind.clone(),
            name: manifest.name.clone(),
            namespace: Some(manifest.namespace.as_deref().unwrap_or("default").to_owned()),
        }
    }

    pub fn is_namespace(&self) -> bool {
        self.group.is_empty() && self.kind == "Namespace"
    }

    pub fn is_definition(&self) -> bool {
        self.group == "apiextensions.k8s.io" && self.kind == "CustomResourceDefinition"
    }

    fn is_in(&self, declared: &BTreeSet<Id>) -> bool {
        declared.range(self..).next().is_some_and(|next| {
            (&next.group, &next.kind, &next.name) == (&self.group, &self.kind, &self.name)
                && (self.namespace.is_none() || self.namespace == next.namespace)
        })
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&objects::title(&self.kind, self.namespace.as_deref(), &self.name))
    }
}

impl Ledger {
    /// Returns a counter that increases with every change that may allow a deletion.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Sets the objects of a stack.
    pub fn declare(&mut self, stack: &str, manifests: &[Manifest]) {
        self.declared.remove(stack);
        self.declare_more(stack, manifests);
        self.version += 1;
    }

    /// Adds objects to a stack without removing any. This is for a stack that could be read only in part.
    pub fn declare_more(&mut self, stack: &str, manifests: &[Manifest]) {
        if !manifests.is_empty() {
            self.declared.entry(stack.to_owned()).or_default().extend(manifests.iter().map(Id::of));
        }
    }

    /// Notes that the object carries the stack's label.
    pub fn record(&mut self, id: &Id, stack: &str, resource: &ApiResource) {
        let last = self.labelled.insert(id.clone(), (stack.to_owned(), resource.clone()));
        self.version += u64::from(last.is_none_or(|(last, _)| last != stack));
    }

    /// Notes that the object may carry the stack's label. Does nothing if the object's label is already known.
    pub fn suspect(&mut self, id: &Id, stack: &str, resource: &ApiResource) {
        if !self.labelled.contains_key(id) {
            self.record(id, stack, resource);
        }
    }

    /// Notes that the object does not carry this stack's label.
    pub fn forget(&mut self, id: &Id, stack: &str) {
        if self.labelled.get(id).is_some_and(|(label, _)| label == stack) {
            self.labelled.remove(id);
            self.version += 1;
        }
    }

    /// Returns true if objects of the stack are in the cluster.
    pub fn has(&self, stack: &str) -> bool {
        self.labelled.values().any(|(label, _)| label == stack)
    }

    /// Returns true if an object of this kind and name is in the cluster as a part of the stack.
    pub fn has_object(&self, stack: &str, kind: &str, name: &str) -> bool {
        self.labelled.iter().any(|(id, (label, _))| label == stack && id.kind == kind && id.name == name)
    }

    /// Returns the objects that have the stack's label but are not in its manifests. Namespaced objects come first.
    pub fn leftovers(&self, stack: &str) -> Vec<(Id, ApiResource)> {
        let is_declared = |id: &Id| self.declared.get(stack).is_some_and(|declared| id.is_in(declared));
        let left = self.labelled.iter().filter(|(id, (label, _))| label == stack && !is_declared(id));
        let mut left: Vec<_> = left.map(|(id, (_, resource))| (id.clone(), resource.clone())).collect();
        left.sort_by_key(|(id, _)| (id.namespace.is_none(), id.is_definition()));
        left
    }

    /// Stacks that have the object in their manifests.
    pub fn stacks_with<'a>(&'a self, id: &'a Id) -> impl Iterator<Item = &'a str> {
        self.declared.iter().filter(|(_, declared)| id.is_in(declared)).map(|(stack, _)| stack.as_str())
    }

    /// Returns true for a namespace or a CRD whose deletion would also delete objects of a stack.
    pub fn is_needed(&self, id: &Id, object: &Value) -> bool {
        let mut all = self.declared.values().flatten().chain(self.labelled.keys());
        if id.is_namespace() {
            return all.any(|other| other.namespace.as_ref() == Some(&id.name));
        }
        let group = &object["spec"]["group"];
        let kind = &object["spec"]["names"]["kind"];
        id.is_definition() && all.any(|other| *group == other.group && *kind == other.kind)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use serde_json::json;

    use super::*;

    fn manifest(api_version: &str, kind: &str, namespace: &str, name: &str) -> Manifest {
        let metadata = json!({"name": name, "namespace": namespace});
        Manifest::of("s", json!({"apiVersion": api_version, "kind": kind, "metadata": metadata})).unwrap()
    }

    #[test]
    fn objects_are_told_apart_by_their_namespace_only_if_they_have_one() {
        let mut ledger = Ledger::default();
        let resource = ApiResource::erase::<ConfigMap>(&());
        let [here, there] = ["", "there"].map(|namespace| manifest("v1", "ConfigMap", namespace, "c"));
        let class = manifest("storage.k8s.io/v1", "StorageClass", "ignored", "c");
        let class_id = Id { namespace: None, ..Id::of(&class) };
        for id in [&Id::of(&here), &Id::of(&there), &class_id] {
            ledger.record(id, "a", &resource);
        }
        ledger.declare("a", &[there, class]);
        ledger.declare("b", &[manifest("v1", "ConfigMap", "default", "c")]);
        assert_eq!(ledger.leftovers("a"), [(Id::of(&here), resource)]);
        assert_eq!(ledger.stacks_with(&Id::of(&here)).collect::<Vec<_>>(), ["b"]);
        assert_eq!(ledger.stacks_with(&class_id).collect::<Vec<_>>(), ["a"]);
    }

    #[test]
    fn namespaces_and_definitions_are_needed_while_a_stack_has_objects_of_them() {
        let namespace = Id::of(&manifest("v1", "Namespace", "", "n"));
        let definition = Id::of(&manifest("apiextensions.k8s.io/v1", "CustomResourceDefinition", "", "d"));
        let object = json!({"spec": {"group": "example.com", "names": {"kind": "Thing"}}});
        let mut ledger = Ledger::default();
        let needed = |ledger: &Ledger| [&namespace, &definition].map(|id| ledger.is_needed(id, &object));
        ledger.declare("b", &[manifest("example.com/v1", "Thing", "n", "t")]);
        assert_eq!(needed(&ledger), [true, true]);
        ledger.declare("b", &[manifest("example.org/v1", "Thing", "m", "t")]);
        assert_eq!(needed(&ledger), [false, false]);
    }
}
