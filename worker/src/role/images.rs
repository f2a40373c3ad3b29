//! Image bundles: archives in `<data>/images` that are imported into containerd, so that pods start without a registry.
//!
//! ```text
//! files in <data>/images ──► images each contains ──► import where containerd lacks one ──► label: pinned, and by which files
//! ```
//! Invariant: an image is pinned exactly as long as some file contains it. The kubelet never deletes a pinned image. The labels are
//! upstream's and are stored in containerd, so a restart of k0s does not import an image again. `ctr` does the actual import.

mod archive;
mod import;
pub mod reference;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::io::{self, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use tonic::Status;

use self::import::Import;
use crate::host::causes::with_causes;
use crate::host::files::FileError;
use crate::role::containerd::client::{Client, Image, Target};
use crate::status::problems::{Reporter, Severity};

pub(super) const PINNED: &str = "io.cri-containerd.pinned";
/// Image label with a JSON map from the path of each bundle to the modification time that the bundle had at its import.
const SOURCES: &str = "io.k0sproject.ocibundle-paths";
/// Interval of looking for new files.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Pauses between attempts to import a file: up to ten minutes.
const RETRY: Backoff = Backoff::new(LOOK_EVERY, LOOK_EVERY.saturating_mul(64));
/// File extensions that programs use while a download is in progress.
const UNFINISHED: [&str; 4] = ["partial", "part", "crdownload", "filepart"];
/// Extensions of files that are meant to be bundles.
const ARCHIVES: [&str; 10] = ["tar", "gz", "tgz", "zst", "xz", "txz", "bz2", "lz4", "zip", "7z"];

/// Returns the names of the images in a bundle. Blocks the thread.
#[doc(hidden)]
pub fn names_in(file: &Path) -> io::Result<Vec<String>> {
    let format = archive::Format::of(file)?.ok_or_else(|| io::Error::other("it is not an archive"))?;
    let mut file = fs::File::open(file)?;
    let contents = format.contents(&mut file)?;
    // Seeking past the end of a file is not an error, so detect a truncated archive by the position.
    match file.stream_position()? > file.metadata()?.len() {
        true => Err(io::Error::other(import::CUT_OFF)),
        false => Ok(contents.names.into_iter().collect()),
    }
}

/// This lock is held during an import, because containerd lists an image before the image is known to be complete.
pub(super) static IMPORTING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

fn time_of(file: &fs::Metadata) -> String {
    format!("{}.{:09}", file.mtime(), file.mtime_nsec())
}

/// Time of modification of each file.
type Files = BTreeMap<PathBuf, String>;

#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("cannot read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot run {ctr}")]
    Ctr { ctr: PathBuf, source: io::Error },
    #[error("containerd cannot import {path}: {reason}")]
    Refused { path: PathBuf, reason: String },
    #[error("containerd does not answer: {0}")]
    Containerd(String),
    #[error("containerd has not imported {path} within {seconds} s")]
    TimedOut { path: PathBuf, seconds: u64 },
    #[error(
        "{path} is ignored: it is not a tar archive, either plain or compressed with gzip, zstd, xz or bzip2"
    )]
    NoArchive { path: PathBuf },
    #[error("{path} is ignored: its name marks it as an incomplete file")]
    Unfinished { path: PathBuf },
}

impl ImportError {
    /// The failure is only a warning if the file is not meant to be a bundle. Checksums, signatures and macOS's `._` files often
    /// lie beside a bundle.
    fn severity(&self) -> Severity {
        let is_hidden =
            |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        match self {
            ImportError::NoArchive { path } if is_hidden(path) || !has_ending(path, &ARCHIVES) => {
                Severity::Warning
            }
            ImportError::Unfinished { .. } => Severity::Warning,
            _ => Severity::Error,
        }
    }

    fn remedy(&self) -> &'static str {
        match self {
            // The zstd crate turns its error codes into text, so match on the message.
            ImportError::Read { source, .. } if source.to_string().contains("memory") => {
                "decompressing may take at most 1 GiB of memory: compress the archive with a smaller window"
            }
            ImportError::Read { .. } | ImportError::Refused { .. } => {
                "check that the file is a complete archive in the `docker save` or OCI layout format, and that the disk has room"
            }
            ImportError::NoArchive { .. } => "replace the file or remove it",
            ImportError::Unfinished { .. } => "rename the file when it is complete",
            ImportError::Ctr { .. } => "",
            ImportError::Containerd(_) | ImportError::TimedOut { .. } => "see `k0s logs containerd`",
        }
    }
}

fn has_ending(path: &Path, endings: &[&str]) -> bool {
    path.extension().is_some_and(|found| endings.iter().any(|ending| found == *ending))
}

impl From<Status> for ImportError {
    fn from(status: Status) -> ImportError {
        ImportError::Containerd(status.message().to_owned())
    }
}

/// The bundles of one node.
#[derive(Debug, Clone)]
pub struct Bundles {
    pub directory: PathBuf,
    /// Path of `ctr`, which imports the bundles.
    pub ctr: PathBuf,
    pub socket: PathBuf,
    pub progress: Progress,
}

/// Tracks which bundles are imported, and when to retry the other bundles.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// Files whose images containerd has.
    imported: Files,
    /// All files found at the last scan of the directory.
    seen: Files,
    /// Time until the next import attempt. Each scan of the directory reduces it. `None` if nothing is left to do.
    next_attempt: Option<Duration>,
    /// The pauses between attempts. `None` before this process's first attempt. If the first attempt fails, the next scan repeats it.
    retry: Option<Backoff>,
    /// A reporter for each directory entry, and for the directory itself while it cannot be read.
    reporters: BTreeMap<PathBuf, Arc<Reporter>>,
}

impl Bundles {
    /// Imports new bundles, and unpins images whose files are gone. A file that cannot be imported is reported and retried later.
    pub async fn update(&mut self) {
        if let Some(files) = self.files() {
            self.update_to(files).await;
        }
    }

    /// Imports a file that the caller then renames to `name`.
    ///
    /// # Errors
    /// If the import fails, or one of the file's images is incomplete.
    #[doc(hidden)]
    pub async fn import_as(&self, path: &Path, name: &Path) -> Result<(), ImportError> {
        let file =
            fs::metadata(path).map_err(|source| ImportError::Read { path: path.to_owned(), source })?;
        let unusable = Import { bundles: self, path, name, modified: &time_of(&file) }.run().await?;
        let broken = unusable.into_iter().find(|what| what.ends_with(import::NOT_WHOLE));
        broken.map_or(Ok(()), |reason| Err(ImportError::Refused { path: name.to_owned(), reason }))
    }

    /// Keeps containerd's images in sync with the bundle files.
    pub async fn follow(mut self) -> Infallible {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            self.look().await;
        }
    }

    /// Scans the directory, and updates the images if files have changed since the last update or that update failed. A file that
    /// has changed since the last scan may still be incomplete, so the update waits for the next scan.
    pub async fn look(&mut self) {
        let Some(files) = self.files() else { return };
        if files != self.progress.seen {
            self.progress = Progress {
                seen: files,
                next_attempt: Some(Duration::ZERO),
                retry: Some(RETRY),
                ..std::mem::take(&mut self.progress)
            };
            return;
        }
        match &mut self.progress.next_attempt {
            None => {}
            Some(Duration::ZERO) => self.update_to(files).await,
            Some(left) => *left = left.saturating_sub(LOOK_EVERY),
        }
    }

    /// Lists the directory, and reports entries that are not files. `None` if the directory cannot be read.
    fn files(&mut self) -> Option<Files> {
        let directory = self.directory.clone();
        let listed =
            fs::read_dir(&directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        let paths: Vec<PathBuf> = match listed {
            Ok(paths) => paths,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                let error = FileError::on("list", &directory)(error);
                self.reporter(&directory).report(Severity::Error, with_causes(&error), "");
                return None;
            }
        };
        self.progress.reporters.retain(|path, _| paths.contains(path));
        let mut files = Files::new();
        for path in paths {
            let cause = match fs::metadata(&path) {
                Ok(file) if file.is_file() => {
                    files.insert(path, time_of(&file));
                    continue;
                }
                Ok(_) if path.ends_with("lost+found") => continue,
                Ok(_) => "it is not a regular file, and directories are not searched".to_owned(),
                // The images of a broken link are unpinned, as if the file were gone.
                Err(error) if path.is_symlink() => format!("it is a link that cannot be followed: {error}"),
                // The file was removed after the directory was listed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => format!("it cannot be read: {error}"),
            };
            self.reporter(&path).report(
                Severity::Warning,
                format!("{} is ignored: {cause}", path.display()),
                "",
            );
        }
        Some(files)
    }

    fn reporter(&mut self, path: &Path) -> &Reporter {
        self.progress
            .reporters
            .entry(path.to_owned())
            .or_insert_with(|| Arc::new(Reporter::new("image bundles")))
    }

    async fn update_to(&mut self, files: Files) {
        self.progress.imported.retain(|path, modified| files.get(path) == Some(modified));
        for (path, modified) in &files {
            if self.progress.imported.contains_key(path) {
                continue;
            }
            let imported = match has_ending(path, &UNFINISHED) {
                true => Err(ImportError::Unfinished { path: path.clone() }),
                false => Import { bundles: self, path, name: path, modified }.run().await,
            };
            match imported {
                Ok(unusable) => {
                    self.progress.imported.insert(path.clone(), modified.clone());
                    if unusable.is_empty() {
                        self.reporter(path).resolve();
                    } else {
                        let message = format!(
                            "pods cannot use some images of {}: {}",
                            path.display(),
                            unusable.join(", ")
                        );
                        let remedy =
                            "save images by name and tag, not by ID, and for this machine's architecture";
                        self.reporter(path).report(Severity::Warning, message, remedy);
                    }
                }
                Err(error) => {
                    self.reporter(path).report(error.severity(), with_causes(&error), error.remedy())
                }
            }
        }
        let released = self.release(&files).await;
        if let Err(error) = &released {
            tracing::error!("cannot unpin images whose files are gone: {error}");
        }
        let is_complete = released.is_ok() && self.progress.imported == files;
        let pause = self.progress.retry.as_mut().map_or(Duration::ZERO, Backoff::next_pause);
        self.progress.next_attempt = (!is_complete).then_some(pause);
        self.progress.retry.get_or_insert(RETRY);
        self.progress.seen = files;
    }

    /// Unpins images that no file contains any more. The kubelet may then delete them when it needs space. The images of a
    /// replaced file stay pinned until the new file is imported.
    async fn release(&self, files: &Files) -> Result<(), ImportError> {
        let client = Client::new(&self.socket);
        for (name, mut image) in pinned(&client).await? {
            let before = image.sources.len();
            image.sources.retain(|path, modified| {
                let path = Path::new(path);
                let imported = &self.progress.imported;
                files.contains_key(path) && imported.get(path).is_none_or(|imported| imported == modified)
            });
            if image.sources.len() < before {
                client.set_labels(image.labelled(&name)).await?;
            }
        }
        Ok(())
    }
}

/// An image that came from bundles.
#[derive(Debug, Clone, Default)]
struct Pinned {
    /// Path of each bundle that contains the image, and that file's modification time.
    sources: BTreeMap<String, String>,
    other_labels: BTreeMap<String, String>,
}

impl Pinned {
    fn labelled(self, name: &str) -> Image {
        let mut labels = self.other_labels;
        if !self.sources.is_empty() {
            labels.insert(PINNED.to_owned(), "pinned".to_owned());
            labels.insert(SOURCES.to_owned(), serde_json::json!(self.sources).to_string());
        }
        Image { name: name.to_owned(), labels: labels.into_iter().collect(), target: Some(Target::default()) }
    }
}

async fn pinned(client: &Client) -> Result<BTreeMap<String, Pinned>, ImportError> {
    let images = client.images_with_label(SOURCES).await?;
    let read = |image: Image| {
        let sources = image.labels.get(SOURCES).and_then(|sources| serde_json::from_str(sources).ok());
        let ours = |label: &String| label == SOURCES || label == PINNED;
        let other_labels = image.labels.into_iter().filter(|(label, _)| !ours(label)).collect();
        (image.name, Pinned { sources: sources.unwrap_or_default(), other_labels })
    };
    Ok(images.into_iter().map(read).collect())
}
