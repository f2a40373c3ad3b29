//! Gets a file of a release from a URL or a path, and checks its checksum and its signature.
//!
//! Invariant: a file that fails a check is removed. No message contains the password or the query of a URL.

mod http;
mod signature;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use reqwest::Url;
use sha2::{Digest, Sha256};
use tokio::fs::{self, File};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use worker::host::files::FileError;
use worker::host::progress;

use self::signature::Keys;
pub(super) use http::Route;
use http::Transfer;

/// Time without progress after which a download fails. `SMALL_PATIENCE` is this limit for a small file.
const PATIENCE: Duration = Duration::from_secs(900);
const SMALL_PATIENCE: Duration = Duration::from_secs(60);
/// The size limit for checksums, signatures and channel files.
const SMALL_BYTES_MAX: usize = 1 << 20;
/// The free space that a download must leave on its disk, which the datastore may also use.
const SPARE_BYTES: u64 = 50_000_000;
const PIECE_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    Url(Url),
    File(PathBuf),
}

#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    #[error("cannot get {from}: {reason}")]
    Get { from: String, reason: String, is_final: bool },
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{from} has the SHA-256 {found}, not {expected}: correct the checksum, or get the file again")]
    Checksum { from: String, found: String, expected: String },
    #[error("{0} contains no PEM public key: correct or remove this file")]
    Key(PathBuf),
    #[error("the release key {key} exists, so the download requires a valid signature: {reason}")]
    Signature { key: PathBuf, reason: String },
}

type Pieces = Pin<Box<dyn Stream<Item = Result<Bytes, DownloadError>> + Send>>;

pub(super) fn pieces_of(file: File) -> impl Stream<Item = io::Result<Bytes>> {
    stream::try_unfold(file, |mut file| async move {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        Ok((file.read_buf(&mut piece).await? > 0).then(|| (Bytes::from(piece), file)))
    })
}

/// A [`DownloadError`], classified by whether another source is worth trying.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    /// The file or its signature could not be downloaded. No check has failed, so another source may be tried.
    #[error(transparent)]
    Unavailable(DownloadError),
    #[error(transparent)]
    Failed(DownloadError),
}

impl From<DownloadError> for FetchError {
    fn from(error: DownloadError) -> FetchError {
        match error {
            DownloadError::Get { .. } => FetchError::Unavailable(error),
            _ => FetchError::Failed(error),
        }
    }
}

impl From<FetchError> for DownloadError {
    fn from(error: FetchError) -> DownloadError {
        let (FetchError::Unavailable(error) | FetchError::Failed(error)) = error;
        error
    }
}

impl Source {
    pub fn parse(text: &str) -> Result<Source, String> {
        if !text.contains("://") {
            return Ok(Source::File(text.into()));
        }
        let url = Url::parse(text.trim()).map_err(|error| format!("the URL is not valid: {error}"))?;
        match url.scheme() {
            "http" | "https" => Ok(Source::Url(url)),
            "file" => url
                .to_file_path()
                .map(Source::File)
                .map_err(|()| "a file URL must begin with file:///".to_owned()),
            other => Err(format!("the URL begins with {other}: use https, http or file")),
        }
    }

    /// Returns this source with `suffix` appended to its path.
    pub fn with_suffix(&self, suffix: &str) -> Source {
        match self {
            Source::File(path) => Source::File(format!("{}{suffix}", path.display()).into()),
            Source::Url(url) => {
                let mut longer = url.clone();
                longer.set_path(&format!("{}{suffix}", url.path()));
                Source::Url(longer)
            }
        }
    }

    /// Treats this source as a directory, and returns the source of the file `name` in it.
    pub fn child(&self, name: &str) -> Source {
        self.with_suffix(&format!("{}{name}", if self.to_string().ends_with('/') { "" } else { "/" }))
    }

    /// Resolves `reference`, a URL found in this source's file, which may be relative to this source.
    pub fn resolve(&self, reference: &str) -> String {
        let own = match self {
            Source::Url(url) => Some(url.clone()),
            Source::File(path) => Url::from_file_path(path).ok(),
        };
        own.and_then(|own| own.join(reference).ok()).map_or_else(|| reference.to_owned(), String::from)
    }

    /// Downloads a small file into memory.
    pub async fn read(&self, token: Option<&str>) -> Result<Vec<u8>, DownloadError> {
        self.read_by(&Route::Direct, token).await
    }

    async fn read_by(&self, route: &Route, token: Option<&str>) -> Result<Vec<u8>, DownloadError> {
        let mut pieces = self.open(route, token, SMALL_PATIENCE, false).await?.0;
        let mut content = Vec::new();
        while let Some(piece) = pieces.try_next().await? {
            content.extend_from_slice(&piece);
            if content.len() > SMALL_BYTES_MAX {
                return Err(self.failed(format!("the file is larger than {SMALL_BYTES_MAX} bytes"), true));
            }
        }
        Ok(content)
    }

    /// Reads the checksum from the beginning of the file `<source>.sha256`.
    pub async fn published_checksum(&self) -> Result<String, DownloadError> {
        let text = self.with_suffix(".sha256").read(None).await?;
        let first = String::from_utf8_lossy(&text).split_whitespace().next().unwrap_or_default().to_owned();
        match hex::decode(&first).is_ok_and(|digest| digest.len() == Sha256::output_size()) {
            true => Ok(first),
            false => Err(self
                .with_suffix(".sha256")
                .failed("the file does not begin with a SHA-256 checksum".to_owned(), true)),
        }
    }

    /// True if the file cannot be tampered with in transit.
    pub(super) fn is_protected(&self) -> bool {
        !matches!(self, Source::Url(url) if !http::is_protected(url))
    }

    fn failed(&self, reason: String, is_final: bool) -> DownloadError {
        DownloadError::Get { from: self.to_string(), reason, is_final }
    }

    /// Returns the file's content, and its size if the size is known.
    async fn open(
        &self,
        route: &Route,
        token: Option<&str>,
        patience: Duration,
        is_unchecked: bool,
    ) -> Result<(Pieces, Option<u64>), DownloadError> {
        let own = self.clone();
        let url = match self {
            Source::Url(url) => url,
            Source::File(path) => {
                let failed = move |error: io::Error| own.failed(error.to_string(), true);
                let file = File::open(path).await.map_err(&failed)?;
                let size = file.metadata().await.map_err(&failed)?.len();
                return Ok((pieces_of(file).map_err(failed).boxed(), Some(size)));
            }
        };
        let failed = move |failure: http::Failure| own.failed(failure.reason, failure.is_final);
        let mut transfer = Transfer::new(url, token, patience, is_unchecked, route).map_err(&failed)?;
        let (Some(first), size) = (transfer.next().await.map_err(&failed)?, transfer.size) else {
            return Ok((stream::empty().boxed(), Some(0)));
        };
        let rest = stream::try_unfold(transfer, |mut transfer| async move {
            Ok(transfer.next().await?.map(|piece| (piece, transfer)))
        });
        Ok((stream::iter([Ok(first)]).chain(rest).map_err(failed).boxed(), size))
    }

    /// Returns the SHA-256 of what was written.
    async fn copy_to(
        &self,
        route: &Route,
        path: &Path,
        is_unchecked: bool,
    ) -> Result<Vec<u8>, DownloadError> {
        let (mut pieces, size) = self.open(route, None, PATIENCE, is_unchecked).await?;
        let unwritable = |error| FileError::on("write", path)(error);
        let mut file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(path)
            .await
            .map_err(unwritable)?;
        let disk = rustix::fs::fstatvfs(&file).map_err(|error| unwritable(error.into()))?;
        let room = disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(SPARE_BYTES);
        let bar = progress::bytes("downloading", size);
        let mut hash = Sha256::new();
        let mut written = 0;
        while let Some(piece) = pieces.try_next().await? {
            written += piece.len() as u64;
            if written.max(size.unwrap_or(0)) > room {
                return Err(unwritable(io::Error::new(
                    io::ErrorKind::StorageFull,
                    "no space left on the disk: free some space",
                ))
                .into());
            }
            hash.update(&piece);
            file.write_all(&piece).await.map_err(unwritable)?;
            bar.inc(piece.len() as u64);
        }
        file.flush().await.map_err(unwritable)?;
        file.sync_all().await.map_err(unwritable)?;
        Ok(hash.finalize().to_vec())
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::File(path) => path.display().fmt(f),
            Source::Url(url) => write!(f, "{}{}", url.origin().ascii_serialization(), url.path()),
        }
    }
}

/// Downloads the file to `to`, and verifies it. If the key file `key` exists, `<source>.sig` must be a signature by one
/// of its public keys.
pub async fn verified(
    source: &Source,
    sha256: Option<&str>,
    key: &Path,
    to: &Path,
) -> Result<(), DownloadError> {
    Ok(verified_by(&Route::Direct, source, sha256, key, to).await?)
}

pub(super) async fn verified_by(
    route: &Route,
    source: &Source,
    sha256: Option<&str>,
    key: &Path,
    to: &Path,
) -> Result<(), FetchError> {
    let result = copy_and_check(route, source, sha256, key, to).await;
    if result.is_err() {
        fs::remove_file(to).await.ok();
    }
    result
}

async fn copy_and_check(
    route: &Route,
    source: &Source,
    sha256: Option<&str>,
    key: &Path,
    to: &Path,
) -> Result<(), FetchError> {
    let unsigned = |reason| DownloadError::Signature { key: key.to_owned(), reason };
    let signed = match fs::read(key).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound && !key.is_symlink() => None,
        Err(error) => return Err(DownloadError::from(FileError::on("read", key)(error)).into()),
        Ok(text) => {
            let keys = Keys::parse(&text).ok_or_else(|| DownloadError::Key(key.to_owned()))?;
            Some((
                keys,
                source
                    .with_suffix(".sig")
                    .read_by(route, None)
                    .await
                    .map_err(|error| FetchError::Unavailable(unsigned(error.to_string())))?,
            ))
        }
    };
    let digest = source.copy_to(route, to, sha256.is_none() && signed.is_none()).await?;
    let found = hex::encode(&digest);
    if let Some(expected) = sha256.map(str::trim).filter(|expected| !expected.eq_ignore_ascii_case(&found)) {
        return Err(FetchError::Failed(DownloadError::Checksum {
            from: source.to_string(),
            found,
            expected: expected.to_owned(),
        }));
    }
    match signed.is_none_or(|(keys, signature)| keys.have_signed(&digest, &signature)) {
        true => Ok(()),
        false => Err(FetchError::Failed(unsigned(format!(
            "{} is not a signature of the downloaded file by this key (P-256, P-384 or RSA)",
            source.with_suffix(".sig")
        )))),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, SigningKey};

    use super::*;

    #[test]
    fn a_url_is_shown_without_its_secrets() {
        let source = Source::parse("https://me:hunter2@example.com:8443/v1/?token=hunter2").unwrap();
        assert_eq!(
            source.child("k0s").with_suffix(".sig").to_string(),
            "https://example.com:8443/v1/k0s.sig"
        );
        assert_eq!(Source::parse("file:///a%20b"), Ok(Source::File("/a b".into())));
        assert!(Source::parse("ftp://me:hunter2@example.com").is_err_and(|error| !error.contains("hunter2")));
    }

    #[tokio::test]
    async fn a_file_stays_only_with_its_checksum_and_with_a_signature_if_there_is_a_key() {
        let dir = tempfile::tempdir().unwrap();
        let [from, signature, key, to] = ["k0s", "k0s.sig", "key", "to"].map(|name| dir.path().join(name));
        std::fs::write(&from, "new").unwrap();
        let source = Source::File(from);
        let right = hex::encode_upper(Sha256::digest("new"));
        let get = async |sha256: &str| {
            let result = verified(&source, Some(sha256), &key, &to).await.map_err(|error| error.to_string());
            assert_eq!(std::fs::read(&to).ok(), result.is_ok().then(|| b"new".to_vec()));
            result
        };
        assert_eq!(get(&right).await, Ok(()));
        assert!(get("00").await.unwrap_err().contains("not 00"));
        let pair = KeyPair::generate().unwrap();
        std::fs::write(&key, pair.public_key_pem()).unwrap();
        assert!(get(&right).await.unwrap_err().contains("requires a valid signature: cannot get"));
        std::fs::write(&signature, pair.sign(b"old").unwrap()).unwrap();
        assert!(get(&right).await.unwrap_err().contains("is not a signature of the downloaded file"));
        std::fs::write(&signature, pair.sign(b"new").unwrap()).unwrap();
        assert_eq!(get(&right).await, Ok(()));
    }
}
