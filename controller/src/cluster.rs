//! Objects that k0s keeps up to date in the Kubernetes API while it runs.
//!
//! `run::parts` lists the parts, `kubernetes::reconcile` drives them, and `context` has what they share.
//!
//! Invariant: every part can be interrupted at any point and started again, on this controller or another one; what it finds in the
//! API is all it needs. `run` starts this as one task and tells it when the API server is ready. Failures are shown and tried again:
//! nothing here ends the node.

pub(crate) mod addons;
pub(crate) mod configuration;
pub(crate) mod context;
pub(crate) mod controllers;
pub(crate) mod definitions;
mod desired;
pub(crate) mod events;
pub(crate) mod helm;
pub(crate) mod images;
pub(crate) mod leases;
pub(crate) mod manifests;
pub(crate) mod nodes;
pub(crate) mod objects;
pub(crate) mod runner;
mod settings;
pub(crate) mod stacks;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::timeout;
use worker::host::causes::with_causes;

pub use crate::compat::cluster::*;
use crate::config::K0sConfig;
use crate::health::monitoring::Activity;
use crate::kubernetes::api_client;
use crate::kubernetes::reconcile::{self, Memory};
use context::{Context, Controller};
pub use desired::Desired;
use desired::{Census, ObjectState};
pub(crate) use leases::{Roster, all_running, too_old};
pub use settings::ControllerSettings;
pub(crate) use settings::Setup;

/// Time that the start of the components waits for the number of controllers.
const COUNT_WITHIN: Duration = Duration::from_secs(3);
const RELEASE_WITHIN: Duration = Duration::from_secs(2);

/// Connects the node with the task.
#[derive(Debug)]
pub struct Handle {
    credentials: watch::Sender<u32>,
    desired: watch::Receiver<Desired>,
    refusal: watch::Sender<Option<String>>,
    stop: Option<oneshot::Sender<()>>,
}

impl Handle {
    /// Call it when the API server is ready, and after each renewal of the administrator's certificate.
    pub fn use_new_credentials(&self) {
        self.credentials.send_modify(|generation| *generation += 1);
    }

    /// Waits until it is known with which configuration the components start. Cancel safe.
    pub async fn first(&mut self) -> Desired {
        if self.desired.wait_for(|desired| desired.object != ObjectState::Unread).await.is_err() {
            return pending().await;
        }
        drop(timeout(COUNT_WITHIN, self.desired.wait_for(|desired| desired.census.is_some())).await);
        self.desired.borrow_and_update().clone()
    }

    /// Waits until the components need another plan. Cancel safe.
    pub async fn changed(&mut self) -> Desired {
        if self.desired.changed().await.is_err() {
            return pending().await;
        }
        self.desired.borrow_and_update().clone()
    }

    /// Reports on the ClusterConfig object that a component does not start with the desired configuration.
    pub fn refuse(&self, reason: String) {
        self.refusal.send_replace(Some(reason));
    }

    /// Makes the task give up its leases and end.
    pub fn stop(&mut self) {
        drop(self.stop.take());
    }
}

/// The task does nothing until [`Handle::use_new_credentials`] is called.
pub(crate) fn with_setup(
    config: Arc<K0sConfig>,
    settings: ControllerSettings,
    setup: Setup,
    activity: Activity,
    table: impl runner::Table,
) -> (Handle, impl Future<Output = ()> + Send) {
    let (credentials, renewed) = watch::channel(0);
    let object = if settings.has_dynamic_config { ObjectState::Unread } else { ObjectState::Used };
    let census = (!settings.has_peers).then_some(Census { running: 1, has_had_several: false });
    let (publisher, desired) =
        watch::channel(Desired { config: config.clone(), controllers: 1, census, object });
    let (stop, stopped) = oneshot::channel();
    let controller = Arc::new(Controller {
        settings,
        setup,
        activity,
        own: config,
        desired: publisher,
        refusal: watch::Sender::default(),
    });
    let handle = Handle { credentials, desired, refusal: controller.refusal.clone(), stop: Some(stop) };
    let task = async move {
        let last = Memory::default();
        let connect = || {
            Ok(api_client::admin(&controller.settings.paths, &controller.own.spec.api)
                .map_err(|error| with_causes(&error))?)
        };
        let work = |client| {
            runner::run(&table, Option::insert(&mut last.get(), Context::new(&controller, client)).clone())
        };
        tokio::select! {
            never = reconcile::with_newest_client(renewed, connect, work) => match never {},
            _ = stopped => {}
        }
        let Some(context) = last.get().take() else { return };
        timeout(RELEASE_WITHIN, runner::release_leases(&table, &context)).await.unwrap_or_default();
    };
    (handle, task)
}
