//! The table by which each program of a shared Go executable skips the initialization of the others' packages (`upstream/*/owninit`).
//!
//! Invariant: a package is skipped only if it is not among the dependencies of the program's own imports, nor of any import of `main` that
//! `versions.toml` assigns to no program.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::files;
use crate::go_command::go_command;
use crate::versions::Group;

/// Import path -> all packages that it depends on.
type Dependencies = BTreeMap<String, Vec<String>>;

/// Writes the table into `dir`, and returns the file for `go build -overlay`.
pub fn overlay(group: &Group, dir: &Path) -> Result<PathBuf> {
    let imports = list(group, &["-f", "{{join .Imports \"\\n\"}}", "."])?;
    let mut question = vec!["-f", "{{.ImportPath}} {{join .Deps \" \"}}"];
    question.extend(imports.lines());
    let listed = list(group, &question)?;
    let of_line = |line: &str| {
        let all: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        Some((all.first()?.clone(), all))
    };
    let source = table(&group.imports, &listed.lines().filter_map(of_line).collect())?;
    let (table, overlay) = (dir.join("users.go"), dir.join("overlay.json"));
    files::write(&table, source)?;
    let replaced = std::path::absolute(group.dir.join("owninit/users.go"))?.display().to_string();
    files::write(&overlay, json!({"Replace": {replaced: table}}).to_string())?;
    Ok(overlay)
}

fn list(group: &Group, arguments: &[&str]) -> Result<String> {
    let mut go = go_command();
    go.current_dir(&group.dir).env("GOARCH", crate::arch::Arch::target().name()).env("CGO_ENABLED", "0");
    let output = go.args(["list", "-mod=readonly", "-tags", &group.tags.join(",")]).args(arguments).output();
    let output = output.context("cannot run `go`")?;
    ensure!(output.status.success(), "`go list` failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8(output.stdout)?)
}

/// `programs` has the beginnings of the paths that `main` imports for each program.
fn table(programs: &BTreeMap<String, Vec<String>>, imports: &Dependencies) -> Result<String> {
    let has = |own: &[String], import: &str| own.iter().any(|prefix| import.starts_with(prefix));
    for prefix in programs.values().flatten() {
        ensure!(imports.keys().any(|import| import.starts_with(prefix)), "main imports nothing of {prefix}");
    }
    let is_common = |import: &str| !programs.values().any(|own| has(own, import));
    let all: BTreeSet<&String> = imports.values().flatten().collect();
    let mut source = "package owninit\n\nfunc isUnused(program, path string) bool {\n".to_owned();
    for (program, own) in programs {
        let needed = imports.iter().filter(|(import, _)| has(own, import) || is_common(import));
        let needed: BTreeSet<&String> = needed.flat_map(|(_, packages)| packages).collect();
        // The standard library has no dot in the first element. Its packages are cheap, and some work together without an import.
        let unused = all
            .difference(&needed)
            .filter(|path| path.split('/').next().is_some_and(|host| host.contains('.')));
        let cases: String = unused.map(|path| format!(", {path:?}")).collect();
        writeln!(source, "if program == {program:?} {{ switch path {{ case \"-\"{cases}: return true }} }}")?;
    }
    Ok(source + "return false\n}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_skips_only_what_neither_it_nor_the_common_imports_need() {
        let map = |entries: &[(&str, &[&str])]| -> Dependencies {
            let texts = |texts: &[&str]| texts.iter().map(|text| text.to_string()).collect();
            entries.iter().map(|(name, list)| (name.to_string(), texts(list))).collect()
        };
        let imports = map(&[
            ("x.io/a/app", &["x.io/a/app", "x.io/both", "x.io/log", "net"]),
            ("x.io/b/app", &["x.io/b/app", "x.io/both"]),
            ("x.io/log", &["x.io/log"]),
        ]);
        let source = table(&map(&[("a", &["x.io/a/"]), ("b", &["x.io/b/"])]), &imports).unwrap();
        assert!(source.contains(r#""a" { switch path { case "-", "x.io/b/app": "#), "{source}");
        assert!(source.contains(r#""b" { switch path { case "-", "x.io/a/app": "#), "{source}");
        assert!(table(&map(&[("a", &["x.io/renamed"])]), &imports).is_err());
    }
}
