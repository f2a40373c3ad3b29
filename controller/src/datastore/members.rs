//! Members of the replicated datastore: their list, and the changes that joining and leaving need.
//!
//! Uses the datastore's own etcd API on its Unix socket. Every member passes these calls on to the leader, so any controller can
//! change the membership, and the leader refuses what would cost the group its quorum. Called by the start of a controller, the
//! join API and `k0s etcd`.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::json;
use worker::host::progress;
use worker::status::client::{self, AskError};

/// Pause before a member that has just joined asks again whether it may vote.
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// Time for another member to take over the leadership.
const HANDED_OVER_WITHIN: Duration = Duration::from_secs(5);
/// Time without a leader after which waiting is logged.
const LOGGED_AFTER: Duration = Duration::from_secs(5);
/// Time for another member to give up the address that this one has now.
const ADDRESS_FREED_WITHIN: Duration = Duration::from_secs(20);

#[derive(Debug, Clone)]
pub struct Members {
    socket: PathBuf,
}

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
#[derive(Debug, Deserialize)]
pub struct Group {
    #[serde(default)]
    pub members: Vec<Member>,
}

/// State of the member on this machine.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    header: Header,
    pub version: String,
    #[serde(default, deserialize_with = "number")]
    pub db_size: u64,
    /// 0: none is known.
    #[serde(default, deserialize_with = "number")]
    pub leader: u64,
    #[serde(default, deserialize_with = "number")]
    pub raft_term: u64,
    #[serde(default, deserialize_with = "number")]
    pub raft_index: u64,
    #[serde(default, deserialize_with = "number")]
    pub raft_applied_index: u64,
    #[serde(default)]
    pub is_learner: bool,
    #[serde(default)]
    pub errors: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Header {
    #[serde(deserialize_with = "number")]
    cluster_id: u64,
    #[serde(deserialize_with = "number")]
    member_id: u64,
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
    /// It takes part in writes.
    pub active: bool,
}

/// A reason for which the datastore refuses writes.
#[derive(Debug, Deserialize)]
pub struct Alarm {
    #[serde(default, rename = "memberID", deserialize_with = "number")]
    pub member_id: u64,
    /// `NOSPACE` or `CORRUPT`.
    #[serde(rename = "alarm")]
    pub kind: String,
}

#[derive(Deserialize)]
struct Alarms {
    #[serde(default)]
    alarms: Vec<Alarm>,
}

/// The answer to an addition.
#[derive(Deserialize)]
struct Added {
    header: Header,
    member: Member,
    members: Vec<Member>,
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

/// An error of the JSON gateway.
#[derive(Deserialize)]
struct GatewayError {
    message: String,
}

impl MembersError {
    /// True if nothing was changed, and nothing will be. Otherwise the answer may have been lost.
    pub fn is_refusal(&self) -> bool {
        matches!(self, MembersError::Refused(text) if !text.starts_with("request timed out") && text != "leader changed")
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
        self.header.member_id
    }
}

impl Members {
    /// `socket` is the datastore's.
    pub fn of(socket: &Path) -> Members {
        Members { socket: socket.to_owned() }
    }

    pub async fn status(&self) -> Result<Status, MembersError> {
        self.call("maintenance/status", json!({})).await
    }

    /// Fails while there is no leader.
    pub async fn progress(&self) -> Result<Progress, MembersError> {
        let reply = client::get(&self.socket, "/members/progress").await?;
        serde_json::from_slice(&reply).map_err(MembersError::Reply)
    }

    pub async fn list(&self) -> Result<Group, MembersError> {
        self.call("cluster/member/list", json!({"linearizable": true})).await
    }

    /// The alarms of all members.
    pub async fn alarms(&self) -> Result<Vec<Alarm>, MembersError> {
        Ok(self.call::<Alarms>("maintenance/alarm", json!({"action": "GET"})).await?.alarms)
    }

    /// The members that this one knows, whether there is a leader or not.
    pub async fn known(&self) -> Result<Group, MembersError> {
        self.call("cluster/member/list", json!({})).await
    }

    /// The new member receives the store and does not vote yet.
    pub async fn add_learner(&self, peer_url: &str) -> Result<Place, MembersError> {
        let member = json!({"peerURLs": [peer_url], "isLearner": true});
        let Added { header, member, members } = self.call("cluster/member/add", member).await?;
        Ok(Place { cluster_id: header.cluster_id, member_id: member.id, members })
    }

    /// Removes a member that exists, or did when the caller looked: a leader that removes itself can't answer any more, and the next
    /// one doesn't know the member.
    pub async fn remove(&self, id: u64) -> Result<(), MembersError> {
        match self.change("cluster/member/remove", json!({"ID": id.to_string()})).await {
            Err(MembersError::Refused(text)) if text == "member not found" => Ok(()),
            removed => removed,
        }
    }

    /// Hands the leadership to another member. Only the leader can.
    pub async fn move_leader(&self, to: u64) -> Result<(), MembersError> {
        self.change("maintenance/transfer-leadership", json!({"targetID": to.to_string()})).await
    }

    /// Makes another member lead if this one does, so that the cluster need not wait for an election when it leaves.
    pub async fn hand_over(&self, group: &Group) -> Result<(), MembersError> {
        let (own, progress) = (self.status().await?.member_id(), self.progress().await?);
        if progress.leader != own {
            return Ok(());
        }
        let votes = |id: u64| group.member(id).is_some_and(|member| !member.is_learner);
        let others =
            progress.members.iter().filter(|other| other.id != own && other.active && votes(other.id));
        let none = "no other controller is healthy, so the cluster would stop: repair one first";
        let successor =
            others.max_by_key(|other| other.matched).ok_or(MembersError::Refused(none.to_owned()))?;
        self.move_leader(successor.id).await?;
        self.wait_for_other_leader(own).await
    }

    pub async fn wait_for_other_leader(&self, earlier: u64) -> Result<(), MembersError> {
        let moved = async {
            while self.status().await.is_ok_and(|status| [earlier, 0].contains(&status.leader)) {
                tokio::time::sleep(ASK_AGAIN).await;
            }
        };
        let late = |_| MembersError::Refused("no other controller took over the leadership".to_owned());
        tokio::time::timeout(HANDED_OVER_WITHIN, moved).await.map_err(late)
    }

    /// Waits until this member votes and the group has a leader. A member that has just joined is promoted when it has caught up.
    /// Its address is corrected if it has changed since the last start.
    pub async fn wait_until_voter(&self, peer_url: &str) {
        let begun = Instant::now();
        let mut is_logged = false;
        let mut taken_since = None;
        let mut bar = None;
        while let Err(error) = self.become_voter(peer_url, &mut taken_since).await {
            if let received @ 1.. = kine_rs::backend::raft_received_bytes() {
                bar.get_or_insert_with(|| progress::bytes("copying the cluster's data", None))
                    .set_position(received);
            }
            if !is_logged && begun.elapsed() >= LOGGED_AFTER {
                tracing::warn!(
                    "waiting for the other members of the datastore: {error}. If all controllers have new addresses, name those of the \
                     others: `k0s etcd reconnect ADDRESS...`"
                );
                is_logged = true;
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }

    async fn become_voter(
        &self,
        peer_url: &str,
        taken_since: &mut Option<Instant>,
    ) -> Result<(), MembersError> {
        let id = self.status().await?.member_id();
        let group = self.list().await?;
        let own = group.member(id).ok_or_else(|| MembersError::Refused("member not found".to_owned()))?;
        if own.is_learner {
            self.change("cluster/member/promote", json!({"ID": own.id.to_string()})).await?;
            tracing::info!("this controller's member of the datastore has caught up and is now a voter");
        }
        if own.peer_urls == [peer_url] {
            return Ok(());
        }
        let Some(other) = group.at(peer_url).filter(|other| other.id != id) else {
            tracing::info!("the other controllers reach this one at {peer_url} from now on");
            return self.readdress(id, peer_url).await;
        };
        // Two controllers may have swapped their addresses, so this one frees its old one. The others know the new one from its connections.
        let unlisted = format!("https://member-{id:x}.invalid:2380");
        if own.peer_urls != [unlisted.as_str()] {
            self.readdress(id, &unlisted).await?;
        }
        let taken = format!("{peer_url} is still listed as the address of {}", other.name);
        if taken_since.get_or_insert_with(Instant::now).elapsed() < ADDRESS_FREED_WITHIN {
            return Err(MembersError::Refused(taken));
        }
        tracing::warn!(
            "{taken}: start that controller or remove it (`k0s etcd leave --peer-address`), then restart this one"
        );
        Ok(())
    }

    async fn readdress(&self, id: u64, peer_url: &str) -> Result<(), MembersError> {
        self.change("cluster/member/update", json!({"ID": id.to_string(), "peerURLs": [peer_url]})).await
    }

    async fn change(&self, path: &str, document: serde_json::Value) -> Result<(), MembersError> {
        self.call::<serde_json::Value>(path, document).await.map(drop)
    }

    async fn call<T: DeserializeOwned>(
        &self,
        path: &str,
        document: serde_json::Value,
    ) -> Result<T, MembersError> {
        let document = Bytes::from(document.to_string());
        match client::post(&self.socket, &format!("/v3/{path}"), document).await {
            Ok(reply) => serde_json::from_slice(&reply).map_err(MembersError::Reply),
            Err(AskError::Refused { path, status, text }) => Err(match serde_json::from_str(&text) {
                Ok(GatewayError { message }) => {
                    MembersError::Refused(message.trim_start_matches("etcdserver: ").to_owned())
                }
                Err(_) => AskError::Refused { path, status, text }.into(),
            }),
            Err(error) => Err(error.into()),
        }
    }
}

fn text<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(number)
}

/// The gateway writes 64-bit numbers as strings.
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
    }
}
