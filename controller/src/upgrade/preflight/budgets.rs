//! Finds the pod disruption budgets that would block a drain forever.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{ListParams, ObjectMeta};
use kube::core::{Selector, SelectorExt};
use kube::{Api, Client, ResourceExt};

use super::drains::is_evicted;
use super::{Finding, Kind};
use crate::kubernetes::reconcile::api;

/// `drained` has the names of the nodes that will be drained.
pub async fn in_the_way(client: &Client, drained: &BTreeSet<String>) -> kube::Result<Vec<Finding>> {
    let all = ListParams::default;
    let mut namespaces = BTreeMap::<_, Vec<_>>::new();
    for budget in api::list(&Api::<PodDisruptionBudget>::all(client.clone()), all(), |budget| budget).await? {
        namespaces.entry(budget.namespace().unwrap_or_default()).or_default().push(budget);
    }
    let mut findings = Vec::new();
    for (namespace, budgets) in namespaces {
        let placed = |pod: Pod| {
            Some((
                pod.spec?.node_name?,
                ObjectMeta { managed_fields: None, annotations: None, ..pod.metadata },
            ))
        };
        let pods = api::list(
            &Api::namespaced(client.clone(), &namespace),
            all().fields("status.phase=Running"),
            placed,
        )
        .await?;
        for (_, pod) in pods.iter().flatten().filter(|(node, pod)| drained.contains(node) && is_evicted(pod))
        {
            let new = of_pod(pod, &budgets).filter(|finding| !findings.contains(finding));
            findings.extend(new);
        }
    }
    Ok(findings)
}

fn of_pod(pod: &ObjectMeta, budgets: &[PodDisruptionBudget]) -> Option<Finding> {
    let labels = pod.labels.clone().unwrap_or_default();
    let namespace = pod.namespace.as_deref().unwrap_or_default();
    let selector =
        |budget: &PodDisruptionBudget| Selector::try_from(budget.spec.as_ref()?.selector.clone()?).ok();
    let mut own =
        budgets.iter().filter(|budget| selector(budget).is_some_and(|selector| selector.matches(&labels)));
    let budget = own.next()?;
    let name = format!("{namespace}/{}", budget.name_any());
    let text = match own.next() {
        Some(other) => format!(
            "the disruption budgets {name} and {} select the same pod, which therefore cannot be evicted: remove one of the budgets",
            other.name_any()
        ),
        None => {
            let (desired, expected) =
                counts(budget).filter(|(desired, expected)| desired >= expected && *expected > 0)?;
            format!(
                "the disruption budget {name} needs {desired} of its {expected} pods, so no pod can be evicted: add a replica, \
                 or relax the budget"
            )
        }
    };
    // Only warn if a Kubernetes operator manages the budget or the pod. Longhorn and CloudNativePG, for example, lift their
    // budgets when the node is cordoned.
    let is_plain = budget.owner_references().is_empty()
        && pod.owner_references.iter().flatten().all(|owner| !owner.api_version.contains('.'));
    Some(Finding { refusal: is_plain.then_some(Kind::Budgets), text })
}

/// The number of healthy pods that the budget requires, and the number of pods that it expects to exist.
fn counts(budget: &PodDisruptionBudget) -> Option<(i64, i64)> {
    let status = serde_json::json!(budget.status);
    status["desiredHealthy"].as_i64().zip(status["expectedPods"].as_i64())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_budget_is_refused_if_neither_time_nor_an_operator_can_lift_it() {
        let budget = |(app, desired): &(&str, u32)| {
            let status = json!({"desiredHealthy": desired, "expectedPods": 2, "currentHealthy": 1, "disruptionsAllowed": 0});
            from_value(json!({"spec": {"selector": {"matchLabels": {"app": app}}}, "status": status}))
                .unwrap()
        };
        for (budgets, owner, expected) in [
            (&[("web", 1), ("other", 2)][..], "apps/v1", None),
            (&[("web", 2)], "apps/v1", Some(true)),
            (&[("web", 1), ("web", 0)], "apps/v1", Some(true)),
            (&[("web", 2)], "longhorn.io/v1beta2", Some(false)),
        ] {
            let pod =
                from_value(json!({"labels": {"app": "web"}, "ownerReferences": [{"apiVersion": owner}]}))
                    .unwrap();
            let found = of_pod(&pod, &Vec::from_iter(budgets.iter().map(budget)));
            assert_eq!(found.map(|found| found.refusal.is_some()), expected, "{budgets:?}");
        }
    }
}
