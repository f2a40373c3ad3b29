//! Provides iptables for the kubelet and for network plugins, which run it on the host by name.
//!
//! iptables stores its rules in one of two kernel backends (the modes nft and legacy), and programs in different modes do not see
//! each other's rules. So k0s chooses the mode once, and prefers the mode that the host already uses. Links in `<data>/bin`, which
//! comes first in PATH, lead to the program for that mode.
//!
//! If the host has its own iptables in PATH, that program is used, with three exceptions: the user asks for a mode, the host's rules
//! are in the other mode, or the host's program is in mode nft and older than ours. In mode nft, an iptables release cannot always
//! read the rules of a later release.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::str::FromStr;

use crate::host::executables::SearchPath;
use crate::host::files::FileError;

const NAMES: [&str; 6] =
    ["iptables", "iptables-save", "iptables-restore", "ip6tables", "ip6tables-save", "ip6tables-restore"];
/// Chains that the kubelet creates so that other programs can tell which mode a node uses.
const HINTS: [&str; 2] = ["KUBE-IPTABLES-HINT", "KUBE-KUBELET-CANARY"];

/// `--iptables-mode`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ModeChoice {
    #[default]
    Auto,
    Fixed(Mode),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Nft,
    Legacy,
}

impl FromStr for ModeChoice {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ModeChoice, &'static str> {
        match text {
            "" | "auto" => Ok(ModeChoice::Auto),
            "nft" => Ok(ModeChoice::Fixed(Mode::Nft)),
            "legacy" => Ok(ModeChoice::Fixed(Mode::Legacy)),
            _ => Err("must be one of nft, legacy, auto"),
        }
    }
}

impl Mode {
    /// The multi-call program that acts as any of [`NAMES`], depending on the name that it is started under.
    fn program(self) -> &'static str {
        match self {
            Mode::Nft => "xtables-nft-multi",
            Mode::Legacy => "xtables-legacy-multi",
        }
    }
}

/// Creates the iptables links in `bin_dir`. The host's own iptables is linked too, because scripts call it in that directory.
///
/// # Errors
/// If a link cannot be written. Without any iptables only a warning is logged, because most pods work without it.
pub fn provide(choice: ModeChoice, search: &SearchPath, bin_dir: &Path) -> Result<(), FileError> {
    // Remove old links first, because `search` may look in `bin_dir` and would mistake them for the host's own iptables.
    remove_links(bin_dir)?;
    let program = |mode: Mode| search.find(mode.program()).ok();
    let target = match choice {
        ModeChoice::Fixed(mode) => program(mode),
        ModeChoice::Auto => {
            let nft = program(Mode::Nft);
            let legacy = program(Mode::Legacy);
            let in_use = nft
                .as_ref()
                .zip(legacy.as_ref())
                .and_then(|(nft, legacy)| detect(&rules(nft), &rules(legacy)));
            let fits = |own: &Path| {
                let own = version(own);
                let is_older = mode_of(&own) == Mode::Nft
                    && nft.as_ref().is_some_and(|nft| release(&own) < release(&version(nft)));
                !is_older && in_use.is_none_or(|mode| mode == mode_of(&own))
            };
            if let Some(own) = search.find(NAMES[0]).ok().filter(|own| fits(own)) {
                // A host may lack links for some of the names. Those names fall back to the host's multi-call program.
                let multi =
                    fs::canonicalize(own).ok().filter(|own| own.to_string_lossy().ends_with("-multi"));
                return link(bin_dir, |name| search.find(name).ok().or(multi.clone()));
            }
            if in_use == Some(Mode::Legacy) { legacy } else { nft.or(legacy) }
        }
    };
    let Some(target) = target else {
        tracing::warn!(
            "iptables was not found: host ports of pods and network policies will not work; install the package iptables"
        );
        return Ok(());
    };
    tracing::debug!("network plugins use {}", target.display());
    link(bin_dir, |_| Some(target.clone()))
}

fn link(bin_dir: &Path, program: impl Fn(&str) -> Option<PathBuf>) -> Result<(), FileError> {
    for name in NAMES {
        let link = bin_dir.join(name);
        if let Some(target) = program(name).filter(|_| !link.exists()) {
            symlink(target, &link).map_err(FileError::on("create the link", &link))?;
        }
    }
    Ok(())
}

fn remove_links(bin_dir: &Path) -> Result<(), FileError> {
    for link in NAMES.map(|name| bin_dir.join(name)).into_iter().filter(|link| link.is_symlink()) {
        match fs::remove_file(&link) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(FileError::on("remove", &link)(error));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns all IPv4 and IPv6 rules that a program sees. If listing one family fails, its rules are left out.
fn rules(program: &PathBuf) -> String {
    let saved = ["iptables-save", "ip6tables-save"].map(|name| {
        let output = Command::new(program).arg(name).stdin(Stdio::null()).output();
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
    });
    saved.concat()
}

/// Output of `iptables --version`, such as `iptables v1.8.9 (nf_tables)`.
fn version(program: &Path) -> String {
    let output = Command::new(program).arg0(NAMES[0]).arg("--version").stdin(Stdio::null()).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

/// iptables releases before 1.8 print no mode, and use the legacy mode.
fn mode_of(version: &str) -> Mode {
    if version.contains("nf_tables") { Mode::Nft } else { Mode::Legacy }
}

fn release(version: &str) -> Vec<u32> {
    let number = version.split_whitespace().find_map(|word| word.strip_prefix('v')).unwrap_or_default();
    number.split('.').map_while(|part| part.parse().ok()).collect()
}

/// Returns the mode that a Kubernetes node has used on this host, as shown by the kubelet's chains. Without those chains, returns
/// legacy if that mode has more rules, and otherwise `None`.
fn detect(nft: &str, legacy: &str) -> Option<Mode> {
    let has_hint = |rules: &str| HINTS.iter().any(|hint| rules.contains(hint));
    let count = |rules: &str| rules.lines().filter(|line| line.starts_with("-A")).count();
    if has_hint(nft) {
        return Some(Mode::Nft);
    }
    (has_hint(legacy) || count(legacy) > count(nft)).then_some(Mode::Legacy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::executables;

    #[test]
    fn every_start_provides_iptables_on_a_host_without_it() {
        let dir = tempfile::tempdir().unwrap();
        // The links are created in the directory that is searched first, as when k0s runs from the directory it was unpacked to.
        let search = executables::tests::search(dir.path());
        let bin_dir = dir.path().join("bins");
        executables::tests::executable(&dir.path().join("k0s"), 0o755);
        executables::tests::executable(&bin_dir.join(Mode::Nft.program()), 0o755);
        for _ in 0..3 {
            provide(ModeChoice::Auto, &search, &bin_dir).unwrap();
            assert_eq!(fs::read_link(bin_dir.join("iptables")).unwrap(), bin_dir.join("xtables-nft-multi"));
        }
        executables::tests::executable(&dir.path().join("path/iptables"), 0o755);
        provide(ModeChoice::Auto, &search, &bin_dir).unwrap();
        assert_eq!(fs::read_link(bin_dir.join("iptables")).unwrap(), dir.path().join("path/iptables"));
    }

    #[test]
    fn mode_is_that_of_the_rules_on_the_host() {
        let hint = "*mangle\n:KUBE-IPTABLES-HINT - [0:0]\nCOMMIT\n";
        let rules = "*filter\n-A INPUT -j DROP\nCOMMIT\n";
        assert_eq!(detect(hint, rules), Some(Mode::Nft));
        assert_eq!(detect(rules, hint), Some(Mode::Legacy));
        assert_eq!(detect("", rules), Some(Mode::Legacy));
        assert_eq!(detect(rules, rules), None);
        assert_eq!(detect("", ""), None);
    }

    #[test]
    fn iptables_of_the_host_is_skipped_if_the_rules_are_in_the_other_mode() {
        let dir = tempfile::tempdir().unwrap();
        let search = executables::tests::search(dir.path());
        let at = |path: &str| dir.path().join(path);
        executables::tests::executable(&at("k0s"), 0o755);
        // Have `install` write the program. If this process opened it for writing, a child of another test could inherit the
        // descriptor, and the program could then not be executed.
        let prints = |program: &str, text: &str| {
            fs::write(at("script"), format!("#!/bin/sh\necho '{text}'\n")).unwrap();
            assert!(
                Command::new("install")
                    .arg("-D")
                    .args([at("script"), at(program)])
                    .status()
                    .unwrap()
                    .success()
            );
        };
        for (host, nft, legacy, linked) in [
            ("v1.8.9 (nf_tables)", "", HINTS[0], Some(Mode::Legacy)),
            ("v1.8.9 (legacy)", HINTS[0], "", Some(Mode::Nft)),
            ("v1.8.9 (nf_tables)", HINTS[0], "", None),
            ("v1.8.9 (legacy)", "", "", None),
        ] {
            prints("path/iptables", host);
            prints("bins/xtables-nft-multi", nft);
            prints("bins/xtables-legacy-multi", legacy);
            provide(ModeChoice::Auto, &search, &at("bins")).unwrap();
            let expected = linked.map_or(at("path/iptables"), |mode| at("bins").join(mode.program()));
            assert_eq!(fs::read_link(at("bins/iptables")).unwrap(), expected, "{host}, {nft:?}, {legacy:?}");
        }
    }

    #[test]
    fn releases_are_compared_by_their_numbers() {
        let release_of = |number: &str| release(&format!("iptables v{number} (nf_tables)\n"));
        let old = release_of("1.8.5");
        let ours = release_of("1.8.9");
        let new = release_of("1.8.11");
        assert!(old < ours && ours < new);
    }
}
