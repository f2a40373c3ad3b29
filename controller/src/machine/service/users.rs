//! The system users that a controller's components run as: made by `k0s install controller`, removed by `k0s reset`.
//!
//! Invariant: each user has its own group and no login shell, and its home is the data directory. `remove` uses that home
//! directory to recognise the users that k0s has created, and leaves other users alone.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;

use crate::config::SystemUsers;

#[derive(Debug, thiserror::Error)]
pub enum UserError {
    #[error("cannot read {file}")]
    Read { file: &'static str, source: io::Error },
    #[error("cannot {action} the system user {name}: {reason}")]
    Failed { action: &'static str, name: String, reason: String },
}

const PASSWD: &str = "/etc/passwd";
const GROUP: &str = "/etc/group";
const SHELLS: [&str; 3] = ["/usr/sbin/nologin", "/sbin/nologin", "/bin/false"];

/// The users that components of this release run as.
fn names(users: &SystemUsers) -> [&str; 3] {
    [&users.kube_apiserver, &users.kube_scheduler, &users.konnectivity]
}

/// Makes the users that do not exist yet.
pub fn create(users: &SystemUsers, data_dir: &Path) -> Result<(), UserError> {
    let home = data_dir.display().to_string();
    let shell = SHELLS.into_iter().find(|shell| Path::new(shell).exists()).unwrap_or(SHELLS[2]);
    for name in names(users) {
        if field(PASSWD, name, HOME)?.is_some() {
            continue;
        }
        let has_group = field(GROUP, name, 0)?.is_some();
        let group: &[&str] = if has_group { &["--gid", name] } else { &["--user-group"] };
        let mut useradd = vec!["--system", "--no-create-home", "--home-dir", &home, "--shell", shell];
        useradd.extend(group);
        useradd.push(name);
        // Systems with BusyBox have `adduser` only, which has no option for a new group.
        let mut adduser =
            vec![("adduser", vec!["-S", "-D", "-H", "-h", &home, "-s", shell, "-G", name, name])];
        if !has_group {
            adduser.insert(0, ("addgroup", vec!["-S", name]));
        }
        run("create", name, &[("useradd", useradd)], &adduser)?;
    }
    Ok(())
}

/// Removes the users whose home is the data directory, with their groups.
pub fn remove(users: &SystemUsers, data_dir: &Path) -> Result<(), UserError> {
    for name in names(users) {
        if field(PASSWD, name, HOME)?.is_none_or(|home| Path::new(&home) != data_dir) {
            continue;
        }
        run("remove", name, &[("userdel", vec![name])], &[("deluser", vec![name])])?;
        // Most systems remove the group with its user.
        if field(GROUP, name, 0)?.is_some() {
            run("remove the group of", name, &[("groupdel", vec![name])], &[("delgroup", vec![name])])?;
        }
    }
    Ok(())
}

/// Returns the users that [`remove`] would remove.
pub(crate) fn created<'a>(users: &'a SystemUsers, data_dir: &Path) -> impl Iterator<Item = &'a str> {
    let is_created = move |name: &&str| matches!(field(PASSWD, name, HOME), Ok(Some(home)) if Path::new(&home) == data_dir);
    names(users).into_iter().filter(is_created)
}

/// Position of the home directory in a line of `/etc/passwd`.
const HOME: usize = 5;

fn field(file: &'static str, name: &str, position: usize) -> Result<Option<String>, UserError> {
    let text = fs::read(file).map_err(|source| UserError::Read { file, source })?;
    let text = String::from_utf8_lossy(&text);
    let line = text.lines().map(|line| line.split(':').collect::<Vec<_>>()).find(|fields| fields[0] == name);
    Ok(line.and_then(|fields| fields.get(position).map(ToString::to_string)))
}

type Call<'a> = (&'a str, Vec<&'a str>);

/// Runs the `usual` commands, or the `busybox` commands if the first usual command is not installed.
fn run(action: &'static str, name: &str, usual: &[Call], busybox: &[Call]) -> Result<(), UserError> {
    let failed = |reason: String| UserError::Failed { action, name: name.to_owned(), reason };
    let exists = worker::host::executables::in_path(usual[0].0).is_some();
    for (program, arguments) in if exists { usual } else { busybox } {
        let output = Command::new(program).args(arguments).output();
        let output = output.map_err(|error| failed(format!("{program}: {error}")))?;
        if !output.status.success() {
            return Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
        }
    }
    Ok(())
}
