//! A worker's request for `k0s check` of its node, and a controller's answer: two annotations of the Node.
//!
//! A worker cannot run the check itself, because a node may not create pods. `responder` answers on a controller.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::api::ObjectMeta;
use kube::{Api, Client};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::probes::{FIRST_WITHIN, FURTHER_WITHIN};
use crate::kubernetes::reconcile::api::{self, annotation};
use crate::operation::baseline::Baseline;
use crate::operation::probe::Failed;
use crate::os::failure_log::FailureLog;

/// The key of the request's annotation. The key is also set as a label, so that the controller need not watch all nodes.
pub const REQUEST: &str = "k0s.k0sproject.io/check-request";
const ANSWER: &str = "k0s.k0sproject.io/check-answer";
/// Time for a controller to begin the check.
const BEGUN_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_secs(1);
const FAILURES_MAX: usize = 100;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Request {
    pub number: u32,
    /// The id of the upgrade on trial. The controller uses it to find the baseline, the check's result from before the Plan.
    pub upgrade: String,
    pub baseline: Option<Baseline>,
    pub is_repeated: bool,
}

#[derive(Serialize, Deserialize)]
struct Answer {
    number: u32,
    failed: Vec<Failed>,
}

impl Request {
    pub fn unanswered(node: &ObjectMeta) -> Option<Request> {
        annotation(node, REQUEST).filter(|request: &Request| request.answer_in(node).is_none())
    }

    fn answer_in(&self, node: &ObjectMeta) -> Option<Vec<Failed>> {
        annotation(node, ANSWER)
            .filter(|answer: &Answer| answer.number == self.number)
            .map(|answer| answer.failed)
    }

    pub fn limit(&self) -> Duration {
        if self.is_repeated { FURTHER_WITHIN } else { FIRST_WITHIN }
    }

    /// Returns the failures that count against the new release, or `None` if no controller has answered.
    pub async fn ask(mut self, client: &Client, node: &str) -> kube::Result<Option<Vec<Failed>>> {
        self.number = rand::random();
        let nodes = Api::<Node>::all(client.clone());
        let end = Instant::now() + self.limit() + BEGUN_WITHIN;
        let patch = |request: Option<String>| json!({"metadata": {"labels": {REQUEST: request.as_ref().map(|_| "true")}, "annotations": {REQUEST: request, ANSWER: Value::Null}}});
        api::merge(&nodes, node, patch(Some(json!(self).to_string()))).await?;
        let mut answer = None;
        let mut failures = FailureLog::new("cannot read the result of this node's check");
        while answer.is_none() && Instant::now() < end {
            sleep(LOOK_EVERY).await;
            answer =
                failures.note(nodes.get_metadata(node).await).and_then(|node| self.answer_in(&node.metadata));
        }
        api::merge(&nodes, node, patch(None)).await.map(|_| answer)
    }

    pub async fn answer(&self, client: &Client, node: &str, mut failed: Vec<Failed>) -> kube::Result<()> {
        failed.truncate(FAILURES_MAX);
        let answer = json!(Answer { number: self.number, failed }).to_string();
        api::merge(
            &Api::<Node>::all(client.clone()),
            node,
            json!({"metadata": {"annotations": {ANSWER: answer}}}),
        )
        .await
        .map(drop)
    }
}
