//! Stops the containers of a containerd that has lost its database, and releases the addresses and host ports of their pods.
//!
//! containerd would leave the containers running, and the kubelet would start a second copy of each pod on the same volumes.
//! Invariant: a process is signalled only if it is a shim that was started with this containerd's socket, or a descendant of such a
//! shim. A failure is logged and does not stop the repair.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use procfs::process::{Process, Stat};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use tower::BoxError;

use super::{Containerd, NAME, drop_ins};
use crate::supervise::component_environment;

/// Time for the containers to end after SIGTERM, and again after SIGKILL.
const ENDED_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(200);
const PLUGIN_WITHIN: Duration = Duration::from_secs(20);
/// containerd records here how it has set up the network of each pod.
const NETWORK_RECORDS: &str = "/var/lib/cni/results";
const PLUGINS: &str = "/opt/cni/bin";
/// This directory has a subdirectory for each pod of this containerd.
const SANDBOXES: &str = "io.containerd.grpc.v1.cri/sandboxes";
/// This directory is below containerd's run directory. It has an entry for every container that has run since the boot, and so
/// does the directory in the next constant.
const TASKS: &str = "io.containerd.runtime.v2.task/k8s.io";
const RUNC_STATES: &str = "/run/containerd/runc/k8s.io";

pub(super) async fn remove(containerd: &Containerd) {
    stop_containers(&containerd.paths.containerd_socket()).await;
    // containerd removes the entries of unknown containers from its own directory, but not from runc's directory.
    for task in drop_ins::entries(&containerd.paths.containerd_run_dir().join(TASKS)) {
        let state = Path::new(RUNC_STATES).join(task.file_name().expect("it is an entry of a directory"));
        if state.exists()
            && let Err(error) = fs::remove_dir_all(&state)
        {
            tracing::warn!("cannot remove {}: {error}", state.display());
        }
    }
    let sandboxes = drop_ins::entries(&containerd.paths.containerd_dir().join(SANDBOXES));
    if sandboxes.is_empty() {
        return;
    }
    for file in drop_ins::entries(Path::new(NETWORK_RECORDS)) {
        // The records of other programs are in the same directory, and may have another format.
        let record: Value = serde_json::from_slice(&fs::read(&file).unwrap_or_default()).unwrap_or_default();
        let is_own =
            |id: &str| sandboxes.iter().any(|sandbox| sandbox.file_name().is_some_and(|name| name == id));
        if record["containerId"].as_str().is_some_and(is_own)
            && let Err(error) = release_network(containerd, &file, &record).await
        {
            tracing::warn!("cannot release the pod network's resources in {}: {error}", file.display());
        }
    }
}

/// The shims are killed last, because they adopt the processes whose parents have ended.
async fn stop_containers(socket: &Path) {
    let all = processes();
    let shims = Vec::from_iter(all.into_values().filter(|process| is_shim(process.pid, socket)));
    let is_shim = |pid| shims.iter().any(|shim| shim.pid == pid);
    let in_containers = || {
        let all = processes();
        let descends = |process: &&Stat| {
            let parents = std::iter::successors(Some(process.ppid), |pid| Some(all.get(pid)?.ppid));
            parents.take(all.len()).any(is_shim)
        };
        Vec::from_iter(all.values().filter(descends).cloned())
    };
    // As in an ordinary stop, only the first process of each container is asked to end.
    in_containers()
        .iter()
        .filter(|process| is_shim(process.ppid))
        .for_each(|first| send(first, Signal::TERM));
    let asked = Instant::now();
    loop {
        let left = in_containers();
        if left.is_empty() {
            break;
        }
        if asked.elapsed() > 2 * ENDED_WITHIN {
            tracing::warn!(
                "{} processes of containers did not exit after SIGKILL: reboot the machine",
                left.len()
            );
            break;
        }
        if asked.elapsed() > ENDED_WITHIN {
            left.iter().for_each(|process| send(process, Signal::KILL));
        }
        sleep(LOOK_EVERY).await;
    }
    shims.iter().for_each(|shim| send(shim, Signal::KILL));
}

/// All processes that have not exited, by pid.
fn processes() -> BTreeMap<i32, Stat> {
    let all = procfs::process::all_processes().into_iter().flatten().flatten();
    let running =
        all.filter_map(|process| process.stat().ok()).filter(|stat| !matches!(stat.state, 'Z' | 'X'));
    running.map(|stat| (stat.pid, stat)).collect()
}

fn is_shim(pid: i32, socket: &Path) -> bool {
    let words = Process::new(pid).and_then(|process| process.cmdline()).unwrap_or_default();
    // A k0s inside a container has shims with the same arguments, but their socket path refers to another socket. So compare the
    // pid namespaces too.
    let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    words.first().is_some_and(|program| program.contains("containerd-shim"))
        && words.windows(2).any(|pair| pair[0] == "-address" && Path::new(&pair[1]) == socket)
        && namespace(&pid.to_string()) == namespace("self")
}

/// The start time is compared while the pidfd is open, so the signal cannot reach a later process with the same pid.
fn send(process: &Stat, signal: Signal) {
    let pidfd: Option<OwnedFd> =
        Pid::from_raw(process.pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
    let now = Process::new(process.pid).and_then(|process| process.stat());
    if let Some(pidfd) = pidfd.filter(|_| now.is_ok_and(|now| now.starttime == process.starttime)) {
        // The process may have exited in the meantime.
        pidfd_send_signal(pidfd, signal).ok();
    }
}

/// Calls the network's plugins in reverse order with the command `DEL` of the CNI specification, as containerd would have.
async fn release_network(containerd: &Containerd, file: &Path, record: &Value) -> Result<(), BoxError> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let network: Value = serde_json::from_slice(&STANDARD.decode(text(&record["config"]))?)?;
    // Removing a pod's network namespace also removes its interfaces. After a reboot, the namespace is gone already.
    let namespace = text(&record["netns"]);
    if unmount(&namespace, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).is_ok() {
        fs::remove_file(&namespace)?;
    }
    let pairs = record["cniArgs"].as_array().into_iter().flatten();
    let arguments = Vec::from_iter(pairs.map(|pair| format!("{}={}", text(&pair[0]), text(&pair[1]))));
    let bin_dir = containerd.paths.staged_bin_dir();
    for plugin in
        network["plugins"].as_array().into_iter().flatten().rev().filter(|plugin| plugin.is_object())
    {
        let mut input = plugin.clone();
        input["name"] = network["name"].clone();
        input["cniVersion"] = network["cniVersion"].clone();
        input["runtimeConfig"] = record["capabilityArgs"].clone();
        let mut command = Command::new(Path::new(PLUGINS).join(text(&plugin["type"])));
        command.env_clear().envs(component_environment(NAME, containerd.environment.clone(), &bin_dir)).envs(
            [
                ("CNI_COMMAND", "DEL".to_owned()),
                ("CNI_CONTAINERID", text(&record["containerId"])),
                ("CNI_IFNAME", text(&record["ifName"])),
                ("CNI_ARGS", arguments.join(";")),
                ("CNI_PATH", PLUGINS.to_owned()),
            ],
        );
        timeout(PLUGIN_WITHIN, call(command, &input)).await??;
    }
    Ok(fs::remove_file(file)?)
}

async fn call(mut plugin: Command, input: &Value) -> Result<(), BoxError> {
    let mut child = plugin
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    child.stdin.take().expect("it is piped").write_all(input.to_string().as_bytes()).await?;
    let output = child.wait_with_output().await?;
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&output.stdout)
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
            .into()),
    }
}
