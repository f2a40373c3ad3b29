//! Watches the worker profile, the machine and the container runtime while the node runs. After a change, this module restarts
//! the components that read the changed setting only at their start.

use std::convert::Infallible;
use std::time::Duration;

use backoff::Backoff;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, MissedTickBehavior, sleep};

use super::assembly::Assembled;
use super::bootstrap::Join;
use super::controller_ports::ControllerPorts;
use super::failures::Failures;
use super::jitter;
use super::kubelet::Kubelet;
use super::machine::Machine;
use super::runtime::Runtime;
use super::system_images::choose_pause_image;
use super::trust::Restart;
use super::{KUBELET_STAGE, START_USUALLY_WITHIN, WorkerError};
use crate::host::causes::with_causes;
use crate::host::timed::Deadline;
use crate::status::problems::{Reporter, Severity};
use crate::supervise::Group;

/// Interval at which the watch of the worker profile is restarted, so that it uses the node's newest certificate.
const PROFILE_EVERY: Duration = Duration::from_secs(10 * 60);
/// All workers see a change of the profile at once. Each worker applies it at once, and resumes its watch within this time.
const WATCH_RESUMED_WITHIN: Duration = Duration::from_secs(5);
/// Pauses between attempts to listen on a port that was in use.
const PORTS_AGAIN: Backoff = Backoff::new(Duration::from_secs(2), RETRY_AFTER_MAX);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);
/// Interval of looking for changes of the machine.
const MACHINE_LOOK_EVERY: Duration = Duration::from_secs(10);
/// A round that takes longer than this is reported as overdue. One round may have to restart both containerd and the kubelet.
const MACHINE_ROUND_WITHIN: Duration = Duration::from_secs(600);

/// Follows changes to the list of controllers, and to the loopback ports that forward to the controllers. Most other changes to the
/// worker profile take effect at the next start.
///
/// A node that is also a controller may read its profile before the controller has updated it. So shortly after the start, such a
/// node also applies changes to the kubelet's settings.
pub(super) async fn follow_profile(
    node: &Assembled<'_>,
    renewed: &Notify,
    controllers: &mut ControllerPorts,
) -> Infallible {
    let connection = &node.connection;
    let source = &node.resolved.source;
    let mut profile = node.profile.clone();
    let started = Instant::now();
    let reporter = Reporter::new("load balancer");
    let failures = Failures::new("connect to the API to watch the worker profile");
    let mut retry = PORTS_AGAIN;
    let mut has_changed = false;
    loop {
        let _deadline = Deadline::new("the renewal of the worker profile's watch", 2 * PROFILE_EVERY);
        let is_early = matches!(node.resolved.config.join, Join::Controller { .. })
            && started.elapsed() < START_USUALLY_WITHIN;
        if is_early && *node.settings.borrow() != profile.kubelet_configuration {
            node.settings.send_replace(profile.kubelet_configuration.clone());
        }
        node.has_own_cloud_provider.send_replace(profile.has_own_cloud_provider);
        let mut pause = PROFILE_EVERY;
        match controllers.follow(&profile).await {
            Ok(()) => reporter.resolve(),
            Err(error) => {
                let remedy = "stop the program that uses the port, or choose another port in spec.network.nodeLocalLoadBalancing";
                reporter.report(Severity::Error, with_causes(&error), remedy);
                pause = retry.next_pause();
            }
        }
        if std::mem::take(&mut has_changed) {
            jitter::wait(&node.resolved.config.join, WATCH_RESUMED_WITHIN).await;
        }
        let client = failures.note(connection.client().await);
        // Reconnect soon if there is no client or the node has not joined yet: a client keeps using the token that it was made
        // with, and tokens expire.
        if client.is_none() || !source.paths.kubelet_kubeconfig().exists() {
            pause = pause.min(RETRY_AFTER_MAX);
        }
        tokio::select! {
            Some(new) = async { source.wait_for(client?, |new| *new != profile).await } => {
                profile = new;
                has_changed = true;
            }
            () = sleep(pause) => {}
            () = renewed.notified() => {}
        }
    }
}

/// Restarts containerd when its configuration changes. Restarts the kubelet when the machine, the kubelet's settings or its
/// certificates change.
pub(super) async fn follow_machine(
    group: &mut Group,
    mut runtime: Option<Runtime>,
    mut machine: Machine<'_>,
    node: &Assembled<'_>,
    (mut asked, renewed): (mpsc::Receiver<Restart>, &Notify),
) -> Infallible {
    let mut settings = node.settings.subscribe();
    let client = node.resolved.config.runtime_client();
    let mut of_runtime = None;
    let mut looks = tokio::time::interval(MACHINE_LOOK_EVERY);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let _deadline = Deadline::new("the check for changes of this machine", MACHINE_ROUND_WITHIN);
        tokio::select! {
            Some(runtime) = changed(runtime.as_mut()) => runtime.follow_change(group).await,
            Some(Restart { reason, answer }) = asked.recv() => {
                tracing::info!("restarting the kubelet, because {reason}; pods keep running");
                renewed.notify_one();
                answer.send(restart_kubelet(group, node.kubelet(&machine)).await.map_err(|error| with_causes(&error))).ok();
            }
            _ = settings.changed() => restart_because(group, node.kubelet(&machine), "its profile has changed").await,
            _ = looks.tick() => {
                if let Some(runtime) = &runtime {
                    runtime.report_database(group);
                }
                if let Some(runtime) = &mut runtime
                    && choose_pause_image(runtime, Some(&node.profile), node.resolved.config).await
                {
                    runtime.follow_change(group).await;
                }
                if let Some(now) = client.settings_for_kubelet().await
                    && of_runtime.replace(now.clone()).is_some_and(|before| before != now)
                {
                    restart_because(group, node.kubelet(&machine), "the container runtime's cgroup driver has changed").await;
                }
                if let Some(reason) = machine.look() {
                    restart_because(group, node.kubelet(&machine), reason).await;
                }
            }
        }
    }
}

async fn restart_because(
    group: &mut Group,
    kubelet: Result<Kubelet, WorkerError>,
    reason: impl std::fmt::Display,
) {
    tracing::info!("restarting the kubelet, because {reason}");
    if let Err(error) = restart_kubelet(group, kubelet).await {
        tracing::error!("cannot restart the kubelet: {}", with_causes(&error));
    }
}

async fn changed(runtime: Option<&mut Runtime>) -> Option<&mut Runtime> {
    let runtime = runtime?;
    runtime.changed().await;
    Some(runtime)
}

async fn restart_kubelet(
    group: &mut Group,
    kubelet: Result<Kubelet, WorkerError>,
) -> Result<(), WorkerError> {
    let mut component = kubelet?.component;
    // The supervisor must keep trying, because nothing else would start this kubelet again.
    component.restart.starts_max = u32::MAX;
    group.replace_stage(KUBELET_STAGE, Vec::new()).await?;
    Ok(group.replace_stage(KUBELET_STAGE, vec![component]).await?)
}
