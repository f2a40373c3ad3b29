//! Members of the replicated datastore: their list, and the changes that joining and leaving need.
//!
//! Uses the datastore's own gRPC API on its Unix socket. Every member passes these calls on to the leader, so any controller can
//! change the membership, and the leader refuses what would cost the group its quorum. Called by the start of a controller, the
//! join API and `k0s etcd`.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{
    self as pb, AlarmRequest, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, MoveLeaderRequest, StatusRequest,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response};
use worker::status::client::{self, ANSWER_WITHIN, AskError};

/// Beginning of the texts of etcd's errors.
const ETCD_PREFIX: &str = "etcdserver: ";
/// Pause before a member that has just joined asks again whether it may vote.
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// Time without a leader after which waiting is logged.
const LOGGED_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct Members {
    socket: PathBuf,
}

/// Its JSON, a part of the join API's replies, is that of etcd's gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    #[serde(rename = "ID", serialize_with = "text", deserialize_with = "number")]
    pub id: u64,
    /// Empty until the member has started for the first time.
    #[serde(default)]
    pub name: String,
    #[serde(default, rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    #[serde(default, rename = "isLearner")]
    pub is_learner: bool,
}

/// All members, as the leader knows them.
#[derive(Debug)]
pub struct Group {
    pub members: Vec<Member>,
}

/// State of the member on this machine.
#[derive(Debug)]
pub struct Status {
    member_id: u64,
    pub version: String,
    pub db_size: u64,
    /// 0: none is known.
    pub leader: u64,
    pub raft_term: u64,
    pub raft_index: u64,
    pub raft_applied_index: u64,
    pub is_learner: bool,
    pub errors: Vec<String>,
}

/// Place in the log that each member has reached, as the leader knows it.
#[derive(Debug, Deserialize)]
pub struct Progress {
    pub leader: u64,
    /// The last entry of the leader's log.
    pub last: u64,
    pub members: Vec<MemberProgress>,
}

#[derive(Debug, Deserialize)]
pub struct MemberProgress {
    pub id: u64,
    /// The last entry that the member has on disk.
    pub matched: u64,
    /// The leader has heard from it lately.
    pub active: bool,
}

/// A reason for which the datastore refuses writes.
#[derive(Debug)]
pub struct Alarm {
    pub member_id: u64,
    /// `NOSPACE` or `CORRUPT`.
    pub kind: String,
}

/// Place of a new member in the group: everything that it must know to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Place {
    pub cluster_id: u64,
    pub member_id: u64,
    /// With the new one.
    pub members: Vec<Member>,
}

#[derive(Debug, thiserror::Error)]
pub enum MembersError {
    #[error(transparent)]
    Ask(#[from] AskError),
    /// The text is etcd's.
    #[error("the datastore refuses the change: {0}")]
    Refused(String),
    #[error("the datastore sent a reply that could not be parsed")]
    Reply(#[source] serde_json::Error),
}

impl MembersError {
    /// True if nothing was changed, and nothing will be. Otherwise the answer may have been lost.
    pub fn is_refusal(&self) -> bool {
        matches!(self, MembersError::Refused(text) if !text.starts_with("request timed out") && text != "leader changed")
    }
}

impl From<pb::Member> for Member {
    fn from(member: pb::Member) -> Member {
        Member {
            id: member.id,
            name: member.name,
            peer_urls: member.peer_ur_ls,
            is_learner: member.is_learner,
        }
    }
}

impl Group {
    pub fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    pub fn at(&self, peer_url: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.peer_urls.iter().any(|url| url == peer_url))
    }
}

impl Status {
    /// Id of the member on this machine.
    pub fn member_id(&self) -> u64 {
        self.member_id
    }
}

impl Members {
    /// `socket` is the datastore's.
    pub fn of(socket: &Path) -> Members {
        Members { socket: socket.to_owned() }
    }

    pub async fn status(&self) -> Result<Status, MembersError> {
        let status = self
            .call(|channel| async { MaintenanceClient::new(channel).status(StatusRequest {}).await })
            .await?;
        Ok(Status {
            member_id: self.required(status.header)?.member_id,
            version: status.version,
            db_size: status.db_size.try_into().unwrap_or_default(),
            leader: status.leader,
            raft_term: status.raft_term,
            raft_index: status.raft_index,
            raft_applied_index: status.raft_applied_index,
            is_learner: status.is_learner,
            errors: status.errors,
        })
    }

    /// Fails while there is no leader.
    pub async fn progress(&self) -> Result<Progress, MembersError> {
        let reply = client::get(&self.socket, "/members/progress").await?;
        serde_json::from_slice(&reply).map_err(MembersError::Reply)
    }

    pub async fn list(&self) -> Result<Group, MembersError> {
        self.group(MemberListRequest { linearizable: true }).await
    }

    /// The alarms of all members.
    pub async fn alarms(&self) -> Result<Vec<Alarm>, MembersError> {
        let request = AlarmRequest { action: AlarmAction::Get.into(), ..AlarmRequest::default() };
        let raised =
            self.call(|channel| async { MaintenanceClient::new(channel).alarm(request).await }).await?;
        let alarm = |raised: &pb::AlarmMember| Alarm {
            member_id: raised.member_id,
            kind: raised.alarm().as_str_name().to_owned(),
        };
        Ok(raised.alarms.iter().map(alarm).collect())
    }

    /// The members that this one knows, whether there is a leader or not.
    pub async fn known(&self) -> Result<Group, MembersError> {
        self.group(MemberListRequest { linearizable: false }).await
    }

    async fn group(&self, request: MemberListRequest) -> Result<Group, MembersError> {
        let list =
            self.call(|channel| async { ClusterClient::new(channel).member_list(request).await }).await?;
        Ok(Group { members: list.members.into_iter().map(Member::from).collect() })
    }

    /// The new member receives the store and does not vote yet.
    pub async fn add_learner(&self, peer_url: &str) -> Result<Place, MembersError> {
        let request = MemberAddRequest { peer_ur_ls: vec![peer_url.to_owned()], is_learner: true };
        let added =
            self.call(|channel| async { ClusterClient::new(channel).member_add(request).await }).await?;
        Ok(Place {
            cluster_id: self.required(added.header)?.cluster_id,
            member_id: self.required(added.member)?.id,
            members: added.members.into_iter().map(Member::from).collect(),
        })
    }

    /// Removes a member that exists, or did when the caller looked: a leader that removes itself can't answer any more, and the next
    /// one doesn't know the member.
    pub async fn remove(&self, id: u64) -> Result<(), MembersError> {
        let request = MemberRemoveRequest { id };
        match self.call(|channel| async { ClusterClient::new(channel).member_remove(request).await }).await {
            Err(MembersError::Refused(text)) if text == "member not found" => Ok(()),
            removed => removed.map(drop),
        }
    }

    /// Hands the leadership to another member. Only the leader can.
    pub async fn move_leader(&self, to: u64) -> Result<(), MembersError> {
        let request = MoveLeaderRequest { target_id: to };
        self.call(|channel| async { MaintenanceClient::new(channel).move_leader(request).await })
            .await
            .map(drop)
    }

    /// Waits until this member votes and the group has a leader. A member that has just joined is promoted when it has caught up.
    /// Its address is corrected if it has changed since the last start.
    pub async fn wait_until_voter(&self, peer_url: &str) {
        let begun = tokio::time::Instant::now();
        let mut is_logged = false;
        while let Err(error) = self.become_voter(peer_url).await {
            if !is_logged && begun.elapsed() >= LOGGED_AFTER {
                tracing::warn!("waiting for the other members of the datastore: {error}");
                is_logged = true;
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }

    async fn become_voter(&self, peer_url: &str) -> Result<(), MembersError> {
        let id = self.status().await?.member_id();
        let group = self.list().await?;
        let own = group.member(id).ok_or_else(|| MembersError::Refused("member not found".to_owned()))?;
        if own.is_learner {
            let request = MemberPromoteRequest { id };
            self.call(|channel| async { ClusterClient::new(channel).member_promote(request).await }).await?;
            tracing::info!("this controller's member of the datastore has caught up and is now a voter");
        }
        if own.peer_urls != [peer_url] {
            tracing::info!("the other controllers reach this one at {peer_url} from now on");
            let request = MemberUpdateRequest { id, peer_ur_ls: vec![peer_url.to_owned()] };
            self.call(|channel| async { ClusterClient::new(channel).member_update(request).await }).await?;
        }
        Ok(())
    }

    /// Makes one call on a new connection.
    async fn call<T, F>(&self, call: impl FnOnce(Channel) -> F) -> Result<T, MembersError>
    where
        F: Future<Output = Result<Response<T>, tonic::Status>>,
    {
        let answer = async {
            match call(self.connect().await?).await {
                Ok(reply) => Ok(reply.into_inner()),
                Err(status) if is_from_server(&status) => {
                    Err(MembersError::Refused(status.message().trim_start_matches(ETCD_PREFIX).to_owned()))
                }
                Err(status) => Err(self.broken(status)),
            }
        };
        let timeout = |_| AskError::Timeout { socket: self.socket.clone() };
        tokio::time::timeout(ANSWER_WITHIN, answer).await.map_err(timeout)?
    }

    /// Connects outside of tonic, so that the error says whether k0s runs.
    async fn connect(&self) -> Result<Channel, MembersError> {
        let mut stream = Some(TokioIo::new(client::connect(&self.socket).await?));
        let once =
            tower::service_fn(move |_| std::future::ready(stream.take().ok_or("the connection was closed")));
        Endpoint::from_static("http://localhost")
            .connect_with_connector(once)
            .await
            .map_err(|error| self.broken(error))
    }

    fn required<T>(&self, field: Option<T>) -> Result<T, MembersError> {
        field.ok_or_else(|| self.broken("the reply is incomplete"))
    }

    fn broken(&self, error: impl Into<Box<dyn Error + Send + Sync>>) -> MembersError {
        AskError::Protocol { socket: self.socket.clone(), source: error.into() }.into()
    }
}

/// False for a status that tonic made up because the connection or the reply broke off. The change may have been made then.
fn is_from_server(status: &tonic::Status) -> bool {
    let is_unspecific = matches!(status.code(), Code::Unknown | Code::Internal | Code::Cancelled);
    status.source().is_none() && (!is_unspecific || status.message().starts_with(ETCD_PREFIX))
}

fn text<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(number)
}

/// etcd's gateway writes 64-bit numbers as strings.
fn number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.parse().map_err(serde::de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_was_lost_is_no_refusal() {
        let is_refusal = |text: &str| MembersError::Refused(text.to_owned()).is_refusal();
        assert!(is_refusal("unhealthy cluster"));
        assert!(!is_refusal("leader changed"));
        assert!(!is_refusal("request timed out, possibly due to previous leader failure"));
        assert!(is_from_server(&tonic::Status::unknown("etcdserver: re-configuration failed")));
        assert!(!is_from_server(&tonic::Status::internal("Missing response message.")));
        let reset = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
        assert!(!is_from_server(&tonic::Status::from_error(reset.into())));
    }

    #[tokio::test]
    async fn a_missing_socket_means_that_k0s_is_not_running() {
        let dir = tempfile::tempdir().unwrap();
        let error = Members::of(&dir.path().join("kine.sock")).status().await.unwrap_err();
        assert!(matches!(error, MembersError::Ask(AskError::NotRunning { .. })), "{error:?}");
    }
}
