//! Stops the pods in order when the machine shuts down: first the users' pods, then those of DaemonSets and of `kube-system`.
//!
//! The kubelet's own `shutdownGracePeriod` would mark every pod as ended, so a pod without a controller would not return after
//! the boot. This module runs after the kubelet has stopped, so the API never learns that the pods ended, and all pods start again.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::{ContainerPort, HTTPGetAction, LifecycleHandler};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use tower::BoxError;

use super::containerd::client::{Client, Container};
use crate::host::causes::with_causes;
use crate::host::kube_client::{self, Usage};

/// The longest grace periods for user pods and for system pods. Together with the stop of k0s itself, they fit into the
/// two-minute stop timeout of the k0s service.
const OF_USERS_MAX: Duration = Duration::from_secs(45);
const OF_SYSTEM_MAX: Duration = Duration::from_secs(10);
/// Time that a container still gets if its preStop hook has used up the grace period. The kubelet does the same.
const GRACE_MIN: Duration = Duration::from_secs(2);
const ASK_WITHIN: Duration = Duration::from_secs(5);

/// Asks the service manager whether the machine is shutting down.
pub(super) async fn is_under_way() -> bool {
    if !Path::new("/run/systemd/system").exists() {
        return std::fs::read_to_string("/run/openrc/softlevel")
            .is_ok_and(|level| ["shutdown", "reboot", "off"].contains(&level.trim()));
    }
    let state =
        timeout(ASK_WITHIN, Command::new("systemctl").arg("is-system-running").kill_on_drop(true).output())
            .await;
    matches!(state, Ok(Ok(state)) if state.stdout.trim_ascii() == b"stopping")
}

pub(super) async fn stop_pods(runtime: &Client) -> Result<(), tonic::Status> {
    let containers = runtime.running_containers().await?;
    let daemons = runtime.daemons().await?;
    tracing::info!("the machine is shutting down: stopping {} containers", containers.len());
    let (of_system, of_users): (Vec<_>, Vec<_>) = containers
        .iter()
        .partition(|container| container.is_of_system() || daemons.contains(&container.sandbox));
    for (group, grace_max) in [(of_users, OF_USERS_MAX), (of_system, OF_SYSTEM_MAX)] {
        join_all(group.into_iter().map(|container| stop(runtime, container, grace_max))).await;
    }
    Ok(())
}

async fn stop(runtime: &Client, container: &Container, grace_max: Duration) {
    let grace = container
        .fact("pod.terminationGracePeriod")
        .parse()
        .map_or(grace_max, Duration::from_secs)
        .min(grace_max);
    let begun = Instant::now();
    let pod = container.fact("pod.name");
    if let Err(error) =
        timeout(grace, pre_stop(runtime, container, grace)).await.unwrap_or_else(|late| Err(late.into()))
    {
        tracing::warn!("a preStop hook of the pod {pod} has failed: {}", with_causes(&*error));
    }
    if let Err(error) =
        runtime.stop_container(container, grace.saturating_sub(begun.elapsed()).max(GRACE_MIN)).await
    {
        tracing::warn!("cannot stop a container of the pod {pod}: {}", error.message());
    }
}

/// Runs the container's preStop hook. The kubelet stores the hook in an annotation of the container, for pods that are deleted
/// while the kubelet is down.
async fn pre_stop(runtime: &Client, container: &Container, grace: Duration) -> Result<(), BoxError> {
    match serde_json::from_str(container.fact("container.preStopHandler")).unwrap_or_default() {
        LifecycleHandler { exec: Some(exec), .. } => {
            runtime.run_in(container, exec.command.unwrap_or_default(), grace).await?
        }
        LifecycleHandler { http_get: Some(request), .. } => get(runtime, container, request).await?,
        LifecycleHandler { sleep: Some(pause), .. } => {
            sleep(Duration::from_secs(pause.seconds.unsigned_abs())).await
        }
        _ => {}
    }
    Ok(())
}

async fn get(runtime: &Client, container: &Container, action: HTTPGetAction) -> Result<(), BoxError> {
    let ports: Vec<ContainerPort> =
        serde_json::from_str(container.fact("container.ports")).unwrap_or_default();
    let port = match action.port {
        IntOrString::Int(number) => number,
        IntOrString::String(name) => {
            ports
                .iter()
                .find(|port| port.name.as_ref() == Some(&name))
                .ok_or("the container has no port of that name")?
                .container_port
        }
    };
    let own = runtime.address_of(&container.sandbox).await.unwrap_or(Ipv4Addr::LOCALHOST.into());
    let host = action.host.unwrap_or(own.to_string());
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    let mut config = kube::Config::new(
        format!("{}://{host}:{port}", action.scheme.as_deref().unwrap_or("HTTP").to_lowercase()).parse()?,
    );
    // The kubelet does not verify the server's certificate for a hook either.
    (config.accept_invalid_certs, config.root_cert) = (true, Some(Vec::new()));
    let request =
        hyper::Request::get(format!("/{}", action.path.unwrap_or_default().trim_start_matches('/')));
    let request = action
        .http_headers
        .into_iter()
        .flatten()
        .fold(request, |request, header| request.header(header.name, header.value));
    kube_client::build(config, Usage::Controller)?
        .send(request.body(Vec::new().into())?)
        .await?
        .into_body()
        .collect_bytes()
        .await?;
    Ok(())
}
