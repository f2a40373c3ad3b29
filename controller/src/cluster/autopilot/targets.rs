//! Finds the machines that a command of a Plan is for.

use std::collections::BTreeMap;

use kube::api::{DynamicObject, ListParams};
use kube::{Client, ResourceExt};
use serde_json::Value;

use crate::cluster::{api, control_node};
use crate::upgrade::plan::{Command, Progress, State, Target, TargetState, Targets};
use crate::upgrade::signal::Role;

/// Machines in one reply.
const PAGE: u32 = 250;

/// The platform of each machine, by its name; `None` if it does not exist.
type Found = BTreeMap<String, Option<String>>;

/// As in `platforms`: `linux-amd64`.
pub fn platform(machine: &DynamicObject) -> String {
    let label = |name: &str| machine.labels().get(name).map_or("", String::as_str);
    format!("{}-{}", label("kubernetes.io/os"), label("kubernetes.io/arch"))
}

/// Gives the command its targets. It fails if one is missing, or has no file.
pub async fn discover(client: &Client, command: &Command, progress: &mut Progress) -> kube::Result<()> {
    let (controllers, workers) = match find_both(client, command).await {
        Err(kube::Error::Api(status)) if status.code == 400 => {
            (progress.state, progress.description) =
                (State::IncompleteTargets, format!("discovery.selector: {}", status.message));
            return Ok(());
        }
        found => found?,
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
            Target::new(name, state)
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
    Ok(())
}

/// A controller that runs pods is upgraded as a controller: a selector of workers leaves it out, and a list of them moves it.
async fn find_both(client: &Client, command: &Command) -> kube::Result<(Found, Found)> {
    if command.is_airgap {
        return Ok((Found::new(), find(client, Role::Worker, &command.spec["workers"]).await?));
    }
    let targets = &command.spec["targets"];
    let mut controllers = find(client, Role::Controller, &targets["controllers"]).await?;
    let mut workers = find(client, Role::Worker, &targets["workers"]).await?;
    for controller in Role::Controller.objects(client).list(&ListParams::default()).await? {
        let is_among_workers =
            control_node::node_of(&controller).is_some_and(|node| workers.remove(&node).is_some());
        if is_among_workers && targets["workers"]["discovery"]["static"].is_object() {
            controllers.insert(controller.name_any(), Some(platform(&controller)));
        }
    }
    Ok((controllers, workers))
}

async fn find(client: &Client, role: Role, target: &Value) -> kube::Result<Found> {
    let (objects, discovery, mut found) = (role.objects(client), &target["discovery"], Found::new());
    if let Some(names) = discovery["static"]["nodes"].as_array() {
        for name in names.iter().filter_map(Value::as_str).filter(|name| !name.is_empty()) {
            let machine = api::optional(objects.get(&api::path_segment(name)).await)?;
            found.insert(name.to_owned(), machine.as_ref().map(platform));
        }
    } else if discovery["selector"].is_object() {
        let selector = |name: &str| discovery["selector"][name].as_str().unwrap_or_default();
        let mut parameters =
            ListParams::default().labels(selector("labels")).fields(selector("fields")).limit(PAGE);
        loop {
            let page = objects.list(&parameters).await?;
            found.extend(page.items.iter().map(|machine| (machine.name_any(), Some(platform(machine)))));
            let Some(token) = page.metadata.continue_.filter(|token| !token.is_empty()) else { break };
            parameters = parameters.continue_token(&token);
        }
    }
    Ok(found)
}
