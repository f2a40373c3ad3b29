//! Tracks the addresses of the other members: the addresses in the membership, and new addresses that members have moved to.
//!
//! A member with a new address announces it when it connects. The others pass the address on, so one connection is enough for all
//! members to find each other, even without a leader that could change the membership. An address is only a hint: the member that
//! answers there is identified by its greeting (the first message), and by its certificate if TLS is used.

use super::Machine;
use crate::membership::{Member, Membership};
use crate::rules::{Rule, broken};
use crate::vfs::VfsFile;
use crate::wire;
use bytes::Bytes;
use prost::Message as _;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Addresses {
    /// Connections from other members.
    connections: BTreeMap<u64, Connections>,
    /// New addresses of members, as other members have reported them.
    passed_on: BTreeMap<u64, String>,
    /// Addresses that an operator has suggested. Each has the name of the expected member, or `None` if any member may be there.
    suggested: Vec<(Option<String>, String)>,
}

/// Connections from one member. There can be several, because an old and a new connection overlap when the member reconnects.
struct Connections {
    count: usize,
    /// Tick since which the member has been connected without interruption.
    since: u64,
    url: String,
}

impl Addresses {
    pub fn forget_outdated(&mut self, before: &Membership, after: &Membership) {
        let urls = |membership: &Membership, id| membership.member(id).map(|member| member.peer_urls.clone());
        self.passed_on.retain(|id, _| urls(before, *id) == urls(after, *id));
    }
}

impl<F: VfsFile> Machine<F> {
    /// Records that member `id` has connected, and can be reached at `url`.
    pub fn connected(&mut self, id: u64, url: String) {
        let new = Connections { count: 0, since: self.ticks, url: String::new() };
        let connections = self.addresses.connections.entry(id).or_insert(new);
        connections.count += 1;
        connections.url = url;
    }

    /// A connection from another member has ended.
    pub fn connection_ended(&mut self, id: u64) {
        // A restarted member can reconnect before this member notices that the old connection has ended.
        match self.addresses.connections.get_mut(&id) {
            Some(connections) if connections.count > 1 => connections.count -= 1,
            _ => {
                self.addresses.connections.remove(&id);
                self.heard.remove(&id);
            }
        }
    }

    /// True if the member takes part in writes and has been connected for this many ticks.
    pub(super) fn is_connected(&self, id: u64, ticks: u64) -> bool {
        let lasts = |connections: &Connections| connections.since + ticks <= self.ticks;
        let is_old = ticks == 0 || self.addresses.connections.get(&id).is_some_and(lasts);
        id == self.settings.id || is_old && self.takes_part(id)
    }

    /// Replaces the addresses that an operator has suggested, see [`crate::Handle::suggest`].
    pub fn suggest(&mut self, addresses: Vec<(Option<String>, String)>) {
        self.addresses.suggested = addresses;
    }

    /// Addresses of the other members, the likeliest first.
    ///
    /// The result includes every member that has connected to this member. That covers members that were added or moved while this
    /// member was offline. This member can learn of such a change only from the leader, so it must be able to answer the leader.
    pub fn contacts(&self) -> BTreeMap<u64, Vec<String>> {
        let Membership { members, removed, .. } = &*self.history.latest();
        let Addresses { connections, passed_on, suggested } = &self.addresses;
        let mut contacts = BTreeMap::<u64, Vec<String>>::new();
        let mut add = |id: u64, url: &String| {
            let urls = contacts.entry(id).or_default();
            if !urls.contains(url) {
                urls.push(url.clone());
            }
        };
        for member in members.iter().filter(|member| member.id != self.settings.id) {
            let may_be_here = |name: &Option<String>| name.as_ref().is_none_or(|name| *name == member.name);
            let suggested = suggested.iter().filter(|(name, _)| may_be_here(name)).map(|(_, url)| url);
            for url in member.peer_urls.iter().chain(passed_on.get(&member.id)).chain(suggested) {
                add(member.id, url);
            }
        }
        let is_caller = |id: &u64| !removed.contains(id) && !broken(Rule::AnswerNewMembers);
        for (id, Connections { url, .. }) in connections.iter().filter(|(id, _)| is_caller(id)) {
            add(*id, url);
        }
        contacts
    }

    /// Tells the other members about new addresses that are not in the membership yet, once in each election timeout.
    pub(super) fn share_addresses(&mut self) {
        if !self.ticks.is_multiple_of(self.settings.election_ticks as u64) {
            return;
        }
        let membership = self.history.latest();
        let moved = membership.members.iter().filter_map(|member| {
            let Connections { url, .. } = self.addresses.connections.get(&member.id)?;
            let has_moved = !url.is_empty() && !member.peer_urls.contains(url);
            has_moved.then(|| Member { id: member.id, peer_urls: vec![url.clone()], ..Member::default() })
        });
        let moved = Membership::new(moved.collect());
        if moved.members.is_empty() {
            return;
        }
        let (context, from) = (Bytes::from(moved.encode_to_vec()), self.settings.id);
        for to in self.others() {
            let context = context.clone();
            self.messages.push(wire::Message {
                kind: wire::ADDRESSES,
                to,
                from,
                context,
                ..Default::default()
            });
        }
    }

    pub(super) fn learn_addresses(&mut self, context: &[u8]) {
        let membership = self.history.latest();
        for Member { id, peer_urls, .. } in Membership::decode(context).unwrap_or_default().members {
            if let Some(url) = peer_urls.into_iter().next().filter(|_| membership.member(id).is_some()) {
                self.addresses.passed_on.insert(id, url);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::machine::cluster::Cluster;

    #[test]
    fn a_new_address_is_passed_on_and_a_suggested_one_is_tried() {
        let mut cluster = Cluster::without_leader(None);
        cluster.machine(1).connected(3, "moved".to_owned());
        cluster.pass(10);
        cluster
            .machine(2)
            .suggest(vec![(Some("1".to_owned()), "named".to_owned()), (None, "any".to_owned())]);
        let contacts = cluster.machine(2).contacts();
        assert_eq!(contacts[&1], ["1", "named", "any"]);
        assert_eq!(contacts[&3], ["3", "moved", "any"]);
    }
}
