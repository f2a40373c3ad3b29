//! Members of the replicated datastore: their list, and the changes that joining and leaving need.
//!
//! Uses the datastore's own etcd API on its Unix socket. Every member forwards these calls to the leader, so any controller can
//! change the membership. The leader refuses changes that would cost the group its quorum. Called by a starting controller, the
//! join API and `k0s etcd`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kine_rs::api::details;
use proto::etcdserverpb as wire;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tonic::Code;
use tonic::transport::Channel;
use worker::host::progress;
use worker::status::client::{self, AskError};

use super::client::call::{CallError, call};

/// Time limit for one call. The message of [`AskError::Timeout`] states the same limit.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Pause before a member that has just joined asks again whether it may vote.
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// Time for another member to take over the leadership.
const HANDED_OVER_WITHIN: Duration = Duration::from_secs(5);
/// If there is still no leader after this time, k0s logs that it is waiting.
const LOGGED_AFTER: Duration = Duration::from_secs(5);
/// How long to wait for another member to give up the address that now belongs to this member.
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

#[derive(Debug, Default)]
pub(crate) struct Voters {
    pub controllers: Vec<String>,
    pub witnesses: Vec<String>,
}

/// State of the member on this machine.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    header: Header,
    /// The names of the alarms of all members.
    #[serde(skip)]
    pub(crate) alarms: Vec<String>,
    pub version: String,
    #[serde(default, deserialize_with = "number")]
    pub db_size: u64,
    /// The leader's member id, or 0 if no leader is known.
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
    member_id: u64,
}

/// The position in the raft log that each member has reached, as the leader knows it.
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
    /// True if the member takes part in writes.
    pub active: bool,
}

/// A reason for which the datastore refuses writes.
#[derive(Debug, Deserialize)]
pub struct Alarm {
    #[serde(default, rename = "memberID", deserialize_with = "number")]
    pub member_id: u64,
    /// `NOSPACE`, `CORRUPT` or `LOSTCOMMITS`. `LOSTCOMMITS` does not make the datastore refuse writes.
    #[serde(rename = "alarm")]
    pub kind: String,
}

/// Place of a new member in the group: everything that it must know to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Place {
    pub cluster_id: u64,
    pub member_id: u64,
    /// All members, including the new member.
    pub members: Vec<Member>,
}

#[derive(Debug, thiserror::Error)]
pub enum MembersError {
    #[error(transparent)]
    Ask(#[from] AskError),
    /// The text is etcd's error message.
    #[error("the datastore refuses the change: {0}")]
    Refused(String),
    #[error("the datastore sent a reply that could not be parsed")]
    Reply(#[source] serde_json::Error),
}

impl From<CallError> for MembersError {
    fn from(error: CallError) -> MembersError {
        match error {
            CallError::Connection(error) => MembersError::Ask(error),
            CallError::TimedOut(limit) => MembersError::Refused(format!(
                "request timed out after {} s, and may still take effect",
                limit.as_secs()
            )),
            CallError::Answered(status) => {
                MembersError::Refused(status.message().trim_start_matches("etcdserver: ").to_owned())
            }
        }
    }
}

impl MembersError {
    /// Returns true if nothing was changed and nothing will be. If it returns false, the reply may merely have been lost.
    ///
    /// This method can judge only by the error's text. k0s itself checks the gRPC status before converting it to this error.
    pub fn is_refusal(&self) -> bool {
        matches!(self, MembersError::Refused(text) if !text.starts_with("request timed out") && text != "leader changed")
    }
}

impl Member {
    fn of(member: wire::Member) -> Member {
        Member {
            id: member.id,
            name: member.name,
            peer_urls: member.peer_ur_ls,
            is_learner: member.is_learner,
        }
    }

    /// Returns the host in the member's peer URL.
    pub(crate) fn address(&self) -> &str {
        self.peer_urls.first().map_or("", |url| host(url))
    }
}

impl Group {
    pub fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    pub fn at(&self, peer_url: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.peer_urls.iter().any(|url| url == peer_url))
    }

    /// Returns the member on the machine with this address, ignoring the port. The port can differ because a move from upstream's
    /// etcd first lists the members at an interim port.
    pub(crate) fn on_machine(&self, address: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.peer_urls.iter().any(|url| is_same_host(url, address)))
    }
}

impl Status {
    /// Id of the member on this machine.
    pub fn member_id(&self) -> u64 {
        self.header.member_id
    }
}

impl Members {
    /// `socket` is the datastore's Unix socket.
    pub fn of(socket: &Path) -> Members {
        Members { socket: socket.to_owned() }
    }

    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    pub async fn status(&self) -> Result<Status, MembersError> {
        let request = wire::StatusRequest {};
        let reply =
            self.call(|channel| async move { MaintenanceClient::new(channel).status(request).await }).await?;
        let alarms = details::alarm_names(reply.metadata());
        let status = reply.into_inner();
        Ok(Status {
            header: Header { member_id: status.header.unwrap_or_default().member_id },
            alarms,
            version: status.version,
            db_size: status.db_size as u64,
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
        // etcd's API has no call for this.
        let reply = client::get(&self.socket, "/members/progress").await?;
        serde_json::from_slice(&reply).map_err(MembersError::Reply)
    }

    pub async fn list(&self) -> Result<Group, MembersError> {
        self.group(wire::MemberListRequest { linearizable: true }).await
    }

    /// The alarms of all members.
    pub async fn alarms(&self) -> Result<Vec<Alarm>, MembersError> {
        let request =
            wire::AlarmRequest { action: wire::alarm_request::AlarmAction::Get.into(), ..Default::default() };
        let request = details::also_for_learner(request);
        let reply =
            self.call(|channel| async move { MaintenanceClient::new(channel).alarm(request).await }).await?;
        let raised = reply.get_ref().alarms.iter();
        Ok(raised
            .map(|one| Alarm {
                member_id: one.member_id,
                kind: kine_rs::about::alarm_name(one.alarm).to_owned(),
            })
            .collect())
    }

    /// Returns the members that this member knows of. Unlike `list`, this works without a leader.
    pub async fn known(&self) -> Result<Group, MembersError> {
        self.group(wire::MemberListRequest { linearizable: false }).await
    }

    /// The ids of the witnesses that this member knows.
    pub(crate) async fn witnesses(&self) -> Result<Vec<u64>, MembersError> {
        let mut members = self.listed(wire::MemberListRequest { linearizable: false }).await?;
        members.retain(|member| member.client_ur_ls.iter().any(|url| url == kine_rs::backend::WITNESS_URL));
        Ok(members.iter().map(|member| member.id).collect())
    }

    /// Returns the names of the voters that this member knows, separated into controllers and witnesses.
    pub(crate) async fn voter_names(&self) -> Result<Voters, MembersError> {
        let witnesses = self.witnesses().await?;
        let mut voters = Voters::default();
        for member in self.known().await?.members.into_iter().filter(|member| !member.is_learner) {
            let names =
                if witnesses.contains(&member.id) { &mut voters.witnesses } else { &mut voters.controllers };
            names.push(member.name);
        }
        Ok(voters)
    }

    /// Returns true if the member `id` is the only voter that runs Kubernetes, that is, if all other voters are witnesses.
    pub(crate) async fn is_last_controller(&self, group: &Group, id: u64) -> Result<bool, MembersError> {
        let witnesses = self.witnesses().await?;
        Ok(group
            .members
            .iter()
            .all(|other| other.is_learner || other.id == id || witnesses.contains(&other.id)))
    }

    async fn group(&self, request: wire::MemberListRequest) -> Result<Group, MembersError> {
        Ok(Group { members: self.listed(request).await?.into_iter().map(Member::of).collect() })
    }

    async fn listed(&self, request: wire::MemberListRequest) -> Result<Vec<wire::Member>, MembersError> {
        let request = details::also_for_learner(request);
        let reply =
            self.call(|channel| async move { ClusterClient::new(channel).member_list(request).await }).await;
        Ok(reply?.into_inner().members)
    }

    /// Adds a member that receives the data but does not vote yet.
    pub async fn add_learner(&self, peer_url: &str) -> Result<Place, MembersError> {
        let request = wire::MemberAddRequest { peer_ur_ls: vec![peer_url.to_owned()], is_learner: true };
        let reply =
            self.call(|channel| async move { ClusterClient::new(channel).member_add(request).await }).await?;
        let wire::MemberAddResponse { header: Some(header), member: Some(member), members } =
            reply.into_inner()
        else {
            return Err(MembersError::Reply(serde::de::Error::custom(
                "the reply lacks its header or the new member",
            )));
        };
        let members = members.into_iter().map(Member::of).collect();
        Ok(Place { cluster_id: header.cluster_id, member_id: member.id, members })
    }

    /// Removes a member. A member that is already gone counts as removed, because a leader that removes itself cannot reply any
    /// more, and the next leader does not know the member.
    pub async fn remove(&self, id: u64) -> Result<(), MembersError> {
        Ok(self.try_remove(id).await?)
    }

    /// Like [`Self::remove`], but with an error that distinguishes a refusal from a lost reply.
    pub(crate) async fn try_remove(&self, id: u64) -> Result<(), CallError> {
        let request = details::also_for_learner(wire::MemberRemoveRequest { id });
        match self
            .call(|channel| async move { ClusterClient::new(channel).member_remove(request).await })
            .await
        {
            Err(error) if error.has_code(Code::NotFound) => Ok(()),
            removed => removed.map(drop),
        }
    }

    /// Transfers the leadership to another member. This works only if this member is the leader.
    pub async fn move_leader(&self, to: u64) -> Result<(), MembersError> {
        let request = wire::MoveLeaderRequest { target_id: to };
        self.call(|channel| async move { MaintenanceClient::new(channel).move_leader(request).await })
            .await?;
        Ok(())
    }

    /// If this member is the leader, transfers the leadership, so that the cluster need not wait for an election when it leaves.
    pub async fn hand_over(&self, group: &Group) -> Result<(), MembersError> {
        let own = self.status().await?.member_id();
        let progress = self.progress().await?;
        if progress.leader != own {
            return Ok(());
        }
        let witnesses = self.witnesses().await?;
        let may_lead =
            |id: u64| group.member(id).is_some_and(|member| !member.is_learner) && !witnesses.contains(&id);
        let others =
            progress.members.iter().filter(|other| other.id != own && other.active && may_lead(other.id));
        let none =
            "no other controller is healthy, so the cluster would stop: repair another controller first";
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
                    "waiting for the other members of the datastore: {error}. If all controllers have new addresses, name the new \
                     addresses of the other controllers: `k0s etcd reconnect ADDRESS...`"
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
            let request = details::also_for_learner(wire::MemberPromoteRequest { id });
            self.call(|channel| async move { ClusterClient::new(channel).member_promote(request).await })
                .await?;
            tracing::info!("this controller's datastore has caught up and is now a voter");
        }
        if own.peer_urls == [peer_url] {
            return Ok(());
        }
        let Some(other) = group.at(peer_url).filter(|other| other.id != id) else {
            tracing::info!("the other controllers reach this controller at {peer_url} from now on");
            return self.readdress(id, peer_url).await;
        };
        // Two controllers may have swapped addresses, so list this member at a placeholder address, which frees its old address.
        // The other members still learn this member's new address from its connections.
        let unlisted = format!("https://member-{id:x}.invalid:2380");
        if own.peer_urls != [unlisted.as_str()] {
            self.readdress(id, &unlisted).await?;
        }
        let taken = format!("{peer_url} is still listed as the address of {}", other.name);
        if taken_since.get_or_insert_with(Instant::now).elapsed() < ADDRESS_FREED_WITHIN {
            return Err(MembersError::Refused(taken));
        }
        tracing::warn!("{taken}: start that controller or remove it (`k0s etcd leave --peer-address`)");
        Ok(())
    }

    /// Lists this member at `peer_url` if that address is free. Returns true if the member is now listed there.
    pub(super) async fn claim_address(&self, peer_url: &str) -> Result<bool, MembersError> {
        let id = self.status().await?.member_id();
        match self.list().await?.at(peer_url) {
            Some(member) => Ok(member.id == id),
            None => self.readdress(id, peer_url).await.map(|()| true),
        }
    }

    async fn readdress(&self, id: u64, peer_url: &str) -> Result<(), MembersError> {
        let request = wire::MemberUpdateRequest { id, peer_ur_ls: vec![peer_url.to_owned()] };
        self.call(|channel| async move { ClusterClient::new(channel).member_update(request).await }).await?;
        Ok(())
    }

    async fn call<T, Reply: Future<Output = Result<T, tonic::Status>>>(
        &self,
        send: impl FnOnce(Channel) -> Reply,
    ) -> Result<T, CallError> {
        call(&self.socket, ANSWER_WITHIN, send).await.map_err(|error| match error {
            CallError::TimedOut(_) => {
                CallError::Connection(AskError::Timeout { socket: self.socket.clone() })
            }
            error => error,
        })
    }
}

/// Compares two addresses, each of which may have a scheme and a port.
pub(crate) fn is_same_host(one: &str, other: &str) -> bool {
    match [one, other].map(|address| host(address).parse::<IpAddr>()) {
        [Ok(one), Ok(other)] => one == other,
        _ => host(one).eq_ignore_ascii_case(host(other)),
    }
}

/// An address without its scheme and its port.
pub(crate) fn host(address: &str) -> &str {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest);
    match address.strip_prefix('[') {
        Some(rest) => rest.split_once(']').map_or(rest, |(host, _)| host),
        None if address.parse::<IpAddr>().is_ok() => address,
        None => address.split_once(':').map_or(address, |(host, _)| host),
    }
}

fn text<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(number)
}

/// Parses a 64-bit number from a string. The join API encodes such numbers as strings, as etcd's JSON does.
fn number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.parse().map_err(serde::de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_found_by_its_address_at_any_port() {
        let urls = [
            "https://10.0.0.30:2380",
            "https://10.0.0.3:2382",
            "https://[fd00::1]:2382",
            "https://c.example:2380",
        ];
        let member = |(url, id): (&str, u64)| Member {
            id,
            name: String::new(),
            peer_urls: vec![url.to_owned()],
            is_learner: false,
        };
        let group = Group { members: urls.into_iter().zip(1..).map(member).collect() };
        for (address, expected) in [
            ("10.0.0.3", Some(2)),
            ("10.0.0.3:2382", Some(2)),
            ("https://10.0.0.3:2380", Some(2)),
            ("fd00:0::1", Some(3)),
            ("C.example", Some(4)),
            ("10.0.0.", None),
            ("", None),
        ] {
            assert_eq!(group.on_machine(address).map(|member| member.id), expected, "{address}");
        }
    }

    #[test]
    fn a_lost_reply_does_not_count_as_a_refusal() {
        use kine_rs::api::error::{LEADER_CHANGED, TIMEOUT_LEADER_FAIL, UNHEALTHY_CLUSTER};
        let shown = |text| MembersError::from(CallError::Answered(tonic::Status::unavailable(text)));
        assert!(shown(UNHEALTHY_CLUSTER).is_refusal());
        assert!(!shown(LEADER_CHANGED).is_refusal());
        assert!(!shown(TIMEOUT_LEADER_FAIL).is_refusal());
        assert!(!MembersError::from(CallError::TimedOut(ANSWER_WITHIN)).is_refusal());
    }
}
