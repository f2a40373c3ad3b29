//! One k0s under test: its directories, its ports, its process, and commands that query it.
//!
//! Invariant: no process outlives the test. A failed test keeps its directory and prints where it is.

pub mod host;
pub mod network;

use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use self::host::Host;
use self::network::Network;
use crate::dir::Dir;
use crate::disk::Disk;
use crate::ports::free_address;
use crate::process::run;
use crate::programs::{bin_dir, k0s};
use crate::wait::until;

/// Number of log lines that are printed for each k0s when a test fails.
const LOG_LINES_SHOWN: usize = 15;

/// Sends the signal with this name, such as `TERM`.
pub fn send(signal: &str, pid: u32) {
    let status = Command::new("kill").args(["-s", signal, &pid.to_string()]).status().unwrap();
    assert!(status.success(), "kill -s {signal} {pid}");
}

pub struct Cluster {
    data_dir: PathBuf,
    pub port: u16,
    process: Option<Child>,
    starts: u32,
    k0s: PathBuf,
    bin_dir: PathBuf,
    /// The flag `--storage=…`, unless the configuration file sets the storage.
    storage: Option<&'static str>,
    /// Words that are put before every command, to run it as another user or in another namespace.
    prefix: Vec<String>,
    environment: Vec<(String, String)>,
    pub has_konnectivity: bool,
    /// `controller` or `worker`.
    role: &'static str,
    /// Additional arguments of `k0s controller` or `k0s worker`.
    pub arguments: Vec<String>,
    /// The isolated host on which every command runs, or `None` if commands run directly on this machine.
    host: Option<Host>,
    /// The disk that holds the data directory, if the directory has a separate disk.
    disk: Option<Disk>,
    /// This field is dropped last, after the host with its mounts and after the disk.
    dir: Dir,
}

impl Cluster {
    pub fn new() -> Cluster {
        let dir = Dir::new();
        let port = free_address().port();
        let config = format!(
            "spec:\n  \
               api: {{port: {port}, k0sApiPort: {}}}\n  \
               controllerManager: {{extraArgs: {{secure-port: \"{}\"}}}}\n  \
               scheduler: {{extraArgs: {{secure-port: \"{}\"}}}}\n",
            free_address().port(),
            free_address().port(),
            free_address().port()
        );
        fs::write(dir.path().join("k0s.yaml"), config).unwrap();
        let data_dir = dir.path().join("data");
        Cluster {
            dir,
            data_dir,
            port,
            process: None,
            starts: 0,
            k0s: k0s(),
            bin_dir: bin_dir(),
            storage: Some("--storage=sqlite"),
            prefix: Vec::new(),
            // Make the Go programs collect garbage less often: the test machine has plenty of memory but few cores.
            environment: vec![("GOGC".to_owned(), "400".to_owned())],
            has_konnectivity: false,
            role: "controller",
            arguments: Vec::new(),
            host: None,
            disk: None,
        }
    }

    /// Puts the data directory on a disk whose power can be cut.
    pub fn use_own_disk(&mut self) {
        let at = self.dir().join("disk");
        fs::create_dir(&at).unwrap();
        self.disk = Some(Disk::mount(&at).unwrap());
        self.data_dir = at.join("data");
    }

    /// Simulates a power cut: all processes are killed at once, and their unsynced data is lost.
    pub fn lose_power(&mut self) {
        self.disk.as_ref().expect("it has a disk of its own").cut_power([self.pid()]).unwrap();
        self.kill();
    }

    /// Gives the disk its power back, and starts k0s.
    pub fn get_power(&mut self) {
        self.disk.as_ref().expect("it has a disk of its own").restore_power().unwrap();
        self.start();
    }

    /// Creates a node on its own isolated host, with the container images that its pods need.
    pub fn on_own_host(name: &str, network: Option<&Network>) -> Cluster {
        let mut cluster = Cluster::new();
        let images = cluster.data_dir().join("images");
        fs::create_dir_all(&images).unwrap();
        for bundle in ["k0s-images.tar", "test-images.tar"] {
            std::os::unix::fs::symlink(cluster.bin_dir.join(bundle), images.join(bundle)).unwrap();
        }
        let host = Host::start(cluster.dir(), name, network);
        cluster.prefix = host.prefix();
        cluster.host = Some(host);
        cluster
    }

    /// Runs `k0s worker` instead of a controller.
    pub fn be_a_worker(&mut self) {
        self.role = "worker";
    }

    pub fn host(&self) -> &Host {
        self.host.as_ref().expect("it was made with a host of its own")
    }

    pub fn through(prefix: &[&str]) -> Cluster {
        let mut cluster = Cluster::new();
        cluster.prefix = prefix.iter().map(|&word| word.to_owned()).collect();
        cluster
    }

    /// Copies (or links) the executables into the test's directory, because other users have no access to the home directory.
    ///
    /// The copy resembles an official Kubernetes release: each program is a separate file, and there is no konnectivity-server.
    /// Only kube-scheduler is built in the official way, because building the others like that would take minutes.
    pub fn use_executables_others_can_reach(&mut self) {
        let bin_dir = self.dir().join("bin");
        fs::create_dir(&bin_dir).unwrap();
        for name in ["kube-apiserver", "kube-controller-manager", "kubectl", "official/kube-scheduler"] {
            let from = self.bin_dir.join(name);
            copy_executable(&from, &bin_dir.join(from.file_name().unwrap()));
        }
        let k0s = self.dir().join("k0s");
        copy_executable(&self.k0s, &k0s);
        fs::set_permissions(self.dir(), fs::Permissions::from_mode(0o755)).unwrap();
        (self.k0s, self.bin_dir) = (k0s, bin_dir);
    }

    /// Leaves out kube-controller-manager and kube-scheduler, which use a third of the CPU time when k0s starts.
    pub fn run_api_alone(&mut self) {
        self.arguments.push("--disable-components=kube-controller-manager,kube-scheduler".to_owned());
    }

    /// Calls [`Self::run_api_alone`] in `make test`. In `make test-long` it does nothing, so the whole control plane runs.
    pub fn run_api_alone_unless_long(&mut self) {
        if !crate::effort::is_long() {
            self.run_api_alone();
        }
    }

    /// Runs k0s from a copy in the test's directory, which an upgrade may replace. Returns its path.
    pub fn install_copy(&mut self) -> PathBuf {
        let installed = self.dir().join("k0s");
        fs::copy(&self.k0s, &installed).unwrap();
        self.k0s.clone_from(&installed);
        installed
    }

    pub fn use_programs(&mut self, bin_dir: &Path) {
        self.bin_dir = bin_dir.to_owned();
    }

    pub fn set_variable(&mut self, name: &str, value: &str) {
        self.environment.push((name.to_owned(), value.to_owned()));
    }

    /// Selects the storage in `k0s.yaml`, as users of upstream k0s do. Each test gets its own loopback address, because the
    /// datastore's port is fixed.
    pub fn use_storage_of_config(&mut self, kind: &str) {
        let [high, low] = self.port.to_be_bytes();
        self.set_storage(&format!("{{type: {kind}, etcd: {{peerAddress: 127.1.{high}.{low}}}}}"));
    }

    /// Sets `spec.storage`.
    pub fn set_storage(&mut self, storage: &str) {
        let config = fs::read_to_string(self.config()).unwrap();
        let others = config.lines().filter(|line| !line.starts_with("  storage:"));
        let mut config = others.collect::<Vec<_>>().join("\n");
        config.push_str(&format!("\n  storage: {storage}\n"));
        fs::write(self.config(), config).unwrap();
        self.storage = None;
    }

    /// Selects a database with `spec.storage.kine.dataSource`, as users of kine do.
    pub fn use_data_source(&mut self, data_source: &str) {
        let config = fs::read_to_string(self.config()).unwrap();
        let storage = format!("{{type: kine, kine: {{dataSource: '{data_source}'}}}}");
        fs::write(self.config(), format!("{config}  storage: {storage}\n")).unwrap();
        self.storage = None;
    }

    /// Omits the `--storage` flag, so that k0s uses its default storage.
    pub fn use_default_storage(&mut self) {
        self.storage = None;
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    pub fn run_dir(&self) -> PathBuf {
        // Like /run, the run directory is not on the disk that loses power.
        if self.disk.is_some() { self.dir() } else { &self.data_dir }.join("run")
    }

    pub fn config(&self) -> PathBuf {
        self.dir().join("k0s.yaml")
    }

    /// Returns the output of k0s since its latest start.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir().join(format!("log.{}", self.starts))).unwrap_or_default()
    }

    /// Returns a `k0s` command with these arguments, and with the flags that select this cluster.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = match self.prefix.split_first() {
            None => Command::new(&self.k0s),
            Some((program, rest)) => {
                let mut command = Command::new(program);
                command.args(rest).arg(&self.k0s);
                command
            }
        };
        command.args(arguments).arg("--data-dir").arg(&self.data_dir).arg("--run-dir").arg(self.run_dir());
        command.env_remove("KUBECONFIG").envs(self.environment.iter().cloned()).stdin(Stdio::null());
        command
    }

    pub fn controller(&self, arguments: &[&str]) -> Command {
        let mut command = self.command(&["controller"]);
        command
            .args(self.storage)
            .arg("--config")
            .arg(self.config())
            .arg("--bin-dir")
            .arg(&self.bin_dir)
            .args(&self.arguments)
            // Disable konnectivity-server unless the test needs it: its health port cannot be configured, and tests run in parallel.
            .args((!self.has_konnectivity).then_some("--disable-components=konnectivity-server"))
            .args(arguments);
        command
    }

    pub fn start(&mut self) {
        self.starts += 1;
        let log = File::create(self.dir().join(format!("log.{}", self.starts))).unwrap();
        self.start_on(log.into());
    }

    /// Starts k0s with its standard output and standard error going to `console`.
    pub fn start_on(&mut self, console: OwnedFd) {
        let mut command = match self.role {
            "worker" => {
                let mut command = self.command(&["worker"]);
                command.arg("--bin-dir").arg(&self.bin_dir).args(&self.arguments);
                command
            }
            _ => self.controller(&[]),
        };
        // k0s gets its own process group, so that Ctrl-C in the terminal of the tests does not reach it.
        command.stdout(console.try_clone().unwrap()).stderr(console).process_group(0);
        self.process = Some(command.spawn().unwrap());
    }

    /// Waits until the log says that all components are ready.
    pub fn wait_until_up(&mut self) {
        until("all components to be ready", || {
            if let Some(status) = self.process.as_mut().unwrap().try_wait().unwrap() {
                panic!("k0s ended: {status}\n{}", self.log());
            }
            self.log().contains("k0s: all components are ready").then_some(())
        });
    }

    /// Waits until `k0s status` says that this machine is ready, and returns its output.
    pub fn wait_until_ready(&self) -> String {
        until("k0s to be ready", || {
            let status = self.command(&["status"]).output().unwrap().stdout;
            String::from_utf8(status).ok().filter(|status| status.contains("\nReady: true\n"))
        })
    }

    pub fn pid(&self) -> u32 {
        let started = self.process.as_ref().expect("it was started").id();
        if self.host.is_none() {
            return started;
        }
        // On an isolated host, the process that was started is only a wrapper, and k0s is its child.
        let children = fs::read_to_string(format!("/proc/{started}/task/{started}/children")).unwrap();
        children.split_whitespace().next().expect("k0s runs").parse().unwrap()
    }

    pub fn kill(&mut self) {
        self.signal("KILL");
        self.process.take().expect("it was started").wait().unwrap();
    }

    pub fn signal(&self, signal: &str) {
        send(signal, self.pid());
    }

    /// Waits until k0s has ended, and returns its exit status and the time it took.
    pub fn wait_until_ended(&mut self) -> (ExitStatus, Duration) {
        let asked = Instant::now();
        // Leave the process in `self` until it has exited, so that it is killed if the wait fails.
        let process = self.process.as_mut().expect("it was started");
        let status = until("k0s to end", || process.try_wait().unwrap());
        self.process = None;
        (status, asked.elapsed())
    }

    /// Standard output of a `k0s` command that must succeed.
    pub fn k0s(&self, arguments: &[&str]) -> String {
        run(&mut self.command(arguments))
    }

    pub fn try_kubectl(&self, arguments: &[&str]) -> Output {
        self.kubectl_command(arguments).output().unwrap()
    }

    pub fn kubectl(&self, arguments: &[&str]) -> String {
        run(&mut self.kubectl_command(arguments))
    }

    pub fn kubectl_command(&self, arguments: &[&str]) -> Command {
        let mut command = self.command(&["kubectl"]);
        command.args(arguments);
        command
    }

    pub fn kubectl_json(&self, arguments: &[&str]) -> Value {
        let arguments = [arguments, &["-o", "json"]].concat();
        serde_json::from_str(&self.kubectl(&arguments)).unwrap()
    }

    /// Returns the pid, the number of restarts and the state of a component, as `k0s status components` reports them.
    pub fn component(&self, name: &str) -> Option<(u32, u64, String)> {
        let output = self.command(&["status", "components"]).output().unwrap();
        let document: Value = serde_saphyr::from_slice(&output.stdout).ok()?;
        let component = document["components"].as_array()?.iter().find(|c| c["name"] == name)?;
        let pid = component["pid"].as_u64()?.try_into().unwrap();
        Some((pid, component["restarts"].as_u64()?, component["state"].as_str()?.to_owned()))
    }

    /// Returns the processes of this cluster, which are recognized by its data directory in their arguments.
    pub fn processes(&self) -> Vec<(u32, String)> {
        let needle = format!("{}/", self.data_dir.display());
        let mut found = Vec::new();
        for entry in fs::read_dir("/proc").unwrap().flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            let Ok(arguments) = fs::read(entry.path().join("cmdline")) else { continue };
            let arguments = String::from_utf8_lossy(&arguments).into_owned();
            let program = arguments.split('\0').next().unwrap_or_default();
            if arguments.contains(&needle) && program.contains("/kube-") {
                found.push((pid, program.rsplit('/').next().unwrap().to_owned()));
            }
        }
        found
    }

    pub fn process_names(&self) -> Vec<String> {
        let mut names: Vec<String> = self.processes().into_iter().map(|(_, name)| name).collect();
        names.sort();
        names
    }
}

impl Default for Cluster {
    fn default() -> Cluster {
        Cluster::new()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Print the end of the log, because in CI the directory is gone by the time that somebody reads the output.
            let log = self.log();
            let lines: Vec<&str> = log.lines().filter(|line| line.contains(" k0s: ")).collect();
            let last = lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n");
            eprintln!("the end of the log of k0s in {}:\n{last}", self.dir().display());
        }
        if let Some(mut process) = self.process.take() {
            // The components die with k0s.
            process.kill().ok();
            process.wait().ok();
        }
    }
}

/// Makes a hard link if possible, and otherwise a copy. Together the executables have hundreds of megabytes.
fn copy_executable(from: &Path, to: &Path) {
    // Resolve symlinks first, because they point into directories to which the other user has no access.
    let from = fs::canonicalize(from).unwrap();
    if fs::hard_link(&from, to).is_err() {
        fs::copy(&from, to).unwrap();
    }
    fs::set_permissions(to, fs::Permissions::from_mode(0o755)).unwrap();
}
