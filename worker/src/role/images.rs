//! Image bundles: archives in `<data>/images` that are imported into containerd, so that pods start without a registry.
//!
//! ```text
//! files in <data>/images ──► images each contains ──► import where containerd lacks one ──► label: pinned, and by which files
//! ```
//! Invariant: an image is pinned, so that the kubelet never deletes it, exactly as long as a file with it exists. The labels are
//! upstream's and outlive k0s: a restart does not import an image again. `ctr` does the import itself.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::process::Command;
use tonic::Status;

use crate::host::files::FileError;
use crate::role::containerd::client::{Client, Image, NAMESPACE, Target};

const PINNED: &str = "io.cri-containerd.pinned";
/// JSON: path of a bundle -> its time of modification when it was imported.
const SOURCES: &str = "io.k0sproject.ocibundle-paths";
/// Interval of looking for new files.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Most looks between two attempts to import a file: ten minutes.
const LOOKS_MAX: u32 = 64;
/// The list of contents of a bundle has a few hundred bytes for each image.
const LIST_BYTES_MAX: u64 = 16 * 1024 * 1024;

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
    /// The program that imports them.
    pub ctr: PathBuf,
    pub socket: PathBuf,
    pub progress: Progress,
}

/// Work that is done, and work that is left.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// Files whose images containerd has.
    imported: Files,
    /// All files at the last look.
    seen: Files,
    /// Looks until the next attempt; `None` if nothing is left to do.
    next_attempt: Option<u32>,
    /// Looks between that attempt and the one after it.
    pause: u32,
}

impl Bundles {
    /// Imports what is new, and unpins images whose files are gone. A file that cannot be imported is logged and tried again later.
    pub async fn update(&mut self) {
        match self.files() {
            Ok(files) => self.update_to(files).await,
            Err(error) => tracing::error!("{error}: {}", error.source),
        }
    }

    /// Keeps containerd's images in line with the files.
    pub async fn follow(mut self) -> Infallible {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            self.look().await;
        }
    }

    /// Updates if files have changed since the last update, or if it has failed. A file that has changed since the last look may not be
    /// complete yet and waits for the next one.
    pub async fn look(&mut self) {
        let files = match self.files() {
            Ok(files) => files,
            Err(error) => return tracing::error!("{error}: {}", error.source),
        };
        if files != self.progress.seen {
            self.progress = Progress {
                imported: std::mem::take(&mut self.progress.imported),
                seen: files,
                next_attempt: Some(0),
                pause: 1,
            };
            return;
        }
        match &mut self.progress.next_attempt {
            None => {}
            Some(0) => self.update_to(files).await,
            Some(looks) => *looks -= 1,
        }
    }

    fn files(&self) -> Result<Files, FileError> {
        let failed = |error| FileError::on("list", &self.directory)(error);
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Files::new()),
            entries => entries.map_err(failed)?,
        };
        let mut files = Files::new();
        for entry in entries {
            let path = entry.map_err(failed)?.path();
            // A link whose target is gone is like a file that is gone.
            let Ok(metadata) = fs::metadata(&path) else { continue };
            if metadata.is_file() {
                files.insert(path, format!("{}.{:09}", metadata.mtime(), metadata.mtime_nsec()));
            }
        }
        Ok(files)
    }

    async fn update_to(&mut self, files: Files) {
        self.progress.imported.retain(|path, modified| files.get(path) == Some(modified));
        for (path, modified) in &files {
            if self.progress.imported.contains_key(path) {
                continue;
            }
            let started = Instant::now();
            match self.import(path, modified).await {
                Ok(images) => {
                    if images > 0 {
                        let (path, seconds) = (path.display(), started.elapsed().as_secs_f64());
                        tracing::info!("imported {images} images from {path} in {seconds:.1} s");
                    }
                    self.progress.imported.insert(path.clone(), modified.clone());
                }
                Err(error) => {
                    let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}"));
                    tracing::error!("{error}{}", cause.unwrap_or_default());
                }
            }
        }
        let released = self.release(&files).await;
        if let Err(error) = &released {
            tracing::error!("cannot unpin images whose files are gone: {error}");
        }
        let is_complete = released.is_ok() && self.progress.imported == files;
        let pause = self.progress.pause;
        self.progress.next_attempt = (!is_complete).then_some(pause);
        self.progress.pause = (pause * 2).clamp(1, LOOKS_MAX);
        self.progress.seen = files;
    }

    /// Returns the number of images, 0 if containerd has them already.
    async fn import(&self, path: &Path, modified: &str) -> Result<usize, ImportError> {
        let file = path.to_owned();
        let names =
            tokio::task::spawn_blocking(move || images_in(&file)).await.expect("reading does not panic");
        let names = names.map_err(|source| ImportError::Read { path: path.to_owned(), source })?;
        let client = Client::new(&self.socket);
        let source = path.display().to_string();
        let known = pinned(&client).await?;
        let is_imported = |name: &String| {
            known.get(name).is_some_and(|image| image.sources.get(&source).is_some_and(|m| m == modified))
        };
        if !names.is_empty() && names.iter().all(is_imported) {
            return Ok(0);
        }
        // The import can't sync the files that it unpacks. After a power cut they would be empty, and containerd would never notice.
        self.run_ctr(path, ["images", "import", "--no-unpack"], path.as_ref()).await?;
        for name in &names {
            // containerd leaves out images for other kinds of machines.
            let Some(target) = client.image(name).await?.and_then(|image| image.target) else { continue };
            let unpack = ["snapshots", "unpack", "--sync-fs"];
            if let Err(error) = self.run_ctr(path, unpack, target.digest.as_ref()).await {
                tracing::warn!("{name} is left packed until a pod needs it: {error}");
            }
            let mut image = known.get(name).cloned().unwrap_or_default();
            image.sources.insert(source.clone(), modified.to_owned());
            client.set_labels(image.labelled(name)).await?;
        }
        Ok(names.len())
    }

    /// Runs a step of the import of the bundle at `path`.
    async fn run_ctr(&self, path: &Path, command: [&str; 3], operand: &OsStr) -> Result<(), ImportError> {
        let output = Command::new(&self.ctr)
            .arg("--address")
            .arg(&self.socket)
            .args(["--namespace", NAMESPACE])
            .args(command)
            .arg(operand)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await
            .map_err(|source| ImportError::Ctr { ctr: self.ctr.clone(), source })?;
        if output.status.success() {
            return Ok(());
        }
        let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        Err(ImportError::Refused { path: path.to_owned(), reason })
    }

    /// Unpins images that no file contains any more. The kubelet may then delete them when it needs space. The images of a file that
    /// was replaced stay pinned until those of the new one are imported.
    async fn release(&self, files: &Files) -> Result<(), ImportError> {
        let client = Client::new(&self.socket);
        for (name, mut image) in pinned(&client).await? {
            let before = image.sources.len();
            image.sources.retain(|path, modified| {
                let (path, imported) = (Path::new(path), &self.progress.imported);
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
    /// Path of each bundle that contains it, and the time of that file's modification.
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

/// Names of the images in an archive: OCI layout or `docker save`, plain or compressed with gzip or zstd.
fn images_in(path: &Path) -> io::Result<BTreeSet<String>> {
    let mut file = File::open(path)?;
    let mut magic = [0; 4];
    let read = file.read(&mut magic)?;
    file.rewind()?;
    match &magic[..read] {
        [0x1f, 0x8b, ..] => {
            lists(tar::Archive::new(flate2::read::MultiGzDecoder::new(BufReader::new(file))).entries()?)
        }
        [0x28, 0xb5, 0x2f, 0xfd] => lists(tar::Archive::new(zstd::Decoder::new(file)?).entries()?),
        // Reads only the headers of large files.
        _ => lists(tar::Archive::new(file).entries_with_seek()?),
    }
}

/// Reads `index.json` of an OCI layout, else `manifest.json` of `docker save`.
fn lists<R: Read>(entries: tar::Entries<'_, R>) -> io::Result<BTreeSet<String>> {
    let (mut of_index, mut of_manifest) = (None, BTreeSet::new());
    for entry in entries {
        let entry = entry?;
        let name = entry.path()?.into_owned();
        let is_index = name.ends_with("index.json") && name.components().count() <= 2;
        let is_manifest = name.ends_with("manifest.json") && name.components().count() <= 2;
        if !is_index && !is_manifest {
            continue;
        }
        let list: Value = serde_json::from_reader(entry.take(LIST_BYTES_MAX))?;
        if is_index {
            of_index = Some(names_of_index(&list));
        } else {
            of_manifest = names_of_manifest(&list);
        }
    }
    Ok(of_index.unwrap_or(of_manifest))
}

/// containerd's own annotation has the full name. In the standard one, skopeo and podman write the full name or only a tag; an image
/// without more than that gets a name that no pod uses.
fn names_of_index(index: &Value) -> BTreeSet<String> {
    let manifests = index["manifests"].as_array().into_iter().flatten();
    let name = |manifest: &Value| {
        let annotation = |name: &str| manifest["annotations"][name].as_str().map(str::to_owned);
        let reference = || annotation("org.opencontainers.image.ref.name");
        annotation("io.containerd.image.name")
            .or_else(|| reference().filter(|name| name.contains(['/', ':', '@'])))
    };
    manifests.filter_map(name).collect()
}

fn names_of_manifest(manifest: &Value) -> BTreeSet<String> {
    let images = manifest.as_array().into_iter().flatten();
    let tags = images.flat_map(|image| image["RepoTags"].as_array().into_iter().flatten());
    tags.filter_map(Value::as_str).map(full_name).collect()
}

/// The name that containerd gives to an image of `docker save`, which leaves out Docker's own registry.
fn full_name(name: &str) -> String {
    match name.split_once('/') {
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => name.to_owned(),
        Some(_) => format!("docker.io/{name}"),
        None => format!("docker.io/library/{name}"),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn archive(file: &str, list: &Value) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for (name, content) in [("blobs/sha256/00", "x".repeat(5000)), (file, list.to_string())] {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            archive.append_data(&mut header, name, content.as_bytes()).unwrap();
        }
        archive.into_inner().unwrap()
    }

    #[test]
    fn images_are_found_in_every_kind_of_archive() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bundle");
        let found = |content: &[u8]| {
            fs::write(&path, content).unwrap();
            images_in(&path).unwrap().into_iter().collect::<Vec<_>>()
        };
        let index = |annotations: Value| {
            archive("index.json", &serde_json::json!({"manifests": [{"annotations": annotations}, {}]}))
        };
        let reference = "org.opencontainers.image.ref.name";
        assert_eq!(found(&index(serde_json::json!({reference: "quay.io/a/b:1"}))), ["quay.io/a/b:1"]);
        assert_eq!(found(&index(serde_json::json!({reference: "1"}))), [""; 0]);
        let oci = index(serde_json::json!({"io.containerd.image.name": "quay.io/a/b:1", reference: "1"}));
        assert_eq!(found(&oci), ["quay.io/a/b:1"]);
        assert_eq!(found(&zstd::encode_all(oci.as_slice(), 1).unwrap()), ["quay.io/a/b:1"]);
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&oci).unwrap();
        assert_eq!(found(&gzip.finish().unwrap()), ["quay.io/a/b:1"]);
        let tags = ["busybox:1", "me/x:2", "localhost/y:3"];
        let docker = archive("manifest.json", &serde_json::json!([{"RepoTags": tags}]));
        assert_eq!(found(&docker), ["docker.io/library/busybox:1", "docker.io/me/x:2", "localhost/y:3"]);
        assert!(images_in(&dir.path().join("missing")).is_err());
    }
}
