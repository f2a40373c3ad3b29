//! Unpacks Debian packages: programs that are not written in Go, and libraries that Go programs are linked with.
//!
//! apt downloads the packages and verifies the archive's signatures. apt keeps its state in a directory of our own, so neither the
//! packages nor the package sources of this machine matter, and root is not needed. Packages come from a stable release with its
//! security updates. They are not pinned, because the archive keeps no superseded versions. The downloaded packages are therefore
//! listed beside the unpacked files, for the bill of materials of a bundle.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use sha2::{Digest, Sha256};

use crate::arch::Arch;
use crate::cache::{self, Cache};
use crate::files;

const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
/// The directory inside a cache entry that holds the unpacked files.
const ROOT: &str = "root";
/// Directory with a file for each package. Vulnerability scanners look there if an image has no dpkg.
const STATUS: &str = "var/lib/dpkg/status.d";
/// File in a cache entry that lists its packages, one per line.
const LIST: &str = "packages";

/// Packages that were unpacked into one directory.
#[derive(Debug)]
pub struct Unpacked {
    pub root: PathBuf,
    pub packages: Vec<Package>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Package {
    pub name: String,
    pub version: String,
    pub architecture: String,
    /// Digest of the `.deb` file. snapshot.debian.org keeps every version for ever.
    pub sha256: String,
}

/// Unpacks `packages`, unless the cache has them.
pub fn unpack(cache: &Cache, suite: &str, packages: &[String]) -> Result<Unpacked> {
    let list = packages.join(" ");
    let parts = [ROOT, LIST, STATUS, suite, Arch::target().in_debian(), &list];
    let entry = cache.entry(&format!("debian-{}", cache::key(&parts.map(str::as_bytes))), |dir| {
        eprintln!("downloading from Debian {suite}: {list}");
        let state = tempfile::tempdir().context("cannot create a temporary directory")?;
        let apt = Apt::new(state.path(), suite)?;
        apt.run(["update"])?;
        apt.run(["download"].into_iter().chain(packages.iter().map(String::as_str)))?;
        extract(&apt.downloads, dir)
    })?;
    let packages = files::read_text(&entry.join(LIST))?.lines().map(Package::parse).collect::<Result<_>>()?;
    Ok(Unpacked { root: entry.join(ROOT), packages })
}

/// Fills a cache entry with all packages in `downloads`.
fn extract(downloads: &Path, entry: &Path) -> Result<()> {
    let mut list = String::new();
    for file in files::below(downloads)? {
        run(Command::new("dpkg-deb").arg("--extract").arg(&file).arg(entry.join(ROOT)))?;
        let fields = "--showformat=${Package} ${Version} ${Architecture}";
        let described = run(Command::new("dpkg-deb").args(["--show", fields]).arg(&file))?;
        let (status, control) =
            (entry.join(ROOT).join(STATUS), run(Command::new("dpkg-deb").arg("--field").arg(&file))?);
        fs::create_dir_all(&status).with_context(|| format!("cannot create {}", status.display()))?;
        let name = described.split(' ').next().unwrap_or_default();
        files::write(&status.join(name), control + "Status: install ok installed\n")?;
        list += &format!("{described} {}\n", hex::encode(Sha256::digest(files::read(&file)?)));
    }
    files::write(&entry.join(LIST), list)
}

impl Package {
    pub fn parse(line: &str) -> Result<Self> {
        let [name, version, architecture, sha256] = line.split(' ').collect::<Vec<_>>()[..] else {
            bail!("not a package with version, architecture and SHA-256: {line:?}");
        };
        let [name, version, architecture, sha256] = [name, version, architecture, sha256].map(str::to_owned);
        Ok(Self { name, version, architecture, sha256 })
    }
}

struct Apt {
    configuration: PathBuf,
    downloads: PathBuf,
}

impl Apt {
    fn new(state: &Path, suite: &str) -> Result<Self> {
        let dir = state.display();
        for name in ["lists/partial", "cache/archives/partial", "downloads"] {
            fs::create_dir_all(state.join(name)).with_context(|| format!("cannot create {dir}/{name}"))?;
        }
        let source = |path: &str, suite: &str| {
            format!("deb [signed-by={KEYRING}] http://deb.debian.org/{path} {suite} main\n")
        };
        let sources = [
            source("debian", suite),
            source("debian", &format!("{suite}-updates")),
            source("debian-security", &format!("{suite}-security")),
        ];
        let write = |name: &str, text: String| files::write(&state.join(name), text);
        write("sources.list", sources.concat())?;
        write("status", String::new())?;
        let configuration = format!(
            "Dir::Etc::SourceList \"{dir}/sources.list\";\n\
             Dir::Etc::SourceParts \"/dev/null\";\n\
             Dir::State::Lists \"{dir}/lists\";\n\
             Dir::State::Status \"{dir}/status\";\n\
             Dir::Cache \"{dir}/cache\";\n\
             APT::Architecture \"{arch}\";\n\
             APT::Architectures {{ \"{arch}\"; }};\n\
             APT::Sandbox::User \"\";\n",
            arch = Arch::target().in_debian()
        );
        write("apt.conf", configuration)?;
        Ok(Self { configuration: state.join("apt.conf"), downloads: state.join("downloads") })
    }

    fn run<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> Result<()> {
        // apt reads this configuration file in addition to the machine's configuration, and after it. So a proxy in the machine's
        // configuration still applies.
        run(Command::new("apt-get")
            .arg("--config-file")
            .arg(&self.configuration)
            .args(arguments)
            .current_dir(&self.downloads))
        .map(drop)
    }
}

/// Returns what the command prints.
fn run(command: &mut Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.output().with_context(|| {
        format!("cannot run {program}: the system images need apt-get, dpkg and debian-archive-keyring")
    })?;
    if !output.status.success() {
        bail!("{program} failed ({}): {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unpacked_packages_are_listed_with_version_and_digest() {
        let dir = tempfile::tempdir().unwrap();
        let [source, downloads, entry] = ["source", "downloads", "entry"].map(|name| dir.path().join(name));
        for dir in [&source.join("DEBIAN"), &downloads, &entry] {
            fs::create_dir_all(dir).unwrap();
        }
        let control = "Package: hello\nVersion: 1:2.0~rc1-3+deb12u1\nArchitecture: all\nMaintainer: k0s\nDescription: test\n";
        fs::write(source.join("DEBIAN/control"), control).unwrap();
        fs::write(source.join("greeting"), "hello").unwrap();
        run(Command::new("dpkg-deb").arg("--build").arg(&source).arg(downloads.join("hello.deb"))).unwrap();

        extract(&downloads, &entry).unwrap();
        assert_eq!(fs::read_to_string(entry.join("root/greeting")).unwrap(), "hello");
        let status = fs::read_to_string(entry.join("root/var/lib/dpkg/status.d/hello")).unwrap();
        assert_eq!(status, format!("{control}Status: install ok installed\n"));
        let digest = hex::encode(Sha256::digest(fs::read(downloads.join("hello.deb")).unwrap()));
        let package = Package::parse(fs::read_to_string(entry.join("packages")).unwrap().trim_end()).unwrap();
        assert_eq!((package.name.as_str(), package.version.as_str()), ("hello", "1:2.0~rc1-3+deb12u1"));
        assert_eq!((package.architecture.as_str(), package.sha256), ("all", digest));
    }
}
