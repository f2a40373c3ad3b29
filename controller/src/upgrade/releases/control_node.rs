//! Maintains this controller's ControlNode, the object that represents the controller for Plans and for Cluster API.

use std::collections::BTreeMap;

use kube::{Api, ResourceExt};
use serde_json::json;

use crate::cluster::context::Context;
use crate::cluster::leases::NODE;
use crate::config::release;
use crate::kubernetes::reconcile::{Decision, Describe, Failure, Memory, Part, Subject, Watches, api, named};
use crate::kubernetes::resources::control_node::{ControlNode, Status};
use crate::upgrade::fleet::{MODE, MODE_OF_UPSTREAM, WITH_PODS, WITNESS};

const LABEL_BYTES_MAX: usize = 63;

pub struct OwnControlNode {
    objects: Api<ControlNode>,
    wanted: ControlNode,
    has_written: Memory<bool>,
}

pub struct Facts {
    wanted: ControlNode,
    found: Option<ControlNode>,
    has_written: bool,
}

fn subject() -> Subject {
    Subject::warning("ControlNode")
        .remedy("if the API server refuses the name of the ControlNode, set another name in the environment variable AUTOPILOT_HOSTNAME")
}

impl OwnControlNode {
    pub fn new(cx: Context, watches: &mut Watches) -> OwnControlNode {
        let objects = cx.define(watches);
        let settings = &cx.settings;
        let name = cx.settings.control_node();
        watches.changes(objects.clone(), named(&name));
        let host_name = name[..name.floor_char_boundary(LABEL_BYTES_MAX)].trim_end_matches(['-', '.']);
        let labels = [
            ("kubernetes.io/hostname", host_name),
            ("kubernetes.io/os", "linux"),
            ("kubernetes.io/arch", release::architecture()),
        ];
        let mode = if settings.runs_pods { WITH_PODS } else { "controller" };
        let annotations = [(MODE, mode), (MODE_OF_UPSTREAM, mode), (NODE, &settings.node_name)];
        let owned = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
        let mut wanted = ControlNode::new(&name, ());
        wanted.labels_mut().extend(labels.map(owned));
        wanted.labels_mut().extend(cx.settings.is_witness.then(|| owned((WITNESS, "true"))));
        wanted.annotations_mut().extend(annotations.map(owned));
        wanted.status = Status::new(&name, cx.own.spec.api.address, release::K0S);
        OwnControlNode { objects, wanted, has_written: Memory::default() }
    }
}

impl Part for OwnControlNode {
    type Facts = Facts;
    type Step = ();

    fn subject(&self) -> Subject {
        subject()
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        // Read `has_written` before the object. Otherwise an object that was read before this controller's first write could be
        // mistaken for the object of another controller.
        let has_written = *self.has_written.get();
        let found = self
            .objects
            .get_opt(&api::path_segment(&self.wanted.name_any()))
            .await
            .describe("cannot read it")?;
        Ok(Facts { wanted: self.wanted.clone(), found, has_written })
    }

    fn decide(Facts { wanted, found, has_written }: Facts, decision: &mut Decision<()>) {
        let found = found.unwrap_or_default();
        let has_all = |of: fn(&ControlNode) -> &BTreeMap<String, String>| {
            of(&wanted).iter().all(|(key, value)| of(&found).get(key) == Some(value))
        };
        // Only report the conflict. Two controllers with the same name would otherwise overwrite each other's object forever.
        if let Some(other) =
            found.status.address().filter(|other| has_written && Some(*other) != wanted.status.address())
        {
            let subject = subject().remedy(
                "give each controller its own name in the variable AUTOPILOT_HOSTNAME, and restart k0s",
            );
            decision.problem(
                subject,
                format!(
                    "another controller, at {other}, also uses the name {}, so a Plan cannot distinguish the two controllers",
                    wanted.name_any()
                ),
            );
        } else if !(has_written
            && found.status == wanted.status
            && has_all(ControlNode::labels)
            && has_all(ControlNode::annotations))
        {
            decision.step(subject(), ());
        }
    }

    async fn act(&self, (): &()) -> Result<(), Failure> {
        api::apply(&self.objects, &json!(self.wanted)).await.describe("cannot write it")?;
        api::merge_status(&self.objects, &self.wanted.name_any(), json!({"status": self.wanted.status}))
            .await
            .describe("cannot write it")?;
        *self.has_written.get() = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_object_is_restored_unless_another_controller_has_taken_it() {
        let object = |(address, version): (&str, &str)| {
            let mut object = ControlNode::new("a", ());
            object.status = Status::new("a", address.parse().unwrap(), version);
            object
        };
        let own = ("10.0.0.1", "v1");
        for (found, has_written, expected) in [
            (Some(own), true, &[][..]),
            (None, true, &["()"]),
            (Some((own.0, "v0")), true, &["()"]),
            (Some(("10.0.0.2", "v1")), false, &["()"]),
            (Some(("10.0.0.2", "v1")), true, &["another controller, at 10.0.0.2"]),
        ] {
            Decision::of::<OwnControlNode>(Facts {
                wanted: object(own),
                found: found.map(object),
                has_written,
            })
            .assert(expected);
        }
    }
}
