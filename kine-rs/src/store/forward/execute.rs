//! Serves a request on the leader, for the leader's own client or for a client of another member. A store without a raft
//! group serves all requests here.
//!
//! Permissions are checked against this member's state. The driver checks a command when it evaluates it, and this file checks
//! all other requests. Operations are counted here, so they appear in the leader's metrics.

use super::request::{LeaderAnswer, LeaderRequest, Origin};
use crate::apply::{ApplyError, Command, NotNow, Reply};
use crate::auth::{Access, Caller, Refusal};
use crate::permit;
use crate::store::driver::{AnswerAt, WriteReply};
use crate::store::hashed::Hashed;
use crate::store::progress::Progress;
use crate::store::{Freshness, ProposeError, Store};
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use raftstore::membership::{Change, Membership};
use std::sync::Arc;

impl Store {
    pub(super) async fn execute(
        &self,
        caller: Result<Caller, Refusal>,
        request: LeaderRequest,
        origin: Option<&Origin>,
    ) -> Result<LeaderAnswer, ProposeError> {
        let caller = match caller {
            Ok(caller) => caller,
            Err(refusal) if request.is_repeatable() => return Err(refusal.into()),
            // An earlier attempt of this request may have taken effect, and may have made the token invalid.
            Err(refusal) => return Err(unless_repeated(refusal.into(), origin)),
        };
        Ok(match request {
            LeaderRequest::Command(Command::Alarm(alarm), _) if alarm.action == AlarmAction::Get as i32 => {
                let reply = Reply::Alarm(Box::pin(self.list_alarms(caller, alarm)).await?);
                LeaderAnswer::Reply(WriteReply { reply, held: None })
            }
            LeaderRequest::Command(command, answer_at) => {
                LeaderAnswer::Reply(self.run_command(caller, command, answer_at, origin).await?)
            }
            LeaderRequest::Renew(renewal) => LeaderAnswer::Renewed(self.renew(&caller, renewal).await?),
            LeaderRequest::TimeToLive(asked) => {
                LeaderAnswer::TimeToLive(Box::pin(self.look_up_lease(&caller, asked)).await?)
            }
            LeaderRequest::Members => {
                self.view().auth.check_known(&caller)?;
                // After a start, the last changes may not have been applied yet.
                self.read(Freshness::Linearizable).await?;
                LeaderAnswer::Members(self.own_group()?.membership())
            }
            LeaderRequest::ChangeMembers(change) => {
                LeaderAnswer::Members(Box::pin(self.run_change(&caller, change, origin)).await?)
            }
            LeaderRequest::Progress => LeaderAnswer::Progress(Progress::here(self.own_group()?)),
            LeaderRequest::Hash => LeaderAnswer::Hash(Box::pin(Hashed::here(self, None)).await),
        })
    }

    async fn run_command(
        &self,
        caller: Caller,
        command: Command,
        answer_at: AnswerAt,
        origin: Option<&Origin>,
    ) -> Result<WriteReply, ProposeError> {
        if !self.fits(&command, origin) {
            return Err(match Box::pin(self.raise_no_space(origin)).await {
                error @ ProposeError::Apply(ApplyError::NoSpace) => unless_repeated(error, origin),
                error => error,
            });
        }
        let is_of_client = caller != Caller::Server;
        let answered = self.order(caller, command, answer_at, origin.map(|origin| origin.forwarded)).await?;
        let operations = &self.metrics().operations;
        match &answered.reply {
            _ if !is_of_client => {}
            Reply::Put(_) => operations.puts.inc(),
            Reply::DeleteRange(_) => operations.deletes.inc(),
            Reply::Txn(response) => operations.count_txn(&response.responses),
            _ => {}
        }
        Ok(answered)
    }

    /// Lists the raised alarms, including the alarms for full disks, which are not part of the replicated state.
    async fn list_alarms(
        &self,
        caller: Caller,
        request: AlarmRequest,
    ) -> Result<AlarmResponse, ProposeError> {
        let wanted = request.alarm;
        let header = match self.order(caller, Command::Alarm(request), AnswerAt::Commit, None).await {
            Ok(mut answered) => answered.reply.header_mut().copied(),
            // Alarms can be listed on a full disk, too, because the list shows why writes are refused.
            Err(ProposeError::Apply(ApplyError::NoSpace)) => Some(self.header(self.view().revision)),
            Err(error) => return Err(error),
        };
        let is_wanted = |alarm: i32| wanted == AlarmType::None as i32 || wanted == alarm;
        let raised = self.alarms_of_members(&self.view()).into_iter().filter(|(_, alarm)| is_wanted(*alarm));
        let alarms = raised.map(|(member_id, alarm)| AlarmMember { member_id, alarm }).collect();
        Ok(AlarmResponse { header, alarms })
    }

    async fn renew(
        &self,
        caller: &Caller,
        LeaseKeepAliveRequest { id }: LeaseKeepAliveRequest,
    ) -> Result<LeaseKeepAliveResponse, ProposeError> {
        let view = self.view();
        if view.auth.enabled {
            view.auth.check_known(caller)?;
            permit::lease(&view, caller, Access::Write, id)?;
        }
        // Build the header first, because its revision must not be newer than the renewal.
        let header = Some(self.header(view.revision));
        drop(view);
        let ttl = self.renew_lease(id).await?.unwrap_or(0);
        if ttl > 0 {
            self.metrics().leases.renewed.inc();
        }
        Ok(LeaseKeepAliveResponse { header, id, ttl })
    }

    async fn look_up_lease(
        &self,
        caller: &Caller,
        LeaseTimeToLiveRequest { id, keys }: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, ProposeError> {
        self.view().auth.check_known(caller)?;
        let view = self.read(Freshness::Linearizable).await?;
        if !self.serves_requests() {
            // Another member is the leader and has confirmed the read. Refuse the request, because only the leader knows the lease
            // deadlines.
            return Err(ApplyError::NotNow(NotNow::NoLeader).into());
        }
        if keys && view.auth.enabled {
            permit::lease(&view, caller, Access::Read, id)?;
        }
        let header = Some(self.header(view.revision));
        Ok(match self.lease_time(id).await? {
            Some(remaining) => LeaseTimeToLiveResponse {
                header,
                id,
                ttl: remaining.seconds,
                granted_ttl: remaining.granted,
                keys: if keys { view.lease_keys(id) } else { Vec::new() },
            },
            None => LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() },
        })
    }

    async fn run_change(
        &self,
        caller: &Caller,
        change: Change,
        origin: Option<&Origin>,
    ) -> Result<Arc<Membership>, ProposeError> {
        self.view().auth.check_root(caller)?;
        let group = self.own_group()?;
        let result = group.change(change.clone()).await;
        let members = group.membership();
        // An earlier attempt of the request may have succeeded before the previous leader failed.
        let result = if is_repeated(origin) && members.shows(&change) { Ok(()) } else { result };
        if let (Change::Promote(_), Some(metrics)) = (&change, self.member_metrics()) {
            match &result {
                Ok(()) => metrics.promotions.inc(),
                Err(error) => {
                    let reason = tonic::Status::from(ProposeError::Change(error.clone()));
                    metrics.refused_promotions.with_label_values(&[reason.message()]).inc();
                }
            }
        }
        result?;
        Ok(members)
    }

    /// The raft group, for a request about its members.
    fn own_group(&self) -> Result<&raftstore::Handle, ProposeError> {
        self.group().ok_or(ApplyError::NotNow(NotNow::NoLeader).into())
    }
}

fn is_repeated(origin: Option<&Origin>) -> bool {
    origin.is_some_and(|origin| origin.forwarded.is_repeated)
}

/// The error for a write that is refused before the driver has checked for an earlier attempt. If the write is a retry, the
/// earlier attempt may have taken effect.
fn unless_repeated(error: ProposeError, origin: Option<&Origin>) -> ProposeError {
    if is_repeated(origin) { ApplyError::Unresolved.into() } else { error }
}
