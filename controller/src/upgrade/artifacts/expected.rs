//! Checks that a verified file is of the kind and the release that were asked for.
//!
//! A signature proves who has made a file, but the same key signs every kind of file of every release. So the kind and the
//! release are read from the signed bytes, and must match the file's name and the Plan.

use std::path::Path;

use worker::host::paths::Paths;
use worker::role::images;

use crate::config::release::{self, Release};
use crate::os::blocking::blocking;
use crate::upgrade::download::Source;

/// The beginning of the file name of the bundle with a release's system images.
pub(super) const BUNDLE: &str = "k0s-airgap-bundle";

/// Permission to install an older release than the running one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Older {
    Allowed,
    Refused,
}

pub struct Expected {
    pub releases: Vec<String>,
    pub older: Older,
}

impl Older {
    /// Allows a downgrade if a Plan's `version` names an older release than the running one.
    pub fn by_version(version: &str) -> Older {
        if Release::parse(version).is_some_and(|named| named < Release::own()) {
            Older::Allowed
        } else {
            Older::Refused
        }
    }
}

impl Expected {
    /// Checks the `version` that a binary reports. An error is the rest of a sentence that begins with the binary's name.
    pub fn check(&self, version: &str, own: Release) -> Result<(), String> {
        let new = Release::parse(version).ok_or_else(|| format!("is not k0s: its version is {version:?}"))?;
        if let Some(expected) = self.releases.iter().find(|expected| Release::parse(expected) != Some(new)) {
            return Err(format!("is {version}, not {expected}: correct the version or the URL"));
        }
        let [major, minor, _] = new.kubernetes;
        let [own_major, own_minor, _] = own.kubernetes;
        if major != own_major || minor.abs_diff(own_minor) > 1 {
            return Err(format!(
                "is {version}, and this machine runs {}: Kubernetes allows a change of only one minor release at a time",
                release::K0S
            ));
        }
        if new < own && self.older == Older::Refused {
            return Err(format!(
                "is {version}, which is older than {}: to downgrade, use `k0s upgrade --allow-downgrade`, or name that version in the Plan",
                release::K0S
            ));
        }
        Ok(())
    }
}

/// Returns the release in the file name `<kind>-<release>-<architecture>`. Returns `None` if this machine does not require signatures.
pub fn named_release(source: &Source, kind: &str, paths: &Paths) -> Option<String> {
    release_in(&source.to_string(), kind).filter(|_| paths.release_key().exists())
}

pub(super) fn release_in(location: &str, kind: &str) -> Option<String> {
    let name = percent_encoding::percent_decode_str(location.rsplit('/').next()?).decode_utf8().ok()?;
    let (release, _) = name.strip_prefix(kind)?.strip_prefix('-')?.rsplit_once('-')?;
    (release.contains("+k0s.") && Release::parse(release).is_some()).then(|| release.to_owned())
}

/// Checks a downloaded bundle of images. The Plan's `version` is compared only if the bundle has system images.
pub async fn bundle(source: &Source, file: &Path, version: &str, paths: &Paths) -> Result<(), String> {
    let file = file.to_owned();
    let names = blocking(move || images::names_in(&file))
        .await
        .map_err(|error| format!("{source} is not an image bundle: {error}"))?;
    let counts = paths.release_key().exists()
        && version.contains("+k0s.")
        && names.iter().any(|name| name.contains("/kube-proxy:"));
    match named_release(source, BUNDLE, paths)
        .into_iter()
        .chain(counts.then(|| format!("v{}", version.trim_start_matches('v'))))
        .find(|release| !names.iter().any(|name| is_proxy_of(name, release)))
    {
        Some(release) => Err(format!(
            "{source} lacks the system images of {release}: correct the URL or the version, or give the file another name"
        )),
        None => Ok(()),
    }
}

/// True if `image` is the kube-proxy of `release`. Its tag has the Kubernetes version and, after `+k0s.100`, the k0s number too.
fn is_proxy_of(image: &str, release: &str) -> bool {
    let Some((_, tag)) = image.split_once("/kube-proxy:") else { return false };
    let number = release.strip_prefix(&format!("{tag}+k0s.")).and_then(|number| number.parse::<u32>().ok());
    number.is_some_and(|number| number <= 100) || tag.starts_with(&format!("{}-", release.replace('+', "-")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_must_be_the_expected_one_skip_no_minor_release_and_be_older_only_on_request() {
        for (version, expected, older, refusal) in [
            ("v1.37.3+k0s.100", Some("1.37.3+k0s.100"), Older::Refused, None),
            ("v1.38.0+k0s.101", None, Older::Refused, None),
            ("v1.36.9+k0s.0", None, Older::Allowed, None),
            ("v1.37.3+k0s.99", None, Older::Refused, Some("older than")),
            ("v1.39.0+k0s.120", None, Older::Allowed, Some("one minor release at a time")),
            ("v1.37.4+k0s.101", Some("v1.37.4+k0s.102"), Older::Allowed, Some("not v1.37.4+k0s.102")),
            ("GNU bash", None, Older::Allowed, Some("is not k0s")),
        ] {
            let expected = Expected { releases: Vec::from_iter(expected.map(str::to_owned)), older };
            let found = expected.check(version, Release::parse("v1.37.3+k0s.100").unwrap()).err();
            assert_eq!(
                found.map(|found| found.contains(refusal.unwrap())),
                refusal.map(|_| true),
                "{version}"
            );
        }
    }

    #[test]
    fn the_release_is_read_from_a_file_name_and_from_a_bundle() {
        assert_eq!(release_in("https://a/k0s-v1.37.3%2Bk0s.101-amd64", "k0s").unwrap(), "v1.37.3+k0s.101");
        assert_eq!(release_in("/k0s-airgap-bundle-v1.37.3+k0s.101-amd64", "k0s"), None);
        assert!(is_proxy_of("a/kube-proxy:v1.37.3", "v1.37.3+k0s.100"));
        for (tag, fits) in [
            ("v1.37.3-k0s.101-7a", true),
            ("v1.37.3", false),
            ("v1.37.3-k0s.1010-7a", false),
            ("v1.37.2", false),
        ] {
            assert_eq!(is_proxy_of(&format!("a/kube-proxy:{tag}"), "v1.37.3+k0s.101"), fits, "{tag}");
        }
    }
}
