//! `--selinux`: makes containerd confine containers, and sets the SELinux labels of k0s's files. The policy container-selinux
//! expects these files at other paths.

use std::path::Path;
use std::{fs, io};

use rustix::fs::{XattrFlags, setxattr};

use super::{DIRECTORY_MODE, WorkerError};
use crate::host::executables::SearchPath;
use crate::host::files::{self, Access, FileError};
use crate::host::paths::Paths;

const DROP_IN: &str = "00-k0s-selinux.toml";
const SETTING: &str = "# k0s keeps this file while it runs with --selinux.\nversion = 3\n\n\
                       [plugins.\"io.containerd.cri.v1.runtime\"]\nenable_selinux = true\n";

pub fn turn_on(paths: &Paths, search: &SearchPath) -> Result<(), WorkerError> {
    for program in ["containerd", "containerd-shim-runc-v2", "runc"] {
        label(&search.find(program)?, "container_runtime_exec_t")?;
    }
    let directories = [
        (paths.containerd_dir(), "container_var_lib_t"),
        (paths.containerd_run_dir(), "container_var_run_t"),
        // The init containers of the pod network write to these two directories.
        ("/etc/cni/net.d".into(), "container_file_t"),
        ("/opt/cni/bin".into(), "container_file_t"),
    ];
    for (directory, kind) in directories {
        fs::create_dir_all(&directory).map_err(FileError::on("create", &directory))?;
        label(&directory, kind)?;
    }
    files::ensure_directory(&paths.containerd_drop_ins(), Access::new(DIRECTORY_MODE))?;
    Ok(files::ensure(&paths.containerd_drop_ins().join(DROP_IN), SETTING.as_bytes(), Access::new(0o644))?)
}

pub fn turn_off(paths: &Paths) -> Result<(), FileError> {
    let file = paths.containerd_drop_ins().join(DROP_IN);
    if file.exists() { fs::remove_file(&file).map_err(FileError::on("remove", &file)) } else { Ok(()) }
}

fn label(path: &Path, kind: &str) -> Result<(), FileError> {
    let labelled = setxattr(
        path,
        "security.selinux",
        format!("system_u:object_r:{kind}:s0").as_bytes(),
        XattrFlags::empty(),
    );
    let refused =
        |error| io::Error::other(format!("{kind}: {error}; --selinux needs the package container-selinux"));
    labelled.map_err(refused).map_err(FileError::on("label", path))
}
