//! `--from DIR`: the k0s binary and the images get programs that others have built, instead of our own builds.
//!
//! All Kubernetes programs must be present and of the same release. containerd, runc, Helm and konnectivity are built if missing.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::arch::Arch;
use crate::upstream;
use crate::versions::{Group, Versions};

pub fn adopt(versions: &mut Versions, dir: &Path) -> Result<()> {
    let dir = dir.canonicalize().with_context(|| format!("--from: cannot find {}", dir.display()))?;
    let release = release_of(&dir.join("kube-apiserver"))?;
    for name in ["kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy"] {
        let (file, other) = (dir.join(name), release_of(&dir.join(name))?);
        ensure!(
            other == release,
            "--from: {} is {other}, and kube-apiserver {release}: give programs of one release",
            file.display()
        );
    }
    for group in versions
        .groups_mut()
        .filter(|group| group.name == "kube-proxy" || upstream::NODE.contains(&group.name.as_str()))
    {
        take_programs(group, &dir)?;
        if group.module == "k8s.io/kubernetes" {
            group.version.clone_from(&release);
        }
    }
    Ok(())
}

fn take_programs(group: &mut Group, dir: &Path) -> Result<()> {
    let (found, missing): (Vec<String>, _) =
        group.official_programs().cloned().partition(|name| dir.join(name).is_file());
    if !found.is_empty() {
        ensure!(
            missing.is_empty(),
            "--from: {} has {}, but lacks {}",
            dir.display(),
            found[0],
            missing.join(" and ")
        );
        group.packages = found.into_iter().map(|name| (name, String::new())).collect();
        (group.links, group.libraries) = Default::default();
        group.given = Some(dir.to_owned());
    }
    Ok(())
}

/// Runs a Kubernetes program to get its release, such as `1.37.3`.
fn release_of(program: &Path) -> Result<String> {
    let emulator = Arch::target().emulator();
    let output = Command::new(emulator.map_or(program, Path::new))
        .args(emulator.map(|_| program))
        .arg("--version")
        .output();
    let said = output.with_context(|| format!("--from: cannot run {}", program.display()))?.stdout;
    let said = String::from_utf8_lossy(&said);
    let release =
        said.trim().strip_prefix("Kubernetes v").and_then(|version| version.split(['+', '-']).next());
    Ok(release
        .with_context(|| format!("--from: {} names no release of Kubernetes: {said:?}", program.display()))?
        .to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn complete_programs_of_one_release_replace_ours_and_name_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, version: &str| {
            fs::write(dir.path().join(name), format!("#!/bin/sh\necho Kubernetes v{version}\n")).unwrap();
            fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(0o755)).unwrap();
        };
        let adopted = || {
            let mut versions =
                Versions::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../upstream")).unwrap();
            adopt(&mut versions, dir.path()).map(|()| versions).map_err(|error| error.to_string())
        };
        for name in ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy"] {
            write(name, "1.34.3");
        }
        write("kubelet", "1.33.4");
        assert!(adopted().unwrap_err().contains("kubelet is 1.33.4"));
        write("kubelet", "1.34.3-dirty");
        assert!(adopted().unwrap_err().contains("lacks kubectl"));
        write("kubectl", "");
        let versions = adopted().unwrap();
        assert!(versions.release().unwrap().starts_with("v1.34.3+k0s."));
        assert!(
            versions
                .groups()
                .filter(|group| group.given.is_some())
                .map(|group| &group.name)
                .eq(["kube-proxy", "kubernetes"])
        );
    }
}
