//! An isolated host for one k0s. Its network, mounts, processes and cgroups are separate from this machine's (`xtask/host.sh`).
//!
//! Invariant: all processes on a host end with the host, and this machine is left unchanged.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::network::{BRIDGE, Network};
use super::send;
use crate::requirement;

pub struct Host {
    process: Child,
    dir: PathBuf,
    /// The host's IP address. This machine can reach it, unless the host is in a network with other hosts.
    pub address: String,
}

/// Returns true if isolated hosts can be created on this machine.
pub fn is_possible(test: &str) -> bool {
    let check = Command::new(script()).arg("--check").output().unwrap();
    let missing = String::from_utf8_lossy(&check.stdout);
    requirement::is_met(check.status.success(), missing.trim(), test)
}

fn script() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../xtask/host.sh")
}

impl Host {
    /// Starts a host. Files that are written on it outside `/tmp` are stored in `dir`. Hosts in the same `network` can reach each
    /// other and nothing else.
    pub fn start(dir: &Path, name: &str, network: Option<&Network>) -> Host {
        let mut command = match network {
            Some(network) => network.on_switch(&script()),
            None => Command::new(script()),
        };
        if network.is_some() {
            command.env("K0S_HOST_BRIDGE", BRIDGE);
        }
        let command = command.arg(dir).args(["sleep", "infinity"]).env("K0S_HOST_NAME", name);
        let process = command.stdin(Stdio::null()).spawn().unwrap();
        let mut host = Host { process, dir: dir.to_owned(), address: String::new() };
        host.address = host.run("echo $K0S_HOST_ADDRESS").trim().to_owned();
        host
    }

    /// Returns the words to put before a command to run it on the host.
    pub fn prefix(&self) -> Vec<String> {
        [script().as_path(), Path::new("--enter"), &self.dir].map(|word| word.display().to_string()).into()
    }

    /// Standard output of a shell script that must succeed.
    pub fn run(&self, script: &str) -> String {
        let output = self.command(&["sh", "-ec", script]).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Fetches the page at `http://<address>` with a client on this isolated host.
    pub fn page(&self, address: &str) -> Option<String> {
        fetch(self.command(&["curl"]), address)
    }

    fn command(&self, words: &[&str]) -> Command {
        let prefix = self.prefix();
        let mut command = Command::new(&prefix[0]);
        command.args(&prefix[1..]).args(words);
        command
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        send("TERM", self.process.id());
        self.process.wait().unwrap();
    }
}

/// Fetches the page at `http://<address>` with a client on the machine that runs the tests.
pub fn page(address: &str) -> Option<String> {
    fetch(Command::new("curl"), address)
}

fn fetch(mut curl: Command, address: &str) -> Option<String> {
    let output = curl
        .args(["--silent", "--fail", "--max-time", "3", "--noproxy", "*"])
        .arg(format!("http://{address}/"));
    let output = output.output().unwrap();
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}
