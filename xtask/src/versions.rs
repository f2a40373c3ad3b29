//! `upstream/versions.toml`: the upstream releases we build, their sources and their build flags.
//!
//! Plain data; unknown fields are errors. `go.rs` and `download.rs` build and download from it, `upgrade.rs` edits it. No other
//! file of this crate contains a version.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use crate::go_command::go_command;

/// Variable with the minor release of Kubernetes to build. The build script of `controller` reads it, too.
pub const KUBERNETES: &str = "K0S_KUBERNETES";

#[derive(Debug)]
pub struct Versions {
    pub go: GoToolchain,
    k0s: Own,
    minors: BTreeMap<String, Minor>,
    groups: BTreeMap<String, Group>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GoToolchain {
    /// Oldest Go release that compiles all groups, as `major.minor.patch`.
    pub minimum: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Own {
    number: u32,
}

/// An earlier minor release of Kubernetes.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Minor {
    version: String,
}

/// A group of binaries that are built from one `go.mod`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    /// The key of the group's table in `versions.toml`.
    #[serde(skip)]
    pub name: String,
    /// Directory of the group's `go.mod`. In `versions.toml` it is relative to that file, and defaults to the group's name.
    #[serde(default)]
    pub dir: PathBuf,
    /// The earlier Kubernetes minor release that was selected for this group. `<minor>.mod` is then used instead of `go.mod`.
    #[serde(skip)]
    pub minor: Option<String>,
    /// Directory with programs that others have built, which replace our builds (`official.rs`).
    #[serde(skip)]
    pub given: Option<PathBuf>,
    /// If true, the group stays at the newest Kubernetes release even when an earlier minor release is selected.
    #[serde(default)]
    always_newest: bool,
    /// The Go module to which `version` refers.
    pub module: String,
    pub version: String,
    #[serde(default)]
    pub cgo: bool,
    /// Debian packages with headers and static libraries that the C parts need.
    #[serde(default)]
    pub libraries: Libraries,
    #[serde(default)]
    pub tags: Vec<String>,
    #[serde(default)]
    ldflags: Vec<String>,
    /// Another group whose `tags` and `ldflags` this group uses.
    flags_of: Option<String>,
    /// Builds the test binaries of the packages instead of their commands.
    #[serde(default)]
    pub tests: bool,
    /// File of `module` -> file in `dir` that replaces it; an empty name removes the file.
    #[serde(default)]
    pub patches: BTreeMap<String, String>,
    /// Text in Go files of `module` -> text that replaces it.
    #[serde(default)]
    pub edits: BTreeMap<String, String>,
    /// Directories of `module` that the tests read, kept beside the binaries.
    #[serde(default)]
    pub data: Vec<String>,
    /// Maps each file that the tests read from another module in `go.mod` to that module.
    #[serde(default)]
    pub files: BTreeMap<String, String>,
    /// Name of the binary -> Go package.
    #[serde(default)]
    pub packages: BTreeMap<String, String>,
    /// Maps each multi-call binary to the names that it is started under. Names other than its own become links beside the binary.
    #[serde(default)]
    pub links: BTreeMap<String, Vec<String>>,
    pub download: Option<Download>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Libraries {
    pub packages: Vec<String>,
    /// Flags for the linker.
    pub ldflags: String,
}

/// Location of the same programs on the project's download server.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Download {
    pub base_url: String,
    pub path: String,
    /// File with the published SHA-256; by default `{path}.sha256`.
    pub checksums: Option<String>,
    /// Path of the program inside the download, if the download is an archive.
    pub member: Option<String>,
    /// Programs of the group that the server does not have.
    #[serde(default)]
    pub without: Vec<String>,
    /// `<arch>/<program>` -> lower-case hex digest of the program's file or archive. It is used instead of the digest that the
    /// server publishes.
    #[serde(default)]
    pub sha256: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    go: GoToolchain,
    #[serde(default)]
    k0s: Own,
    #[serde(default)]
    minors: BTreeMap<String, Minor>,
    groups: BTreeMap<String, Group>,
}

impl Versions {
    /// Reads `versions.toml` in `dir`, which also holds one directory per group.
    pub fn read(dir: &Path) -> Result<Self> {
        let path = dir.join("versions.toml");
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let File { go, k0s, minors, mut groups } =
            toml::from_str(&text).with_context(|| format!("in {}", path.display()))?;
        let flags: BTreeMap<String, _> = groups
            .iter()
            .map(|(name, group)| (name.clone(), (group.tags.clone(), group.ldflags.clone())))
            .collect();
        for (name, group) in &mut groups {
            if let Some(other) = &group.flags_of {
                let missing =
                    || format!("{}: groups.{name}.flags_of: there is no group {other}", path.display());
                (group.tags, group.ldflags) = flags.get(other).with_context(missing)?.clone();
            }
            group.name = name.clone();
            let own_dir = if group.dir.as_os_str().is_empty() { Path::new(name) } else { &group.dir };
            group.dir = dir.join(own_dir);
        }
        Ok(Self { go, k0s, minors, groups })
    }

    /// Switches the Kubernetes groups to this minor release, such as `1.36`. An empty string selects the newest.
    pub fn with_minor(mut self, minor: &str) -> Result<Self> {
        let Group { dir, version, .. } = self.group("kubernetes")?;
        let (dir, newest) = (dir.clone(), version.rsplit_once('.').unwrap_or_default().0);
        if minor.is_empty() || minor == newest {
            return Ok(self);
        }
        let Some(Minor { version }) = self.minors.get(minor) else {
            let known: Vec<&str> = self.minors.keys().map(String::as_str).chain([newest]).collect();
            bail!(
                "{KUBERNETES} is {minor:?}, which upstream/versions.toml does not have: choose one of {}",
                known.join(", ")
            );
        };
        for group in self.groups.values_mut().filter(|group| group.dir == dir && !group.always_newest) {
            // Keep the first digit, because Kubernetes' libraries have the major version 0.
            group.version.replace_range(1.., &version[1..]);
            group.minor = Some(minor.to_owned());
        }
        Ok(self)
    }

    /// The release of k0s, as `k0s version` prints it.
    pub fn release(&self) -> Result<String> {
        Ok(format!("v{}+k0s.{}", self.group("kubernetes")?.version, self.k0s.number))
    }

    /// The number after `+k0s.` in our release.
    pub fn number(&self) -> u32 {
        self.k0s.number
    }

    pub fn groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.values()
    }

    pub fn groups_mut(&mut self) -> impl Iterator<Item = &mut Group> {
        self.groups.values_mut()
    }

    pub fn group(&self, name: &str) -> Result<&Group> {
        match self.groups.get(name) {
            Some(group) => Ok(group),
            None => bail!("upstream/versions.toml has no table [groups.{name}]"),
        }
    }
}

impl Group {
    /// Path of the group's `go.mod`. The checksums are beside it, with the extension `sum`.
    pub fn go_mod(&self) -> PathBuf {
        self.dir.join(format!("{}.mod", self.minor.as_deref().unwrap_or("go")))
    }

    /// The `go` command in the group's module.
    pub fn go(&self) -> Command {
        let mut go = go_command();
        go.current_dir(&self.dir)
            .envs(self.minor.iter().map(|minor| ("GOFLAGS", format!("-modfile={minor}.mod"))));
        go
    }

    pub fn ldflags(&self) -> String {
        let mut numbers = self.version.split('.');
        let mut number = || numbers.next().unwrap_or_default();
        let (major, minor) = (number(), number());
        let flags = self.ldflags.join(" ");
        flags.replace("{version}", &self.version).replace("{major}", major).replace("{minor}", minor)
    }

    /// The names that the group's programs are started under. A binary that has links is listed by those names instead of its
    /// own.
    pub fn programs(&self) -> impl Iterator<Item = &String> {
        self.packages.keys().flat_map(|binary| match self.links.get(binary) {
            Some(names) => names.iter(),
            None => std::slice::from_ref(binary).iter(),
        })
    }

    /// The subset of `programs` that the project's download server has.
    pub fn official_programs(&self) -> impl Iterator<Item = &String> {
        let without = self.download.as_ref().map_or(&[][..], |download| &download.without);
        self.programs().filter(|name| !without.contains(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cache, files};

    fn checked_in() -> Versions {
        Versions::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../upstream")).unwrap()
    }

    #[test]
    fn versions_are_those_that_go_mod_pins() {
        let minors = checked_in().minors.into_keys().chain([String::new()]);
        for group in minors.flat_map(|minor| checked_in().with_minor(&minor).unwrap().groups.into_values()) {
            let go_mod = fs::read_to_string(group.go_mod()).unwrap();
            let pinned = [group.module.clone(), format!("v{}", group.version)];
            assert!(
                go_mod.lines().any(|line| line
                    .trim_start_matches("require")
                    .split_whitespace()
                    .take(2)
                    .eq(&pinned)),
                "{} does not require {pinned:?}",
                group.go_mod().display()
            );
        }
    }

    #[test]
    fn each_of_the_three_newest_minor_releases_can_be_chosen() {
        let newest: u32 = checked_in().release().unwrap().split('.').nth(1).unwrap().parse().unwrap();
        let release = |minor| checked_in().with_minor(&format!("1.{minor}"))?.release();
        for minor in newest - 2..=newest {
            assert!(release(minor).unwrap().starts_with(&format!("v1.{minor}.")));
        }
        assert!(release(newest - 3).unwrap_err().to_string().contains("choose one of 1."));
    }

    #[test]
    fn ldflags_carry_the_version() {
        let versions = checked_in();
        let ldflags = versions.group("kubernetes").unwrap().ldflags();
        assert!(ldflags.contains("component-base/version.gitVersion=v1."), "{ldflags}");
        assert!(ldflags.contains("component-base/version.gitMajor=1 "), "{ldflags}");
        assert!(!ldflags.contains('{'), "{ldflags}");
    }

    #[test]
    fn a_binary_with_links_is_known_by_its_links() {
        let versions = checked_in();
        let kubernetes: Vec<_> = versions.group("kubernetes").unwrap().programs().collect();
        assert_eq!(kubernetes.len(), 7);
        assert!(kubernetes.iter().any(|name| *name == "kubelet"));
        assert!(versions.group("etcd").unwrap().programs().eq(["etcd", "etcdctl", "etcdutl"]));
    }

    /// A change here needs a line in docs/reference/upstream-programs.md, and a very good reason.
    #[test]
    fn upstream_has_no_code_and_no_edits_but_those_that_the_manual_lists() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../upstream");
        let mut code = Vec::new();
        for file in files::below(&dir).unwrap() {
            let (name, text) =
                (file.strip_prefix(&dir).unwrap().display(), fs::read_to_string(&file).unwrap());
            match file.extension().and_then(|ending| ending.to_str()) {
                Some("mod") => has_the_libraries_that_are_required(&name.to_string(), &text),
                Some("sum" | "toml") => {}
                _ => code.push(format!("{name} {}", cache::key(&[text.as_bytes()]))),
            }
        }
        for group in checked_in().groups().filter(|group| !group.tests) {
            assert!(group.patches.is_empty(), "{} is patched", group.name);
            if !group.edits.is_empty() {
                code.push(format!(
                    "edits of {} {}",
                    group.name,
                    cache::key(&[format!("{:?}", group.edits).as_bytes()])
                ));
            }
        }
        assert_eq!(
            code,
            [
                "cni/main.go b0fd1dc79cd5d19b",
                "containerd/main.go a5c99544230a98d1",
                "kubernetes/decode/decode.go b4cc79fafdaa6efd",
                "kubernetes/main.go 18b2dd01441fffc6",
                "xtables.sh f22bd5b1a3599a30",
                "edits of cni 792abb7fe7b5f3ba"
            ]
        );
    }

    /// Checks that a `go.mod` has no excludes, and replaces only Kubernetes' libraries. Go then never selects an older version of a
    /// library than a module requires.
    fn has_the_libraries_that_are_required(name: &str, go_mod: &str) {
        assert!(!go_mod.contains("\nexclude"), "{name} excludes a library");
        let kubernetes =
            go_mod.split("k8s.io/kubernetes v1.").nth(1).and_then(|rest| rest.split_whitespace().next());
        for (old, new) in go_mod.lines().filter_map(|line| line.trim().split_once(" => ")) {
            // Kubernetes publishes the libraries from its `staging` directory under these versions.
            assert_eq!(
                Some(new.to_owned()),
                kubernetes.map(|release| format!("{old} v0.{release}")),
                "{name}"
            );
        }
    }
}
