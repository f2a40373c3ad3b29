//! The state machine, which evaluates commands in order and returns their replies and a batch of their effects.
//!
//! One process evaluates a command, and the other processes only apply its effects (`mvcc::State::absorb`). There is no clock, no
//! randomness, and no I/O except loading values. The driver calls this module, which calls `txn` to evaluate the KV commands.

use crate::auth::{Access, AccountChange, Accounts, Caller, Refusal};
use crate::batch::{
    Answered, Batch, Changesets, Record, Release, RequestId, Row, SessionChange, TTL_MAX_SECONDS,
};
use crate::mvcc::State;
use crate::mvcc::range::Values;
use crate::permit;
use crate::txn::{COMPARED_BYTES_MAX, EvaluateError, KEYS_READ_MAX, REPLY_BYTES_MAX, Transaction};
use crate::values::{ReadError, Recent};
use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, AuthenticateResponse, CompactionResponse,
    DeleteRangeRequest, DeleteRangeResponse, DowngradeResponse, LeaseGrantResponse, LeaseRevokeResponse,
    PutRequest, PutResponse, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
    alarm_request::AlarmAction, request_op::Request, response_op::Response,
};
use proto::mvccpb::KeyValue;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Largest reply that is replicated with the effects of its command, so that a retried request can get the same reply.
pub const KEPT_REPLY_BYTES_MAX: usize = 4 << 10;

/// Most memory that the tombstones of one step may take, when a large lease is revoked in steps.
const REVOKED_BYTES_MAX: usize = 2 << 20;

/// A request that must be ordered. It has already passed the checks that need no state.
#[derive(Clone, Debug)]
pub enum Command {
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    /// The request is shared with the request handler, which logs slow requests in full.
    Txn(Arc<TxnRequest>),
    Compact {
        revision: i64,
    },
    LeaseGrant {
        id: i64,
        ttl: i64,
    },
    LeaseRevoke {
        id: i64,
    },
    /// Revokes an expired lease, unless its id has been granted again since.
    LeaseExpire {
        id: i64,
        grant: u64,
    },
    /// Stores the remaining time of leases. A lease is skipped if its id has been granted again in the meantime.
    LeaseCheckpoint(Vec<Checkpoint>),
    Alarm(AlarmRequest),
    Accounts(AccountChange),
    /// A login whose password was verified while the accounts were at `auth_revision`.
    Authenticate {
        user: String,
        token_prefix: String,
        auth_revision: u64,
    },
    /// Begins a downgrade, or ends it if `target` is `None`.
    Downgrade {
        target: Option<Release>,
    },
    /// Sets the peer URLs of a store that has only one member.
    PeerUrls(Arc<[String]>),
}

/// The reply to a command. It has a protobuf encoding, so that it can survive a change of leader.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Reply {
    #[prost(message, tag = "1")]
    Put(PutResponse),
    #[prost(message, tag = "2")]
    DeleteRange(DeleteRangeResponse),
    #[prost(message, tag = "3")]
    Txn(TxnResponse),
    #[prost(message, tag = "4")]
    Compact(CompactionResponse),
    #[prost(message, tag = "5")]
    LeaseGrant(LeaseGrantResponse),
    #[prost(message, tag = "6")]
    LeaseRevoke(LeaseRevokeResponse),
    #[prost(message, tag = "7")]
    Alarm(AlarmResponse),
    #[prost(message, tag = "8")]
    Accounts(ResponseHeader),
    #[prost(message, tag = "9")]
    Authenticate(AuthenticateResponse),
    #[prost(message, tag = "10")]
    Downgrade(DowngradeResponse),
    /// Reply to a command that returns nothing.
    #[prost(message, tag = "11")]
    Done(()),
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireReply {
    #[prost(oneof = "Reply", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11")]
    reply: Option<Reply>,
}

impl Command {
    /// Size in bytes of the data that the client sent.
    pub fn bytes(&self) -> usize {
        match self {
            Command::Put(request) => request.encoded_len(),
            Command::DeleteRange(request) => request.encoded_len(),
            Command::Txn(request) => request.encoded_len(),
            Command::PeerUrls(urls) => urls.iter().map(String::len).sum(),
            Command::LeaseCheckpoint(leases) => size_of_val(leases.as_slice()),
            Command::Accounts(change) => change.bytes(),
            Command::Authenticate { user, token_prefix, .. } => user.len() + token_prefix.len(),
            Command::Compact { .. }
            | Command::LeaseGrant { .. }
            | Command::LeaseRevoke { .. }
            | Command::LeaseExpire { .. }
            | Command::Alarm(_)
            | Command::Downgrade { .. } => 0,
        }
    }

    /// Returns true if the command has done only one step of its work and must be repeated. `state` is the state after that step.
    pub fn is_unfinished(&self, state: &State) -> bool {
        let (Command::LeaseRevoke { id } | Command::LeaseExpire { id, .. }) = self else { return false };
        state.lease(*id).is_some_and(|granted| granted.left == 0)
    }

    /// Lowest `batch::LEVEL` that all members need in order to read the records that the command writes.
    pub fn level(&self) -> u32 {
        match self {
            Command::LeaseCheckpoint(_) => 2,
            _ => 1,
        }
    }
}

impl Reply {
    /// Encodes the reply, to be kept for a retry of the request. The result is empty if the reply is too large to keep.
    pub fn encoded(&self) -> Bytes {
        let reply = WireReply { reply: Some(self.clone()) };
        if reply.encoded_len() > KEPT_REPLY_BYTES_MAX { Bytes::new() } else { reply.encode_to_vec().into() }
    }

    /// Decodes a reply. Returns `None` if this release does not know its kind.
    pub fn decoded(bytes: Bytes) -> Option<Reply> {
        WireReply::decode(bytes).ok()?.reply
    }

    /// The header, which says at which revision and term the command took effect.
    pub fn header_mut(&mut self) -> Option<&mut ResponseHeader> {
        match self {
            Reply::Put(response) => response.header.as_mut(),
            Reply::DeleteRange(response) => response.header.as_mut(),
            Reply::Txn(response) => response.header.as_mut(),
            Reply::Compact(response) => response.header.as_mut(),
            Reply::LeaseGrant(response) => response.header.as_mut(),
            Reply::LeaseRevoke(response) => response.header.as_mut(),
            Reply::Alarm(response) => response.header.as_mut(),
            Reply::Accounts(header) => Some(header),
            Reply::Authenticate(response) => response.header.as_mut(),
            Reply::Downgrade(response) => response.header.as_mut(),
            Reply::Done(()) => None,
        }
    }

    /// Memory taken by the keys and values in the reply.
    pub fn value_bytes(&self) -> usize {
        match self {
            Reply::Put(response) => response.prev_kv.as_ref().map_or(0, kv_bytes),
            Reply::DeleteRange(response) => response.prev_kvs.iter().map(kv_bytes).sum(),
            Reply::Txn(response) => txn_bytes(response),
            _ => 0,
        }
    }
}

fn kv_bytes(kv: &KeyValue) -> usize {
    size_of::<KeyValue>() + kv.key.len() + kv.value.len()
}

/// Memory of the keys and values in a reply.
pub fn range_bytes(response: &RangeResponse) -> usize {
    response.kvs.iter().map(kv_bytes).sum()
}

/// Memory of the keys and values in the reply to a transaction.
pub fn txn_bytes(response: &TxnResponse) -> usize {
    let bytes = |ResponseOp { response }: &ResponseOp| match response {
        Some(Response::ResponseRange(range)) => range_bytes(range),
        Some(Response::ResponsePut(put)) => put.prev_kv.as_ref().map_or(0, kv_bytes),
        Some(Response::ResponseDeleteRange(deleted)) => deleted.prev_kvs.iter().map(kv_bytes).sum(),
        Some(Response::ResponseTxn(nested)) => txn_bytes(nested),
        None => 0,
    };
    response.responses.iter().map(bytes).sum()
}

/// The remaining time of a lease, which `Command::LeaseCheckpoint` stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    pub id: i64,
    pub grant: u64,
    pub left_seconds: i64,
}

/// Reason why this process can't append to the log at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotNow {
    #[error("member {0:x} leads")]
    Leader(u64),
    #[error("no member leads")]
    NoLeader,
}

#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error("revision {requested} is already compacted")]
    Compacted { requested: i64 },
    #[error("revision {requested} is in the future")]
    Future { requested: i64 },
    #[error("lease {0} does not exist")]
    LeaseNotFound(i64),
    #[error("lease {0} exists")]
    LeaseExists(i64),
    #[error("a lease of {0} seconds is too long")]
    LeaseTtlTooLarge(i64),
    #[error("the request sets ignore_value or ignore_lease, but the key does not exist")]
    KeyNotFound,
    #[error("a downgrade is in progress")]
    DowngradeInProgress,
    #[error("the database is out of space")]
    NoSpace,
    #[error("a member is corrupt")]
    Corrupt,
    /// Nothing was changed.
    #[error("the reply would have more than {REPLY_BYTES_MAX} bytes")]
    ReplyTooLarge,
    /// Nothing was changed.
    #[error("the transaction would read more than {KEYS_READ_MAX} keys")]
    TooManyKeys,
    /// Nothing was changed.
    #[error("the transaction would compare more than {COMPARED_BYTES_MAX} bytes of values")]
    TooMuchCompared,
    /// The shared budget for replies is used up (see `budget`). Nothing was changed.
    #[error("the memory budget for replies is used up")]
    Busy,
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Read(#[from] ReadError),
    /// This process can't order the command at the moment.
    #[error(transparent)]
    NotNow(#[from] NotNow),
    /// Nothing was changed.
    #[error("the command's changes are too large for one log entry")]
    TooLarge,
    #[error("the outcome of the command is unknown")]
    Unresolved,
    #[error("a member runs an older release, which does not know the command")]
    OldMember,
}

impl From<EvaluateError<ReadError>> for ApplyError {
    fn from(error: EvaluateError<ReadError>) -> Self {
        use crate::mvcc::range::RangeError;
        match error {
            EvaluateError::LeaseNotFound(id) => ApplyError::LeaseNotFound(id),
            EvaluateError::KeyNotFound => ApplyError::KeyNotFound,
            EvaluateError::ReplyTooLarge => ApplyError::ReplyTooLarge,
            EvaluateError::TooManyKeys => ApplyError::TooManyKeys,
            EvaluateError::TooMuchCompared => ApplyError::TooMuchCompared,
            EvaluateError::Range(RangeError::Compacted { requested, .. }) => {
                ApplyError::Compacted { requested }
            }
            EvaluateError::Range(RangeError::Future { requested, .. }) => ApplyError::Future { requested },
            EvaluateError::Range(RangeError::Load(error)) | EvaluateError::Load(error) => {
                ApplyError::Read(error)
            }
        }
    }
}

/// Ids of the store and of this member, and the term of the newest leader that this member knows.
#[derive(Clone, Debug)]
pub struct Identity {
    pub cluster_id: u64,
    pub member_id: u64,
    pub term: Term,
}

/// The current raft term. Clones share the value, so they see it grow.
#[derive(Clone, Debug)]
pub struct Term(Arc<AtomicU64>);

impl Term {
    pub fn new(term: u64) -> Self {
        Term(Arc::new(term.into()))
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub fn set(&self, term: u64) {
        self.0.store(term, Ordering::Relaxed);
    }
}

impl Identity {
    pub fn header(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            revision,
            raft_term: self.term.get(),
        }
    }
}

pub struct Machine {
    pub state: State,
    /// Memory that the reply of the next command may take.
    pub reply_bytes_max: usize,
    /// The `batch::LEVEL` at which batches are encoded, and the size limit of an encoded batch. `None` if the log has no limit.
    pub encoding: Option<(u32, usize)>,
    /// Effects of the commands applied since the last `take_effects`.
    batch: Batch,
    changesets: Changesets,
    /// Memory of the rows of the batch.
    row_bytes: usize,
    /// Number of changes that the batch had before the last command.
    changes_before: usize,
}

/// Effects of commands.
#[derive(Debug, Default)]
pub struct Effects {
    pub batch: Arc<Batch>,
    /// Changes of the batch as watchers see them.
    pub changesets: Changesets,
}

impl Machine {
    pub fn new(state: State) -> Self {
        Machine {
            state,
            reply_bytes_max: REPLY_BYTES_MAX,
            encoding: None,
            batch: Batch::default(),
            changesets: Vec::new(),
            row_bytes: 0,
            changes_before: 0,
        }
    }

    /// Adds the reply to a forwarded request to the batch, so that it is replicated with the effects of its command.
    pub fn answered(&mut self, request: RequestId, reply: &Reply) {
        self.batch.answered.push(Answered { request, reply: reply.encoded() });
    }

    /// True if the last command changed anything.
    pub fn has_changed(&self) -> bool {
        self.batch.changes() > self.changes_before
    }

    /// Memory of the rows written since the last `take_effects`.
    pub fn row_bytes(&self) -> usize {
        self.row_bytes
    }

    pub fn take_effects(&mut self) -> Effects {
        self.row_bytes = 0;
        let batch = Batch { term: self.state.term, ..std::mem::take(&mut self.batch) };
        Effects { batch: Arc::new(batch), changesets: std::mem::take(&mut self.changesets) }
    }

    /// Rolls back to `state`, because the effects since then could not be stored.
    pub fn roll_back(&mut self, state: State) {
        *self = Machine::new(state);
    }

    pub fn apply<V>(
        &mut self,
        caller: &Caller,
        command: &Command,
        stored: &mut V,
    ) -> Result<Reply, ApplyError>
    where
        V: Values<Error = ReadError>,
    {
        self.changes_before = self.batch.changes();
        self.check_alarms(command)?;
        if self.state.auth.enabled {
            self.check_caller(caller, command)?;
        }
        match command {
            Command::Put(request) => {
                self.transact(stored, |txn| txn.put(request)).map(|mut response: PutResponse| {
                    response.header = self.header();
                    Reply::Put(response)
                })
            }
            Command::DeleteRange(request) => self.transact(stored, |txn| txn.delete_range(request)).map(
                |mut response: DeleteRangeResponse| {
                    response.header = self.header();
                    Reply::DeleteRange(response)
                },
            ),
            Command::Txn(request) => {
                self.transact(stored, |txn| txn.txn(request)).map(|mut response: TxnResponse| {
                    response.header = self.header();
                    Reply::Txn(response)
                })
            }
            Command::Compact { revision } => self.compact(*revision),
            Command::LeaseGrant { id, ttl } => self.grant(*id, *ttl),
            Command::LeaseRevoke { id } => self.revoke(*id, stored),
            Command::LeaseExpire { id, grant } => match self.state.lease(*id) {
                Some(granted) if granted.grant == *grant => self.revoke(*id, stored),
                _ => Err(ApplyError::LeaseNotFound(*id)),
            },
            Command::LeaseCheckpoint(leases) => Ok(self.checkpoint(leases)),
            Command::Alarm(request) => Ok(Reply::Alarm(self.alarm(request))),
            Command::Accounts(change) => self.change_accounts(change.clone()),
            Command::Authenticate { user, token_prefix, auth_revision } => {
                self.authenticate(user, token_prefix, *auth_revision)
            }
            Command::Downgrade { target } => self.downgrade(*target),
            Command::PeerUrls(urls) => Ok(self.change_peer_urls(urls)),
        }
    }

    /// Header with revision and term of the reply. `Store` adds the ids of the member that answers.
    fn header(&self) -> Option<ResponseHeader> {
        let State { revision, term, .. } = self.state;
        Some(ResponseHeader { revision, raft_term: term, ..ResponseHeader::default() })
    }

    fn set(&mut self, record: Record) {
        self.state.assign(&record);
        self.batch.records.push(record);
    }

    fn transact<V, T>(
        &mut self,
        stored: &mut V,
        evaluate: impl FnOnce(&mut Transaction<'_, Recent<'_, V>>) -> Result<T, EvaluateError<ReadError>>,
    ) -> Result<T, ApplyError>
    where
        V: Values<Error = ReadError>,
    {
        let mut values = Recent { rows: &self.batch.rows, stored };
        let mut transaction = Transaction::new(&mut self.state, &mut values).within(self.reply_bytes_max);
        let response = evaluate(&mut transaction)?;
        let (rows, changeset) = transaction.finish();
        if !rows.is_empty() {
            self.row_bytes += rows.iter().map(Row::bytes).sum::<usize>();
            match self.batch.rows.is_empty() {
                true => self.batch.rows = rows,
                false => self.batch.rows.extend(rows),
            }
            self.changesets.push(Arc::new(changeset));
        }
        Ok(response)
    }

    fn compact(&mut self, revision: i64) -> Result<Reply, ApplyError> {
        if revision <= self.state.compact_revision {
            return Err(ApplyError::Compacted { requested: revision });
        }
        if revision > self.state.revision {
            return Err(ApplyError::Future { requested: revision });
        }
        self.set(Record::CompactRevision(revision));
        self.set(Record::RevisionFloor(self.state.revision));
        Ok(Reply::Compact(CompactionResponse { header: self.header() }))
    }

    fn grant(&mut self, id: i64, ttl: i64) -> Result<Reply, ApplyError> {
        // The limit is checked here and not before the command is ordered, because etcd reports a raised alarm first.
        if ttl > TTL_MAX_SECONDS {
            return Err(ApplyError::LeaseTtlTooLarge(ttl));
        }
        if self.state.lease(id).is_some() {
            return Err(ApplyError::LeaseExists(id));
        }
        self.set(Record::LeaseGranted { id, ttl_seconds: ttl });
        Ok(Reply::LeaseGrant(LeaseGrantResponse { header: self.header(), id, ttl, error: String::new() }))
    }

    /// Deletes the keys of a lease in one revision, and then the lease.
    ///
    /// If the tombstones are too large for the log, only some keys are deleted, and the lease is marked as having no time left.
    /// The command is then repeated while [`Command::is_unfinished`] holds, and any later leader continues the revocation.
    fn revoke<V>(&mut self, id: i64, stored: &mut V) -> Result<Reply, ApplyError>
    where
        V: Values<Error = ReadError>,
    {
        let granted = self.state.lease(id).ok_or(ApplyError::LeaseNotFound(id))?;
        let fit = |keys: &Vec<Bytes>| {
            self.encoding.is_none_or(|(level, bytes_max)| Batch::tombstones_bytes(keys, level) <= bytes_max)
        };
        let (keys, has_more) = match (granted.left > 0).then(|| self.state.lease_keys(id)).filter(fit) {
            Some(all) => (all, false),
            None => self.state.first_lease_keys(id, REVOKED_BYTES_MAX),
        };
        self.transact(stored, |txn| {
            txn.delete_keys(keys);
            Ok(())
        })?;
        self.set(match has_more {
            true => Record::LeaseCheckpoint { id, ttl_seconds: granted.ttl, left_seconds: 0 },
            false => Record::LeaseRevoked { id },
        });
        Ok(Reply::LeaseRevoke(LeaseRevokeResponse { header: self.header() }))
    }

    fn checkpoint(&mut self, leases: &[Checkpoint]) -> Reply {
        for &Checkpoint { id, grant, left_seconds } in leases {
            if let Some(granted) =
                self.state.lease(id).filter(|granted| granted.grant == grant && granted.left > 0)
            {
                self.set(Record::LeaseCheckpoint { id, ttl_seconds: granted.ttl, left_seconds });
            }
        }
        Reply::Done(())
    }

    fn alarm(&mut self, request: &AlarmRequest) -> AlarmResponse {
        let wanted = |alarm: i32| request.alarm == AlarmType::None as i32 || request.alarm == alarm;
        let (member_id, alarm) = (request.member_id, request.alarm);
        let concerned: Vec<(u64, i32)> = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => {
                self.state.alarms.iter().copied().filter(|(_, alarm)| wanted(*alarm)).collect()
            }
            Ok(AlarmAction::Activate) if request.alarm != AlarmType::None as i32 => {
                self.set(Record::AlarmRaised { member_id, alarm });
                vec![(member_id, alarm)]
            }
            Ok(AlarmAction::Deactivate) if self.state.alarms.contains(&(member_id, alarm)) => {
                self.set(Record::AlarmCleared { member_id, alarm });
                vec![(member_id, alarm)]
            }
            _ => Vec::new(),
        };
        let alarms =
            concerned.into_iter().map(|(member_id, alarm)| AlarmMember { member_id, alarm }).collect();
        AlarmResponse { header: self.header(), alarms }
    }

    fn change_accounts(&mut self, change: AccountChange) -> Result<Reply, ApplyError> {
        let mut accounts = Accounts::clone(&self.state.auth);
        let touched = accounts.apply(change)?;
        self.state.auth = Arc::new(accounts);
        self.batch.records.extend(touched.records);
        self.batch.sessions.extend(touched.ended);
        Ok(Reply::Accounts(self.header().expect("there is always one")))
    }

    fn authenticate(
        &mut self,
        user: &str,
        token_prefix: &str,
        auth_revision: u64,
    ) -> Result<Reply, ApplyError> {
        self.state.auth.login(user)?;
        if auth_revision != self.state.auth.revision {
            // The password may have changed since it was verified.
            return Err(Refusal::OldRevision.into());
        }
        let token = format!("{token_prefix}.{}", self.state.next_location);
        self.batch.sessions.push(SessionChange::Begin { token: token.clone(), user: user.to_owned() });
        Ok(Reply::Authenticate(AuthenticateResponse { header: self.header(), token }))
    }

    fn check_caller(&self, caller: &Caller, command: &Command) -> Result<(), Refusal> {
        let state = &self.state;
        match command {
            Command::Put(request) => permit::put(state, caller, request),
            Command::DeleteRange(request) => permit::delete_range(state, caller, request),
            Command::Txn(request) => permit::txn(state, caller, request),
            Command::LeaseRevoke { id } | Command::LeaseExpire { id, .. } => {
                permit::lease(state, caller, Access::Write, *id)
            }
            Command::LeaseGrant { .. } => state.auth.check_known(caller),
            Command::Alarm(request) if request.action == AlarmAction::Get as i32 => {
                state.auth.check_known(caller)
            }
            Command::Alarm(_)
            | Command::LeaseCheckpoint(_)
            | Command::Compact { .. }
            | Command::Accounts(_)
            | Command::Downgrade { .. }
            | Command::PeerUrls(_) => state.auth.check_root(caller),
            Command::Authenticate { .. } => Ok(()),
        }
    }

    fn downgrade(&mut self, target: Option<Release>) -> Result<Reply, ApplyError> {
        if target.is_some() && self.state.downgrade.is_some() {
            return Err(ApplyError::DowngradeInProgress);
        }
        if target != self.state.downgrade {
            self.set(Record::Downgrade(target));
        }
        Ok(Reply::Downgrade(DowngradeResponse { header: self.header(), version: String::new() }))
    }

    fn change_peer_urls(&mut self, urls: &Arc<[String]>) -> Reply {
        self.set(Record::PeerUrls(urls.clone()));
        Reply::Done(())
    }

    /// Refuses a command that a raised alarm forbids. NOSPACE forbids commands that grow the store, and CORRUPT forbids every
    /// change of keys and leases.
    fn check_alarms(&self, command: &Command) -> Result<(), ApplyError> {
        if self.state.alarms.is_empty() {
            return Ok(());
        }
        let raised = |wanted: AlarmType| self.state.alarms.iter().any(|(_, alarm)| *alarm == wanted as i32);
        let changes = match command {
            Command::Alarm(_)
            | Command::Accounts(_)
            | Command::Authenticate { .. }
            | Command::Downgrade { .. }
            | Command::PeerUrls(_) => false,
            Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_) => true,
            Command::Compact { .. } | Command::LeaseGrant { .. } => true,
            Command::LeaseRevoke { .. } | Command::LeaseExpire { .. } | Command::LeaseCheckpoint(_) => true,
        };
        if raised(AlarmType::Corrupt) && changes {
            return Err(ApplyError::Corrupt);
        }
        let grows = match command {
            Command::Put(_) | Command::LeaseGrant { .. } => true,
            Command::Txn(request) => puts(request),
            _ => false,
        };
        if grows && raised(AlarmType::Nospace) {
            return Err(ApplyError::NoSpace);
        }
        Ok(())
    }
}

fn puts(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|RequestOp { request }| match request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(nested)) => puts(nested),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Version;

    /// A source of values for tests whose commands read no value.
    struct Nothing;

    impl Values for Nothing {
        type Error = ReadError;

        fn load(&mut self, versions: &[Version]) -> Result<Vec<Bytes>, ReadError> {
            assert!(versions.is_empty());
            Ok(Vec::new())
        }
    }

    fn apply(machine: &mut Machine, command: Command) -> Result<Reply, ApplyError> {
        machine.apply(&Caller::Server, &command, &mut Nothing)
    }

    #[test]
    fn a_lease_that_was_granted_anew_outlives_the_expiry_of_the_old_one() {
        let mut machine = Machine::new(State::default());
        apply(&mut machine, Command::LeaseGrant { id: 7, ttl: 60 }).unwrap();
        let old = machine.state.lease(7).unwrap().grant;
        apply(&mut machine, Command::LeaseRevoke { id: 7 }).unwrap();
        apply(&mut machine, Command::LeaseGrant { id: 7, ttl: 60 }).unwrap();
        let late = apply(&mut machine, Command::LeaseExpire { id: 7, grant: old });
        assert!(matches!(late, Err(ApplyError::LeaseNotFound(7))), "{late:?}");
        let new = machine.state.lease(7).unwrap().grant;
        apply(&mut machine, Command::LeaseExpire { id: 7, grant: new }).unwrap();
        assert!(machine.state.lease(7).is_none());
    }

    #[test]
    fn the_weight_of_a_command_is_the_size_of_its_request() {
        const LONG: usize = 1 << 20;
        let (name, key) = ("x".repeat(LONG), Bytes::from(vec![b'x'; LONG]));
        let delete = DeleteRangeRequest { key: key.clone(), ..Default::default() };
        let operation = RequestOp { request: Some(Request::RequestDeleteRange(delete.clone())) };
        let txn = TxnRequest { success: vec![operation], ..Default::default() };
        for command in [
            Command::Put(PutRequest { key: key.clone(), ..Default::default() }),
            Command::DeleteRange(delete),
            Command::Txn(txn.into()),
            Command::Accounts(AccountChange::AddRole { name: name.clone() }),
            Command::Accounts(AccountChange::RevokePermission {
                role: String::new(),
                key,
                range_end: Bytes::new(),
            }),
            Command::Authenticate { user: name.clone(), token_prefix: String::new(), auth_revision: 1 },
            Command::PeerUrls([name].into()),
        ] {
            assert!(command.bytes() >= LONG, "{} bytes", command.bytes());
        }
    }

    #[test]
    fn a_large_reply_is_not_replicated() {
        let reply = |len| {
            let kv = KeyValue { value: vec![b'x'; len].into(), ..Default::default() };
            Reply::Put(PutResponse { prev_kv: Some(kv), ..Default::default() })
        };
        assert_eq!(Reply::decoded(reply(9).encoded()), Some(reply(9)));
        assert_eq!(reply(KEPT_REPLY_BYTES_MAX).encoded(), Bytes::new());
    }

    #[test]
    fn a_lease_is_revoked_in_steps_only_if_it_is_too_large_for_the_log() {
        for (bytes_max, revisions) in [(5 << 20, 1), (3 << 20, 2)] {
            let mut machine = Machine::new(State::default());
            machine.encoding = Some((3, bytes_max));
            apply(&mut machine, Command::LeaseGrant { id: 7, ttl: 60 }).unwrap();
            for first in 1..=4 {
                let put = PutRequest { key: vec![first; 1 << 20].into(), lease: 7, ..Default::default() };
                apply(&mut machine, Command::Put(put)).unwrap();
            }
            let (revoke, before) = (Command::LeaseRevoke { id: 7 }, machine.state.revision);
            while apply(&mut machine, revoke.clone()).is_ok() && revoke.is_unfinished(&machine.state) {}
            let state = &machine.state;
            assert_eq!((state.revision - before, state.keys(), state.lease(7)), (revisions, 0, None));
        }
    }
}
