//! Keeps an EtcdMember object for each voting member of the datastore, and removes a member whose object has `spec.leave`.
//!
//! Every controller runs this, because the one that leaves may be the leader. Invariant: an object stands for one member id. It says
//! that its member has left only when the group no longer has that id, and a new member of the same name does not inherit `spec.leave`.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use kube::api::{DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use tokio::time::sleep;
use worker::host::causes::with_causes;
use worker::status::problems::{Reporter, Severity};

use super::untyped::{Definition, list, object, of_type};
use super::{api, control_node};
use crate::datastore::members::{Group, Member, Members, MembersError};
use crate::upgrade::signal::now;

const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Rounds that may fail before that is reported. The datastore reports a missing majority itself.
const QUIET_FAILURES: u32 = 6;

const DEFINITION: Definition = Definition {
    group: "etcd.k0sproject.io",
    version: "v1beta1",
    kind: "EtcdMember",
    is_namespaced: false,
    columns: &[
        ("Peer Address", ".status.peerAddress"),
        ("Member ID", ".status.memberID"),
        ("Joined", ".status.conditions[?(@.type==\"Joined\")].status"),
        ("Reconcile Status", ".status.reconcileStatus"),
    ],
    schema,
};

fn schema() -> Value {
    let conditions = list(object(&["type", "status", "message", "lastTransitionTime"], json!({})));
    let status =
        object(&["peerAddress", "memberID", "reconcileStatus", "message"], json!({"conditions": conditions}));
    object(&[], json!({"spec": object(&[], json!({"leave": of_type("boolean")})), "status": status}))
}

#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error("{}", api::reason(.0))]
    Api(#[from] kube::Error),
    #[error(transparent)]
    Members(#[from] MembersError),
}

struct Objects<'a> {
    client: &'a Client,
    api: Api<DynamicObject>,
    members: &'a Members,
}

pub async fn run(client: &Client, members: &Members) -> Infallible {
    DEFINITION.establish(client).await;
    let objects = Objects { client, api: DEFINITION.objects(client), members };
    let mut changes = pin!(watcher(objects.api.clone(), watcher::Config::default()).default_backoff());
    let (problem, mut failures) = (Reporter::new("EtcdMember objects"), 0);
    loop {
        match objects.round().await {
            Ok(()) => failures = 0,
            Err(_) if failures < QUIET_FAILURES => failures += 1,
            Err(error) => {
                problem.report(Severity::Warning, format!("cannot update them: {}", with_causes(&error)), "")
            }
        }
        if failures == 0 {
            problem.resolve();
        }
        tokio::select! {
            Some(Ok(_)) = changes.next() => {}
            () = sleep(LOOK_EVERY) => {}
        }
    }
}

fn member_id(object: &DynamicObject) -> Option<u64> {
    u64::from_str_radix(object.data["status"]["memberID"].as_str()?, 16).ok()
}

/// The member's host name as the name of an object. If a member of the group has that object, the name has the id, too.
fn name_of(member: &Member, objects: &[DynamicObject], group: &Group) -> String {
    let plain = member.name.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
    let plain = plain.trim_matches(['-', '.']);
    let is_taken = |object: &DynamicObject| {
        object.name_any() == plain && member_id(object).is_some_and(|id| group.member(id).is_some())
    };
    match objects.iter().any(is_taken) {
        true => format!("{plain}-{:x}", member.id),
        false => plain.to_owned(),
    }
}

fn peer_address(member: &Member) -> &str {
    let url = member.peer_urls.first().map_or("", |url| url.trim_start_matches("https://"));
    url.rsplit_once(':').map_or(url, |(host, _)| host).trim_matches(['[', ']'])
}

impl Objects<'_> {
    async fn round(&self) -> Result<(), RoundError> {
        // In this order: a member that joins in between has no object yet, and is not taken for one that has left.
        let mut objects = self.api.list(&ListParams::default()).await?.items;
        let group = self.members.list().await?;
        for member in group.members.iter().filter(|member| !member.is_learner && !member.name.is_empty()) {
            if !objects.iter().any(|object| member_id(object) == Some(member.id)) {
                let name = name_of(member, &objects, &group);
                let earlier = objects
                    .iter()
                    .position(|object| object.name_any() == name)
                    .map(|at| objects.swap_remove(at));
                objects.push(self.adopt(&name, earlier, member).await?);
            }
        }
        for object in &objects {
            let Some(id) = member_id(object) else { continue };
            let (leaves, status) = (object.data["spec"]["leave"] == true, &object.data["status"]);
            match group.member(id) {
                Some(member) if leaves => self.remove(object, member, &group).await?,
                Some(member) => {
                    let fields = json!({"peerAddress": peer_address(member), "reconcileStatus": null, "message": null});
                    self.set_status(object, true, fields).await.map(drop)?
                }
                None if status["conditions"][0]["status"] == "False"
                    && (!leaves || status["reconcileStatus"] == "Success") => {}
                None => {
                    let message =
                        if leaves { "Member removed from the cluster" } else { "No such member ID" };
                    api::optional(
                        control_node::DEFINITION
                            .objects(self.client)
                            .delete(&object.name_any(), &DeleteParams::default())
                            .await,
                    )?;
                    self.set_status(
                        object,
                        false,
                        json!({"reconcileStatus": leaves.then_some("Success"), "message": message}),
                    )
                    .await?;
                }
            }
        }
        Ok(())
    }

    /// Makes the object of this name stand for the member.
    async fn adopt(
        &self,
        name: &str,
        earlier: Option<DynamicObject>,
        member: &Member,
    ) -> kube::Result<DynamicObject> {
        let object = match earlier {
            Some(earlier) => {
                let patch = json!({"metadata": {"resourceVersion": earlier.resource_version()}, "spec": {"leave": false}});
                self.api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?
            }
            None => {
                let new = DynamicObject::new(name, &DEFINITION.resource()).data(json!({"spec": {}}));
                self.api.create(&PostParams::default(), &new).await?
            }
        };
        let id = format!("{:x}", member.id);
        self.set_status(&object, true, json!({"memberID": id, "peerAddress": peer_address(member), "reconcileStatus": null, "message": null})).await
    }

    /// The others remove a member: it could not record the result itself. It only hands the leadership over.
    async fn remove(&self, object: &DynamicObject, member: &Member, group: &Group) -> Result<(), RoundError> {
        let status = self.members.status().await?;
        let outcome = if group.members.iter().filter(|member| !member.is_learner).count() == 1 {
            Err(MembersError::Refused("the only controller cannot leave".to_owned()))
        } else if member.id == status.member_id() {
            self.members.hand_over(group).await
        } else {
            if member.id == status.leader {
                self.members.wait_for_other_leader(member.id).await.ok();
            }
            let removed = self.members.remove(member.id).await;
            if removed.is_ok() {
                tracing::info!(
                    "removed the controller {} from the datastore, as its EtcdMember asks",
                    member.name
                );
                return Box::pin(self.round()).await;
            }
            removed
        };
        if let Err(error) = outcome {
            // It is tried again at each round. Every controller writes the same text, so the object comes to rest.
            if object.data["status"]["reconcileStatus"] != "Failed" {
                self.set_status(
                    object,
                    true,
                    json!({"reconcileStatus": "Failed", "message": with_causes(&error)}),
                )
                .await?;
            }
        }
        Ok(())
    }

    /// Writes the fields if they differ, unless the object has changed.
    async fn set_status(
        &self,
        object: &DynamicObject,
        has_joined: bool,
        mut fields: Value,
    ) -> kube::Result<DynamicObject> {
        let (old, joined) = (&object.data["status"], if has_joined { "True" } else { "False" });
        if old["conditions"][0]["status"] != joined {
            fields["conditions"] = json!([{"type": "Joined", "status": joined, "lastTransitionTime": now()}]);
        }
        if fields.as_object().into_iter().flatten().all(|(name, value)| old[name] == *value) {
            return Ok(object.clone());
        }
        let patch = json!({"metadata": {"resourceVersion": object.resource_version()}, "status": fields});
        self.api.patch_status(&object.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, name: &str) -> Member {
        Member {
            id,
            name: name.to_owned(),
            peer_urls: vec!["https://[fd00::1]:2380".to_owned()],
            is_learner: false,
        }
    }

    #[test]
    fn a_member_gets_the_object_of_its_name_unless_another_member_has_it() {
        let objects =
            [DynamicObject::new("my-host", &DEFINITION.resource())
                .data(json!({"status": {"memberID": "a"}}))];
        let new = member(11, "My_Host");
        assert_eq!(name_of(&new, &objects, &Group { members: vec![new.clone()] }), "my-host");
        assert_eq!(
            name_of(&new, &objects, &Group { members: vec![new.clone(), member(10, "my-host")] }),
            "my-host-b"
        );
        assert_eq!(peer_address(&new), "fd00::1");
    }
}
