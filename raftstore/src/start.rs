//! Start of a member: creates a cluster, joins a cluster, or continues with the log in the directory.
//!
//! The steps are ordered so that a crash between any two of them leaves a directory from which the same start succeeds.

pub use crate::compat::start::*;

use crate::identity::{Identity, cluster_id};
use crate::log::{self, Condition, Contents, Damage, Kind, Log, OpenError, Owner, Record, Vote};
use crate::machine::{
    Applied, FOUNDING_INDEX, FOUNDING_TERM, History, Position, checkpoint, needed, place, quarantine_record,
    vote_record,
};
use crate::membership::{Change, Member, Membership};
use crate::network::connection::ConnectError;
use crate::network::roster::{self, Roster};
use crate::network::tls::Tls;
use crate::socket::Listener;
use crate::vfs::Vfs;
use bytes::Bytes;
use futures::future::join_all;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How a member starts in an empty directory. It is ignored if the directory already has a log.
#[derive(Clone, Debug, PartialEq)]
pub enum Start {
    /// Continue with the log in the directory. Fail if the directory is empty.
    Existing,
    /// Create a cluster with these members (the founders). Every founder must be given the same members, in any order.
    Found { id: u64, members: Vec<Member> },
    /// Join a cluster that has already added this member.
    Join { id: u64, cluster: u64, members: Vec<Member> },
    /// Like `Join`, for a member that knows only its own peer URLs and those of some other members. It asks those members for
    /// the membership.
    Ask { peer_urls: Vec<String>, others: Vec<String> },
}

/// Time to wait for another member's roster (its list of members). The election timeout is added to this time, because that
/// timeout is set higher where connections are slow.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// The network settings that a member needs to talk to the other members before it has started.
pub struct PeerNetwork<'a> {
    pub tls: Option<&'a Tls>,
    pub listeners: &'a [Listener],
    pub election: Duration,
}

#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Log(#[from] OpenError),
    #[error(
        "{damage}: if there are other members, remove this member from the cluster (`etcdctl member remove {member:x}`, or `k0s etcd \
         leave --peer-address ADDRESS`) and join again with an empty data directory. If this is the only member, restore a backup"
    )]
    Unrepairable { damage: Damage, member: u64 },
    #[error("{dir} contains no raft log: create a cluster or join one")]
    Empty { dir: String },
    #[error(
        "the raft log in {dir} is gone, but the member has taken part in a cluster: remove the member from the cluster, empty the \
         directory, and join again"
    )]
    Lost { dir: String },
    #[error(
        "{dir} was prepared to join a cluster, so it cannot be used to create a new cluster: join with a new token, or empty the directory"
    )]
    Joining { dir: String },
    #[error("the data of this member is lost, and no other member has it: restore a backup")]
    Alone,
    #[error(
        "this member has not received the cluster's data yet, so force-new-cluster would make an empty cluster: start the member without that setting"
    )]
    NothingReceived,
    #[error("member {0:x} is not in the list of members")]
    NotListed(u64),
    #[error(
        "member {0:x} has already been bootstrapped, and its data is gone: remove it from the cluster, and add it again"
    )]
    Bootstrapped(u64),
    #[error("no member of the cluster answers at {urls}: {error}")]
    NoAnswer { urls: String, error: ConnectError },
    #[error("the cluster has no member at {0}: add this member first, with `etcdctl member add`")]
    NotAdded(String),
}

/// Marks a directory as joining a cluster. From now on the directory can't be used to create a cluster, not even after a crash.
pub fn mark_joining(vfs: &impl Vfs) -> io::Result<()> {
    match Identity::read(vfs)? {
        Some(_) => Ok(()),
        None => Identity::Joining.write(vfs),
    }
}

impl Start {
    /// Asks the other members for the facts that this member needs to join them, or to create a cluster with them.
    ///
    /// Fails if this member has taken part in the cluster before but has lost its log. Such a member has forgotten its votes and
    /// the entries that it confirmed, so writes could get lost.
    pub async fn resolve(self, vfs: &impl Vfs, network: &PeerNetwork<'_>) -> Result<Start, PrepareError> {
        let identity = Identity::read(vfs)?;
        if let Start::Found { id, members } = &self
            && identity.is_none()
        {
            check_unknown(*id, members, network).await?;
        }
        let Start::Ask { peer_urls, others } = self else { return Ok(self) };
        if matches!(identity, Some(Identity::Member(_))) {
            return Ok(Start::Existing);
        }
        let answer = roster::ask(&others, network.tls).await;
        let roster = answer.map_err(|error| PrepareError::NoAnswer { urls: others.join(", "), error })?;
        let member =
            roster.member_at(&peer_urls).ok_or_else(|| PrepareError::NotAdded(peer_urls.join(", ")))?;
        if member.has_started() {
            return Err(PrepareError::Bootstrapped(member.id));
        }
        Ok(Start::Join { id: member.id, cluster: roster.cluster, members: roster.membership.members })
    }
}

/// Refuses to create a cluster in which this member has taken part before. Unreachable members are assumed to be starting too.
async fn check_unknown(
    id: u64,
    members: &[Member],
    PeerNetwork { tls, listeners, election }: &PeerNetwork<'_>,
) -> Result<(), PrepareError> {
    let others = members.iter().filter(|member| member.id != id);
    let knows = |Roster { membership, .. }: &Roster| membership.member(id).is_some_and(Member::has_started);
    let answers = tokio::select! {
        answers = rosters(others, *tls, *election) => answers,
        never = roster::refuse_while_starting(listeners, *tls) => match never {},
    };
    if answers.iter().any(knows) { Err(PrepareError::Bootstrapped(id)) } else { Ok(()) }
}

/// Asks members which cluster they are in. Returns the answers that come in time.
async fn rosters(
    members: impl Iterator<Item = &Member>,
    tls: Option<&Tls>,
    election: Duration,
) -> Vec<Roster> {
    let asked = members
        .map(|member| tokio::time::timeout(ANSWER_MAX + election, roster::ask(&member.peer_urls, tls)));
    join_all(asked).await.into_iter().flatten().flatten().collect()
}

pub struct Prepared<V: Vfs> {
    pub owner: Owner,
    pub log: Log<V>,
    pub contents: Contents<V::File>,
    /// Members that the command line names.
    given: Vec<Member>,
}

impl<V: Vfs> Prepared<V> {
    /// The membership after all changes that the log still has, committed or not.
    fn members(&self) -> io::Result<Arc<Membership>> {
        let Contents { start, entries, hole, .. } = &self.contents;
        if start.membership.is_empty() {
            return Ok(Arc::new(Membership::new(self.given.clone())));
        }
        let before = hole.iter().flat_map(|hole| &hole.entries);
        Ok(History::replay(start, before.chain(entries).map(|slot| (start.index, slot)))?.latest())
    }

    /// True if other members have the same data. If this member's log is damaged, the others must also form a quorum without it,
    /// because it doesn't vote until it has recovered everything that it may have confirmed.
    pub fn has_others(&self) -> bool {
        self.members().is_ok_and(|members| {
            let others = members.voters().filter(|member| member.id != self.owner.member);
            members.members.len() > 1 && (self.contents.hole.is_none() || others.count() >= members.quorum())
        })
    }

    /// True if enough other members are running to elect a leader. Only then may a member with a damaged log discard its data.
    pub async fn others_answer(&self, tls: Option<&Tls>, election: Duration) -> bool {
        let Ok(members) = self.members() else { return false };
        let others = members.voters().filter(|member| member.id != self.owner.member);
        let answers = rosters(others, tls, election).await;
        let same = answers.iter().filter(|roster| roster.cluster == self.owner.cluster);
        same.count() >= members.quorum()
    }

    /// Returns the damage to the log, if [`repair`] cannot fix it. `state` is the last entry that the state machine has applied.
    pub fn damage(&self, state: Applied) -> Option<&Damage> {
        self.contents.hole.as_ref().filter(|_| repairs(self, state).is_err()).map(|hole| &hole.damage)
    }

    /// Writes the records, and reads the log again.
    fn with(self, vfs: V, records: &[Record]) -> Result<Prepared<V>, PrepareError> {
        let Prepared { owner, mut log, given, .. } = self;
        log.write(records)?;
        let segment_bytes = log.segment_bytes();
        drop(log);
        let (log, contents) = Log::open_with(vfs, owner, segment_bytes)?;
        Ok(Prepared { owner, log, contents, given })
    }
}

/// Opens the member's log, creating it first if the directory is new.
pub fn prepare<V: Vfs>(vfs: V, start: &Start, segment_bytes: usize) -> Result<Prepared<V>, PrepareError> {
    let dir = vfs.describe("");
    let identity = Identity::read(&vfs)?;
    let owner = match (identity, start) {
        (Some(Identity::Member(owner)), _) => owner,
        (_, Start::Existing | Start::Ask { .. }) => return Err(PrepareError::Empty { dir }),
        (Some(Identity::Joining), Start::Found { .. }) => return Err(PrepareError::Joining { dir }),
        (None, Start::Found { id, members }) => Owner { cluster: cluster_id(members), member: *id },
        (_, Start::Join { id, cluster, .. }) => Owner { cluster: *cluster, member: *id },
    };
    let joins = matches!(start, Start::Join { .. }) && !matches!(identity, Some(Identity::Member(_)));
    let opened = match Log::open_with(vfs.clone(), owner, segment_bytes) {
        Err(OpenError::Foreign { owner: earlier, .. }) if joins => {
            remove_unfinished(&vfs, earlier, segment_bytes)?;
            Log::open_with(vfs.clone(), owner, segment_bytes)
        }
        opened => opened,
    };
    let (mut log, contents) = opened?;
    let given = match start {
        Start::Found { members, .. } | Start::Join { members, .. } => members.clone(),
        Start::Existing | Start::Ask { .. } => Vec::new(),
    };
    let begun = !contents.start.membership.is_empty();
    if identity == Some(Identity::Member(owner)) {
        // The identity file is written after the log's first records, so a crash cannot explain an identity with an empty log.
        let is_lost = !begun && contents.hole.is_none();
        return if is_lost {
            Err(PrepareError::Lost { dir })
        } else {
            Ok(Prepared { owner, log, contents, given })
        };
    }
    if let Some(hole) = contents.hole.filter(|_| !begun) {
        return Err(PrepareError::Unrepairable { damage: hole.damage, member: owner.member });
    }
    if !begun {
        log.write(&first_records(owner.member, start)?)?;
    }
    Identity::Member(owner).write(&vfs)?;
    let (log, contents) = log.reopen()?;
    Ok(Prepared { owner, log, contents, given })
}

/// Removes the log that an interrupted join left before it wrote the identity file, because the next join can use another
/// member id. The log is kept if the member has voted or received anything from a leader.
fn remove_unfinished<V: Vfs>(vfs: &V, owner: Owner, segment_bytes: usize) -> Result<(), PrepareError> {
    let (_, contents) = Log::open_with(vfs.clone(), owner, segment_bytes)?;
    let is_unused = contents.vote.term == 0 && contents.start.index == 0 && contents.entries.is_empty();
    if is_unused && contents.hole.is_none() && contents.incoming.is_none() {
        log::remove(vfs)?;
    }
    Ok(())
}

/// Repairs a log that has lost entries to damage. Entries that the state machine has applied aren't needed. The leader sends the
/// other lost entries again, and the member doesn't vote until it has them, because it may have confirmed them.
///
/// # Errors
/// When no other member has the lost entries, or when records other than entries are lost. See [`begin_anew`].
pub fn repair<V: Vfs>(vfs: V, prepared: Prepared<V>, state: Applied) -> Result<Prepared<V>, PrepareError> {
    let records = repairs(&prepared, state)?;
    let Some(hole) = &prepared.contents.hole else { return Ok(prepared) };
    tracing::warn!(damage = %hole.damage, "repairing the raft log");
    prepared.with(vfs, &records)
}

/// Records that repair the log, if it is damaged.
fn repairs<V: Vfs>(prepared: &Prepared<V>, state: Applied) -> Result<Vec<Record>, PrepareError> {
    let Prepared { owner, contents, .. } = prepared;
    let Some(hole) = &contents.hole else { return Ok(Vec::new()) };
    let unrepairable = || PrepareError::Unrepairable { damage: hole.damage.clone(), member: owner.member };
    if !hole.repairable {
        return Err(unrepairable());
    }
    let applied = place(&contents.start, state);
    let before = || (hole.first..).zip(&hole.entries).take_while(|(index, _)| *index < hole.goes_on);
    let after = || contents.entries.iter().zip(hole.goes_on..).map(|(slot, index)| (index, slot));
    let known = before()
        .chain(after())
        .filter(|(index, _)| (contents.start.index + 1..=applied.index).contains(index));
    // Among the applied entries, only the damaged entry may be missing. A second missing entry could be a membership change. That
    // change would never be restored, because the state machine is already past it.
    let missing = applied.index.saturating_sub(contents.start.index) - known.clone().count() as u64;
    if missing > 1 {
        return Err(unrepairable());
    }
    let membership = History::replay(&contents.start, known)?.latest();
    let alone = membership.members.len() == 1;
    let last = after().chain(before()).map(|(index, _)| index).max().unwrap_or(0).max(contents.vote.commit);
    let at = Position { index: applied.index, term: applied.term, membership };
    let vote = vote_record(contents.vote);
    let nothing_lost =
        !contents.entries.is_empty() && hole.goes_on <= applied.index + 1 && applied.index <= last;
    if !nothing_lost && (alone || applied.index < contents.start.index) {
        return Err(unrepairable());
    }
    let quarantine = if alone { 0 } else { contents.quarantine.max(last + 1) };
    let condition = Condition { state: Some(state.index), quarantine, ..Condition::default() };
    let kind = if nothing_lost { Kind::Start } else { Kind::Reset };
    let mut records = vec![checkpoint(kind, &at, condition), vote, quarantine_record(quarantine)];
    if !nothing_lost {
        let kept = before().filter(|(index, _)| *index > applied.index).enumerate();
        for (_, (index, slot)) in
            kept.take_while(|(number, (index, _))| *index == applied.index + 1 + *number as u64)
        {
            records.push(Record { kind: slot.kind, term: slot.term, index, payload: slot.place.read()? });
        }
    }
    Ok(records)
}

/// Resets the log, because the state machine's data is lost or the log is too damaged. The leader then sends a snapshot, as to a
/// new member. This member doesn't vote until it has everything that it may have confirmed.
///
/// # Errors
/// When no other member has the data.
pub fn begin_anew<V: Vfs>(vfs: V, prepared: Prepared<V>) -> Result<Prepared<V>, PrepareError> {
    if !prepared.has_others() {
        return Err(PrepareError::Alone);
    }
    let at = Position { index: 0, term: 0, membership: prepared.members()? };
    let Contents { vote, vote_is_lost, quarantine, reached, .. } = prepared.contents;
    let quarantine = reached.max(quarantine);
    let start = checkpoint(Kind::Reset, &at, Condition { quarantine, vote_is_lost, ..Condition::default() });
    let mut records = vec![start, quarantine_record(quarantine)];
    if !vote_is_lost {
        // Write the vote only if it is certain, because a vote record implies that no newer vote was lost.
        records.push(vote_record(Vote { commit: 0, ..vote }));
    }
    prepared.with(vfs, &records)
}

/// Makes this member the only member, for `--force-new-cluster`. Everything in its log counts as committed, and the other
/// members are removed. It is meant for a cluster that has lost its quorum for good.
///
/// # Errors
/// When the member is still joining. On its own, it would serve an empty store under the cluster's id.
pub fn force_new_cluster<V: Vfs>(
    vfs: V,
    prepared: Prepared<V>,
    state: u64,
) -> Result<Prepared<V>, PrepareError> {
    let Prepared { owner, contents, .. } = &prepared;
    let last = contents.start.index + contents.entries.len() as u64;
    if last == 0 {
        return Err(PrepareError::NothingReceived);
    }
    let applied = state.clamp(contents.start.index, last);
    let membership = History::read(contents, last)?.latest();
    let alone =
        membership.after(&Change::Keep(owner.member)).map_err(|_| PrepareError::NotListed(owner.member))?;
    let terms = [contents.start.term].into_iter().chain(contents.entries.iter().map(|slot| slot.term));
    let term =
        terms.into_iter().nth((applied - contents.start.index) as usize).expect("the index was clamped");
    let start = Position { index: applied, term, membership: Arc::new(alone) };
    // If the state machine lacks entries that were purged from the log, its state must not count as complete.
    let state = Some(state.max(needed(&contents.start)));
    let mut records = vec![checkpoint(Kind::Start, &start, Condition { state, ..Condition::default() })];
    // Membership changes that the state machine hasn't applied would bring members back, so empty entries replace them.
    let unapplied =
        (contents.start.index + 1..).zip(&contents.entries).skip_while(|(index, _)| *index <= applied);
    for (index, slot) in unapplied.skip_while(|(_, slot)| slot.kind != Kind::Change) {
        let payload = if slot.kind == Kind::Change { Bytes::new() } else { slot.place.read()? };
        records.push(Record { kind: Kind::Entry, term: slot.term, index, payload });
    }
    prepared.with(vfs, &records)
}

fn first_records(id: u64, start: &Start) -> Result<Vec<Record>, PrepareError> {
    let (index, term, members) = match start {
        Start::Existing | Start::Ask { .. } => unreachable!("only a directory with an identity starts so"),
        Start::Found { members, .. } => (FOUNDING_INDEX, FOUNDING_TERM, members),
        // The leader sends a snapshot with the state and the real membership. Until then, `members` only supplies the addresses.
        Start::Join { members, .. } => (0, 0, members),
    };
    if !members.iter().any(|member| member.id == id) {
        return Err(PrepareError::NotListed(id));
    }
    let membership = Arc::new(Membership::new(members.clone()));
    let vote = vote_record(Vote { term, member: 0, commit: index });
    Ok(vec![checkpoint(Kind::Reset, &Position { index, term, membership }, Condition::default()), vote])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::disk::SimDisk;
    use crate::sim::random::Random;
    use crate::vfs::VfsFile;

    const SEGMENT_BYTES: usize = 8 << 10;

    fn members(ids: &[u64]) -> Vec<Member> {
        ids.iter().map(|id| Member { id: *id, ..Member::default() }).collect()
    }

    fn join(id: u64) -> Start {
        Start::Join { id, cluster: 1, members: members(&[1, id]) }
    }

    #[test]
    fn a_joiner_that_was_killed_at_any_moment_can_join_with_another_id() {
        for operations in 0.. {
            let disk = SimDisk::default();
            mark_joining(&disk).unwrap();
            disk.fail_after(operations);
            let killed = prepare(disk.clone(), &join(2), SEGMENT_BYTES).is_err();
            disk.fail_after(u32::MAX);
            let owner = prepare(disk, &join(3), SEGMENT_BYTES).unwrap().owner;
            if owner.member == 2 {
                assert!(operations > 5 && killed, "the identity is the last thing that is written");
                return;
            }
        }
    }

    #[test]
    fn a_log_with_a_vote_is_never_removed() {
        let disk = SimDisk::default();
        let earlier = Owner { cluster: 1, member: 2 };
        let (mut log, _) = Log::open_with(disk.clone(), earlier, SEGMENT_BYTES).unwrap();
        log.write(&first_records(2, &join(2)).unwrap()).unwrap();
        log.write(&[vote_record(Vote { term: 1, member: 1, commit: 0 })]).unwrap();
        let refused = prepare(disk, &join(3), SEGMENT_BYTES);
        assert!(
            matches!(refused, Err(PrepareError::Log(OpenError::Foreign { owner, .. })) if owner == earlier)
        );
    }

    #[test]
    fn a_forced_cluster_does_not_go_on_without_the_data_that_the_log_has_forgotten() {
        let disk = SimDisk::default();
        let start = Start::Found { id: 1, members: members(&[1, 2]) };
        let mut log = prepare(disk.clone(), &start, SEGMENT_BYTES).unwrap().log;
        let membership = Arc::new(Membership::new(members(&[1, 2])));
        log.write(&[checkpoint(
            Kind::Start,
            &Position { index: 5, term: 1, membership },
            Condition::default(),
        )])
        .unwrap();
        let prepared = prepare(disk.clone(), &start, SEGMENT_BYTES).unwrap();
        let forced = force_new_cluster(disk, prepared, 0).unwrap();
        assert_eq!(forced.contents.start.index, 5);
        assert_eq!(place(&forced.contents.start, Applied::default()), Applied::default());
    }

    #[test]
    fn a_member_that_begins_anew_knows_what_it_had_confirmed_after_any_power_failure() {
        let start = Start::Found { id: 1, members: members(&[1, 2, 3]) };
        for seed in 0..500 {
            let disk = SimDisk::default();
            let mut log = prepare(disk.clone(), &start, SEGMENT_BYTES).unwrap().log;
            let payload = Bytes::from(vec![7; seed as usize]);
            log.write(&[Record { kind: Kind::Entry, term: 1, index: 2, payload }]).unwrap();
            let prepared = prepare(disk.clone(), &start, SEGMENT_BYTES).unwrap();
            // Only a part of the write reaches the disk.
            disk.fail_after(1);
            assert!(begin_anew(disk.clone(), prepared).is_err());
            disk.crash(&mut Random::new(seed));
            let Contents { entries, quarantine, .. } = prepare(disk, &start, SEGMENT_BYTES).unwrap().contents;
            assert!(entries.len() == 1 || quarantine == 2, "seed {seed}");
        }
    }

    #[test]
    fn a_repair_lets_no_member_vote_earlier_than_the_one_before() {
        let disk = SimDisk::default();
        let start = Start::Found { id: 1, members: members(&[1, 2, 3]) };
        let mut log = prepare(disk.clone(), &start, SEGMENT_BYTES).unwrap().log;
        let payload = b"a payload on a bad sector";
        log.write(&[quarantine_record(50)]).unwrap();
        for index in 2..4 {
            log.write(&[Record { kind: Kind::Entry, term: 1, index, payload: payload[..].into() }]).unwrap();
        }
        let file = disk.open("0000000000000001.log").unwrap();
        let mut bytes = vec![0; SEGMENT_BYTES];
        file.read_at(0, &mut bytes).unwrap();
        let at = bytes.windows(payload.len()).position(|bytes| bytes == payload).unwrap();
        file.write_at(at as u64, b"A").unwrap();
        let damaged = prepare(disk.clone(), &start, SEGMENT_BYTES).unwrap();
        assert!(damaged.contents.hole.is_some());
        assert_eq!(repair(disk, damaged, Applied::default()).unwrap().contents.quarantine, 50);
    }

    #[test]
    fn a_joiner_without_data_cannot_be_forced_to_go_on_alone() {
        let disk = SimDisk::default();
        let prepared = prepare(disk.clone(), &join(2), SEGMENT_BYTES).unwrap();
        assert!(matches!(force_new_cluster(disk, prepared, 0), Err(PrepareError::NothingReceived)));
    }
}
