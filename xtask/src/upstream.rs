//! Builds several groups of binaries and collects links to all of them in one directory.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::cache::{self, Cache};
use crate::go::Go;
use crate::patched::DATA;
use crate::versions::{Group, Versions};
use crate::{download, images, python, xtables};

/// The name of a link in the directory that collects the programs, and the file that the link leads to.
type Link = (String, PathBuf);

/// Groups with the programs that k0s starts on a node.
pub const NODE: &[&str] = &["containerd", "runc", "kubernetes", "konnectivity", "helm"];

/// Name of the directory in which tests find the programs as the Kubernetes project releases them.
const OFFICIAL: &str = "official";

/// Returns a directory with every program of `groups`. For one group, this is the group's own directory. For several groups, it
/// is a directory of links to all their programs.
pub fn build(cache: &Cache, versions: &Versions, groups: &[&str]) -> Result<PathBuf> {
    let go = Go::find(&versions.go)?;
    if let [only] = groups {
        return go.build(cache, versions.group(only)?);
    }
    collect(cache, &groups.join("-"), &links(&go, cache, versions, groups)?)
}

/// Directory with every program that k0s starts on a node.
pub fn for_node(cache: &Cache, versions: &Versions) -> Result<PathBuf> {
    collect(cache, "node", &of_node(&Go::find(&versions.go)?, cache, versions, NODE)?)
}

/// Directory with only the programs that a single node needs to run a pod.
pub fn for_first_pod(cache: &Cache, versions: &Versions) -> Result<PathBuf> {
    collect(
        cache,
        "first",
        &of_node(&Go::find(&versions.go)?, cache, versions, &["containerd", "runc", "kubernetes"])?,
    )
}

/// Directory with a node's programs as their projects publish them. konnectivity-server and iptables are not published. On a
/// `mirror`, the path of each file begins with the host name of its original server.
pub fn published(cache: &Cache, versions: &Versions, mirror: Option<&str>) -> Result<PathBuf> {
    let mut links = Vec::new();
    for (group, base_url) in servers(versions, mirror) {
        let dir = download::install(cache, group, Some(&base_url))?;
        links.extend(group.official_programs().map(|name| (name.clone(), dir.join(name))));
    }
    collect(cache, "published", &links)
}

/// Fails unless every server of [`published`] has its files. All servers are probed in parallel.
pub fn probe_published(versions: &Versions, mirror: Option<&str>) -> Result<()> {
    std::thread::scope(|scope| {
        let probes = Vec::from_iter(
            servers(versions, mirror)
                .map(|(group, base_url)| scope.spawn(move || download::probe(group, &base_url))),
        );
        probes.into_iter().try_for_each(|probe| probe.join().expect("a probe does not panic"))
    })
}

/// The groups that have official downloads, each with the base URL of its files.
fn servers<'a>(versions: &'a Versions, mirror: Option<&'a str>) -> impl Iterator<Item = (&'a Group, String)> {
    let prefix = mirror.map_or("https:/", |mirror| mirror.trim_end_matches('/'));
    versions.groups().filter_map(move |group| {
        Some((group, group.download.as_ref()?.base_url.replacen("https:/", prefix, 1)))
    })
}

/// Directory with everything that tests need besides our own programs: programs of a node, clients, test suites, and images for pods.
pub fn for_tests(cache: &Cache, versions: &Versions, root: &Path) -> Result<PathBuf> {
    let go = Go::find(&versions.go)?;
    let mut files = of_node(&go, cache, versions, NODE)?;
    files.extend(links(&go, cache, versions, &["etcd", "kine", "go-client", "kubernetes-suites"])?);
    files.push((OFFICIAL.to_owned(), go.build(cache, versions.group("kubernetes-official")?)?));
    files.push(("python".to_owned(), python::build(cache, &root.join("conformance/clients/python"))?));
    let images = images::build(cache, versions, &root.join("upstream"))?;
    files
        .extend([("k0s-images.tar".to_owned(), images.system), ("test-images.tar".to_owned(), images.tests)]);
    collect(cache, "tests", &files)
}

/// A directory with the charts of the add-ons that the manual recommends, and `images.tar`.
pub fn addons(cache: &Cache, versions: &Versions, upstream: &Path) -> Result<PathBuf> {
    let mut files = vec![("images.tar".to_owned(), images::of_addons(cache, versions, upstream)?)];
    for (name, chart) in [
        ("cert-manager", "deploy/charts/cert-manager"),
        ("local-path", "deploy/chart/local-path-provisioner"),
        ("metallb", "charts/metallb"),
    ] {
        let group = versions.group(name)?;
        files.push((name.to_owned(), crate::patched::module_dir(group, &group.module)?.join(chart)));
    }
    collect(cache, "addons", &files)
}

fn of_node(go: &Go, cache: &Cache, versions: &Versions, groups: &[&str]) -> Result<Vec<Link>> {
    let mut programs = links(go, cache, versions, groups)?;
    let iptables = xtables::build(cache)?;
    programs.extend(xtables::PROGRAMS.map(|name| (name.to_owned(), iptables.join(name))));
    Ok(programs)
}

fn links(go: &Go, cache: &Cache, versions: &Versions, groups: &[&str]) -> Result<Vec<Link>> {
    let mut links = Vec::new();
    for name in groups {
        let group = versions.group(name)?;
        let dir = go.build(cache, group)?;
        let data = (!group.data.is_empty()).then(|| DATA.to_owned());
        let names = group.programs().cloned().chain(data);
        links.extend(names.map(|name| (name.clone(), dir.join(name))));
    }
    Ok(links)
}

fn collect(cache: &Cache, name: &str, links: &[Link]) -> Result<PathBuf> {
    let parts =
        links.iter().flat_map(|(name, target)| [name.as_bytes(), target.as_os_str().as_encoded_bytes()]);
    let name = format!("{name}-{}", cache::key(&parts.collect::<Vec<_>>()));
    cache.entry(&name, |dir| {
        for (name, target) in links {
            symlink(target, dir.join(name)).with_context(|| format!("cannot link {name}"))?;
        }
        Ok(())
    })
}
