//! Changes of users and roles. Each change is checked and applied when its command is applied, in the order of all commands.
//!
//! A refused change leaves the accounts as they were.

use super::accounts::{Accounts, holds, no_password};
use super::{ROOT, Refusal};
use crate::batch::{Record, SessionChange};
use bytes::Bytes;
use proto::authpb::permission::Type;
use proto::authpb::{Permission, Role, User, UserAddOptions};

#[derive(Clone, Debug)]
pub enum AccountChange {
    Enable,
    Disable,
    AddUser {
        name: String,
        /// The bcrypt hash of the password, or `None` if the user can't log in with a password.
        password_hash: Option<Bytes>,
    },
    DeleteUser {
        name: String,
    },
    ChangePassword {
        name: String,
        password_hash: Bytes,
    },
    GrantRole {
        user: String,
        role: String,
    },
    RevokeRole {
        user: String,
        role: String,
    },
    AddRole {
        name: String,
    },
    DeleteRole {
        name: String,
    },
    GrantPermission {
        role: String,
        permission: Permission,
    },
    RevokePermission {
        role: String,
        key: Bytes,
        range_end: Bytes,
    },
}

impl AccountChange {
    /// Size in bytes of the data that the client sent.
    pub fn bytes(&self) -> usize {
        match self {
            AccountChange::Enable | AccountChange::Disable => 0,
            AccountChange::AddUser { name, password_hash } => {
                name.len() + password_hash.as_ref().map_or(0, Bytes::len)
            }
            AccountChange::ChangePassword { name, password_hash } => name.len() + password_hash.len(),
            AccountChange::DeleteUser { name }
            | AccountChange::AddRole { name }
            | AccountChange::DeleteRole { name } => name.len(),
            AccountChange::GrantRole { user, role } | AccountChange::RevokeRole { user, role } => {
                user.len() + role.len()
            }
            AccountChange::GrantPermission { role, permission: Permission { key, range_end, .. } }
            | AccountChange::RevokePermission { role, key, range_end } => {
                role.len() + key.len() + range_end.len()
            }
        }
    }
}

/// Effects of a change.
#[derive(Debug, Default)]
pub struct Touched {
    pub records: Vec<Record>,
    /// The login sessions that the change invalidates.
    pub ended: Option<SessionChange>,
}

impl Accounts {
    pub fn apply(&mut self, change: AccountChange) -> Result<Touched, Refusal> {
        let mut touched = Touched::default();
        match change {
            AccountChange::Enable => return self.enable(),
            AccountChange::Disable => {
                if !self.enabled {
                    return Ok(touched);
                }
                self.store(Record::AuthEnabled(false), &mut touched);
                touched.ended = Some(SessionChange::EndAll);
            }
            AccountChange::AddUser { name, password_hash } => {
                self.add_user(&name, password_hash, &mut touched)?
            }
            AccountChange::DeleteUser { name } => {
                if self.enabled && name == ROOT {
                    return Err(Refusal::InvalidManagement);
                }
                self.user(&name).ok_or(Refusal::UserNotFound)?;
                self.store(Record::User(name.clone(), None), &mut touched);
                touched.ended = Some(SessionChange::End { user: name });
            }
            AccountChange::ChangePassword { name, password_hash } => {
                let mut user = self.user(&name).ok_or(Refusal::UserNotFound)?.clone();
                user.password = if no_password(&user) { Bytes::new() } else { password_hash };
                self.store(Record::User(name.clone(), Some(user)), &mut touched);
                touched.ended = Some(SessionChange::End { user: name });
            }
            AccountChange::GrantRole { user, role } => {
                let mut granted = self.user(&user).ok_or(Refusal::UserNotFound)?.clone();
                if role != ROOT && !self.roles.contains_key(&role) {
                    return Err(Refusal::RoleNotFound);
                }
                let Err(at) = granted.roles.binary_search(&role) else { return Ok(touched) };
                granted.roles.insert(at, role);
                self.store(Record::User(user, Some(granted)), &mut touched);
            }
            AccountChange::RevokeRole { user, role } => {
                if self.enabled && user == ROOT && role == ROOT {
                    return Err(Refusal::InvalidManagement);
                }
                let mut revoked = self.user(&user).ok_or(Refusal::UserNotFound)?.clone();
                if !holds(&revoked, &role) {
                    return Err(Refusal::RoleNotGranted);
                }
                revoked.roles.retain(|held| *held != role);
                self.store(Record::User(user, Some(revoked)), &mut touched);
            }
            AccountChange::AddRole { name } => {
                if name.is_empty() {
                    return Err(Refusal::NoRoleName);
                }
                if self.roles.contains_key(&name) {
                    return Err(Refusal::RoleExists);
                }
                let role = Role { name: name.clone().into(), key_permission: Vec::new() };
                self.store(Record::Role(name, Some(role)), &mut touched);
            }
            AccountChange::DeleteRole { name } => self.delete_role(&name, &mut touched)?,
            AccountChange::GrantPermission { role, permission } => {
                self.grant(&role, permission, &mut touched)?;
            }
            AccountChange::RevokePermission { role: name, key, range_end } => {
                let mut role = self.role(&name).ok_or(Refusal::RoleNotFound)?.clone();
                let before = role.key_permission.len();
                role.key_permission.retain(|held| held.key != key || held.range_end != range_end);
                if role.key_permission.len() == before {
                    return Err(Refusal::PermissionNotGranted);
                }
                self.store(Record::Role(name, Some(role)), &mut touched);
            }
        }
        self.store(Record::AuthRevision(self.revision + 1), &mut touched);
        Ok(touched)
    }

    /// Turns auth on. As in etcd, this does not raise the revision.
    fn enable(&mut self) -> Result<Touched, Refusal> {
        let mut touched = Touched::default();
        if self.enabled {
            return Ok(touched);
        }
        let root = self.user(ROOT).ok_or(Refusal::NoRootUser)?;
        if !holds(root, ROOT) {
            return Err(Refusal::NoRootRole);
        }
        self.store(Record::AuthEnabled(true), &mut touched);
        Ok(touched)
    }

    fn add_user(&mut self, name: &str, hash: Option<Bytes>, touched: &mut Touched) -> Result<(), Refusal> {
        if name.is_empty() {
            return Err(Refusal::NoUserName);
        }
        if self.users.contains_key(name) {
            return Err(Refusal::UserExists);
        }
        let user = User {
            name: Bytes::copy_from_slice(name.as_bytes()),
            options: Some(UserAddOptions { no_password: hash.is_none() }),
            password: hash.unwrap_or_default(),
            roles: Vec::new(),
        };
        self.store(Record::User(name.to_owned(), Some(user)), touched);
        Ok(())
    }

    fn delete_role(&mut self, name: &str, touched: &mut Touched) -> Result<(), Refusal> {
        if self.enabled && name == ROOT {
            return Err(Refusal::InvalidManagement);
        }
        self.role(name).ok_or(Refusal::RoleNotFound)?;
        self.store(Record::Role(name.to_owned(), None), touched);
        let holders: Vec<(String, User)> = self
            .users
            .iter()
            .filter(|(_, account)| holds(&account.user, name))
            .map(|(user, account)| (user.clone(), account.user.clone()))
            .collect();
        for (user, mut holder) in holders {
            holder.roles.retain(|held| held != name);
            self.store(Record::User(user, Some(holder)), touched);
        }
        Ok(())
    }

    fn grant(&mut self, role: &str, permission: Permission, touched: &mut Touched) -> Result<(), Refusal> {
        if !is_valid_range(&permission) {
            return Err(Refusal::InvalidManagement);
        }
        let mut granted = self.role(role).ok_or(Refusal::RoleNotFound)?.clone();
        let held = granted
            .key_permission
            .iter_mut()
            .find(|held| held.key == permission.key && held.range_end == permission.range_end);
        match held {
            Some(held) => held.perm_type = permission.perm_type,
            None => {
                let at = granted.key_permission.partition_point(|held| held.key <= permission.key);
                granted.key_permission.insert(at, permission);
            }
        }
        self.store(Record::Role(role.to_owned(), Some(granted)), touched);
        Ok(())
    }

    fn store(&mut self, record: Record, touched: &mut Touched) {
        self.assign(&record);
        touched.records.push(record);
    }
}

/// Returns true if the permission has a known type and covers a single key, a non-empty range or an open-ended range.
fn is_valid_range(permission: &Permission) -> bool {
    let Permission { key, range_end, perm_type } = permission;
    let ranges = range_end.is_empty() || key < range_end || range_end.as_ref() == [0];
    !key.is_empty() && ranges && Type::try_from(*perm_type).is_ok()
}

#[cfg(test)]
mod tests {
    use super::super::{Access, Caller};
    use super::*;
    use std::collections::BTreeMap;

    fn name(name: &str) -> String {
        name.to_owned()
    }

    fn permission(perm_type: Type, key: &'static str, range_end: &'static str) -> Permission {
        Permission { perm_type: perm_type as i32, key: key.into(), range_end: range_end.into() }
    }

    fn grant(role: &str, permission: Permission) -> AccountChange {
        AccountChange::GrantPermission { role: name(role), permission }
    }

    fn add_user(user: &str) -> AccountChange {
        AccountChange::AddUser { name: name(user), password_hash: Some("hash".into()) }
    }

    fn grant_role(user: &str, role: &str) -> AccountChange {
        AccountChange::GrantRole { user: name(user), role: name(role) }
    }

    /// Returns accounts with two users: root, and alice, whose role may read `a..c`.
    fn accounts() -> Accounts {
        stored_accounts().0
    }

    /// Accounts for the tests, and all records that were written to make them.
    fn stored_accounts() -> (Accounts, Vec<Record>) {
        let (mut accounts, mut records) = (Accounts::default(), Vec::new());
        for change in [
            add_user("root"),
            grant_role("root", "root"),
            add_user("alice"),
            AccountChange::AddRole { name: name("reader") },
            grant("reader", permission(Type::Read, "a", "c")),
            grant_role("alice", "reader"),
            AccountChange::Enable,
        ] {
            records.extend(accounts.apply(change).unwrap().records);
        }
        (accounts, records)
    }

    fn may(accounts: &Accounts, user: &str, access: Access, key: &'static str) -> Result<(), Refusal> {
        let caller = Caller::User { name: user.into(), auth_revision: accounts.revision };
        accounts.check_keys(&caller, access, &key.into(), &Bytes::new())
    }

    #[test]
    fn every_change_but_enabling_auth_raises_the_revision() {
        let mut accounts = accounts();
        assert_eq!(accounts.revision, 7);
        let unchanged = accounts.apply(grant_role("alice", "reader")).unwrap();
        assert!(unchanged.records.is_empty(), "a role that is held already");
        assert_eq!(accounts.revision, 7);
        accounts.apply(AccountChange::Disable).unwrap();
        accounts.apply(AccountChange::Disable).unwrap();
        assert_eq!(accounts.revision, 8);
    }

    #[test]
    fn permissions_follow_roles_and_their_changes() {
        let mut accounts = accounts();
        assert_eq!(may(&accounts, "alice", Access::Read, "b"), Ok(()));
        assert_eq!(may(&accounts, "alice", Access::Write, "b"), Err(Refusal::Denied));
        assert_eq!(may(&accounts, "nobody", Access::Read, "b"), Err(Refusal::Denied));
        assert_eq!(may(&accounts, "root", Access::Write, "z"), Ok(()));
        accounts.apply(grant("reader", permission(Type::Write, "a", "c"))).unwrap();
        assert_eq!(may(&accounts, "alice", Access::Read, "b"), Err(Refusal::Denied));
        assert_eq!(may(&accounts, "alice", Access::Write, "b"), Ok(()));
        accounts.apply(AccountChange::DeleteRole { name: name("reader") }).unwrap();
        assert_eq!(may(&accounts, "alice", Access::Write, "b"), Err(Refusal::Denied));
        assert!(accounts.user("alice").unwrap().roles.is_empty());
    }

    #[test]
    fn a_permission_replaces_the_one_of_the_same_range_wherever_it_stands() {
        let mut accounts = accounts();
        accounts.apply(grant("reader", permission(Type::Readwrite, "a", "b"))).unwrap();
        accounts.apply(grant("reader", permission(Type::Readwrite, "a", "c"))).unwrap();
        accounts.apply(grant("reader", permission(Type::Read, "a", "b"))).unwrap();
        accounts.apply(grant("reader", permission(Type::Read, "a", "c"))).unwrap();
        assert_eq!(accounts.role("reader").unwrap().key_permission.len(), 2);
        assert_eq!(may(&accounts, "alice", Access::Write, "a"), Err(Refusal::Denied));
    }

    #[test]
    fn a_login_from_before_a_change_is_refused_as_old() {
        let mut accounts = accounts();
        let caller = Caller::User { name: "alice".into(), auth_revision: accounts.revision };
        accounts.apply(AccountChange::AddRole { name: name("other") }).unwrap();
        let read = accounts.check_keys(&caller, Access::Read, &"a".into(), &Bytes::new());
        assert_eq!(read, Err(Refusal::OldRevision));
    }

    #[test]
    fn root_keeps_its_power_while_auth_is_on() {
        let mut accounts = accounts();
        let revoke = AccountChange::RevokeRole { user: name(ROOT), role: name(ROOT) };
        for change in [
            revoke.clone(),
            AccountChange::DeleteUser { name: name(ROOT) },
            AccountChange::DeleteRole { name: name(ROOT) },
        ] {
            assert_eq!(accounts.apply(change).unwrap_err(), Refusal::InvalidManagement);
        }
        accounts.apply(AccountChange::Disable).unwrap();
        accounts.apply(revoke).unwrap();
        assert_eq!(accounts.apply(AccountChange::Enable).unwrap_err(), Refusal::NoRootRole);
        accounts.apply(AccountChange::DeleteUser { name: name(ROOT) }).unwrap();
        assert_eq!(accounts.apply(AccountChange::Enable).unwrap_err(), Refusal::NoRootUser);
    }

    #[test]
    fn the_logins_of_a_user_end_with_the_password_or_the_user() {
        let mut accounts = accounts();
        let change = AccountChange::ChangePassword { name: name("alice"), password_hash: "new".into() };
        assert_eq!(accounts.apply(change).unwrap().ended, Some(SessionChange::End { user: name("alice") }));
        let change = AccountChange::DeleteUser { name: name("alice") };
        assert_eq!(accounts.apply(change).unwrap().ended, Some(SessionChange::End { user: name("alice") }));
        assert_eq!(accounts.apply(AccountChange::Disable).unwrap().ended, Some(SessionChange::EndAll));
    }

    #[test]
    fn ranges_that_permit_nothing_are_refused() {
        let mut accounts = accounts();
        for (key, end) in [("", ""), ("b", "a"), ("b", "b")] {
            let refused = accounts.apply(grant("reader", permission(Type::Read, key, end)));
            assert_eq!(refused.unwrap_err(), Refusal::InvalidManagement, "{key:?}..{end:?}");
        }
        accounts.apply(grant("reader", permission(Type::Read, "b", "\0"))).unwrap();
        assert_eq!(may(&accounts, "alice", Access::Read, "zz"), Ok(()));
    }

    #[test]
    fn accounts_are_restored_from_their_records() {
        let (accounts, records) = stored_accounts();
        let mut loaded = Accounts::default();
        records.iter().for_each(|record| loaded.assign(record));
        assert_eq!((loaded.enabled, loaded.revision), (true, accounts.revision));
        assert_eq!(loaded.users().collect::<Vec<_>>(), accounts.users().collect::<Vec<_>>());
        assert_eq!(loaded.roles().collect::<Vec<_>>(), accounts.roles().collect::<Vec<_>>());
        assert_eq!(may(&loaded, "alice", Access::Read, "b"), Ok(()));
        // A backend returns the last record of every name, users before roles.
        let name = |record: &Record| (record.to_stored().bucket, record.to_stored().key);
        let last: BTreeMap<_, _> = records.iter().map(|record| (name(record), record)).collect();
        let mut sorted = Accounts::default();
        last.into_values().for_each(|record| sorted.assign(record));
        assert_eq!(may(&sorted, "alice", Access::Read, "b"), Ok(()));
    }
}
