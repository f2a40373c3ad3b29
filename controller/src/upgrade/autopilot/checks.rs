//! The leader's checks of the whole cluster: before a Plan's first restart, before each controller's restart, and after the last
//! trial.

use std::time::Duration;

use k8s_openapi::api::apps::v1::DaemonSet;
use kube::ResourceExt;
use kube::api::ListParams;
use tokio::time::{Instant, sleep};
use worker::role::controller_health::Pace;

use super::events;
use crate::cluster::context::SYSTEM;
use crate::config::join_host_port;
use crate::config::release::Kubernetes;
use crate::datastore::condition::laggards;
use crate::kubernetes::api_client;
use crate::kubernetes::reconcile::Failure;
use crate::kubernetes::resources::plan::{self as resource, State};
use crate::operation::baseline;
use crate::operation::gate::{self, InFlight, Operation};
use crate::operation::rollout::{Rollout, Stage};
use crate::operation::survey::{ANSWER_WITHIN, Surveyor};
use crate::operation::turns::{self, Controller, Progress, Turn};
use crate::upgrade::context::Context;
use crate::upgrade::fleet::Id;
use crate::upgrade::plan::{IGNORE, Plan};
use crate::upgrade::preflight::{self, Kind};
use crate::upgrade::signal::Role;
use crate::upgrade::trial::probes::{FURTHER_WITHIN, Scope};

const PACE: Pace = Pace { ask_every: Duration::from_secs(1), healthy_within: Duration::from_secs(5) };
const LOOK_EVERY: Duration = Duration::from_secs(3);
/// Time for each controller to restart its components without emulation.
const EMULATION_ENDS_WITHIN: Duration = Duration::from_secs(120);

/// The state that the Plan gets, and the reason.
pub type Objection = Option<(State, String)>;

pub async fn examine(
    cx: &Context,
    object: &resource::Plan,
    steps: &[preflight::Step],
    to: &str,
) -> Result<Objection, Failure> {
    let plan = Plan::of(object);
    let fleet = cx.fleet()?;
    let prober = cx.prober();
    let is_forced = plan.commands.iter().any(|command| command.is_forced);
    let members = steps.iter().filter_map(|(id, _)| fleet.0.get(id));
    let drained: Vec<_> = members
        .filter(|member| is_forced || member.standing.runs != to)
        .filter_map(|member| member.node.clone())
        .collect();
    let findings = preflight::of_cluster(&prober, &fleet, steps, &drained, &plan.ignored()?).await?;
    if let Some((kind, text)) = findings.iter().find_map(|finding| Some((finding.refusal?, &finding.text))) {
        let way_out = kind.word().map(|word| format!(", or give the Plan the annotation {IGNORE}={word}"));
        let state = match kind {
            Kind::Skew => State::ApplyFailed,
            Kind::RemovedApis => State::Warning,
            // Wait instead of failing, because another replica may be starting.
            Kind::Budgets => State::SchedulableWait,
        };
        return Ok(Some((state, text.clone() + &way_out.unwrap_or_default())));
    }
    let mut baseline = prober.baseline().await;
    let last = Rollout::read(&cx.client).await?;
    let rollout = last.continued_by(&plan.attempt, plan.upgrade());
    if last.stage != Stage::Running && !fleet.upgraded(&rollout).is_empty() {
        // A leader that ran `+k0s.100` has already upgraded some machines, so the new release may have caused the serious failures
        // (see `is_vital`). Remove them from the list of earlier failures, so that they count against the new release.
        baseline.failed.retain(|failed| !baseline::is_vital(failed));
    }
    let mut news: Vec<_> =
        findings.into_iter().map(|finding| events::warning("Finding", finding.text)).collect();
    news.extend(
        baseline
            .failed
            .iter()
            .map(|failed| events::warning("KnownFault", format!("before the upgrade, {failed}"))),
    );
    news.insert(0, events::normal("Checked", format!("the machines and the cluster are ready for {to}")));
    let machines = steps.iter().map(|((_, name), _)| name.clone()).collect();
    let add_ons = prober.add_ons().await?;
    let was_paused = plan.is_paused;
    let keeps = plan.keeps;
    Rollout { to: to.to_owned(), machines, baseline, add_ons, was_paused, keeps, ..rollout }
        .fitted()
        .write(&cx.client)
        .await?;
    events::tell(cx, object, news).await;
    Ok(None)
}

/// Checks the add-ons, and ends the cluster's upgrade. The add-ons need their own check, because they may change after the
/// controllers' trials. They are updated only when the last node has their new images.
pub async fn conclude(cx: &Context, object: &resource::Plan) -> Result<Objection, Failure> {
    let plan = Plan::of(object);
    let prober = cx.prober();
    let rollout = Rollout::read(&cx.client).await?;
    let fleet = cx.fleet()?;
    let minor = |release: &str| Some(Kubernetes::parse(release)?.minor);
    if fleet.upgraded(&rollout).iter().any(|(_, member)| member.minor() > minor(&member.standing.previous)) {
        prober
            .await_end_of_emulation(EMULATION_ENDS_WITHIN * fleet.of_role(Role::Controller).count() as u32)
            .await;
        sleep(LOOK_EVERY).await;
    }
    let mut begun = Instant::now();
    while prober.is_pulling().await && begun.elapsed() < plan.patience() {
        sleep(LOOK_EVERY).await;
    }
    begun = Instant::now();
    while prober.add_ons().await? != rollout.add_ons
        && let Some(failed) =
            prober.judge(&Scope::AddOns, Some(&rollout.baseline), FURTHER_WITHIN).await.first()
    {
        if begun.elapsed() > plan.patience() {
            return Ok(Some((State::ApplyFailed, format!("with the new add-ons, {failed}"))));
        }
        sleep(LOOK_EVERY).await;
    }
    if rollout.stage == Stage::Running {
        Rollout { stage: Stage::Ended, ..rollout }.write(&cx.client).await?;
    }
    Ok(None)
}

/// Returns the reason why `operation::gate` refuses a Plan that restarts controllers. Unlike other operations, a Plan need not
/// announce itself with a Lease (claim), because the Plan object itself blocks later operations.
pub async fn conflict_of_plan(cx: &Context) -> Result<Option<String>, Failure> {
    let refusal = gate::may_begin(Operation::Plan.into(), &in_flight(cx).await?).err();
    Ok(refusal.map(|refusal| refusal.running.to_string()))
}

/// The reason why the controller `due` may not restart yet. The controllers in `needed` must be healthy.
pub async fn obstacle_to_turn(cx: &Context, due: &str, needed: &[String]) -> Result<Option<String>, Failure> {
    let address = cx.fleet()?.0.get(&(Role::Controller, due.to_owned())).and_then(|member| member.address);
    let mut controllers = vec![Controller::new(due.to_owned(), Progress::Waiting)];
    for running in in_flight(cx).await? {
        if running.operation != Operation::Plan
            && address.is_some_and(|address| running.restarts_other_than(address))
        {
            controllers.push(Controller::new(running.to_string(), Progress::Restarting));
        }
    }
    let fault = unhealthy_controller(cx, needed).await?;
    controllers.push(Controller { fault, ..Controller::new(needed.join(", "), Progress::Done) });
    Ok(match turns::next(controllers) {
        Turn::Taken(reason) | Turn::Blocked(reason) => Some(reason),
        Turn::Next(_) | Turn::Finished => None,
    })
}

async fn in_flight(cx: &Context) -> Result<Vec<InFlight>, Failure> {
    let survey = Surveyor::of(&cx.settings.paths, &cx.own.spec).read(ANSWER_WITHIN).await;
    survey.unread.clone().map_or_else(|| Ok(survey.in_flight()), |reason| Err(Failure::Transient(reason)))
}

/// The first fault of these controllers or of their datastore.
pub async fn unhealthy_controller(cx: &Context, names: &[String]) -> Result<Option<String>, Failure> {
    let fleet = cx.fleet()?;
    for name in names {
        let member = fleet.0.get(&(Role::Controller, name.clone())).filter(|member| !member.is_witness);
        let Some(address) = member.and_then(|member| member.address) else { continue };
        let url = format!("https://{}", join_host_port(address, cx.own.spec.api.port.get()));
        if !PACE.is_healthy(&mut api_client::readyz(&cx.settings.paths, url)).await {
            return Ok(Some(format!("the API of the controller {name} is not ready")));
        }
    }
    let Some(members) = cx.members().filter(|_| !names.is_empty()) else { return Ok(None) };
    Ok(match tokio::try_join!(members.progress(), members.known()) {
        Ok((progress, group)) => laggards(&progress, &group).into_iter().next(),
        Err(_) => Some("the datastore has no leader".to_owned()),
    })
}

/// Returns the reason why this worker must not get the kubelet of `release` yet: an API server does not serve that minor release.
pub async fn older_server(cx: &Context, worker: &Id, release: &str) -> Result<Option<String>, Failure> {
    let own = cx.fleet()?.0.get(worker).and_then(|member| member.minor());
    let Some(new) = Kubernetes::parse(release).filter(|new| Some(new.minor) > own) else { return Ok(None) };
    let mut servers = cx.prober().servers().await?.into_iter();
    let older = servers
        .find(|(_, served)| served.is_none_or(|served| served.behaviour < new.minor.min(served.program)));
    Ok(older.map(|(url, _)| format!("the API server at {url} does not serve 1.{} yet", new.minor)))
}

/// Returns the name of a network add-on if this upgrade is still replacing its pods. A drain waits for that replacement, because
/// a node without the add-on's pod would keep sending traffic to evicted pods.
pub async fn changing_network(cx: &Context) -> kube::Result<Option<String>> {
    let before = Rollout::read(&cx.client).await?.add_ons;
    let is_changing = |set: &DaemonSet| {
        let status = set.status.clone().unwrap_or_default();
        let name = set.name_any();
        let is_settled = status.observed_generation == set.metadata.generation
            && [status.updated_number_scheduled, status.number_available]
                .iter()
                .all(|pods| pods.unwrap_or(0) >= status.desired_number_scheduled);
        baseline::NETWORK.contains(&name.as_str())
            && before.get(&name) != set.metadata.generation.as_ref()
            && !is_settled
    };
    let changing =
        cx.within::<DaemonSet>(SYSTEM).list(&ListParams::default()).await?.into_iter().find(is_changing);
    Ok(changing.map(|set| format!("the pods of {} are being replaced", set.name_any())))
}
