//! Definitions of k0s's own custom resources, with upstream's names.
//!
//! They are in no stack, because pruning one would delete the objects. A definition that upstream k0s has made stays as it is, so
//! objects have only upstream's fields, and our own facts are in annotations.

use std::time::Duration;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DynamicObject, GroupVersionKind, ListParams, PostParams};
use kube::discovery::ApiResource;
use kube::{Api, Client};
use serde_json::{Value, json};
use tokio::time::sleep;
use worker::status::problems::{Reporter, Severity};

use super::api;

const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Attempts after which a definition that is not served is reported.
const QUIET_ATTEMPTS: u32 = 20;

pub struct Definition {
    pub group: &'static str,
    pub version: &'static str,
    pub kind: &'static str,
    pub is_namespaced: bool,
    /// Names and JSON paths of the columns of `kubectl get`.
    pub columns: &'static [(&'static str, &'static str)],
    /// Schema of `spec` and `status`.
    pub schema: fn() -> Value,
}

pub fn of_type(kind: &str) -> Value {
    json!({"type": kind})
}

/// Schema of an object with these strings and these other fields.
pub fn object(texts: &[&str], mut others: Value) -> Value {
    texts.iter().for_each(|name| others[name] = of_type("string"));
    json!({"type": "object", "properties": others})
}

pub fn list(items: Value) -> Value {
    json!({"type": "array", "items": items})
}

impl Definition {
    pub fn resource(&self) -> ApiResource {
        ApiResource::from_gvk(&GroupVersionKind::gvk(self.group, self.version, self.kind))
    }

    /// The objects in all namespaces.
    pub fn objects(&self, client: &Client) -> Api<DynamicObject> {
        Api::all_with(client.clone(), &self.resource())
    }

    /// Creates the definition unless it exists, and waits until it is served.
    pub async fn establish(&self, client: &Client) {
        let problem = Reporter::new(format!("definition of {}", self.kind));
        for attempt in 0.. {
            // A list with a limit would pass by the server's cache, which refuses others while it fills.
            let Err(error) = self.objects(client).list_metadata(&ListParams::default()).await else {
                return;
            };
            let error = match Api::all(client.clone()).create(&PostParams::default(), &self.document()).await
            {
                Err(refusal) if !api::is_conflict(&refusal) => refusal,
                _ => error,
            };
            if attempt >= QUIET_ATTEMPTS {
                problem.report(Severity::Warning, format!("is not served: {}", api::reason(&error)), "");
            }
            sleep(RETRY_AFTER * attempt.clamp(1, QUIET_ATTEMPTS)).await;
        }
    }

    fn document(&self) -> CustomResourceDefinition {
        let Definition { group, version, kind, .. } = self;
        let (plural, schema) = (self.resource().plural, (self.schema)());
        let columns =
            self.columns.iter().map(|(name, path)| json!({"name": name, "type": "string", "jsonPath": path}));
        let document = json!({
            "metadata": {"name": format!("{plural}.{group}")},
            "spec": {
                "group": group,
                "names": {"kind": kind, "listKind": format!("{kind}List"), "plural": plural, "singular": kind.to_lowercase()},
                "scope": if self.is_namespaced { "Namespaced" } else { "Cluster" },
                "versions": [{
                    "name": version,
                    "served": true,
                    "storage": true,
                    "subresources": schema["properties"].get("status").map(|_| json!({"status": {}})),
                    "additionalPrinterColumns": columns.collect::<Vec<_>>(),
                    "schema": {"openAPIV3Schema": schema},
                }],
            },
        });
        serde_json::from_value(document).expect("it has this form")
    }
}
