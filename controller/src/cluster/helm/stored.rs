//! Edits a stored revision where Helm has no command for it. Helm keeps each revision in a Secret, as gzipped JSON in base64.

use std::io::{BufReader, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::kubernetes::reconcile::{Describe, Failure, api};

/// Kinds that an upgrade may delete. Their objects hold no data, and may cause conflicts if they remain after the chart has
/// stopped rendering them.
const REMOVABLE: [&str; 12] = [
    "APIService",
    "CronJob",
    "DaemonSet",
    "Deployment",
    "Ingress",
    "Job",
    "MutatingWebhookConfiguration",
    "NetworkPolicy",
    "Pod",
    "Service",
    "StatefulSet",
    "ValidatingWebhookConfiguration",
];
const SEPARATOR: &str = "\n---\n";

pub struct Stored<'a> {
    pub secrets: Api<Secret>,
    pub release: &'a str,
}

#[derive(PartialEq, Deserialize)]
struct Object {
    kind: String,
    metadata: Names,
}

#[derive(PartialEq, Deserialize)]
struct Names {
    name: String,
    namespace: Option<String>,
}

impl Stored<'_> {
    pub async fn mark_failed(&self, revision: u64) -> Result<(), Failure> {
        self.change(revision, |release| release["info"]["status"] = "failed".into()).await
    }

    /// Prevents the upgrade to the manifest `next` from deleting data, such as a volume that the chart renders only on install.
    pub async fn spare_data(&self, revision: u64, next: &str) -> Result<(), Failure> {
        self.change(revision, |release| {
            release["manifest"] =
                without_endangered(release["manifest"].as_str().unwrap_or_default(), next).into()
        })
        .await
    }

    async fn change(&self, revision: u64, change: impl Fn(&mut Value)) -> Result<(), Failure> {
        let name = format!("sh.helm.release.v1.{}.v{revision}", self.release);
        let patch = move |secret: Secret| {
            let compressed = STANDARD.decode(&secret.data?.get("release")?.0).ok()?;
            let mut release: Value =
                serde_json::from_reader(BufReader::new(GzDecoder::new(&compressed[..]))).ok()?;
            release.pointer("/info/status")?;
            change(&mut release);
            let mut compressed = GzEncoder::new(Vec::new(), flate2::Compression::best());
            compressed.write_all(release.to_string().as_bytes()).ok()?;
            let text = STANDARD.encode(compressed.finish().ok()?);
            let status = &release["info"]["status"];
            Some(json!({"metadata": {"labels": {"status": status}}, "stringData": {"release": text}}))
        };
        let secret = self.secrets.get(&name).await?;
        let patch = patch(secret).ok_or_else(|| format!("cannot read Helm's Secret {name}"))?;
        api::merge(&self.secrets, &name, patch)
            .await
            .map(drop)
            .describe("cannot update the revision in Helm's Secret")
    }
}

/// Removes from `manifest` the objects that may hold data and are missing from `next`. An upgrade then leaves them alone,
/// because Helm deletes only objects that are in the previous manifest.
fn without_endangered(manifest: &str, next: &str) -> String {
    let object = |document: &str| serde_saphyr::from_str::<Object>(document).ok();
    let staying: Vec<_> = next.split(SEPARATOR).filter_map(object).collect();
    let is_safe = |document: &&str| {
        object(document)
            .is_some_and(|object| staying.contains(&object) || REMOVABLE.contains(&object.kind.as_str()))
    };
    Vec::from_iter(manifest.split(SEPARATOR).filter(is_safe)).join(SEPARATOR)
}
