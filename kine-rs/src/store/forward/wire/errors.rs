//! The encoding of the leader's errors. An error has a number, from which the receiver makes the same typed error again.
//!
//! An error also carries the gRPC status for the client. A receiver that does not know the number passes that status on, so a
//! release can add errors.

use crate::apply::{ApplyError, NotNow};
use crate::auth::Refusal;
use crate::backend::interface::ReadError;
use crate::store::{ProposeError, Unavailable};
use prost::Message;
use raftstore::ProposeChangeError;
use raftstore::membership::ChangeError;
use tonic::{Code, Status};

/// The error number of the first entry of `REFUSALS`. The other entries are numbered consecutively.
const FIRST_REFUSAL: u32 = 100;
/// Only append to this list.
const REFUSALS: [Refusal; 18] = [
    Refusal::NoRootUser,
    Refusal::NoRootRole,
    Refusal::UserExists,
    Refusal::NoUserName,
    Refusal::UserNotFound,
    Refusal::RoleExists,
    Refusal::NoRoleName,
    Refusal::RoleNotFound,
    Refusal::NoPermission,
    Refusal::WrongPassword,
    Refusal::PasswordOfNoPasswordUser,
    Refusal::Denied,
    Refusal::RoleNotGranted,
    Refusal::PermissionNotGranted,
    Refusal::NotEnabled,
    Refusal::OldRevision,
    Refusal::InvalidToken,
    Refusal::InvalidManagement,
];

#[derive(Clone, PartialEq, Message)]
pub struct WireError {
    /// 0: the error has only a status.
    #[prost(uint32, tag = "1")]
    pub(super) number: u32,
    /// The revision, lease, member or row that the error names.
    #[prost(int64, tag = "2")]
    subject: i64,
    #[prost(string, tag = "3")]
    detail: String,
    #[prost(int32, tag = "4")]
    code: i32,
    #[prost(string, tag = "5")]
    message: String,
}

impl WireError {
    fn of(number: u32) -> Self {
        WireError { number, ..WireError::default() }
    }

    fn about(number: u32, subject: i64) -> Self {
        WireError { subject, ..WireError::of(number) }
    }

    fn with(number: u32, detail: &str) -> Self {
        WireError { detail: detail.to_owned(), ..WireError::of(number) }
    }
}

impl From<ProposeError> for WireError {
    fn from(error: ProposeError) -> Self {
        let typed = match &error {
            ProposeError::TooMany => WireError::of(1),
            // The outcome is unknown, because a stopping store also drops commands that are in its log already.
            ProposeError::Stopped | ProposeError::Unanswered => WireError::of(2),
            ProposeError::Unavailable(_) => WireError::of(3),
            ProposeError::Apply(error) => of_command(error),
            ProposeError::Change(error) => of_change(error),
            ProposeError::Relayed { .. } => WireError::of(0),
        };
        let status = Status::from(error);
        WireError { code: status.code() as i32, message: status.message().to_owned(), ..typed }
    }
}

fn of_command(error: &ApplyError) -> WireError {
    match error {
        ApplyError::NotNow(NotNow::NoLeader) => WireError::of(10),
        ApplyError::NotNow(NotNow::Leader(id)) => WireError::about(11, *id as i64),
        ApplyError::Unresolved => WireError::of(12),
        ApplyError::Busy => WireError::of(13),
        ApplyError::Compacted { requested } => WireError::about(14, *requested),
        ApplyError::Future { requested } => WireError::about(15, *requested),
        ApplyError::LeaseNotFound(id) => WireError::about(16, *id),
        ApplyError::LeaseExists(id) => WireError::about(17, *id),
        ApplyError::LeaseTtlTooLarge(ttl) => WireError::about(18, *ttl),
        ApplyError::KeyNotFound => WireError::of(19),
        ApplyError::DowngradeInProgress => WireError::of(20),
        ApplyError::NoSpace => WireError::of(21),
        ApplyError::Corrupt => WireError::of(22),
        ApplyError::ReplyTooLarge => WireError::of(23),
        ApplyError::TooManyKeys => WireError::of(24),
        ApplyError::TooMuchCompared => WireError::of(25),
        ApplyError::TooLarge => WireError::of(26),
        ApplyError::OldMember => WireError::of(27),
        ApplyError::Read(ReadError::Gone(row)) => WireError::about(28, *row as i64),
        ApplyError::Read(ReadError::Io(detail)) => WireError::with(29, detail),
        ApplyError::Read(ReadError::Damaged(detail)) => WireError::with(30, detail),
        other => {
            let is_it = |refusal: &Refusal| matches!(other, ApplyError::Refused(found) if found == refusal);
            WireError::of(REFUSALS.iter().position(is_it).map_or(0, |at| FIRST_REFUSAL + at as u32))
        }
    }
}

fn of_change(error: &ProposeChangeError) -> WireError {
    match error {
        ProposeChangeError::NotLeader => WireError::of(50),
        ProposeChangeError::Lost => WireError::of(51),
        ProposeChangeError::Unknown => WireError::of(52),
        ProposeChangeError::Pending => WireError::of(53),
        ProposeChangeError::NotStarted => WireError::of(54),
        ProposeChangeError::Unhealthy => WireError::of(55),
        ProposeChangeError::TooManyLearners => WireError::of(56),
        ProposeChangeError::NotCaughtUp => WireError::of(57),
        ProposeChangeError::Refused(ChangeError::IdExists(id)) => WireError::about(58, *id as i64),
        ProposeChangeError::Refused(ChangeError::Removed(id)) => WireError::about(59, *id as i64),
        ProposeChangeError::Refused(ChangeError::UrlExists(url)) => WireError::with(60, url),
        ProposeChangeError::Refused(ChangeError::NotFound(id)) => WireError::about(61, *id as i64),
        ProposeChangeError::Refused(ChangeError::NotLearner(id)) => WireError::about(62, *id as i64),
        ProposeChangeError::Refused(ChangeError::LastVoter) => WireError::of(63),
        _ => WireError::of(0),
    }
}

impl From<WireError> for ProposeError {
    fn from(WireError { number, subject, detail, code, message }: WireError) -> Self {
        let refused = |error: ChangeError| ProposeError::Change(error.into());
        match number {
            1 => ProposeError::TooMany,
            2 => ProposeError::Unanswered,
            3 => Unavailable.into(),
            10 => ApplyError::NotNow(NotNow::NoLeader).into(),
            11 => ApplyError::NotNow(NotNow::Leader(subject as u64)).into(),
            12 => ApplyError::Unresolved.into(),
            13 => ApplyError::Busy.into(),
            14 => ApplyError::Compacted { requested: subject }.into(),
            15 => ApplyError::Future { requested: subject }.into(),
            16 => ApplyError::LeaseNotFound(subject).into(),
            17 => ApplyError::LeaseExists(subject).into(),
            18 => ApplyError::LeaseTtlTooLarge(subject).into(),
            19 => ApplyError::KeyNotFound.into(),
            20 => ApplyError::DowngradeInProgress.into(),
            21 => ApplyError::NoSpace.into(),
            22 => ApplyError::Corrupt.into(),
            23 => ApplyError::ReplyTooLarge.into(),
            24 => ApplyError::TooManyKeys.into(),
            25 => ApplyError::TooMuchCompared.into(),
            26 => ApplyError::TooLarge.into(),
            27 => ApplyError::OldMember.into(),
            28 => ApplyError::Read(ReadError::Gone(subject as u64)).into(),
            29 => ApplyError::Read(ReadError::Io(detail)).into(),
            30 => ApplyError::Read(ReadError::Damaged(detail)).into(),
            50 => ProposeChangeError::NotLeader.into(),
            51 => ProposeChangeError::Lost.into(),
            52 => ProposeChangeError::Unknown.into(),
            53 => ProposeChangeError::Pending.into(),
            54 => ProposeChangeError::NotStarted.into(),
            55 => ProposeChangeError::Unhealthy.into(),
            56 => ProposeChangeError::TooManyLearners.into(),
            57 => ProposeChangeError::NotCaughtUp.into(),
            58 => refused(ChangeError::IdExists(subject as u64)),
            59 => refused(ChangeError::Removed(subject as u64)),
            60 => refused(ChangeError::UrlExists(detail)),
            61 => refused(ChangeError::NotFound(subject as u64)),
            62 => refused(ChangeError::NotLearner(subject as u64)),
            63 => refused(ChangeError::LastVoter),
            _ => match number.checked_sub(FIRST_REFUSAL).and_then(|at| REFUSALS.get(at as usize)) {
                Some(refusal) => (*refusal).into(),
                None => ProposeError::Relayed { code: Code::from(code), message },
            },
        }
    }
}
