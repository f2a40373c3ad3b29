//! Approves the first client certificate of a machine that joins with a worker token, if the name that it asks for is free.
//!
//! Invariant: the machine's key is recorded in the node's Lease before the request is approved, so if two machines ask for the
//! same name at once, one is refused. The Lease is used because other nodes and network plugins cannot write it, unlike the
//! Node, and because it is deleted with the Node. `claim` makes the decision. A refused request stays pending, with the reason
//! in an annotation that the joining machine displays.

pub(crate) mod claim;

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::PostParams;
use serde_json::json;
use tokio::time::Instant;
use worker::role::local_mark::LocalMark;

use self::claim::{Claim, Holder, MACHINE, NODE_LEASE, Refusal, Silence};
use super::approvals::{self, is_decided};
use crate::cluster::context::Context;
use crate::kubernetes::controller_list::{self, Controller};
use crate::kubernetes::reconcile::leadership::NAMESPACE;
use crate::kubernetes::reconcile::{
    Cache, Decision, Describe, Failure, Memory, Part, Subject, Watches, all, api,
};

const SIGNER: &str = "spec.signerName=kubernetes.io/kube-apiserver-client-kubelet";
const REFUSAL: &str = "k0s.k0sproject.io/refusal";
const RETRY_EVERY: Duration = Duration::from_secs(5);
/// A refused request is denied after this time, so that the request of a machine that has gone is not approved hours later.
/// A machine that is still waiting makes a new request.
const DENY_AFTER: Duration = Duration::from_secs(300);
/// Limit of requests that wait for their name to become free. Further requests are denied at once.
const WAITING_MAX: usize = 100;
/// Limit of new requests that are examined in one round of the reconciler. A round has time to answer only about this many
/// requests, and the next round would have to examine the rest again.
const NEW_MAX: usize = 16;

pub struct NodeNames {
    cx: Context,
    pending: Cache<Request>,
    /// For each request uid: when this leader first saw the request, and how long the name's current holder has been silent.
    seen: Memory<BTreeMap<Option<String>, Seen>>,
    failures: Memory<Failures>,
}

type Request = (Claim, CertificateSigningRequest);
type Seen = (Instant, Option<Silence>);
/// For each request uid: how often this leader has failed to answer the request.
type Failures = BTreeMap<Option<String>, u32>;

pub struct Facts {
    /// This controller's node name.
    own: String,
    controllers: Vec<Controller>,
    /// True if any controller has `--strict-node-names` or `spec.hardening`.
    is_strict: bool,
    pending: Vec<Pending>,
}

struct Pending {
    request: CertificateSigningRequest,
    claim: Claim,
    holder: Holder,
    is_holder_silent: bool,
    /// True if the request comes from a separate worker on this machine, and this controller runs no pods itself.
    is_local: bool,
    waited: Duration,
}

#[derive(Debug)]
pub enum Answer {
    /// Writes this Lease for the node, and then approves the request.
    Approve(Box<Lease>),
    Explain(String),
    Deny(String),
}

impl NodeNames {
    pub fn new(cx: Context, watches: &mut Watches) -> NodeNames {
        // A request for a renewal claims no name and is skipped, because kube-controller-manager approves it.
        let undecided = |request: CertificateSigningRequest| {
            Some((Claim::of(&request.spec).filter(|_| !is_decided(&request))?, request))
        };
        NodeNames {
            pending: watches.cache(cx.all(), all().fields(SIGNER), undecided),
            cx,
            seen: Memory::default(),
            failures: Memory::default(),
        }
    }

    async fn examine(&self, claim: Claim, request: CertificateSigningRequest) -> kube::Result<Pending> {
        let holder = Holder {
            node: self.cx.all().get_opt(&claim.name).await?,
            lease: self.cx.within(NAMESPACE).get_opt(&claim.name).await?,
        };
        let mut seen = self.seen.get();
        let now = Instant::now();
        let (since, last) = seen.entry(request.uid()).or_insert((now, None));
        let silence = Silence::of(&holder, last.take(), Timestamp::now(), now);
        Ok(Pending {
            is_local: !self.cx.settings.runs_pods && LocalMark::exists(&claim.machine),
            request,
            claim,
            holder,
            is_holder_silent: last.insert(silence).is_long(now),
            waited: now - *since,
        })
    }

    async fn answer(&self, request: &CertificateSigningRequest, answer: &Answer) -> kube::Result<()> {
        let (verdict, message) = match answer {
            Answer::Explain(reason) => {
                let patch = json!({"metadata": {"annotations": {REFUSAL: reason}}});
                return api::merge(&self.cx.all::<CertificateSigningRequest>(), &request.name_any(), patch)
                    .await
                    .map(drop);
            }
            Answer::Deny(reason) => ("Denied", reason.clone()),
            Answer::Approve(lease) => {
                let leases = self.cx.within(NAMESPACE);
                let name = lease.name_any();
                let mut lease = Lease::clone(lease);
                lease.spec.get_or_insert_default().renew_time = Some(MicroTime(Timestamp::now()));
                match lease.resource_version() {
                    Some(_) => leases.replace(&name, &PostParams::default(), &lease).await?,
                    None => leases.create(&PostParams::default(), &lease).await?,
                };
                ("Approved", format!("the name {name} belongs to this machine"))
            }
        };
        approvals::answer(&self.cx, request, (verdict, "K0sNodeNames"), &message).await?;
        tracing::info!(
            "{} the certificate request {}: {message}",
            verdict.to_lowercase(),
            request.name_any()
        );
        Ok(())
    }
}

impl Part for NodeNames {
    type Facts = Facts;
    type Step = (Answer, CertificateSigningRequest);

    fn subject(&self) -> Subject {
        Subject::warning("machines that join")
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let requests = Vec::from_iter(self.pending.read()?.into_values());
        self.failures.get().retain(|uid, _| requests.iter().any(|(_, request)| request.metadata.uid == *uid));
        let requests = for_this_round(requests, &self.failures.get());
        self.seen.get().retain(|uid, _| requests.iter().any(|(_, request)| request.metadata.uid == *uid));
        let controllers =
            if requests.is_empty() { Vec::new() } else { controller_list::list(&self.cx.client).await? };
        let mut pending = Vec::new();
        for (claim, request) in requests {
            pending.push(self.examine(claim, request).await?);
        }
        let own = self.cx.listed();
        let settings = || controllers.iter().chain([&own]).flat_map(|controller| &controller.settings);
        let is_strict = settings().any(|settings| settings.has_strict_node_names());
        Ok(Facts { own: own.node, controllers, is_strict, pending })
    }

    fn decide(facts: Facts, decision: &mut Decision<(Answer, CertificateSigningRequest)>) {
        let mut waiting = 0;
        for Pending { request, claim, holder, is_holder_silent, is_local, waited } in facts.pending {
            decision.again_after = Some(RETRY_EVERY);
            let name = claim.name.clone();
            let subject = Subject::warning(format!("machine that joins as {name}")).key(request.name_any());
            let verdict = match facts.controllers.iter().find(|controller| controller.node == name) {
                _ if name == facts.own && is_local => {
                    claim.decide(&holder, is_holder_silent, facts.is_strict)
                }
                _ if name == facts.own => Err(Refusal::Controller(name)),
                Some(other) => Err(Refusal::OtherController { name, lease: other.lease.clone() }),
                None => claim.decide(&holder, is_holder_silent, facts.is_strict),
            };
            let answer = match verdict.map_err(|refusal| refusal.to_string()) {
                Ok(()) => Answer::Approve(Box::new(lease_for(claim, holder))),
                Err(reason) if waiting == WAITING_MAX || waited >= DENY_AFTER => Answer::Deny(reason),
                Err(reason) => {
                    waiting += 1;
                    decision.problem(subject.clone(), format!("is refused: {reason}"));
                    if request.annotations().get(REFUSAL) == Some(&reason) {
                        continue;
                    }
                    Answer::Explain(reason)
                }
            };
            decision.step(subject, (answer, request));
        }
    }

    async fn act(&self, (answer, request): &(Answer, CertificateSigningRequest)) -> Result<(), Failure> {
        let outcome = self.answer(request, answer).await;
        if outcome.is_err() {
            *self.failures.get().entry(request.uid()).or_default() += 1;
        }
        outcome.describe("cannot answer its certificate request")
    }
}

/// Chooses the requests to examine, oldest first. If answering a new request has failed, it is sorted after the requests with
/// fewer failures, so that requests which keep failing cannot block other machines.
fn for_this_round(mut requests: Vec<Request>, failures: &Failures) -> Vec<Request> {
    requests.sort_by_key(|(_, request)| request.creation_timestamp());
    let (refused, mut new): (Vec<_>, Vec<_>) =
        requests.into_iter().partition(|(_, request)| request.annotations().contains_key(REFUSAL));
    new.sort_by_key(|(_, request)| failures.get(&request.metadata.uid).copied());
    refused.into_iter().take(WAITING_MAX).chain(new.into_iter().take(NEW_MAX)).collect()
}

fn lease_for(Claim { name, machine }: Claim, holder: Holder) -> Lease {
    let mut lease = holder.lease.unwrap_or_default();
    lease.metadata.name = Some(name.clone());
    // Drop the owner reference to a deleted Node, or the garbage collector would delete the Lease, too.
    lease.metadata.owner_references.take_if(|_| holder.node.is_none());
    lease.annotations_mut().insert(MACHINE.to_owned(), machine);
    let lease_duration_seconds = NODE_LEASE.as_secs().try_into().ok();
    lease.spec.get_or_insert(LeaseSpec {
        holder_identity: Some(name),
        lease_duration_seconds,
        ..LeaseSpec::default()
    });
    lease
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_that_keep_failing_do_not_block_a_later_one() {
        let request = |number: usize| {
            let mut request = CertificateSigningRequest::default();
            request.metadata.uid = Some(number.to_string());
            (Claim { name: number.to_string(), machine: String::new() }, request)
        };
        let includes_the_last = |failures: &Failures| {
            let chosen = for_this_round((0..=NEW_MAX).map(request).collect(), failures);
            chosen.iter().any(|(claim, _)| claim.name == NEW_MAX.to_string())
        };
        assert!(!includes_the_last(&Failures::new()));
        assert!(includes_the_last(&(0..NEW_MAX).map(|number| (Some(number.to_string()), 1)).collect()));
    }

    #[test]
    fn a_refused_request_waits_with_its_reason_and_is_denied_in_the_end() {
        let other =
            Controller { lease: "k0s-ctrl-other".into(), node: "other".into(), ..Controller::default() };
        for (name, is_taken, waited, expected) in [
            ("new", false, Duration::ZERO, &["Approve("][..]),
            ("new", true, Duration::ZERO, &["Explain(", "which is running"]),
            ("new", true, DENY_AFTER, &["Deny("]),
            ("own", false, Duration::ZERO, &["Explain(", "belongs to a controller"]),
            ("other", false, Duration::ZERO, &["Explain(", "delete lease k0s-ctrl-other"]),
        ] {
            let claim = Claim { name: name.to_owned(), machine: String::new() };
            let holder = Holder { node: is_taken.then(Default::default), lease: None };
            let pending = vec![Pending {
                request: Default::default(),
                claim,
                holder,
                is_holder_silent: false,
                is_local: name == "other",
                waited,
            }];
            let controllers = vec![other.clone()];
            Decision::of::<NodeNames>(Facts {
                own: "own".to_owned(),
                controllers,
                is_strict: false,
                pending,
            })
            .assert(expected);
        }
    }
}
