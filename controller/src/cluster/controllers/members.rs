//! Keeps an EtcdMember object for each voting member of the datastore, and removes a member whose object has `spec.leave`.
//!
//! Every controller runs this, because the member that leaves may be the leader. Invariant: an object represents one member
//! id. Its status says that the member has left only when the raft group no longer has that id. A new member with the same
//! name does not inherit `spec.leave`.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::json;
use worker::host::causes::with_causes;

use crate::cluster::context::Context;
use crate::datastore::members::{Group, Member, Members, MembersError};
use crate::kubernetes::controller_list::{self, Controller};
use crate::kubernetes::reconcile::leadership::NAMESPACE;
use crate::kubernetes::reconcile::{Decision, Describe, Failure, Part, Subject, Watches, all, api};
use crate::kubernetes::resources::control_node::ControlNode;
use crate::kubernetes::resources::etcd_member::{EtcdMember, Spec, Status};
use crate::kubernetes::resources::now;
use crate::operation::gate::Operation;
use crate::operation::survey::Surveyor;
use crate::operation::{move_record, permit};

const LOOK_EVERY: Duration = Duration::from_secs(10);
const SUCCESS: &str = "Success";
const FAILED: &str = "Failed";

pub struct EtcdMembers {
    objects: Api<EtcdMember>,
    control_nodes: Api<ControlNode>,
    leases: Api<Lease>,
    members: Members,
    surveyor: Surveyor,
}

pub struct Facts {
    objects: Vec<EtcdMember>,
    group: Group,
    now: String,
}

/// The action to take on an EtcdMember object. Each action is paired with an object that already has the desired status.
#[derive(Debug)]
pub enum Change {
    /// Associates the object with a member. The object is created if it has no resource version.
    Adopt,
    Update,
    Remove(Member),
    RecordRemoval,
}

fn failure(error: MembersError) -> Failure {
    if matches!(error, MembersError::Refused(_)) {
        Failure::Lasting(with_causes(&error))
    } else {
        Failure::Transient(with_causes(&error))
    }
}

impl Part for EtcdMembers {
    type Facts = Facts;
    type Step = (Change, EtcdMember);

    fn subject(&self) -> Subject {
        Subject::warning("EtcdMember objects")
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        // List the objects before the members. A member that joins between the two requests has no object in the list, so it is not
        // mistaken for a member that has left.
        let objects = self.objects.list(&ListParams::default()).await.describe("cannot update them")?.items;
        let group = self.members.list().await.map_err(|error| Failure::Transient(with_causes(&error)));
        Ok(Facts { objects, group: group.describe("cannot update them")?, now: now() })
    }

    fn decide(Facts { mut objects, group, now }: Facts, decision: &mut Decision<(Change, EtcdMember)>) {
        decision.again_after = Some(LOOK_EVERY);
        let mut step = |change, mut object: EtcdMember, status| {
            object.status = status;
            decision.step(Subject::warning(format!("EtcdMember {}", object.name_any())), (change, object));
        };
        for member in group.members.iter().filter(|member| !member.is_learner && !member.name.is_empty()) {
            if !objects.iter().any(|object| object.status.id() == Some(member.id)) {
                let name = name_of(member, &objects, &group);
                let earlier = objects.extract_if(.., |object| object.name_any() == name).next();
                let object = earlier.unwrap_or_else(|| EtcdMember::new(&name, Spec::default()));
                let status = joined(&object, member, &now);
                step(Change::Adopt, object, status);
            }
        }
        for object in objects {
            let Some(id) = object.status.id() else { continue };
            let (change, status) = match group.member(id) {
                Some(member) if object.spec.leave == Some(true) => {
                    (Change::Remove(member.clone()), object.status.clone())
                }
                Some(member) => (Change::Update, joined(&object, member, &now)),
                None => (Change::RecordRemoval, removed(&object, &now)),
            };
            if matches!(change, Change::Remove(_)) || status != object.status {
                step(change, object, status);
            }
        }
    }

    async fn act(&self, (change, object): &(Change, EtcdMember)) -> Result<(), Failure> {
        let written = match change {
            Change::Remove(member) => return self.remove(object, member).await,
            Change::Adopt => self.adopt(object).await,
            Change::Update => self.set_status(object, &object.status).await,
            Change::RecordRemoval => self.record_removal(object, &object.status).await,
        };
        written.describe("cannot update it")
    }

    /// Records only the first failure in the object. Controllers may fail for different reasons, and would keep overwriting each
    /// other's messages.
    async fn show(&self, (change, object): &(Change, EtcdMember), failure: &str) -> kube::Result<()> {
        if !matches!(change, Change::Remove(_)) || object.status.reconcile_status.as_deref() == Some(FAILED) {
            return Ok(());
        }
        let reconcile_status = Some(FAILED.to_owned());
        let message = Some(failure.to_owned());
        self.set_status(object, &Status { reconcile_status, message, ..object.status.clone() }).await
    }
}

impl EtcdMembers {
    pub fn new(cx: Context, watches: &mut Watches) -> EtcdMembers {
        let objects = cx.define(watches);
        watches.changes(objects.clone(), all());
        EtcdMembers {
            objects,
            control_nodes: ControlNode::api(&cx.client),
            leases: cx.within(NAMESPACE),
            members: Members::of(&cx.settings.paths.datastore_socket()),
            surveyor: Surveyor::of(&cx.settings.paths, &cx.own.spec),
        }
    }

    async fn adopt(&self, object: &EtcdMember) -> kube::Result<()> {
        let written = match object.resource_version() {
            Some(version) => {
                let patch =
                    json!({"metadata": {"resourceVersion": version}, "spec": Spec { leave: Some(false) }});
                api::merge(&self.objects, &object.name_any(), patch).await?
            }
            None => self.objects.create(&PostParams::default(), object).await?,
        };
        self.set_status(&written, &object.status).await
    }

    /// Removes the member. A controller does not remove its own member, because it could not record the result afterwards. It only
    /// hands over the raft leadership, and another controller removes the member.
    async fn remove(&self, object: &EtcdMember, member: &Member) -> Result<(), Failure> {
        let (status, group) =
            tokio::try_join!(self.members.status(), self.members.list()).map_err(failure)?;
        if self.members.is_last_controller(&group, member.id).await.map_err(failure)? {
            return Err(failure(MembersError::Refused("the only controller cannot leave".to_owned())));
        }
        if member.id == status.member_id() {
            return self.members.hand_over(&group).await.map_err(failure);
        }
        if member.id == status.leader {
            self.members.wait_for_other_leader(member.id).await.ok();
        }
        let removed_now =
            permit::with(&self.surveyor, Operation::Leave, |_| self.members.remove(member.id)).await;
        removed_now.map_err(|refusal| Failure::Transient(refusal.to_string()))?.map_err(failure)?;
        move_record::forget_member(&self.members, member).await;
        tracing::info!(
            "removed the controller {} from the datastore, as its EtcdMember requests",
            member.name
        );
        Ok(self.record_removal(object, &removed(object, &now())).await?)
    }

    async fn record_removal(&self, object: &EtcdMember, status: &Status) -> kube::Result<()> {
        api::optional(self.control_nodes.delete(&object.name_any(), &DeleteParams::default()).await)?;
        // A removed member cannot release its own lease. Delete the lease only if it is the only one with this node name, because
        // machines may share a name.
        let mut listed = controller_list::list(&self.leases.clone().into_client()).await?;
        listed.retain(|controller| controller.node == object.name_any());
        if let [Controller { lease, .. }] = &listed[..] {
            api::optional(self.leases.delete(lease, &DeleteParams::default()).await)?;
        }
        self.set_status(object, status).await
    }

    /// Writes the status. Fails if the object has changed since it was read.
    async fn set_status(&self, object: &EtcdMember, status: &Status) -> kube::Result<()> {
        let patch = json!({"metadata": {"resourceVersion": object.resource_version()}, "status": status});
        api::merge_status(&self.objects, &object.name_any(), patch).await.map(drop)
    }
}

fn joined(object: &EtcdMember, member: &Member, now: &str) -> Status {
    let member_id = format!("{:x}", member.id);
    let peer_address = member.address().to_owned();
    Status {
        member_id,
        peer_address,
        reconcile_status: None,
        message: None,
        ..object.status.with_joined(true, now)
    }
}

fn removed(object: &EtcdMember, now: &str) -> Status {
    let leaves = object.spec.leave == Some(true);
    let status = object.status.with_joined(false, now);
    if status == object.status && (!leaves || status.reconcile_status.as_deref() == Some(SUCCESS)) {
        return status;
    }
    let message = if leaves { "Member removed from the cluster" } else { "No such member ID" };
    Status {
        reconcile_status: leaves.then(|| SUCCESS.to_owned()),
        message: Some(message.to_owned()),
        ..status
    }
}

/// Returns the member's host name as a valid object name. If another current member has that name, the member id is appended.
fn name_of(member: &Member, objects: &[EtcdMember], group: &Group) -> String {
    let plain = member.name.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
    let plain = plain.trim_matches(['-', '.']);
    let is_taken = |object: &EtcdMember| {
        object.name_any() == plain && object.status.id().is_some_and(|id| group.member(id).is_some())
    };
    match objects.iter().any(is_taken) {
        true => format!("{plain}-{:x}", member.id),
        false => plain.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: &u64) -> Member {
        Member {
            id: *id,
            name: "My_Host".to_owned(),
            peer_urls: vec!["https://[fd00::1]:2380".to_owned()],
            is_learner: false,
        }
    }

    #[test]
    fn an_object_stands_for_one_member_and_follows_it() {
        let name = |(change, object): &(Change, EtcdMember)| {
            let Status { member_id, peer_address, reconcile_status, conditions, .. } = &object.status;
            format!(
                "{change:?} {} {member_id} {peer_address} {} {reconcile_status:?}",
                object.name_any(),
                conditions[0].status
            )
        };
        for (ids, leave, has_joined, expected) in [
            (&[10][..], false, true, &[][..]),
            (&[10], false, false, &["Update my-host a fd00::1 True"]),
            (&[10, 11], true, true, &["Adopt my-host-b b", "Remove("]),
            (&[11], true, false, &["Adopt my-host b fd00::1 True None"]),
            (&[], true, true, &["RecordRemoval my-host a fd00::1 False Some(\"Success\")"]),
            (&[], false, true, &["RecordRemoval my-host a fd00::1 False None"]),
            (&[], false, false, &[]),
        ] {
            let mut object = EtcdMember::new("my-host", Spec { leave: Some(leave) });
            object.status = joined(&object, &member(&10), "earlier").with_joined(has_joined, "earlier");
            let group = Group { members: ids.iter().map(member).collect() };
            Decision::of::<EtcdMembers>(Facts { objects: vec![object], group, now: "now".to_owned() })
                .check(name, expected);
        }
    }
}
