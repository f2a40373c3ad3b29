//! Chooses each system image, based on the images that the nodes have. Pure.
//!
//! The first of these that exists is used:
//! 1. our build for this release, if every node has it;
//! 2. the previously chosen image, as long as any node may have it. If that image is of another version, it is used only until
//!    all nodes have the published image;
//! 3. any build that every node has, if the published image cannot be pulled;
//! 4. the published image, which is the image that the k0s project publishes.
//!
//! A build from a later k0s release is never chosen, so rolling back the cluster also rolls back its add-ons.
//! A node can report any image name, so only tags of our repository and of the k0s project's repository are ever chosen.

use std::collections::BTreeMap;

use crate::config::release::{self, Kubernetes};
use crate::config::{Image, Images, PullPolicy};

/// Prefix of the names of the images that we build (`upstream/images.toml`).
pub const OWN: &str = "k0s-rs.invalid/";

/// The system images of each Linux node, by node name. The value is `None` if the node has not reported its images.
pub type Holdings = BTreeMap<String, Option<Vec<String>>>;
/// Maps the last segment of a default image's name, such as `kube-proxy`, to the image that replaces the default.
pub type Choices = BTreeMap<String, String>;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Decision {
    pub choices: Choices,
    /// The first problem that was found: a node lacks an image, or the cluster runs the wrong version of an image.
    pub problem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chosen {
    /// The number of Linux nodes.
    pub nodes: u32,
    pub choices: Choices,
    /// True until the first nodes have reported their images. A pod with the wrong image would block an air-gapped node until
    /// the pulls time out.
    pub is_provisional: bool,
    /// Maps each new image whose use is postponed to the image that runs in its place for now.
    pub held: BTreeMap<String, String>,
}

/// Returns the images that we build and that the user has left at their defaults. Also makes the version of kube-proxy's
/// image follow the release of the API server.
fn defaults_in(images: &mut Images, kubernetes: Kubernetes) -> Vec<&mut Image> {
    let default = Images::default();
    let Images { konnectivity, metrics_server, kube_proxy, coredns, kube_router, .. } = images;
    let others = [
        (konnectivity, default.konnectivity),
        (metrics_server, default.metrics_server),
        (coredns, default.coredns),
        (&mut kube_router.cni, default.kube_router.cni),
        (&mut kube_router.cni_installer, default.kube_router.cni_installer),
    ];
    let is_default_proxy = *kube_proxy == default.kube_proxy;
    kube_proxy.follow(kubernetes);
    let others = others.into_iter().filter_map(|(image, default)| (*image == default).then_some(image));
    is_default_proxy.then_some(kube_proxy).into_iter().chain(others).collect()
}

/// Returns false if the configuration requires the images to be pulled from a registry.
fn allows_bundles(images: &Images) -> bool {
    images.repository.is_empty() && images.default_pull_policy != PullPolicy::Always
}

fn last_part(image: &Image) -> &str {
    image.image.rsplit('/').next().unwrap_or_default()
}

pub fn use_in(images: &mut Images, kubernetes: Kubernetes, choices: &Choices) {
    let is_allowed = allows_bundles(images);
    for image in defaults_in(images, kubernetes).into_iter().filter(|_| is_allowed) {
        if let Some((name, tag)) = choices.get(last_part(image)).and_then(|chosen| chosen.split_once(':')) {
            *image = Image::new(name, tag);
        }
    }
}

/// Returns the images that change with the k0s release, as they are named in pod specs.
pub fn of_release(images: &Images, kubernetes: Kubernetes, choices: &Choices) -> Vec<String> {
    let mut copy = images.clone();
    let calico = &images.calico;
    let default = Images::default().calico;
    let calico = [
        (&calico.cni, default.cni),
        (&calico.node, default.node),
        (&calico.kube_controllers, default.kube_controllers),
    ];
    let calico = calico.into_iter().filter_map(|(image, default)| (*image == default).then_some(image));
    let all = defaults_in(&mut copy, kubernetes).into_iter().map(|image| &*image).chain(calico);
    all.map(|image| choices.get(last_part(image)).cloned().unwrap_or_else(|| images.reference(image)))
        .collect()
}

fn is_of_later_release(name: &str) -> bool {
    worker::role::release_of(name) > release::NUMBER.parse().ok()
}

pub fn decide(
    images: &Images,
    kubernetes: Kubernetes,
    recorded: &Choices,
    nodes: &Holdings,
    cannot_pull: &dyn Fn(&str) -> bool,
) -> Decision {
    let mut decision = Decision::default();
    let lacking = |image: &String| {
        nodes
            .iter()
            .find(|(_, has)| !has.as_ref().is_some_and(|has| has.contains(image)))
            .map(|(node, _)| node)
    };
    for image in defaults_in(&mut images.clone(), kubernetes).into_iter().filter(|_| allows_bundles(images)) {
        let part = last_part(image);
        let published = images.reference(image);
        let version = image.version.split('-').next().unwrap_or_default();
        let is_a_build = |name: &&String| {
            name.split_once(':').is_some_and(|(name, tag)| {
                (name == image.image || name.strip_prefix(OWN) == Some(part)) && Image::is_tag(tag)
            }) && !is_of_later_release(name)
        };
        let has_the_version = |name: &String| name.contains(&format!(":{version}-"));
        let mut builds = nodes.values().flatten().flatten().filter(is_a_build);
        let of_first = nodes.values().take(1).flatten().flatten();
        let common: Vec<&String> =
            of_first.filter(is_a_build).filter(|name| lacking(name).is_none()).collect();

        let ours = format!("{OWN}{part}:{version}-k0s.{}-", release::NUMBER);
        let current = common.iter().copied().find(|name| name.starts_with(&ours));
        let kept = recorded.get(part).filter(is_a_build).filter(|name| {
            let may_exist = nodes.is_empty()
                || nodes.values().any(|has| has.as_ref().is_none_or(|has| has.contains(name)));
            may_exist && (has_the_version(name) && common.contains(name) || !common.contains(&&published))
        });
        let is_missing = !common.contains(&&published) && cannot_pull(&published);
        let has_gone_back =
            recorded.get(part).is_some_and(|name| is_of_later_release(name)) && !common.contains(&&published);
        let chosen = current.or(kept).or(common.first().copied().filter(|_| is_missing || has_gone_back));

        let problem = match (chosen, chosen.and_then(lacking)) {
            (Some(name), Some(node)) if nodes[node].is_some() || cannot_pull(name) => {
                Some(format!("the node {node} lacks the image {name}, which the cluster uses"))
            }
            (Some(name), _) if !has_the_version(name) => {
                Some(format!("the cluster runs {name}, because not all nodes have {part} {version}"))
            }
            (None, _) if is_missing => builds.find(|name| name.starts_with(&ours)).and_then(|name| {
                Some(format!("{published} cannot be pulled, and the node {} lacks {name}", lacking(name)?))
            }),
            _ => None,
        };
        decision.problem = decision.problem.or(problem);
        decision.choices.extend(chosen.map(|name| (part.to_owned(), name.clone())));
    }
    decision
}

#[cfg(test)]
mod tests {
    use super::*;

    const KUBERNETES: Kubernetes = Kubernetes { minor: 34, patch: 3 };

    /// Returns a kube-proxy image: published (`p`), from this release (`a`, `b`), older (`o`), later (`l`), or from another registry.
    fn image(letter: char) -> String {
        match letter {
            'p' => "quay.io/k0sproject/kube-proxy:v1.34.3".to_owned(),
            'a' | 'b' => format!("{OWN}kube-proxy:v1.34.3-k0s.{}-{letter}", release::NUMBER),
            'o' => format!("{OWN}kube-proxy:v1.34.2-k0s.7-a"),
            'l' => format!("{OWN}kube-proxy:v1.34.3-k0s.9999-a"),
            _ => "example.com/kube-proxy:v1.34.3".to_owned(),
        }
    }

    /// Returns the image that the pods get, and whether a problem is reported. A node given as `?` has not reported its images.
    fn used(mut images: Images, recorded: &str, nodes: &[&str], is_offline: bool) -> (String, bool) {
        let held = |letters: &&str| (*letters != "?").then(|| letters.chars().map(image).collect());
        let nodes = (0..).map(|n| n.to_string()).zip(nodes.iter().map(held)).collect();
        let recorded = recorded.chars().map(|letter| ("kube-proxy".to_owned(), image(letter))).collect();
        let decision = decide(&images, KUBERNETES, &recorded, &nodes, &|_| is_offline);
        use_in(&mut images, KUBERNETES, &decision.choices);
        (images.reference(&images.kube_proxy), decision.problem.is_some())
    }

    #[test]
    fn the_cluster_changes_to_a_build_only_when_every_node_has_it() {
        for (recorded, nodes, is_offline, expected, has_problem) in [
            ("", &[][..], false, 'p', false),
            ("", &["a", "ap"], false, 'a', false),
            ("", &["ap", "?"], false, 'p', false),
            ("", &["a", ""], true, 'p', true),
            ("a", &["ba", "a"], false, 'a', false),
            ("a", &["ba", "ba"], false, 'b', false),
            ("a", &["a", "?"], false, 'a', false),
            ("a", &["a", ""], false, 'a', true),
            ("a", &["ap", "p"], false, 'p', false),
            ("a", &[""], false, 'p', false),
            ("o", &["ao", "o"], false, 'o', true),
            ("o", &["po", "po"], false, 'p', false),
            ("", &["o"], false, 'p', false),
            ("", &["o"], true, 'o', true),
            ("l", &["la"], false, 'a', false),
            ("l", &["lo"], false, 'o', true),
            ("l", &["lp"], false, 'p', false),
            ("x", &["x"], true, 'p', false),
        ] {
            assert_eq!(
                used(Images::default(), recorded, nodes, is_offline),
                (image(expected), has_problem),
                "{recorded} {nodes:?}"
            );
        }
    }

    #[test]
    fn the_settings_of_the_user_win() {
        let used = |images| used(images, "a", &["a"], true).0;
        assert_eq!(used(Images { kube_proxy: Image::new("mine", "1"), ..Images::default() }), "mine:1");
        assert_eq!(
            used(Images { repository: "my.host".into(), ..Images::default() }),
            "my.host/k0sproject/kube-proxy:v1.34.3"
        );
        assert_eq!(used(Images { default_pull_policy: PullPolicy::Always, ..Images::default() }), image('p'));
    }
}
