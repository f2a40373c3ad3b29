//! k0s as a service of this machine: `k0scontroller` or `k0sworker`, kept running by systemd or OpenRC.
//!
//! Invariant: the service names are the same as upstream's, at most one of the two services is installed, and a definition is
//! complete before the service manager sees it. `systemd` and `openrc` write the definitions and call the manager's own commands.
//! `cli` uses this module to install, start and stop the service. A running k0s does not depend on it.

mod openrc;
mod systemd;
pub mod users;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use rustix::process::Pid;
use worker::host::files::{self, Access, FileError};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Controller,
    Worker,
}

/// The order in which the roles are tried when searching for an installed service.
const ROLES: [Role; 2] = [Role::Controller, Role::Worker];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Manager {
    Systemd,
    OpenRc,
}

/// A service that is installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Service {
    pub role: Role,
    manager: Manager,
}

/// The command that a new service runs, with its settings.
#[derive(Debug)]
pub struct Definition {
    pub role: Role,
    pub executable: PathBuf,
    /// Arguments of k0s, including the subcommand.
    pub arguments: Vec<String>,
    pub environment: Vec<(String, String)>,
    /// Files and directories whose file systems must be mounted before k0s starts. If k0s found an empty mount point, it would
    /// create a new cluster.
    pub needed_paths: Vec<PathBuf>,
    /// Time after which a k0s that does not stop is killed.
    pub stop_within: Duration,
}

/// Keeps the OOM killer from killing k0s, which would also take down the datastore, the API server and the kubelet.
const OOM_SCORE_ADJUST: i32 = -999;

#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    #[error(
        "neither systemd nor OpenRC runs on this machine: configure this machine's service manager to run `k0s controller` or `k0s worker`"
    )]
    NoManager,
    #[error("{file} exists already: replace it with --force")]
    Exists { file: PathBuf },
    #[error(
        "{other} is installed on this machine, and only one k0s can run here: remove that service with `k0s reset`"
    )]
    OtherRole { other: &'static str },
    /// `text` names the value without showing it, because it may be a secret.
    #[error(
        "{text} contains a line break or another control character, which is not allowed in a service definition: remove it"
    )]
    LineBreak { text: String },
    #[error(
        "systemd cannot run {0:?}, because its path has a quote or a backslash: move k0s to another directory"
    )]
    Executable(PathBuf),
    #[error("cannot find the command that {file} runs: remove this service with the service manager first")]
    NoCommand { file: PathBuf },
    #[error(transparent)]
    File(#[from] FileError),
    #[error("cannot run {program}")]
    Run { program: String, source: io::Error },
    #[error("`{command}` failed: {reason}")]
    Failed { command: String, reason: String },
}

impl Role {
    pub fn service_name(self) -> &'static str {
        match self {
            Role::Controller => "k0scontroller",
            Role::Worker => "k0sworker",
        }
    }

    fn description(self) -> &'static str {
        match self {
            Role::Controller => "k0s controller: the Kubernetes control plane",
            Role::Worker => "k0s worker: a Kubernetes node",
        }
    }
}

impl Definition {
    fn check(&self, manager: Manager) -> Result<(), ServiceError> {
        let flags = self
            .arguments
            .iter()
            .map(|word| (word.split('=').next().unwrap_or_default().to_owned(), word.clone()));
        let variables =
            self.environment.iter().map(|(name, value)| (format!("the variable {name}"), value.clone()));
        let paths =
            self.mounted_paths().into_iter().map(|path| (format!("{path:?}"), path.display().to_string()));
        let has_control = |value: &str| value.chars().any(|c| c.is_control() && c != '\t');
        if let Some((text, _)) = flags.chain(variables).chain(paths).find(|(_, value)| has_control(value)) {
            return Err(ServiceError::LineBreak { text });
        }
        if manager == Manager::Systemd && self.executable.to_string_lossy().contains(['"', '\'', '\\']) {
            return Err(ServiceError::Executable(self.executable.clone()));
        }
        Ok(())
    }

    /// Returns the paths of the k0s binary and of `needed_paths`, both as given and with their symlinks resolved.
    fn mounted_paths(&self) -> BTreeSet<PathBuf> {
        let given = self.needed_paths.iter().chain([&self.executable]);
        let all = given.flat_map(|path| [path.components().collect(), resolved(path)]);
        // Service managers refuse a path with `..`.
        all.filter(|path: &PathBuf| !path.components().any(|part| part == Component::ParentDir)).collect()
    }
}

/// An absolute path without links. Unlike `fs::canonicalize`, it works while the target does not exist or is not mounted.
fn resolved(path: &Path) -> PathBuf {
    /// The kernel, too, follows at most this many links in one path.
    const LINKS_MAX: usize = 40;
    fn follow(mut real: PathBuf, path: &Path, links: &mut usize) -> PathBuf {
        for part in path.components() {
            match (part, fs::read_link(real.join(part))) {
                (Component::CurDir, _) => {}
                (Component::ParentDir, _) => drop(real.pop()),
                (_, Ok(target)) if *links < LINKS_MAX => {
                    *links += 1;
                    real = follow(real, &target, links);
                }
                _ => real.push(part),
            }
        }
        real
    }
    follow(PathBuf::new(), path, &mut 0)
}

impl Manager {
    /// The service manager that runs on this machine.
    pub fn detect() -> Option<Manager> {
        if Path::new("/run/systemd/system").is_dir() {
            return Some(Manager::Systemd);
        }
        Path::new("/run/openrc").is_dir().then_some(Manager::OpenRc)
    }

    fn file(self, role: Role) -> PathBuf {
        match self {
            Manager::Systemd => format!("/etc/systemd/system/{}.service", role.service_name()).into(),
            Manager::OpenRc => format!("/etc/init.d/{}", role.service_name()).into(),
        }
    }
}

impl Service {
    /// Checks that this service can be installed, and returns it. Writes nothing.
    pub fn installable(definition: &Definition, replace: bool) -> Result<Service, ServiceError> {
        let manager = Manager::detect().ok_or(ServiceError::NoManager)?;
        let service = Service { role: definition.role, manager };
        if let Some(other) = Service::installed().filter(|installed| installed.role != service.role) {
            return Err(ServiceError::OtherRole { other: other.role.service_name() });
        }
        let file = service.file();
        if file.exists() && !replace {
            return Err(ServiceError::Exists { file });
        }
        definition.check(manager)?;
        Ok(service)
    }

    /// Writes the definition, and enables the service so that it starts at every boot.
    pub fn install(self, definition: &Definition) -> Result<(), ServiceError> {
        // Only root may read the file, because environment variables may hold secrets, such as a join token.
        let (text, mode) = match self.manager {
            Manager::Systemd => (systemd::unit(definition), 0o600),
            Manager::OpenRc => (openrc::script(definition), 0o700),
        };
        files::replace(&self.file(), text.as_bytes(), Access::new(mode))?;
        match self.manager {
            Manager::Systemd => systemd::enable(self.name()),
            Manager::OpenRc => openrc::enable(self.name()),
        }
    }

    /// The service that is installed on this machine.
    pub fn installed() -> Option<Service> {
        let manager = Manager::detect()?;
        let role = ROLES.into_iter().find(|role| manager.file(*role).exists())?;
        Some(Service { role, manager })
    }

    /// Returns the service that supervises the process `pid`, and that would therefore restart it after a signal.
    pub fn of_process(pid: Pid) -> Option<Service> {
        let proc = PathBuf::from(format!("/proc/{}", pid.as_raw_pid()));
        let service = Service::installed()?;
        let is_kept = match service.manager {
            Manager::Systemd => {
                let groups = fs::read_to_string(proc.join("cgroup")).unwrap_or_default();
                let unit = format!("{}.service", service.name());
                groups.split(['/', '\n']).any(|part| part == unit)
            }
            Manager::OpenRc => {
                let variable = format!("RC_SVCNAME={}", service.name());
                let environment = fs::read(proc.join("environ")).unwrap_or_default();
                environment.split(|byte| *byte == 0).any(|found| found == variable.as_bytes())
            }
        };
        is_kept.then_some(service)
    }

    fn name(self) -> &'static str {
        self.role.service_name()
    }

    /// The file that defines the service.
    pub fn file(self) -> PathBuf {
        self.manager.file(self.role)
    }

    /// Returns the arguments that the service gives to k0s, including the subcommand. It also reads service definitions that
    /// upstream's k0s has written.
    pub fn arguments(self) -> Result<Vec<String>, ServiceError> {
        let file = self.file();
        let definition = fs::read_to_string(&file).map_err(FileError::on("read", &file))?;
        let arguments = match self.manager {
            Manager::Systemd => systemd::arguments(&definition),
            Manager::OpenRc => openrc::arguments(&definition),
        };
        arguments.ok_or(ServiceError::NoCommand { file })
    }

    /// Returns true if the service is running, or if its manager is about to restart it after a failure.
    pub fn is_active(self) -> Result<bool, ServiceError> {
        match self.manager {
            Manager::Systemd => systemd::is_active(self.name()),
            Manager::OpenRc => openrc::is_active(self.name()),
        }
    }

    /// Starts the service and does not wait until the cluster is ready.
    pub fn start(self) -> Result<(), ServiceError> {
        match self.manager {
            Manager::Systemd => systemd::start(self.name()),
            Manager::OpenRc => openrc::call(self.name(), "start"),
        }
    }

    /// Stops the service and waits until k0s has ended.
    pub fn stop(self) -> Result<(), ServiceError> {
        match self.manager {
            Manager::Systemd => systemd::stop(self.name()),
            Manager::OpenRc => openrc::call(self.name(), "stop"),
        }
    }

    /// Removes the definition. The service must not be running.
    pub fn uninstall(self) -> Result<(), ServiceError> {
        match self.manager {
            Manager::Systemd => systemd::disable(self.name())?,
            Manager::OpenRc => openrc::disable(self.name())?,
        }
        let file = self.file();
        fs::remove_file(&file).map_err(FileError::on("remove", &file))?;
        match self.manager {
            Manager::Systemd => systemd::reload(),
            Manager::OpenRc => openrc::remove_logs(self.name()),
        }
    }
}

/// The last value of a flag in `arguments`, written as `--flag=value` or `--flag value`.
pub fn value(arguments: &[String], flag: &str) -> Option<String> {
    crate::config::flags::last_value(arguments, flag).map(str::to_owned)
}

/// Runs a command of the service manager and returns its output, whatever its exit status.
fn output<S: AsRef<OsStr>>(program: &str, arguments: &[S]) -> Result<Output, ServiceError> {
    let run = Command::new(program).args(arguments).output();
    run.map_err(|source| ServiceError::Run { program: program.to_owned(), source })
}

fn run(program: &str, arguments: &[&str]) -> Result<(), ServiceError> {
    let output = output(program, arguments)?;
    if output.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(ServiceError::Failed { command: format!("{program} {}", arguments.join(" ")), reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    pub fn definition() -> Definition {
        Definition {
            role: Role::Worker,
            executable: "/usr/bin/k0s".into(),
            arguments: Vec::new(),
            environment: Vec::new(),
            needed_paths: Vec::new(),
            stop_within: Duration::from_secs(120),
        }
    }

    #[test]
    fn control_characters_are_refused_without_showing_the_value() {
        let definition =
            Definition { environment: vec![("TOKEN".into(), "secret\r".into())], ..definition() };
        let error = definition.check(Manager::OpenRc).unwrap_err().to_string();
        assert!(error.starts_with("the variable TOKEN contains") && !error.contains("secret"), "{error}");
        assert!(
            Definition { executable: "/a\nb/k0s".into(), ..self::definition() }
                .check(Manager::OpenRc)
                .is_err()
        );
    }

    #[test]
    fn link_to_a_disk_that_is_not_mounted_is_resolved() {
        let dir = tempfile::tempdir().unwrap();
        let real = fs::canonicalize(dir.path()).unwrap();
        fs::create_dir(real.join("lib")).unwrap();
        std::os::unix::fs::symlink("../disk/k0s", real.join("lib/k0s")).unwrap();
        assert_eq!(resolved(&real.join("lib/k0s/db")), real.join("disk/k0s/db"));
    }
}
