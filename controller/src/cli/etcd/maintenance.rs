//! `k0s etcd alarm`, `compact` and `defrag`: the equivalents of etcdctl's commands, for every storage.

use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use clap::Subcommand;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, StatusRequest};
use tonic::Code;

use crate::cli::print;
use crate::datastore::client::call::{call, current_revision};
use crate::datastore::members::{Alarm, Members, MembersError};

/// Time limit for a request whose work does not depend on the size of the store.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// Time limit for a request that removes or copies rows.
const DONE_WITHIN: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, Subcommand)]
pub enum Maintenance {
    /// List or clear the alarms, which make the datastore refuse writes
    #[command(subcommand)]
    Alarm(AlarmCommand),
    /// Delete the history of all keys before a revision. kube-apiserver does this every five minutes
    Compact {
        /// The oldest revision that stays readable [default: the current one]
        #[arg(value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
        revision: Option<i64>,
    },
    /// Free the disk space of compacted history. On raft, this affects only this controller
    Defrag,
}

#[derive(Debug, Subcommand)]
pub enum AlarmCommand {
    /// Print the alarms of all members
    List,
    /// Clear all alarms, after their cause was removed
    Disarm,
}

impl Maintenance {
    /// Runs the command against the datastore at `socket`.
    pub async fn run(self, socket: &Path) -> anyhow::Result<()> {
        print(&match self {
            Maintenance::Alarm(AlarmCommand::List) => lines(&Members::of(socket).alarms().await?),
            Maintenance::Alarm(AlarmCommand::Disarm) => disarm(socket).await?,
            Maintenance::Compact { revision } => compact(socket, revision).await?,
            Maintenance::Defrag => defragment(socket).await?,
        })
    }
}

/// Formats alarms as etcdctl does.
fn lines(alarms: &[Alarm]) -> String {
    alarms.iter().map(|Alarm { member_id, kind }| format!("memberID:{member_id} alarm:{kind}\n")).collect()
}

/// Returns the alarms that were cleared.
async fn disarm(socket: &Path) -> anyhow::Result<String> {
    let members = Members::of(socket);
    let raised = members.alarms().await?;
    if raised.is_empty() {
        eprintln!("no alarm is raised, so nothing was changed");
    }
    for Alarm { member_id, kind } in &raised {
        let alarm = AlarmType::from_str_name(kind).map_or(kine_rs::about::LOST_COMMITS, i32::from);
        let request = AlarmRequest { action: AlarmAction::Deactivate.into(), member_id: *member_id, alarm };
        let send = |channel| async move { MaintenanceClient::new(channel).alarm(request).await };
        call(socket, ANSWER_WITHIN, send).await.map_err(MembersError::from)?;
    }
    if let Some(Alarm { member_id, kind }) = members.alarms().await?.first() {
        let advice = if kind == "NOSPACE" { "free space on its disk" } else { "replace that member" };
        bail!("member {member_id:x} still has the alarm {kind}, because its cause remains: {advice}");
    }
    Ok(lines(&raised))
}

async fn compact(socket: &Path, wanted: Option<i64>) -> anyhow::Result<String> {
    let current = current_revision(socket, ANSWER_WITHIN).await.map_err(MembersError::from)?;
    let revision = wanted.unwrap_or(current);
    if revision > current {
        bail!("revision {revision} does not exist yet: the datastore is at revision {current}");
    }
    let request = CompactionRequest { revision, physical: true };
    let send = |channel| async move { KvClient::new(channel).compact(request).await };
    match call(socket, DONE_WITHIN, send).await {
        Ok(_) => Ok(format!("compacted revision {revision}\n")),
        // A future revision also gives `OutOfRange`, but that case was ruled out above.
        Err(error) if error.has_code(Code::OutOfRange) => {
            Ok(format!("revision {revision} was compacted already\n"))
        }
        Err(error) => Err(MembersError::from(error).into()),
    }
}

async fn defragment(socket: &Path) -> Result<String, MembersError> {
    let bytes = async || {
        let send = |channel| async { MaintenanceClient::new(channel).status(StatusRequest {}).await };
        call(socket, ANSWER_WITHIN, send).await.map(|status| status.get_ref().db_size)
    };
    let before = bytes().await?;
    let send = |channel| async { MaintenanceClient::new(channel).defragment(DefragmentRequest {}).await };
    call(socket, DONE_WITHIN, send).await?;
    Ok(format!("defragmented the datastore: {before} bytes before, {} bytes now\n", bytes().await?))
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde_json::json;

    use super::*;
    use crate::datastore::gateway::{call, number};
    use crate::datastore::tests::{GROUP, Machine, postgres, raft};

    #[tokio::test(flavor = "multi_thread")]
    async fn alarms_are_cleared_and_history_is_dropped_on_every_storage() {
        let _alone = GROUP.lock().await;
        let database = testkit::database::Database::shared(testkit::database::Engine::Postgres);
        for storage in ["sqlite", "raft", "postgres"] {
            let machine = Machine::with_keys();
            let datastore = match storage {
                "sqlite" => machine.sqlite(),
                "raft" => raft(),
                _ => postgres(&database.endpoint()),
            };
            let running = machine.start(&datastore).await.unwrap();
            let socket = &running.socket;
            let put = json!({"key": "aw==", "value": STANDARD.encode(vec![7; 200_000])});
            for _ in 0..10 {
                running.call("kv/put", put.clone()).await;
            }
            let status = async || running.call("maintenance/status", json!({})).await;
            let id = number(&status().await["header"]["member_id"]);
            let raise = json!({"action": "ACTIVATE", "memberID": id.to_string(), "alarm": "NOSPACE"});
            running.call("maintenance/alarm", raise).await;
            assert!(call(socket, "kv/put", put.clone(), ANSWER_WITHIN).await.is_err(), "{storage}");

            let error = compact(socket, Some(12)).await.unwrap_err().to_string();
            assert!(error.contains("is at revision 11"), "{error}");
            assert_eq!(compact(socket, None).await.unwrap(), "compacted revision 11\n");
            assert_eq!(compact(socket, Some(5)).await.unwrap(), "revision 5 was compacted already\n");
            let old = call(socket, "kv/range", json!({"key": "aw==", "revision": "10"}), ANSWER_WITHIN).await;
            assert!(old.unwrap_err().to_string().contains("has been compacted"), "{storage}");
            defragment(socket).await.unwrap();
            // A database server keeps free space for later rows.
            assert!(storage == "postgres" || number(&status().await["dbSize"]) < 1_000_000, "{storage}");

            assert_eq!(disarm(socket).await.unwrap(), format!("memberID:{id} alarm:NOSPACE\n"));
            assert_eq!(disarm(socket).await.unwrap(), "");
            running.call("kv/put", put).await;
            running.stop().await;
        }
    }
}
