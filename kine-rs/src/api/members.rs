//! Members of a raft group, as etcd's clients see them.

use super::Api;
use crate::bbolt::etcd;
use crate::mvcc::State;
use proto::etcdserverpb::Member;
use raftstore::membership::{self, Membership};

impl Api {
    /// All members, as etcd stores them. A store that is not replicated has one.
    pub fn recorded_members(&self, view: &State) -> Vec<etcd::Member> {
        let Some(group) = self.store.group() else {
            return vec![etcd::Member {
                id: self.store.identity().member_id,
                peer_urls: view.peer_urls.as_deref().unwrap_or_default().to_vec(),
                is_learner: false,
                name: self.about.member_name.clone(),
                client_urls: self.about.client_urls.clone(),
            }];
        };
        let recorded = |member: &membership::Member| etcd::Member {
            id: member.id,
            peer_urls: member.peer_urls.clone(),
            is_learner: member.learner,
            name: member.name.clone(),
            client_urls: member.client_urls.clone(),
        };
        group.membership().members.iter().map(recorded).collect()
    }
}

pub fn listed(membership: &Membership) -> Vec<Member> {
    membership.members.iter().map(shown).collect()
}

pub fn shown(member: &membership::Member) -> Member {
    Member {
        id: member.id,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.learner,
    }
}
