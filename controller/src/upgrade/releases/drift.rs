//! Watches the releases of all machines for Autopilot. Reports each machine whose release differs from the newest controller's.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;

use crate::kubernetes::reconcile::{Cache, Decision, Failure, Part, Subject, Watches, all};
use crate::upgrade::context::Context;
use crate::upgrade::fleet::{self, Fleet, Member};
use crate::upgrade::signal::Role;

const SUBJECT: &str = "releases";
/// Time for a new worker to report its release.
pub const TOLD_WITHIN: Duration = Duration::from_secs(30);

pub struct Releases {
    cx: Context,
    controllers: Cache<Member>,
    nodes: Cache<Member>,
}

/// True for a worker that has joined so recently that it may still report its release.
pub fn is_new(member: &Member, now: Timestamp) -> bool {
    member.release().is_none() && now.duration_since(member.created).unsigned_abs() < TOLD_WITHIN
}

impl Releases {
    pub fn new(cx: Context, watches: &mut Watches) -> Releases {
        let control_nodes = cx.define(watches);
        let controllers = watches.cache(control_nodes, all(), Member::of_controller);
        let nodes = watches.cache(cx.all::<Node>(), all().labels("kubernetes.io/os=linux"), Member::of_node);
        Releases { cx, controllers, nodes }
    }
}

impl Part for Releases {
    type Facts = (Fleet, Timestamp);
    /// All machines of the cluster, and the metric labels of each machine that differs: name, release and expected release.
    type Step = (Fleet, Vec<[String; 3]>);

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Self::Facts, Failure> {
        Ok((Fleet::new(self.controllers.read()?, self.nodes.read()?), Timestamp::now()))
    }

    fn decide((fleet, now): Self::Facts, decision: &mut Decision<Self::Step>) {
        let newest =
            fleet.of_role(Role::Controller).map(|(_, member)| member).max_by_key(|member| member.release());
        let expected = newest.map(|newest| newest.standing.runs.clone()).unwrap_or_default();
        let mut differing = Vec::new();
        for ((_, name), member) in
            fleet.0.iter().filter(|(_, member)| member.minor().is_some() && !expected.is_empty())
        {
            match member.standing.runs.as_str() {
                _ if is_new(member, now) => decision.again_after = Some(TOLD_WITHIN),
                runs if runs == expected => {}
                runs => differing.push(
                    [name.as_str(), if runs.is_empty() { "unknown" } else { runs }, &expected]
                        .map(str::to_owned),
                ),
            }
        }
        if !differing.is_empty() {
            let named = fleet::named(differing.iter().map(|[name, runs, _]| format!("{name} ({runs})")));
            let subject = Subject::warning(SUBJECT)
                .remedy("upgrade these machines, unless a Plan is already upgrading them");
            decision.problem(subject, format!("these machines do not run {expected}: {named}"));
        }
        decision.step(Subject::warning(SUBJECT), (fleet, differing));
    }

    async fn act(&self, (fleet, differing): &Self::Step) -> Result<(), Failure> {
        self.cx.activity.other_releases.get().clone_from(differing);
        self.cx.fleet.send_replace(Some(fleet.clone()));
        Ok(())
    }
}
