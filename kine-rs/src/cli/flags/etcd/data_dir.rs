//! Prepares `--data-dir` and `--wal-dir` before a start. The directory's content decides whether the bootstrap flags apply.
//!
//! | the directory contains | the members and ids come from |
//! |---|---|
//! | nothing | the flags, by which the member founds a cluster or joins one |
//! | the data of a member, of a real etcd, or of a release without raft | the directory |
//! | restored data, which has no members | `--initial-cluster`; the member founds that cluster, because joining would replace the data |

use super::VerifyError;
use super::first_start::FirstStart;
use crate::backend::{
    DataDirState, Endpoint, RaftMember, RaftOptions, RaftStart, continue_from, inspect_sqlite,
};
use crate::bbolt::etcd::Member;
use crate::snapshot::{EtcdDir, EtcdDirError};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::Path;

/// Creates the directories, and sets how the member starts. Nothing is created before the data directory is known to be usable.
pub fn prepare(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    flags: &FirstStart,
    options: &mut RaftOptions,
) -> Result<(), VerifyError> {
    let member = data_dir.join("member");
    let unusable = |error: &dyn std::fmt::Display| VerifyError::Data(error.to_string());
    let log_dir = wal_dir.filter(|_| options.log_dir.symlink_metadata().is_err()).unwrap_or(&options.log_dir);
    let files = RaftOptions { log_dir: log_dir.to_owned(), ..options.clone() };
    let found = DataDirState::read(&files, Some(data_dir)).map_err(|error| unusable(&error))?;
    let has_etcd_log = member.join("wal").exists();
    let mut etcd = None;
    match found {
        // An existing member uses the bootstrap flags only to find the other members if its log is damaged.
        DataDirState::Member => {}
        DataDirState::Etcd | DataDirState::Restored if has_etcd_log => etcd = Some(read_etcd(data_dir)?),
        DataDirState::Etcd => return Err(VerifyError::ForeignLog(data_dir.to_owned())),
        DataDirState::Database
            if inspect_sqlite(&options.database).map_err(|error| unusable(&error))?.was_member =>
        {
            options.start = flags.alone();
        }
        DataDirState::Database | DataDirState::Restored => {
            flags.check()?;
            if flags.joins {
                tracing::warn!(data_dir = %data_dir.display(), "--initial-cluster-state=existing has no effect, because the directory \
                 contains data; to join a cluster, empty the data directory first");
            }
            options.start = flags.found();
        }
        DataDirState::Empty | DataDirState::Joining => flags.check()?,
    }
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&member);
    created.map_err(|error| VerifyError::DataDir { path: member, error: error.to_string() })?;
    if let Some(dir) = wal_dir {
        place_log(&options.log_dir, dir)?;
    }
    etcd.map_or(Ok(()), |etcd| take_over(&etcd, found, options))?;
    EtcdDir::retire(data_dir)
        .map_err(|error| VerifyError::DataDir { path: data_dir.to_owned(), error: error.to_string() })
}

/// Puts the raft log into its own directory. A symlink at the log's usual path points to that directory, so that the server
/// finds the log even if it is later started without `--wal-dir`.
fn place_log(link: &Path, dir: &Path) -> Result<(), VerifyError> {
    let failed =
        |error: std::io::Error| VerifyError::DataDir { path: dir.to_owned(), error: error.to_string() };
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
    let wanted = dir.canonicalize().map_err(failed)?;
    // Read the symlink without following it, because it may point to a disk that is not mounted now.
    match std::fs::read_link(link) {
        Ok(found) if found == wanted => Ok(()),
        Err(_) if !link.exists() => symlink(wanted, link).map_err(failed),
        found => {
            let link = link.to_owned();
            Err(VerifyError::WalDir { found: found.unwrap_or_else(|_| link.clone()), wanted, link })
        }
    }
}

/// Reads the data directory of a real etcd. Refuses the directory if its data may differ from the data of the other members.
fn read_etcd(data_dir: &Path) -> Result<EtcdDir, VerifyError> {
    let etcd = EtcdDir::read(data_dir).map_err(foreign)?;
    if etcd.has_left() {
        return Err(VerifyError::ForeignRemoved(data_dir.to_owned()));
    }
    if etcd.members().len() > 1 && !etcd.is_unused() {
        return Err(VerifyError::ForeignMember(data_dir.to_owned()));
    }
    Ok(etcd)
}

/// Makes the member continue with the data of a real etcd, as the same member of the same cluster.
fn take_over(etcd: &EtcdDir, found: DataDirState, options: &mut RaftOptions) -> Result<(), VerifyError> {
    // If the directory is in any other state, an earlier start has already copied the data.
    if found == DataDirState::Etcd {
        tracing::info!(data_dir = %etcd.dir().display(), "taking over the data of a real etcd");
        etcd.restore(&Endpoint::Raft(Box::new(options.clone()))).map_err(foreign)?;
    }
    let founder = |member: &Member| RaftMember {
        id: member.id,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        learner: member.is_learner,
        ..RaftMember::default()
    };
    if let ([member], Some(past)) = (etcd.members(), etcd.past()) {
        continue_from(past, founder(member), &options.log_dir).map_err(|error| VerifyError::DataDir {
            path: options.log_dir.clone(),
            error: error.to_string(),
        })?;
    }
    options.start =
        RaftStart::Found { id: etcd.member_id(), members: etcd.members().iter().map(founder).collect() };
    Ok(())
}

fn foreign(error: EtcdDirError) -> VerifyError {
    VerifyError::ForeignData(error.to_string())
}
