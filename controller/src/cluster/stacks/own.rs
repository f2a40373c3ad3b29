//! Computes the desired manifests of k0s's own stacks from the configuration and from what is installed.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::cluster::addons::{self, Inputs, calico, image_choice, pod_network, takeover};
use crate::cluster::context::Context;
use crate::cluster::images::{pulls, selection};
use crate::cluster::manifests;
use crate::config::Provider;
use crate::kubernetes::reconcile::{Describe, Failure};

#[derive(Default)]
pub struct Own {
    pub files: Vec<File>,
    pub turned_off: BTreeSet<&'static str>,
    /// False if the user has installed stacks of their own under the names of Calico's stacks.
    pub owns_calico: bool,
    pub runs_calico: bool,
    /// Reasons why a manifest stays as it was.
    pub problems: Vec<String>,
}

#[derive(Clone)]
pub struct File {
    pub stack: &'static str,
    pub path: PathBuf,
    /// `None` if the file must not exist.
    pub text: Option<String>,
}

/// Returns the desired manifests, or [`Failure::Unknown`] until the configuration, nodes, images and controllers are known.
pub async fn wanted(cx: &Context) -> Result<Own, Failure> {
    let desired = cx.desired.borrow().clone();
    let chosen = cx.images.borrow().clone();
    let (mut config, chosen) = desired.of_objects().zip(chosen).ok_or(Failure::Unknown)?;
    image_choice::use_in(
        &mut config.spec.images,
        cx.settings.kubernetes.unwrap_or_default(),
        &chosen.choices,
    );
    let dns_address = crate::cluster::configuration::dns_address::of(cx, &config).await?;
    let mut addons = addons::all(&Inputs {
        dns_address,
        config: &config,
        disabled: &cx.settings.disabled,
        nodes: chosen.nodes,
        controllers: desired.controllers,
        has_had_several_controllers: desired.has_had_several(),
        has_konnectivity: cx.settings.has_konnectivity,
    });
    let provider = config.spec.network.provider;
    let mut own = Own { owns_calico: provider == Provider::Calico, ..Own::default() };
    if let Some(installed) = other_provider(cx, provider).await.describe("cannot read the pod network")? {
        own.problems.push(pod_network::refusal(installed, provider.as_str()));
        own.owns_calico = true;
        addons.retain(|addon| ![addons::KUBE_ROUTER, addons::CALICO].contains(&addon.stack));
    }
    if chosen.nodes == 0 && !cx.backlog.applier.ledger().has(addons::METRICS_SERVER) {
        // Leave out metrics-server while it has no node to run on. Kubernetes cannot delete any namespace while an aggregated API
        // is down.
        addons.retain(|addon| addon.stack != addons::METRICS_SERVER);
    }
    for mut addon in addons {
        let stack = addon.stack;
        match &mut addon.objects {
            Ok(Some(objects)) => {
                pulls::keep_running(objects, &chosen.held);
                own.runs_calico |= stack == addons::CALICO;
                if chosen.is_provisional && stack != addons::CALICO {
                    selection::hold_back(objects);
                }
                let running = takeover::last_applied(&cx.client, objects)
                    .await
                    .describe("cannot read the workloads of the add-ons")?;
                takeover::keep_running_pods(objects, &running, &addon.patches);
            }
            Ok(None) => own.turned_off.extend([stack]),
            Err(_) => {}
        }
        let directory = cx.settings.paths.manifests_dir().join(stack);
        match addon.into_files() {
            Ok(files) => own.files.extend(files.into_iter().map(|(name, objects)| File {
                stack,
                path: directory.join(name),
                text: objects.as_deref().map(manifests::text),
            })),
            Err(error) => own.problems.push(format!("stack {stack}: {error}")),
        }
    }
    Ok(own)
}

/// The installed pod network, if it is not `provider`.
async fn other_provider(cx: &Context, provider: Provider) -> kube::Result<Option<Provider>> {
    let installed = match cx.backlog.applier.ledger() {
        _ if cx.settings.disables("network-provider") => return Ok(None),
        ledger if ledger.has(addons::KUBE_ROUTER) => Provider::KubeRouter,
        ledger if ledger.has_object(addons::CALICO, "DaemonSet", calico::NODE) => Provider::Calico,
        _ => return Ok(None),
    };
    if (installed, provider) == (Provider::Calico, Provider::Custom) {
        // The installed Calico may be the user's own, which does not conflict with the provider `custom`. It is kept in either case.
        return pod_network::replaced_provider(&cx.client, provider.as_str()).await;
    }
    Ok((installed != provider).then_some(installed))
}
