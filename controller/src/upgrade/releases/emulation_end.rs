//! Ends this controller's emulation (`--emulated-version`) of the previous minor release of Kubernetes, once the cluster has
//! recorded the new release.
//!
//! Ending the emulation restarts the components, so the controllers take turns, in the order of their addresses.

use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::ConfigMap;

use crate::cluster::context::{Context, SYSTEM};
use crate::datastore::skew;
use crate::kubernetes::api_servers;
use crate::kubernetes::reconcile::{Cache, Decision, Failure, Part, Subject, Watches, named};
use crate::operation::turns::{self, Controller, Patience, Progress};
use crate::plan::emulation::Served;

const SUBJECT: &str = "emulated release";
const PATIENCE: Patience =
    Patience { turn_within: Duration::from_secs(120), look_every: Duration::from_secs(2) };

pub struct EmulationEnd {
    cx: Context,
    record: Cache<()>,
}

impl EmulationEnd {
    pub fn new(cx: Context, watches: &mut Watches) -> EmulationEnd {
        let record = format!("{}{}", skew::RECORD, cx.settings.kubernetes.unwrap_or_default().minor);
        EmulationEnd {
            record: watches.cache(cx.within::<ConfigMap>(SYSTEM), named(&record), |_| Some(())),
            cx,
        }
    }
}

impl Part for EmulationEnd {
    type Facts = bool;
    type Step = ();
    const WITHIN: Duration = PATIENCE.turn_within.saturating_mul(30);

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<bool, Failure> {
        Ok(self.record.only()?.is_some() && self.cx.emulated.borrow().is_some())
    }

    fn decide(is_due: bool, decision: &mut Decision<()>) {
        if is_due {
            decision.step(Subject::warning(SUBJECT), ());
        }
    }

    async fn act(&self, (): &()) -> Result<(), Failure> {
        let cx = &self.cx;
        let own = cx.own.spec.api.address;
        let servers = api_servers::urls(&cx.client, &cx.own.spec.api).await?;
        let look = || {
            join_all(servers.range(..=own).map(|(address, url)| async move {
                let has_ended =
                    Served::at(&cx.settings.paths, url).await.is_some_and(|served| !served.emulates());
                Controller::new(*address, if has_ended { Progress::Done } else { Progress::Waiting })
            }))
        };
        turns::wait(&own, PATIENCE, look).await;
        tracing::info!(
            "all controllers have the new release: restarting the components so that they stop emulating the previous Kubernetes version"
        );
        cx.emulated.send_replace(None);
        Ok(())
    }
}
