//! The accounts that a controller's processes run as and its files belong to.
//!
//! Invariant: if k0s runs as root, each component runs as its own system user if that user exists, and otherwise as root. If k0s
//! runs as an ordinary user, that user runs and owns everything.

use std::collections::BTreeMap;
use std::path::Path;

use worker::host::accounts::{LookupError, User};
use worker::host::files::{self, Owner};

use crate::config::SystemUsers;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Account {
    Root,
    /// Account of kube-apiserver, and of kube-controller-manager, which reads the same files.
    KubeApiserver,
    KubeScheduler,
    Konnectivity,
}

/// The system users behind the accounts.
#[derive(Debug, Clone, Default)]
pub struct Accounts {
    is_root: bool,
    /// An account that is missing from this map falls back to root.
    users: BTreeMap<Account, User>,
    /// User names from the configuration that do not exist on this machine.
    missing: Vec<String>,
}

/// A system user that cannot reach its files.
#[derive(Debug, thiserror::Error)]
#[error(
    "the system user of {account:?} (uid {uid}) cannot enter {directory}, so it could not read its certificates: \
     allow it with `chmod o+x {directory}`"
)]
pub struct ClosedDirectory {
    account: Account,
    uid: u32,
    directory: std::path::PathBuf,
}

impl Accounts {
    /// # Errors
    /// If the system's list of users cannot be read.
    pub fn of_this_process(names: &SystemUsers) -> Result<Accounts, LookupError> {
        let mut accounts = Accounts { is_root: rustix::process::geteuid().is_root(), ..Accounts::default() };
        if !accounts.is_root {
            return Ok(accounts);
        }
        let configured = [
            (Account::KubeApiserver, &names.kube_apiserver),
            (Account::KubeScheduler, &names.kube_scheduler),
            (Account::Konnectivity, &names.konnectivity),
        ];
        for (account, name) in configured {
            match User::lookup(name)? {
                Some(user) => drop(accounts.users.insert(account, user)),
                None => accounts.missing.push(name.clone()),
            }
        }
        Ok(accounts)
    }

    /// Returns the user that a process of this account switches to, or `None` if it keeps running as k0s's user.
    pub fn user(&self, account: Account) -> Option<&User> {
        self.users.get(&account)
    }

    /// Returns the owner for this account's files, or `None` if k0s is not root and so cannot change a file's owner.
    pub fn owner(&self, account: Account) -> Option<Owner> {
        self.is_root.then(|| self.user(account).map_or(Owner::ROOT, Owner::from))
    }

    /// Checks that every system user can reach the files below `directory`.
    pub fn check_access(&self, directory: &Path) -> Result<(), ClosedDirectory> {
        for (&account, user) in &self.users {
            if let Some(closed) = files::closed_directory(directory, user) {
                return Err(ClosedDirectory { account, uid: user.uid, directory: closed.to_owned() });
            }
        }
        Ok(())
    }

    /// Logs how the accounts differ from those of a properly installed node.
    pub fn announce(&self, data_dir: &Path) {
        if !self.is_root {
            let uid = rustix::process::geteuid().as_raw();
            let data_dir = data_dir.display();
            tracing::info!(
                "k0s is not root: every component runs as uid {uid}, and everything is kept below {data_dir}"
            );
        }
        if !self.missing.is_empty() {
            let names = self.missing.join(", ");
            let message = format!(
                "system users not found: {names}; their components run as root \
                 (to change that: useradd --system --user-group --shell /usr/sbin/nologin NAME)"
            );
            // A machine on which `k0s install` has not run has none of these users. That is normal.
            match self.users.is_empty() {
                true => tracing::info!("{message}"),
                false => tracing::warn!("{message}"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accounts(is_root: bool) -> Accounts {
        let user = User { uid: 7, gid: 65534, groups: Vec::new() };
        let users = if is_root { [(Account::KubeScheduler, user)].into() } else { BTreeMap::new() };
        Accounts { is_root, users, missing: Vec::new() }
    }

    #[test]
    fn accounts_without_a_system_user_fall_back_to_root() {
        let root = accounts(true);
        assert_eq!(root.owner(Account::KubeScheduler), Some(Owner { uid: 7 }));
        assert_eq!(
            (root.user(Account::KubeApiserver), root.owner(Account::KubeApiserver)),
            (None, Some(Owner::ROOT))
        );
    }

    #[test]
    fn ordinary_user_owns_everything() {
        assert_eq!(accounts(false).owner(Account::Root), None);
    }
}
