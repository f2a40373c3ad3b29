//! `k0s support-bundle`: one archive with the information needed to diagnose a fault of this machine or its cluster.
//!
//! Invariant: only the sources that are listed here are read, and all text goes through `redact`. If a source fails, its file
//! contains the error, so the archive can be written even while k0s or the API is down.

mod known;
mod redact;
mod secrets;
mod variables;

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::time::timeout;
use worker::host::causes::with_causes;
use worker::host::paths::Paths;
use worker::host::{executables, progress, text};
use worker::status::client;

use self::redact::Redactor;
use crate::config::K0sConfig;

/// Size limit of one entry of the archive. A longer file loses its beginning, and longer command output loses its end.
const FILE_BYTES_MAX: u64 = 8 << 20;
const POD_LOG_BYTES_MAX: u64 = 512 << 10;
/// Time limit for one command. It is longer than `k0s check` takes.
const COMMAND_WITHIN: Duration = Duration::from_secs(75);
/// Name prefixes of k0s's own pods. The logs of other pods belong to their users, and are not collected.
const OWN_PODS: [&str; 6] =
    ["kube-proxy", "kube-router", "calico", "coredns", "konnectivity-agent", "metrics-server"];
const OF_K0S: [(&str, &str); 3] = [
    ("status.txt", "status"),
    ("components.yaml", "status components"),
    ("certificates.txt", "certificate list"),
];
const OF_CLUSTER: [(&str, &str); 4] = [
    ("cluster/nodes.txt", "get nodes,csr,apiservices -o wide"),
    ("cluster/workloads.txt", "get pods,deployments,daemonsets,statefulsets -A -o wide"),
    ("cluster/services.txt", "get services,endpointslices,networkpolicies -A -o wide"),
    ("cluster/events.txt", "get events -A -o wide --sort-by=.metadata.creationTimestamp"),
];
const OF_HOST: [(&str, &str); 10] = [
    ("network/addresses.txt", "ip address"),
    ("network/routes.txt", "ip route show table all"),
    ("network/rules.txt", "ip rule"),
    ("network/neighbours.txt", "ip neigh"),
    ("network/listeners.txt", "ss -ltunp"),
    ("network/iptables.txt", "iptables-save -c"),
    ("network/ip6tables.txt", "ip6tables-save -c"),
    ("network/nftables.txt", "nft list ruleset"),
    ("host/disks.txt", "df -k"),
    ("host/kernel.txt", "dmesg"),
];
const FILES: [&str; 8] = [
    "/etc/os-release",
    "/etc/resolv.conf",
    "/etc/hosts",
    "/proc/version",
    "/proc/meminfo",
    "/proc/loadavg",
    "/proc/net/dev",
    "/proc/net/route",
];

pub struct Options {
    pub paths: Paths,
    /// A controller's configuration, or why it cannot be read; `None` on a worker.
    pub config: Option<Result<K0sConfig, String>>,
    pub runs_check: bool,
    /// Name of the top-level directory in the archive.
    pub name: String,
}

struct Bundle<'a> {
    options: &'a Options,
    archive: tar::Builder<GzEncoder<&'a mut dyn Write>>,
    redactor: Redactor,
}

pub async fn write(options: &Options, output: &mut dyn Write) -> io::Result<()> {
    let paths = &options.paths;
    let mut status: Value = match client::get(&paths.status_socket, "/status").await {
        Ok(answer) => serde_json::from_slice(&answer)?,
        Err(error) => with_causes(&error).into(),
    };
    let redactor = Redactor::new(secrets::known(options, status["Pid"].as_u64()).await);
    let mut bundle = Bundle {
        options,
        archive: tar::Builder::new(GzEncoder::new(output, Compression::default())),
        redactor,
    };
    status.as_object_mut().map(|fields| fields.remove("ClusterConfig"));
    bundle.add_document("status.yaml", status)?;
    match &options.config {
        Some(Ok(config)) => bundle.add_document("config/k0s.yaml", secrets::shown(config))?,
        Some(Err(reason)) => bundle.add("config/k0s.yaml", &format!("# {reason}\n"))?,
        None => {}
    }
    bundle.add_commands().await?;
    bundle.add_files()?;
    bundle.archive.into_inner()?.finish()?.flush()
}

impl Bundle<'_> {
    async fn add_commands(&mut self) -> io::Result<()> {
        let paths = &self.options.paths;
        let k0s = executables::installed_file()?;
        let own = |words: &str, flags: usize| {
            let mut command = Command::new(&k0s);
            command.args(words.split(' '));
            for (flag, path) in [
                ("--data-dir", &paths.data_dir),
                ("--run-dir", &paths.run_dir),
                ("--status-socket", &paths.status_socket),
            ]
            .into_iter()
            .take(flags)
            {
                command.arg(flag).arg(path);
            }
            command
        };
        let mut commands = vec![("version.txt", own("version --all", 0)), ("sysinfo.txt", own("sysinfo", 1))];
        commands.extend(OF_K0S.map(|(name, words)| (name, own(words, 3))));
        for (name, words) in OF_CLUSTER.into_iter().filter(|_| self.options.config.is_some()) {
            let mut command = own("kubectl", 2);
            command.arg("--request-timeout=10s").args(words.split(' ')).env_remove("KUBECONFIG");
            commands.push((name, command));
        }
        for (name, words) in OF_HOST {
            let (program, arguments) = words.split_once(' ').unwrap_or((words, ""));
            let staged = Some(paths.staged_bin_dir().join(program))
                .filter(|link| program.contains("tables") && link.exists() && is_roots(&paths.data_dir));
            let mut command = Command::new(staged.unwrap_or(program.into()));
            command.args(arguments.split_whitespace());
            commands.push((name, command));
        }
        commands.extend(self.options.runs_check.then(|| ("check.txt", own("check", 3))));
        for (name, command) in commands {
            let _bar = progress::waiting(format!("collecting {name}"));
            let output =
                timeout(COMMAND_WITHIN, output_of(command)).await.unwrap_or_else(|late| Err(late.into()));
            self.add(name, &output.unwrap_or_else(|error| format!("cannot run the command: {error}\n")))?;
        }
        Ok(())
    }

    fn add_files(&mut self) -> io::Result<()> {
        let paths = &self.options.paths;
        let _bar = progress::waiting("collecting logs");
        for file in FILES.map(Path::new) {
            self.add(&format!("host/{}", file_name(file)), &tail(file, FILE_BYTES_MAX))?;
        }
        for file in containerd_files(paths) {
            self.add(
                &format!("config/{}", file_name(&file)),
                &redact::toml_without_logins(&tail(&file, FILE_BYTES_MAX)),
            )?;
        }
        let networks = entries(Path::new("/etc/cni/net.d"))
            .into_iter()
            .filter(|file| file.extension().is_some_and(|end| end == "conflist" || end == "conf"));
        for file in networks {
            self.add(&format!("network/{}", file_name(&file)), &tail(&file, FILE_BYTES_MAX))?;
        }
        if let Ok(Value::Object(mut kubelet)) = serde_saphyr::from_str(
            &fs::read_to_string(paths.kubelet_run_dir().join("config.yaml")).unwrap_or_default(),
        ) {
            kubelet.remove("staticPodURLHeader");
            self.add_document("config/kubelet.yaml", kubelet.into())?;
        }
        for file in entries(&paths.logs_dir()) {
            self.add(&format!("logs/{}", file_name(&file)), &tail(&file, FILE_BYTES_MAX))?;
        }
        let is_own = |pod: &PathBuf| {
            OWN_PODS.iter().any(|name| file_name(pod).starts_with(&format!("kube-system_{name}")))
        };
        let containers =
            entries(Path::new("/var/log/pods")).into_iter().filter(is_own).flat_map(|pod| entries(&pod));
        for file in containers
            .flat_map(|container| entries(&container))
            .filter(|file| file.extension() == Some(OsStr::new("log")))
        {
            self.add(
                &file.to_string_lossy().replacen("/var/log", "logs", 1),
                &tail(&file, POD_LOG_BYTES_MAX),
            )?;
        }
        Ok(())
    }

    /// Adds a document as YAML. Its strings are redacted first, because YAML may fold or escape them.
    fn add_document(&mut self, name: &str, mut document: Value) -> io::Result<()> {
        self.redactor.in_document(&mut document);
        self.add(name, &serde_saphyr::to_string(&document).map_err(io::Error::other)?)
    }

    fn add(&mut self, name: &str, text: &str) -> io::Result<()> {
        let text = self.redactor.in_text(text);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
        self.archive.append_data(&mut header, Path::new(&self.options.name).join(name), text.as_bytes())
    }
}

/// Returns true if root owns the directory. Root must not run a program from another user's directory.
fn is_roots(directory: &Path) -> bool {
    directory.metadata().is_ok_and(|found| std::os::unix::fs::MetadataExt::uid(&found) == 0)
}

fn containerd_files(paths: &Paths) -> Vec<PathBuf> {
    let mut files = entries(&paths.containerd_drop_ins());
    files.push(paths.containerd_config());
    files.retain(|file| file.is_file() && file.extension() == Some(OsStr::new("toml")));
    files
}

/// Returns the directory's files and subdirectories. Symlinks are skipped, because they could point to any file.
fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file() || kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Returns the last complete lines of a file, up to `bytes_max`, or an error message if the file cannot be read.
fn tail(path: &Path, bytes_max: u64) -> String {
    let read = || {
        let mut file = File::open(path)?;
        let mut bytes = Vec::new();
        let skipped = file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(bytes_max)))?;
        file.take(bytes_max).read_to_end(&mut bytes)?;
        let text = text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes));
        io::Result::Ok(
            if skipped == 0 { &text } else { text.split_once('\n').unwrap_or_default().1 }.to_owned(),
        )
    };
    read().unwrap_or_else(|error| format!("cannot read {}: {error}\n", path.display()))
}

/// Standard output and standard error, in the order in which they were written.
async fn output_of(mut command: Command) -> io::Result<String> {
    let (reader, writer) = io::pipe()?;
    let mut bytes = Vec::new();
    let _child =
        command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer).kill_on_drop(true).spawn()?;
    // Drop the command, because it holds the pipe's write ends. Otherwise the reader would never see the end of the output.
    drop(command);
    tokio::net::unix::pipe::Receiver::from_owned_fd(reader.into())?
        .take(FILE_BYTES_MAX)
        .read_to_end(&mut bytes)
        .await?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
