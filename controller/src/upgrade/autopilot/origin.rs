//! The annotation by which a Plan names the UpdateConfig that has made it.
//!
//! Invariant: the annotation counts only while the Plan has the `id` and `timestamp` that the annotation was written with. If an
//! operator replaces the Plan with `kubectl apply`, the annotation stays, but the operator's Plan must not wait for the
//! UpdateConfig's time window.

use jiff::Zoned;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};

use super::window;
use crate::kubernetes::reconcile::api;
use crate::kubernetes::resources::plan::Plan;
use crate::kubernetes::resources::update_config::{Periodic, Strategy};

const ANNOTATION: &str = "autopilot.k0sproject.io/channel";

/// The content of the annotation. Leaders of other releases read it, so fields may be added, but none may change its meaning.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Origin {
    pub update_config: String,
    /// The number of earlier Plans for the same release, which have all failed.
    pub retries: u32,
    /// The UpdateConfig's time window when the Plan was made. It applies if the UpdateConfig has been deleted.
    window: Option<Periodic>,
    id: String,
    timestamp: String,
}

impl Origin {
    pub fn of(plan: &Plan) -> Option<Origin> {
        let origin: Origin = api::annotation(&plan.metadata, ANNOTATION)?;
        (origin.id == plan.spec.id && origin.timestamp == plan.spec.timestamp).then_some(origin)
    }

    /// Annotates a Plan whose specification is complete.
    pub fn mark(plan: &mut Plan, update_config: &str, strategy: &Strategy, retries: u32) {
        let origin = Origin {
            update_config: update_config.to_owned(),
            retries,
            window: window::of(strategy).cloned(),
            id: plan.spec.id.clone(),
            timestamp: plan.spec.timestamp.clone(),
        };
        plan.annotations_mut().insert(ANNOTATION.to_owned(), serde_json::json!(origin).to_string());
    }

    /// The reason why no machine may begin its turn now. `strategy` is the UpdateConfig's current strategy, if the object exists.
    pub fn closed_window(&self, strategy: Option<&Strategy>, now: &Zoned) -> Option<String> {
        let name = &self.update_config;
        match window::is_open(strategy.map_or(self.window.as_ref(), window::of)?, now) {
            Ok(true) => None,
            Ok(false) => Some(format!("the maintenance window of the UpdateConfig {name} is closed")),
            Err(mistake) => {
                Some(format!("the maintenance window of the UpdateConfig {name} is invalid: {mistake}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn strategy(kind: &str, start: &str) -> Strategy {
        from_value(json!({"type": kind, "periodic": {"startTime": start, "length": "1h"}})).unwrap()
    }

    fn made_by_channel() -> Plan {
        let mut plan = from_value(json!({"spec": {"id": "a", "timestamp": "noon"}})).unwrap();
        Origin::mark(&mut plan, "stable", &strategy("periodic", "03:00"), 0);
        plan
    }

    #[test]
    fn the_current_window_applies_and_the_stored_one_after_a_deletion() {
        let origin = Origin::of(&made_by_channel()).unwrap();
        let now = "2026-12-26T12:30[UTC]".parse().unwrap();
        let reason = |strategy: Option<Strategy>| origin.closed_window(strategy.as_ref(), &now);
        assert_eq!(reason(Some(strategy("periodic", "12:00"))), None);
        assert_eq!(reason(Some(strategy("cron", "03:00"))), None);
        assert!(reason(Some(strategy("periodic", "13:00"))).unwrap().ends_with("stable is closed"));
        assert!(reason(Some(strategy("periodic", "noon"))).unwrap().contains("startTime"));
        assert!(reason(None).unwrap().ends_with("stable is closed"));
    }

    #[test]
    fn a_plan_that_an_operator_applies_over_it_has_no_origin() {
        for spec in [json!({"id": "b", "timestamp": "noon"}), json!({"id": "a", "timestamp": "now"})] {
            let mut plan = made_by_channel();
            plan.spec = from_value(spec).unwrap();
            assert!(Origin::of(&plan).is_none());
        }
    }
}
