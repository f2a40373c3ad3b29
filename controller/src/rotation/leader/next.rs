//! The leader's next step in a rotation of keys. Pure.
//!
//! In every phase the controllers come first, then the system pods, then the nodes. Pods come before nodes because metrics-server
//! must trust a new CA before a kubelet serves a certificate from it.
//!
//! A CA also changes without a rotation, when it is renewed or replaced by hand. The system pods are then replaced in the same way.

use std::collections::BTreeMap;

use super::workloads::{Node, Pod, Workloads};
use crate::cluster::leases::PREFIX;
use crate::operation::record::Version;
use crate::operation::rotation_record::{Phase, Replaced, RotationRecord};
use crate::operation::turns::{self, Controller, Progress, Rank, Turn};
use crate::pki::journal::Stage;
use crate::pki::succession::covers;

/// A controller loses its turn after this many seconds without a lease or another sign of life.
const CONTROLLER_SILENT_MAX: i64 = 60;
/// Seconds after which the next nodes get their turn, even if a previous node has not finished.
const NODE_WITHIN: i64 = 120;
/// The nodes take their turns in at most this many groups, so a cluster up to this size restarts one kubelet at a time.
const GROUPS_MAX: usize = 50;
const WAITS_FOR_MANAGER: &str = "waiting for kube-controller-manager to give pods the new CA";

#[derive(Default)]
pub struct Facts {
    pub record: RotationRecord,
    pub version: Version,
    /// This controller's `ca.crt`.
    pub cas: String,
    pub published: BTreeMap<String, String>,
    /// The lease names of the running controllers, with the leader last. `None` until they are known.
    pub controllers: Option<Vec<String>>,
    pub nodes: BTreeMap<String, Node>,
    pub workloads: Workloads,
    /// kube-controller-manager has not published the new CA yet.
    pub pods_lack_ca: bool,
    pub now: i64,
}

#[derive(Debug)]
pub enum Step {
    Save(RotationRecord, Version),
    /// Saves a rotation record that has entered its next phase.
    Enter(RotationRecord, Version),
    Publish(BTreeMap<&'static str, String>),
    Delete(String),
}

pub fn step(facts: &Facts) -> Option<Step> {
    let mut record = facts.record.clone();
    // If the clock was ahead, `issued_at` is in the future, and every new pod would count as older than the keys.
    record.issued_at = record.issued_at.min(facts.now);
    if record.phase == Phase::Done {
        return between_rotations(record, facts);
    }
    let save = |record, activity| save(record, activity, facts);
    if let Some(name) = controller_in_turn(&mut record, facts.controllers.as_ref()?, facts.now) {
        return save(record, format!("waiting for the controller {}", name.trim_start_matches(PREFIX)));
    }
    if facts.pods_lack_ca {
        return save(record, WAITS_FOR_MANAGER.to_owned());
    }
    let of_nodes = record.step_of_nodes(record.phase.stage()).filter(|_| record.phase != Phase::Issue);
    // All controllers have reached this stage, so the leader's `ca.crt` is right for the whole cluster.
    if let Some(step) = publish(facts, of_nodes.clone()).filter(|_| record.phase != Phase::Issue) {
        return Some(step);
    }
    if let Some(pod) = pod_in_turn(&mut record, facts) {
        return replace(pod, record, facts);
    }
    if let Some(name) = of_nodes.and_then(|step| node_in_turn(&mut record, &step, facts)) {
        return save(record, format!("waiting for the node {name}"));
    }
    let phase = match record.phase {
        Phase::Trust => Phase::Issue,
        Phase::Issue => Phase::Renew,
        Phase::Renew if !record.keys.is_empty() => Phase::Waiting,
        Phase::Waiting => return save(record, String::new()),
        Phase::Renew | Phase::Drop | Phase::Done => Phase::Done,
    };
    record.enter(phase);
    record.lacks_archive |= matches!(phase, Phase::Renew | Phase::Done) && !record.keys.is_empty();
    if phase == Phase::Renew {
        record.issued_at = facts.now;
    }
    Some(Step::Enter(record, facts.version))
}

fn between_rotations(mut record: RotationRecord, facts: &Facts) -> Option<Step> {
    let published = facts.published.get("ca.crt").unwrap_or(&facts.cas);
    if !covers(&facts.cas, published) && covers(published, &facts.cas) {
        // The CA was renewed on another controller, but not yet on this one.
        return None;
    }
    if *published != facts.cas && !covers(published, &facts.cas) {
        record.has_outdated_pods = true;
        record.issued_at = 0;
        // Save the record before publishing the new CA. A changed CA is detected by comparing it with the published CA. So after
        // publishing, the change could no longer be detected.
        return save(record, String::new(), facts).or_else(|| publish(facts, None));
    }
    let publishing = publish(facts, None);
    if publishing.is_some() || !record.has_outdated_pods {
        return publishing;
    }
    if facts.pods_lack_ca {
        return save(record, WAITS_FOR_MANAGER.to_owned(), facts);
    }
    if record.issued_at == 0 {
        record.issued_at = facts.now;
        return save(record, String::new(), facts);
    }
    if let Some(pod) = pod_in_turn(&mut record, facts) {
        return replace(pod, record, facts);
    }
    record.has_outdated_pods = false;
    record.enter(Phase::Done);
    Some(Step::Enter(record, facts.version))
}

/// Returns a step that saves the record with this `activity`, or `None` if the record is unchanged.
fn save(mut record: RotationRecord, activity: String, facts: &Facts) -> Option<Step> {
    record.activity = activity;
    (record != facts.record).then_some(Step::Save(record, facts.version))
}

/// Notes the pod in the record, and then deletes the pod.
fn replace(Replaced { name, workload, .. }: Replaced, record: RotationRecord, facts: &Facts) -> Option<Step> {
    let exists = facts.workloads[&workload].iter().any(|pod| pod.name == name);
    save(record, format!("replacing the system pod {name}"), facts).or(exists.then_some(Step::Delete(name)))
}

fn publish(facts: &Facts, step: Option<String>) -> Option<Step> {
    let data = BTreeMap::from([
        ("ca.crt", facts.cas.clone()),
        ("step", step.unwrap_or_default()),
        ("nodes", facts.record.nodes.keys().cloned().collect::<Vec<_>>().join(",")),
        ("newKeys", (facts.record.phase.stage() == Stage::Issue).to_string()),
    ]);
    data.iter().any(|(key, text)| facts.published.get(*key) != Some(text)).then_some(Step::Publish(data))
}

/// Chooses the controller whose turn it is. If a controller's components fail to restart, that controller keeps its turn. So the
/// same fault cannot take down a second controller.
fn controller_in_turn(record: &mut RotationRecord, running: &[String], now: i64) -> Option<String> {
    let lags = |name: &String| !record.has_reached(name, record.phase.stage());
    let is_at_work = |(name, sign): &(String, i64)| {
        lags(name) && (running.contains(name) || now - sign < CONTROLLER_SILENT_MAX)
    };
    let at_work = record.controller.clone().filter(is_at_work);
    let restarting = at_work.iter().map(|(name, _)| Controller::new(name, Progress::Restarting));
    let waiting = running.iter().filter(|name| lags(name)).map(|name| Controller {
        rank: if running.last() == Some(name) { Rank::Last } else { Rank::Ordinary },
        ..Controller::new(name, Progress::Waiting)
    });
    record.controller = match turns::next(restarting.chain(waiting)) {
        Turn::Next(name) => Some((name.clone(), now)),
        Turn::Taken(_) | Turn::Blocked(_) | Turn::Finished => at_work,
    };
    Some(record.controller.clone()?.0)
}

/// Chooses the system pod to replace. The next pod is chosen only when the previous pod's replacement is ready, unless the
/// previous pod was not ready either.
fn pod_in_turn(record: &mut RotationRecord, facts: &Facts) -> Option<Replaced> {
    let is_alive = |node: &String| facts.nodes.get(node).is_some_and(|node| node.is_alive);
    let is_in_flight = |old: &Replaced| {
        let Some(pods) = facts.workloads.get(&old.workload).filter(|_| is_alive(&old.node)) else {
            return false;
        };
        pods.iter().any(|pod| pod.name == old.name)
            || old.ready.contains(&old.name)
                && ready_near(&old.node, pods).all(|name| old.ready.contains(name))
    };
    let next = facts.workloads.iter().find_map(|(workload, pods)| {
        let old = pods.iter().find(|pod| pod.created < record.issued_at && is_alive(&pod.node))?;
        let ready = ready_near(&old.node, pods).cloned().collect();
        Some(Replaced { name: old.name.clone(), node: old.node.clone(), workload: workload.clone(), ready })
    });
    record.pod = record.pod.take().filter(is_in_flight).or(next);
    record.pod.clone()
}

/// The ready pods of a workload that can be, or can stand in for, the workload's pod on this node. A DaemonSet has a pod on every
/// node, and listing all of them would make the record grow with the cluster.
fn ready_near<'a>(node: &'a str, pods: &'a [Pod]) -> impl Iterator<Item = &'a String> {
    pods.iter().filter(move |pod| pod.is_ready && (pod.can_move || pod.node == node)).map(|pod| &pod.name)
}

/// Gives the next group of nodes their turn when the last group has finished. Returns a node for which the rotation waits.
fn node_in_turn(record: &mut RotationRecord, step: &String, facts: &Facts) -> Option<String> {
    let lags = |name: &String| {
        facts
            .nodes
            .get(name)
            .is_some_and(|node| node.is_alive && node.can_follow && node.step.as_ref() != Some(step))
    };
    // Nodes that have finished stay listed until their group ends, because every node receives each change of the list.
    if let Some((name, _)) =
        record.nodes.iter().find(|(name, since)| lags(name) && facts.now - **since < NODE_WITHIN)
    {
        return Some(name.clone());
    }
    record.nodes.retain(|name, _| lags(name));
    let waiting = facts.nodes.keys().filter(|name| lags(name) && !record.nodes.contains_key(*name));
    let group = Vec::from_iter(waiting.take(facts.nodes.len().div_ceil(GROUPS_MAX)));
    record.nodes.extend(group.iter().map(|name| ((*name).clone(), facts.now)));
    group.first().copied().cloned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::succession::Key;

    /// Controllers a and b, nodes m and n, and a system pod on each node.
    fn cluster(keys: &[Key], phase: Phase) -> Facts {
        let mut facts =
            Facts { controllers: Some(vec!["a".into(), "b".into()]), now: 1000, ..Facts::default() };
        (facts.record.keys, facts.record.phase) =
            (keys.iter().map(|key| (*key, String::new())).collect(), phase);
        facts.nodes = ["m", "n"]
            .map(|name| (name.into(), Node { is_alive: true, can_follow: true, step: None }))
            .into();
        if facts.record.concerns_pods() {
            let pods = ["m", "n"].map(|node| Pod {
                name: format!("p{node}"),
                node: node.into(),
                created: 1,
                is_ready: true,
                can_move: false,
            });
            facts.workloads.insert("p".into(), pods.into());
        }
        facts
    }

    /// Takes all steps that are due. Every machine and pod completes its turn, except `stuck`. Returns the phases and the turns
    /// in their order.
    fn run(facts: &mut Facts, stuck: &str) -> String {
        let mut events = Vec::new();
        while let Some(step) = step(facts) {
            match step {
                Step::Enter(record, _) => {
                    events.push(format!("{:?}", record.phase));
                    facts.record = record;
                }
                Step::Save(mut record, _) => {
                    events.extend(record.activity.split_whitespace().last().map(str::to_owned));
                    let answered = record.controller.clone().filter(|(name, _)| name != stuck);
                    record.reached.extend(answered.map(|(name, _)| (name, record.phase.stage())));
                    facts.record = record;
                }
                Step::Publish(data) => {
                    for name in data["nodes"].split_terminator(',').filter(|name| *name != stuck) {
                        facts.nodes.get_mut(name).unwrap().step = Some(data["step"].clone());
                    }
                    facts.published = data.into_iter().map(|(key, text)| (key.to_owned(), text)).collect();
                }
                Step::Delete(name) => {
                    let pod = facts.workloads.values_mut().flatten().find(|pod| pod.name == name).unwrap();
                    (pod.name, pod.created, pod.is_ready) = (format!("{name}2"), facts.now, name != stuck);
                }
            }
        }
        events.join(" ")
    }

    #[test]
    fn each_key_restarts_only_what_it_concerns_and_nothing_follows_a_fault() {
        for (keys, phase, stuck, expected) in [
            (&[Key::Cluster][..], Phase::Trust, "", "a b m n Issue a b Renew pm pn m n Waiting"),
            (&[Key::Cluster], Phase::Drop, "", "a b m n Done"),
            (&[Key::ServiceAccount], Phase::Trust, "", "a b Issue a b Renew pm pn m n Waiting"),
            (&[Key::FrontProxy], Phase::Trust, "", "a b Issue a b Renew Waiting"),
            (&[], Phase::Issue, "", "a b Renew m n Done"),
            (&[Key::Cluster], Phase::Trust, "a", "a"),
            (&[Key::Cluster], Phase::Trust, "m", "a b m"),
            (&[Key::Cluster], Phase::Issue, "pm", "a b Renew pm"),
        ] {
            assert_eq!(run(&mut cluster(keys, phase), stuck), expected);
        }
    }

    #[test]
    fn a_renewed_ca_replaces_the_system_pods_once_whichever_controller_leads() {
        let key = rcgen::KeyPair::generate().unwrap();
        let [old, renewed] = [2040, 2050].map(|year| {
            let mut params = rcgen::CertificateParams::default();
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            params.self_signed(&key).unwrap().pem()
        });
        let mut facts = cluster(&[Key::Cluster], Phase::Done);
        for (cas, expected) in [(&old, ""), (&renewed, "pm pn Done"), (&old, ""), (&renewed, "")] {
            facts.cas.clone_from(cas);
            facts.now += 1;
            assert_eq!(run(&mut facts, ""), expected);
        }
        assert_eq!(facts.published["ca.crt"], renewed);
    }

    #[test]
    fn a_large_cluster_renews_its_nodes_in_fifty_groups() {
        let mut facts = cluster(&[], Phase::Issue);
        let node = facts.nodes["m"].clone();
        facts.nodes = (0..5000).map(|number| (format!("n{number:04}"), node.clone())).collect();
        let groups = Vec::from_iter((0..50).map(|group| format!("n{group:02}00")));
        assert_eq!(run(&mut facts, "n0107"), "a b Renew n0000 n0100 n0107");
        facts.now += NODE_WITHIN;
        assert_eq!(run(&mut facts, ""), format!("{} Done", groups[2..].join(" ")));
    }

    #[test]
    fn the_record_names_only_the_pods_that_can_replace_a_pod() {
        for (can_move, expected) in [(false, &["pm"][..]), (true, &["pm", "pn"])] {
            let mut facts = cluster(&[Key::Cluster], Phase::Issue);
            facts.workloads.values_mut().flatten().for_each(|pod| pod.can_move = can_move);
            assert_eq!(run(&mut facts, "pm"), "a b Renew pm");
            assert_eq!(Vec::from_iter(facts.record.pod.unwrap().ready), expected);
        }
    }

    #[test]
    fn pods_are_replaced_only_once_after_the_clock_was_ahead() {
        let mut facts = cluster(&[Key::Cluster], Phase::Renew);
        facts.record.issued_at = facts.now + 36_000;
        assert_eq!(run(&mut facts, ""), "a b pm pn m n Waiting");
    }

    #[test]
    fn machines_that_are_off_get_their_turn_when_they_return() {
        let mut facts = cluster(&[Key::Cluster], Phase::Trust);
        facts.nodes.get_mut("n").unwrap().is_alive = false;
        assert_eq!(run(&mut facts, "b"), "a b");
        let both = facts.controllers.replace(vec!["a".into()]);
        assert_eq!(run(&mut facts, "b"), "");
        facts.now += CONTROLLER_SILENT_MAX;
        assert_eq!(run(&mut facts, "b"), "m Issue a Renew pm m Waiting");
        (facts.controllers, facts.nodes.get_mut("n").unwrap().is_alive) = (both, true);
        assert_eq!(run(&mut facts, ""), "b pn n");
    }
}
