//! The first start of a member: in an empty directory, on restored rows, or on a SQLite database, which it converts.
//!
//! Invariant: a start that fails leaves the data as it was, and only a directory without data joins a group.

use super::{OpenError, open_log};
use crate::backend::DataDirState;
use crate::backend::files::lock::LockFile;
use crate::backend::files::paths::directory_of;
use crate::backend::raft::Options;
use crate::backend::raft::continuation;
use crate::backend::raft::rowfiles::import::{self, Import};
use crate::backend::raft::rowfiles::{self, Opened, RowFiles};
use raftstore::membership::Member;
use raftstore::{Config, Start, Stopped};
use std::io;
use std::sync::Arc;

pub struct FirstStart<'a> {
    pub options: &'a Options,
    pub rows: &'a rowfiles::Options,
    pub files: &'a Arc<RowFiles>,
}

impl FirstStart<'_> {
    pub fn open(
        &self,
        found: DataDirState,
        config: Config,
        lock: LockFile,
    ) -> Result<(Opened, Stopped), OpenError> {
        if found.has_data() && matches!(config.start, Start::Join { .. } | Start::Ask { .. }) {
            return Err(OpenError::JoinWithData(directory_of(&self.rows.dir).to_owned()));
        }
        if found != DataDirState::Database {
            // Open the rows first, so that no log is left behind if they cannot be opened.
            let opened = self.open_rows(lock)?;
            return Ok((opened, open_log(config)?));
        }
        self.abandon()?;
        let import = Import::copy(self.rows, &self.options.database)?;
        match self.found(&import, config, lock) {
            Ok(member) => Ok(import.finish().map(|()| member)?),
            Err(error) => {
                // The rows' lock was released when the rows were closed. The database's lock is still held, so no other start can
                // convert the database.
                if let Err(error) = self.abandon() {
                    tracing::warn!(%error, "cannot remove the copy of the database; the next start will remove it");
                }
                Err(error)
            }
        }
    }

    /// Opens and checks the row files that were copied from a database, and creates their raft group. A lone member keeps the ids
    /// and addresses that the database had.
    fn found(&self, import: &Import, config: Config, lock: LockFile) -> Result<(Opened, Stopped), OpenError> {
        let opened = self.open_rows(lock)?;
        import.compare(&opened.state, self.files)?;
        if let (Some(past), Start::Found { members, .. }) = (import.past, &config.start)
            && let [member] = &members[..]
        {
            let peer_urls = import.peer_urls.clone().unwrap_or_else(|| member.peer_urls.clone());
            let member = Member { peer_urls, ..member.clone() };
            continuation::continue_from(past, member, &self.options.log_dir)
                .map_err(|error| self.failed(error))?;
        }
        Ok((opened, open_log(config)?))
    }

    fn open_rows(&self, lock: LockFile) -> Result<Opened, OpenError> {
        Ok(rowfiles::open(self.rows, &self.options.database, self.files.clone(), lock, 0)?)
    }

    /// Removes what a conversion has created beside the database. The rows are removed last, because their marker file is the
    /// proof that the log has never served clients.
    fn abandon(&self) -> Result<(), OpenError> {
        if import::is_marked(&self.rows.dir) {
            continuation::abandon(&self.options.log_dir).map_err(|error| self.failed(error))?;
        }
        Ok(import::discard(&self.rows.dir)?)
    }

    fn failed(&self, error: io::Error) -> OpenError {
        OpenError::Founding { dir: self.options.log_dir.clone(), error }
    }
}
