//! Builds the system images of `images.toml` as one file that containerd imports: an archive in OCI image layout.
//!
//! Invariant: equal programs and packages give equal bytes. Layers are compressed with zstd and shared between images. The
//! programs come from `go.rs`, the packages from `debian.rs`; nothing is pulled from a registry.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use payload::Hashed;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::arch::Arch;
use crate::cache::{self, Cache};
use crate::debian::{self, Unpacked};
use crate::files;
use crate::go::Go;
use crate::sbom::Materials;
use crate::tree::Tree;
use crate::versions::Versions;

/// This zstd level takes a tenth of the time of the highest levels, and makes layers 10 % larger.
const COMPRESSION_LEVEL: i32 = 12;
/// Version of the packing code, which goes into every image tag. Raise it when a change packs the same sources differently.
const PACKING: &str = "1";
const EPOCH: &str = "1970-01-01T00:00:00Z";
const SEARCH_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const CERTIFICATES: &str = "usr/share/ca-certificates/mozilla";
const VENDOR: &str = "k0s-rs, an independent implementation of k0s; not built by the k0s project";

/// The archive that an image is packed into.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
enum Bundle {
    /// The images of k0s' default configuration.
    #[default]
    System,
    /// Images for the pods of our own tests.
    Tests,
    /// Images for the pods of Kubernetes' conformance tests.
    Conformance,
    /// Add-ons that the manual recommends.
    Addons,
    /// The image of k0s itself.
    K0s,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Definitions {
    /// Names of the images that a cluster needs to run its first pod.
    first: Vec<String>,
    debian: Debian,
    layers: BTreeMap<String, Layer>,
    /// The images, keyed by name without the tag.
    images: BTreeMap<String, Image>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Debian {
    suite: String,
    /// The release number of the Debian suite.
    release: String,
}

/// Parts of a file system. Paths are relative to its root.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[derive(Default)]
struct Layer {
    packages: Vec<String>,
    /// Path -> `<group>/<program>` of `versions.toml`.
    programs: BTreeMap<PathBuf, String>,
    links: BTreeMap<PathBuf, PathBuf>,
    scripts: BTreeMap<PathBuf, String>,
    texts: BTreeMap<PathBuf, String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Image {
    tag: String,
    #[serde(default)]
    more_tags: Vec<String>,
    /// Names of layers, bottom first.
    layers: Vec<String>,
    /// The image's entry point, which a container runs with any arguments. By default there is no entry point.
    #[serde(default)]
    entrypoint: String,
    /// The default arguments, for a container that specifies no arguments.
    #[serde(default)]
    arguments: Vec<String>,
    /// Numeric user and group; root by default.
    #[serde(default)]
    user: String,
    #[serde(default)]
    bundle: Bundle,
}

/// The archives with the images that every test with pods needs.
#[derive(Debug)]
pub struct Bundles {
    pub system: PathBuf,
    pub tests: PathBuf,
}

/// Content that an image refers to by its digest.
struct Blob {
    digest: String,
    content: Vec<u8>,
}

struct PackedLayer {
    blob: Blob,
    /// Digest of the uncompressed archive.
    diff_id: String,
    media_type: &'static str,
}

/// The bundles, built now unless the cache has them.
pub fn build(cache: &Cache, versions: &Versions, upstream: &Path) -> Result<Bundles> {
    let dir = pack(cache, versions, Definitions::read(upstream)?, &[Bundle::System, Bundle::Tests])?;
    Ok(Bundles { system: Bundle::System.in_directory(&dir), tests: Bundle::Tests.in_directory(&dir) })
}

/// Like the system bundle of [`build`], but with only the images needed to run a first pod. The tags are the same.
pub fn for_first_pod(cache: &Cache, versions: &Versions, upstream: &Path) -> Result<PathBuf> {
    let mut definitions = Definitions::read(upstream)?;
    definitions.images.retain(|name, _| definitions.first.contains(name));
    Ok(Bundle::System.in_directory(&pack(cache, versions, definitions, &[Bundle::System, Bundle::Tests])?))
}

/// Images under the names that Kubernetes' conformance tests use.
pub fn for_conformance(cache: &Cache, versions: &Versions, upstream: &Path) -> Result<PathBuf> {
    Ok(Bundle::Conformance.in_directory(&pack(
        cache,
        versions,
        Definitions::read(upstream)?,
        &[Bundle::Conformance],
    )?))
}

pub fn of_addons(cache: &Cache, versions: &Versions, upstream: &Path) -> Result<PathBuf> {
    Ok(Bundle::Addons.in_directory(&pack(cache, versions, Definitions::read(upstream)?, &[Bundle::Addons])?))
}

/// Writes the container image of k0s to `path`: the base layers, then the system images, the entry point and the k0s binary. The
/// image's tag is the release.
///
/// Docker can load the archive too. The layers are uncompressed, because older Docker releases cannot read zstd and the large
/// files are compressed already.
pub fn of_k0s(cache: &Cache, versions: &Versions, upstream: &Path, bundle: &Path, path: &Path) -> Result<()> {
    let mut definitions = Definitions::read(upstream)?.only(&[Bundle::K0s]);
    let sources = Sources::fetch(cache, versions, &definitions)?;
    let mut layers = BTreeMap::new();
    for (name, layer) in &definitions.layers {
        layers.insert(name.as_str(), PackedLayer::plain(&sources.tree(name, layer, &definitions.debian)?)?);
    }
    let mut tree = Tree::default();
    tree.add_file(Path::new("usr/local/bin/k0s"), bundle.to_owned())?;
    tree.add_file(Path::new("usr/local/bin/k0s-entrypoint"), upstream.join("../xtask/k0s-entrypoint.sh"))?;
    tree.add_file(Path::new("usr/share/k0s/k0s-images.tar"), build(cache, versions, upstream)?.system)?;
    layers.insert("k0s", PackedLayer::plain(&tree)?);
    let (name, image) = definitions.images.iter_mut().next().context("images.toml has no image of k0s")?;
    image.tag = versions.release()?.replace('+', "-");
    image.layers.push("k0s".to_owned());

    let mut archive = layout([(name, &*image)].into_iter(), &layers);
    let used = Vec::from_iter(image.layers.iter().map(|layer| &layers[layer.as_str()]));
    let for_docker = json!([{
        "Config": Blob::from_json(&image.config(&used)).path(),
        "RepoTags": Vec::from_iter([&image.tag].into_iter().chain(&image.more_tags).map(|tag| format!("{name}:{tag}"))),
        "Layers": Vec::from_iter(used.iter().map(|layer| layer.blob.path())),
    }]);
    archive.add_text(Path::new("manifest.json"), for_docker.to_string().into(), 0o644);
    let file = fs::File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    archive.write(file).map(drop)
}

/// Programs and packages in the system images.
pub fn materials(cache: &Cache, versions: &Versions, upstream: &Path) -> Result<Materials> {
    let definitions = Definitions::read(upstream)?.only(&[Bundle::System]);
    let sources = Sources::fetch(cache, versions, &definitions)?;
    let mut materials = Materials::default();
    for (name, dir) in &sources.groups {
        let group = versions.group(name)?;
        let is_packed = |program: &&String| {
            definitions.programs().any(|packed| packed == (name.as_str(), program.as_str()))
        };
        materials.add_programs(cache, group, group.packages.keys().filter(is_packed), dir)?;
    }
    materials.packages.extend(sources.packages.into_values().flat_map(|unpacked| unpacked.packages));
    Ok(materials)
}

fn pack(cache: &Cache, versions: &Versions, all: Definitions, bundles: &[Bundle]) -> Result<PathBuf> {
    let mut definitions = all.only(bundles);
    let sources = Sources::fetch(cache, versions, &definitions)?;
    definitions.fill_tags(versions, &sources.recipes)?;
    let recipe = format!("{definitions:?}");
    let mut parts = vec![recipe.as_bytes(), VENDOR.as_bytes()];
    parts.extend(sources.directories().map(|dir| dir.as_os_str().as_encoded_bytes()));
    cache.entry(&format!("images-{}", cache::key(&parts)), |dir| {
        eprintln!("packing {} images", definitions.images.len());
        let layers = definitions.pack_layers(&sources)?;
        for bundle in bundles {
            let path = bundle.in_directory(dir);
            let file =
                fs::File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
            let images = definitions.images.iter().filter(|(_, image)| image.bundle == *bundle);
            layout(images, &layers).write(file)?;
        }
        Ok(())
    })
}

impl Bundle {
    fn in_directory(self, dir: &Path) -> PathBuf {
        let name = match self {
            Self::System => "k0s-images",
            Self::Tests => "test-images",
            Self::Conformance => "conformance-images",
            Self::Addons => "addon-images",
            Self::K0s => "k0s-image",
        };
        dir.join(format!("{name}-{}.tar", Arch::target().name()))
    }
}

/// Directories that the layers' files are copied from.
#[derive(Default)]
struct Sources {
    /// Group of `versions.toml` -> directory with its programs.
    groups: BTreeMap<String, PathBuf>,
    /// Layer -> its unpacked packages.
    packages: BTreeMap<String, Unpacked>,
    /// Layer -> description of everything that its content depends on, except the architecture. Image tags are derived from it,
    /// and must be the same on all nodes of a cluster.
    recipes: BTreeMap<String, String>,
}

impl Sources {
    fn fetch(cache: &Cache, versions: &Versions, definitions: &Definitions) -> Result<Self> {
        let go = Go::find(&versions.go)?;
        let mut sources = Self::default();
        for name in definitions.groups() {
            sources.groups.insert(name.to_owned(), go.build(cache, versions.group(name)?)?);
        }
        for (name, layer) in definitions.layers.iter().filter(|(_, layer)| !layer.packages.is_empty()) {
            let unpacked = debian::unpack(cache, &definitions.debian.suite, &layer.packages)?;
            sources.packages.insert(name.clone(), unpacked);
        }
        for (name, layer) in &definitions.layers {
            let mut recipe = format!("{layer:?}");
            for (group, program) in layer.programs.values().map(|name| group_and_program(name)) {
                let group = versions.group(group)?;
                // For programs from `--from` and for C programs, the compiler is unknown, so hash the program's bytes. The C program `pause`
                // then gets a different tag on each architecture, which is fine because each node chooses its own pause image.
                recipe += &match group.given.is_some() || group.packages[program].ends_with(".c") {
                    true => cache::key(&[&files::read(&sources.groups[&group.name].join(program))?]),
                    false => go.recipe(group)?,
                };
            }
            for package in sources.packages.get(name).iter().flat_map(|unpacked| &unpacked.packages) {
                // Strip a suffix such as +b1, which Debian appends when it rebuilds the same sources for one architecture.
                recipe += package.version.rsplit_once("+b").map_or(&package.version, |(source, _)| source);
            }
            sources.recipes.insert(name.clone(), recipe);
        }
        Ok(sources)
    }

    fn directories(&self) -> impl Iterator<Item = &PathBuf> {
        self.groups.values().chain(self.packages.values().map(|unpacked| &unpacked.root))
    }

    fn tree(&self, name: &str, layer: &Layer, Debian { suite, release }: &Debian) -> Result<Tree> {
        let mut tree = Tree::default();
        if let Some(Unpacked { root, .. }) = self.packages.get(name) {
            add_packages(&mut tree, root, root)?;
            add_certificates(&mut tree, root)?;
            // Vulnerability scanners identify the distribution by these two files.
            let system = format!(
                "ID=debian\nNAME=\"Debian GNU/Linux\"\nVERSION_ID=\"{release}\"\nVERSION_CODENAME={suite}\n"
            );
            tree.add_text(Path::new("etc/os-release"), system.into(), 0o644);
            tree.add_text(Path::new("etc/debian_version"), format!("{release}\n").into(), 0o644);
        }
        for (path, program) in &layer.programs {
            let (group, program) = group_and_program(program);
            tree.add_file(path, self.groups[group].join(program))?;
        }
        for (path, target) in &layer.links {
            tree.add_link(path, target.clone());
        }
        for (path, text) in &layer.scripts {
            tree.add_text(path, text.clone().into_bytes(), 0o755);
        }
        for (path, text) in &layer.texts {
            tree.add_text(path, text.clone().into_bytes(), 0o644);
        }
        Ok(tree)
    }
}

impl Definitions {
    fn read(upstream: &Path) -> Result<Self> {
        Self::parse(&files::read_text(&upstream.join("images.toml"))?)
    }

    fn parse(text: &str) -> Result<Self> {
        toml::from_str(text).context("in images.toml")
    }

    /// Keeps only the images of these bundles, and the layers that those images are made of.
    fn only(mut self, bundles: &[Bundle]) -> Self {
        self.images.retain(|_, image| bundles.contains(&image.bundle));
        let used: BTreeSet<&String> = self.images.values().flat_map(|image| &image.layers).collect();
        self.layers.retain(|name, _| used.contains(name));
        self
    }

    /// Gives each image a tag that changes whenever its sources change.
    fn fill_tags(&mut self, versions: &Versions, recipes: &BTreeMap<String, String>) -> Result<()> {
        for image in self.images.values_mut() {
            let layers: Vec<&String> = image.layers.iter().map(|layer| &recipes[layer]).collect();
            let digest = cache::key(&[format!("{PACKING} {image:?} {layers:?}").as_bytes()]);
            let build = format!("k0s.{}-{}", versions.number(), &digest[..10]);
            image.tag = image
                .tag
                .replace("{kubernetes}", &versions.group("kubernetes")?.version)
                .replace("{build}", &build);
        }
        Ok(())
    }

    /// Groups of `versions.toml` with programs in the images.
    fn groups(&self) -> BTreeSet<&str> {
        self.programs().map(|(group, _)| group).collect()
    }

    /// Group and name of each program in the images.
    fn programs(&self) -> impl Iterator<Item = (&str, &str)> {
        let programs = self.layers.values().flat_map(|layer| layer.programs.values());
        programs.map(|program| group_and_program(program))
    }

    /// Packs all layers, as many at a time as there are processors.
    fn pack_layers(&self, sources: &Sources) -> Result<BTreeMap<&str, PackedLayer>> {
        let queue = std::sync::Mutex::new(self.layers.iter());
        let next = || queue.lock().expect("taking from an iterator does not panic").next();
        let work = || -> Result<Vec<(&str, PackedLayer)>> {
            std::iter::from_fn(next)
                .map(|(name, layer)| {
                    Ok((name.as_str(), PackedLayer::pack(&sources.tree(name, layer, &self.debian)?)?))
                })
                .collect()
        };
        std::thread::scope(|scope| {
            let threads = std::thread::available_parallelism().map_or(1, usize::from);
            let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
            let mut packed = BTreeMap::new();
            for worker in workers {
                packed.extend(worker.join().expect("packing a layer does not panic")?);
            }
            Ok(packed)
        })
    }
}

impl Image {
    fn config(&self, layers: &[&PackedLayer]) -> Value {
        let diff_ids: Vec<&str> = layers.iter().map(|layer| layer.diff_id.as_str()).collect();
        let history = self.layers.iter().map(|name| json!({ "created": EPOCH, "created_by": name }));
        let entrypoint: Vec<&str> =
            Some(self.entrypoint.as_str()).filter(|path| !path.is_empty()).into_iter().collect();
        json!({
            "architecture": Arch::target().name(),
            "os": "linux",
            "created": EPOCH,
            "config": {
                "Entrypoint": entrypoint, "Cmd": self.arguments, "Env": [SEARCH_PATH], "User": self.user, "WorkingDir": "/",
                "Labels": { "org.opencontainers.image.vendor": VENDOR },
            },
            "rootfs": { "type": "layers", "diff_ids": diff_ids },
            "history": history.collect::<Vec<_>>(),
        })
    }
}

/// The files of an OCI image layout.
fn layout<'a>(
    images: impl Iterator<Item = (&'a String, &'a Image)>,
    layers: &BTreeMap<&str, PackedLayer>,
) -> Tree {
    let mut tree = Tree::default();
    let mut add = |path: &str, content: &[u8]| tree.add_text(Path::new(path), content.to_vec(), 0o644);
    let mut add_blob = |blob: &Blob| add(&blob.path(), &blob.content);
    let mut manifests = Vec::new();
    for (name, image) in images {
        let used: Vec<&PackedLayer> = image.layers.iter().map(|layer| &layers[layer.as_str()]).collect();
        let config = Blob::from_json(&image.config(&used));
        let manifest = Blob::from_json(&manifest(&config, &used));
        for tag in [&image.tag].into_iter().chain(&image.more_tags) {
            let mut descriptor = manifest.descriptor("application/vnd.oci.image.manifest.v1+json");
            descriptor["annotations"] = json!({
                // containerd takes the image's name from the first annotation. The second annotation is the one that the OCI standard defines.
                "io.containerd.image.name": format!("{name}:{tag}"),
                "org.opencontainers.image.ref.name": tag,
            });
            descriptor["platform"] = json!({ "architecture": Arch::target().name(), "os": "linux" });
            manifests.push(descriptor);
        }
        used.iter().map(|layer| &layer.blob).chain([&config, &manifest]).for_each(&mut add_blob);
    }
    let index = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": manifests,
    });
    add("index.json", index.to_string().as_bytes());
    add("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#);
    tree
}

fn manifest(config: &Blob, layers: &[&PackedLayer]) -> Value {
    let layers = layers.iter().map(|layer| layer.blob.descriptor(layer.media_type));
    json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": config.descriptor("application/vnd.oci.image.config.v1+json"),
        "layers": layers.collect::<Vec<_>>(),
    })
}

impl PackedLayer {
    fn pack(tree: &Tree) -> Result<Self> {
        let compressed = zstd::Encoder::new(Vec::new(), COMPRESSION_LEVEL).context("cannot start zstd")?;
        let written = tree.write(Hashed { hash: Sha256::new(), out: compressed })?;
        let diff_id = format!("sha256:{}", hex::encode(written.hash.finalize()));
        let content = written.out.finish().context("cannot compress")?;
        Ok(Self {
            blob: Blob::new(content),
            diff_id,
            media_type: "application/vnd.oci.image.layer.v1.tar+zstd",
        })
    }

    fn plain(tree: &Tree) -> Result<Self> {
        let blob = Blob::new(tree.write(Vec::new())?);
        Ok(Self { diff_id: blob.digest.clone(), blob, media_type: "application/vnd.oci.image.layer.v1.tar" })
    }
}

impl Blob {
    fn new(content: Vec<u8>) -> Self {
        Self { digest: format!("sha256:{}", hex::encode(Sha256::digest(&content))), content }
    }

    fn from_json(value: &Value) -> Self {
        Self::new(value.to_string().into_bytes())
    }

    /// The blob's path in an archive.
    fn path(&self) -> String {
        format!("blobs/{}", self.digest.replace(':', "/"))
    }

    fn descriptor(&self, media_type: &str) -> Value {
        json!({ "mediaType": media_type, "digest": self.digest, "size": self.content.len() })
    }
}

fn group_and_program(name: &str) -> (&str, &str) {
    name.split_once('/').unwrap_or((name, name))
}

/// Adds the files that programs need at run time: everything in the packages except documentation, configuration, and data for
/// other tools.
fn add_packages(tree: &mut Tree, root: &Path, dir: &Path) -> Result<()> {
    let unreadable = || format!("cannot read {}", dir.display());
    for entry in fs::read_dir(dir).with_context(unreadable)? {
        let source = entry.with_context(unreadable)?.path();
        let path = source.strip_prefix(root).expect("an entry is below its root").to_owned();
        if source.is_symlink() {
            if is_needed(&path) {
                tree.add_link(&path, fs::read_link(&source).with_context(unreadable)?);
            }
        } else if source.is_dir() {
            add_packages(tree, root, &source)?;
        } else if is_needed(&path) {
            tree.add_file(&path, source)?;
        }
    }
    Ok(())
}

fn is_needed(path: &Path) -> bool {
    const UNUSED: [&str; 6] =
        ["etc", "lib/systemd", "usr/include", "usr/lib/systemd", "usr/lib/tmpfiles.d", "usr/share"];
    let is_licence = path.starts_with("usr/share/doc") && path.ends_with("copyright");
    let converts_text = path.components().any(|part| part.as_os_str() == "gconv");
    is_licence || !converts_text && !UNUSED.iter().any(|dir| path.starts_with(dir))
}

/// Writes the certificates of the package ca-certificates to the file where Go programs look for them.
fn add_certificates(tree: &mut Tree, root: &Path) -> Result<()> {
    let Ok(entries) = fs::read_dir(root.join(CERTIFICATES)) else { return Ok(()) };
    let paths = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<BTreeSet<_>>>();
    let mut bundle = Vec::new();
    for path in paths.context("cannot list the certificates")? {
        bundle.extend(files::read(&path)?);
    }
    tree.add_text(Path::new("etc/ssl/certs/ca-certificates.crt"), bundle, 0o644);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHECKED_IN: &str = include_str!("../../upstream/images.toml");

    #[test]
    fn images_are_those_of_the_default_configuration() {
        let configuration = include_str!("../../controller/src/config/images.rs");
        let images = Definitions::parse(CHECKED_IN).unwrap().images;
        for (name, image) in images.into_iter().filter(|(_, image)| image.bundle == Bundle::System) {
            let tag = match image.tag.strip_suffix("-{build}").unwrap() {
                "v{kubernetes}" => "&kubernetes_tag()".to_owned(),
                version => format!("\"{version}-"),
            };
            let expected = format!("k0sproject/{}\", {tag}", name.strip_prefix("k0s-rs.invalid/").unwrap());
            assert!(configuration.contains(&expected), "controller/src/config/images.rs has no {expected}");
        }
    }

    #[test]
    fn a_tag_changes_with_the_layers_of_its_image_and_with_no_others() {
        let versions = Versions::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../upstream")).unwrap();
        let tag_after = |changed: &str| {
            let mut definitions = Definitions::parse(CHECKED_IN).unwrap();
            let recipes =
                definitions.layers.keys().map(|name| (name.clone(), (name == changed).to_string())).collect();
            definitions.fill_tags(&versions, &recipes).unwrap();
            definitions.images.remove("k0s-rs.invalid/kube-router").unwrap().tag
        };
        assert_ne!(tag_after("netfilter"), tag_after(""));
        assert_eq!(tag_after("coredns"), tag_after(""));
    }

    #[test]
    fn every_image_says_who_built_it() {
        for (name, image) in Definitions::parse(CHECKED_IN).unwrap().images {
            assert_eq!(
                image.config(&[])["config"]["Labels"]["org.opencontainers.image.vendor"],
                VENDOR,
                "{name}"
            );
        }
    }

    #[test]
    fn definitions_refer_to_layers_and_programs_that_exist() {
        let definitions = Definitions::parse(CHECKED_IN).unwrap();
        let versions = Versions::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../upstream")).unwrap();
        for layer in definitions.images.values().flat_map(|image| &image.layers) {
            assert!(definitions.layers.contains_key(layer), "no layer {layer}");
        }
        assert!(definitions.first.iter().all(|name| definitions.images.contains_key(name)));
        for name in definitions.layers.values().flat_map(|layer| layer.programs.values()) {
            let (group, program) = group_and_program(name);
            assert!(versions.group(group).unwrap().programs().any(|known| known == program), "no {name}");
        }
    }

    #[test]
    fn tags_carry_the_version_of_the_program_inside() {
        let definitions = Definitions::parse(CHECKED_IN).unwrap();
        let versions = Versions::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../upstream")).unwrap();
        for (name, image) in definitions.images.iter().filter(|(_, image)| image.bundle == Bundle::System) {
            // The last layer is named after the group that builds the image's program.
            let group = versions.group(image.layers.last().unwrap()).unwrap();
            // The pause program has a version of its own, which is in the group's build flags.
            let has = |version: &str| image.tag.replace("{kubernetes}", &group.version).contains(version);
            let flags = group.ldflags();
            let stated =
                flags.split_once("-DVERSION=v").map_or(group.version.as_str(), |(_, version)| version);
            assert!(has(stated), "{name}:{} has {} {stated}", image.tag, group.module);
        }
    }

    #[test]
    fn documentation_and_configuration_stay_out_of_images() {
        for kept in [
            "usr/sbin/xtables-nft-multi",
            "lib/x86_64-linux-gnu/libc.so.6",
            "usr/share/doc/nftables/copyright",
        ] {
            assert!(is_needed(Path::new(kept)), "{kept}");
        }
        for left_out in
            ["usr/share/man/man8/nft.8.gz", "etc/nftables.conf", "usr/lib/x86_64-linux-gnu/gconv/BIG5.so"]
        {
            assert!(!is_needed(Path::new(left_out)), "{left_out}");
        }
    }
}
