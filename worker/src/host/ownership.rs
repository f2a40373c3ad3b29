//! Marker files that record which directories belong to k0s, so that `k0s reset` and `k0s restore` delete nothing else.
//!
//! An empty marker claims its whole directory. In a directory that also has other programs' files, the marker begins with the
//! line `shared`. The further lines list exceptions: entries that have a name that k0s uses, but that existed before k0s used the
//! directory. Such entries do not belong to k0s.
//!
//! Invariant: a marker is written once and never changed. Starts and restores write markers. This module deletes nothing.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::host::files::{self, Access, FileError};
use crate::host::paths::ROOT_RUN_DIR;

const MODE: u32 = 0o644;
const SHARED: &str = "shared";

/// Names of the entries that this release, earlier releases and upstream k0s create in each kind of directory.
const OF_DATA_DIR: &[&str] = &[
    "bin",
    "containerd",
    "db",
    "etcd",
    "helm-operations",
    "helmhome",
    "images",
    "kubelet",
    "logs",
    "manifests",
    "programs",
    "restoring",
    "run",
    "upgrade",
    "datastore",
    "datastore.batch",
    "datastore.moves",
    "konnectivity.conf",
    "kubelet-bootstrap.conf",
    "kubelet-config.yaml",
    "kubelet.conf",
    "worker-profile.yaml",
    "pki",
];
const OF_RUN_DIR: &[&str] = &[
    "ca-signing.crt",
    "containerd",
    "containerd.d",
    "containerd.sock",
    "containerd.sock.ttrpc",
    "installed-as",
    "k0s.yaml",
    "kine",
    "konnectivity-server",
    "kubelet",
    "moves.lock",
    "peer-urls",
    "processes",
    "status.sock",
    "store",
    "k0s.yaml.lock",
];
const OF_KUBELET_DIR: &[&str] = &[
    "actuated_pods_state",
    "allocated_pods_state",
    "checkpoints",
    "cpu_manager_state",
    "device-plugins",
    "dra_manager_state",
    "graceful_node_shutdown_state",
    "image_manager",
    "memory_manager_state",
    "pki",
    "plugins",
    "plugins_registry",
    "pod-resources",
    "pods",
];

/// Purpose of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Data,
    Run,
    Kubelet,
}

/// The part of a directory that belongs to k0s.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Share {
    Whole,
    /// Only the entries with names that k0s creates, apart from those in `except`.
    Names {
        except: Vec<String>,
    },
}

#[derive(Debug, Clone, Copy)]
pub struct Directory<'a> {
    pub path: &'a Path,
    pub purpose: Purpose,
}

impl Purpose {
    pub fn of(self, path: &Path) -> Directory<'_> {
        Directory { path, purpose: self }
    }

    pub fn names(self) -> &'static [&'static str] {
        match self {
            Purpose::Data => OF_DATA_DIR,
            Purpose::Run => OF_RUN_DIR,
            Purpose::Kubelet => OF_KUBELET_DIR,
        }
    }

    fn marker(self) -> &'static str {
        match self {
            Purpose::Data => ".k0s-data-dir",
            Purpose::Run => ".k0s-run-dir",
            Purpose::Kubelet => ".k0s-kubelet-dir",
        }
    }
}

impl Directory<'_> {
    /// Marks the directory, before k0s makes its files in it. A directory that does not exist is created with `access`.
    pub fn claim(self, access: Access) -> Result<(), FileError> {
        if !self.path.is_dir() {
            files::ensure_directory(self.path, access)?;
            return self.mark(&Share::Whole);
        }
        if self.marked().is_some() {
            return Ok(());
        }
        // A restore creates `restoring` before it marks the directory, so that entry does not belong to another program.
        let is_taken =
            |name: &&&str| **name != "restoring" && self.path.join(name).symlink_metadata().is_ok();
        // Operators prepare `images`, `manifests` or `pki` for k0s, but not `bin`. Files in `bin` belong to other software.
        let has_programs =
            fs::read_dir(self.path.join("bin")).is_ok_and(|mut entries| entries.next().is_some());
        let share = self.unmarked_share();
        if self.was_used() || share == Share::Whole && !has_programs {
            return self.mark(&share);
        }
        self.mark(&Share::Names {
            except: self.purpose.names().iter().filter(is_taken).map(ToString::to_string).collect(),
        })
    }

    pub fn mark(self, share: &Share) -> Result<(), FileError> {
        let text = match share {
            Share::Whole => String::new(),
            Share::Names { except } => format!("{SHARED}\n{}", except.join("\n")),
        };
        files::replace(&self.marker(), text.as_bytes(), Access::new(MODE))
    }

    pub fn marker(self) -> PathBuf {
        self.path.join(self.purpose.marker())
    }

    /// Returns the part of the directory that the marker claims. A marker that another user could have put there does not count.
    pub fn marked(self) -> Option<Share> {
        let marker = self.marker().symlink_metadata().ok()?;
        let directory = self.path.metadata().ok()?;
        if !marker.is_file() || !(files::is_trusted(&marker) || marker.uid() == directory.uid()) {
            return None;
        }
        let text = fs::read_to_string(self.marker()).ok()?;
        Some(match text.is_empty() {
            true => Share::Whole,
            false => Share::Names { except: text.lines().skip(1).map(str::to_owned).collect() },
        })
    }

    /// Determines which part of a directory belongs to k0s, for a directory that k0s has used without writing a marker file.
    pub fn unmarked_share(self) -> Share {
        let is_default = self.purpose == Purpose::Run && self.path == Path::new(ROOT_RUN_DIR);
        // Releases that wrote no marker files also wrote no logs to this directory.
        let has_foreign_logs = self.path.join("logs").exists() && !self.path.join("logs/k0s.log").exists();
        match is_default || self.has_only_own_names() && !self.is_for_everyone() && !has_foreign_logs {
            true => Share::Whole,
            false => {
                Share::Names { except: has_foreign_logs.then(|| "logs".to_owned()).into_iter().collect() }
            }
        }
    }

    pub fn has_only_own_names(self) -> bool {
        let is_own = |name: &str| {
            // An interrupted write leaves a temporary file.
            let name = name.strip_prefix('.').and_then(|name| name.strip_suffix(".new")).unwrap_or(name);
            self.purpose.names().contains(&name) || name.starts_with(".k0s-") || name == "lost+found"
        };
        fs::read_dir(self.path).is_ok_and(|mut entries| {
            entries.all(|entry| entry.is_ok_and(|entry| is_own(&entry.file_name().to_string_lossy())))
        })
    }

    /// True if the directory has a file that only k0s creates. In the kubelet's directory, a file counts even if another kubelet
    /// has created it.
    pub fn was_used(self) -> bool {
        let has = |file: &str| self.path.join(file).exists();
        match self.purpose {
            Purpose::Data => {
                ["pki/admin.conf", "pki/ccm.conf", "pki/.imported", "worker-profile.yaml"]
                    .into_iter()
                    .any(has)
                    || self.path.join("bin").join(payload::MARKER).exists()
            }
            Purpose::Run => has("k0s.yaml.lock"),
            Purpose::Kubelet => has("cpu_manager_state"),
        }
    }

    /// True for top-level and world-writable directories such as `/srv` and `/tmp`. Other programs may put files there later,
    /// even if they are empty now.
    fn is_for_everyone(self) -> bool {
        let is_top = fs::canonicalize(self.path).is_ok_and(|real| real.components().count() <= 2);
        is_top || self.path.metadata().is_ok_and(|found| found.mode() & 0o002 != 0)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn claimed(purpose: Purpose, mode: u32, names: &[&str]) -> Share {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
        names.iter().for_each(|name| fs::create_dir_all(dir.path().join(name)).unwrap());
        let directory = purpose.of(dir.path());
        directory.claim(Access::new(0o755)).unwrap();
        // The marker changes neither when files are added later, nor at later starts.
        ["later", "db"].iter().for_each(|name| fs::create_dir_all(dir.path().join(name)).unwrap());
        directory.claim(Access::new(0o755)).unwrap();
        directory.marked().unwrap()
    }

    #[test]
    fn only_a_directory_without_foreign_files_is_claimed_whole() {
        let except =
            |names: &[&str]| Share::Names { except: names.iter().map(ToString::to_string).collect() };
        assert_eq!(claimed(Purpose::Data, 0o755, &[]), Share::Whole);
        assert_eq!(claimed(Purpose::Data, 0o755, &["bin/tool", "images"]), except(&["bin", "images"]));
        assert_eq!(claimed(Purpose::Data, 0o755, &["images", "lost+found"]), Share::Whole);
        assert_eq!(claimed(Purpose::Data, 0o755, &["bin", "pki", "share"]), except(&["bin", "pki"]));
        assert_eq!(claimed(Purpose::Data, 0o755, &["bin", "pki/ccm.conf", "notes"]), except(&[]));
        assert_eq!(claimed(Purpose::Data, 0o755, &["pki/ccm.conf", "logs"]), except(&["logs"]));
        assert_eq!(claimed(Purpose::Run, 0o1777, &[]), except(&[]));
        assert_eq!(claimed(Purpose::Run, 0o755, &["containerd", "systemd"]), except(&["containerd"]));
    }
}
