//! Reports this node's system images to the cluster, and chooses the pause image.
//!
//! The images that we build have other names than upstream's images, and are in no registry. The leading controller uses our images
//! once all nodes have reported that they have them (`cluster::images::selection` in crate `controller`). No workload object names the
//! pause image, so each node chooses that image by itself.

use std::convert::Infallible;
use std::fs;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::time::{Instant, sleep};
use tower::BoxError;

use super::Config;
use super::connection::Connection;
use super::failures::Failures;
use super::images::{IMPORTING, PINNED};
use super::profile::NodeProfile;
use super::runtime::Runtime;

/// Annotation of the Node: its system images, separated by commas. Images from a bundle come first.
const ANNOTATION: &str = "k0s.k0sproject.io/system-images";
const OWN: &str = "k0s-rs.invalid/";
const PUBLISHED: &str = "quay.io/k0sproject/";
const REPORTED_MAX: usize = 64;
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Interval of rewriting the annotation, because a deleted Node comes back without it. The API server stores nothing if the
/// annotation is unchanged.
const WRITE_AGAIN_AFTER: Duration = Duration::from_secs(600);
/// First pause after a failed report. Each further pause is a quarter longer. The pause is short, because the report fails until
/// the Node exists, and the system pods of a new cluster wait for the report.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Chooses the pause image among the images that containerd has now. Returns true if the choice has changed.
pub(super) async fn choose_pause_image(
    runtime: &mut Runtime,
    profile: Option<&NodeProfile>,
    config: &Config,
) -> bool {
    // `report` makes the same call, and logs its errors.
    let Ok(stored) = stored(config).await else { return false };
    let chosen = pause(profile, config, &stored);
    std::mem::replace(&mut runtime.containerd.pause_image, chosen.clone()) != chosen
}

/// The system images that containerd has.
async fn stored(config: &Config) -> Result<Vec<String>, tonic::Status> {
    let client = config.runtime_client();
    let mut images = match client.images(format!("name~=\"^({OWN}|{PUBLISHED})[^@]*$\"")).await {
        // This happens if the user runs their own container runtime, and it is not containerd.
        Err(status) if status.code() == tonic::Code::Unimplemented => Vec::new(),
        listed => listed?,
    };
    images.sort_by_key(|image| std::cmp::Reverse((image.labels.contains_key(PINNED), image.name.clone())));
    Ok(images.into_iter().map(|image| image.name).take(REPORTED_MAX).collect())
}

/// Returns the images built by us that containerd's configuration named at the last start. Starting with the same images avoids a
/// restart of containerd.
pub(super) fn configured(config: &Config) -> Vec<String> {
    let text = fs::read_to_string(config.paths.containerd_config()).unwrap_or_default();
    text.split('"').filter(|word| word.starts_with(OWN)).map(str::to_owned).collect()
}

/// Returns the name of the pause image to use: our own build of the profile's pause image if `stored` has a suitable build, or else
/// the image that the profile names.
pub(super) fn pause(profile: Option<&NodeProfile>, config: &Config, stored: &[String]) -> String {
    let of_profile = profile.and_then(|profile| profile.pause_image.as_ref());
    let wanted = of_profile.map_or_else(|| config.pause_image.clone(), |image| image.reference());
    choose(wanted, &config.pause_image, config.k0s_number.unwrap_or(u32::MAX), stored)
}

fn choose(wanted: String, default: &str, release: u32, stored: &[String]) -> String {
    // Sort images of later releases last, because an upgrade imports the next release's bundle before that release runs.
    let mut stored = stored.to_vec();
    stored.sort_by_key(|name| release_of(name) > Some(release));
    // A later release of k0s may name an image version that is not in any imported bundle yet.
    let is_ahead = wanted.starts_with(PUBLISHED)
        && !stored.contains(&wanted)
        && version_of(&wanted) >= version_of(default);
    let any_build = stored
        .iter()
        .find(|name| is_ahead && !wanted.contains('@') && name.starts_with(&format!("{OWN}pause:")));
    own_build(&wanted, &stored).or(any_build).cloned().unwrap_or(wanted)
}

/// The number of the release of k0s that has built this image.
pub fn release_of(image: &str) -> Option<u32> {
    image.strip_prefix(OWN)?.split_once("-k0s.")?.1.split('-').next()?.parse().ok()
}

fn version_of(image: &str) -> Vec<u32> {
    image
        .rsplit(':')
        .next()
        .unwrap_or_default()
        .split(['.', '-'])
        .map_while(|part| part.parse().ok())
        .collect()
}

fn own_build<'a>(wanted: &str, stored: &'a [String]) -> Option<&'a String> {
    let with_version =
        wanted.strip_prefix(PUBLISHED).filter(|name| !name.contains('@'))?.split('-').next()?;
    stored.iter().find(|name| name.starts_with(&format!("{OWN}{with_version}-")))
}

/// Keeps the Node's annotation of system images up to date.
pub(super) async fn report(config: &Config, connection: &Connection, node: &str) -> Infallible {
    let failures = Failures::new("report this node's system images");
    let mut reported = None;
    let mut pause = RETRY_AFTER;
    let mut written = Instant::now();
    loop {
        let round = async {
            let no_import = IMPORTING.lock().await;
            let images = stored(config).await?.join(",");
            drop(no_import);
            if reported.as_ref() != Some(&images) || written.elapsed() > WRITE_AGAIN_AFTER {
                written = Instant::now();
                let nodes = Api::<Node>::all(connection.client().await?);
                let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: images}}}));
                nodes.patch_metadata(node, &PatchParams::default(), &patch).await?;
            }
            Ok::<_, BoxError>(images)
        };
        reported = failures.note(round.await);
        pause = if reported.is_some() { LOOK_EVERY } else { LOOK_EVERY.min(pause + pause / 4) };
        sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_pause_image_replaces_only_the_same_release_of_the_k0s_project() {
        let stored = ["k0s-rs.invalid/pause:3.10.2-k0s.101-0a".to_owned()];
        assert_eq!(own_build("quay.io/k0sproject/pause:3.10.2-0", &stored), stored.first());
        for other in [
            "quay.io/k0sproject/pause:3.10",
            "my.host/k0sproject/pause:3.10.2-0",
            "quay.io/k0sproject/pause:3.10.2-0@sha256:00",
        ] {
            assert_eq!(own_build(other, &stored), None);
        }
    }

    #[test]
    fn the_pause_image_changes_neither_before_its_release_nor_before_its_bundle() {
        let stored = [8, 7].map(|release| format!("{OWN}pause:3.10-k0s.{release}-a"));
        let published = |tag| format!("{PUBLISHED}pause:{tag}");
        let chosen = |tag, release| choose(published(tag), &published("3.10-0"), release, &stored);
        assert_eq!([chosen("3.10-0", 8), chosen("3.10-0", 7)], stored);
        assert_eq!([chosen("3.11-0", 7), chosen("3.9", 7)], [stored[1].clone(), published("3.9")]);
    }
}
