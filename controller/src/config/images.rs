//! `spec.images`: images of the cluster's own workloads.
//!
//! `repository` is not merged into the image names, so that a configuration that is written and read again is equal.

use serde_json::Value;

use super::field::{choice, section};
use super::problem::{FieldPath, Report, quoted};
use crate::config::release;

const CALICO_TAG: &str = "v3.32.1-2";

section! {
    pub struct Images: rules {
        konnectivity "konnectivity": Image =
            Image::new("quay.io/k0sproject/apiserver-network-proxy-agent", "v0.36.0-k0s.0"),
        pushgateway "pushgateway": Image = Image::new("quay.io/k0sproject/pushgateway-ttl", "1.4.0-k0s.2"),
        metrics_server "metricsserver": Image = Image::new("quay.io/k0sproject/metrics-server", "v0.9.0-k0s.0"),
        kube_proxy "kubeproxy": Image = Image::new("quay.io/k0sproject/kube-proxy", &kubernetes_tag()),
        coredns "coredns": Image = Image::new("quay.io/k0sproject/coredns", "1.14.6-k0s.0"),
        pause "pause": Image = Image::new("quay.io/k0sproject/pause", "3.10.2-0"),
        calico "calico": CalicoImages = CalicoImages::default(),
        kube_router "kuberouter": KubeRouterImages = KubeRouterImages::default(),
        windows "windows": WindowsImages = WindowsImages::default(),
        /// Host (and path) that replaces the host of every image.
        repository "repository": String = String::new(),
        /// Pull policy of the system pods; `Never` for machines without a registry.
        default_pull_policy "default_pull_policy" (zero_is_default): PullPolicy = PullPolicy::IfNotPresent,
    }
}

section! {
    pub struct CalicoImages {
        cni "cni": Image = Image::new("quay.io/k0sproject/calico-cni", CALICO_TAG),
        node "node": Image = Image::new("quay.io/k0sproject/calico-node", CALICO_TAG),
        kube_controllers "kubecontrollers": Image =
            Image::new("quay.io/k0sproject/calico-kube-controllers", CALICO_TAG),
        windows "windows": CalicoWindowsImages = CalicoWindowsImages::default(),
    }
}

section! {
    pub struct CalicoWindowsImages {
        cni "cni": Image = Image::new("docker.io/calico/cni-windows", "v3.32.1"),
        node "node": Image = Image::new("docker.io/calico/node-windows", "v3.32.1"),
    }
}

section! {
    pub struct KubeRouterImages {
        cni "cni": Image = Image::new("quay.io/k0sproject/kube-router", "v2.10.0-iptables1.8.13-k0s.1"),
        cni_installer "cniInstaller": Image = Image::new("quay.io/k0sproject/cni-node", "v1.9.1-k0s.1-mac-pinning"),
    }
}

section! {
    pub struct WindowsImages {
        pause "pause": Image = Image::new("registry.k8s.io/pause", "3.10.2"),
        kube_proxy "kubeproxy": Image =
            Image::new("docker.io/sigwindowstools/kube-proxy", &format!("{}-calico-hostprocess", kubernetes_tag())),
    }
}

choice! {
    pub enum PullPolicy {
        IfNotPresent = "IfNotPresent",
        Always = "Always",
        Never = "Never",
    }
}

section! {
    pub struct Image: rules {
        image "image": String = String::new(),
        /// Tag, optionally followed by `@` and a digest.
        version "version": String = String::new(),
    }
}

impl Images {
    /// Returns the name of one of k0s' images without its tag. If `repository` is set, it replaces the image's host.
    pub fn name(&self, image: &Image) -> String {
        if self.repository.is_empty() {
            return image.image.clone();
        }
        // containerd uses the same rule to decide whether the first part of an image's name is a host.
        let is_host = |part: &str| part.contains(['.', ':']) || part == "localhost";
        let path = match image.image.split_once('/') {
            Some((host, path)) if is_host(host) => path,
            _ => &image.image,
        };
        format!("{}/{path}", self.repository)
    }

    /// The image as a pod names it.
    pub fn reference(&self, image: &Image) -> String {
        format!("{}:{}", self.name(image), image.version)
    }

    /// Warns about a kube-proxy tag that Kubernetes' version skew policy does not allow. In old releases, `config create` wrote a
    /// fixed tag into the file.
    fn rules(&self, at: &FieldPath, report: &mut Report) {
        const OLDER_MAX: u32 = 3;
        let minor = |tag: &str| tag.strip_prefix("v1.")?.split('.').next()?.parse::<u32>().ok();
        let pinned = &self.kube_proxy.version;
        let own = kubernetes_tag();
        if minor(pinned)
            .zip(minor(&own))
            .is_some_and(|(pinned, own)| !(own - OLDER_MAX..=own).contains(&pinned))
        {
            let path = at.child("kubeproxy").child("version");
            let message =
                format!("{path} is {pinned}, which Kubernetes {own} does not support: remove the field");
            report.warn_of(&path, message);
        }
    }
}

impl Image {
    pub fn new(image: &str, version: &str) -> Self {
        Self { image: image.to_owned(), version: version.to_owned() }
    }

    /// Sets the tag of kube-proxy's image to the running Kubernetes release, unless the user has chosen a tag.
    pub(crate) fn follow(&mut self, kubernetes: release::Kubernetes) {
        if self.version == kubernetes_tag() {
            self.version = format!("v{kubernetes}");
        }
    }

    pub(crate) fn is_tag(text: &str) -> bool {
        !text.contains('@') && is_version(text)
    }

    fn rules(&self, at: &FieldPath, report: &mut Report) {
        if self.image.is_empty() {
            report.required(&at.child("image"), "must be specified");
        } else if self.image.trim() != self.image {
            let detail = "must not have leading or trailing whitespace";
            report.invalid(&at.child("image"), quoted(&self.image), detail);
        }
        if !is_version(&self.version) {
            let detail = "must be a tag, optionally followed by @ and a digest";
            report.invalid(&at.child("version"), quoted(&self.version), detail);
        }
    }
}

/// Tag of the kube-proxy images: the Kubernetes release this build runs.
fn kubernetes_tag() -> String {
    format!("v{}", release::KUBERNETES)
}

/// A tag (`[\w][\w.-]{0,127}`), optionally with `@algorithm:hex`.
fn is_version(version: &str) -> bool {
    const TAG_MAX: usize = 128;
    let (tag, digest) = version.split_once('@').map_or((version, None), |(tag, digest)| (tag, Some(digest)));
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    tag.starts_with(word)
        && tag.len() <= TAG_MAX
        && tag.chars().all(|c| word(c) || c == '.' || c == '-')
        && digest.is_none_or(is_digest)
}

fn is_digest(digest: &str) -> bool {
    const HEX_MIN: usize = 32;
    let Some((algorithm, hex)) = digest.split_once(':') else { return false };
    let part_ok = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphabetic()) && part.chars().all(|c| c.is_ascii_alphanumeric())
    };
    algorithm.split(['-', '_', '+', '.']).all(part_ok)
        && hex.len() >= HEX_MIN
        && hex.bytes().all(|c| c.is_ascii_hexdigit())
}

/// Removes the images from a written configuration, as `config create` does by default.
pub fn without_images(config: &mut Value) {
    if let Some(spec) = config.get_mut("spec").and_then(Value::as_object_mut) {
        spec.remove("images");
    }
    for proxy in ["envoyProxy", "traefik"] {
        let path = format!("/spec/network/nodeLocalLoadBalancing/{proxy}");
        if let Some(proxy) = config.pointer_mut(&path).and_then(Value::as_object_mut) {
            proxy.remove("image");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_replaces_the_host_of_an_image() {
        let reference = |repository: &str, image: &str| {
            Images { repository: repository.to_owned(), ..Images::default() }
                .reference(&Image::new(image, "v1"))
        };
        assert_eq!(reference("", "quay.io/k0sproject/pause"), "quay.io/k0sproject/pause:v1");
        assert_eq!(
            reference("my.host:5000/k", "quay.io/k0sproject/pause"),
            "my.host:5000/k/k0sproject/pause:v1"
        );
        assert_eq!(reference("my.host", "library/pause"), "my.host/library/pause:v1");
    }

    #[test]
    fn versions_are_tags_with_an_optional_digest() {
        let digest = format!("v1@sha256:{}", "0a".repeat(32));
        for good in ["v1.2.3", "1", "_x", "v2.10.0-iptables1.8.13-k0s.1", &digest] {
            assert!(is_version(good), "{good:?}");
        }
        let long = "a".repeat(129);
        for bad in ["", "-1", ".1", "a b", "a:b", "v1@", "v1@sha256:", "v1@sha256:00", "@sha256:00", &long] {
            assert!(!is_version(bad), "{bad:?}");
        }
    }
}
