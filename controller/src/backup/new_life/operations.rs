//! Ends the upgrades and datastore moves that were running before a restore or a failover reverted the datastore.
//!
//! This module writes directly to the datastore, because a machine would act on the records of these operations as soon as an
//! API server shows them. If the user's own encryption configuration makes a record unreadable here, the record is deleted.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use prost::Message;
use proto::mvccpb::KeyValue;
use serde_json::{Value, json};

use crate::datastore::client::Client;
use crate::datastore::moves::{self, MoveState};
use crate::kubernetes::resources::plan::{self, ATTEMPT, HISTORY, Progress, State, Status};
use crate::operation::rollout::{self, Rollout, Stage};

pub const PLAN: &str = "/registry/autopilot.k0sproject.io/plans/autopilot";
pub const ROLLOUT: &str = "/registry/configmaps/kube-system/k0s-upgrade";
const PROTOBUF: &[u8] = b"k8s\0";

#[derive(Clone, Copy)]
pub enum Cause {
    Restore,
    LostCommits,
}

/// Kubernetes' `runtime.Unknown` around a ConfigMap.
#[derive(Message)]
struct Envelope {
    #[prost(bytes = "bytes", tag = "1")]
    kind: Bytes,
    #[prost(message, required, tag = "2")]
    object: ConfigMap,
}

#[derive(Message)]
struct ConfigMap {
    #[prost(bytes = "bytes", tag = "1")]
    metadata: Bytes,
    #[prost(btree_map = "string, string", tag = "2")]
    data: BTreeMap<String, String>,
}

impl Cause {
    fn reason(self) -> &'static str {
        match self {
            Cause::Restore => "the cluster was restored from a backup that was taken during this operation",
            Cause::LostCommits => "the datastore lost committed writes during this operation",
        }
    }

    fn precedes(self, plan: &KeyValue, first_revision: i64) -> bool {
        match self {
            // The Plan may be newer than the restore: the release `+k0s.100` may have run since then, and it skips this clean-up.
            Cause::Restore => plan.mod_revision >= first_revision,
            // Use the revision of the creation, because the leading controller keeps updating an old Plan until the
            // loss of commits is noticed.
            Cause::LostCommits => plan.create_revision >= first_revision,
        }
    }
}

/// Ends the cluster's Plan and any rollback, unless the Plan is from `first_revision` or later. Every machine keeps its release.
/// `departed` has the node names of the controllers whose ControlNodes are about to be removed.
pub async fn end_upgrade(
    datastore: &Client,
    cause: Cause,
    first_revision: i64,
    departed: &[String],
) -> io::Result<()> {
    let plan = datastore.get(PLAN).await?;
    if plan.as_ref().is_some_and(|plan| cause.precedes(plan, first_revision)) {
        return Ok(());
    }
    // End the rollout (the cluster's record of the upgrade) first. While the rollout is running, a failed Plan would start a rollback.
    if let Some(stored) = datastore.get(ROLLOUT).await? {
        rewrite(datastore, ROLLOUT, &stored, ended_rollout(&stored.value, cause, departed)).await?;
    }
    if let Some(stored) = plan {
        rewrite(datastore, PLAN, &stored, ended_plan(&stored.value, cause)).await?;
    }
    Ok(())
}

/// Ends a move to another storage that was running when the backup was taken. The move cannot continue, because the restored
/// cluster has neither the copied data nor the other controllers that took part.
pub async fn end_move(datastore: &Client, first_revision: i64) -> io::Result<()> {
    let stored = datastore.get(moves::KEY).await?;
    let Some(stored) = stored.filter(|stored| stored.mod_revision < first_revision) else { return Ok(()) };
    let mut record: Value = serde_json::from_slice(&stored.value).unwrap_or_default();
    if serde_json::from_value(record["state"].clone()).is_ok_and(|state: MoveState| state.is_in_flight()) {
        record["state"] = json!(MoveState::Failed(Cause::Restore.reason().to_owned()));
        rewrite(datastore, moves::KEY, &stored, Some(record.to_string().into())).await?;
    }
    Ok(())
}

/// Writes `new` to the key, or deletes the key if `new` is `None`. A write (but not a deletion) fails if the key has changed
/// since it was read, so that the caller starts over.
async fn rewrite(datastore: &Client, key: &str, stored: &KeyValue, new: Option<Vec<u8>>) -> io::Result<()> {
    let Some(new) = new else { return datastore.delete(key).await };
    let is_written = datastore.replace(key, stored.mod_revision, new).await?;
    is_written
        .then_some(())
        .ok_or_else(|| io::Error::other(format!("another writer changed {key} at the same moment")))
}

fn ended_rollout(stored: &[u8], cause: Cause, departed: &[String]) -> Option<Vec<u8>> {
    let mut envelope = Envelope::decode(stored.strip_prefix(PROTOBUF)?).ok()?;
    let text = envelope.object.data.get_mut(rollout::KEY)?;
    let mut record: Rollout = serde_json::from_str(text).ok()?;
    if record.stage != Stage::Ended {
        record.stage = Stage::Ended;
        cause.reason().clone_into(&mut record.reason);
        record.to_uncordon.extend_from_slice(departed);
    }
    *text = json!(record).to_string();
    Some([PROTOBUF, &envelope.encode_to_vec()].concat())
}

fn ended_plan(stored: &[u8], cause: Cause) -> Option<Vec<u8>> {
    let mut object: Value = serde_json::from_slice(stored).ok()?;
    let edition = plan::edition(&serde_json::from_value(object["metadata"].clone()).ok()?);
    let mut status: Status = serde_json::from_value(object["status"].clone()).unwrap_or_default();
    if !status.state.is_final() {
        status.commands.retain(|command| command.state == State::Completed);
        status.commands.push(Progress {
            id: status.commands.len(),
            state: State::ApplyFailed,
            description: cause.reason().to_owned(),
            ..Progress::default()
        });
        object["status"] = json!(Status { state: State::ApplyFailed, ..status });
    }
    // Remove the `ATTEMPT` annotation. Without it, the Plan's final status stays valid whatever its `spec` says.
    json_patch::merge(&mut object, &json!({"metadata": {"annotations": {ATTEMPT: null, HISTORY: edition}}}));
    Some(object.to_string().into())
}
