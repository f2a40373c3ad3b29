//! Reports nodes that are not ready, and nodes whose kubelet this controller's API server cannot reach. The API server must reach
//! the kubelet for `kubectl logs`.
//!
//! This part writes nothing. It sends each node of a large cluster one request a minute, and notices a broken tunnel within
//! two minutes.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Node;
use tokio::time::{Instant, timeout};

use crate::cluster::context::Context;
use crate::kubernetes::api_servers::remedy_for_kubelet;
use crate::kubernetes::reconcile::{Cache, Decision, Failure, Memory, Part, Subject, Watches, all, api};

const ASK_EVERY: Duration = Duration::from_secs(15);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// If the cluster has at most this many nodes, all are probed in every round. So are the failing nodes, if there are at most this
/// many of them. Otherwise each node is probed at the longer interval.
const FEW: usize = 16;
const ASK_ONE_OF_MANY_EVERY: Duration = Duration::from_secs(60);
const IN_FLIGHT_MAX: usize = 64;
/// A round that has used this much time leaves its remaining nodes to the next round.
const ASKING_WITHIN: Duration = Duration::from_secs(20);
/// Time for a new node to become ready and to open its konnectivity tunnel.
const STARTS_WITHIN: Duration = Duration::from_secs(120);
const NAMED_MAX: usize = 5;

pub struct Nodes {
    cx: Context,
    /// The status of each node's condition `Ready`.
    ready: Cache<String>,
    seen: Memory<BTreeMap<String, Seen>>,
}

#[derive(Clone)]
pub struct Seen {
    ready: String,
    /// When `ready` got its value.
    since: Instant,
    asked: Option<Instant>,
    has_answered: bool,
    failures: u32,
    error: String,
}

impl Seen {
    fn new(ready: String) -> Seen {
        Seen {
            ready,
            since: Instant::now(),
            asked: None,
            has_answered: false,
            failures: 0,
            error: String::new(),
        }
    }
}

impl Nodes {
    pub fn new(cx: Context, watches: &mut Watches) -> Nodes {
        let ready = watches.cache(cx.all::<Node>(), all(), |node| {
            Some(node.status?.conditions?.into_iter().find(|condition| condition.type_ == "Ready")?.status)
        });
        Nodes { cx, ready, seen: Memory::default() }
    }

    async fn ask(&self, node: &str, seen: &mut Seen) {
        let request =
            hyper::Request::get(format!("/api/v1/nodes/{}/proxy/healthz/ping", api::path_segment(node)));
        let answer = timeout(
            ANSWER_WITHIN,
            self.cx.client.request_text(request.body(Vec::new()).expect("the name is escaped")),
        )
        .await;
        seen.asked = Some(Instant::now());
        match answer.map_or(Err("no answer".to_owned()), |answer| answer.map_err(|error| api::reason(&error)))
        {
            Ok(_) => (seen.has_answered, seen.failures) = (true, 0),
            Err(error) => (seen.error, seen.failures) = (error, seen.failures.saturating_add(1)),
        }
    }
}

impl Part for Nodes {
    type Facts = (BTreeMap<String, Seen>, Instant);
    type Step = Infallible;

    fn subject(&self) -> Subject {
        Subject::warning("nodes")
    }

    async fn observe(&self) -> Result<Self::Facts, Failure> {
        let mut earlier = self.seen.get().clone();
        let mut nodes = BTreeMap::new();
        let settings = &self.cx.settings;
        for (name, ready) in self.ready.read()? {
            // The controller's own node reports its problems itself, so it is probed only if it is reached through konnectivity.
            if !settings.runs_pods
                || name != settings.node_name
                || settings.has_konnectivity && ready == "True"
            {
                let seen =
                    earlier.remove(&name).filter(|seen| seen.ready == ready).unwrap_or(Seen::new(ready));
                nodes.insert(name, seen);
            }
        }
        let asking = Vec::from_iter(
            due(&mut nodes, Instant::now()).into_iter().map(|(name, seen)| self.ask(name, seen)),
        );
        timeout(ASKING_WITHIN, stream::iter(asking).buffer_unordered(IN_FLIGHT_MAX).count()).await.ok();
        self.seen.get().clone_from(&nodes);
        Ok((nodes, Instant::now()))
    }

    fn decide((nodes, now): Self::Facts, decision: &mut Decision<Infallible>) {
        let is_late = |seen: &Seen| now - seen.since > STARTS_WITHIN;
        let unready: Vec<_> = nodes
            .iter()
            .filter(|(_, seen)| seen.ready == "Unknown" || seen.ready != "True" && is_late(seen))
            .collect();
        if !unready.is_empty() {
            let subject = Subject::error("nodes").remedy(
                "run `k0s check` on this controller or `k0s status` on those nodes, and delete nodes that are gone for good",
            );
            decision.problem(subject, format!("not ready: {}", named(&unready)));
        }
        let unreachable: Vec<_> = nodes
            .iter()
            .filter(|(_, seen)| seen.failures > 1 && (seen.has_answered || is_late(seen)))
            .collect();
        if let Some((_, Seen { error, .. })) = unreachable.first() {
            let message = format!(
                "the API server cannot reach the kubelet of {}, so logs and exec fail: {error}",
                named(&unreachable)
            );
            decision.problem(Subject::error("tunnels").remedy(remedy_for_kubelet(error)), message);
        }
        decision.again_after = (!nodes.is_empty()).then_some(ASK_EVERY);
    }

    async fn act(&self, step: &Infallible) -> Result<(), Failure> {
        match *step {}
    }
}

/// The nodes to probe now. A node that has failed once comes first, because only a second failure is reported.
fn due(nodes: &mut BTreeMap<String, Seen>, now: Instant) -> Vec<(&String, &mut Seen)> {
    let count = nodes.len();
    let failing = nodes.values().filter(|seen| seen.failures > 0).count();
    let is_due = |seen: &Seen| {
        let is_urgent = count <= FEW || seen.failures == 1 || seen.failures > 1 && failing <= FEW;
        let interval = if is_urgent { ASK_EVERY / 2 } else { ASK_ONE_OF_MANY_EVERY };
        seen.ready == "True" && seen.asked.is_none_or(|at| now - at >= interval)
    };
    let mut due = Vec::from_iter(nodes.iter_mut().filter(|(_, seen)| is_due(seen)));
    due.sort_by_key(|(_, seen)| (seen.failures != 1, seen.asked));
    // Limit the number of nodes in one round, to spread the requests over a minute.
    due.truncate(FEW.max(count / 3));
    due
}

fn named(nodes: &[(&String, &Seen)]) -> String {
    let names: Vec<_> = nodes.iter().take(NAMED_MAX).map(|(name, _)| name.as_str()).collect();
    names.join(", ") + if nodes.len() > NAMED_MAX { " and more" } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_tunnel_fails_twice_within_two_minutes_at_any_size() {
        for count in [3, 17, 100, 5000] {
            let mut nodes =
                BTreeMap::from_iter((0..count).map(|n| (n.to_string(), Seen::new("True".into()))));
            let begun = Instant::now();
            let mut requests = 0;
            for round in 0..18 {
                let now = begun + ASK_EVERY * round;
                for (name, seen) in due(&mut nodes, now) {
                    requests += 1;
                    seen.asked = Some(now);
                    // Every tenth tunnel breaks two minutes before the end.
                    seen.failures += u32::from(round >= 10 && name.ends_with('0'));
                }
            }
            assert!(nodes.iter().all(|(name, seen)| (seen.failures > 1) == name.ends_with('0')), "{count}");
            assert!(count <= FEW || requests <= 6 * count, "{count}: {requests}");
        }
    }

    #[test]
    fn a_new_node_has_time_and_a_single_failure_does_not_count() {
        for (ready, has_answered, failures, minutes, expected) in [
            ("False", false, 0, 1, &[][..]),
            ("False", false, 0, 3, &["not ready: a"]),
            ("Unknown", false, 0, 0, &["not ready: a"]),
            ("True", false, 4, 1, &[]),
            ("True", false, 4, 3, &["kubelet of a"]),
            ("True", true, 1, 3, &[]),
            ("True", true, 2, 0, &["kubelet of a"]),
        ] {
            let seen = Seen { has_answered, failures, ..Seen::new(ready.into()) };
            Decision::of::<Nodes>((
                [("a".into(), seen)].into(),
                Instant::now() + Duration::from_secs(60 * minutes),
            ))
            .assert(expected);
        }
    }
}
