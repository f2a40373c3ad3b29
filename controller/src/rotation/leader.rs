//! Publishes the cluster's CAs for the nodes, and leads a rotation of keys by giving each machine and system pod its turn.
//!
//! A machine that is powered off delays no phase, and gets its turn when it returns. `operation::rotation_record` describes the
//! phases and the invariant, `next` decides the next step, and `survey` collects the facts that `k0s certificate` shows.

mod next;
pub mod survey;
mod workloads;

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::DeleteParams;
use serde_json::json;

use self::next::{Facts, Step};
use self::workloads::Watched;
use crate::cluster::context::{Context, SYSTEM};
use crate::cluster::leases::Roster;
use crate::cluster::nodes::worker_config::OF_NODES;
use crate::datastore::secrets;
use crate::kubernetes::reconcile::{Cache, Decision, Describe, Failure, Part, Subject, Watches, api, named};
use crate::operation::rotation_record::{Phase, RotationRecord, RotationStore};
use crate::os::fault;
use crate::pki::succession::{Key, certificates, covers};

/// API servers add their CAs to this ConfigMap and never remove any. Aggregated API servers trust every CA in it.
const OF_EXTENSIONS: &str = "extension-apiserver-authentication";
const SUBJECT: &str = "certificates of the cluster";
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The interval between two checks in the phase `Waiting`. It is long, because this phase can last for weeks.
const WAITING_LOOK_EVERY: Duration = Duration::from_secs(15);
const IDLE_LOOK_EVERY: Duration = Duration::from_secs(5);

pub struct Certificates {
    cx: Context,
    store: RotationStore,
    roster: Roster,
    published: Cache<BTreeMap<String, String>>,
    watched: Watched,
}

impl Certificates {
    pub fn new(cx: Context, watches: &mut Watches) -> Certificates {
        Certificates {
            store: RotationStore::of(&cx.settings.paths, &cx.own.spec),
            roster: Roster::new(&cx.settings, cx.own.spec.api.address).with_witnesses(),
            published: watches.cache(cx.within::<ConfigMap>(SYSTEM), named(OF_NODES), |map| map.data),
            watched: Watched::new(&cx, watches),
            cx,
        }
    }

    fn trusted(&self, kind: Key) -> Result<String, Failure> {
        let (file, _) = kind.files();
        let text = std::fs::read_to_string(self.cx.settings.paths.pki(file))
            .describe(&format!("cannot read pki/{file}"))?;
        // Return only the certificates. A file from the user may contain other things too.
        Ok(text
            .split_inclusive("-----END CERTIFICATE-----")
            .filter_map(|part| Some(format!("{}\n", &part[part.rfind("-----BEGIN CERTIFICATE")?..])))
            .collect())
    }

    /// Does the one-time work of the record's new phase, before the record is saved in that phase.
    async fn prepare(&self, record: &RotationRecord) -> Result<(), Failure> {
        if record.phase == Phase::Renew && record.replaces(Key::ServiceAccount) && !self.store.needs_api() {
            secrets::KeyringStore::of(&self.cx.settings.paths)?.seal_anew().await?;
        }
        for (kind, field) in
            [(Key::Cluster, "client-ca-file"), (Key::FrontProxy, "requestheader-client-ca-file")]
        {
            // The cluster's CA may also have been replaced by hand.
            if record.phase == Phase::Done && (record.replaces(kind) || kind == Key::Cluster) {
                let patch = json!({"data": {field: self.trusted(kind)?}});
                api::merge(&self.cx.within::<ConfigMap>(SYSTEM), OF_EXTENSIONS, patch)
                    .await
                    .describe(OF_EXTENSIONS)?;
            }
        }
        Ok(())
    }
}

impl Part for Certificates {
    type Facts = Facts;
    type Step = Step;

    fn subject(&self) -> Subject {
        Subject::warning(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let client = &self.cx.client;
        let published = self.published.only()?.unwrap_or_default();
        let (record, version) = self.store.read().await?;
        let cas = self.trusted(Key::Cluster)?;
        let now = Timestamp::now().as_second();
        let mut facts = Facts { record, version, cas, published, now, ..Facts::default() };
        let record = &facts.record;
        let is_done = record.phase == Phase::Done;
        if is_done {
            record.check_dropped(&self.cx.settings.paths.pki_dir())?;
            if !record.has_outdated_pods {
                self.watched.stop();
                return Ok(facts);
            }
        } else {
            facts.controllers = self.roster.running(client).await?;
        }
        facts.nodes = self.watched.nodes()?;
        if is_done || record.phase == Phase::Issue && record.replaces(Key::Cluster) {
            let map = self.cx.within::<ConfigMap>(SYSTEM).get_opt("kube-root-ca.crt").await?;
            let lacks_ca = |text: String| match is_done {
                true => !covers(&text, &facts.cas),
                false => certificates(&facts.cas).iter().any(|ca| !certificates(&text).contains(ca)),
            };
            facts.pods_lack_ca = map.and_then(|map| map.data?.remove("ca.crt")).is_some_and(lacks_ca);
        }
        if is_done || matches!(record.phase, Phase::Renew | Phase::Waiting) && record.concerns_pods() {
            let provider = self.cx.desired.borrow().config.spec.network.provider;
            facts.workloads = self.watched.of_system(provider)?;
        }
        Ok(facts)
    }

    fn decide(facts: Facts, decision: &mut Decision<Step>) {
        let step = next::step(&facts);
        decision.again_after = Some(match facts.record.phase {
            Phase::Done if step.is_none() => IDLE_LOOK_EVERY,
            Phase::Waiting if step.is_none() && facts.record.activity.is_empty() => WAITING_LOOK_EVERY,
            _ => LOOK_EVERY,
        });
        if let Some(step) = step {
            decision.step(Subject::warning(SUBJECT), step);
        }
    }

    async fn act(&self, step: &Step) -> Result<(), Failure> {
        // A conflicting write of the record is ignored, because the next round decides again.
        match step {
            Step::Save(record, version) => drop(self.store.replace(*version, record).await?),
            Step::Enter(record, version) => {
                self.prepare(record).await?;
                fault::step(format_args!("enter the phase {:?}", record.phase))?;
                self.store.replace(*version, record).await?;
            }
            Step::Publish(data) => {
                let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": OF_NODES}, "data": data});
                api::apply(&self.cx.within::<ConfigMap>(SYSTEM), &map)
                    .await
                    .describe("cannot publish the CA certificates for the nodes")?;
            }
            Step::Delete(pod) => {
                let deleted = self.cx.within::<Pod>(SYSTEM).delete(pod, &DeleteParams::default()).await;
                api::optional(deleted).describe(&format!("cannot replace the pod {pod}"))?;
            }
        }
        Ok(())
    }
}
