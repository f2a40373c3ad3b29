//! The task that runs all parts (reconcilers) of a controller, and the handle through which `run` directs that task.
//!
//! The parts restart with a new client whenever `run` announces new credentials.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::timeout;
use worker::host::causes::with_causes;

use super::context::{Context, Controller};
use super::desired::{Census, Desired, ObjectState};
use super::{ControllerSettings, runner};
use crate::config::K0sConfig;
use crate::datastore::InUse;
use crate::datastore::members::Members;
use crate::health::monitoring::Activity;
use crate::kubernetes::api_client;
use crate::kubernetes::election::Elections;
use crate::kubernetes::reconcile::{self, Memory};

/// How long the start of the components waits for the controllers to be counted.
const COUNT_WITHIN: Duration = Duration::from_secs(3);
const RELEASE_WITHIN: Duration = Duration::from_secs(2);

/// The state that the running controller shares with its parts (reconcilers). [`Controller`] describes the fields.
pub struct Shared {
    pub activity: Activity,
    pub elections: Elections,
    pub emulated: watch::Sender<Option<u32>>,
    pub in_use: watch::Receiver<InUse>,
    pub members: Members,
}

/// The handle through which `run` directs the task.
#[derive(Debug)]
pub struct Handle {
    credentials: watch::Sender<u32>,
    desired: watch::Receiver<Desired>,
    refusal: watch::Sender<Option<String>>,
    stop: Option<oneshot::Sender<()>>,
}

impl Handle {
    /// Restarts the parts with a new client. Call this when the API server is ready, and after each renewal of the
    /// administrator's certificate.
    pub fn use_new_credentials(&self) {
        self.credentials.send_modify(|generation| *generation += 1);
    }

    /// Waits until the configuration for the first start of the components is known, and returns it. Cancel safe.
    pub async fn first(&mut self) -> Desired {
        if self.desired.wait_for(|desired| desired.object != ObjectState::Unread).await.is_err() {
            return pending().await;
        }
        drop(timeout(COUNT_WITHIN, self.desired.wait_for(|desired| desired.census.is_some())).await);
        self.desired.borrow_and_update().clone()
    }

    /// Waits until the desired state changes, so that the components' arguments must be computed again. Cancel safe.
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

    /// Makes the task release its leases and end.
    pub fn stop(&mut self) {
        drop(self.stop.take());
    }
}

/// The task does nothing until [`Handle::use_new_credentials`] is called.
pub fn new(
    config: Arc<K0sConfig>,
    settings: ControllerSettings,
    shared: Shared,
    table: impl runner::Table,
) -> (Handle, impl Future<Output = ()> + Send) {
    let (credentials, renewed) = watch::channel(0);
    let object = if settings.has_dynamic_config { ObjectState::Unread } else { ObjectState::Used };
    let census = (!settings.has_peers).then_some(Census { running: 1, ..Census::default() });
    let (publisher, desired) =
        watch::channel(Desired { config: config.clone(), controllers: 1, census, object });
    let (stop, stopped) = oneshot::channel();
    let Shared { activity, elections, emulated, in_use, members } = shared;
    let controller = Arc::new(Controller {
        settings,
        activity,
        elections,
        emulated,
        in_use,
        members,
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
