//! `cargo xtask release`: every file that people need to install and to upgrade, in one directory.
//!
//! Each architecture is built by a separate process, because a process has one [`Arch::target`]. The directory can be published
//! at any URL, because the channel file and the install script refer to the other files by relative paths.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::arch::Arch;
use crate::cache::Cache;
use crate::cargo::run;
use crate::versions::Versions;
use crate::{bundle, files, images};

const INSTALL_SCRIPT: &str = include_str!("../install.sh");
/// The kinds of files built for each architecture. Each is named `<kind>-<release>-<architecture>`.
const KINDS: [&str; 3] = ["k0s", "k0s-airgap-bundle", "k0s-image"];

#[derive(Args)]
pub struct Options {
    /// Architectures to build
    #[arg(long, value_delimiter = ',', default_value = "amd64,arm64,arm")]
    arches: Vec<Arch>,
    /// Directory to write to [default: release/<release>, in the cache directory]
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,
    /// Private ECDSA key in PEM format; it is made if the file does not exist [default: release.key, in the cache directory]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// URL at which the files will be published; install.sh then needs no argument
    #[arg(long, value_name = "URL", value_parser = url)]
    url: Option<String>,
    /// Pack this k0s instead of building one; works for a single architecture only
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Write only the files of --arch, without checksums and signatures
    #[arg(long, hide = true)]
    one: bool,
}

pub fn write(root: &Path, cache: &Cache, versions: &Versions, options: &Options) -> Result<PathBuf> {
    let release = versions.release()?;
    let dir = std::path::absolute(
        options.output.clone().unwrap_or_else(|| cache.scratch("release").join(&release)),
    )?;
    if options.one {
        return of_target(root, cache, versions, options.program.clone(), &dir).map(|()| dir);
    }
    for arch in &options.arches {
        arch.check_compilers()?;
        let has_emulator =
            arch.emulator().is_none_or(|emulator| Command::new(emulator).arg("--version").output().is_ok());
        ensure!(
            has_emulator,
            "the file for {} is tried under qemu: apt-get install qemu-user-static",
            arch.name()
        );
    }
    let key = options.key.clone().unwrap_or_else(|| cache.scratch("release.key"));
    fs::create_dir_all(dir.join("stable")).with_context(|| format!("cannot create {}", dir.display()))?;
    if !key.exists() {
        eprintln!(
            "making the signing key {}: keep it, because installed machines accept no other",
            key.display()
        );
        run(Command::new("openssl")
            .args(["genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256", "-out"])
            .arg(&key))?;
    }
    run(Command::new("openssl")
        .args(["pkey", "-pubout", "-in"])
        .arg(&key)
        .arg("-out")
        .arg(dir.join("release.pub")))?;

    let (mut sums, mut offered) = (String::new(), Vec::new());
    let mut publish = |name: &str| -> Result<String> {
        let digest = hex::encode(Sha256::digest(files::read(&dir.join(name))?));
        let (line, own_sums) = (format!("{digest}  {name}\n"), dir.join(format!("{name}.sha256")));
        sums += &line;
        files::write(&own_sums, line)?;
        sign(&dir.join(name), &key).map(|()| digest)
    };
    for arch in &options.arches {
        let mut one = Command::new(std::env::current_exe().context("cannot find the path of this program")?);
        one.args(["--arch", arch.name(), "release", "--one", "--output"]).arg(&dir).stdout(std::io::stderr());
        run(one.args(options.program.iter().flat_map(|program| [Path::new("--program"), program])))?;
        let [k0s, airgap, image] = KINDS.map(|kind| format!("{kind}-{release}-{}", arch.name()));
        publish(&image)?;
        publish(&format!("{k0s}.spdx.json"))?;
        offered.push(json!({
            "os": "linux", "arch": arch.name(),
            "k0s": format!("../{k0s}"), "k0sSha256": publish(&k0s)?,
            "airgapBundle": format!("../{airgap}"), "airgapSha256": publish(&airgap)?,
        }));
    }
    let script = INSTALL_SCRIPT
        .replace("@RELEASE@", &release)
        .replace("@ADDRESS@", options.url.as_deref().unwrap_or_default())
        .replace("@KEY@", files::read_text(&dir.join("release.pub"))?.trim());
    files::write(&dir.join("install.sh"), script)?;
    publish("install.sh")?;
    // Write JSON, which is valid YAML.
    files::write(
        &dir.join("stable/index.yaml"),
        format!("{:#}\n", json!({"channel": "stable", "version": release, "downloadURLs": offered})),
    )?;
    files::write(&dir.join("sha256sums.txt"), sums)?;
    sign(&dir.join("sha256sums.txt"), &key).map(|()| dir)
}

/// `cargo xtask image`: the container image alone. `given` is a k0s binary with its programs inside.
pub fn image(root: &Path, cache: &Cache, versions: &Versions, given: Option<PathBuf>) -> Result<PathBuf> {
    let k0s = given.map_or_else(|| bundle::run(root, cache, versions, &bundle::Options::default()), Ok)?;
    let dir = cache.scratch("bundle");
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let path = dir.join(format!("k0s-image-{}-{}", versions.release()?, Arch::target().name()));
    images::of_k0s(cache, versions, &root.join("upstream"), &k0s, &path).map(|()| path)
}

/// Validates the URL, which is inserted between single quotes in the install script.
fn url(text: &str) -> Result<String, &'static str> {
    let is_plain = !text.contains(|letter: char| letter == '\'' || letter.is_whitespace());
    (text.contains("://") && is_plain).then(|| text.to_owned()).ok_or("give a URL without quotes and spaces")
}

fn of_target(
    root: &Path,
    cache: &Cache,
    versions: &Versions,
    program: Option<PathBuf>,
    dir: &Path,
) -> Result<()> {
    let (arch, release, sources) = (Arch::target(), versions.release()?, root.join("upstream"));
    let [_, airgap, image] = KINDS.map(|kind| dir.join(format!("{kind}-{release}-{}", arch.name())));
    let k0s = bundle::run(
        root,
        cache,
        versions,
        &bundle::Options { program, output: Some(dir.to_owned()), with_images: false },
    )?;
    try_out(&k0s, &release)?;
    files::write(&airgap, files::read(&images::build(cache, versions, &sources)?.system)?)?;
    images::of_k0s(cache, versions, &sources, &k0s, &image)
}

/// Unpacks a bundle and checks that its k0s and kubelet start. The launcher is bypassed, because its exec would need qemu to be
/// registered in `binfmt_misc`.
fn try_out(bundle: &Path, release: &str) -> Result<()> {
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    payload::Payload::open(bundle)?.context("the bundle has no payload")?.unpack(dir.path())?;
    for (program, argument, expected) in
        [(payload::PROGRAM, "version", release), ("kubelet", "--version", "Kubernetes")]
    {
        let program = dir.path().join(program);
        let mut command = Command::new(Arch::target().emulator().map_or(program.as_path(), Path::new));
        let output = command.args(Arch::target().emulator().map(|_| &program)).arg(argument).output();
        let output = output.with_context(|| format!("cannot run {}", program.display()))?;
        ensure!(
            String::from_utf8_lossy(&output.stdout).contains(expected),
            "{} does not start: {output:?}",
            program.display()
        );
    }
    Ok(())
}

/// Writes `<file>.sig` in Base64, as `cosign verify-blob` reads it.
fn sign(file: &Path, key: &Path) -> Result<()> {
    let (binary, text) = (file.with_added_extension("der"), file.with_added_extension("sig"));
    run(Command::new("openssl")
        .args(["dgst", "-sha256", "-sign"])
        .arg(key)
        .arg("-out")
        .args([&binary, file]))?;
    run(Command::new("openssl").args(["base64", "-A", "-in"]).arg(&binary).arg("-out").arg(text))?;
    fs::remove_file(&binary).with_context(|| format!("cannot remove {}", binary.display()))
}
