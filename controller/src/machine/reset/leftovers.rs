//! Removes files that a node writes outside of its own directories.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use super::directories;
use super::problems::Problems;
use crate::plan::programs::DEFAULT_CONTAINERD_SOCKET;

/// Name of the pods' network in the configuration of the CNI plugins (`cluster::addons::kube_router`).
pub const NETWORK: &str = "mynet";

const KUBE_ROUTER_CONFIG: &str = "/etc/cni/net.d/10-kuberouter.conflist";
/// Files and directories of network plugins and the kubelet.
const OF_PODS: [&str; 7] = [
    worker::status::report::LINKS,
    "/etc/cni/net.d/10-calico.conflist",
    KUBE_ROUTER_CONFIG,
    "/etc/cni/net.d/calico-kubeconfig",
    "/usr/libexec/k0s",
    "/var/log/containers",
    "/var/log/pods",
];
/// Directory and names of the plugins that the image `cni-node` installs.
const PLUGIN_DIR: &str = "/opt/cni/bin";
const PLUGINS: [&str; 18] = [
    "bandwidth",
    "bridge",
    "dhcp",
    "dummy",
    "firewall",
    "host-device",
    "host-local",
    "ipvlan",
    "loopback",
    "macvlan",
    "portmap",
    "ptp",
    "sbr",
    "static",
    "tap",
    "tuning",
    "vlan",
    "vrf",
];
/// In our own build of the image `cni-node`, every plugin is a script that runs this single binary.
const ALL_PLUGINS: &str = "all-plugins";
/// State directories of the CNI plugins. Other programs also keep the IP addresses of their containers there.
const ADDRESSES: &str = "/var/lib/cni/networks";
const INTERFACES: &str = "/var/lib/cni/results";
/// containerd's own network, which has the loopback interfaces of pods.
const LOOPBACK: &str = "cni-loopback";
const CONTAINERD_CONFIG: &str = "/etc/k0s/containerd.toml";
/// First line of a containerd configuration that k0s writes itself.
const MANAGED_BY_K0S: &str = "# k0s_managed=true";
/// Directories that are removed if they are empty, innermost first. `/etc/k0s` is kept, because scripts write the next
/// configuration there.
const IF_EMPTY: [&str; 24] = [
    "/etc/k0s/containerd.d",
    "/etc/cni/net.d",
    "/etc/cni",
    PLUGIN_DIR,
    "/opt/cni",
    ADDRESSES,
    INTERFACES,
    "/var/lib/cni",
    SHIM_SOCKETS,
    RUNC_STATES,
    "/run/containerd/runc",
    "/run/containerd",
    "/run/netns",
    "/run/nri",
    "/opt/containerd/bin",
    "/opt/containerd/lib",
    "/opt/containerd",
    "/usr/libexec/kubernetes/kubelet-plugins/volume/exec",
    "/usr/libexec/kubernetes/kubelet-plugins/volume",
    "/usr/libexec/kubernetes/kubelet-plugins",
    "/usr/libexec/kubernetes",
    "/var/lib/kubelet/device-plugins",
    "/var/lib/kubelet",
    "/lib/modules",
];
/// One directory for each container of a pod, below containerd's run directory.
const CONTAINERS: &str = "io.containerd.runtime.v2.task/k8s.io";
const RUNC_STATES: &str = "/run/containerd/runc/k8s.io";
const SHIM_SOCKETS: &str = "/run/containerd/s";
/// The sockets on which containerd and the kubelet accept plugins. Their paths cannot be changed.
const PLUGIN_SOCKETS: [&str; 2] = ["/run/nri/nri.sock", "/var/lib/kubelet/device-plugins/kubelet.sock"];

/// Removes the files. `containerd_run_dir` must still contain the directory of each container.
pub fn clean(containerd_run_dir: &Path, problems: &mut Problems) {
    let mut remove = |path: &Path| problems.note("files of pods", removed(path));
    for container in entries(&containerd_run_dir.join(CONTAINERS)) {
        remove(&Path::new(RUNC_STATES).join(container.file_name()));
    }
    // Check all shim sockets, not only those of known containers: a shim that starts or exits while containerd restarts also
    // leaves its socket behind.
    let sockets = entries(Path::new(SHIM_SOCKETS)).map(|socket| socket.path());
    for socket in sockets.chain(PLUGIN_SOCKETS.map(PathBuf::from)).filter(|socket| is_abandoned(socket)) {
        remove(&socket);
    }
    // k0s creates this symlink for an official kubelet. The symlink stays behind if k0s is killed.
    if fs::read_link(DEFAULT_CONTAINERD_SOCKET)
        .is_ok_and(|target| target.parent() == containerd_run_dir.parent())
    {
        remove(Path::new(DEFAULT_CONTAINERD_SOCKET));
    }
    for plugin in installed_plugins(Path::new(PLUGIN_DIR), Path::new(KUBE_ROUTER_CONFIG)) {
        remove(&plugin);
    }
    for path in OF_PODS {
        remove(Path::new(path));
    }
    remove(&Path::new(ADDRESSES).join(NETWORK));
    for file in entries(Path::new(INTERFACES)) {
        let name = file.file_name().to_string_lossy().into_owned();
        if [NETWORK, LOOPBACK].iter().any(|network| name.starts_with(&format!("{network}-"))) {
            remove(&file.path());
        }
    }
    if fs::read_to_string(CONTAINERD_CONFIG).is_ok_and(|text| text.lines().next() == Some(MANAGED_BY_K0S)) {
        remove(Path::new(CONTAINERD_CONFIG));
    }
    for directory in IF_EMPTY {
        // Ignore errors: most of these directories are in use, or are the user's symlinks or mounts.
        fs::remove_dir(directory).ok();
    }
}

/// Returns the plugins' paths if kube-router's pod has installed them. With another network provider, files with these names
/// belong to the user. `all-plugins` and kube-router's configuration show that kube-router has installed the plugins. Those two
/// files are removed last, so that an interrupted reset can be repeated.
fn installed_plugins(dir: &Path, kube_router_config: &Path) -> Vec<PathBuf> {
    if !dir.join(ALL_PLUGINS).exists() && !kube_router_config.exists() {
        return Vec::new();
    }
    PLUGINS.into_iter().chain([ALL_PLUGINS]).map(|name| dir.join(name)).collect()
}

/// Removes a file. It is not an error if the file system is read-only, because the file then belongs to the OS image.
fn removed(path: &Path) -> io::Result<()> {
    match directories::remove(path) {
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => Ok(()),
        removed => removed,
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

/// True if nothing listens on the socket. Other containerds and kubelets of the machine have their sockets in the same places.
fn is_abandoned(socket: &Path) -> bool {
    UnixStream::connect(socket).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugins_are_removed_only_where_kube_router_has_installed_them() {
        let dir = tempfile::tempdir().unwrap();
        let [bridge, all, config] = ["bridge", ALL_PLUGINS, "conflist"].map(|name| dir.path().join(name));
        fs::write(&bridge, "").unwrap();
        assert!(installed_plugins(dir.path(), &config).is_empty());
        for trace in [&all, &config] {
            fs::write(trace, "").unwrap();
            assert!(installed_plugins(dir.path(), &config).contains(&bridge));
            fs::remove_file(trace).unwrap();
        }
    }

    #[test]
    fn a_socket_is_abandoned_once_its_listener_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("shim");
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert!(!is_abandoned(&socket));
        drop(listener);
        assert!(is_abandoned(&socket));
    }
}
