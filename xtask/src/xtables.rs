//! Packages iptables for hosts that lack it. Network plugins and the kubelet run it on the host.
//!
//! The package has Debian's programs with every library that they load, so the host needs only a shell. `xtables-nft-multi` and
//! `xtables-legacy-multi` each act as any iptables command, depending on the name that they are started under. k0s creates the
//! links.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::cache::{self, Cache};
use crate::debian::{self, Package, Unpacked};
use crate::files;

pub const PROGRAMS: [&str; 2] = ["xtables-nft-multi", "xtables-legacy-multi"];
const LAUNCHER: &str = include_str!("../../upstream/xtables.sh");
/// Directory with the libraries and the programs themselves, beside their launchers.
const LIBRARIES: &str = "xtables";

pub const SUITE: &str = "bookworm";
const PACKAGES: [&str; 7] =
    ["iptables", "libc6", "libip4tc2", "libip6tc2", "libmnl0", "libnftnl11", "libxtables12"];
/// The shared libraries that the programs load, by soname.
const LOADED: [&str; 7] = [
    "libc.so.6",
    "libip4tc.so.2",
    "libip6tc.so.2",
    "libm.so.6",
    "libmnl.so.0",
    "libnftnl.so.11",
    "libxtables.so.12",
];

/// The Debian packages that contain the two iptables programs and their libraries.
pub fn packages(cache: &Cache) -> Result<Vec<Package>> {
    Ok(unpack(cache)?.packages)
}

fn unpack(cache: &Cache) -> Result<Unpacked> {
    debian::unpack(cache, SUITE, &PACKAGES.map(str::to_owned))
}

/// Directory with both programs, made now unless the cache has it.
pub fn build(cache: &Cache) -> Result<PathBuf> {
    let Unpacked { root, .. } = unpack(cache)?;
    let key = cache::key(&[root.as_os_str().as_encoded_bytes(), LAUNCHER.as_bytes()]);
    cache.entry(&format!("xtables-{key}"), |dir| {
        let libraries = dir.join(LIBRARIES);
        fs::create_dir(&libraries).with_context(|| format!("cannot create {}", libraries.display()))?;
        for program in PROGRAMS {
            copy(&root.join("usr/sbin").join(program), &libraries.join(program))?;
            let launcher = dir.join(program);
            fs::write(&launcher, LAUNCHER).with_context(|| format!("cannot write {}", launcher.display()))?;
            make_executable(&launcher)?;
        }
        let files = files::below(&root)?;
        for name in LOADED {
            let Some(found) = files.iter().find(|file| file.ends_with(name)) else {
                bail!("Debian's packages have no {name}");
            };
            copy(found, &libraries.join(name))?;
        }
        let loader = files.iter().find(|file| {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with("ld-linux") && !file.is_symlink()
        });
        copy(loader.context("Debian's libc6 has no ld-linux")?, &libraries.join("ld.so"))?;
        fs::create_dir(libraries.join("extensions")).context("cannot create a directory for extensions")?;
        let is_extension = |file: &&PathBuf| file.parent().is_some_and(|parent| parent.ends_with("xtables"));
        for extension in files.iter().filter(is_extension) {
            let name = extension.file_name().expect("a file has a name");
            copy(extension, &libraries.join("extensions").join(name))?;
        }
        Ok(())
    })
}

/// Copies a file, or the file that a link leads to.
fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::copy(from, to).with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    make_executable(to)
}

fn make_executable(path: &Path) -> Result<()> {
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))
        .with_context(|| format!("cannot change the mode of {}", path.display()))
}
