//! Binds a restored PersistentVolumeClaim to its old volume, if that volume still has its data.

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Api, Client};
use serde_json::{Value, json};

use super::Step;
use crate::backup::history::manifest::remove;
use crate::backup::history::names::Name;
use crate::kubernetes::reconcile::api;

pub const VOLUMES: &str = "persistentvolumes";
const POLICY: &str = "persistentVolumeReclaimPolicy";

/// The volume of a claim.
pub fn of_claim(object: &Value) -> Option<Name> {
    let is_claim = object["apiVersion"] == "v1" && object["kind"] == "PersistentVolumeClaim";
    object["spec"]["volumeName"].as_str().filter(|_| is_claim).map(|name| Name::global(VOLUMES, name))
}

/// True for a volume whose data is deleted with its claim.
pub fn went_with_its_claim(object: &Value) -> bool {
    object["spec"][POLICY] == "Delete" && object["spec"]["claimRef"]["uid"].is_string()
}

/// Prevents the loss of data when `stored` replaces the `live` volume or claim. It either edits `stored` to make the replacement
/// safe, or fails with the reason.
pub fn protect(name: &Name, stored: &mut Value, live: &Value) -> Result<(), String> {
    // Keep the live reclaim policy. With its old policy, a released volume would be deleted at once.
    if name.resource == VOLUMES && live["spec"][POLICY] == "Retain" {
        stored["spec"][POLICY] = "Retain".into();
    }
    match of_claim(stored).filter(|old| !live.is_null() && of_claim(live).as_ref() != Some(old)) {
        Some(old) => Err(format!(
            "the claim is no longer bound to the volume {}. If that volume was retained, delete the claim and repeat the undo",
            old.name
        )),
        None => Ok(()),
    }
}

async fn get(client: &Client, volume: &Name) -> kube::Result<Option<Value>> {
    Ok(Api::<PersistentVolume>::all(client.clone()).get_opt(&volume.name).await?.map(|volume| json!(volume)))
}

fn is_free_for(volume: &Value, claim: &Value) -> bool {
    let holder = &volume["spec"]["claimRef"];
    !went_with_its_claim(volume)
        && (holder.is_null()
            || ["namespace", "name"].iter().all(|field| holder[field] == claim["metadata"][field]))
}

/// Among the claims that the undo will recreate, finds those whose volume is lost. Changes these claims to request a new volume,
/// and returns them.
pub async fn drop_lost(client: &Client, steps: &mut [Step]) -> kube::Result<Vec<(Name, String)>> {
    let coming: Vec<_> =
        steps.iter().map(|step| step.name.clone()).filter(|name| name.resource == VOLUMES).collect();
    let mut lost = Vec::new();
    for step in steps.iter_mut().filter(|step| step.difference[0].is_null()) {
        let Some(volume) = of_claim(&step.stored) else { continue };
        if get(client, &volume)
            .await?
            .map_or(coming.contains(&volume), |live| is_free_for(&live, &step.stored))
        {
            continue;
        }
        for claim in [&mut step.stored, &mut step.difference[1]] {
            remove(claim, "/spec", &["volumeName"]);
            remove(
                claim,
                "/metadata/annotations",
                &["pv.kubernetes.io/bound-by-controller", "volume.kubernetes.io/selected-node"],
            );
        }
        lost.push((
            step.name.clone(),
            format!(
                "this claim requests a new, empty volume, because its old volume {} was not retained or belongs to another claim",
                volume.name
            ),
        ));
    }
    Ok(lost)
}

/// Reserves a claim's released volume for the next claim of the same name. Does nothing if the object is not a claim.
pub async fn reserve(client: &Client, claim: &Value) -> kube::Result<()> {
    if let Some(name) = of_claim(claim)
        && let Some(volume) = get(client, &name).await?.filter(|volume| is_free_for(volume, claim))
    {
        let of_claim = &claim["metadata"];
        let version = &volume["metadata"]["resourceVersion"];
        let holder = json!({"namespace": of_claim["namespace"], "name": of_claim["name"], "uid": null, "resourceVersion": null});
        let patch = json!({"metadata": {"resourceVersion": version}, "spec": {"claimRef": holder}});
        api::merge(&Api::<PersistentVolume>::all(client.clone()), &name.name, patch).await?;
    }
    Ok(())
}
