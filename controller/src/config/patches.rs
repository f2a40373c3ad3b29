//! Changes a user makes to the manifests k0s renders (`patches` of several sections).

use serde_json::Value;

use super::document;
use super::field::{choice, section};
use super::problem::{FieldPath, Report, quoted};

section! {
    pub struct Patch {
        target "target": PatchTarget = PatchTarget::default(),
        patch "patch": PatchSpec = PatchSpec::default(),
    }
}

section! {
    pub struct PatchTarget: rules {
        kind "kind" (always): String = String::new(),
        name "name" (always): String = String::new(),
        namespace "namespace": String = String::new(),
    }
}

section! {
    pub struct PatchSpec: rules {
        kind "type": Option<PatchType> = None,
        /// JSON or YAML.
        content "content" (always): String = String::new(),
    }
}

choice! {
    pub enum PatchType {
        Json = "JSON",
        StrategicMerge = "StrategicMergePatch",
        Merge = "MergePatch",
    }
}

impl PatchTarget {
    fn rules(&self, at: &FieldPath, report: &mut Report) {
        for (name, value) in [("kind", &self.kind), ("name", &self.name)] {
            if value.is_empty() {
                report.required(&at.child(name), "must be specified");
            }
        }
    }
}

/// Content of a patch, by its type.
#[derive(Clone, Debug)]
pub enum PatchContent {
    Json(json_patch::Patch),
    StrategicMerge(Value),
    Merge(Value),
}

impl PatchSpec {
    /// # Errors
    /// If the content does not have the form that the type demands.
    pub fn content(&self) -> Result<PatchContent, String> {
        let root = document::parse(self.content.as_bytes()).map_err(|error| error.to_string())?.root;
        match self.kind {
            Some(PatchType::Json) => serde_json::from_value(root).map(PatchContent::Json).map_err(|error| {
                format!("is not a list of operations (op, path, value) as in RFC 6902: {error}")
            }),
            _ if !root.is_object() => Err("must be a mapping".to_owned()),
            Some(PatchType::StrategicMerge) => Ok(PatchContent::StrategicMerge(root)),
            Some(PatchType::Merge) | None => Ok(PatchContent::Merge(root)),
        }
    }

    fn rules(&self, at: &FieldPath, report: &mut Report) {
        if self.kind.is_none() {
            report.required(&at.child("type"), "must be one of JSON, StrategicMergePatch, MergePatch");
        } else if let Err(detail) = self.content() {
            report.invalid(&at.child("content"), quoted(&self.content), detail);
        }
    }
}
