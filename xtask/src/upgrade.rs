//! `cargo xtask upgrade GROUP VERSION`: moves one group to another upstream release.
//!
//! The task uses Go's own tools to edit every `go.mod` that has the group's module, and the matching `go.sum`. It then writes the
//! versions that Go selected to `versions.toml`. It builds and tests nothing, and tells the user to build and test.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use serde::{Deserialize, Deserializer};

use crate::files;
use crate::go::Go;
use crate::go_command::go_command;
use crate::versions::{Group, KUBERNETES, Versions};

/// Document that shows the Kubernetes release. (k0s itself reads `versions.toml` when it is built.)
const SHOWS_KUBERNETES: &str = "docs/start.md";

#[derive(Args)]
pub struct Options {
    /// Table of upstream/versions.toml, for example kubernetes or containerd
    group: String,
    /// Release without the leading v, for example 1.37.3
    version: String,
}

/// `go mod edit -json`, as far as it is needed here.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct GoMod {
    go: String,
    #[serde(default, deserialize_with = "list")]
    godebug: Vec<Setting>,
    #[serde(default, deserialize_with = "list")]
    require: Vec<Module>,
    #[serde(default, deserialize_with = "list")]
    replace: Vec<Replacement>,
}

/// Go writes an empty list as null.
fn list<'de, T: Deserialize<'de>, D: Deserializer<'de>>(value: D) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(value)?.unwrap_or_default())
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Setting {
    key: String,
    value: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Module {
    path: String,
    #[serde(default)]
    version: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Replacement {
    old: Module,
    new: Module,
}

pub fn run(root: &Path, versions: &Versions, options: &Options) -> Result<()> {
    Go::find(&versions.go)?;
    let group = versions.group(&options.group)?;
    let new = options.version.trim_start_matches('v');
    let in_series = group.minor.as_ref().is_none_or(|minor| new.starts_with(&format!("{minor}.")));
    ensure!(in_series, "{new} is not of the minor release in {KUBERNETES}");
    let same_module =
        versions.groups().filter(|other| other.module == group.module && other.minor == group.minor);
    let modules: BTreeMap<PathBuf, &Group> = same_module.map(|other| (other.go_mod(), other)).collect();
    let staging = follow_staging(&GoMod::published(&group.module, new)?, new);
    for (go_mod, module) in &modules {
        edit(module, &require_release(&GoMod::read(go_mod)?, group, new))?;
        edit(module, &staging)?;
        run_go(module, &["mod", "tidy"])?;
    }

    let path = root.join("upstream/versions.toml");
    let mut text = files::read_text(&path)?;
    if let Some(minor) = &group.minor {
        return files::write(
            &path,
            with_version(&text, &format!("minors.{minor:?}"), &selected_version(group)?)?,
        );
    }
    for other in versions.groups().filter(|other| modules.contains_key(&other.go_mod())) {
        let selected = selected_version(other)?;
        text = with_version(&text, &format!("groups.{}", other.name), &selected)?;
        eprintln!("{}: {} {} -> {selected}", other.name, other.module, other.version);
    }
    files::write(&path, &text)?;
    if group.name == "kubernetes" {
        let path = root.join(SHOWS_KUBERNETES);
        files::write(&path, files::read_text(&path)?.replace(&group.version, new))?;
    }
    eprintln!("next: read the release notes, then run `make test` and commit the changes");
    Ok(())
}

/// Returns `go mod edit` flags that require the new release of the group's module, and of the modules that the project releases
/// together with it.
fn require_release(go_mod: &GoMod, group: &Group, new: &str) -> Vec<String> {
    let project: Vec<&str> = group.module.split('/').take(2).collect();
    let old = format!("v{}", group.version);
    let together = go_mod
        .require
        .iter()
        .filter(|module| module.version == old && module.path.split('/').take(2).eq(project.iter().copied()));
    together.map(|module| format!("-require={}@v{new}", module.path)).collect()
}

/// Kubernetes develops its libraries in the `staging` directory of its main module, and publishes them as separate modules.
/// Returns `go mod edit` flags that select the published modules. The flags also copy those settings of Kubernetes' `go.mod` that
/// Go reads only from the main module.
fn follow_staging(upstream: &GoMod, new: &str) -> Vec<String> {
    let staging = upstream.replace.iter().filter(|replaced| replaced.new.path.starts_with("./staging/"));
    let version = format!("v0.{}", new.split_once('.').map_or(new, |(_, rest)| rest));
    let mut edits: Vec<String> = staging
        .flat_map(|Replacement { old: Module { path, .. }, .. }| {
            [format!("-droprequire={path}"), format!("-replace={path}={path}@{version}")]
        })
        .collect();
    if !edits.is_empty() {
        edits.push(format!("-go={}", upstream.go));
        edits.extend(upstream.godebug.iter().map(|Setting { key, value }| format!("-godebug={key}={value}")));
    }
    edits
}

impl GoMod {
    /// The `go.mod` of a published release.
    fn published(module: &str, version: &str) -> Result<Self> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Download {
            go_mod: PathBuf,
        }
        let release = format!("{module}@v{version}");
        let output =
            go_command().args(["mod", "download", "-json", &release]).output().context("cannot run `go`")?;
        if !output.status.success() {
            bail!("cannot download {release}: {}", String::from_utf8_lossy(&output.stdout).trim());
        }
        let Download { go_mod } =
            serde_json::from_slice(&output.stdout).context("cannot parse `go mod download`")?;
        Self::read(&go_mod)
    }

    fn read(path: &Path) -> Result<Self> {
        let output =
            go_command().args(["mod", "edit", "-json"]).arg(path).output().context("cannot run `go`")?;
        if !output.status.success() {
            bail!("cannot read {}: {}", path.display(), String::from_utf8_lossy(&output.stderr).trim());
        }
        serde_json::from_slice(&output.stdout).with_context(|| format!("cannot parse {}", path.display()))
    }
}

fn edit(group: &Group, edits: &[String]) -> Result<()> {
    if edits.is_empty() {
        return Ok(());
    }
    let arguments: Vec<&str> = ["mod", "edit"].into_iter().chain(edits.iter().map(String::as_str)).collect();
    run_go(group, &arguments)
}

fn run_go(group: &Group, arguments: &[&str]) -> Result<()> {
    let status = group.go().args(arguments).status().context("cannot run `go`")?;
    if !status.success() {
        bail!("`go {}` failed in {} ({status})", arguments[..2].join(" "), group.dir.display());
    }
    Ok(())
}

/// Release of the group's module that `go.mod` selects, after replacements.
fn selected_version(group: &Group) -> Result<String> {
    let format = "{{with .Replace}}{{.Version}}{{else}}{{.Version}}{{end}}";
    let output = group
        .go()
        .args(["list", "-mod=readonly", "-m", "-f", format, &group.module])
        .output()
        .context("cannot run `go`")?;
    let version = String::from_utf8_lossy(&output.stdout).trim().trim_start_matches('v').to_owned();
    if !output.status.success() || version.is_empty() {
        bail!("{} does not select a version of {}", group.go_mod().display(), group.module);
    }
    Ok(version)
}

/// `versions.toml` with another version in one table. Comments and order stay as they are.
fn with_version(text: &str, name: &str, version: &str) -> Result<String> {
    const FIELD: &str = "\nversion = \"";
    let header = format!("[{name}]\n");
    let table = text.find(&header).with_context(|| format!("versions.toml has no {}", header.trim_end()))?;
    let start = text[table..].find(FIELD).map(|at| table + at + FIELD.len());
    let end = start.and_then(|start| text[start..].find('"').map(|length| start + length));
    let (Some(start), Some(end)) = (start, end) else { bail!("[{name}] has no version") };
    Ok([&text[..start], version, &text[end..]].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_version_of_the_named_group_changes() {
        let text = "# a\n[groups.a]\nversion = \"1\"\n[groups.b]\nmodule = \"m\"\nversion = \"1\" # why\n";
        let expected = text.replace("\"1\" # why", "\"2.0\" # why");
        assert_eq!(with_version(text, "groups.b", "2.0").unwrap(), expected);
        assert!(with_version(text, "groups.c", "2").is_err());
    }

    #[test]
    fn staging_modules_are_replaced_by_their_published_release() {
        let upstream = r#"{"Go": "1.27.0", "Godebug": [{"Key": "default", "Value": "go1.27"}], "Replace": [
            {"Old": {"Path": "k8s.io/api"}, "New": {"Path": "./staging/src/k8s.io/api"}},
            {"Old": {"Path": "example.com/fork"}, "New": {"Path": "example.com/other", "Version": "v1.0.0"}}],
            "Require": null, "Exclude": null}"#;
        let edits = follow_staging(&serde_json::from_str(upstream).unwrap(), "1.38.1");
        assert_eq!(
            edits,
            [
                "-droprequire=k8s.io/api",
                "-replace=k8s.io/api=k8s.io/api@v0.38.1",
                "-go=1.27.0",
                "-godebug=default=go1.27"
            ]
        );
    }
}
