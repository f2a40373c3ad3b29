//! Software bill of materials of a bundle, as SPDX 2.3 in JSON.
//!
//! The contents are listed by asking the tools that built the bundle. Go modules are read from the programs themselves, crates from
//! cargo, and Debian packages from the list that `debian.rs` wrote. Invariant: equal programs give an equal document. `bundle.rs` is
//! the only caller.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::arch::Arch;
use crate::cache::Cache;
use crate::debian::{self, Package};
use crate::go_command::go_command;
use crate::versions::Group;
use crate::xtables;

const NO_ASSERTION: &str = "NOASSERTION";

/// Programs and packages inside a bundle, besides k0s itself.
#[derive(Debug, Default)]
pub struct Materials {
    pub go_programs: Vec<PathBuf>,
    pub packages: Vec<Package>,
}

impl Materials {
    pub fn extend(&mut self, others: Self) {
        self.go_programs.extend(others.go_programs);
        self.packages.extend(others.packages);
    }

    /// Adds programs of `group`, which were built in `dir`, and the C libraries that are linked into them.
    pub fn add_programs<'a>(
        &mut self,
        cache: &Cache,
        group: &'a Group,
        programs: impl Iterator<Item = &'a String>,
        dir: &Path,
    ) -> Result<()> {
        // Skip C programs. Each of them is a single file from a Go module that is already listed for other programs.
        let in_go = programs.filter(|program| !group.packages[*program].ends_with(".c"));
        self.go_programs.extend(in_go.map(|program| dir.join(program)));
        if !group.libraries.packages.is_empty() {
            let libraries = debian::unpack(cache, xtables::SUITE, &group.libraries.packages)?;
            self.packages.extend(libraries.packages);
        }
        Ok(())
    }
}

/// A library or program inside the bundle. The bill of materials lists the parts in this type's sort order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Part {
    /// Package URL, which is unique.
    url: String,
    name: String,
    version: String,
    licence: String,
    /// Digest of the file that the part was published as, if known.
    sha256: Option<String>,
}

/// The document for the file `name` with the given SHA-256.
pub fn document(root: &Path, name: &str, sha256: &str, materials: &Materials) -> Result<String> {
    let mut parts = crates(root)?;
    parts.insert(c_library()?);
    for program in &materials.go_programs {
        parts.extend(go_modules(program)?);
    }
    parts.extend(materials.packages.iter().map(debian_package));
    let document = json!({
        "spdxVersion": "SPDX-2.3",
        "dataLicense": "CC0-1.0",
        "SPDXID": "SPDXRef-DOCUMENT",
        "name": name,
        // This URL is only an identifier. SPDX offers the prefix to projects without a web site.
        "documentNamespace": format!("https://spdx.org/spdxdocs/{name}-{sha256}"),
        // Fixed, so that two builds give the same document.
        "creationInfo": { "created": "1970-01-01T00:00:00Z", "creators": ["Tool: k0s-xtask"] },
        "packages": packages(name, sha256, &parts),
        "relationships": relationships(&parts),
    });
    serde_json::to_string_pretty(&document).context("cannot write the bill of materials")
}

fn packages(name: &str, sha256: &str, parts: &BTreeSet<Part>) -> Vec<Value> {
    let bundle = json!({
        "SPDXID": "SPDXRef-k0s",
        "name": name,
        "downloadLocation": NO_ASSERTION,
        "filesAnalyzed": false,
        "checksums": [{ "algorithm": "SHA256", "checksumValue": sha256 }],
    });
    let part = |(number, part): (usize, &Part)| {
        let checksums =
            part.sha256.iter().map(|value| json!({ "algorithm": "SHA256", "checksumValue": value }));
        json!({
            "SPDXID": format!("SPDXRef-{number}"),
            "name": part.name,
            "versionInfo": part.version,
            "licenseDeclared": part.licence,
            "downloadLocation": NO_ASSERTION,
            "filesAnalyzed": false,
            "checksums": checksums.collect::<Vec<_>>(),
            "externalRefs": [{
                "referenceCategory": "PACKAGE-MANAGER",
                "referenceType": "purl",
                "referenceLocator": part.url,
            }],
        })
    };
    [bundle].into_iter().chain(parts.iter().enumerate().map(part)).collect()
}

fn relationships(parts: &BTreeSet<Part>) -> Vec<Value> {
    let relation = |from: &str, kind: &str, to: &str| json!({ "spdxElementId": from, "relationshipType": kind, "relatedSpdxElement": to });
    let contains = |number| relation("SPDXRef-k0s", "CONTAINS", &format!("SPDXRef-{number}"));
    let describes = relation("SPDXRef-DOCUMENT", "DESCRIBES", "SPDXRef-k0s");
    [describes].into_iter().chain((0..parts.len()).map(contains)).collect()
}

/// Crates that are linked into k0s.
fn crates(root: &Path) -> Result<BTreeSet<Part>> {
    let mut tree = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    tree.current_dir(root)
        .args(["tree", "--locked", "--package", "controller", "--edges", "normal", "--prefix", "none"])
        .args(["--format", "{p}|{l}", "--target", Arch::target().triple()]);
    output(&mut tree)?.lines().filter(|line| !line.is_empty()).map(crate_of_line).collect()
}

/// Reads `name v1.2.3 (/path or note)|MIT OR Apache-2.0`, with ` (*)` at the end of repeated lines.
fn crate_of_line(line: &str) -> Result<Part> {
    let (package, licence) =
        line.split_once('|').with_context(|| format!("`cargo tree` printed {line:?}"))?;
    let mut words = package.split(' ');
    let name = words.next().unwrap_or_default().to_owned();
    let version = words.next().unwrap_or_default().trim_start_matches('v').to_owned();
    // Old manifests separate alternative licences with a slash, which is not valid in SPDX.
    let licence = licence.trim_end_matches(" (*)").replace('/', " OR ");
    Ok(Part { url: format!("pkg:cargo/{name}@{version}"), name, version, licence, sha256: None })
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BuildInfo {
    go_version: String,
    /// The module with the program's main package.
    main: GoModule,
    #[serde(default)]
    deps: Vec<GoModule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct GoModule {
    path: String,
    #[serde(default)]
    version: String,
    replace: Option<Box<GoModule>>,
}

fn debian_package(package: &Package) -> Part {
    let Package { name, version, architecture, sha256 } = package;
    // These characters have another meaning in a URL.
    let escaped = version.replace(':', "%3A").replace('+', "%2B");
    Part {
        url: format!("pkg:deb/debian/{name}@{escaped}?arch={architecture}&distro={}", xtables::SUITE),
        name: name.clone(),
        version: version.clone(),
        licence: NO_ASSERTION.to_owned(),
        sha256: Some(sha256.clone()),
    }
}

/// The C compiler's own library, which is linked into every program that is not written in Go alone.
fn c_library() -> Result<Part> {
    let mut compiler = Command::new(Arch::target().cc());
    let macros = output(compiler.args(["-E", "-dM", "-include", "features.h", "-x", "c", "/dev/null"]))?;
    let number = |name: &str| {
        let found = macros.lines().find_map(|line| line.strip_prefix("#define ")?.strip_prefix(name));
        found
            .map(str::trim)
            .with_context(|| format!("the C compiler's library has no {name}; it must be glibc"))
    };
    let version = format!("{}.{}", number("__GLIBC__ ")?, number("__GLIBC_MINOR__ ")?);
    Ok(Part {
        url: format!("pkg:generic/glibc@{version}"),
        name: "glibc".to_owned(),
        version,
        licence: "LGPL-2.1-or-later".to_owned(),
        sha256: None,
    })
}

/// Modules that a Go program was linked from, and the standard library.
fn go_modules(program: &Path) -> Result<Vec<Part>> {
    let mut version = go_command();
    let text = match output(version.args(["version", "-m", "-json"]).arg(program)) {
        // A packager's tools may have moved the module list within the executable, so that Go cannot find the list.
        Err(error) if error.to_string().contains("not a Go executable") => return Ok(vec![opaque(program)?]),
        text => text?,
    };
    let info: BuildInfo = serde_json::from_str(&text)
        .with_context(|| format!("`go version -m` printed no build information of {}", program.display()))?;
    Ok(info.parts())
}

fn opaque(program: &Path) -> Result<Part> {
    let name = program.file_name().unwrap_or_default().to_string_lossy().into_owned();
    eprintln!(
        "warning: Go cannot read the modules of {name}, so the bill of materials has only its checksum"
    );
    let sha256 = hex::encode(Sha256::digest(crate::files::read(program)?));
    let unknown = || NO_ASSERTION.to_owned();
    Ok(Part {
        url: format!("pkg:generic/{name}"),
        name,
        version: unknown(),
        licence: unknown(),
        sha256: Some(sha256),
    })
}

impl BuildInfo {
    fn parts(self) -> Vec<Part> {
        let standard = GoModule {
            path: "std".to_owned(),
            version: self.go_version.trim_start_matches("go").to_owned(),
            replace: None,
        };
        let part = |GoModule { path, version, replace }: GoModule| {
            // A replacement by a local directory is our patched copy, so list the original module.
            let replacement = replace.filter(|replacement| !replacement.path.starts_with('.'));
            let (path, version) =
                replacement.map_or((path, version), |replacement| (replacement.path, replacement.version));
            let url = format!("pkg:golang/{path}@{version}");
            Part { url, name: path, version, licence: NO_ASSERTION.to_owned(), sha256: None }
        };
        // Our own main packages have no release.
        let main = Some(self.main).filter(|module| module.version.starts_with('v'));
        self.deps.into_iter().chain(main).chain([standard]).map(part).collect()
    }
}

fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot run {:?}", command.get_program()))?;
    if !output.status.success() {
        bail!("{command:?} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    String::from_utf8(output.stdout).with_context(|| format!("{command:?} printed no text"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crates_are_read_with_version_and_licence() {
        let part = crate_of_line("worker v0.1.0 (/src/worker)|MIT/Apache-2.0 (*)").unwrap();
        assert_eq!((part.name.as_str(), part.version.as_str()), ("worker", "0.1.0"));
        assert_eq!(part.url, "pkg:cargo/worker@0.1.0");
        assert_eq!(part.licence, "MIT OR Apache-2.0");
    }

    #[test]
    fn modules_of_a_go_program_include_that_of_its_main_package_if_it_is_a_release() {
        let urls = |main: &str| -> Vec<String> {
            let text = format!(
                r#"{{"GoVersion": "go1.26.8", "Main": {main}, "Deps": [{{"Path": "a", "Version": "v1.0.0", "Replace": {{"Path": "b", "Version": "v2.0.0"}}}}]}}"#
            );
            let info: BuildInfo = serde_json::from_str(&text).unwrap();
            info.parts().into_iter().map(|part| part.url).collect()
        };
        let runc = urls(r#"{"Path": "example.com/runc", "Version": "v1.5.3"}"#);
        assert_eq!(
            runc,
            ["pkg:golang/b@v2.0.0", "pkg:golang/example.com/runc@v1.5.3", "pkg:golang/std@1.26.8"]
        );
        for own in [r#"{"Path": "kubernetes", "Version": "(devel)"}"#, r#"{"Path": "kubernetes"}"#] {
            assert_eq!(urls(own), ["pkg:golang/b@v2.0.0", "pkg:golang/std@1.26.8"]);
        }
    }

    #[test]
    fn a_program_without_a_list_of_modules_is_listed_by_its_checksum() {
        let parts = go_modules(Path::new("/bin/sh")).unwrap();
        assert_eq!((parts[0].url.as_str(), parts[0].sha256.as_ref().unwrap().len()), ("pkg:generic/sh", 64));
    }
}
