//! The Kubernetes events of the Plan, which are derived from the changes of its status.

use std::collections::BTreeMap;

use kube::Resource;

use crate::cluster::context::Context;
use crate::cluster::events::{self, News};
pub use crate::cluster::events::{normal, warning};
use crate::kubernetes::resources::plan::{self as resource, State, Status, TargetState};
use crate::upgrade::plan::{PAUSED, Plan};

/// The most events that one change of the status produces.
const EVENTS_MAX: usize = 32;

/// Creates the events. Errors are ignored, so that they do not delay the Plan.
pub async fn tell(cx: &Context, object: &resource::Plan, news: Vec<News>) {
    for news in news.into_iter().take(EVENTS_MAX) {
        events::create(&cx.client, object.object_ref(&()), "Upgrading", news).await.ok();
    }
}

pub fn between(plan: &Plan, old: Option<&Status>, new: &Status) -> Vec<News> {
    let earlier: BTreeMap<_, _> =
        old.into_iter().flat_map(Status::targets).map(|(at, id, state)| ((at, id), state)).collect();
    let mut news = Vec::new();
    for (at, id, state) in new.targets() {
        let (Some(command), name) = (plan.commands.get(at), &id.1) else { continue };
        let what = if command.is_airgap { "the images" } else { &command.version };
        news.push(match state {
            _ if earlier.get(&(at, id.clone())).is_none_or(|earlier| *earlier == state) => continue,
            TargetState::SignalSent => normal("Upgrading", format!("{name} gets {what}")),
            TargetState::SignalCompleted => normal("Upgraded", format!("{name} has {what}")),
            TargetState::SignalMissingNode => {
                warning("PassedOver", format!("{name} was skipped, and gets {what} when it is back"))
            }
            TargetState::SignalApplyFailed => warning("MachineFailed", new.commands[at].description.clone()),
            _ => continue,
        });
    }
    let is_paused =
        |status: &Status| status.commands.iter().any(|command| command.description.contains(PAUSED));
    let reason = format!("{:?}", new.state);
    let says = |what: &str| format!("the Plan {} {what}", plan.id);
    news.extend(match (old.map(|old| old.state), new.state) {
        _ if is_paused(new) && !old.is_some_and(is_paused) => Some(normal("Paused", says("is paused"))),
        (Some(old), new) if old == new => None,
        (_, State::Completed) => Some(normal(&reason, says("is completed"))),
        (_, State::Schedulable) => {
            new.current().map(|at| warning("Waiting", says(&new.commands[at].description)))
        }
        (Some(State::Completed), State::SchedulableWait) => {
            Some(normal("Reopened", says("runs again for workers that have missed the upgrade")))
        }
        (_, State::SchedulableWait) => Some(normal("Started", says("runs"))),
        _ => new.failure().map(|failure| warning(&reason, says(&failure))),
    });
    news
}
