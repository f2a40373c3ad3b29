//! Machines on a network of their own: network namespaces that a bridge connects, each with its own address and host name.
//!
//! Invariant: the machine that runs the tests keeps its interfaces as they are, and the namespaces are gone after the test.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// Prefix of the machines' addresses.
const SUBNET: &str = "10.177.0";
/// The bridge interface that connects the machines. It is in a separate namespace.
pub const BRIDGE: &str = "bridge";

pub struct Network {
    name: String,
    machines: usize,
}

impl Network {
    pub fn new(machines: usize) -> Network {
        static NETWORKS: AtomicU32 = AtomicU32::new(0);
        let number = NETWORKS.fetch_add(1, Ordering::Relaxed);
        let network = Network { name: format!("k0s{}-{number}", std::process::id()), machines };
        let switch = network.namespace(0);
        ip(&["netns", "add", &switch]);
        ip(&["-n", &switch, "link", "add", BRIDGE, "type", "bridge"]);
        ip(&["-n", &switch, "link", "set", BRIDGE, "up"]);
        for machine in 1..=machines {
            let (namespace, port) = (network.namespace(machine), format!("port{machine}"));
            ip(&["netns", "add", &namespace]);
            ip(&[
                "-n", &switch, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns",
                &namespace,
            ]);
            ip(&["-n", &switch, "link", "set", &port, "master", BRIDGE, "up"]);
            let address = format!("{}/24", address(machine));
            ip(&["-n", &namespace, "address", "add", &address, "dev", "eth0"]);
            for interface in ["lo", "eth0"] {
                ip(&["-n", &namespace, "link", "set", interface, "up"]);
            }
        }
        network
    }

    fn namespace(&self, machine: usize) -> String {
        format!("{}-{machine}", self.name)
    }

    /// Returns the words to put before a command to run it on a machine. Machines are counted from 1. The prefix execs the command,
    /// so the started process has the command's process id.
    pub fn on(&self, machine: usize) -> Vec<String> {
        let network = format!("--net=/run/netns/{}", self.namespace(machine));
        let script = format!("hostname {}; exec \"$@\"", host_name(machine));
        ["nsenter", &network, "unshare", "--uts", "sh", "-c", &script, "sh"].map(str::to_owned).into()
    }

    /// Standard output of a shell script that must succeed on a machine.
    pub fn run(&self, machine: usize, script: &str) -> String {
        crate::process::run(self.command(machine).args(["sh", "-ec", script]))
    }

    /// Returns a command that runs its arguments on a machine.
    pub fn command(&self, machine: usize) -> Command {
        let prefix = self.on(machine);
        let mut command = Command::new(&prefix[0]);
        command.args(&prefix[1..]);
        command
    }

    /// Returns a command that runs a program in the bridge's namespace, where it can connect further machines to the bridge.
    pub fn on_switch(&self, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.namespace(0))).arg(program);
        command
    }

    /// Connects a machine to the other machines, or disconnects it.
    pub fn connect(&self, machine: usize, is_connected: bool) {
        let state = if is_connected { "up" } else { "down" };
        ip(&["-n", &self.namespace(0), "link", "set", &format!("port{machine}"), state]);
    }

    /// Moves the calling thread, and the connections that it makes from now on, to a machine.
    pub fn enter(&self, machine: usize) {
        let namespace = std::fs::File::open(format!("/run/netns/{}", self.namespace(machine))).unwrap();
        // SAFETY: the descriptor is open; only this thread moves.
        let moved = unsafe { libc::setns(std::os::fd::AsRawFd::as_raw_fd(&namespace), libc::CLONE_NEWNET) };
        assert_eq!(moved, 0, "{}", std::io::Error::last_os_error());
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for machine in 0..=self.machines {
            // A failed test may not have created all namespaces.
            Command::new("ip").args(["netns", "delete", &self.namespace(machine)]).output().ok();
        }
    }
}

pub fn address(machine: usize) -> String {
    format!("{SUBNET}.{machine}")
}

pub fn host_name(machine: usize) -> String {
    format!("controller-{machine}")
}

fn ip(arguments: &[&str]) {
    let output = Command::new("ip").args(arguments).output().expect("iproute2 is installed");
    assert!(output.status.success(), "ip {arguments:?}: {output:?}");
}
