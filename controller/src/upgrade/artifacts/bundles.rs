//! Brings an image bundle to this node: downloads it, imports it, and only then puts it into `<data>/images`.
//!
//! The bundles of old releases would pile up there and pin their images. So each bundle that k0s has downloaded has a *mark*: a
//! file of the same name in `<data>/upgrade/bundles`. A marked bundle is removed when no rollback can lead to its release any
//! more, or when that release was rolled back.
//!
//! A bundle that a Plan has added also has a mark in `<data>/upgrade/planned-bundles`. That file contains the id of the Plan's
//! attempt. The bundle is removed if that Plan fails.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use payload::Payload;
use worker::host::causes::with_causes;
use worker::host::executables::{IMAGES, SearchPath};
use worker::host::files::{self, Access, FileError};
use worker::host::paths::Paths;
use worker::role::images::{Bundles, Progress};

use super::expected::{self, BUNDLE};
use super::fetch::Fetcher;
use crate::config::release::Release;
use crate::operation::upgrade_record;
use crate::upgrade::download::{DownloadError, FetchError, Source};
use crate::upgrade::{UpgradeError, Wanted, remove};

/// Annotation of a Node or ControlNode that orders the machine to remove the image bundles of a failed Plan. Its value identifies
/// that Plan's attempt.
pub const DISCARD_ORDER: &str = "k0s.k0sproject.io/discard-bundles";
/// The content of a bundle's marker file if k0s found the bundle next to the k0s binary at the download source. Such a bundle is
/// downloaded again at the next attempt, because it may have been corrected.
const BESIDE: &[u8] = b"beside";
/// The pause before a failed import is retried. An import can fail because containerd restarts when its configuration changes.
const IMPORT_AGAIN_AFTER: Duration = Duration::from_secs(10);

/// A verified bundle. Dropping it removes its file, unless it was installed.
pub struct Bundle {
    paths: Paths,
    name: String,
    mark: &'static [u8],
    /// The attempt of the Plan that brings this bundle.
    attempt: Option<String>,
}

fn name_of(source: &Source) -> String {
    let shown = source.to_string();
    let name = shown.rsplit('/').next().unwrap_or_default().trim_start_matches('.');
    if name.is_empty() { "images.tar" } else { name }.to_owned()
}

/// Returns the location of the image bundle that `make release` publishes next to this k0s binary.
pub fn beside(k0s: &Source) -> Option<Source> {
    expected::release_in(&k0s.to_string(), "k0s")?;
    let name = name_of(k0s).replacen("k0s", BUNDLE, 1);
    Some(match k0s {
        Source::File(file) => Source::File(file.with_file_name(name)),
        Source::Url(url) => {
            let mut other = url.join(&name).ok()?;
            other.set_query(url.query());
            Source::Url(other)
        }
    })
}

impl Bundle {
    pub async fn get(fetcher: &Fetcher<'_>, wanted: &Wanted) -> Result<Bundle, UpgradeError> {
        Bundle::download(fetcher, wanted).await.map_err(DownloadError::from)?.examine(wanted).await
    }

    async fn download(fetcher: &Fetcher<'_>, wanted: &Wanted) -> Result<Bundle, FetchError> {
        let attempt = fetcher.planned.as_ref().map(|planned| planned.attempt.to_owned());
        let bundle =
            Bundle { paths: fetcher.paths.clone(), name: name_of(&wanted.source), mark: b"", attempt };
        files::ensure_directory(&bundle.paths.images_dir(), Access::new(0o755))
            .map_err(DownloadError::from)?;
        fetcher.get(&wanted.source, wanted.sha256.as_deref(), &bundle.partial()).await?;
        Ok(bundle)
    }

    async fn examine(self, wanted: &Wanted) -> Result<Bundle, UpgradeError> {
        let version = wanted.version.as_deref().unwrap_or_default();
        expected::bundle(&wanted.source, &self.partial(), version, &self.paths)
            .await
            .map_err(UpgradeError::Refused)?;
        Ok(self)
    }

    /// Downloads the image bundle that is published beside the new k0s binary. `k0s` is the binary's source, and `file` is its local
    /// copy. Returns `None` unless this node gets its images from bundles and lacks this bundle.
    pub(crate) async fn of_release(
        fetcher: &Fetcher<'_>,
        k0s: &Source,
        file: &Path,
    ) -> Result<Option<Bundle>, UpgradeError> {
        let paths = fetcher.paths;
        let images = fetcher.paths.images_dir();
        let uses_bundles = paths.containerd_dir().exists()
            && fs::read_dir(&images).is_ok_and(|mut all| all.next().is_some());
        let has_them_inside = matches!(Payload::open(file), Ok(Some(payload)) if payload.has(IMAGES));
        let is_given = |name: String| {
            images.join(&name).exists() && !fs::read(marks(paths).join(name)).is_ok_and(|mark| mark == BESIDE)
        };
        let is_needed = |source: &Source| uses_bundles && !has_them_inside && !is_given(name_of(source));
        let Some(source) = beside(k0s).filter(is_needed) else { return Ok(None) };
        let wanted = Wanted { source, sha256: None, version: None };
        let reason = match wanted.source.is_protected() || paths.release_key().exists() {
            true => match Bundle::download(fetcher, &wanted).await {
                Ok(mut bundle) => {
                    bundle.mark = BESIDE;
                    return bundle.examine(&wanted).await.map(Some);
                }
                Err(FetchError::Unavailable(error)) => error.to_string(),
                Err(FetchError::Failed(error)) => return Err(error.into()),
            },
            false => format!("{} needs https or a release key", wanted.source),
        };
        tracing::warn!(
            "the upgrade brings no images, so the add-ons keep their current images until the nodes get the new ones: {reason}"
        );
        Ok(None)
    }

    fn partial(&self) -> PathBuf {
        self.paths.images_dir().join("download.partial")
    }

    /// Imports the bundle, and moves it into `<data>/images`. If containerd does not run, the node imports it at its next start.
    pub async fn install(self) -> Result<(), UpgradeError> {
        let paths = &self.paths;
        let file = self.paths.images_dir().join(&self.name);
        let refused = |error: &(dyn std::error::Error + 'static)| UpgradeError::Refused(with_causes(error));
        if tokio::net::UnixStream::connect(paths.containerd_socket()).await.is_ok() {
            let ctr = SearchPath::of(paths).find("ctr").map_err(|error| refused(&error))?;
            let bundles = Bundles {
                directory: paths.images_dir(),
                ctr,
                socket: paths.containerd_socket(),
                progress: Progress::default(),
            };
            if bundles.import_as(&self.partial(), &file).await.is_err() {
                tokio::time::sleep(IMPORT_AGAIN_AFTER).await;
                bundles.import_as(&self.partial(), &file).await.map_err(|error| refused(&error))?;
            }
        }
        if expected::release_in(&self.name, BUNDLE).is_some() {
            let previous =
                upgrade_record::UpgradeRecord::read(paths)?.and_then(|record| Release::parse(&record.from));
            remove_of(paths, |release| release < Release::own() && Some(release) != previous)?;
            upgrade_record::make_directory(paths)?;
            files::ensure_directory(&marks(paths), Access::new(0o700))?;
            files::ensure(&marks(paths).join(&self.name), self.mark, crate::upgrade::SECRET)?;
        }
        self.note_plan(&file)?;
        Ok(crate::upgrade::rename(&self.partial(), &file)?)
    }

    /// Marks the bundle for removal if its Plan fails. A bundle that replaces a file of the same name is not marked. Removing it
    /// would leave the node with neither the old file nor the new one.
    fn note_plan(&self, file: &Path) -> Result<(), FileError> {
        let paths = &self.paths;
        match &self.attempt {
            Some(attempt) if !file.exists() || added_by(paths, attempt).contains(&self.name) => {
                upgrade_record::make_directory(paths)?;
                files::ensure_directory(&plan_marks(paths), Access::new(0o700))?;
                files::ensure(&plan_marks(paths).join(&self.name), attempt.as_bytes(), crate::upgrade::SECRET)
                    .map(drop)
            }
            _ => remove(&plan_marks(paths).join(&self.name)),
        }
    }
}

impl Drop for Bundle {
    fn drop(&mut self) {
        remove(&self.partial()).ok();
    }
}

fn marks(paths: &Paths) -> PathBuf {
    paths.upgrade_dir().join("bundles")
}

fn plan_marks(paths: &Paths) -> PathBuf {
    paths.upgrade_dir().join("planned-bundles")
}

/// Removes the bundles that k0s has downloaded for the releases that `is_unwanted` selects.
pub(crate) fn remove_of(paths: &Paths, is_unwanted: impl Fn(Release) -> bool) -> Result<(), FileError> {
    for mark in fs::read_dir(marks(paths)).into_iter().flatten().flatten() {
        let release = expected::release_in(&mark.file_name().to_string_lossy(), BUNDLE);
        if release.as_deref().and_then(Release::parse).is_some_and(&is_unwanted) {
            remove_with_marks(paths, &mark.file_name().to_string_lossy())?;
        }
    }
    Ok(())
}

/// The names of the bundles that this attempt of a Plan has added.
pub(crate) fn added_by(paths: &Paths, attempt: &str) -> Vec<String> {
    let all = fs::read_dir(plan_marks(paths)).into_iter().flatten().flatten();
    let own = all.filter(|mark| fs::read(mark.path()).is_ok_and(|content| content == attempt.as_bytes()));
    own.map(|mark| mark.file_name().to_string_lossy().into_owned()).collect()
}

/// Removes the bundles that a failed Plan has added, except for the bundle of the running release.
pub(crate) fn discard(paths: &Paths, attempt: &str) -> Result<(), FileError> {
    for name in added_by(paths, attempt) {
        if expected::release_in(&name, BUNDLE).as_deref().and_then(Release::parse) == Some(Release::own()) {
            remove(&plan_marks(paths).join(name))?;
        } else {
            tracing::info!("removing the image bundle {name}, because the Plan that brought it has failed");
            remove_with_marks(paths, &name)?;
        }
    }
    Ok(())
}

fn remove_with_marks(paths: &Paths, name: &str) -> Result<(), FileError> {
    [paths.images_dir(), marks(paths), plan_marks(paths)]
        .iter()
        .try_for_each(|directory| remove(&directory.join(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_plan_loses_only_the_bundles_that_it_has_added() {
        let machine = crate::datastore::tests::Machine::without_keys();
        let paths = &machine.paths;
        fs::create_dir_all(paths.images_dir()).unwrap();
        let of_running_release = format!("{BUNDLE}-{}-amd64", crate::config::release::K0S);
        for (name, attempt) in [
            ("by-hand.tar", None),
            ("by-hand.tar", Some("failed")),
            ("earlier.tar", Some("completed")),
            ("new.tar", Some("failed")),
            ("new.tar", Some("failed")),
            ("again.tar", Some("failed")),
            ("again.tar", Some("later")),
            ("k0s-airgap-bundle-v1.99.0+k0s.999-amd64", Some("failed")),
            (of_running_release.as_str(), Some("failed")),
        ] {
            let attempt = attempt.map(str::to_owned);
            let bundle = Bundle { paths: paths.clone(), name: name.to_owned(), mark: b"", attempt };
            fs::write(bundle.partial(), "images").unwrap();
            bundle.install().await.unwrap();
        }
        discard(paths, "failed").unwrap();
        let left = fs::read_dir(paths.images_dir()).unwrap().map(|file| file.unwrap().file_name());
        let mut left = Vec::from_iter(left);
        left.sort();
        assert_eq!(left, ["again.tar", "by-hand.tar", "earlier.tar", &of_running_release]);
        assert!(added_by(paths, "failed").is_empty());
    }

    #[test]
    fn only_a_file_with_the_name_of_a_release_has_a_bundle_beside_it() {
        let source = |text: &str| Source::parse(text).unwrap();
        for name in ["https://u:p@a/k0s/KIND-v1.37.4%2Bk0s.102-arm?token=1", "k0s/KIND-v1.37.4+k0s.102-amd64"]
        {
            assert_eq!(
                beside(&source(&name.replace("KIND", "k0s"))),
                Some(source(&name.replace("KIND", BUNDLE)))
            );
        }
        assert_eq!(beside(&source("https://a/k0s")), None);
    }
}
