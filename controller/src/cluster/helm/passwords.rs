//! With dynamic configuration, the passwords of the file's repositories are in a Secret, not in the ClusterConfig object.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;

use crate::cluster::context::{Context, SYSTEM};
use crate::config::{Helm, Repository};
use crate::reconcile::api;

/// It begins as the Secrets of charts do, whose changes are watched.
pub const SECRET: &str = "k0s-addon-chart-passwords";

fn key(repository: &Repository) -> String {
    repository.name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_")
}

pub async fn move_out(cx: &Context, helm: &mut Helm) -> kube::Result<()> {
    let with_password = helm.repositories.iter_mut().filter(|repository| !repository.password.is_empty());
    let data: BTreeMap<_, _> = with_password
        .map(|repository| {
            (key(repository), ByteString(std::mem::take(&mut repository.password).reveal().into()))
        })
        .collect();
    if !data.is_empty() {
        api::apply(
            &cx.within::<Secret>(SYSTEM),
            &json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": SECRET}, "data": data}),
        )
        .await?;
    }
    Ok(())
}

/// A password that the user has put into the object wins.
pub async fn fill_in(cx: &Context, helm: &mut Helm) -> kube::Result<()> {
    let data =
        cx.within::<Secret>(SYSTEM).get_opt(SECRET).await?.and_then(|secret| secret.data).unwrap_or_default();
    for repository in helm
        .repositories
        .iter_mut()
        .filter(|repository| repository.password.is_empty() && !repository.username.is_empty())
    {
        repository.password = data
            .get(&key(repository))
            .map(|password| String::from_utf8_lossy(&password.0).into_owned().into())
            .unwrap_or_default();
    }
    Ok(())
}
