//! Writes a backup of a running controller.
//!
//! The datastore's snapshot is consistent. The other files are read one after the other, which is safe because k0s replaces each
//! file atomically.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use flate2::{Compression, write::GzEncoder};
use jiff::Timestamp;
use kine_rs::snapshot::Arriving;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tar::{Builder, Header};
use time::OffsetDateTime;
use worker::host::files::FileError;
use worker::host::paths::Paths;
use worker::host::progress;

use super::named::{self, NamedFiles};
use super::{CHANGING, CONFIGURATION, ETCD_SNAPSHOT, KEYS, SHARED, origin};
use crate::config::{Datastore, HostAddresses, K0sConfig};
use crate::datastore::client::call::{CallError, current_revision};
use crate::datastore::members::MembersError;
use crate::datastore::moves::Moves;
use crate::pki::authorities;

const SECRET_MODE: u32 = 0o600;
/// Time limit for this controller to find out the newest write and to catch up with it. It is longer than a leader election.
const CURRENT_WITHIN: Duration = Duration::from_secs(20);
/// A snapshot ends with the SHA-256 digest of all its preceding bytes.
const DIGEST_BYTES: u64 = 32;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot read the datastore")]
    Datastore(#[source] io::Error),
    #[error("cannot write the archive")]
    Write(#[source] io::Error),
    #[error(
        "this controller cannot confirm that it has the newest data, for example because most controllers are unreachable or the database \
         is read-only"
    )]
    NotCurrent(#[source] MembersError),
    #[error("the backup would be impossible to restore, because of this controller's keys: {}", .0.join("; "))]
    Keys(Vec<String>),
    #[error(transparent)]
    File(#[from] FileError),
}

/// Waits until this controller has every write that was acknowledged so far, so that a later snapshot includes these writes.
pub async fn check_current(paths: &Paths) -> Result<(), BackupError> {
    match current_revision(&paths.datastore_socket(), CURRENT_WITHIN).await {
        Ok(_) => Ok(()),
        Err(CallError::Connection(error)) => Err(BackupError::Datastore(io::Error::other(error))),
        Err(error) => Err(BackupError::NotCurrent(error.into())),
    }
}

/// Writes the archive. Blocks.
///
/// # Errors
/// When reading or writing fails. The partial archive can't be restored.
pub fn write(out: impl Write, paths: &Paths, configuration: &str) -> Result<(), BackupError> {
    write_all_but(out, paths, configuration, None).map(drop)
}

/// Like [`write`], but for backups that k0s takes by itself. It leaves out image bundles, which are large and can be downloaded
/// again. Returns the time and the revision of the data.
pub fn write_without_images(
    out: impl Write,
    paths: &Paths,
    configuration: &str,
) -> Result<(Timestamp, i64), BackupError> {
    write_all_but(out, paths, configuration, Some("images"))
}

/// Returns the configuration in the form in which a backup stores it. `None` for an external etcd, which k0s cannot save.
pub fn saved_configuration(config: &K0sConfig, host: &HostAddresses, data_dir: &Path) -> Option<String> {
    let mut config = config.clone();
    match config.spec.datastore(data_dir).ok()? {
        Datastore::ExternalEtcd(_) => return None,
        // Omit the path of the SQLite file, because a restore puts the data into the default file.
        Datastore::Sqlite { .. } => config.spec.storage.kine = None,
        _ => {}
    }
    Some(config.to_portable_yaml(host))
}

fn write_all_but(
    out: impl Write,
    paths: &Paths,
    configuration: &str,
    left_out: Option<&'static str>,
) -> Result<(Timestamp, i64), BackupError> {
    tracing::info!("Backup step: datastore");
    let mut snapshot = Arriving::from_socket(&paths.datastore_socket()).map_err(BackupError::Datastore)?;
    let time = Timestamp::now();
    if Moves::read(paths)?.runs_etcd {
        tempfile::tempfile_in(&paths.data_dir)
            .and_then(|file| snapshot.measure(file))
            .map_err(BackupError::Datastore)?;
    }
    let taken = (time, snapshot.revision().unwrap_or_default());
    let named = pack(out, paths, configuration, named::IN_ARCHIVE, |archive| {
        archive.add_snapshot(snapshot)?;
        for name in [KEYS].iter().chain(&SHARED).filter(|name| Some(**name) != left_out) {
            let directory = paths.data_dir.join(name);
            tracing::info!("Backup step: filesystem path `{}`", directory.display());
            let _bar = progress::waiting(format!("saving {}", directory.display()));
            archive.add_directory(&directory, Path::new(name))?;
        }
        tracing::info!("Backup step: k0s-config");
        Ok(())
    })?;
    for lack in named.lacks() {
        tracing::warn!("{lack}");
    }
    Ok(taken)
}

/// Writes an archive without the datastore. It has only the files that can change while the cluster runs. Blocks.
pub(super) fn write_files(out: impl Write, paths: &Paths, configuration: &str) -> Result<(), BackupError> {
    pack(out, paths, configuration, named::IN_FILES, |archive| {
        CHANGING
            .iter()
            .try_for_each(|name| archive.add_directory(&paths.data_dir.join(name), Path::new(name)))
    })
    .map(drop)
}

/// Writes an archive with the entries that `fill` adds, the configuration, the files that the configuration refers to, and the
/// controller's release and flags (the origin).
fn pack<W: Write>(
    out: W,
    paths: &Paths,
    configuration: &str,
    directory_of_named: &str,
    fill: impl FnOnce(&mut Archive<W>) -> Result<(), BackupError>,
) -> Result<NamedFiles, BackupError> {
    let problems = authorities::problems(&paths.pki_dir());
    if !problems.is_empty() {
        return Err(BackupError::Keys(problems));
    }
    let mut archive = Archive {
        builder: Builder::new(GzEncoder::new(Closable(Some(out)), Compression::fast())),
        time: OffsetDateTime::now_utc().unix_timestamp().unsigned_abs(),
    };
    let configuration = after_move(configuration, paths).unwrap_or_else(|| configuration.to_owned());
    let filled = fill(&mut archive).and_then(|()| {
        // Take the snapshot first, and only then read the files that the configuration refers to. In this order, the files contain
        // every encryption key that the snapshot's Secrets need.
        let named = NamedFiles::on_machine(&configuration, paths);
        let mut small = Vec::from_iter(
            named
                .to_directory()
                .into_iter()
                .map(|(name, bytes)| (format!("{directory_of_named}/{name}"), bytes)),
        );
        small.extend(fs::read(origin::file(paths)).ok().map(|bytes| (origin::NAME.to_owned(), bytes)));
        small.push((CONFIGURATION.to_owned(), configuration.into_bytes()));
        for (name, bytes) in small {
            archive.add(Path::new(&name), SECRET_MODE, bytes.len() as u64, &bytes[..])?;
        }
        Ok(named)
    });
    if filled.is_err() {
        // Close the output first. Dropping the builder writes the archive's end marker, so a program that reads the archive from a pipe
        // would think that it is complete.
        archive.builder.get_mut().get_mut().0 = None;
        return filled;
    }
    archive
        .builder
        .into_inner()
        .and_then(GzEncoder::finish)
        .and_then(|mut out| out.flush())
        .map_err(BackupError::Write)?;
    filled
}

/// If the cluster has moved to another storage since the configuration was read, returns the configuration with the new storage.
fn after_move(configuration: &str, paths: &Paths) -> Option<String> {
    let mut storage = Moves::in_use(paths)?.to_document();
    let mut document: Value = serde_saphyr::from_str(configuration).ok()?;
    if let Some(etcd) = document.pointer("/spec/storage/etcd") {
        storage["etcd"] = etcd.clone();
    }
    document["spec"]["storage"] = storage;
    Some(crate::config::to_yaml(document.as_object()?))
}

/// A snapshot that is compared with its digest while it is read.
struct Digested {
    snapshot: Arriving,
    /// Number of unread bytes before the digest.
    left: u64,
    hash: Sha256,
    /// The digest that the datastore has sent.
    sent: Vec<u8>,
}

impl Read for Digested {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.snapshot.read(buffer)?;
        let (content, digest) = buffer[..read].split_at(self.left.min(read as u64) as usize);
        self.hash.update(content);
        self.left -= content.len() as u64;
        self.sent.extend(digest);
        Ok(read)
    }
}

impl Digested {
    /// Checks the digest. It also reads to the end of the stream, because the datastore may report an error there.
    fn check(mut self) -> io::Result<()> {
        if self.snapshot.read(&mut [0])? == 0 && self.hash.finalize()[..] == self.sent {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, "the snapshot does not match its digest"))
    }
}

/// A writer that refuses all further bytes once it is set to `None`.
struct Closable<W>(Option<W>);

impl<W: Write> Write for Closable<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.as_mut().map_or(Ok(()), Write::flush)
    }
}

struct Archive<W: Write> {
    builder: Builder<GzEncoder<Closable<W>>>,
    /// The modification time of every file in the archive.
    time: u64,
}

impl<W: Write> Archive<W> {
    fn add_snapshot(&mut self, snapshot: Arriving) -> Result<(), BackupError> {
        let len = snapshot.file_len();
        let mut snapshot = Digested {
            snapshot,
            left: len.saturating_sub(DIGEST_BYTES),
            hash: Sha256::new(),
            sent: Vec::new(),
        };
        let bar = progress::bytes("saving the datastore", Some(len));
        self.add(Path::new(ETCD_SNAPSHOT), SECRET_MODE, len, bar.wrap_read(&mut snapshot))?;
        drop(bar);
        snapshot.check().map_err(BackupError::Datastore)
    }

    /// Adds a file of exactly this length. Any further content is left out, because files may grow while they are read.
    fn add(&mut self, name: &Path, mode: u32, len: u64, content: impl Read) -> Result<(), BackupError> {
        let mut header = Header::new_gnu();
        header.set_mode(mode);
        header.set_size(len);
        header.set_mtime(self.time);
        let mut content = content.take(len);
        self.builder.append_data(&mut header, name, &mut content).map_err(BackupError::Write)?;
        match content.limit() {
            0 => Ok(()),
            missing => Err(BackupError::Write(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                format!("{} became {missing} bytes shorter while it was read", name.display()),
            ))),
        }
    }

    /// Adds everything in a directory, if it exists. Links are followed, as upstream does.
    fn add_directory(&mut self, directory: &Path, name: &Path) -> Result<(), BackupError> {
        let Some(entries) = existing(fs::read_dir(directory), directory)? else { return Ok(()) };
        for entry in entries {
            let entry = entry.map_err(FileError::on("read", directory))?;
            let path = entry.path();
            let name = name.join(entry.file_name());
            // k0s replaces files by renaming temporary files, so a listed temporary file may be gone by now.
            let Some(found) = existing(fs::metadata(&path), &path)? else {
                if path.is_symlink() {
                    tracing::warn!(
                        "{} is left out: it is a link to a file that does not exist",
                        path.display()
                    );
                }
                continue;
            };
            if found.is_dir() {
                self.add_directory(&path, &name)?;
            } else if found.is_file()
                && let Some(file) = existing(File::open(&path), &path)?
            {
                let found = file.metadata().map_err(FileError::on("read", &path))?;
                self.add(&name, found.mode() & 0o777, found.len(), file)?;
            }
        }
        Ok(())
    }
}

/// `None` if the file does not exist.
fn existing<T>(result: io::Result<T>, path: &Path) -> Result<Option<T>, FileError> {
    match result {
        // Treat a loop of symlinks as a missing file.
        Err(error)
            if error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ELOOP) =>
        {
            Ok(None)
        }
        result => result.map(Some).map_err(FileError::on("read", path)),
    }
}

#[cfg(test)]
mod tests {
    use worker::host::paths::PathChoices;

    use super::super::unpack::unpack;
    use super::*;

    #[test]
    fn the_output_of_a_failed_backup_is_not_a_valid_archive() {
        let dir = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(dir.path().to_owned()), ..PathChoices::default() };
        let mut written = Vec::new();
        let result = write(&mut written, &Paths::resolve(choices, false).unwrap(), "");
        assert!(matches!(result, Err(BackupError::Datastore(_))), "{result:?}");
        assert!(unpack(written.as_slice(), dir.path()).is_err());
    }
}
