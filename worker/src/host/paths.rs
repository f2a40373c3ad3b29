//! Paths of every file and directory of one node: the data directory, the run directory, and everything below them.
//!
//! Invariant: only this module builds these paths, and it creates and reads nothing. The paths are upstream's
//! (`docs/reference/files-and-ports.md` lists them), so that tools written for upstream k0s find what they look for.

use std::path::{Path, PathBuf};

pub const DEFAULT_DATA_DIR: &str = "/var/lib/k0s";
pub const ROOT_RUN_DIR: &str = "/run/k0s";
/// Configuration of a node, which the user owns.
const CONFIG_DIR: &str = "/etc/k0s";

const STATUS_SOCKET: &str = "status.sock";

/// A Unix socket's address holds 108 bytes including the closing zero.
const SOCKET_PATH_BYTES_MAX: usize = 107;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Paths {
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    pub status_socket: PathBuf,
    /// `--bin-dir`: searched before PATH.
    pub bin_dir: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub enum PathsError {
    #[error("cannot make {path} absolute")]
    NotAbsolute { path: PathBuf, source: std::io::Error },
    #[error(
        "{path} is {bytes} bytes long, but the limit for a Unix socket's path is {SOCKET_PATH_BYTES_MAX}: choose a shorter {flag}"
    )]
    SocketPathTooLong { path: PathBuf, bytes: usize, flag: &'static str },
    #[error(
        "{path} is not UTF-8, but Kubernetes components accept only UTF-8 arguments: choose another {flag}"
    )]
    NotUtf8 { path: PathBuf, flag: &'static str },
}

/// Paths given on the command line; `None` means the default.
#[derive(Debug, Clone, Default)]
pub struct PathChoices {
    pub data_dir: Option<PathBuf>,
    pub run_dir: Option<PathBuf>,
    pub status_socket: Option<PathBuf>,
    pub bin_dir: Option<PathBuf>,
}

impl Paths {
    /// `is_root` decides the default run directory: `/run/k0s`, or `<data>/run` for an ordinary user.
    pub fn resolve(choices: PathChoices, is_root: bool) -> Result<Paths, PathsError> {
        let data_dir = absolute(choices.data_dir.unwrap_or_else(|| DEFAULT_DATA_DIR.into()))?;
        let run_dir = match choices.run_dir {
            Some(dir) => absolute(dir)?,
            None if is_root => ROOT_RUN_DIR.into(),
            None => data_dir.join("run"),
        };
        let status_socket = match choices.status_socket {
            Some(path) => absolute(path)?,
            None => run_dir.join(STATUS_SOCKET),
        };
        let bin_dir = choices.bin_dir.map(absolute).transpose()?;
        Ok(Paths { data_dir, run_dir, status_socket, bin_dir })
    }

    /// Checks that a node can run with these paths.
    ///
    /// # Errors
    /// If the kernel or a component would refuse a path later. Their own error messages would name neither the path nor the limit.
    pub fn check(&self) -> Result<(), PathsError> {
        let given = [
            (Some(&self.data_dir), "--data-dir"),
            (Some(&self.run_dir), "--run-dir"),
            (Some(&self.status_socket), "--status-socket"),
            (self.bin_dir.as_ref(), "--bin-dir"),
        ];
        for (path, flag) in given {
            if let Some(path) = path.filter(|path| path.to_str().is_none()) {
                return Err(PathsError::NotUtf8 { path: path.clone(), flag });
            }
        }
        // containerd also opens a second socket, whose name has this longer suffix.
        let containerd = self.containerd_socket().with_extension("sock.ttrpc");
        let sockets = [
            (self.datastore_socket(), "--run-dir"),
            (containerd, "--run-dir"),
            (self.konnectivity_socket(), "--run-dir"),
            (self.status_socket.clone(), "--status-socket"),
        ];
        for (path, flag) in sockets {
            let bytes = path.as_os_str().len();
            if bytes > SOCKET_PATH_BYTES_MAX {
                return Err(PathsError::SocketPathTooLong { path, bytes, flag });
            }
        }
        Ok(())
    }

    /// Returns these paths with another run directory. The status socket is at its default place in that directory.
    pub fn with_run_dir(&self, run_dir: PathBuf) -> Paths {
        Paths { status_socket: run_dir.join(STATUS_SOCKET), run_dir, ..self.clone() }
    }

    pub fn pki_dir(&self) -> PathBuf {
        self.data_dir.join("pki")
    }

    pub fn pki(&self, file: &str) -> PathBuf {
        self.pki_dir().join(file)
    }

    pub fn staged_bin_dir(&self) -> PathBuf {
        self.data_dir.join("bin")
    }

    /// Directory of the programs that `k0s fetch` has downloaded, for a k0s binary without embedded programs.
    pub fn fetched_dir(&self) -> PathBuf {
        self.data_dir.join("programs")
    }

    /// Directory with the record of the last upgrade, and the backup that was taken before that upgrade.
    pub fn upgrade_dir(&self) -> PathBuf {
        self.data_dir.join("upgrade")
    }

    /// File that holds the path of the running k0s binary, so that an upgrade knows which binary to replace.
    pub fn installed_as(&self) -> PathBuf {
        self.run_dir.join("installed-as")
    }

    /// Public key for releases. If this file exists, a new k0s binary must be signed with the matching private key.
    pub fn release_key(&self) -> PathBuf {
        Path::new(CONFIG_DIR).join("release.pub")
    }

    pub fn manifests_dir(&self) -> PathBuf {
        self.data_dir.join("manifests")
    }

    pub fn images_dir(&self) -> PathBuf {
        self.data_dir.join("images")
    }

    pub fn logs_dir(&self) -> PathBuf {
        self.data_dir.join("logs")
    }

    pub fn kubelet_dir(&self) -> PathBuf {
        self.data_dir.join("kubelet")
    }

    pub fn kubelet_kubeconfig(&self) -> PathBuf {
        self.data_dir.join("kubelet.conf")
    }

    /// Directory of the files that the kubelet reads at its start.
    pub fn kubelet_run_dir(&self) -> PathBuf {
        self.run_dir.join("kubelet")
    }

    /// The kubeconfig that the kubelet connects with.
    pub fn kubelet_kubeconfig_in_use(&self) -> PathBuf {
        self.kubelet_run_dir().join("kubelet.conf")
    }

    /// The worker profile that this node used last.
    pub fn profile_cache(&self) -> PathBuf {
        self.data_dir.join("worker-profile.yaml")
    }

    /// Directory of containerd's images, snapshots and containers.
    pub fn containerd_dir(&self) -> PathBuf {
        self.data_dir.join("containerd")
    }

    pub fn containerd_run_dir(&self) -> PathBuf {
        self.run_dir.join("containerd")
    }

    pub fn containerd_socket(&self) -> PathBuf {
        self.run_dir.join("containerd.sock")
    }

    pub fn containerd_config(&self) -> PathBuf {
        Path::new(CONFIG_DIR).join("containerd.toml")
    }

    /// The user's additions to containerd's configuration.
    pub fn containerd_drop_ins(&self) -> PathBuf {
        Path::new(CONFIG_DIR).join("containerd.d")
    }

    pub fn helm_dir(&self) -> PathBuf {
        self.data_dir.join("helmhome")
    }

    pub fn etcd_dir(&self) -> PathBuf {
        self.data_dir.join("etcd")
    }

    pub fn database_dir(&self) -> PathBuf {
        self.data_dir.join("db")
    }

    pub fn database(&self) -> PathBuf {
        self.database_dir().join("state.db")
    }

    pub fn datastore_socket_dir(&self) -> PathBuf {
        self.run_dir.join("kine")
    }

    pub fn datastore_socket(&self) -> PathBuf {
        self.datastore_socket_dir().join("kine.sock")
    }

    pub fn konnectivity_socket_dir(&self) -> PathBuf {
        self.run_dir.join("konnectivity-server")
    }

    pub fn konnectivity_socket(&self) -> PathBuf {
        self.konnectivity_socket_dir().join("konnectivity-server.sock")
    }

    /// The configuration file that tells kube-apiserver to reach nodes through the konnectivity socket.
    pub fn konnectivity_config(&self) -> PathBuf {
        self.data_dir.join("konnectivity.conf")
    }

    pub fn admin_kubeconfig(&self) -> PathBuf {
        self.pki("admin.conf")
    }

    /// Directory of the state files of the supervised processes, which the next start of k0s reads.
    pub fn processes_dir(&self) -> PathBuf {
        self.run_dir.join("processes")
    }

    pub fn runtime_config(&self) -> PathBuf {
        self.run_dir.join("k0s.yaml")
    }

    pub fn runtime_lock(&self) -> PathBuf {
        self.run_dir.join("k0s.yaml.lock")
    }
}

fn absolute(path: PathBuf) -> Result<PathBuf, PathsError> {
    std::path::absolute(&path).map_err(|source| PathsError::NotAbsolute { path, source })
}

/// Returns true if both paths lead to the same existing file or directory.
pub fn same_file(a: &Path, b: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    match (a.metadata(), b.metadata()) {
        (Ok(a), Ok(b)) => (a.dev(), a.ino()) == (b.dev(), b.ino()),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn run_directory_is_run_k0s_for_root_and_below_the_data_directory_for_others() {
        let choices = PathChoices { data_dir: Some("/d".into()), ..PathChoices::default() };
        let root = Paths::resolve(choices.clone(), true).unwrap();
        assert_eq!(root.status_socket, Path::new("/run/k0s/status.sock"));
        let user = Paths::resolve(choices, false).unwrap();
        assert_eq!(user.datastore_socket(), Path::new("/d/run/kine/kine.sock"));
    }

    #[test]
    fn paths_that_cannot_work_are_refused_with_a_remedy() {
        let long = || Some(PathBuf::from(format!("/{}", "x".repeat(107))));
        let data_dir = PathChoices { data_dir: long(), ..Default::default() };
        let status_socket = PathChoices { status_socket: long(), ..Default::default() };
        let odd = PathBuf::from(OsStr::from_bytes(b"/d\xff"));
        let bin_dir = PathChoices { bin_dir: Some(odd), ..Default::default() };
        for (choices, way_out) in [
            (data_dir, "choose a shorter --run-dir"),
            (status_socket, "choose a shorter --status-socket"),
            (bin_dir, "choose another --bin-dir"),
        ] {
            let error = Paths::resolve(choices, false).unwrap().check().unwrap_err();
            assert!(error.to_string().ends_with(way_out), "{error}");
        }
    }
}
