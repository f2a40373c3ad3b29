//! The record of a datastore move, and each controller's progress report. They are JSON, under datastore keys that the Kubernetes
//! API does not show.
//!
//! A move copies these keys like all others. The last copied write (the *mark*) sets the state `MoveState::Marked`, so the new
//! store has the record up to that state.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use kine_rs::backend::SqlOptions;
use kine_rs::snapshot::FENCE;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{AlarmRequest, AlarmType, RangeRequest};
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;
use worker::host::paths::Paths;

use super::record::Record;
use crate::config::Datastore;
use crate::datastore::client::{self, Client, Unchanged, failed};
use crate::datastore::members::{Member, Members, Place, is_same_host};
use crate::datastore::moves::Target;
pub use crate::datastore::moves::{KEY, MoveState};
use crate::pki::seal::Seal;

/// The prefix of the reports' keys. The controller's name follows it.
pub const REPORTS: &str = "/k0s/move/";
const END: &str = "/k0s/move0";
/// The key that holds the `etcdPrefix` of the external etcd that the cluster came from, unless that prefix was `/registry`.
pub const PREFIX: &str = "/k0s/etcd-prefix";
const SEALED: &[u8] = b"k0s-move-1:";
/// The time limit for a request to the store. It is longer than a leader election takes.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MoveRecord {
    pub id: u64,
    pub state: MoveState,
    /// Cluster id of the old store.
    pub from: u64,
    /// The name of the target storage, for messages.
    pub to: String,
    /// The controller that copies the data.
    pub leader: String,
    /// One name for each controller that must take part.
    pub controllers: Vec<String>,
    /// The peer port that a new raft group uses until the old store has stopped.
    pub peer_port: u16,
    pub is_dry_run: bool,
    /// The encrypted [`Secrets`], in hexadecimal.
    pub sealed: String,
    /// The time at which the state became `Marked`, in seconds since 1970. `None` in a move that `+k0s.101` leads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub marked_at: Option<i64>,
}

#[derive(Serialize, Deserialize)]
pub struct Secrets {
    pub target: Target,
    /// Certificate and key of a new raft group's CA.
    pub ca: Option<[String; 2]>,
}

/// The steps that a controller completes in a move, in order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Step {
    #[default]
    Begun,
    Checked,
    /// The controller has reached the peer ports of the other controllers.
    Connected,
    /// The controller's API server uses the datastore's socket.
    Routed,
    Copied,
    /// The controller has opened the new store, and the store is up to date.
    Joined,
    /// The controller has closed its clients' connections, and makes them wait for the switch.
    Held,
    /// The controller has put the new store's files in their final places. This step is reported in the new store.
    Done,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub id: u64,
    pub step: Step,
    pub peer_address: String,
    /// The leader's current task: its name, the bytes done, and the total bytes.
    pub progress: Option<(String, u64, u64)>,
    /// Set by the leader: the controller that joins the new raft group next.
    pub invited: Option<(String, Place)>,
    /// Set by the leader: true if the target database may hold a copy of the data. That copy remains if the move fails.
    #[serde(default)]
    pub leaves_copy: bool,
    /// The hash that the member's data had when the move began. `+k0s.101` reports neither this field nor the following ones.
    pub hash: Option<DataHash>,
    /// The size of the largest request that the controller accepts in the new store.
    pub request_bytes_max: Option<usize>,
    /// The address and the port of the controller's join API.
    pub join_address: Option<String>,
    /// Problems that the controller's checks found and that do not prevent the move. The command prints them.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The revision at which this report was last written.
    #[serde(skip)]
    pub revision: i64,
}

/// The hash of a member's data. Two hashes can be compared only if their compact revisions are equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DataHash {
    pub value: u32,
    pub compact_revision: i64,
}

#[derive(Default)]
pub struct Seen {
    pub record: Option<MoveRecord>,
    /// The revision of the record's last change, or 0 if there is no record.
    pub version: i64,
    /// The reports that belong to this record's move, by controller name.
    pub reports: BTreeMap<String, Report>,
    pub revision: i64,
    pub cluster_id: u64,
}

impl Secrets {
    pub fn seal(&self, paths: &Paths) -> io::Result<String> {
        Ok(hex::encode(seal(paths)?.close(self)?))
    }
}

impl MoveRecord {
    pub fn secrets(&self, paths: &Paths) -> Result<Secrets> {
        seal(paths)?
            .open(&hex::decode(&self.sealed)?)
            .context("its pki/sa.key differs from that of the other controllers")
    }

    /// Reads the record directly from a SQL database, without opening the store in it.
    pub async fn in_database(database: &SqlOptions) -> Result<Option<MoveRecord>> {
        Ok(database.last_value(KEY.as_bytes()).await?.and_then(|text| serde_json::from_slice(&text).ok()))
    }
}

fn seal(paths: &Paths) -> io::Result<Seal> {
    Seal::derived(SEALED, &[paths.pki("sa.key")])
}

pub fn database(datastore: &Datastore) -> Option<SqlOptions> {
    let (Datastore::Postgres(address) | Datastore::Mysql(address)) = datastore else { return None };
    Some(address.clone().into())
}

/// Reads and writes the record and the reports in one store.
pub struct Board {
    channel: Channel,
    client: Client,
}

impl Board {
    pub fn of(channel: Channel) -> Board {
        Board { client: channel.clone().into(), channel }
    }

    pub async fn read(&self) -> Result<Seen> {
        let request = RangeRequest { key: KEY.into(), range_end: END.into(), ..RangeRequest::default() };
        let reply = answer(self.client.keys().range(request)).await?.map_err(failed)?.into_inner();
        let header = reply.header.unwrap_or_default();
        let mut seen = Seen { revision: header.revision, cluster_id: header.cluster_id, ..Seen::default() };
        for pair in reply.kvs {
            if pair.key == KEY {
                (seen.record, seen.version) = (Some(serde_json::from_slice(&pair.value)?), pair.mod_revision);
            } else if let (Some(name), Some(record), Ok(report)) = (
                pair.key.strip_prefix(REPORTS.as_bytes()),
                &seen.record,
                serde_json::from_slice::<Report>(&pair.value),
            ) && report.id == record.id
            {
                seen.reports.insert(
                    String::from_utf8_lossy(name).into_owned(),
                    Report { revision: pair.mod_revision, ..report },
                );
            }
        }
        Ok(seen)
    }

    pub async fn record(&self) -> Result<Option<MoveRecord>> {
        Ok(self.read().await?.record)
    }

    /// Waits until the record changes after the revision `after`.
    pub(crate) async fn changed(&self, after: i64) -> Result<()> {
        let mut replies = self.client.watch_range(KEY, "", after + 1).await?;
        loop {
            let reply =
                replies.message().await?.filter(|reply| !reply.canceled).context("the watch has ended")?;
            if !reply.events.is_empty() {
                return Ok(());
            }
        }
    }

    /// Writes the record. Returns false instead if the stored record has changed since `seen`, or if one of `others` has changed.
    pub async fn replace(&self, seen: &Seen, record: &MoveRecord, others: &[Unchanged]) -> Result<bool> {
        let stored = Record::in_datastore(self.client.clone(), KEY);
        Ok(answer(stored.replace(seen.version, record, others)).await??)
    }

    /// Changes the state of a move if it is still in flight. Returns the store's record afterwards.
    pub(crate) async fn advance(&self, id: u64, state: MoveState) -> Result<Option<MoveRecord>> {
        loop {
            let seen = self.read().await?;
            let Some(record) =
                seen.record.clone().filter(|record| record.id == id && record.state.is_in_flight())
            else {
                return Ok(seen.record);
            };
            let state = match &state {
                MoveState::Failed(reason) if seen.reports.values().any(|report| report.leaves_copy) => {
                    MoveState::Failed(format!(
                        "{reason}. An outdated copy may remain in {}, so keep the old storage in k0s.yaml. Repeat the move to replace \
                         the copy, or remove it with `k0s datastore prune` on {}",
                        record.to, record.leader
                    ))
                }
                state => state.clone(),
            };
            let marked_at =
                (state == MoveState::Marked).then(|| Timestamp::now().as_second()).or(record.marked_at);
            let record = MoveRecord { state, marked_at, ..record };
            if self.replace(&seen, &record, &[]).await? {
                return Ok(Some(record));
            }
        }
    }

    /// Ends a move as failed, unless it has switched already. The old store stays in use.
    pub async fn end(&self, id: u64, reason: String) -> Result<Option<MoveRecord>> {
        self.advance(id, MoveState::Failed(reason)).await
    }

    pub(crate) async fn report(&self, name: &str, report: &Report) -> Result<()> {
        answer(self.client.put(&format!("{REPORTS}{name}"), serde_json::to_vec(report)?)).await??;
        Ok(())
    }

    /// Makes the last move stop waiting for the machine at `address`, which has not changed to the new store. Returns the machine's
    /// name if the move was waiting for it.
    pub async fn forget(&self, address: &str) -> Result<Option<String>> {
        let Seen { record, reports, .. } = self.read().await?;
        let has_switched = record.is_some_and(|record| record.state == MoveState::Arrived);
        let is_late =
            |report: &Report| report.step != Step::Done && is_same_host(&report.peer_address, address);
        let Some((name, _)) = reports.into_iter().find(|(_, report)| has_switched && is_late(report)) else {
            return Ok(None);
        };
        answer(self.client.delete(&format!("{REPORTS}{name}"))).await??;
        Ok(Some(name))
    }

    /// Raises an alarm that makes the store refuse writes from every client. etcd and all our releases obey this alarm.
    pub async fn fence(&self) -> Result<()> {
        let request = AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: FENCE,
            alarm: AlarmType::Corrupt.into(),
        };
        answer(MaintenanceClient::new(self.channel.clone()).alarm(request)).await?.map_err(failed)?;
        Ok(())
    }

    pub async fn refuse_in_flight(&self) -> Result<()> {
        let is_in_flight = self.record().await?.is_some_and(|record| record.state.is_in_flight());
        ensure!(
            !is_in_flight,
            "the datastore is being moved: wait for the move to finish, or run `k0s datastore move --cancel`"
        );
        Ok(())
    }
}

/// Stops the last move from waiting for a removed member. A failure is only logged, because the removal is already complete.
pub async fn forget_member(members: &Members, removed: &Member) {
    if let Err(error) =
        Board::of(client::channel(members.socket().to_owned())).forget(removed.address()).await
    {
        tracing::warn!(
            "the last move of the datastore may still wait for the removed member {}: {error:#}",
            removed.name
        );
    }
}

pub async fn answer<T>(request: impl Future<Output = T>) -> Result<T> {
    tokio::time::timeout(ANSWER_WITHIN, request)
        .await
        .ok()
        .with_context(|| format!("the datastore does not answer within {ANSWER_WITHIN:?}"))
}
