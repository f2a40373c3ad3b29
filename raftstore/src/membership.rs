//! The cluster's membership as a plain value, and the rules for changing it.
//!
//! Every member computes the same [`Membership`] from the same log entries: [`Membership::after`] is pure. Before the leader
//! proposes a change, it checks in [`crate::machine`] that the change is safe at this moment: enough members are connected, and
//! a learner has caught up. The rules and their order follow etcd's.

use crate::rules::{Rule, broken};
use prost::Message;
use raft::eraftpb::ConfState;

/// A member of the cluster.
#[derive(Clone, PartialEq, Message)]
pub struct Member {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Empty until the member has started for the first time.
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, repeated, tag = "3")]
    pub peer_urls: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    pub client_urls: Vec<String>,
    /// A learner receives the log, but it neither votes nor counts for a quorum.
    #[prost(bool, tag = "5")]
    pub learner: bool,
    /// The format level of the member's release, which grows with every new kind of entry. It is 0 until the member has started
    /// for the first time.
    #[prost(uint32, tag = "6")]
    pub level: u32,
}

/// The client URL by which a member announces that it is a witness. Every release stores this URL and passes it on.
#[doc(hidden)]
pub const WITNESS_URL: &str = "unix://witness:0";

impl Member {
    /// True for a witness: a voter without clients, which leads only until another member can take over.
    #[doc(hidden)]
    pub fn is_witness(&self) -> bool {
        self.client_urls.iter().any(|url| url == WITNESS_URL)
    }

    /// True if the member has announced itself to the other members.
    pub fn has_started(&self) -> bool {
        self.level > 0
    }
}

/// All members, sorted by id, and the ids that may never be used again.
#[derive(Clone, PartialEq, Message)]
pub struct Membership {
    #[prost(message, repeated, tag = "1")]
    pub members: Vec<Member>,
    #[prost(uint64, repeated, tag = "2")]
    pub removed: Vec<u64>,
    /// Identifies the cluster's history. `None` until the first leader has set it, and in a membership written by an older release.
    #[prost(message, optional, tag = "3")]
    pub lineage: Option<Lineage>,
}

/// Distinguishes the histories of clusters that have the same ids because they were founded with the same flags. In both
/// fields, zero means unknown.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Lineage {
    /// Digest of the state that the founders began with.
    #[prost(fixed64, tag = "1")]
    pub founding: u64,
    /// A number that the first leader chooses. It is different each time that a cluster is founded.
    #[prost(fixed64, tag = "2")]
    pub name: u64,
}

impl Lineage {
    /// The digest of a founding state without data.
    pub const EMPTY: u64 = 1;
}

/// A change of the membership. One entry of the log holds one change.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Adds a voter or a learner, depending on `Member::learner`.
    Add(Member),
    Promote(u64),
    Remove(u64),
    /// Replaces a member's peer URLs.
    Readdress {
        id: u64,
        peer_urls: Vec<String>,
    },
    /// Sets the details that a member announces when it has started.
    Publish {
        id: u64,
        name: String,
        client_urls: Vec<String>,
        level: u32,
    },
    /// Removes all members except the given member, for `--force-new-cluster`.
    Keep(u64),
    /// Gives the history a name, unless it has a name already. Releases without lineages skip this change.
    Name(Lineage),
}

/// Reason for which a change is refused. Etcd has the same reasons.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("member {0:x} exists already")]
    IdExists(u64),
    #[error("member {0:x} has been removed, and its id cannot be used again")]
    Removed(u64),
    #[error("another member uses the peer URL {0}")]
    UrlExists(String),
    #[error("there is no member {0:x}")]
    NotFound(u64),
    #[error("member {0:x} is not a learner")]
    NotLearner(u64),
    #[error("a newer release made this change, and this release does not support it")]
    Unknown,
    #[error("the last voting member cannot be removed")]
    LastVoter,
}

impl Membership {
    pub fn new(mut members: Vec<Member>) -> Membership {
        members.sort_by_key(|member| member.id);
        Membership { members, ..Membership::default() }
    }

    pub fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.learner)
    }

    /// Number of voters that must agree.
    pub fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// The highest format level that every member can read.
    pub fn level(&self) -> u32 {
        self.members.iter().map(|member| member.level).min().unwrap_or_default()
    }

    /// The membership after the change.
    pub fn after(&self, change: &Change) -> Result<Membership, ChangeError> {
        let mut next = self.clone();
        match change {
            Change::Add(member) => {
                self.check_addition(member)?;
                next.members.push(member.clone());
                next.members.sort_by_key(|member| member.id);
            }
            Change::Promote(id) => {
                let member = next.find(*id)?;
                if !member.learner {
                    return Err(ChangeError::NotLearner(*id));
                }
                member.learner = false;
            }
            Change::Remove(id) => {
                let voter = !next.find(*id)?.learner;
                if voter && self.voters().count() == 1 {
                    return Err(ChangeError::LastVoter);
                }
                next.remove(|member| member.id == *id);
            }
            Change::Readdress { id, peer_urls } => {
                let member = next.find(*id)?;
                self.check_urls(*id, peer_urls)?;
                member.peer_urls.clone_from(peer_urls);
            }
            Change::Publish { id, name, client_urls, level } => {
                let member = next.find(*id)?;
                member.name.clone_from(name);
                member.client_urls.clone_from(client_urls);
                member.level = *level;
            }
            Change::Keep(id) => {
                next.find(*id)?.learner = false;
                next.remove(|member| member.id != *id);
            }
            Change::Name(lineage) => next.lineage = self.lineage.or(Some(*lineage)),
        }
        Ok(next)
    }

    /// True if the membership already reflects this change. This detects a retry that is refused only because the first attempt
    /// succeeded. Such a retry happens when the leader fails before it answers.
    pub fn shows(&self, change: &Change) -> bool {
        match change {
            Change::Add(member) => {
                self.added(&member.peer_urls).is_some_and(|now| now.learner == member.learner)
            }
            Change::Promote(id) => self.member(*id).is_some_and(|member| !member.learner),
            Change::Remove(id) => self.removed.contains(id),
            // These changes are not refused when they are repeated.
            Change::Readdress { .. } | Change::Publish { .. } | Change::Keep(_) | Change::Name(_) => false,
        }
    }

    /// Returns the member with these peer URLs, if it has been added but has not started yet.
    pub fn added(&self, peer_urls: &[String]) -> Option<&Member> {
        self.members.iter().find(|member| member.peer_urls == peer_urls && !member.has_started())
    }

    fn check_addition(&self, member: &Member) -> Result<(), ChangeError> {
        if self.removed.contains(&member.id) {
            return Err(ChangeError::Removed(member.id));
        }
        if self.member(member.id).is_some() {
            return Err(ChangeError::IdExists(member.id));
        }
        self.check_urls(member.id, &member.peer_urls)
    }

    fn check_urls(&self, id: u64, urls: &[String]) -> Result<(), ChangeError> {
        let mut others =
            self.members.iter().filter(|member| member.id != id).flat_map(|member| &member.peer_urls);
        match others.find(|url| urls.contains(url)) {
            Some(url) => Err(ChangeError::UrlExists(url.clone())),
            None => Ok(()),
        }
    }

    fn find(&mut self, id: u64) -> Result<&mut Member, ChangeError> {
        if self.removed.contains(&id) {
            return Err(ChangeError::Removed(id));
        }
        self.members.iter_mut().find(|member| member.id == id).ok_or(ChangeError::NotFound(id))
    }

    fn remove(&mut self, goes: impl Fn(&Member) -> bool) {
        self.removed.extend(self.members.iter().filter(|member| goes(member)).map(|member| member.id));
        self.members.retain(|member| !goes(member));
    }

    pub(crate) fn conf_state(&self) -> ConfState {
        let learns = |member: &&Member| member.learner && !broken(Rule::LearnersDoNotVote);
        let (learners, voters): (Vec<&Member>, _) = self.members.iter().partition(learns);
        let ids = |members: Vec<&Member>| members.into_iter().map(|member| member.id).collect::<Vec<u64>>();
        ConfState::from((ids(voters), ids(learners)))
    }
}

/// Encoding of a [`Change`] in the log.
#[derive(Clone, PartialEq, Message)]
struct Encoded {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(message, optional, tag = "2")]
    member: Option<Member>,
    #[prost(message, optional, tag = "3")]
    lineage: Option<Lineage>,
}

const ADD: u32 = 1;
const PROMOTE: u32 = 2;
const REMOVE: u32 = 3;
const READDRESS: u32 = 4;
const PUBLISH: u32 = 5;
const KEEP: u32 = 6;
const NAME: u32 = 7;

impl Change {
    /// Id of the member that the change concerns, or zero if it concerns no single member.
    pub fn id(&self) -> u64 {
        match self {
            Change::Add(member) => member.id,
            Change::Promote(id) | Change::Remove(id) | Change::Keep(id) => *id,
            Change::Readdress { id, .. } | Change::Publish { id, .. } => *id,
            Change::Name(_) => 0,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let only = |id| Member { id, ..Member::default() };
        let (kind, member) = match self.clone() {
            Change::Add(member) => (ADD, member),
            Change::Promote(id) => (PROMOTE, only(id)),
            Change::Remove(id) => (REMOVE, only(id)),
            Change::Readdress { id, peer_urls } => (READDRESS, Member { id, peer_urls, ..Member::default() }),
            Change::Publish { id, name, client_urls, level } => {
                (PUBLISH, Member { id, name, client_urls, level, ..Member::default() })
            }
            Change::Keep(id) => (KEEP, only(id)),
            Change::Name(_) => (NAME, only(0)),
        };
        let lineage = if let Change::Name(lineage) = self { Some(*lineage) } else { None };
        Encoded { kind, member: Some(member), lineage }.encode_to_vec()
    }

    /// Decodes a change. Returns `None` for an unknown change, which a newer release may have written.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Change> {
        let Encoded { kind, member: Some(member), lineage } = Encoded::decode(bytes).ok()? else {
            return None;
        };
        Some(match kind {
            ADD => Change::Add(member),
            PROMOTE => Change::Promote(member.id),
            REMOVE => Change::Remove(member.id),
            READDRESS => Change::Readdress { id: member.id, peer_urls: member.peer_urls },
            PUBLISH => {
                let Member { id, name, client_urls, level, .. } = member;
                Change::Publish { id, name, client_urls, level }
            }
            KEEP => Change::Keep(member.id),
            NAME => Change::Name(lineage?),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> Member {
        Member { id, peer_urls: vec![format!("http://{id}")], ..Member::default() }
    }

    #[test]
    fn a_removed_id_is_never_used_again() {
        let members = Membership::new(vec![member(2), member(1)]);
        let one = members.after(&Change::Remove(2)).unwrap();
        assert_eq!(one.members, [member(1)]);
        assert_eq!(one.after(&Change::Add(member(2))), Err(ChangeError::Removed(2)));
        assert_eq!(one.after(&Change::Remove(1)), Err(ChangeError::LastVoter));
    }

    #[test]
    fn new_addresses_do_not_promote_a_learner() {
        let learner = Member { learner: true, ..member(2) };
        let members = Membership::new(vec![member(1), learner]);
        let change = Change::Readdress { id: 2, peer_urls: vec!["http://new".to_owned()] };
        assert!(members.after(&change).unwrap().member(2).unwrap().learner);
        let taken = Change::Readdress { id: 2, peer_urls: vec!["http://1".to_owned()] };
        assert_eq!(members.after(&taken), Err(ChangeError::UrlExists("http://1".to_owned())));
    }

    #[test]
    fn changes_survive_their_encoding() {
        let changes = [
            Change::Add(member(3)),
            Change::Promote(3),
            Change::Remove(3),
            Change::Readdress { id: 3, peer_urls: vec!["a".to_owned()] },
            Change::Publish { id: 3, name: "n".to_owned(), client_urls: vec!["c".to_owned()], level: 2 },
            Change::Keep(3),
            Change::Name(Lineage { founding: 4, name: 5 }),
        ];
        for change in changes {
            assert_eq!(Change::decode(&change.encode()), Some(change));
        }
    }
}
