//! Finds the machines that a command of a Plan is for.

use std::collections::BTreeMap;

use kube::Client;
use kube::api::{ListParams, ObjectMeta};
use serde_json::json;

use crate::config::release::Release;
use crate::kubernetes::reconcile::api;
use crate::kubernetes::resources::plan::{
    self as resource, Discovery, Machines, Progress, State, Status, Target, TargetState, Targets,
};
use crate::upgrade::fleet::{self, Fleet, Id};
use crate::upgrade::plan::{Command, Plan};
use crate::upgrade::signal::Role;

/// The description in a command's status names at most this many faulty machines.
const PROBLEMS_MAX: usize = 10;
/// The size up to which a Plan's spec, annotations and status may grow. The datastore accepts objects of 1.5 MiB by default. The
/// rest of that size is left for descriptions and for the metadata that the API server adds.
const PLAN_BYTES_MAX: usize = (1536 - 32) * 1024;

/// The platform of each machine, by the machine's name. `None` if the machine does not exist.
type Found = BTreeMap<String, Option<String>>;

/// The controllers and the workers that were found, or the error message for an invalid selector.
pub type Discovered = Result<(Found, Found), String>;

/// The machine's platform as a key of a command's `platforms`, such as `linux-amd64`.
pub fn platform(machine: &ObjectMeta) -> String {
    let label =
        |name: &str| machine.labels.as_ref().and_then(|labels| labels.get(name)).map_or("", String::as_str);
    format!("{}-{}", label("kubernetes.io/os"), label("kubernetes.io/arch"))
}

/// Puts the machines into the order of their turns. The machines that the Plan names come first, in the Plan's order. The other
/// machines follow, sorted by name.
///
/// Among those other machines, the leader comes late, so that the Plan passes to another leader only once. A witness comes last,
/// because its trial does not run the new control plane.
pub fn order(command: &Command, fleet: &Fleet, leader: &str, progress: &mut Progress) {
    let places = |machines: &Option<Machines>| -> BTreeMap<String, usize> {
        let names =
            machines.as_ref().and_then(|machines| machines.discovery.r#static.as_ref()?.nodes.clone());
        // If a name is listed twice, its first position counts.
        names.unwrap_or_default().into_iter().enumerate().rev().map(|(place, name)| (name, place)).collect()
    };
    let controllers = places(&command.targets.controllers);
    let workers = places(&command.targets.workers);
    progress.targets_mut(Role::Controller).sort_by_cached_key(|target| {
        let member = fleet.0.get(&(Role::Controller, target.name.clone()));
        // A list of workers may name a controller that runs pods.
        let among_workers = member.and_then(|member| workers.get(member.node.as_ref()?));
        let places =
            [controllers.get(&target.name), among_workers].map(|place| place.copied().unwrap_or(usize::MAX));
        (places, member.is_some_and(|member| member.is_witness), target.name == leader)
    });
    progress.targets_mut(Role::Worker).sort_by_key(|target| workers.get(&target.name));
}

/// Marks a machine as completed if it already runs a later release than its command installs. A Plan from an update channel never
/// downgrades a machine.
pub fn skip_newer(plan: &Plan, fleet: &Fleet, status: &mut Status, now: &str) {
    let is_newer = |at: usize, id: &Id| {
        let command = plan.commands.get(at).filter(|command| !command.is_airgap && !command.is_forced);
        let planned = command.and_then(|command| Release::parse(&command.version));
        planned.is_some() && fleet.0.get(id).and_then(|member| member.release()) > planned
    };
    let newer: Vec<_> = status
        .targets()
        .filter(|(at, id, state)| *state == TargetState::SignalPending && is_newer(*at, id))
        .collect();
    for (at, id, _) in newer {
        status.commands[at].set(&id, TargetState::SignalCompleted, now);
    }
}

pub async fn discover(client: &Client, command: &Command) -> kube::Result<Discovered> {
    match find_both(client, command).await {
        Err(kube::Error::Api(status)) if status.code == 400 => Ok(Err(status.message)),
        found => found.map(Ok),
    }
}

/// Stores the targets in the command's status. The command fails if a machine does not exist, or its platform has no file.
pub fn enter(discovered: Discovered, command: &Command, progress: &mut Progress, now: &str) {
    let (controllers, workers) = match discovered {
        Ok(found) => found,
        Err(mistake) => {
            (progress.state, progress.description) =
                (State::IncompleteTargets, format!("discovery.selector: {mistake}"));
            return;
        }
    };
    let mut problems = Vec::new();
    let mut targets = |found: Found, kind: &str| -> Vec<Target> {
        let target = |(name, platform): (String, Option<String>)| {
            let (state, problem) = match platform {
                None => (TargetState::SignalMissingNode, Some(format!("there is no {kind} {name}"))),
                Some(platform) if command.file(&platform).is_none() => (
                    TargetState::SignalMissingPlatform,
                    Some(format!("the field `platforms` lacks {platform}, which {name} needs")),
                ),
                Some(_) => (TargetState::SignalPending, None),
            };
            problems.extend(problem);
            Target { name, state, last_updated_timestamp: now.to_owned() }
        };
        found.into_iter().map(target).collect()
    };
    let targets =
        Targets { controllers: targets(controllers, "ControlNode"), workers: targets(workers, "Node") };
    // An image command may match no machine, because a Plan from an update channel has such a command even in a cluster
    // without nodes.
    if !command.is_airgap && targets.controllers.is_empty() && targets.workers.is_empty() {
        problems.push("the field `targets` matches no machine".to_owned());
    }
    if problems.len() > PROBLEMS_MAX {
        let more = problems.split_off(PROBLEMS_MAX).len();
        problems.push(format!("{more} more machines have such problems"));
    }
    if !problems.is_empty() {
        (progress.state, progress.description) = (State::IncompleteTargets, problems.join("; "));
    }
    *if command.is_airgap { &mut progress.airgapupdate } else { &mut progress.k0supdate } = Some(targets);
}

/// Returns an error message if the Plan would be too large to store with this status, now or when its machines have their final states.
pub fn oversize(object: &resource::Plan, status: &Status) -> Option<String> {
    let machines = status.targets().count();
    let growth = machines * ("SignalMissingNode".len() - "SignalPending".len());
    let bytes = json!([object.spec, object.metadata.annotations, status]).to_string().len() + growth;
    (bytes > PLAN_BYTES_MAX).then(|| {
        format!(
            "the Plan's commands have {machines} targets in total, which need {} KiB, but a Plan can hold only {} KiB. Use \
             selectors instead of lists of names, or split the commands or the workers among several Plans",
            bytes / 1024,
            PLAN_BYTES_MAX / 1024
        )
    })
}

/// Finds the controllers and the workers. A controller that runs pods is always upgraded as a controller: it is dropped if a
/// selector of workers matches it, and moved to the controllers if a list of workers names it.
async fn find_both(client: &Client, command: &Command) -> kube::Result<(Found, Found)> {
    let discovery = |machines: &Option<Machines>| machines.clone().unwrap_or_default().discovery;
    let of_workers = discovery(&command.targets.workers);
    let mut workers = find(client, Role::Worker, &of_workers).await?;
    if command.is_airgap {
        return Ok((Found::new(), workers));
    }
    let mut controllers = find(client, Role::Controller, &discovery(&command.targets.controllers)).await?;
    for controller in list(client, Role::Controller, ListParams::default()).await? {
        let is_among_workers =
            fleet::node_of(&controller).is_some_and(|node| workers.remove(&node).is_some());
        if is_among_workers && of_workers.r#static.is_some() {
            controllers.extend([entry(&controller)]);
        }
    }
    Ok((controllers, workers))
}

async fn find(client: &Client, role: Role, discovery: &Discovery) -> kube::Result<Found> {
    let mut found = Found::new();
    if let Some(names) = discovery.r#static.as_ref().and_then(|names| names.nodes.as_ref()) {
        for name in names.iter().filter(|name| !name.is_empty()) {
            found.insert(name.clone(), get(client, role, name).await?.as_ref().map(platform));
        }
    } else if let Some(selector) = &discovery.selector {
        let selection = ListParams::default().labels(&selector.labels).fields(&selector.fields);
        found.extend(list(client, role, selection).await?.iter().map(entry));
    }
    Ok(found)
}

fn entry(machine: &ObjectMeta) -> (String, Option<String>) {
    (machine.name.clone().unwrap_or_default(), Some(platform(machine)))
}

pub async fn get(client: &Client, role: Role, name: &str) -> kube::Result<Option<ObjectMeta>> {
    Ok(api::optional(role.objects(client).get_metadata(&api::path_segment(name)).await)?
        .map(|machine| machine.metadata))
}

async fn list(client: &Client, role: Role, selection: ListParams) -> kube::Result<Vec<ObjectMeta>> {
    api::list(&role.objects(client), selection, |machine| ObjectMeta {
        managed_fields: None,
        ..machine.metadata
    })
    .await
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;
    use crate::upgrade::fleet::Member;
    use crate::upgrade::signal;

    fn plan_of(update: &Value) -> Plan {
        Plan::of(&from_value(json!({"spec": {"commands": [{"k0supdate": update}]}})).unwrap())
    }

    #[test]
    fn machines_follow_the_plans_lists_or_else_the_leader_and_a_witness_come_last() {
        let member = |name: &str| Member {
            is_witness: name == "a",
            node: Some(format!("node-{name}")),
            ..Member::default()
        };
        let fleet = Fleet(
            ["a", "b", "c", "d"].map(|name| ((Role::Controller, name.to_owned()), member(name))).into(),
        );
        let named = |names: &[&str]| json!({"discovery": {"static": {"nodes": names}}});
        for (targets, expected) in [
            (json!({"controllers": {"discovery": {"selector": {}}}}), "cdbaxy"),
            (json!({"controllers": named(&["b", "a", "d", "b", "c"])}), "badcxy"),
            (json!({"workers": named(&["y", "node-d", "node-b", "x"])}), "dbcayx"),
        ] {
            let plan = plan_of(&json!({"targets": targets}));
            let found = |names: &str| Vec::from_iter(names.chars().map(|name| json!({"name": name})));
            let mut progress: Progress =
                from_value(json!({"k0supdate": {"controllers": found("abcd"), "workers": found("xy")}}))
                    .unwrap();
            order(&plan.commands[0], &fleet, "b", &mut progress);
            let all = progress.targets(Role::Controller).iter().chain(progress.targets(Role::Worker));
            assert_eq!(String::from_iter(all.map(|target| &*target.name)), expected);
        }
    }

    #[test]
    fn two_commands_for_5000_nodes_with_long_names_fit_into_a_plan_and_three_are_refused() {
        let plan = plan_of(&json!({"platforms": {"linux-amd64": {"url": "file:///k0s"}}}));
        let workers = |platform: &str| {
            Found::from_iter((0..5000).map(|number| (format!("{number:063}"), Some(platform.to_owned()))))
        };
        let mut progress = Progress::default();
        enter(Ok((Found::new(), workers("linux-amd64"))), &plan.commands[0], &mut progress, &signal::now());
        let object = resource::Plan::new(resource::NAME, Default::default());
        let with = |commands| Status { commands: vec![progress.clone(); commands], ..Status::default() };
        assert_eq!(oversize(&object, &with(2)), None);
        assert!(oversize(&object, &with(3)).unwrap().contains("15000 targets"));

        enter(Ok((Found::new(), workers("linux-arm"))), &plan.commands[0], &mut progress, "");
        assert!(progress.description.len() < 2048 && progress.description.contains("4990 more"));
    }

    #[test]
    fn only_a_machine_with_a_later_release_is_skipped() {
        let releases = ["1.2.3", "1.2.4", "1.2.5"];
        let member = |runs: &str| {
            let mut member = Member::default();
            member.standing.runs = runs.to_owned();
            ((Role::Worker, runs.to_owned()), member)
        };
        let workers = releases.map(|name| json!({"name": name}));
        let mut status: Status =
            from_value(json!({"commands": [{"k0supdate": {"workers": workers}}]})).unwrap();
        skip_newer(
            &plan_of(&json!({"version": "1.2.4"})),
            &Fleet(releases.map(member).into()),
            &mut status,
            "",
        );
        assert_eq!(
            Vec::from_iter(status.targets().map(|target| target.2)),
            [TargetState::SignalPending, TargetState::SignalPending, TargetState::SignalCompleted]
        );
    }
}
