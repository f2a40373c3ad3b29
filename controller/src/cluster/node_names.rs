//! Approves the first client certificate of a machine that joins with a worker token, if the name that it asks for is free.
//!
//! Invariant: the node's Lease names the machine's key before the request is approved, so of two machines that ask at once, one is refused.
//! The Lease is the record because, unlike the Node, other nodes and network plugins cannot write it, and it is deleted with the Node.
//! `claim` decides. A refused request stays pending, with the reason in an annotation that the machine shows.

mod claim;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams, PostParams};
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use tokio::time::{Instant, MissedTickBehavior, interval};
use worker::status::problems::{Reporter, Severity};

use self::claim::{Claim, Holder, MACHINE, NODE_LEASE, Refusal, Silence};
use super::approvals::is_decided;
use super::leadership::NAMESPACE;
use super::{api, leases};

const SIGNER: &str = "spec.signerName=kubernetes.io/kube-apiserver-client-kubelet";
const REFUSAL: &str = "k0s.k0sproject.io/refusal";
const RETRY_EVERY: Duration = Duration::from_secs(5);
/// A machine that still waits makes a new request. That of a machine which has left must not be approved hours later.
const DENY_AFTER: Duration = Duration::from_secs(300);
/// Requests that wait for their name. Further ones are denied at once.
const WAITING_MAX: usize = 100;

pub struct NodeNames<'a> {
    pub client: &'a Client,
    /// This controller's name as a node.
    pub own: &'a str,
    /// `--strict-node-names`.
    pub is_strict: bool,
}

/// A request that is not decided.
struct Waiting {
    request: CertificateSigningRequest,
    claim: Claim,
    since: Instant,
    silence: Option<Silence>,
    problem: Reporter,
}

impl NodeNames<'_> {
    pub async fn run(self) -> Infallible {
        let config = watcher::Config::default().fields(SIGNER);
        let mut changes = pin!(watcher::watcher(self.requests(), config).default_backoff());
        let mut waiting: BTreeMap<String, Waiting> = BTreeMap::new();
        let mut retries = interval(RETRY_EVERY);
        retries.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let mut due = Vec::new();
            tokio::select! {
                Some(change) = changes.next() => match change {
                    Ok(Event::Apply(request) | Event::InitApply(request)) if !is_decided(&request) => {
                        match waiting.get_mut(&request.name_any()) {
                            Some(known) => known.request = request,
                            None => due.extend(Waiting::of(request)),
                        }
                    }
                    Ok(Event::Apply(request) | Event::Delete(request)) => drop(waiting.remove(&request.name_any())),
                    Ok(Event::Init) => waiting.clear(),
                    _ => {}
                },
                _ = retries.tick(), if !waiting.is_empty() => due.extend(std::mem::take(&mut waiting).into_values()),
            }
            for mut one in due {
                let may_wait = waiting.len() < WAITING_MAX && one.since.elapsed() < DENY_AFTER;
                match self.answer(&mut one, may_wait).await {
                    Ok(true) => continue,
                    Err(error) if !api::is_conflict(&error) => {
                        let message =
                            format!("cannot answer its certificate request: {}", api::reason(&error));
                        one.problem.report(Severity::Warning, message, "");
                    }
                    _ => {}
                }
                waiting.insert(one.request.name_any(), one);
            }
        }
    }

    fn requests(&self) -> Api<CertificateSigningRequest> {
        Api::all(self.client.clone())
    }

    /// Returns true if the request is decided.
    async fn answer(&self, one: &mut Waiting, may_wait: bool) -> kube::Result<bool> {
        let (name, parameters) = (one.request.name_any(), PatchParams::default());
        let (kind, message) = match self.reserve(one).await? {
            Ok(()) => ("Approved", format!("the name {} is this machine's", one.claim.name)),
            Err(refusal) if may_wait => {
                let reason = refusal.to_string();
                one.problem.report(Severity::Warning, format!("is refused: {reason}"), "");
                if one.request.annotations().get(REFUSAL) != Some(&reason) {
                    let patch = Patch::Merge(json!({"metadata": {"annotations": {REFUSAL: reason}}}));
                    self.requests().patch(&name, &parameters, &patch).await?;
                }
                return Ok(false);
            }
            Err(refusal) => ("Denied", refusal.to_string()),
        };
        let condition = json!({"type": kind, "status": "True", "reason": "K0sNodeNames", "message": message});
        // The version makes sure that this is the request that was examined.
        let metadata = json!({"resourceVersion": one.request.resource_version()});
        let patch = Patch::Merge(json!({"metadata": metadata, "status": {"conditions": [condition]}}));
        self.requests().patch_approval(&name, &parameters, &patch).await?;
        tracing::info!("{} the certificate request {name}: {message}", kind.to_lowercase());
        Ok(true)
    }

    /// Gives the name to the machine, unless it is another's.
    async fn reserve(&self, one: &mut Waiting) -> kube::Result<Result<(), Refusal>> {
        let Claim { name, machine } = &one.claim;
        if name == self.own {
            return Ok(Err(Refusal::Controller(name.clone())));
        }
        if let Some(lease) = leases::lease_of_node(self.client, name).await? {
            return Ok(Err(Refusal::OtherController { name: name.clone(), lease }));
        }
        let leases: Api<Lease> = Api::namespaced(self.client.clone(), NAMESPACE);
        let holder = Holder {
            node: Api::<Node>::all(self.client.clone()).get_opt(name).await?,
            lease: leases.get_opt(name).await?,
        };
        let (clock, now) = (Timestamp::now(), Instant::now());
        let silence = Silence::of(&holder, one.silence.take(), clock, now);
        let verdict = one.claim.decide(&holder, one.silence.insert(silence).is_long(now), self.is_strict);
        if verdict.is_err() {
            return Ok(verdict);
        }
        let mut lease = holder.lease.unwrap_or_default();
        lease.metadata.name = Some(name.clone());
        // The Lease of a deleted Node is about to be deleted, too.
        lease.metadata.owner_references.take_if(|_| holder.node.is_none());
        lease.annotations_mut().insert(MACHINE.to_owned(), machine.clone());
        let new = || LeaseSpec {
            holder_identity: Some(name.clone()),
            lease_duration_seconds: NODE_LEASE.as_secs().try_into().ok(),
            ..LeaseSpec::default()
        };
        lease.spec.get_or_insert_with(new).renew_time = Some(MicroTime(clock));
        match lease.resource_version() {
            Some(_) => leases.replace(name, &PostParams::default(), &lease).await?,
            None => leases.create(&PostParams::default(), &lease).await?,
        };
        Ok(verdict)
    }
}

impl Waiting {
    /// `None` for a request that is not a joining machine's. kube-controller-manager approves renewals.
    fn of(request: CertificateSigningRequest) -> Option<Waiting> {
        let claim = Claim::of(&request.spec)?;
        let problem = Reporter::new(format!("machine that joins as {}", claim.name));
        Some(Waiting { request, claim, since: Instant::now(), silence: None, problem })
    }
}
