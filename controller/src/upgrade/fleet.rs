//! The cluster's machines and their releases, as their Node and ControlNode objects show them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::api::{ListParams, ObjectMeta};
use kube::{Api, Client, ResourceExt};

use super::signal::{OPEN, Role, Signal};
use super::trial::probes::readiness;
use crate::config::release::{Kubernetes, Release};
use crate::datastore::skew;
use crate::kubernetes::controller_list::NODE;
use crate::kubernetes::reconcile::api;
use crate::kubernetes::resources::control_node::ControlNode;
use crate::operation::machine_release::MachineRelease;
use crate::operation::rollout::{Rollout, Stage};

/// The ControlNode annotation that holds a controller's mode. The three constants are our key, upstream's key, and the value
/// for a controller that runs pods.
pub const MODE: &str = "k0sproject.io/autopilot.mode";
pub const MODE_OF_UPSTREAM: &str = "autopilot.k0sproject.io/mode";
pub const WITH_PODS: &str = "controller+worker";
/// Label of the ControlNode of a witness.
pub const WITNESS: &str = "k0s.k0sproject.io/witness";
const NAMED_MAX: usize = 10;

/// A machine's role and name.
pub type Id = (Role, String);

/// All machines of the cluster. A controller that runs pods appears only once, as a controller.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fleet(pub BTreeMap<Id, Member>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Member {
    /// The machine's release. `runs` is empty for a worker that runs `+k0s.100` or upstream's k0s.
    pub standing: MachineRelease,
    pub kubelet: Option<Kubernetes>,
    /// True for a worker whose kubelet has stopped reporting.
    pub is_off: bool,
    /// True for a witness, which is a controller without an API server.
    pub is_witness: bool,
    pub has_open_signal: bool,
    /// Identifies the Plan run (its `attempt`) that last sent this machine an upgrade request (signal).
    pub signalled: String,
    pub has_rollback_order: bool,
    pub node: Option<String>,
    pub address: Option<IpAddr>,
    pub created: Timestamp,
}

/// Name of the Node of a controller that runs pods.
pub fn node_of(controller: &ObjectMeta) -> Option<String> {
    let annotations = controller.annotations.as_ref()?;
    annotations.get(MODE).or(annotations.get(MODE_OF_UPSTREAM)).filter(|mode| *mode == WITH_PODS)?;
    annotations.get(NODE).or(controller.name.as_ref()).cloned()
}

pub fn named(names: impl IntoIterator<Item = impl ToString>) -> String {
    let mut names: Vec<_> = names.into_iter().map(|name| name.to_string()).collect();
    match names.split_off(NAMED_MAX.min(names.len())).len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

impl Member {
    fn of(object: &ObjectMeta) -> Member {
        let (standing, has_rollback_order) = MachineRelease::of(object);
        Member {
            standing: standing
                .filter(|standing| Release::parse(&standing.runs).is_some())
                .unwrap_or_default(),
            has_rollback_order,
            has_open_signal: object.labels.as_ref().is_some_and(|labels| labels.contains_key(OPEN)),
            signalled: Signal::of(object).unwrap_or_default().attempt,
            created: object.creation_timestamp.as_ref().map(|time| time.0).unwrap_or_default(),
            ..Member::default()
        }
    }

    pub fn of_node(node: Node) -> Option<Member> {
        let kubelet = node
            .status
            .as_ref()
            .and_then(|status| Kubernetes::parse(&status.node_info.as_ref()?.kubelet_version));
        Some(Member {
            kubelet,
            is_off: readiness(&node).is_none(),
            node: node.metadata.name.clone(),
            ..Member::of(&node.metadata)
        })
    }

    pub fn of_controller(object: ControlNode) -> Option<Member> {
        let mut member = Member {
            node: node_of(&object.metadata),
            address: object.status.address(),
            is_witness: object.labels().contains_key(WITNESS),
            ..Member::of(&object.metadata)
        };
        if member.standing.runs != object.status.k0s_version {
            // The annotation was written by a different release than the one that runs now, so ignore it.
            member.standing = MachineRelease { runs: object.status.k0s_version, ..MachineRelease::default() };
        }
        Some(member)
    }

    pub fn release(&self) -> Option<Release> {
        Release::parse(&self.standing.runs)
    }

    pub fn minor(&self) -> Option<u32> {
        Some(Kubernetes::parse(&self.standing.runs).or(self.kubelet)?.minor)
    }
}

impl Fleet {
    pub fn new(controllers: BTreeMap<String, Member>, mut nodes: BTreeMap<String, Member>) -> Fleet {
        nodes
            .retain(|name, _| !controllers.values().any(|controller| controller.node.as_ref() == Some(name)));
        let with = |role| move |(name, member)| ((role, name), member);
        Fleet(
            controllers
                .into_iter()
                .map(with(Role::Controller))
                .chain(nodes.into_iter().map(with(Role::Worker)))
                .collect(),
        )
    }

    pub async fn read(client: &Client) -> kube::Result<Fleet> {
        let all = ListParams::default;
        let controllers = api::list(&ControlNode::api(client), all(), |object| {
            Some(object.name_any()).zip(Member::of_controller(object))
        })
        .await;
        let controllers = api::optional(controllers)?.into_iter().flatten().flatten().collect();
        let nodes = api::list(&Api::<Node>::all(client.clone()), all(), |node| {
            Some(node.name_any()).zip(Member::of_node(node))
        })
        .await?;
        Ok(Fleet::new(controllers, nodes.into_iter().flatten().collect()))
    }

    pub fn of_role(&self, role: Role) -> impl Iterator<Item = (&String, &Member)> {
        self.0.iter().filter(move |(id, _)| id.0 == role).map(|(id, member)| (&id.1, member))
    }

    pub fn is_off(&self, id: &Id) -> bool {
        self.0.get(id).is_some_and(|member| member.is_off)
    }

    /// The machines that have installed one of the upgrades in `rollout`, the cluster's record of its last Plan.
    pub fn upgraded(&self, rollout: &Rollout) -> Vec<(&Id, &Member)> {
        self.0.iter().filter(|(_, member)| rollout.covers(&member.standing.upgrade)).collect()
    }

    /// The running machines that still have to roll back.
    pub fn to_roll_back(&self, rollout: &Rollout) -> Vec<(&Id, &Member)> {
        let mut upgraded = self.upgraded(rollout);
        upgraded.retain(|(_, member)| rollout.stage == Stage::RollingBack && !member.is_off);
        upgraded
    }

    /// The reason why the upgrades in `rollout`, the cluster's record of its last Plan, can no longer be rolled back.
    pub async fn point_of_no_return(
        &self,
        client: &Client,
        rollout: &Rollout,
    ) -> kube::Result<Option<String>> {
        let crossed = |(_, member): (&Id, &Member)| {
            let previous = Kubernetes::parse(&member.standing.previous)?.minor;
            member.minor().filter(|minor| *minor > previous)
        };
        let Some(minor) = self.upgraded(rollout).into_iter().filter_map(crossed).min() else {
            return Ok(None);
        };
        let record = Rollout::api(client).get_metadata_opt(&format!("{}{minor}", skew::RECORD)).await?;
        Ok(record.map(|_| {
            format!("all controllers have completed the upgrade to Kubernetes 1.{minor}, so only a restore of a backup can undo the upgrade")
        }))
    }
}
