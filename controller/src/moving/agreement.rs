//! Checks that all members of the old store have the same data. This is needed because a move copies the data from one member, and
//! compares the copy only with that member.
//!
//! With raft or upstream's etcd, each controller hashes the data of its own member, and reports the hash to the others. With an
//! external etcd, the leader of the move asks every member. SQLite and a database server have only one copy, so they need no check.
//! `checks` calls this.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::future::{join_all, try_join_all};
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{HashKvRequest, MemberListRequest, RangeRequest};
use tokio::time::sleep;
use tonic::transport::Channel;

use super::site::Site;
use super::team::{Team, within};
use crate::config::{Datastore, ExternalCluster};
use crate::datastore::client::{Client, failed};
use crate::datastore::relay::Etcd;
use crate::operation::move_record::{DataHash, Step, answer};

/// The time limit for a member to hash its data. One second is added for each MiB.
const HASH_WITHIN: Duration = Duration::from_secs(60);
/// Time for a compaction to reach all members.
const HASH_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The hashes of the members, by their names.
type Hashes = BTreeMap<String, DataHash>;

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Equal,
    /// Some members were hashed before the compaction to this revision, and must be hashed again.
    Compacted(i64),
    /// More than half of the members agree, and the named members differ from them.
    Minority(Vec<String>),
    NoMajority,
}

/// Fails if the members' data differs. `old` is a connection to the old store, which has `size` bytes.
pub async fn check(team: &Team<'_>, site: &Site, old: Channel, size: u64) -> Result<()> {
    let limit = HASH_WITHIN + Duration::from_secs(size >> 20);
    let late = "the members did not hash their data";
    let datastore = site.datastore()?;
    let hashes = match &datastore {
        Datastore::Raft { .. } if team.record.controllers.len() > 1 => {
            within(limit, late, of_controllers(team, old)).await??
        }
        Datastore::ExternalEtcd(external) if team.leads() => {
            let members = reachable_members(team, site, external, old).await?;
            within(limit, late, of_external(&members, team.begun_at)).await??
        }
        _ => return Ok(()),
    };
    let removal = |name: &String| match team.all.borrow().get(name) {
        Some(report) => format!(
            "{name} with `k0s etcd leave --peer-address {}` on another controller",
            report.peer_address
        ),
        None => format!("{name} with `etcdctl member remove`"),
    };
    let remedy = match judge(&hashes) {
        Verdict::Equal => return Ok(()),
        Verdict::Minority(names) => {
            format!("remove {}", Vec::from_iter(names.iter().map(removal)).join(", remove "))
        }
        Verdict::NoMajority | Verdict::Compacted(_) => {
            "no majority agrees. Find out which member has the right data, remove the other members"
                .to_owned()
        }
    };
    let listed = Vec::from_iter(hashes.iter().map(|(name, hash)| format!("{name} has {:08x}", hash.value)));
    bail!(
        "the data of the members differs, so nothing was copied: {remedy}, and repeat the move. The hashes at revision {}: {}",
        team.begun_at,
        listed.join(", ")
    )
}

async fn of_controllers(team: &Team<'_>, own_member: Channel) -> Result<Hashes> {
    team.progress("comparing the members' data", 0)(0);
    loop {
        let own = hash(own_member.clone(), team.begun_at).await?;
        team.own.send_modify(|report| report.hash = Some(own));
        let hashes = team
            .until(|all| {
                // A controller that runs `+k0s.101` passes its checks without reporting a hash.
                let is_complete = all.len() == team.record.controllers.len()
                    && all.values().all(|report| report.hash.is_some() || report.step >= Step::Checked);
                let hashes: Hashes =
                    all.iter().filter_map(|(name, report)| Some((name.clone(), report.hash?))).collect();
                let waits_for_others = judge(&hashes) == Verdict::Compacted(own.compact_revision);
                (is_complete && hashes.get(&team.name) == Some(&own) && !waits_for_others).then_some(hashes)
            })
            .await;
        if !matches!(judge(&hashes), Verdict::Compacted(_)) {
            for (name, _) in team.others().into_iter().filter(|(name, _)| !hashes.contains_key(name)) {
                team.warn(format!(
                    "the data of {name} was not compared, because it runs an earlier release of k0s"
                ));
            }
            return Ok(hashes);
        }
        sleep(HASH_AGAIN_AFTER).await;
    }
}

async fn of_external(members: &BTreeMap<String, Channel>, revision: i64) -> Result<Hashes> {
    loop {
        let hashed = members.iter().map(|(name, channel)| async move {
            anyhow::Ok((name.clone(), hash(channel.clone(), revision).await?))
        });
        let hashes = Hashes::from_iter(try_join_all(hashed).await?);
        if !matches!(judge(&hashes), Verdict::Compacted(_)) {
            return Ok(hashes);
        }
        sleep(HASH_AGAIN_AFTER).await;
    }
}

/// Connects to each member that answers at a configured endpoint or at a URL that it advertises. Returns no connection if the
/// cluster has only one member, which needs no comparison.
async fn reachable_members(
    team: &Team<'_>,
    site: &Site,
    external: &ExternalCluster,
    any_member: Channel,
) -> Result<BTreeMap<String, Channel>> {
    let request = MemberListRequest { linearizable: true };
    let listed = answer(ClusterClient::new(any_member).member_list(request)).await?.map_err(failed)?;
    let mut members = listed.into_inner().members;
    // A learner serves no clients, so no copy is made from it.
    members.retain(|member| !member.is_learner);
    if members.len() < 2 {
        return Ok(BTreeMap::new());
    }
    team.progress("comparing the members' data", 0)(0);
    let identify = async |url: &String| {
        let alone = ExternalCluster { endpoints: vec![url.clone()], ..external.clone() };
        let channel = Etcd::external(&alone, &site.paths.data_dir).channel();
        // This read also waits until the member has the revision at which the move began.
        let request = RangeRequest { key: "\0".into(), ..RangeRequest::default() };
        let reply = answer(Client::from(channel.clone()).keys().range(request)).await.ok()?.ok()?;
        let header = reply.into_inner().header?;
        (header.cluster_id == team.record.from).then_some((header.member_id, channel))
    };
    let mut reached =
        BTreeMap::from_iter(join_all(external.endpoints.iter().map(identify)).await.into_iter().flatten());
    let missing = members.iter().filter(|member| !reached.contains_key(&member.id));
    let advertised = Vec::from_iter(missing.flat_map(|member| &member.client_ur_ls).map(identify));
    reached.extend(join_all(advertised).await.into_iter().flatten());
    let mut channels = BTreeMap::new();
    for member in members {
        let name = format!("the etcd member {} ({:x})", member.name, member.id);
        match reached.remove(&member.id) {
            Some(channel) => drop(channels.insert(name, channel)),
            None => team.warn(format!("the data of {name} was not compared, because it is unreachable")),
        }
    }
    Ok(channels)
}

async fn hash(member: Channel, revision: i64) -> Result<DataHash> {
    match MaintenanceClient::new(member)
        .hash_kv(HashKvRequest { revision })
        .await
        .map(tonic::Response::into_inner)
    {
        Ok(reply) => Ok(DataHash { value: reply.hash, compact_revision: reply.compact_revision }),
        Err(status) if status.code() == tonic::Code::OutOfRange => {
            bail!(
                "the datastore was compacted while the members' data was being compared: repeat the command"
            )
        }
        Err(status) => bail!("a member cannot hash its data: {}", status.message()),
    }
}

fn judge(hashes: &Hashes) -> Verdict {
    let Some(newest) = hashes.values().map(|hash| hash.compact_revision).max() else { return Verdict::Equal };
    if hashes.values().any(|hash| hash.compact_revision != newest) {
        return Verdict::Compacted(newest);
    }
    let votes = |hash: &DataHash| hashes.values().filter(|other| *other == hash).count();
    let Some(majority) = hashes.values().find(|hash| 2 * votes(hash) > hashes.len()) else {
        return Verdict::NoMajority;
    };
    let others =
        Vec::from_iter(hashes.iter().filter(|(_, hash)| *hash != majority).map(|(name, _)| name.clone()));
    if others.is_empty() { Verdict::Equal } else { Verdict::Minority(others) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_differ_from_the_majority_are_named() {
        // Each pair is the hash and the compact revision of one member, in the order a, b, c.
        for (members, expected) in [
            (&[][..], Verdict::Equal),
            (&[(1, 5), (1, 5), (1, 5)], Verdict::Equal),
            (&[(2, 5), (1, 5), (1, 5)], Verdict::Minority(vec!["a".to_owned()])),
            (&[(1, 5), (2, 5)], Verdict::NoMajority),
            (&[(1, 5), (2, 5), (3, 5)], Verdict::NoMajority),
            (&[(1, 5), (2, 9), (1, 5)], Verdict::Compacted(9)),
        ] {
            let hashes =
                members.iter().map(|&(value, compact_revision)| DataHash { value, compact_revision });
            assert_eq!(
                judge(&["a", "b", "c"].map(str::to_owned).into_iter().zip(hashes).collect()),
                expected,
                "{members:?}"
            );
        }
    }
}
