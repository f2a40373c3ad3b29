//! The commands that a client can send to a server, expressed in etcd's gRPC messages.
//!
//! The requests are etcd's own messages, so every request that a client can send can be expressed; their revisions and
//! lease ids may be symbols (see [`crate::symbol`]). [`crate::parse`] and [`crate::print`] convert from and to text.

use proto::authpb::Permission;
use proto::etcdserverpb::{
    AlarmRequest, AuthUserAddRequest, CompactionRequest, DeleteRangeRequest, DowngradeRequest,
    LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest,
};

#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    Range(RangeRequest),
    RangeStream(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    LeaseGrant(LeaseGrantRequest),
    LeaseRevoke(i64),
    LeaseKeepAlive(i64),
    LeaseTimeToLive(LeaseTimeToLiveRequest),
    LeaseList,
    Stream(StreamCommand),
    Status,
    Hash,
    HashKv(i64),
    Alarm(AlarmRequest),
    Defragment,
    MoveLeader(u64),
    Downgrade(DowngradeRequest),
    MemberList {
        linearizable: bool,
    },
    Auth(AuthCommand),
    /// Stop the server with SIGTERM and start it again on its data.
    Restart,
    /// Stop the server with SIGKILL and start it again on its data.
    Kill,
}

/// Commands for watch streams. Each stream has a name, and is opened by the first watch on it.
#[derive(Clone, Debug, PartialEq)]
pub enum StreamCommand {
    Watch {
        stream: String,
        request: WatchCreateRequest,
    },
    Cancel {
        stream: String,
        id: i64,
    },
    Progress {
        stream: String,
    },
    /// Show the next responses one by one, as they were sent.
    Expect {
        stream: String,
        responses: usize,
    },
    /// Show the next events, grouped by watch, regardless of how the server has split them into responses.
    Events {
        stream: String,
        events: usize,
    },
    /// Wait until every stream has delivered all its events, then show them as `Events` does.
    Sync,
    /// Drop the stream. On etcd, closing only the sending side would not end the stream.
    Close {
        stream: String,
    },
}

impl StreamCommand {
    /// The stream that the command applies to. `None` means all streams.
    pub fn stream(&self) -> Option<&str> {
        match self {
            Self::Watch { stream, .. }
            | Self::Cancel { stream, .. }
            | Self::Progress { stream }
            | Self::Expect { stream, .. }
            | Self::Events { stream, .. }
            | Self::Close { stream } => Some(stream),
            Self::Sync => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum AuthCommand {
    Enable,
    Disable,
    Status,
    /// Authenticate, and send the token with everything that follows.
    Login {
        name: String,
        password: String,
    },
    /// Send no token any more.
    Logout,
    UserAdd(AuthUserAddRequest),
    UserGet(String),
    UserList,
    UserDelete(String),
    UserPassword {
        name: String,
        password: String,
    },
    UserGrant {
        user: String,
        role: String,
    },
    UserRevoke {
        user: String,
        role: String,
    },
    RoleAdd(String),
    RoleGet(String),
    RoleList,
    RoleDelete(String),
    RoleGrant {
        role: String,
        permission: Option<Permission>,
    },
    RoleRevoke {
        role: String,
        key: bytes::Bytes,
        range_end: bytes::Bytes,
    },
}
