//! The Maintenance service: status, hashes, alarms, defragmentation, snapshots, downgrades, and leadership transfers.

use super::Api;
use super::blocking::blocking;
use super::details;
use super::error::{
    BAD_LEADER_TRANSFEREE, INVALID_DOWNGRADE_VERSION, NO_LEADER_IN_CLUSTER, NOT_LEADER_MEMBER,
    UNKNOWN_METHOD, WRONG_DOWNGRADE_VERSION,
};
use super::read::holding;
use crate::about::minor_release;
use crate::apply::{ApplyError, Command, Reply};
use crate::backend::interface::ReadError;
use crate::bbolt::Hasher;
use crate::metrics::Metrics;
use crate::mvcc::range::read_revision;
use crate::mvcc::{Release, State};
use crate::snapshot::{PIECE_BYTES_MAX, PinnedRows, Snapshot, image};
use crate::store::forward::Requester;
use crate::store::{Freshness, Store};
use bytes::Bytes;
use proto::etcdserverpb::downgrade_request::DowngradeAction;
use proto::etcdserverpb::maintenance_server::Maintenance;
use proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeInfo, DowngradeRequest,
    DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest,
    MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
    alarm_request::AlarmAction,
};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

/// Size of a snapshot's messages. etcd uses 32 KiB, with which clients need a third more time for the download.
const SNAPSHOT_BLOB_BYTES: usize = 256 << 10;
/// Interval at which a transfer of the leadership looks for the new leader.
const LEADER_LOOKED_UP_EVERY: Duration = Duration::from_millis(10);
/// Memory that a snapshot needs while it is sent: the current piece of the file, the next two pieces, the rows from which the
/// pieces are built, and the connection's buffer.
const SNAPSHOT_BYTES: usize = 4 * PIECE_BYTES_MAX + (1 << 20);

/// A member's role in its raft group and its position in the log. A store that is not replicated reports itself as the leader,
/// and reports its rows as if they were log entries.
pub struct Place {
    pub leader: u64,
    pub committed: u64,
    pub applied: u64,
    pub term: u64,
    pub is_learner: bool,
}

impl Place {
    pub fn of(store: &Store, view: &State) -> Self {
        let own = store.identity().member_id;
        match store.group() {
            None => Place {
                leader: own,
                committed: view.next_location,
                applied: view.next_location,
                term: view.term,
                is_learner: false,
            },
            Some(group) => {
                let status = group.status();
                Place {
                    leader: status.leader,
                    committed: status.committed,
                    applied: status.delivered,
                    term: status.term,
                    is_learner: store.is_learner(),
                }
            }
        }
    }
}

/// Hands the leadership to another voter, and waits until that voter leads or the client gives up.
async fn transfer_leadership(
    group: &raftstore::Handle,
    target: u64,
) -> Result<Response<MoveLeaderResponse>, Status> {
    if group.status().leader != group.member_id() {
        return Err(Status::failed_precondition(NOT_LEADER_MEMBER));
    }
    if !group.membership().voters().any(|member| member.id == target && !member.is_witness()) {
        return Err(Status::failed_precondition(BAD_LEADER_TRANSFEREE));
    }
    while group.status().leader != target {
        // Repeat the request, because the leader abandons a transfer that takes longer than an election.
        group.transfer_leadership(target);
        tokio::time::sleep(LEADER_LOOKED_UP_EVERY).await;
    }
    Ok(Response::new(MoveLeaderResponse { header: None }))
}

#[tonic::async_trait]
impl Maintenance for Api {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let get = request.get_ref().action == AlarmAction::Get as i32;
        let requester =
            if get { self.known_requester(&request).await? } else { self.root_requester(&request).await? };
        match self.store.propose(requester, Command::Alarm(request.into_inner())).await? {
            Reply::Alarm(response) => Ok(Response::new(response)),
            other => unreachable!("an alarm is answered with an alarm, not {other:?}"),
        }
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        self.known_caller(&request)?;
        let size = self.store.size().await?;
        let view = self.store.view();
        let identity = self.store.identity();
        let (mut raised, mut metadata) = (Vec::new(), MetadataMap::new());
        for (member, alarm) in self.store.alarms(&view) {
            raised.push(format!("memberID:{member} alarm:{}", crate::about::alarm_name(alarm)));
            details::add_alarm(&mut metadata, alarm);
        }
        raised.extend(self.store.write_outage());
        let place = Place::of(&self.store, &view);
        let no_leader = (place.leader == 0).then(|| NO_LEADER_IN_CLUSTER.to_owned());
        let status = StatusResponse {
            header: Some(identity.header(view.revision)),
            version: self.about.version.clone(),
            db_size: size.allocated as i64,
            db_size_in_use: size.in_use as i64,
            leader: place.leader,
            raft_index: place.committed,
            raft_applied_index: place.applied,
            raft_term: place.term,
            errors: no_leader.into_iter().chain(raised).collect(),
            is_learner: place.is_learner,
            storage_version: view
                .downgrade
                .map_or_else(|| minor_release(&self.about.version), |target| format!("{target}.0")),
            db_size_quota: self.limits.quota_reported(),
            downgrade_info: Some(view.downgrade.map_or_else(DowngradeInfo::default, |target| {
                DowngradeInfo { enabled: true, target_version: format!("{target}.0") }
            })),
        };
        Ok(Response::from_parts(metadata, status, Default::default()))
    }

    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        self.root_caller(&request)?;
        self.store.defragment().await?;
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        self.root_caller(&request)?;
        let started = Instant::now();
        let response = self.hash_upto(0).await?;
        self.store.metrics().upkeep.hash_seconds.observe(started.elapsed().as_secs_f64());
        Ok(Response::new(HashResponse { header: response.header, hash: response.hash }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        self.root_caller(&request)?;
        let started = Instant::now();
        let response = self.hash_upto(request.into_inner().revision).await?;
        self.store.metrics().upkeep.hash_rev_seconds.observe(started.elapsed().as_secs_f64());
        Ok(Response::new(response))
    }

    type SnapshotStream = Pin<Box<dyn futures::Stream<Item = Result<SnapshotResponse, Status>> + Send>>;

    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        self.root_caller(&request)?;
        let taken = self.store.replies().take(SNAPSHOT_BYTES).await?;
        let (view, pin) = self.store.pin(None);
        let image = image(&view, self.store.identity(), &self.about, self.recorded_members(&view));
        let revision = view.revision;
        let source = PinnedRows { view, pin, reader: self.store.reader().clone() };
        let snapshot = blocking(move || Ok(Snapshot::plan(source, &image)?)).await?;
        let sent = stream(snapshot, minor_release(&self.about.version), self.store.metrics().clone());
        let sent: Self::SnapshotStream = Box::pin(sent);
        let mut response = holding(sent, Some(taken));
        response.metadata_mut().insert(crate::snapshot::REVISION_HEADER, revision.into());
        Ok(response)
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        self.root_caller(&request)?;
        let target = request.into_inner().target_id;
        if let Some(group) = self.store.group() {
            return transfer_leadership(group, target).await;
        }
        if target != self.store.identity().member_id {
            return Err(Status::failed_precondition(BAD_LEADER_TRANSFEREE));
        }
        // The only member is the leader already. As in etcd, the response has no header if no transfer was needed.
        Ok(Response::new(MoveLeaderResponse { header: None }))
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        let view = self.store.read(Freshness::Linearizable).await?;
        // Validating a downgrade proposes no command, so the caller's permissions must be checked here.
        self.root_caller(&request)?;
        let requester = self.requester(&request)?;
        let DowngradeRequest { action, version } = request.into_inner();
        let before = view.downgrade.map_or_else(|| release(&self.about.version), |target| target.to_string());
        let mut response = match DowngradeAction::try_from(action) {
            Ok(DowngradeAction::Validate) => {
                self.downgrade_target(&version)?;
                if view.downgrade.is_some() {
                    return Err(ApplyError::DowngradeInProgress.into());
                }
                DowngradeResponse { header: Some(self.store.header(view.revision)), ..Default::default() }
            }
            Ok(DowngradeAction::Enable) => {
                let target = Some(self.downgrade_target(&version)?);
                self.change_downgrade(requester, target).await?
            }
            Ok(DowngradeAction::Cancel) => self.change_downgrade(requester, None).await?,
            Err(_) => return Err(Status::unknown(UNKNOWN_METHOD)),
        };
        response.version = before;
        Ok(Response::new(response))
    }
}

impl Api {
    /// Parses the target of a downgrade, which must be the minor release before the reported etcd version.
    fn downgrade_target(&self, version: &str) -> Result<Release, Status> {
        let target =
            parse_release(version).ok_or_else(|| Status::invalid_argument(WRONG_DOWNGRADE_VERSION))?;
        let one_above = Release { minor: target.minor.saturating_add(1), ..target };
        if one_above.to_string() == release(&self.about.version) {
            Ok(target)
        } else {
            Err(Status::invalid_argument(INVALID_DOWNGRADE_VERSION))
        }
    }

    async fn change_downgrade(
        &self,
        requester: Requester,
        target: Option<Release>,
    ) -> Result<DowngradeResponse, Status> {
        match self.store.propose(requester, Command::Downgrade { target }).await? {
            Reply::Downgrade(response) => Ok(response),
            other => unreachable!("a downgrade is answered with a downgrade, not {other:?}"),
        }
    }

    async fn hash_upto(&self, requested: i64) -> Result<HashKvResponse, Status> {
        if let Some(compacted) = self.store.compacted_at(requested)
            && let Ok(hash) = compacted.hash.await
        {
            let header = Some(self.store.header(self.store.view().revision));
            let (compact_revision, hash_revision) = (compacted.compact_revision, compacted.revision);
            return Ok(HashKvResponse { header, hash, compact_revision, hash_revision });
        }
        let (view, pin) = self.store.pin(None);
        // As in etcd, a negative revision gives the hash of an empty key space.
        let revision = if requested < 0 { requested } else { read_revision::<ReadError>(&view, requested)? };
        let (compact_revision, current) = (view.compact_revision, view.revision);
        let hash = self.store.hash(view, revision, pin).await?;
        let header = Some(self.store.header(current));
        Ok(HashKvResponse { header, hash, compact_revision, hash_revision: revision })
    }
}

/// The messages of a snapshot: the snapshot file in blobs, then its digest. If the client stops reading, the work pauses, and
/// after a while the snapshot fails (see `server::http2::stalls` and `pin::Pin`).
fn stream(
    snapshot: Snapshot,
    version: String,
    metrics: Arc<Metrics>,
) -> impl futures::Stream<Item = Result<SnapshotResponse, Status>> + Send {
    async_stream::try_stream! {
        let started = Instant::now();
        let mut remaining_bytes = snapshot.file_len();
        let message = |remaining_bytes, blob| SnapshotResponse {
            header: None,
            remaining_bytes,
            blob,
            version: version.clone(),
        };
        // The next piece is built while the current one is sent.
        let make = |mut snapshot: Snapshot| {
            tokio::spawn(blocking(move || {
                let piece = snapshot.piece()?;
                Ok((snapshot, piece))
            }))
        };
        let mut making = make(snapshot);
        let mut hasher = Hasher::default();
        loop {
            let made = making.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
            let (snapshot, piece) = made?;
            let Some(piece) = piece else { break };
            making = make(snapshot);
            let mut piece = Bytes::from(piece);
            while !piece.is_empty() {
                let blob = piece.split_to(piece.len().min(SNAPSHOT_BLOB_BYTES));
                remaining_bytes -= blob.len() as u64;
                // Hash the blob on this runtime thread. Hashing costs only as much as encrypting the blob, which this thread also does.
                hasher.update(&blob);
                yield message(remaining_bytes, blob);
            }
        }
        yield message(0, hasher.finish().to_vec().into());
        metrics.upkeep.snapshot_seconds.observe(started.elapsed().as_secs_f64());
    }
}

/// `3.7.1` -> `3.7`.
fn release(version: &str) -> String {
    let full = minor_release(version);
    full.strip_suffix(".0").unwrap_or(&full).to_owned()
}

/// `3.6` or `3.6.2` -> 3.6, as etcd reads the target of a downgrade.
fn parse_release(version: &str) -> Option<Release> {
    let mut parts = version.split('.');
    let major = parts.next()?.parse().ok()?;
    let minor = parts.next()?.parse().ok()?;
    if let Some(patch) = parts.next() {
        patch.parse::<u32>().ok()?;
    }
    parts.next().is_none().then_some(Release { major, minor })
}
