//! Checks of the user's files for containerd.
//!
//! A drop-in that containerd cannot use does not prevent a start: the node runs without it and reports a problem.

use std::fs;
use std::path::Path;

use super::{Findings, Outcome, Scope};
use crate::role::containerd::{drop_ins, is_managed};

const CONFIG: &str = "/etc/k0s/containerd.toml";
const DROP_INS: &str = "/etc/k0s/containerd.d";
/// The plugin that held all CRI settings before configuration version 3. `MOVED` lists its most commonly used sections.
const OLD_PLUGIN: &str = "io.containerd.grpc.v1.cri";
const MOVED: [&str; 4] = ["cni", "containerd", "registry", "sandbox_image"];
const VERSION_MAX: i64 = 4;

pub(super) fn check(findings: &mut Findings, scope: Scope) {
    let own = fs::read(CONFIG).is_ok_and(|text| !is_managed(&text)).then(|| CONFIG.into());
    for file in own.into_iter().chain(drop_ins::entries(Path::new(DROP_INS))) {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let outcome = judge(&file);
        let is_left_to_the_node = scope == Scope::Start
            && outcome.category == super::Category::Rejected
            && file != Path::new(CONFIG);
        if !is_left_to_the_node && !name.starts_with('.') && !file.is_dir() {
            findings.add(
                &["containerd:configSnippets", &format!("file:{name}")],
                format!("Containerd config: {name}"),
                outcome,
            );
        }
    }
}

fn judge(file: &Path) -> Outcome {
    let shown = file.display();
    if !drop_ins::is_drop_in(file) {
        return Outcome::warning(shown, "ignored, because its name does not end with .toml");
    }
    let text = match drop_ins::read(file) {
        Ok(text) => text,
        Err(reason) => return Outcome::rejected(shown, reason),
    };
    let table: toml::Table = text.parse().expect("it was parsed when it was read");
    let old = table.get("plugins").and_then(|plugins| plugins.get(OLD_PLUGIN));
    let moved = MOVED.into_iter().find(|section| old.is_some_and(|old| old.get(section).is_some()));
    match (table.get("version").and_then(toml::Value::as_integer), moved) {
        (Some(version), _) if version > VERSION_MAX => Outcome::rejected(
            shown,
            format!(
                "version {version} is for a later containerd; the containerd of k0s reads versions up to {VERSION_MAX}"
            ),
        ),
        (Some(3..), Some(section)) => Outcome::warning(
            shown,
            format!(
                "containerd ignores `{section}` of {OLD_PLUGIN} in a file of this version: write version = 2, or move the section to \
                 io.containerd.cri.v1.runtime or io.containerd.cri.v1.images"
            ),
        ),
        _ if fs::read(file).is_ok_and(|bytes| bytes != text.as_bytes()) => Outcome::warning(
            shown,
            "containerd reads only UTF-8 without a byte order mark; k0s converts drop-in files to that encoding",
        ),
        _ => Outcome::pass(shown),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Category::{Pass, Rejected, Warning};
    use super::*;

    #[test]
    fn files_are_judged_as_containerd_takes_them() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.toml");
        for (text, expected) in [
            ("", Pass),
            ("[plugins.'io.containerd.cri.v1.images'.registry]", Pass),
            ("version = 2\n[plugins.'io.containerd.grpc.v1.cri'.registry]", Pass),
            ("version = 4\n[plugins.'io.containerd.grpc.v1.cri']\nstream_server_port = '0'", Pass),
            ("version = 3\n[plugins.'io.containerd.grpc.v1.cri'.registry]", Warning),
            ("\u{feff}version = 3", Warning),
            ("version = 5", Rejected),
            ("version = ", Rejected),
        ] {
            fs::write(&file, text).unwrap();
            assert_eq!(judge(&file).category, expected, "{text}");
        }
        assert_eq!(judge(&dir.path().join("mirror.conf")).category, Warning);
    }
}
