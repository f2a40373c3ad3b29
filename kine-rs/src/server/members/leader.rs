//! Requests that a member sends to the leader on its own behalf: to list the member's name and addresses, and to compare data.

use crate::about::About;
use crate::apply::Command;
use crate::store::Store;
use crate::store::driver::AnswerAt;
use crate::store::forward::{LeaderAnswer, LeaderRequest, Link, ask_once};
use crate::store::hashed::Hashed;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, AlarmType};
use raftstore::membership::{Change, Member};
use std::time::Duration;

/// Pause between two checks whether the member list has this member's name and client URLs.
const PUBLISH_AFTER: Duration = Duration::from_millis(20);

/// This member's entry in the member list, as the group should have it. `None` if the store is not replicated.
pub fn here(store: &Store, about: &About) -> Option<Member> {
    let (id, level) = (store.group()?.member_id(), store.level());
    let (name, client_urls) = (about.member_name.clone(), about.client_urls.clone());
    Some(Member { id, name, client_urls, level, ..Member::default() })
}

/// True if the group knows this member's name and its addresses for clients.
fn is_listed(group: &raftstore::Handle, here: &Member) -> bool {
    let members = group.membership();
    members.member(here.id).is_some_and(|known| {
        known.name == here.name && known.client_urls == here.client_urls && known.level == here.level
    })
}

/// Waits until the group knows this member's name and its addresses for clients.
pub async fn listed(group: raftstore::Handle, here: Member) {
    while !is_listed(&group, &here) {
        tokio::time::sleep(PUBLISH_AFTER).await;
    }
}

/// Reports this member's name and addresses to the group, and tries until that succeeds.
pub async fn publish(store: Store, group: raftstore::Handle, here: Member) {
    while !is_listed(&group, &here) {
        store.ask_leader(publication(here.clone())).await.ok();
        tokio::time::sleep(PUBLISH_AFTER).await;
    }
}

pub fn publication(Member { id, name, client_urls, level, .. }: Member) -> LeaderRequest {
    LeaderRequest::ChangeMembers(Change::Publish { id, name, client_urls, level })
}

/// Asks the leader for the hash of its rows. Returns `None` if there is no leader, or if it cannot compute the hash now.
pub async fn hash_of_leader(group: &raftstore::Handle) -> Option<Hashed> {
    match ask_once(&Link::new(group.clone()), LeaderRequest::Hash).await {
        Ok(LeaderAnswer::Hash(hashed)) => hashed,
        _ => None,
    }
}

/// Asks the leader to raise the alarm CORRUPT for this member. If that fails, the next comparison tries again.
pub async fn report_corrupt(group: &raftstore::Handle) {
    if let Err(error) = ask_once(&Link::new(group.clone()), corruption(group.member_id())).await {
        tracing::warn!(%error, "the alarm CORRUPT could not be raised");
    }
}

/// The request that raises the alarm CORRUPT for a member.
pub fn corruption(member_id: u64) -> LeaderRequest {
    let (action, alarm) = (AlarmAction::Activate as i32, AlarmType::Corrupt as i32);
    LeaderRequest::Command(Command::Alarm(AlarmRequest { action, member_id, alarm }), AnswerAt::Commit)
}
