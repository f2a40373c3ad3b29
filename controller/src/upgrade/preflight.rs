//! Checks the cluster before the first restart of an upgrade. The checks of a single machine are in `artifacts::examine`.

mod budgets;
pub mod drains;
mod removed_apis;
pub mod skew;

use clap::ValueEnum;

use super::fleet::{Fleet, Id};
use super::signal::Role;
use super::trial::probes::Prober;
use crate::kubernetes::reconcile::Failure;

/// The kind of a check. The user can ignore the findings of every kind except `Skew`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    #[value(skip)]
    Skew,
    RemovedApis,
    Budgets,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The kind of check that refuses the upgrade. `None` if the finding is only a warning.
    pub refusal: Option<Kind>,
    pub text: String,
}

/// A machine, and the minor release of Kubernetes to which the upgrade changes it.
pub type Step = (Id, u32);

/// Runs all checks of the cluster. `drained` has the names of the nodes that the upgrade may drain.
pub async fn of_cluster(
    prober: &Prober,
    fleet: &Fleet,
    steps: &[Step],
    drained: &[String],
    ignored: &[Kind],
) -> Result<Vec<Finding>, Failure> {
    let mut findings =
        Vec::from_iter(skew::of_steps(fleet, steps).map(|text| Finding { refusal: Some(Kind::Skew), text }));
    let raises = |(id, minor): &&Step| {
        id.0 == Role::Controller && fleet.0.get(id).and_then(|member| member.minor()) < Some(*minor)
    };
    if let Some(minor) = steps.iter().filter(raises).map(|step| step.1).max() {
        findings.extend(removed_apis::in_use(prober, minor).await?);
    }
    if !drained.is_empty() {
        let client = prober.client()?;
        let drained = drains::among(&client, drained).await?;
        findings.extend(budgets::in_the_way(&client, &drained).await?);
        let lost = drains::lost_pods(&client, &drained).await?;
        findings.extend(lost.into_iter().map(|text| Finding { refusal: None, text }));
    }
    for finding in &mut findings {
        finding.refusal.take_if(|kind| ignored.contains(kind));
    }
    Ok(findings)
}

impl Kind {
    /// The word that the user gives to ignore this kind of finding. `None` if it cannot be ignored.
    pub fn word(self) -> Option<String> {
        Some(self.to_possible_value()?.get_name().to_owned())
    }
}
