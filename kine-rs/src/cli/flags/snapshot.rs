//! `kine snapshot`: works with snapshot files without starting a server. Snapshots are saved with `etcdctl snapshot save`.

use super::kine::DatabaseTls;
use crate::backend::{DataDirState, Endpoint, RaftOptions, RaftStart};
use crate::bbolt::etcd::TrailerPolicy;
use crate::config::{ParseError, parse_endpoint_with};
use crate::snapshot::{Restore, RestoreError, restore};
use clap::{Parser, Subcommand};
use std::fs::File;
use std::path::PathBuf;

/// Work with snapshot files of etcd and of this server.
#[derive(Debug, Parser)]
#[command(name = "kine snapshot", bin_name = "kine snapshot")]
struct Args {
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Make a new store from a snapshot file
    Restore {
        file: PathBuf,
        #[command(flatten)]
        target: Target,
        /// Accept a file without a SHA-256 checksum, such as a file copied from a data directory (member/snap/db)
        #[arg(long)]
        skip_hash_check: bool,
        /// Raise the revision by this much, so that no client mistakes the new store for the old one
        #[arg(long, default_value_t = 0, requires = "mark_compacted")]
        bump_revision: u64,
        /// Mark everything up to the raised revision as compacted; requires --bump-revision
        #[arg(long, requires = "bump_revision")]
        mark_compacted: bool,
    },
}

#[derive(Debug, clap::Args)]
struct Target {
    /// Database to restore into: sqlite:///path/to/file, postgres://... or mysql://...; it must not contain a store yet
    #[arg(long, env = "KINE_ENDPOINT", hide_env_values = true, required_unless_present = "data_dir")]
    endpoint: Option<String>,
    /// Create a member's data directory instead of a database, for running the kine binary under the name etcd
    #[arg(long, conflicts_with = "endpoint")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    tls: DatabaseTls,
}

impl Target {
    fn endpoint(self) -> Result<Endpoint, RunError> {
        let Some(dir) = self.data_dir else {
            return Ok(parse_endpoint_with(&self.endpoint.unwrap_or_default(), &self.tls.into())?);
        };
        let member = RaftOptions::in_data_dir(&dir, RaftStart::Existing);
        if dir.join("member/snap").exists()
            || matches!(DataDirState::read(&member, Some(&dir)), Ok(DataDirState::Etcd))
        {
            return Err(RunError::OfEtcd(dir));
        }
        Ok(Endpoint::Raft(Box::new(member)))
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Endpoint(#[from] ParseError),
    #[error("--data-dir {0} contains the data of a real etcd; name a new directory")]
    OfEtcd(PathBuf),
    #[error("snapshot {path}: {error}")]
    File { path: PathBuf, error: std::io::Error },
    #[error("snapshot {path}")]
    Restore { path: PathBuf, source: RestoreError },
}

/// Does what the command line says: `kine snapshot restore FILE --endpoint sqlite://PATH`.
pub fn run(arguments: impl Iterator<Item = String>) -> Result<(), RunError> {
    // The first argument is the program, the second is `snapshot`.
    let Args { task } = Args::parse_from(arguments.skip(1));
    let Task::Restore { file: path, target, skip_hash_check, bump_revision, mark_compacted: _ } = task;
    let endpoint = target.endpoint()?;
    let source = File::open(&path).map_err(|error| RunError::File { path: path.clone(), error })?;
    let trailer = if skip_hash_check { TrailerPolicy::Skipped } else { TrailerPolicy::Required };
    let restored = restore(source, &endpoint, Restore { trailer, bump_revision, keeps_alarms: true })
        .map_err(|source| RunError::Restore { path: path.clone(), source })?;
    for name in &restored.unknown {
        eprintln!("Warning: skipped a part of the snapshot that this release does not know: {name}");
    }
    println!(
        "restored {} at revision {}: {} revision records, {} leases",
        path.display(),
        restored.revision,
        restored.rows,
        restored.leases
    );
    Ok(())
}
