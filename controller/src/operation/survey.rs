//! Reads the records of all operations from this controller's disk, datastore and API server. Writes nothing.
//!
//! A source that does not answer is named in the result, and the caller decides what that means.

use std::fmt::Display;
use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;
use kine_rs::snapshot::FENCE;
use kube::api::ListParams;
use kube::{Api, Client};
use tokio::time::{Instant, timeout_at};
use worker::host::causes::with_causes;
use worker::host::paths::Paths;

use super::claim;
use super::gate::InFlight;
use super::in_flight::Records;
use super::move_record::{self, Board};
use super::rollout::{Rollout, SYSTEM};
use super::rotation_record::{self, RotationStore};
use super::upgrade_record::UpgradeRecord;
use crate::config::{self, ClusterSpec};
use crate::datastore::client::{self, Unchanged};
use crate::datastore::members::Members;
use crate::kubernetes::reconcile::api;
use crate::kubernetes::reconcile::leadership::NAMESPACE;
use crate::kubernetes::resources::control_node::ControlNode;
use crate::kubernetes::resources::plan::{self, Plan};
use crate::kubernetes::{api_client, controller_list};

/// Time for all sources to answer, unless the caller has a shorter limit. It is longer than a leader election takes.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// Reads the records of all operations on behalf of this controller.
#[derive(Clone)]
pub struct Surveyor {
    paths: Paths,
    api: config::Api,
    rotation: RotationStore,
}

#[derive(Debug, Default)]
pub struct Survey {
    /// The operations that have written their records.
    pub running: Vec<InFlight>,
    /// The operations that have announced themselves with a claim (a Lease), but have not written their records yet.
    pub beginning: Vec<InFlight>,
    /// The error of the first record that could not be read.
    pub unread: Option<String>,
    /// The revisions at which the records in the datastore were read.
    pub(super) unchanged: Vec<Unchanged>,
}

impl Surveyor {
    pub fn of(paths: &Paths, spec: &ClusterSpec) -> Surveyor {
        Surveyor { paths: paths.clone(), api: spec.api.clone(), rotation: RotationStore::of(paths, spec) }
    }

    pub fn address(&self) -> IpAddr {
        self.api.address
    }

    pub fn client(&self) -> Result<Client, String> {
        api_client::admin(&self.paths, &self.api).map_err(|error| with_causes(&error))
    }

    pub async fn read(&self, limit: Duration) -> Survey {
        self.read_before(None, limit).await
    }

    /// Like `read`, but ignores operations that were announced after this one. `own` is the position of this operation's claim in
    /// the order of writes.
    pub(super) async fn read_before(&self, own: Option<u64>, limit: Duration) -> Survey {
        let client = self.client();
        // Read the claims (announcements of operations) first, because a claim is deleted only after its operation's record was
        // written. Reading the claims may take only half of the time limit. So if the API server does not answer, time is left to
        // read the records in the datastore.
        let begun = Instant::now();
        let claims = answer(begun + limit / 2, API, async {
            claim::list(&Api::namespaced(client.clone()?, SYSTEM)).await.map_err(|error| api::reason(&error))
        })
        .await;
        let end = begun + limit;
        let socket = self.paths.datastore_socket();
        let board = Board::of(client::channel(socket.clone()));
        let members = Members::of(&socket);
        // With an external etcd, k0s neither manages members nor exports the datastore. That etcd may also deny access to the
        // key that records a move to another storage.
        let is_external = self.rotation.needs_api();
        let (of_api, rotation, moving, group) = tokio::join!(
            answer(end, API, async { in_api(&client.clone()?).await.map_err(|error| api::reason(&error)) }),
            answer(end, if is_external { API } else { DATASTORE }, self.rotation.read()),
            answer(end, DATASTORE, board.read()),
            answer(end, DATASTORE, async {
                match is_external {
                    true => Ok(Default::default()),
                    false => tokio::try_join!(members.alarms(), async { Ok(members.known().await?.members) }),
                }
            }),
        );
        let moving = moving.map(Some).or_else(|reason| if is_external { Ok(None) } else { Err(reason) });

        let mut survey = Survey::default();
        survey.beginning = claim::earlier(&survey.known(claims), own, Timestamp::now());
        let of_api = survey.known(of_api);
        let (rotation, rotation_version) = survey.known(rotation);
        let moving = survey.known(moving);
        let (alarms, members) = survey.known(group);
        survey
            .unchanged
            .extend(moving.as_ref().map(|seen| Unchanged { key: move_record::KEY, revision: seen.version }));
        survey.unchanged.extend(
            (!is_external).then_some(Unchanged { key: rotation_record::KEY, revision: rotation_version }),
        );
        let records = Records {
            own: Some(self.address()),
            own_upgrade: survey.known(UpgradeRecord::read(&self.paths).map_err(|error| with_causes(&error))),
            rotation,
            moving: moving.unwrap_or_default(),
            is_fenced: alarms.iter().any(|alarm| alarm.member_id == FENCE),
            members,
            now: Timestamp::now(),
            ..of_api
        };
        Survey { running: records.in_flight(), ..survey }
    }
}

impl Survey {
    pub fn in_flight(&self) -> Vec<InFlight> {
        [&self.running[..], &self.beginning].concat()
    }

    /// Returns the record that was read. After a failure, stores the reason and continues as if the record did not exist.
    fn known<T: Default>(&mut self, read: Result<T, String>) -> T {
        read.unwrap_or_else(|reason| {
            self.unread.get_or_insert(reason);
            T::default()
        })
    }
}

const API: &str = "the Kubernetes API";
const DATASTORE: &str = "the datastore";

async fn answer<T, E: Display>(
    end: Instant,
    source: &str,
    read: impl Future<Output = Result<T, E>>,
) -> Result<T, String> {
    match timeout_at(end, read).await {
        Ok(read) => read.map_err(|error| format!("{source} cannot be read: {error}")),
        Err(_) => Err(format!("{source} does not answer")),
    }
}

/// Reads the Plan, then the rollout (the ConfigMap `k0s-upgrade`), then the machines. The order matters, because an upgrade
/// proceeds in the same order: a Plan leads to a rollout, and a rollout to changes on the machines.
async fn in_api(client: &Client) -> kube::Result<Records> {
    let plan = api::optional(Plan::api(client).get(plan::NAME).await)?;
    let rollout = Rollout::read(client).await?;
    let control_nodes =
        api::optional(api::list(&ControlNode::api(client), ListParams::default(), |node| node).await)?;
    let leases =
        controller_list::leases(&Api::namespaced(client.clone(), NAMESPACE), controller_list::WITH_WITNESSES)
            .await?;
    Ok(Records {
        plan,
        rollout,
        control_nodes: control_nodes.unwrap_or_default(),
        leases,
        ..Records::default()
    })
}
