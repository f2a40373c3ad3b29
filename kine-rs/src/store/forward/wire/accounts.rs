//! The encoding of a change of users and roles.

use crate::auth::AccountChange;
use bytes::Bytes;
use prost::{Enumeration, Message};
use proto::authpb::Permission;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
enum Kind {
    Enable = 1,
    Disable = 2,
    AddUser = 3,
    DeleteUser = 4,
    ChangePassword = 5,
    GrantRole = 6,
    RevokeRole = 7,
    AddRole = 8,
    DeleteRole = 9,
    GrantPermission = 10,
    RevokePermission = 11,
}

#[derive(Clone, PartialEq, Message)]
pub struct WireAccountChange {
    /// The kind of the change, as the number of a `Kind`.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(string, tag = "2")]
    user: String,
    #[prost(string, tag = "3")]
    role: String,
    #[prost(bytes = "bytes", optional, tag = "4")]
    password_hash: Option<Bytes>,
    #[prost(message, optional, tag = "5")]
    permission: Option<Permission>,
}

impl From<AccountChange> for WireAccountChange {
    fn from(change: AccountChange) -> Self {
        let of = |kind: Kind| Self { kind: kind as i32, ..Self::default() };
        match change {
            AccountChange::Enable => of(Kind::Enable),
            AccountChange::Disable => of(Kind::Disable),
            AccountChange::AddUser { name, password_hash } => {
                Self { user: name, password_hash, ..of(Kind::AddUser) }
            }
            AccountChange::DeleteUser { name } => Self { user: name, ..of(Kind::DeleteUser) },
            AccountChange::ChangePassword { name, password_hash } => {
                Self { user: name, password_hash: Some(password_hash), ..of(Kind::ChangePassword) }
            }
            AccountChange::GrantRole { user, role } => Self { user, role, ..of(Kind::GrantRole) },
            AccountChange::RevokeRole { user, role } => Self { user, role, ..of(Kind::RevokeRole) },
            AccountChange::AddRole { name } => Self { role: name, ..of(Kind::AddRole) },
            AccountChange::DeleteRole { name } => Self { role: name, ..of(Kind::DeleteRole) },
            AccountChange::GrantPermission { role, permission } => {
                Self { role, permission: Some(permission), ..of(Kind::GrantPermission) }
            }
            AccountChange::RevokePermission { role, key, range_end } => {
                let permission = Some(Permission { key, range_end, ..Permission::default() });
                Self { role, permission, ..of(Kind::RevokePermission) }
            }
        }
    }
}

impl WireAccountChange {
    /// `None`: this release does not know the change.
    pub fn into_change(self) -> Option<AccountChange> {
        let WireAccountChange { kind, user, role, password_hash, permission } = self;
        Some(match Kind::try_from(kind).ok()? {
            Kind::Enable => AccountChange::Enable,
            Kind::Disable => AccountChange::Disable,
            Kind::AddUser => AccountChange::AddUser { name: user, password_hash },
            Kind::DeleteUser => AccountChange::DeleteUser { name: user },
            Kind::ChangePassword => {
                AccountChange::ChangePassword { name: user, password_hash: password_hash? }
            }
            Kind::GrantRole => AccountChange::GrantRole { user, role },
            Kind::RevokeRole => AccountChange::RevokeRole { user, role },
            Kind::AddRole => AccountChange::AddRole { name: role },
            Kind::DeleteRole => AccountChange::DeleteRole { name: role },
            Kind::GrantPermission => AccountChange::GrantPermission { role, permission: permission? },
            Kind::RevokePermission => {
                let Permission { key, range_end, .. } = permission?;
                AccountChange::RevokePermission { role, key, range_end }
            }
        })
    }
}
