//! `cargo xtask bundle`: builds the self-contained k0s binary (the *bundle*), which needs nothing else on a host.
//!
//! The task links k0s and its launcher statically. It then appends k0s, the programs of a node and optionally the system images to the
//! launcher (crate `payload`), and writes checksums and a bill of materials beside the result. Invariant: two builds of the same
//! sources with the same tools and the same Debian packages give identical files.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Args;
use payload::Content;
use sha2::{Digest, Sha256};

use crate::arch::Arch;
use crate::cache::Cache;
use crate::cargo::Places;
use crate::go::Go;
use crate::sbom::Materials;
use crate::versions::Versions;
use crate::{files, images, sbom, upstream, xtables};

/// Size limit for a bundle without images, because some people install it over slow connections.
const BYTES_MAX: u64 = 100_000_000;

#[derive(Args, Default)]
pub struct Options {
    /// Append the system images too, for hosts without a registry
    #[arg(long)]
    pub with_images: bool,
    /// Pack this k0s instead of building one
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Directory to write to [default: bundle, in the cache directory]
    #[arg(long, value_name = "DIR")]
    pub output: Option<PathBuf>,
}

/// Writes the bundle and returns its path.
pub fn run(root: &Path, cache: &Cache, versions: &Versions, options: &Options) -> Result<PathBuf> {
    if options.program.is_none() {
        // Fail early, before anything is built.
        Arch::target().check_compilers()?;
    }
    let mut materials = Materials::default();
    let mut contents = contents(root, cache, versions, options.with_images, &mut materials)?;
    let (places, kubernetes) = (Places::of_checkout(root)?, versions.group("kubernetes")?);
    let k0s = match &options.program {
        Some(program) => program.clone(),
        None => places.build_static("controller", "k0s", &kubernetes.version)?,
    };
    contents.insert(0, Content { name: payload::PROGRAM.to_owned(), source: k0s, links: Vec::new() });
    let launcher = places.build_static("payload", "k0s-launcher", &kubernetes.version)?;
    let dir = options.output.clone().unwrap_or_else(|| cache.scratch("bundle"));
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let bundle = dir.join(format!("k0s-{}-{}", versions.release()?, Arch::target().name()));
    payload::append(&launcher, contents, &bundle)?;
    if !options.with_images && kubernetes.given.is_none() {
        check_size(&bundle, BYTES_MAX)?;
    }
    describe(root, &bundle, &materials)?;
    eprintln!("{}: {} MB", bundle.display(), fs::metadata(&bundle)?.len() / 1_000_000);
    Ok(bundle)
}

/// Copies everything that a bundle has besides k0s to `dir`, for `k0s fetch`.
pub fn copy_programs(root: &Path, cache: &Cache, versions: &Versions, dir: &Path) -> Result<()> {
    for Content { name, source, links } in contents(root, cache, versions, true, &mut Materials::default())? {
        let file = dir.join(&name);
        let copied = fs::create_dir_all(file.parent().unwrap_or(dir)).and_then(|()| fs::copy(&source, &file));
        let linked = copied.and_then(|_| {
            links.iter().try_for_each(|link| payload::replace_link(name.as_ref(), &dir.join(link)))
        });
        linked.with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(())
}

fn contents(
    root: &Path,
    cache: &Cache,
    versions: &Versions,
    with_images: bool,
    materials: &mut Materials,
) -> Result<Vec<Content>> {
    let mut contents = go_programs(cache, versions, materials)?;
    contents.extend(iptables(cache)?);
    materials.packages.extend(xtables::packages(cache)?);
    if with_images {
        let sources = root.join("upstream");
        let source = images::build(cache, versions, &sources)?.system;
        contents.push(Content { name: "images/k0s-images.tar".to_owned(), source, links: Vec::new() });
        materials.extend(images::materials(cache, versions, &sources)?);
    }
    Ok(contents)
}

fn check_size(bundle: &Path, bytes_max: u64) -> Result<()> {
    let bytes = fs::metadata(bundle).with_context(|| format!("cannot read {}", bundle.display()))?.len();
    if bytes > bytes_max {
        bail!(
            "{} has {bytes} bytes, but {bytes_max} is the limit for k0s without images: make the programs inside smaller, or raise \
             BYTES_MAX in xtask/src/bundle.rs",
            bundle.display()
        );
    }
    Ok(())
}

/// Writes the checksums and the bill of materials beside the bundle.
fn describe(root: &Path, bundle: &Path, materials: &Materials) -> Result<()> {
    let name = bundle.file_name().expect("a bundle has a name").to_string_lossy();
    let digest = hex::encode(Sha256::digest(files::read(bundle)?));
    let document = sbom::document(root, &name, &digest, materials)?;
    let sums = format!("{digest}  {name}\n{}  {name}.spdx.json\n", hex::encode(Sha256::digest(&document)));
    files::write(&bundle.with_file_name(format!("{name}.spdx.json")), document)?;
    files::write(&bundle.with_file_name(format!("{name}.sha256")), sums)
}

fn go_programs(cache: &Cache, versions: &Versions, materials: &mut Materials) -> Result<Vec<Content>> {
    let go = Go::find(&versions.go)?;
    let mut contents = Vec::new();
    for name in upstream::NODE {
        let group = versions.group(name)?;
        let dir = go.build(cache, group)?;
        materials.add_programs(cache, group, group.packages.keys(), &dir)?;
        for binary in group.packages.keys() {
            let links = group.links.get(binary).into_iter().flatten().filter(|name| *name != binary);
            contents.push(Content {
                name: binary.clone(),
                source: dir.join(binary),
                links: links.cloned().collect(),
            });
        }
    }
    Ok(contents)
}

fn iptables(cache: &Cache) -> Result<Vec<Content>> {
    let iptables = xtables::build(cache)?;
    let mut contents = Vec::new();
    for source in files::below(&iptables)? {
        let name =
            source.strip_prefix(&iptables).expect("a file is below its directory").display().to_string();
        contents.push(Content { name, source, links: Vec::new() });
    }
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use payload::Payload;
    use serde_json::Value;

    use super::*;
    use crate::debian::Package;

    #[test]
    fn a_bundle_has_checksums_and_a_list_of_everything_inside() {
        let dir = tempfile::tempdir().unwrap();
        let (bundle, program) = (dir.path().join("k0s-v1"), dir.path().join("program"));
        fs::write(&program, "#!/bin/sh\n").unwrap();
        let content =
            Content { name: payload::PROGRAM.to_owned(), source: program.clone(), links: Vec::new() };
        payload::append(&program, vec![content], &bundle).unwrap();
        let package = Package::parse("libseccomp-dev 2.5.4-1+deb12u1 amd64 5ec0").unwrap();
        let materials = Materials { packages: vec![package], ..Materials::default() };
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        describe(root, &bundle, &materials).unwrap();

        let check = || {
            Command::new("sha256sum").args(["--check", "k0s-v1.sha256"]).current_dir(&dir).output().unwrap()
        };
        let checked = check();
        assert_eq!(String::from_utf8(checked.stdout).unwrap(), "k0s-v1: OK\nk0s-v1.spdx.json: OK\n");
        let document: Value =
            serde_json::from_slice(&fs::read(dir.path().join("k0s-v1.spdx.json")).unwrap()).unwrap();
        let packages = document["packages"].as_array().unwrap();
        let find = |name: &str| {
            packages.iter().find(|package| package["name"] == name).unwrap_or_else(|| panic!("no {name}"))
        };
        for name in ["k0s-v1", "controller", "worker", "payload", "tokio", "glibc"] {
            find(name);
        }
        let library = find("libseccomp-dev");
        let url = "pkg:deb/debian/libseccomp-dev@2.5.4-1%2Bdeb12u1?arch=amd64&distro=bookworm";
        assert_eq!(library["externalRefs"][0]["referenceLocator"], url);
        assert_eq!(library["checksums"][0]["checksumValue"], "5ec0");

        let mut bytes = fs::read(&bundle).unwrap();
        bytes[program.metadata().unwrap().len() as usize + 20] ^= 1;
        fs::write(&bundle, bytes).unwrap();
        assert!(!check().status.success());
        let unpacked =
            Payload::open(&bundle).and_then(|found| found.unwrap().unpack(&dir.path().join("bin")));
        assert!(unpacked.is_err());
    }

    #[test]
    fn a_bundle_that_is_too_large_is_refused_with_its_size() {
        let dir = tempfile::tempdir().unwrap();
        let bundle = dir.path().join("k0s");
        fs::write(&bundle, "12345").unwrap();
        check_size(&bundle, 5).unwrap();
        assert!(check_size(&bundle, 4).unwrap_err().to_string().contains("has 5 bytes, but 4 is the limit"));
    }
}
