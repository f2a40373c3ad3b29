//! Decides which parts of a node's data, run and kubelet directories a reset may unmount and delete, and deletes them.
//!
//! Invariant: nothing is deleted from a directory without k0s's marker file, unless its files show that k0s has used it. Even
//! then, only entries with names that k0s creates are deleted. The marker is removed last, so that an interrupted reset can be
//! repeated.

use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use worker::host::ownership::{Directory, Purpose, Share};
use worker::host::paths::{self, DEFAULT_DATA_DIR, Paths, ROOT_RUN_DIR};

use super::directories;

/// Files that suggest that a directory is a k0s data directory. Other programs also use these names, so the files count only if
/// every entry of the directory has a name that k0s uses.
const HINTS: [&str; 8] = [
    "bin/kube-apiserver",
    "bin/kubelet",
    "containerd",
    "datastore",
    "db/state.db",
    "etcd/member",
    "kubelet",
    "restoring",
];
/// State directory of every containerd that has the default settings, such as Docker's.
const COMMON_CONTAINERD_STATE: &str = "/run/containerd";
/// The subdirectories of `/run/containerd` that hold the containers of Kubernetes.
const OF_KUBERNETES: [&str; 2] = ["io.containerd.runtime.v2.task/k8s.io", "io.containerd.grpc.v1.cri"];

/// A directory, and the part of it that belongs to k0s.
#[derive(Debug)]
pub struct Owned<'a> {
    directory: Directory<'a>,
    share: Share,
}

impl<'a> Owned<'a> {
    /// Returns `None` if `path` is not a k0s data directory. `installed` is the data directory of the installed service, which
    /// may never have started.
    pub fn data_dir(path: &'a Path, installed: Option<&Path>) -> Option<Owned<'a>> {
        let directory = Purpose::Data.of(path);
        let is_named = path == Path::new(DEFAULT_DATA_DIR) || installed == Some(path);
        // A start that fails early leaves only these two directories.
        let is_begun = is_empty(&path.join("bin")) && path.join("manifests").is_dir();
        let has_hint = is_named || is_begun || HINTS.iter().any(|file| path.join(file).exists());
        Owned::new(directory, directory.was_used() || has_hint && directory.has_only_own_names())
    }

    pub fn run_dir(paths: &'a Paths) -> Option<Owned<'a>> {
        let directory = Purpose::Run.of(&paths.run_dir);
        let mut owned =
            Owned::new(directory, directory.was_used() || paths.run_dir == Path::new(ROOT_RUN_DIR))?;
        if let Share::Names { except } = &mut owned.share
            && directory.marked().is_none()
            && !paths.containerd_dir().exists()
        {
            // k0s has not run containerd, so these entries belong to another containerd.
            let of_containerd = Purpose::Run.names().iter().filter(|name| name.starts_with("containerd"));
            except.extend(of_containerd.map(ToString::to_string));
        }
        Some(owned)
    }

    /// Returns `None` if `path` is not this node's kubelet directory. All kubelets create the same files, so a directory without
    /// k0s's marker file counts only if it holds the certificate that the node's kubeconfig names.
    pub fn kubelet_dir(path: &'a Path, paths: &Paths, data: Option<&Owned>) -> Option<Owned<'a>> {
        let directory = Purpose::Kubelet.of(path);
        let is_in_data = data.is_some_and(|data| data.contains(path)) && !path.is_symlink();
        if is_in_data && path.is_dir() {
            return Some(Owned { directory, share: Share::Whole });
        }
        let kubeconfig =
            data.and_then(|_| fs::read_to_string(paths.kubelet_kubeconfig()).ok()).unwrap_or_default();
        let mut files = kubeconfig.lines().filter_map(|line| Some(Path::new(&line[line.find('/')?..])));
        let is_named =
            files.any(|file| file.parent().is_some_and(|pki| paths::same_file(pki, &path.join("pki"))));
        Owned::new(directory, is_named)
    }

    fn new(directory: Directory<'a>, was_used: bool) -> Option<Owned<'a>> {
        let unmarked = || (was_used && directory.path.is_dir()).then(|| directory.unmarked_share());
        Some(Owned { directory, share: directory.marked().or_else(unmarked)? })
    }

    pub fn contains(&self, path: &Path) -> bool {
        self.parts().iter().any(|part| path.starts_with(part))
    }

    /// Every mount below one of these directories belongs to k0s.
    pub fn trees(&self) -> Vec<PathBuf> {
        self.parts().into_iter().filter(|part| self.share == Share::Whole || !part.is_symlink()).collect()
    }

    fn parts(&self) -> Vec<PathBuf> {
        let Directory { path, purpose } = self.directory;
        let Share::Names { except } = &self.share else { return vec![path.to_owned()] };
        let mut parts = Vec::new();
        for name in purpose.names().iter().filter(|name| !except.iter().any(|taken| taken == *name)) {
            let part = path.join(name);
            match paths::same_file(&part, Path::new(COMMON_CONTAINERD_STATE)) {
                true => parts.extend(OF_KUBERNETES.map(|name| part.join(name))),
                false => parts.push(part),
            }
        }
        parts
    }

    pub fn remove(&self) -> io::Result<()> {
        let path = self.directory.path;
        let marker = self.directory.marker();
        if !path.exists() {
            // The directory was inside another directory that has already been removed.
            return Ok(());
        }
        if !marker.exists() {
            // Write a marker, because the files that identify the directory are about to be deleted. Ignore a failure: a full
            // disk must not prevent a reset.
            self.directory.mark(&self.share).ok();
        }
        if self.share == Share::Whole {
            return directories::remove_with_last(path, &marker);
        }
        self.parts().iter().map(|part| remove_part(part)).fold(Ok(()), Result::and)?;
        tracing::warn!("{} has files that k0s did not create, and those files were kept", path.display());
        directories::remove(&marker)
    }
}

/// Removes one entry of a directory that k0s shares with other programs. A symlink is not followed. A device is kept, because
/// k0s creates no devices.
fn remove_part(part: &Path) -> io::Result<()> {
    match part.symlink_metadata().map(|found| found.file_type()) {
        Ok(kind) if kind.is_block_device() || kind.is_char_device() => Ok(()),
        Ok(kind) if kind.is_symlink() => fs::remove_file(part),
        _ => directories::remove(part),
    }
}

/// Returns true for a directory that has no entries other than `lost+found`.
pub fn is_empty(path: &Path) -> bool {
    fs::read_dir(path).is_ok_and(|entries| entries.flatten().all(|entry| entry.file_name() == "lost+found"))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;
    use worker::host::files::Access;
    use worker::host::paths::PathChoices;

    use super::*;

    fn write(dir: &Path, files: &[&str]) {
        for file in files {
            fs::create_dir_all(dir.join(file).parent().unwrap()).unwrap();
            fs::write(dir.join(file), "").unwrap();
        }
    }

    fn with(files: &[&str]) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), files);
        dir
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    fn paths(data: &TempDir, run: &TempDir) -> Paths {
        let choices = PathChoices {
            data_dir: Some(data.path().into()),
            run_dir: Some(run.path().into()),
            ..Default::default()
        };
        Paths::resolve(choices, true).unwrap()
    }

    #[test]
    fn directories_of_other_programs_are_not_ours() {
        for files in [
            &["kubelet.conf", "manifests/etcd.yaml", "pki/ca.crt"][..],
            &["manifests/web.yaml", "bin/deploy", "images/logo.png"],
            &["db/state.db", "manifests/coredns.yaml", "tls/ca.crt"],
            &["containerd/x", "kubelet/x", "dpkg/status"],
        ] {
            assert!(Owned::data_dir(with(files).path(), None).is_none(), "{files:?}");
        }
        assert!(Owned::run_dir(&paths(&with(&[]), &with(&["k0s.yaml", "kubelet/x"]))).is_none());
    }

    #[test]
    fn unmarked_directories_lose_only_the_names_of_k0s() {
        let data = with(&["pki/ccm.conf", "db/state.db", "notes"]);
        let elsewhere = with(&["precious"]);
        std::os::unix::fs::symlink(elsewhere.path(), data.path().join("images")).unwrap();
        let run = with(&["k0s.yaml.lock", "kine/x", "containerd/of-docker", "sshd.pid"]);
        Owned::run_dir(&paths(&data, &run)).unwrap().remove().unwrap();
        Owned::data_dir(data.path(), None).unwrap().remove().unwrap();
        assert_eq!(names(data.path()), ["notes"]);
        assert_eq!(names(run.path()), ["containerd", "sshd.pid"]);
        assert_eq!(names(elsewhere.path()), ["precious"]);

        let data = with(&["pki/ccm.conf", "etcd/member/wal"]);
        Owned::data_dir(data.path(), None).unwrap().remove().unwrap();
        assert!(!data.path().exists());
    }

    #[test]
    fn marked_directories_keep_only_files_that_were_there_first() {
        let shared = with(&["bin/tool", "share/doc"]);
        let own = with(&[]);
        for dir in [&shared, &own] {
            Purpose::Data.of(dir.path()).claim(Access::new(0o755)).unwrap();
            write(dir.path(), &["pki/ca.key", "other.db"]);
            Owned::data_dir(dir.path(), None).unwrap().remove().unwrap();
        }
        assert_eq!(names(shared.path()), ["bin", "other.db", "share"]);
        assert!(!own.path().exists());
    }

    #[test]
    fn unmarked_kubelet_directory_is_ours_if_the_kubeconfig_names_it() {
        let data = with(&["worker-profile.yaml"]);
        let ours = with(&["pki/c.pem"]);
        let other = with(&["pki/c.pem"]);
        let paths = paths(&data, &data);
        fs::write(
            paths.kubelet_kubeconfig(),
            format!("    client-certificate: {}/pki/c.pem\n", ours.path().display()),
        )
        .unwrap();
        let data = Owned::data_dir(data.path(), None);
        assert!(Owned::kubelet_dir(ours.path(), &paths, data.as_ref()).is_some());
        assert!(Owned::kubelet_dir(other.path(), &paths, data.as_ref()).is_none());
    }
}
