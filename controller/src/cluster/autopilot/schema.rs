//! Definitions of Plan and UpdateConfig.

use serde_json::{Value, json};

use crate::cluster::untyped::{Definition, list, object, of_type};
use crate::upgrade::signal::{GROUP, VERSION};

pub const PLAN: Definition = Definition {
    group: GROUP,
    version: VERSION,
    kind: "Plan",
    is_namespaced: false,
    columns: &[("State", ".status.state"), ("Description", ".status.commands[?(@.description)].description")],
    schema: plan,
};

pub const UPDATE_CONFIG: Definition = Definition {
    group: GROUP,
    version: VERSION,
    kind: "UpdateConfig",
    is_namespaced: false,
    columns: &[("Server", ".spec.updateServer"), ("Channel", ".spec.channel")],
    schema: update_config,
};

fn commands() -> Value {
    let discovery = json!({
        "static": object(&[], json!({"nodes": list(of_type("string"))})),
        "selector": object(&["labels", "fields"], json!({})),
    });
    let limits = object(&[], json!({"concurrent": of_type("integer")}));
    let target = object(&[], json!({"discovery": object(&[], discovery), "limits": limits}));
    let platforms = json!({"type": "object", "additionalProperties": object(&["url", "sha256"], json!({}))});
    let targets = object(&[], json!({"controllers": target, "workers": target}));
    let k0s = object(
        &["version"],
        json!({"forceupdate": of_type("boolean"), "platforms": platforms, "targets": targets}),
    );
    let airgap = object(&["version"], json!({"platforms": platforms, "workers": target}));
    list(object(&[], json!({"k0supdate": k0s, "airgapupdate": airgap})))
}

fn plan() -> Value {
    let targets = list(object(&["name", "state", "lastUpdatedTimestamp"], json!({})));
    let targets = object(&[], json!({"controllers": targets, "workers": targets}));
    let command = object(
        &["state", "description"],
        json!({"id": of_type("integer"), "k0supdate": targets, "airgapupdate": targets}),
    );
    let status = object(&["state"], json!({"commands": list(command)}));
    object(
        &[],
        json!({"spec": object(&["id", "timestamp"], json!({"commands": commands()})), "status": status}),
    )
}

fn update_config() -> Value {
    let periodic = object(&["startTime", "length"], json!({"days": list(of_type("string"))}));
    let strategy = object(&["type", "cron"], json!({"periodic": periodic}));
    let others =
        json!({"upgradeStrategy": strategy, "planSpec": object(&[], json!({"commands": commands()}))});
    let mut spec = object(&["channel", "updateServer"], others);
    spec["required"] = json!(["updateServer"]);
    object(&[], json!({"spec": spec}))
}
