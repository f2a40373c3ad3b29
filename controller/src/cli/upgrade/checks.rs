//! The checks of the cluster in `k0s upgrade`.

use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use kube::api::PostParams;
use kube::{Api, Client};
use worker::host::paths::Paths;
use worker::host::progress;
use worker::role::api_client;

use super::Upgrade;
use crate::cli::instance::Located;
use crate::config::Source;
use crate::config::release::{self, Kubernetes};
use crate::kubernetes::reconcile::Failure;
use crate::operation::baseline::Baseline;
use crate::operation::probe::{Failed, Probe};
use crate::upgrade::fleet::Fleet;
use crate::upgrade::guard::before::Before;
use crate::upgrade::preflight::{self, Finding, drains, skew};
use crate::upgrade::signal::Role;
use crate::upgrade::trial::node_check::Request;
use crate::upgrade::trial::probes::Prober;

pub fn prober(located: &Located) -> anyhow::Result<Prober> {
    Ok(Prober { paths: located.paths.clone(), config: Arc::new(located.config(&Source::Default)?) })
}

impl Upgrade {
    /// Checks the cluster before the upgrade, and returns the faults that already exist. `prober` is `None` on a worker.
    pub(super) async fn check(
        &self,
        paths: &Paths,
        prober: Option<&Prober>,
        version: &str,
    ) -> anyhow::Result<Before> {
        let _bar = progress::waiting("checking the cluster");
        let mut before = Before::observe(paths).await;
        before.baseline = match prober {
            Some(prober) => {
                self.refuse_findings(prober, version).await?;
                Some(prober.baseline().await)
            }
            None => self.of_worker(paths, version).await?,
        };
        for failed in before.baseline.iter().flat_map(|baseline| &baseline.failed) {
            tracing::warn!(
                "this check already fails before the upgrade, so it will not count against the new release: {failed}"
            );
        }
        Ok(before)
    }

    async fn refuse_findings(&self, prober: &Prober, version: &str) -> anyhow::Result<()> {
        let minor = Kubernetes::parse(version).unwrap_or_default().minor;
        let findings = match self.findings(prober, minor).await {
            // An upgrade within the same minor release proceeds even if the checks cannot run, because it may fix the broken API.
            Err(_) if minor == Kubernetes::default().minor && !self.dry_run => Vec::new(),
            findings => findings.context("cannot check the cluster")?,
        };
        let mut refusals = String::new();
        for Finding { refusal, text } in findings {
            match refusal.map(|kind| kind.word()) {
                None => tracing::warn!("{text}"),
                Some(None) => refusals += &format!("\n  {text}"),
                Some(Some(word)) => refusals += &format!("\n  {text}, or give --ignore={word}"),
            }
        }
        ensure!(
            refusals.is_empty(),
            "the cluster is not ready for {version}, and nothing was changed:{refusals}"
        );
        Ok(())
    }

    async fn findings(&self, prober: &Prober, minor: u32) -> Result<Vec<Finding>, Failure> {
        let mut fleet = Fleet::read(&prober.client()?).await?;
        let own = fleet
            .of_role(Role::Controller)
            .find(|(_, member)| member.address == Some(prober.config.spec.api.address));
        // Without Autopilot there are no ControlNodes.
        let own = (Role::Controller, own.map_or("this controller".to_owned(), |(name, _)| name.clone()));
        fleet.0.entry(own.clone()).or_default().standing.runs = release::K0S.to_owned();
        // This command drains no node. A dry run still checks whether the nodes can be drained, because users run it to prepare for a Plan.
        let drained: Vec<_> = fleet
            .0
            .values()
            .filter(|member| self.dry_run && !member.is_off)
            .filter_map(|member| member.node.clone())
            .collect();
        preflight::of_cluster(prober, &fleet, &[(own, minor)], &drained, &self.ignore).await
    }

    async fn of_worker(&self, paths: &Paths, version: &str) -> anyhow::Result<Option<Baseline>> {
        let asked = match api_client::of_file(&paths.kubelet_kubeconfig_in_use()).await {
            Ok(client) => match skew::of_worker(&client, version).await {
                Some(reason) => bail!(reason),
                None => self.ask_controller(&client).await.map_err(|error| error.to_string()),
            },
            Err(error) => Err(error.to_string()),
        };
        Ok(asked.unwrap_or_else(|cause| {
            Some(Baseline { failed: vec![Failed::of_cluster(Probe::Write, cause)], ..Baseline::default() })
        }))
    }

    async fn ask_controller(&self, client: &Client) -> kube::Result<Option<Baseline>> {
        let review =
            Api::all(client.clone()).create(&PostParams::default(), &SelfSubjectReview::default()).await?;
        let user = review.status.and_then(|status| status.user_info?.username).unwrap_or_default();
        let node = user.trim_start_matches("system:node:");
        if self.dry_run {
            for warning in drains::lost_pods(client, &[node.to_owned()].into()).await? {
                tracing::warn!("{warning}");
            }
        }
        let request = Request { baseline: Some(Baseline::default()), ..Request::default() };
        let mut failed = request.ask(client, node).await?;
        failed.iter_mut().for_each(|failed| failed.retain(|failed| failed.probe != Probe::Check));
        Ok(failed.map(|failed| Baseline { failed, ..Baseline::default() }))
    }
}
