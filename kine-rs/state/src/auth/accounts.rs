//! Users and roles, and whether they are enforced.
//!
//! Invariants: `reach` of an account is the union of what its roles permit; role names of a user are sorted and unique;
//! `revision` grows with every change except turning auth on. Records hold etcd's own protobuf messages, so snapshots can carry
//! these messages unchanged.

use super::intervals::Intervals;
use super::{Access, Caller, ROOT, Refusal};
use crate::batch::Record;
use bytes::Bytes;
use proto::authpb::permission::Type;
use proto::authpb::{Permission, Role, User};
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
pub struct Accounts {
    pub enabled: bool,
    /// Counts the changes of the accounts, starting at 1.
    pub revision: u64,
    pub(super) users: BTreeMap<String, Account>,
    pub(super) roles: BTreeMap<String, Role>,
}

#[derive(Clone, Debug)]
pub(super) struct Account {
    pub user: User,
    reach: Reach,
}

/// The keys that a user may access through all of the user's roles.
#[derive(Clone, Debug)]
enum Reach {
    Everything,
    Keys { readable: Intervals, writable: Intervals },
}

impl Default for Accounts {
    fn default() -> Self {
        Accounts { enabled: false, revision: 1, users: BTreeMap::new(), roles: BTreeMap::new() }
    }
}

impl Accounts {
    pub fn users(&self) -> impl Iterator<Item = &User> {
        self.users.values().map(|account| &account.user)
    }

    pub fn user_names(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(String::as_str)
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(|account| &account.user)
    }

    pub fn roles(&self) -> impl Iterator<Item = &Role> {
        self.roles.values()
    }

    pub fn role_names(&self) -> impl Iterator<Item = &str> {
        self.roles.keys().map(String::as_str)
    }

    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name)
    }

    pub fn has_role(&self, user: &str, role: &str) -> bool {
        self.user(user).is_some_and(|user| holds(user, role))
    }

    /// Returns the user, so that the caller can verify the password. Fails if the user cannot log in with a password.
    pub fn login(&self, name: &str) -> Result<&User, Refusal> {
        if !self.enabled {
            return Err(Refusal::NotEnabled);
        }
        let user = self.user(name).ok_or(Refusal::WrongPassword)?;
        if no_password(user) { Err(Refusal::PasswordOfNoPasswordUser) } else { Ok(user) }
    }

    /// Checks that the caller has a user name. As in etcd, the user need not exist any more.
    pub fn check_known(&self, caller: &Caller) -> Result<(), Refusal> {
        if self.enabled && *caller == Caller::Nobody { Err(Refusal::NoUserName) } else { Ok(()) }
    }

    pub fn check_root(&self, caller: &Caller) -> Result<(), Refusal> {
        if !self.enabled {
            return Ok(());
        }
        match caller {
            Caller::Server => Ok(()),
            Caller::Nobody => Err(Refusal::NoUserName),
            Caller::User { name, .. } if name.is_empty() => Err(Refusal::NoUserName),
            Caller::User { name, .. } => match self.users.get(name.as_ref()) {
                None => Err(Refusal::UserNotFound),
                Some(Account { reach: Reach::Everything, .. }) => Ok(()),
                Some(_) => Err(Refusal::Denied),
            },
        }
    }

    /// Checks that the caller has `access` to every key of the range.
    pub fn check_keys(
        &self,
        caller: &Caller,
        access: Access,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), Refusal> {
        if !self.enabled {
            return Ok(());
        }
        let (name, auth_revision) = match caller {
            Caller::Server => return Ok(()),
            Caller::Nobody | Caller::User { auth_revision: 0, .. } => return Err(Refusal::NoUserName),
            Caller::User { name, auth_revision } => (name.as_ref(), *auth_revision),
        };
        if auth_revision < self.revision {
            return Err(Refusal::OldRevision);
        }
        let permitted = match self.users.get(name).map(|account| &account.reach) {
            None => false,
            Some(Reach::Everything) => true,
            Some(Reach::Keys { readable, writable }) => match access {
                Access::Read => readable.cover(key, range_end),
                Access::Write => writable.cover(key, range_end),
            },
        };
        if permitted { Ok(()) } else { Err(Refusal::Denied) }
    }

    /// Applies a record that concerns a user, a role or the accounts as a whole.
    pub fn assign(&mut self, record: &Record) {
        match record {
            Record::AuthEnabled(enabled) => self.enabled = *enabled,
            Record::AuthRevision(revision) => self.revision = *revision,
            Record::User(name, Some(user)) => self.put_user(name, user.clone()),
            Record::User(name, None) => {
                self.users.remove(name);
            }
            Record::Role(name, role) => {
                match role {
                    Some(role) => self.roles.insert(name.clone(), role.clone()),
                    None => self.roles.remove(name),
                };
                self.settle_role(name);
            }
            _ => unreachable!("the other records are not of the accounts"),
        }
    }

    fn put_user(&mut self, name: &str, user: User) {
        let reach = self.reach(&user);
        self.users.insert(name.to_owned(), Account { user, reach });
    }

    /// Recomputes the permissions of the users who hold `role`, after the role has changed.
    fn settle_role(&mut self, role: &str) {
        let mut users = std::mem::take(&mut self.users);
        for account in users.values_mut().filter(|account| holds(&account.user, role)) {
            account.reach = self.reach(&account.user);
        }
        self.users = users;
    }

    fn reach(&self, user: &User) -> Reach {
        if holds(user, ROOT) {
            return Reach::Everything;
        }
        let permissions = || {
            let roles = user.roles.iter().filter_map(|name| self.roles.get(name));
            roles.flat_map(|role| &role.key_permission)
        };
        let union = |denied: Type| {
            let wanted = permissions().filter(|permission| permission.perm_type() != denied);
            Intervals::union(wanted.map(|permission: &Permission| (&permission.key, &permission.range_end)))
        };
        Reach::Keys { readable: union(Type::Write), writable: union(Type::Read) }
    }
}

pub(super) fn holds(user: &User, role: &str) -> bool {
    user.roles.iter().any(|held| held == role)
}

pub(super) fn no_password(user: &User) -> bool {
    user.options.as_ref().is_some_and(|options| options.no_password)
}
