//! Runs `k0s check` for the workers that ask for it, before and during the trial of a new release.
//!
//! This part runs on the controller that holds the Lease of the worker profiles, because the profiles tell the workers whether a
//! controller answers such requests.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::api::PartialObjectMeta;

use crate::cluster::context::Context;
use crate::kubernetes::reconcile::{Cache, Decision, Failure, Part, Subject, Watches, all};
use crate::operation::rollout::Rollout;
use crate::upgrade::trial::node_check::{REQUEST, Request};
use crate::upgrade::trial::probes::{FURTHER_WITHIN, Prober, Scope};

const SUBJECT: &str = "checks of workers";

pub struct NodeChecks {
    cx: Context,
    requests: Cache<Request>,
}

impl NodeChecks {
    pub fn new(cx: Context, watches: &mut Watches) -> NodeChecks {
        let request = |node: PartialObjectMeta<Node>| Request::unanswered(&node.metadata);
        NodeChecks { requests: watches.cache(cx.all(), all().labels(REQUEST), request), cx }
    }
}

impl Part for NodeChecks {
    type Facts = BTreeMap<String, Request>;
    type Step = (String, Request);
    const WITHIN: Duration = FURTHER_WITHIN.saturating_mul(2);

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Self::Facts, Failure> {
        self.requests.read()
    }

    /// The steps set no `edition`, the value whose change cancels a running step. So a changed request does not cancel the running
    /// check, and a node that keeps changing its request still gets only one check at a time.
    fn decide(requests: Self::Facts, decision: &mut Decision<Self::Step>) {
        for request in requests {
            decision.step(Subject::warning(SUBJECT).key(&request.0), request);
        }
    }

    async fn act(&self, (node, request): &Self::Step) -> Result<(), Failure> {
        // Read the request from the API again, because the cache may lack the last answer.
        if Request::unanswered(&self.cx.all::<Node>().get_metadata(node).await?.metadata).as_ref()
            != Some(request)
        {
            return Ok(());
        }
        let of_plan = Rollout::read(&self.cx.client).await?.baseline_of(&request.upgrade);
        let baseline = request.baseline.as_ref().or(of_plan.as_ref());
        let failed =
            Prober::of(&self.cx).judge(&Scope::Worker(node.clone()), baseline, request.limit()).await;
        Ok(request.answer(&self.cx.client, node, failed).await?)
    }
}
