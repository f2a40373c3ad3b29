//! The fields of `spec` that [`Spec`](super::Spec) cannot have, because a public struct must not grow.
//!
//! A file has them beside the others. In a [`K0sConfig`] they travel in an annotation, as Kubernetes keeps fields that an older version
//! of a type lacks.

use serde_json::{Map, Value};

use super::backup::LaterBackup;
use super::field::{Field, choice, section};
use super::problem::{FieldPath, Report};
use super::registries::Registry;
use super::{K0sConfig, ParseError, document};

const ANNOTATION: &str = "k0s.k0sproject.io/later-fields";

section! {
    pub struct Later: rules {
        /// `cis` applies the settings of the CIS Kubernetes Benchmark. The same on all controllers.
        hardening "hardening" (zero_is_default): Option<Hardening> = None,
        /// Mirrors, CAs and logins of registries, for all nodes. A change needs no restart.
        registries "registries": Vec<Registry> = Vec::new(),
        backup "backup": Option<LaterBackup> = None,
    }
}

choice! {
    pub enum Hardening {
        Cis = "cis",
    }
}

impl Later {
    /// Removes them from a document's `spec`.
    pub fn take(spec: &mut Value, report: &mut Report) -> Later {
        let (mut later, own) = (Later::default(), split_off(spec, &Later::schema()));
        later.read(own.into(), &FieldPath::from("spec"), report);
        later.check(&FieldPath::from("spec"), report);
        later
    }

    fn rules(&self, at: &FieldPath, report: &mut Report) {
        for (n, Registry { host, .. }) in self.registries.iter().enumerate() {
            if self.registries[..n].iter().any(|earlier| earlier.host == *host) {
                report.duplicate(&at.child("registries").index(n).child("host"), host);
            }
        }
    }
}

/// Removes the fields that `schema` has. A section is shared with `Spec`, so it stays with its other fields.
fn split_off(node: &mut Value, schema: &Value) -> Map<String, Value> {
    let mut own = Map::new();
    let (Value::Object(fields), Some(known)) = (node, schema["properties"].as_object()) else { return own };
    fields.retain(|name, value| {
        let Some((_, schema)) = known.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)) else {
            return true;
        };
        let is_section = schema["properties"].is_object();
        let taken = match is_section {
            true => Some(split_off(value, schema)).filter(|inner| !inner.is_empty()).map(Value::Object),
            false => Some(value.take()),
        };
        own.extend(taken.map(|taken| (name.clone(), taken)));
        is_section
    });
    own
}

/// `spec.registries` of a file, whatever its other fields are. `None` for an empty file, as an editor leaves it for a moment.
pub fn registries_in(text: &[u8]) -> Result<Option<Vec<Registry>>, ParseError> {
    let (mut root, mut report) = (document::parse(text)?.root, Report::default());
    let later = root.get_mut("spec").map(|spec| Later::take(spec, &mut report)).unwrap_or_default();
    report.finish()?;
    Ok((!root.is_null()).then_some(later.registries))
}

/// A configuration with the `spec.registries` of a file. `None` if it has them already, or if they are not valid.
pub fn with_registries_of(configuration: &str, file: &[u8]) -> Option<String> {
    let [old, new] = [configuration.as_bytes(), file].map(|text| registries_in(text).ok().flatten());
    let mut root = document::parse(configuration.as_bytes()).ok().filter(|_| old != new)?.root;
    root["spec"]["registries"] = new?.write();
    root.as_object().map(document::write)
}

impl K0sConfig {
    pub(crate) fn is_hardened(&self) -> bool {
        self.later().hardening.is_some()
    }

    pub(crate) fn registries(&self) -> Vec<Registry> {
        self.later().registries
    }

    pub(crate) fn later_backup(&self) -> LaterBackup {
        self.later().backup.unwrap_or_default()
    }

    pub(super) fn later(&self) -> Later {
        let kept = self.metadata.annotations.get(ANNOTATION).and_then(|text| serde_json::from_str(text).ok());
        Later::take(&mut kept.unwrap_or_default(), &mut Report::default())
    }

    pub(super) fn set_later(&mut self, later: &Later) {
        self.metadata.annotations.remove(ANNOTATION);
        self.metadata
            .annotations
            .extend((*later != Later::default()).then(|| (ANNOTATION.to_owned(), later.write().to_string())));
    }

    /// As a file has it.
    pub(super) fn write_all(&self) -> Value {
        let mut plain = self.clone();
        plain.set_later(&Later::default());
        let mut document = plain.write();
        json_patch::merge(&mut document["spec"], &self.later().write());
        document
    }
}
