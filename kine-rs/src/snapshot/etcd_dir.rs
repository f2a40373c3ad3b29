//! Creates a store from the data directory of a real etcd. The directory may come from an etcd that ran, or from
//! `etcdutl snapshot restore`.
//!
//! Invariant: no acknowledged write is lost. etcd writes its database (`member/snap/db`) some time after its log (`member/wal`),
//! and brings the database up to date when etcd is stopped properly. So the database is used only if it contains the last change
//! in the log. Only `retire` changes the directory. Our `etcd` command and `controller` call this module.

use super::fields::{Field, Fields};
use super::{Restore, RestoreError, Restored, restore};
use crate::backend::Endpoint;
use crate::backend::Past;
use crate::bbolt::etcd::{Image, Member, SnapshotReadError, SnapshotReader, TrailerPolicy};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const SNAP: &str = "member/snap";
const RETIRED: &str = "member/snap.retired";
/// Content of the file that `retire` puts in place of the directory `SNAP`.
const NOTICE: &str = "the data of this etcd was taken over, and is outdated. To use it anyway, replace the file member/snap with the \
 directory member/snap.retired. All writes since the takeover are then lost";

/// Kinds of records in etcd's log.
const METADATA: u64 = 1;
const ENTRY: u64 = 2;
/// Limit on the size of a log record. A record holds one entry, and etcd limits requests to a few MiB.
const RECORD_BYTES_MAX: u64 = 512 << 20;

#[derive(Debug, thiserror::Error)]
pub enum EtcdDirError {
    #[error("{path}: {error}")]
    Read { path: PathBuf, error: io::Error },
    #[error("{path}: {error}")]
    Database { path: PathBuf, error: SnapshotReadError },
    #[error("{path} is damaged at byte {offset}")]
    Log { path: PathBuf, offset: u64 },
    #[error(
        "the etcd in {dir} was not stopped properly, and its last writes are only in its log: start and stop that etcd once more"
    )]
    NotStopped { dir: PathBuf },
    #[error("{path}: {error}")]
    Restore { path: PathBuf, error: Box<RestoreError> },
}

/// The data directory of a real etcd, with facts about the member that it belongs to.
pub struct EtcdDir {
    dir: PathBuf,
    image: Image,
    log: Log,
}

/// Facts that were read from etcd's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Log {
    /// 0 if the log does not name the member.
    member_id: u64,
    cluster_id: u64,
    /// Term and index of the last entry.
    last: (u64, u64),
    /// Index of the last entry with content, or 0 if there is no such entry.
    last_change: u64,
}

impl EtcdDir {
    /// `dir` is etcd's `--data-dir`.
    pub fn read(dir: &Path) -> Result<EtcdDir, EtcdDirError> {
        let path = database(dir);
        let snapshot = SnapshotReader::open(open(&path)?, TrailerPolicy::Skipped)
            .map_err(|error| EtcdDirError::Database { path, error })?;
        Ok(EtcdDir {
            dir: dir.to_owned(),
            image: snapshot.image().clone(),
            log: Log::read(&dir.join("member/wal"))?,
        })
    }

    /// Prevents any etcd from starting in `dir`, by putting a file where etcd needs a directory. The data is kept. Calling this
    /// function again does no harm.
    #[doc(hidden)]
    pub fn retire(dir: &Path) -> io::Result<()> {
        let snap = dir.join(SNAP);
        if snap.is_dir() {
            fs::rename(&snap, dir.join(RETIRED))?;
        }
        if !snap.exists() && EtcdDir::is_retired(dir) {
            atomic_file::replace(&snap, format!("{NOTICE}\n").as_bytes(), &snap.with_extension("new"))?;
        }
        Ok(())
    }

    #[doc(hidden)]
    pub fn is_retired(dir: &Path) -> bool {
        let snap = dir.join(SNAP);
        snap.is_file() || !snap.exists() && dir.join(RETIRED).exists()
    }

    /// The directories that hold an etcd's data after `retire`.
    #[doc(hidden)]
    pub fn retired_data(dir: &Path) -> Vec<PathBuf> {
        let all = ["member/wal", RETIRED].map(|name| dir.join(name));
        all.into_iter().filter(|data| dir.join(SNAP).is_file() && data.exists()).collect()
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The ids, term and index that clients have seen; `None` if the log does not name the cluster.
    pub(crate) fn past(&self) -> Option<Past> {
        let Log { member_id, cluster_id, last: (term, index), .. } = self.log;
        let (term, index) = (term.max(self.image.meta.term), index.max(self.image.meta.consistent_index));
        (cluster_id != 0).then_some(Past { cluster_id, member_id, term, index })
    }

    pub fn member_id(&self) -> u64 {
        self.log.member_id
    }

    /// The cluster's members, as this etcd member knew them.
    pub fn members(&self) -> &[Member] {
        &self.image.members
    }

    /// True if the cluster has removed this member.
    pub fn has_left(&self) -> bool {
        self.image.removed_members.contains(&self.log.member_id)
    }

    /// True if the log contains only the entries that added the initial members. All members then have the same data.
    pub fn is_unused(&self) -> bool {
        self.log.last_change <= self.members().len() as u64
    }

    /// Creates a store with all data of the directory. The store is created completely or not at all.
    pub fn restore(&self, endpoint: &Endpoint) -> Result<Restored, EtcdDirError> {
        if EtcdDir::is_retired(&self.dir) {
            return Err(EtcdDirError::Read { path: self.dir.clone(), error: io::Error::other(NOTICE) });
        }
        if self.log.last_change > self.image.meta.consistent_index {
            return Err(EtcdDirError::NotStopped { dir: self.dir.clone() });
        }
        let path = database(&self.dir);
        let how = Restore { trailer: TrailerPolicy::Skipped, bump_revision: 0, keeps_alarms: true };
        restore(open(&path)?, endpoint, how)
            .map_err(|error| EtcdDirError::Restore { path, error: Box::new(error) })
    }
}

fn database(dir: &Path) -> PathBuf {
    dir.join(if EtcdDir::is_retired(dir) { RETIRED } else { SNAP }).join("db")
}

fn open(path: &Path) -> Result<File, EtcdDirError> {
    File::open(path).map_err(|error| EtcdDirError::Read { path: path.to_owned(), error })
}

impl Log {
    fn read(wal_dir: &Path) -> Result<Log, EtcdDirError> {
        let failed = |error| EtcdDirError::Read { path: wal_dir.to_owned(), error };
        let mut files: Vec<PathBuf> = fs::read_dir(wal_dir)
            .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
            .map_err(failed)?;
        files.retain(|file| file.extension().is_some_and(|extension| extension == "wal"));
        // The file names begin with their sequence number.
        files.sort();
        let mut log = Log::default();
        for file in files.iter().rev() {
            let earlier = Log::read_file(io::BufReader::new(open(file)?), file)?;
            log = Log { last: log.last.max(earlier.last), ..earlier };
            if log.last_change > 0 {
                break;
            }
        }
        Ok(log)
    }

    /// Reads one file of the log, which is a sequence of frames followed by zeros. A frame begins with its length (8 bytes,
    /// little endian; the highest byte holds the amount of padding). Then comes a protobuf record with the fields kind (1),
    /// checksum (2) and data (3).
    fn read_file(mut file: impl Read, path: &Path) -> Result<Log, EtcdDirError> {
        let (mut log, mut offset) = (Log::default(), 0);
        let mut record = Vec::new();
        loop {
            let damaged = || EtcdDirError::Log { path: path.to_owned(), offset };
            let mut header = [0; 8];
            match file.read_exact(&mut header) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(log),
                read => read.map_err(|error| EtcdDirError::Read { path: path.to_owned(), error })?,
            }
            let header = u64::from_le_bytes(header);
            if header == 0 {
                return Ok(log);
            }
            let padding = if header >> 63 == 1 { (header >> 56) & 0x7 } else { 0 };
            let length = (header & 0x00ff_ffff_ffff_ffff) + padding;
            if length > RECORD_BYTES_MAX {
                return Err(damaged());
            }
            record.resize(length as usize, 0);
            file.read_exact(&mut record).map_err(|_| damaged())?;
            let content = &record[..(length - padding) as usize];
            let fields = Fields(content).collect::<Option<Vec<_>>>().ok_or_else(damaged)?;
            let data = || Fields(bytes(&fields, 3)).collect::<Option<Vec<_>>>().ok_or_else(damaged);
            match number(&fields, 1) {
                METADATA => {
                    let ids = data()?;
                    (log.member_id, log.cluster_id) = (number(&ids, 1), number(&ids, 2));
                }
                ENTRY => {
                    let entry = data()?;
                    log.last = (number(&entry, 2), number(&entry, 3));
                    // A new leader begins its term with an entry without content.
                    if !bytes(&entry, 4).is_empty() {
                        log.last_change = number(&entry, 3);
                    }
                }
                _ => {}
            }
            offset += 8 + length;
        }
    }
}

fn number(fields: &[Field<'_>], field: u64) -> u64 {
    fields.iter().find(|(number, ..)| *number == field).map_or(0, |(_, value, _)| *value)
}

fn bytes<'a>(fields: &[Field<'a>], field: u64) -> &'a [u8] {
    fields.iter().find(|(number, ..)| *number == field).map_or(&[], |(.., bytes)| bytes)
}
