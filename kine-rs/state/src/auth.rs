//! Users, roles and permissions, with the semantics of etcd.
//!
//! `Accounts` holds the users, the roles and the flag that enables auth. It is part of the state machine: only ordered commands
//! change it, and readers see it through a view. A write is checked when it is applied, and a read is checked against the view
//! that it reads, so no permission is used after it was revoked. Nothing here is random, because passwords are hashed and tokens
//! are generated before a command is ordered. While auth is off, nothing is checked.
//!
//! Called by `apply` (changes), `permit` (permissions) and `api` (tokens). Error texts and gRPC codes are in `status`.

mod accounts;
mod change;
mod intervals;

pub use accounts::Accounts;
pub use change::{AccountChange, Touched};

use std::sync::Arc;

/// The user and the role that may do everything.
pub const ROOT: &str = "root";

/// The caller for whom a request or a command is carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// The server itself, such as when a lease expires. It may do everything.
    Server,
    /// A caller without a user name. It may do everything while authentication is off.
    Nobody,
    User {
        name: Arc<str>,
        /// Revision of the accounts at the login.
        auth_revision: u64,
    },
}

/// Kind of access to a range of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// Reason why a caller or a change of the accounts is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("auth cannot be enabled without a user named root")]
    NoRootUser,
    #[error("auth cannot be enabled while the user root does not have the role root")]
    NoRootRole,
    #[error("the user exists")]
    UserExists,
    #[error("no user is named")]
    NoUserName,
    #[error("the user does not exist")]
    UserNotFound,
    #[error("the role exists")]
    RoleExists,
    #[error("no role is named")]
    NoRoleName,
    #[error("the role does not exist")]
    RoleNotFound,
    #[error("no permission is given")]
    NoPermission,
    #[error("wrong user or password")]
    WrongPassword,
    #[error("the user cannot log in with a password")]
    PasswordOfNoPasswordUser,
    #[error("permission denied")]
    Denied,
    #[error("the user does not have the role")]
    RoleNotGranted,
    #[error("the role does not have the permission")]
    PermissionNotGranted,
    #[error("auth is not enabled")]
    NotEnabled,
    #[error("the login is older than the last change of users and roles")]
    OldRevision,
    #[error("the token is not valid")]
    InvalidToken,
    #[error("the permission's key range is invalid, or the change would take away root's access")]
    InvalidManagement,
}
