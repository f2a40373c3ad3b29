//! Tests only: generates the manual's reference of `k0s.yaml` from the sections, with the doc comments of their fields.

use serde_json::Value;

use super::Spec;
use super::field::{Described, Field};
use super::support::{NEED_KEEPALIVED, WITHOUT_EFFECT};
use crate::generated_page::{self, inline};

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
";

/// Fields whose default is an address of the machine.
const OF_THE_HOST: [&str; 2] = ["spec.api.address", "spec.storage.etcd.peerAddress"];

#[test]
fn the_reference_of_the_configuration_is_up_to_date() {
    let mut fields = Vec::new();
    Spec::default().describe("spec", &mut fields);
    let images =
        fields.iter().filter(|field| kind(&field.schema) == "image").map(|field| field.path.as_str());
    let unused = NEED_KEEPALIVED.iter().chain(WITHOUT_EFFECT).map(|(path, _)| *path);
    let closed: Vec<&str> = images.chain(unused).collect();
    let is_below =
        |path: &str, parent: &str| path.strip_prefix(parent).is_some_and(|rest| rest.starts_with(['.', '[']));

    let mut page = INTRODUCTION.to_owned();
    let mut section = "";
    for field in fields.iter().filter(|field| !closed.iter().any(|parent| is_below(&field.path, parent))) {
        if is_below(&field.path, section) {
            page += &row(field, field.path[section.len()..].trim_start_matches('.'));
        } else {
            section = &field.path;
            let doc = if field.doc.is_empty() { String::new() } else { inline(field.doc) + "\n\n" };
            page +=
                &format!("\n## {section}\n\n{doc}| field | type | default | meaning |\n|---|---|---|---|\n");
        }
    }
    page += "\n## Settings without effect\n\nThese are accepted because existing files contain them. A value other than the default is \
             logged with a warning.\n\n| field | reason |\n|---|---|\n";
    for (path, reason) in WITHOUT_EFFECT {
        page += &format!("| `{path}` | {reason} |\n");
    }
    generated_page::check("k0s-yaml.md", &page);
}

/// Empty for a section about which there is nothing to say: its fields have rows.
fn row(field: &Described, name: &str) -> String {
    let path = field.path.as_str();
    let meaning = if NEED_KEEPALIVED.iter().any(|(refused, _)| *refused == path) {
        "[Not supported](differences.md#missing-features).".to_owned()
    } else if WITHOUT_EFFECT.iter().any(|(unused, _)| *unused == path) {
        "[No effect](#settings-without-effect).".to_owned()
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
