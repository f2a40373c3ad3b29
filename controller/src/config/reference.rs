//! Tests only: generates the manual's reference of `k0s.yaml` from the sections, with the doc comments of their fields.

use serde_json::Value;

use super::ClusterSpec;
use super::field::{Described, Field};
use super::support::{NEED_KEEPALIVED, WITHOUT_EFFECT};
use crate::config::generated_page::{self, inline};

const INTRODUCTION: &str = "# k0s.yaml

This page lists the fields of the configuration file; [Configuration](../operating/configuration.md) shows how to use it. All fields may be left
out, except those that identify an item of a list. `[]` marks the items of a list. Durations are written as in Go: `90s`, `1h30m`.

```yaml
apiVersion: k0s.k0sproject.io/v1beta1
kind: ClusterConfig
metadata:
  name: k0s
spec: {}
```

An *image* has the fields `image` and `version` (a tag, optionally followed by `@` and a digest).
`k0s config create --include-images` prints their defaults.

`extraArgs` are flags of a component without their dashes, and replace those that k0s sets. `rawArgs` are appended as they are.
Each of the `patches` of a [stack](../operating/manifests.md) has a `target` (`kind`, `name`, `namespace`) and a `patch` (`type`, and `content` in JSON or YAML).
Fields with *no effect* are accepted with a warning, because existing files contain them.
";

/// Fields whose default is an address of the machine.
const OF_THE_HOST: [&str; 2] = ["spec.api.address", "spec.storage.etcd.peerAddress"];
/// A section with the same fields as the one before it.
const TRAEFIK: &str = "spec.network.nodeLocalLoadBalancing.traefik";

/// Fields that are listed in the last table of the page, together with their subfields.
const FURTHER: [&str; 9] = [
    "spec.hardening",
    "spec.registries",
    "spec.backup.keepAtLeast",
    "spec.backup.keepDaily",
    "spec.backup.keepWeekly",
    "spec.backup.keepMonthly",
    "spec.backup.appendOnly",
    "spec.backup.s3.serverSideEncryption",
    "spec.backup.s3.kmsKeyID",
];

#[test]
fn the_reference_of_the_configuration_is_up_to_date() {
    let mut fields = Vec::new();
    ClusterSpec::default().describe("spec", &mut fields);
    let images =
        fields.iter().filter(|field| kind(&field.schema) == "image").map(|field| field.path.as_str());
    let unused = NEED_KEEPALIVED.iter().chain(WITHOUT_EFFECT).map(|(path, _)| *path);
    let patches = fields.iter().map(|field| field.path.as_str()).filter(|path| path.ends_with(".patches"));
    let closed: Vec<&str> = images.chain(unused).chain(patches).chain([TRAEFIK]).collect();
    let is_below =
        |path: &str, parent: &str| path.strip_prefix(parent).is_some_and(|rest| rest.starts_with(['.', '[']));

    let is_within = |field: &Described, parent: &str| field.path == parent || is_below(&field.path, parent);
    let usual = fields.iter().filter(|field| !FURTHER.iter().any(|further| is_within(field, further)));

    let mut page = INTRODUCTION.to_owned();
    let mut section = "";
    for field in usual.filter(|field| !closed.iter().any(|parent| is_below(&field.path, parent))) {
        if is_below(&field.path, section) {
            page += &row(field, field.path[section.len()..].trim_start_matches('.'));
        } else {
            section = &field.path;
            let doc = if field.doc.is_empty() { String::new() } else { inline(field.doc) + "\n\n" };
            page +=
                &format!("\n## {section}\n\n{doc}| field | type | default | meaning |\n|---|---|---|---|\n");
        }
    }
    page += "\n## Further fields of spec\n\n| field | type | default | meaning |\n|---|---|---|---|\n";
    for further in FURTHER {
        let listed = fields.iter().filter(|field| is_within(field, further));
        page.extend(listed.map(|field| row(field, field.path.trim_start_matches("spec."))));
    }
    generated_page::check("k0s-yaml.md", &page);
}

/// Returns the table row of a field. It is empty for a section without a description, whose fields have rows of their own.
fn row(field: &Described, name: &str) -> String {
    let path = field.path.as_str();
    // The datastore is not a separate process, so the introduction's rules for arguments do not apply to it.
    let is_in_introduction =
        [".extraArgs", ".rawArgs", ".patches"].into_iter().any(|end| path.ends_with(end))
            && !path.starts_with("spec.storage.");
    let meaning = if NEED_KEEPALIVED.iter().any(|(refused, _)| *refused == path) {
        "[Not supported](differences.md#missing-features).".to_owned()
    } else if let Some((_, reason)) = WITHOUT_EFFECT.iter().find(|(unused, _)| *unused == path) {
        format!("No effect: {reason}.")
    } else if path == TRAEFIK {
        "The same fields as `envoyProxy`.".to_owned()
    } else if is_in_introduction {
        String::new()
    } else {
        inline(field.doc)
    };
    let kind = kind(&field.schema);
    if kind == "section" && meaning.is_empty() {
        return String::new();
    }
    let default = match &field.default {
        Value::String(text) if !text.is_empty() && !OF_THE_HOST.contains(&path) => format!("`{text}`"),
        Value::Bool(_) | Value::Number(_) => format!("`{}`", field.default),
        _ => String::new(),
    };
    format!("| `{name}` | {kind} | {default} | {meaning} |\n")
}

fn kind(schema: &Value) -> String {
    if let Some(choices) = schema["enum"].as_array() {
        let choices = choices.iter().filter_map(Value::as_str).filter(|choice| !choice.is_empty());
        return format!("`{}`", choices.collect::<Vec<_>>().join("`, `"));
    }
    let has = |field: &str| schema["properties"].get(field).is_some();
    match schema["type"].as_str() {
        Some("array") => format!("list of {}s", kind(&schema["items"])),
        Some("object") if has("image") && has("version") => "image".to_owned(),
        Some("object") if schema.get("properties").is_some() => "section".to_owned(),
        Some("object") => "mapping".to_owned(),
        Some(other) => other.to_owned(),
        None => "string or integer".to_owned(),
    }
}
