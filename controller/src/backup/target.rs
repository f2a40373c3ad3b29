//! The directory or bucket with a cluster's backups.
//!
//! Invariant: a file appears whole or not at all, and is durable when `put` returns. Requests to a bucket have time limits.
//! Operations on a directory have no time limit. A thread that hangs on a network file system cannot be cancelled, so each retry
//! after a timeout would leave one more hanging thread.

mod bucket;
mod credentials;
mod requests;

use std::fs;
use std::io::{self, Seek, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use tokio::io::AsyncReadExt;
use worker::host::causes::with_causes;
use worker::host::files::{self, Access, FileError};

use crate::config::{Location, S3Spec};
use crate::os::blocking::blocking;
use bucket::Bucket;

const PIECE_BYTES: usize = 256 << 10;

pub type Pieces = BoxStream<'static, io::Result<Bytes>>;

#[derive(Clone)]
pub enum Target {
    Directory(PathBuf),
    Bucket(Arc<Bucket>),
}

fn flattened(error: FileError) -> io::Error {
    io::Error::new(error.source.kind(), with_causes(&error))
}

async fn write(
    path: PathBuf,
    fill: impl FnOnce(&mut fs::File) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let write = move || {
        let folder = path.parent().expect("it is below the target");
        if !folder.is_dir() {
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
            made.map_err(FileError::on("create directory", folder))?;
            files::sync(folder)?;
        }
        files::replace_with(&path, Access::new(0o600), |file| {
            fill(file).map_err(FileError::on("write", &path))
        })
    };
    // Drop the file's name from the error, because the name differs at each attempt.
    blocking(write).await.map_err(|error| error.source)
}

impl Target {
    /// Opens the target without sending a request. It only reads the local files that `s3` refers to. Later, failed reads from a
    /// bucket are retried for up to `patience`.
    pub fn open(location: &Location, s3: &S3Spec, patience: Duration) -> io::Result<Target> {
        match location {
            Location::Directory(path) => Ok(Target::Directory(path.clone())),
            Location::Bucket { name, prefix } => {
                Bucket::open(name, prefix, s3, patience).map(Arc::new).map(Target::Bucket)
            }
        }
    }

    /// Calls `visit` with the name and the size of each file in a folder. `folder` is either `""` or ends with a slash.
    pub async fn list(&self, folder: &str, mut visit: impl FnMut(String, u64) + Send) -> io::Result<()> {
        let directory = match self {
            Target::Bucket(bucket) => return bucket.list(folder, visit).await,
            Target::Directory(root) => root.join(folder),
        };
        let failed = |error| flattened(FileError::on("read", &directory)(error));
        let mut entries = match tokio::fs::read_dir(&directory).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(failed)?,
        };
        while let Some(entry) = entries.next_entry().await.map_err(failed)? {
            match tokio::fs::metadata(entry.path()).await {
                Ok(found) if found.is_file() => {
                    visit(format!("{folder}{}", entry.file_name().display()), found.len())
                }
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
                _ => {}
            }
        }
        Ok(())
    }

    pub async fn put(&self, name: &str, mut content: fs::File) -> io::Result<()> {
        match self {
            Target::Bucket(bucket) => bucket.put(name, content).await,
            Target::Directory(root) => {
                content.rewind()?;
                write(root.join(name), move |file| io::copy(&mut content, file).map(drop)).await
            }
        }
    }

    /// Like [`Target::put`], for content that is already in memory.
    pub async fn put_bytes(&self, name: &str, content: Bytes) -> io::Result<()> {
        match self {
            Target::Bucket(bucket) => bucket.put_bytes(name, content).await,
            Target::Directory(root) => write(root.join(name), move |file| file.write_all(&content)).await,
        }
    }

    pub async fn get(&self, name: &str) -> io::Result<Pieces> {
        let file = match self {
            Target::Bucket(bucket) => return bucket.get(name).await,
            Target::Directory(root) => tokio::fs::File::open(root.join(name)).await?,
        };
        let pieces = stream::try_unfold(file, |mut file| async move {
            let mut piece = Vec::with_capacity(PIECE_BYTES);
            Ok((file.read_buf(&mut piece).await? > 0).then(|| (Bytes::from(piece), file)))
        });
        Ok(pieces.boxed())
    }

    pub async fn delete(&self, name: &str) -> io::Result<()> {
        let deleted = match self {
            Target::Bucket(bucket) => bucket.delete(name).await,
            Target::Directory(root) => tokio::fs::remove_file(root.join(name)).await,
        };
        deleted.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
    }
}
