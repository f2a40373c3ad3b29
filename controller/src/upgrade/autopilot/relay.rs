//! Runs this controller's download relay while a Plan runs in a cluster of several machines. Afterwards, removes the relay's copies
//! of the Plan's files.

use std::time::Duration;

use worker::host::causes::with_causes;

use crate::config::join_host_port;
use crate::kubernetes::reconcile::{Cache, Decision, Describe, Failure, Part, Subject, Watches, named};
use crate::kubernetes::resources::plan as resource;
use crate::kubernetes::resources::plan::NAME as PLAN_NAME;
use crate::os::https;
use crate::upgrade::artifacts::bundles;
use crate::upgrade::artifacts::relay::{self, PORT};
use crate::upgrade::context::Context;
use crate::upgrade::download::Source;
use crate::upgrade::plan::Plan;
use crate::upgrade::signal::Role;

const SUBJECT: &str = "relay of the Plan's files";

/// The attempt of a running Plan, and its files with their checksums.
type Offered = (String, Vec<(Source, Option<String>)>);

pub struct Relay {
    cx: Context,
    offered: Cache<Offered>,
}

/// The URLs of the controllers' download relays, separated by commas, for the Plan's annotation.
pub fn urls(cx: &Context) -> Result<String, Failure> {
    let fleet = cx.fleet()?;
    let external = &cx.own.spec.api.external_address;
    let hosts = fleet
        .of_role(Role::Controller)
        .filter(|(_, member)| !member.is_witness)
        .filter_map(|(_, member)| Some(member.address?.to_string()));
    let hosts =
        hosts.chain(external.iter().map(|address| address.host().to_owned())).filter(|_| fleet.0.len() > 1);
    Ok(Vec::from_iter(hosts.map(|host| format!("https://{}", join_host_port(host, PORT)))).join(","))
}

fn offered(object: resource::Plan) -> Option<Offered> {
    let plan = Plan::of(&object);
    let mut files = Vec::new();
    plan.status_in(&object).filter(|status| !status.state.is_final())?;
    for download in plan.commands.iter().flat_map(|command| command.platforms.values()) {
        let source = Source::parse(download.url.trim()).ok()?;
        // If a file is listed twice, the later entry counts. So put the Plan's own entries last. Before them goes the image
        // bundle that k0s only expects to find next to the binary.
        files.splice(..0, bundles::beside(&source).map(|bundle| (bundle, None)));
        files.push((source, Some(download.sha256.clone()).filter(|sha256| !sha256.trim().is_empty())));
    }
    Some((plan.attempt, files))
}

impl Relay {
    pub fn new(cx: Context, watches: &mut Watches) -> Relay {
        let plans = cx.define(watches);
        watches.value(&cx.fleet);
        Relay { offered: watches.cache(plans, named(PLAN_NAME), offered), cx }
    }
}

impl Part for Relay {
    type Facts = Option<Offered>;
    type Step = Option<Offered>;
    /// A paused Plan may outlast this time limit. The relay is then started again.
    const WITHIN: Duration = Duration::from_hours(30 * 24);

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Self::Facts, Failure> {
        let machines = self.cx.fleet()?.0.len();
        Ok(self.offered.only()?.filter(|_| machines > 1))
    }

    fn decide(offered: Self::Facts, decision: &mut Decision<Self::Step>) {
        let attempt = offered.as_ref().map(|(attempt, _)| attempt.clone());
        decision.step(Subject::warning(SUBJECT), offered).edition(attempt);
    }

    async fn act(&self, offered: &Self::Step) -> Result<(), Failure> {
        let paths = &self.cx.settings.paths;
        let api = &self.cx.own.spec.api;
        let done = match offered {
            None => relay::remove_copies(paths, |_| false),
            Some((attempt, files)) => {
                let listener = https::listen(api.only_bind_to_address.then_some(api.address), PORT).await;
                relay::serve(
                    listener.describe(&format!("cannot listen on port {PORT}"))?,
                    paths,
                    attempt,
                    files,
                )
                .await
            }
        };
        Ok(done.map_err(|error| with_causes(&error))?)
    }
}
