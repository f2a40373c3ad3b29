//! Settings of the kernel that pods need: modules, packet forwarding, mount propagation into pods, and a cgroup for the pods.
//!
//! Only settings that differ are changed. A failure is logged but never fails the start: a module may be built into the kernel,
//! and a setting may be read-only in a container whose host has set it correctly.

use std::fs;
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use procfs::process::{MountInfo, MountOptFields};

use crate::host::{addresses, mounts};

/// The required modules, each with a path that exists if the kernel already provides its function.
const MODULES: [(&str, &str); 4] = [
    ("overlay", "/sys/module/overlay"),
    ("nf_conntrack", "/proc/sys/net/netfilter/nf_conntrack_max"),
    ("br_netfilter", "/proc/sys/net/bridge"),
    ("ip_tables", "/proc/net/ip_tables_names"),
];

/// Settings below `/proc/sys` that must be 1. Traffic between pods crosses a bridge, and the rules for services must see it.
const ENABLED: [&str; 4] = [
    "net/ipv4/conf/all/forwarding",
    "net/ipv4/conf/default/forwarding",
    "net/bridge/bridge-nf-call-iptables",
    "net/bridge/bridge-nf-call-ip6tables",
];
/// This directory has a subdirectory of settings for each interface, and for `all` and `default`.
const IPV6_SETTINGS: &str = "/proc/sys/net/ipv6/conf";

/// Root of the cgroups, as pods use it.
const CGROUPS: &str = "/sys/fs/cgroup";

pub fn prepare() {
    for (module, _) in MODULES.iter().filter(|(_, sign)| !Path::new(sign).exists()) {
        load(module);
    }
    for setting in ENABLED {
        let file = Path::new("/proc/sys").join(setting);
        if let Err(error) = enable(&file) {
            tracing::warn!("cannot write 1 to {}: {error}", file.display());
        }
    }
    if let Err(error) = share_mounts() {
        tracing::warn!("cannot make the mounts of this machine visible in pods: {error}");
    }
    if let Err(error) = leave_root_cgroup() {
        tracing::warn!("cannot move the processes of this container out of {CGROUPS}: {error}");
    }
}

/// Re-enables settings that another program has turned off, as `sysctl --system` does on a hardened machine. Errors are
/// ignored, because [`prepare`] has logged them.
pub fn restore_settings() {
    for file in ENABLED.map(|setting| Path::new("/proc/sys").join(setting)) {
        if fs::read_to_string(&file).is_ok_and(|value| value.trim() == "0") && enable(&file).is_ok() {
            tracing::warn!(
                "{} was turned off, but pods need it, so k0s turned it on again; check /etc/sysctl.d",
                file.display()
            );
        }
    }
}

/// Turns on forwarding of IPv6 packets, for a cluster whose pods have IPv6 addresses.
pub fn forward_ipv6() {
    if let Err(error) = forward_ipv6_in(Path::new(IPV6_SETTINGS)) {
        tracing::warn!("cannot turn on forwarding in {IPV6_SETTINGS}: {error}");
    }
}

/// Turns on forwarding, after setting `accept_ra` to 2 on the host's interfaces. Without that setting, a forwarding interface
/// removes the default route that it learned from router advertisements, and ignores further advertisements.
fn forward_ipv6_in(settings: &Path) -> io::Result<()> {
    for interface in fs::read_dir(settings)? {
        let interface = interface?;
        let name = interface.file_name().to_string_lossy().into_owned();
        let is = |setting: &str, value: &str| {
            fs::read_to_string(interface.path().join(setting)).is_ok_and(|found| found.trim() == value)
        };
        // The interfaces of pods get the `default` settings, and no pod may become this machine's router.
        let is_of_host = addresses::is_suitable(&name) && !["all", "default"].contains(&name.as_str());
        if is_of_host && is("accept_ra", "1") && is("forwarding", "0") {
            fs::write(interface.path().join("accept_ra"), "2")?;
        }
    }
    enable(&settings.join("all/forwarding"))?;
    enable(&settings.join("default/forwarding"))
}

fn load(module: &str) {
    let mut command = Command::new("modprobe");
    let output = command.arg(module).stdin(Stdio::null()).output();
    match output {
        Ok(output) if output.status.success() => tracing::info!("loaded the kernel module {module}"),
        Ok(output) => {
            let reason = String::from_utf8_lossy(&output.stderr);
            tracing::warn!("cannot load the kernel module {module}: {}", reason.trim());
        }
        Err(error) => tracing::warn!("cannot load the kernel module {module}: modprobe: {error}"),
    }
}

/// Sets a kernel setting to 1. A missing setting is not an error: the kernel lacks that protocol or module.
fn enable(file: &Path) -> io::Result<()> {
    match fs::read_to_string(file) {
        Ok(value) if value.trim() == "1" => Ok(()),
        Ok(_) => fs::write(file, "1"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Pods that mount volumes for other pods need the root mount to be shared. systemd shares it at boot, but other init systems do not.
fn share_mounts() -> io::Result<()> {
    if root_mount_is_shared(&mounts::read()?) {
        return Ok(());
    }
    let none = std::ptr::null();
    // SAFETY: the path is a constant C string, and a change of propagation reads no other argument.
    let changed =
        unsafe { libc::mount(none, c"/".as_ptr(), none, libc::MS_SHARED | libc::MS_REC, none.cast()) };
    if changed != 0 {
        return Err(io::Error::last_os_error());
    }
    tracing::info!(
        "made the mounts of this machine shared, so that mounts propagate between this machine and pods"
    );
    Ok(())
}

/// Moves all processes out of the root cgroup if k0s runs in a container, where the root is an ordinary group. cgroup v2 enables
/// no controllers for the children of a group that has processes, so the kubelet would not be able to limit pods.
fn leave_root_cgroup() -> io::Result<()> {
    let root = Path::new(CGROUPS);
    let is_in_root = fs::read_to_string("/proc/self/cgroup")?.lines().any(|group| group == "0::/");
    // The machine's real root cgroup has no `cgroup.type` file.
    if !is_in_root || !root.join("cgroup.type").exists() {
        return Ok(());
    }
    let group = root.join("k0s");
    fs::create_dir_all(&group)?;
    // The second pass catches processes that were started during the first.
    for _ in 0..2 {
        for process in fs::read_to_string(root.join("cgroup.procs"))?.lines() {
            match fs::write(group.join("cgroup.procs"), process) {
                Err(error) if error.raw_os_error() != Some(libc::ESRCH) => return Err(error),
                _ => {}
            }
        }
    }
    tracing::info!("moved the processes of this container to the cgroup {}", group.display());
    Ok(())
}

fn root_mount_is_shared(mounts: &[MountInfo]) -> bool {
    let visible = mounts.iter().rfind(|mount| mount.mount_point.as_os_str() == "/");
    visible.is_some_and(|root| root.opt_fields.iter().any(|field| matches!(field, MountOptFields::Shared(_))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn propagation_of_the_visible_root_mount_counts() {
        let is_shared = |mountinfo: &str| root_mount_is_shared(&mounts::parse(mountinfo).unwrap());
        let private = "28 1 254:0 / / rw,relatime - ext4 /dev/vda rw\n";
        let shared =
            "29 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n30 29 0:5 / /dev rw - devtmpfs d rw\n";
        assert!(!is_shared(private));
        assert!(is_shared(&format!("{private}{shared}")));
        assert!(!is_shared(&format!("{shared}{private}")));
    }

    #[test]
    fn interfaces_that_follow_router_advertisements_go_on_doing_so_with_forwarding() {
        let dir = tempfile::tempdir().unwrap();
        let interfaces = [
            ("eth0", "1", "2"),
            ("eth1", "0", "0"),
            ("veth7", "1", "1"),
            ("all", "1", "1"),
            ("default", "1", "1"),
        ];
        for (name, before, _) in interfaces {
            fs::create_dir(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("accept_ra"), before).unwrap();
            fs::write(dir.path().join(name).join("forwarding"), "0\n").unwrap();
        }
        forward_ipv6_in(dir.path()).unwrap();
        let read = |file: &str| fs::read_to_string(dir.path().join(file)).unwrap();
        assert_eq!(read("all/forwarding"), "1");
        for (name, _, after) in interfaces {
            assert_eq!(read(&format!("{name}/accept_ra")), after, "{name}");
        }
    }
}
