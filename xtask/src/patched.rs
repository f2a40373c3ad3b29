//! A patched copy of an upstream module. It is used for test suites that must start our server, and for programs with a bug that
//! we fix.
//!
//! Go refuses to replace files in its module cache (`-overlay`). So the group's directory and the whole module are copied beside the
//! binaries, built there, and removed again. `go.rs` is the only caller.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::files::{self, read};
use crate::versions::Group;

/// Directory beside the binaries with the files that tests read.
pub const DATA: &str = "data";

/// Path of the module, relative to the copy of the group's directory. Built programs contain this path, so it must not depend on
/// where the cache is.
const SOURCES: &str = "./sources";

pub struct Patched {
    /// Directory of the binaries.
    output: PathBuf,
    /// Copy of the group's directory, with the module in it.
    pub dir: PathBuf,
}

impl Patched {
    /// Makes the copy in `output`; `None` for a group without changes.
    pub fn new(group: &Group, output: &Path) -> Result<Option<Self>> {
        if group.patches.is_empty() && group.edits.is_empty() {
            return Ok(None);
        }
        let patched = Self { output: output.to_owned(), dir: output.join("build") };
        let sources = patched.dir.join(SOURCES);
        copy_dir(&group.dir, &patched.dir)?;
        copy_dir(&module_dir(group, &group.module)?, &sources)?;
        for (name, ours) in &group.patches {
            let path = sources.join(name);
            fs::remove_file(&path)
                .with_context(|| format!("{} contains no {name} to replace", group.module))?;
            if !ours.is_empty() {
                files::write(&path, read(&group.dir.join(ours))?)?;
            }
        }
        edit(group, &sources)?;
        let replacement = format!("-replace={}={SOURCES}", group.module);
        let edited = group.go().current_dir(&patched.dir).args(["mod", "edit", &replacement]).output();
        let output = edited.context("cannot run `go`")?;
        if !output.status.success() {
            bail!("`go mod edit` failed: {}", String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(Some(patched))
    }

    /// Moves the files that the group's tests read to [`DATA`] and removes the copy.
    pub fn keep(self, group: &Group) -> Result<()> {
        let data = self.output.join(DATA);
        for name in &group.data {
            copy_dir(&self.dir.join(SOURCES).join(name), &data.join(name))?;
        }
        for (name, module) in &group.files {
            copy_file(&module_dir(group, module)?.join(name), &data.join(name))?;
        }
        fs::remove_dir_all(&self.dir).with_context(|| format!("cannot remove {}", self.dir.display()))
    }
}

/// Replaces texts in all Go files of the module.
fn edit(group: &Group, sources: &Path) -> Result<()> {
    let mut missing: BTreeSet<&String> = group.edits.keys().collect();
    for path in files::below(sources)?.iter().filter(|path| path.extension().is_some_and(|name| name == "go"))
    {
        let mut text = files::read_text(path)?;
        for (old, new) in &group.edits {
            if text.contains(old) {
                text = text.replace(old, new);
                missing.remove(old);
            }
        }
        files::write(path, text)?;
    }
    match missing.first() {
        Some(old) => bail!("{} contains no {old:?} to replace", group.module),
        None => Ok(()),
    }
}

/// Returns the additional parts of the cache key for a patched group or a test suite.
pub fn key(group: &Group) -> Result<Vec<Vec<u8>>> {
    let mut parts = Vec::new();
    if group.tests {
        parts.push(format!("tests {:?}", group.data).into_bytes());
    }
    if !group.files.is_empty() {
        parts.push(format!("files {:?}", group.files).into_bytes());
    }
    for (name, ours) in &group.patches {
        let ours = if ours.is_empty() { Vec::new() } else { read(&group.dir.join(ours))? };
        parts.extend([name.clone().into_bytes(), ours]);
    }
    if !group.edits.is_empty() {
        parts.push(format!("edits {:?}", group.edits).into_bytes());
    }
    Ok(parts)
}

/// Returns the directory in Go's module cache that has the sources of `module`. Downloads the module if the cache lacks it.
pub fn module_dir(group: &Group, module: &str) -> Result<PathBuf> {
    let mut dir = String::new();
    for question in [&["mod", "download"][..], &["list", "-mod=readonly", "-m", "-f", "{{.Dir}}"]] {
        let output = group.go().args(question).arg(module).output().context("cannot run `go`")?;
        if !output.status.success() {
            let problem = String::from_utf8_lossy(&output.stderr);
            bail!("`go {} {module}` failed: {}", question.join(" "), problem.trim());
        }
        dir = String::from_utf8_lossy(&output.stdout).trim_end().to_owned();
    }
    Ok(dir.into())
}

/// Copies files and directories.
fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to).with_context(|| format!("cannot create {}", to.display()))?;
    for entry in fs::read_dir(from).with_context(|| format!("cannot read {}", from.display()))? {
        let (from, to) = entry.map(|entry| (entry.path(), to.join(entry.file_name())))?;
        if from.is_dir() {
            copy_dir(&from, &to)?;
        } else {
            copy_file(&from, &to)?;
        }
    }
    Ok(())
}

/// Copies the content only: files in Go's module cache are read-only, the copy is not.
fn copy_file(from: &Path, to: &Path) -> Result<()> {
    files::write(to, read(from)?)
}
