//! Finds the machines that a command of a Plan is for.

use std::collections::BTreeMap;

use kube::Client;
use kube::api::{ListParams, ObjectMeta};

use crate::kubernetes::reconcile::api;
use crate::kubernetes::resources::plan::{
    Discovery, Machines, Progress, State, Target, TargetState, Targets,
};
use crate::operation::turns::Rank;
use crate::upgrade::fleet::{self, Fleet};
use crate::upgrade::plan::Command;
use crate::upgrade::signal::Role;

/// The platform of each machine, by its name; `None` if it does not exist.
type Found = BTreeMap<String, Option<String>>;

/// The controllers and the workers, or the mistake in a selector.
pub type Discovered = Result<(Found, Found), String>;

/// As in `platforms`: `linux-amd64`.
pub fn platform(machine: &ObjectMeta) -> String {
    let label =
        |name: &str| machine.labels.as_ref().and_then(|labels| labels.get(name)).map_or("", String::as_str);
    format!("{}-{}", label("kubernetes.io/os"), label("kubernetes.io/arch"))
}

/// Puts the controllers into the order of their turns: that of the Plan's own list, or else by name with a witness last.
pub fn order_controllers(command: &Command, fleet: &Fleet, progress: &mut Progress) {
    let discovery = command.targets.controllers.as_ref().map(|controllers| &controllers.discovery);
    let listed = discovery.and_then(|discovery| discovery.r#static.as_ref()?.nodes.as_ref());
    progress.targets_mut(Role::Controller).sort_by_cached_key(|target| {
        let place = listed.and_then(|names| names.iter().position(|name| *name == target.name));
        let is_witness =
            fleet.0.get(&(Role::Controller, target.name.clone())).is_some_and(|member| member.is_witness);
        (place, if is_witness { Rank::Last } else { Rank::Ordinary })
    });
}

pub async fn discover(client: &Client, command: &Command) -> kube::Result<Discovered> {
    match find_both(client, command).await {
        Err(kube::Error::Api(status)) if status.code == 400 => Ok(Err(status.message)),
        found => found.map(Ok),
    }
}

/// Gives the command its targets. It fails if one is missing, or has no file.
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
                    Some(format!("platforms lacks {platform}, which {name} needs")),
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
    // A channel's Plan has a command for images also where no node exists.
    if !command.is_airgap && targets.controllers.is_empty() && targets.workers.is_empty() {
        problems.push("targets matches no machine".to_owned());
    }
    if !problems.is_empty() {
        (progress.state, progress.description) = (State::IncompleteTargets, problems.join("; "));
    }
    *if command.is_airgap { &mut progress.airgapupdate } else { &mut progress.k0supdate } = Some(targets);
}

/// A controller that runs pods is upgraded as a controller: a selector of workers leaves it out, and a list of them moves it.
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

pub async fn list(client: &Client, role: Role, selection: ListParams) -> kube::Result<Vec<ObjectMeta>> {
    api::list(&role.objects(client), selection, |machine| ObjectMeta {
        managed_fields: None,
        ..machine.metadata
    })
    .await
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::upgrade::fleet::Member;
    use crate::upgrade::plan::Plan;

    #[test]
    fn controllers_follow_the_plans_list_or_else_a_witness_comes_last() {
        let witness = Member { is_witness: true, ..Member::default() };
        let fleet = Fleet([((Role::Controller, "a".to_owned()), witness)].into());
        for (discovery, expected) in
            [(json!({"selector": {}}), "bca"), (json!({"static": {"nodes": ["c", "a", "b"]}}), "cab")]
        {
            let update = json!({"targets": {"controllers": {"discovery": discovery}}});
            let plan = Plan::of(&from_value(json!({"spec": {"commands": [{"k0supdate": update}]}})).unwrap());
            let found = json!({"k0supdate": {"controllers": [{"name": "a"}, {"name": "b"}, {"name": "c"}]}});
            let mut progress: Progress = from_value(found).unwrap();
            order_controllers(&plan.commands[0], &fleet, &mut progress);
            assert_eq!(
                String::from_iter(progress.targets(Role::Controller).iter().map(|target| &*target.name)),
                expected
            );
        }
    }
}
