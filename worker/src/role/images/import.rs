//! The import of one bundle: `ctr` stores and unpacks its images. Each image then gets the names that pods use, and the labels that pin it.
//!
//! Invariant: an image gets its labels only when it is complete, so the next attempt repeats an interrupted import.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use tokio::process::Command;

use super::archive::{Contents, Format};
use super::reference::Reference;
use super::{Bundles, IMPORTING, ImportError, pinned};
use crate::host::progress::{self, ProgressBar};
use crate::role::containerd::client::{Client, Image, NAMESPACE, Target};

/// Timeout for one call of `ctr`. One second is added for each [`BYTES_PER_SECOND_MIN`] bytes of the file.
const CTR_WITHIN: Duration = Duration::from_secs(5 * 60);
const BYTES_PER_SECOND_MIN: u64 = 256 * 1024;
pub(super) const CUT_OFF: &str = "the archive is cut off";
pub(super) const NOT_WHOLE: &str = "lacks some of its content";

pub(super) struct Import<'a> {
    pub bundles: &'a Bundles,
    pub path: &'a Path,
    /// The path that the image labels record for the file.
    pub name: &'a Path,
    /// Time of the file's modification.
    pub modified: &'a str,
}

impl Import<'_> {
    /// Imports the file unless containerd has its images already. Returns a description of each part that pods cannot use.
    pub async fn run(&self) -> Result<Vec<String>, ImportError> {
        let _turn = IMPORTING.lock().await;
        let started = Instant::now();
        let format = Format::of(self.path).map_err(|source| self.unreadable(source))?;
        let format = format.ok_or_else(|| ImportError::NoArchive { path: self.path.to_owned() })?;
        let (file, bar) = self.open("reading")?;
        let contents = tokio::task::spawn_blocking(move || format.contents(bar.wrap_read(file))).await;
        let Contents { names, unnamed } =
            contents.expect("reading does not panic").map_err(|source| self.unreadable(source))?;

        let client = Client::new(&self.bundles.socket);
        let source = self.name.display().to_string();
        let known = pinned(&client).await?;
        let is_imported = |name: &String| {
            known
                .get(name)
                .is_some_and(|image| image.sources.get(&source).is_some_and(|m| m == self.modified))
        };
        let is_new = names.is_empty() || !names.iter().all(is_imported);
        let mut earlier = BTreeMap::new();
        if is_new {
            earlier = hold_earlier(&client, &names).await?;
            self.store(format).await?;
        }
        let mut unusable =
            Vec::from_iter((unnamed > 0).then(|| format!("{unnamed} of its images have no name")));
        let mut images = 0;
        for name in &names {
            let Some(target) = client.image(name).await?.and_then(|image| image.target) else {
                unusable.push(format!("containerd did not import {name}"));
                continue;
            };
            if is_new {
                if !self.unpack(name, &target).await {
                    match earlier.remove(name).filter(|(earlier, _)| earlier.digest != target.digest) {
                        Some((target, image)) => {
                            client.name_image(name, &target).await?;
                            client.set_labels(image).await?;
                        }
                        None => self.ctr(["images", "rm", "--", name], Stdio::null()).await?,
                    }
                    unusable.push(format!("{name} {NOT_WHOLE}"));
                    continue;
                }
                images += 1;
            }
            // Add the aliases even if nothing was imported, because earlier releases did not create them.
            let aliases = add_names(&client, name, &target, &names, is_imported).await?;
            for name in aliases.iter().chain([name]).filter(|name| !is_imported(name)) {
                let mut image = known.get(name).cloned().unwrap_or_default();
                image.sources.insert(source.clone(), self.modified.to_owned());
                client.set_labels(image.labelled(name)).await?;
            }
        }
        if images > 0 {
            tracing::info!(
                "imported {images} image{} from {source} in {:.1} s",
                if images == 1 { "" } else { "s" },
                started.elapsed().as_secs_f64()
            );
        }
        Ok(unusable)
    }

    /// Decompresses the archive and pipes it into `ctr`, which supports fewer compression formats.
    async fn store(&self, format: Format) -> Result<(), ImportError> {
        let (file, bar) = self.open("importing")?;
        let (reader, mut writer) = io::pipe().map_err(|source| self.unreadable(source))?;
        let copied = tokio::task::spawn_blocking(move || {
            io::copy(&mut format.decompress(bar.wrap_read(file))?, &mut writer)
        });
        // Unpack in a separate step, because `images import` can't sync the files that it unpacks. After a power cut they would
        // be empty, and containerd would never notice.
        let stored = self.ctr(["images", "import", "--no-unpack", "-"], reader.into()).await;
        if let Err(ImportError::Refused { .. }) = stored
            && let Err(error) = copied.await.expect("reading does not panic")
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            return Err(self.unreadable(error));
        }
        stored
    }

    /// Unpacks an image and syncs its files. Returns false if the archive lacks a part of the image.
    async fn unpack(&self, name: &str, target: &Target) -> bool {
        let _bar = progress::waiting(format!("unpacking {name}"));
        match self.ctr(["snapshots", "unpack", "--sync-fs", &target.digest], Stdio::null()).await {
            Err(ImportError::Refused { reason, .. })
                if reason.contains("content digest") && reason.contains("not found") =>
            {
                return false;
            }
            Err(error) => tracing::warn!(
                "cannot unpack {name} now, so it will be unpacked when a pod needs it: {error}"
            ),
            Ok(()) => {}
        }
        true
    }

    async fn ctr(&self, arguments: [&str; 4], input: Stdio) -> Result<(), ImportError> {
        let Bundles { ctr, socket, .. } = self.bundles;
        let failed = |source| ImportError::Ctr { ctr: ctr.clone(), source };
        let child = Command::new(ctr)
            .arg("--address")
            .arg(socket)
            .args(["--namespace", NAMESPACE])
            .args(arguments)
            .stdin(input)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        let bytes = self.path.metadata().map_or(0, |file| file.len());
        let within = CTR_WITHIN + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
        let Ok(output) = tokio::time::timeout(within, child.wait_with_output()).await else {
            return Err(ImportError::TimedOut { path: self.path.to_owned(), seconds: within.as_secs() });
        };
        let output = output.map_err(failed)?;
        if output.status.success() {
            return Ok(());
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        let reason =
            errors.lines().rev().find_map(|line| line.strip_prefix("ctr: ")).unwrap_or(errors.trim());
        Err(ImportError::Refused { path: self.path.to_owned(), reason: reason.to_owned() })
    }

    fn open(&self, step: &str) -> Result<(File, ProgressBar), ImportError> {
        let file = File::open(self.path).map_err(|source| self.unreadable(source))?;
        let step = format!("{step} {}", self.path.file_name().unwrap_or_default().display());
        let bar = progress::bytes(step, file.metadata().ok().map(|file| file.len()));
        Ok((file, bar))
    }

    fn unreadable(&self, source: io::Error) -> ImportError {
        let is_cut = source.kind() == io::ErrorKind::UnexpectedEof;
        let source = if is_cut { io::Error::other(CUT_OFF) } else { source };
        ImportError::Read { path: self.path.to_owned(), source }
    }
}

/// Returns the images that currently have these names. Each image also gets a `name@digest` name, so that containerd keeps the
/// image in case the newly imported image is broken.
async fn hold_earlier(
    client: &Client,
    names: &BTreeSet<String>,
) -> Result<BTreeMap<String, (Target, Image)>, ImportError> {
    let mut earlier = BTreeMap::new();
    for name in names {
        if let Some(image) = client.image(name).await?
            && let Some(target) = image.target.clone()
        {
            client.name_image(&Reference::parse(name).with_digest(&target.digest), &target).await?;
            earlier.insert(name.clone(), (target, image));
        }
    }
    Ok(earlier)
}

/// Gives an image the names that the runtime looks for. Returns those added names that differ from the spelling in the bundle. Names
/// that the bundle itself lists are not changed.
async fn add_names(
    client: &Client,
    name: &str,
    target: &Target,
    listed: &BTreeSet<String>,
    is_imported: impl Fn(&String) -> bool,
) -> Result<Vec<String>, ImportError> {
    let reference = Reference::parse(name);
    // Add a name with the digest, as a pull does, because a pod may refer to the image by its digest. This name needs no labels,
    // because one pinned name is enough to pin the image.
    client.name_image(&reference.with_digest(&target.digest), target).await?;
    let mut aliases = reference.runtime_names();
    aliases.retain(|alias| !listed.contains(alias) && !is_imported(alias));
    for alias in &aliases {
        client.name_image(alias, target).await?;
    }
    Ok(aliases)
}
