//! Collects images for air-gapped nodes: lists the images that a cluster uses, and writes them to one archive.
//!
//! A temporary containerd process downloads and exports the images, in a directory that is deleted when the command ends. The
//! archive has the OCI image layout, and a node imports it from `<data>/images`. Called by `k0s airgap`.

pub(crate) mod login;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use worker::host::executables::{MissingExecutable, SearchPath};
use worker::host::files::{self, Access};
use worker::host::progress;
use worker::role::images::reference::Reference;

use crate::config::{K0sConfig, Provider, Secret};

pub use login::{LoginError, Logins};

const ANSWERS_WITHIN: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(50);
/// Phrases in the errors of `ctr` that mean that a registry requires a login or has rejected it.
const REFUSALS: [&str; 3] = ["authorization failed", "401 Unauthorized", "403 Forbidden"];

/// The transport security for connections to a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Security {
    /// TLS with a certificate of a known authority.
    Verified,
    /// TLS with any certificate.
    Unverified,
    PlainHttp,
}

#[derive(Debug)]
pub struct Download {
    pub images: BTreeSet<String>,
    /// The images' platform, such as `linux/arm64`.
    pub platform: String,
    pub security: Security,
    /// Number of images to download at a time.
    pub concurrency: usize,
}

#[derive(Debug, thiserror::Error)]
pub enum AirgapError {
    #[error(transparent)]
    Missing(#[from] MissingExecutable),
    #[error("cannot create a temporary directory")]
    Directory(#[source] io::Error),
    #[error("cannot run {program}")]
    Run { program: PathBuf, source: io::Error },
    #[error("containerd does not start: {0}")]
    Start(String),
    #[error("{0}")]
    Images(String),
}

/// Returns the images that a cluster with this configuration runs. With `all`, includes the images of disabled components.
pub(crate) fn images(config: &K0sConfig, all: bool) -> BTreeSet<String> {
    let images = &config.spec.images;
    let network = &config.spec.network;
    let has_kube_router = all || network.provider == Provider::KubeRouter;
    let has_calico = all || network.provider == Provider::Calico;
    let used = [
        (true, &images.pause),
        (true, &images.coredns),
        (true, &images.konnectivity),
        (true, &images.metrics_server),
        (all || !network.kube_proxy.disabled, &images.kube_proxy),
        (has_kube_router, &images.kube_router.cni),
        (has_kube_router, &images.kube_router.cni_installer),
        (has_calico, &images.calico.cni),
        (has_calico, &images.calico.node),
        (has_calico, &images.calico.kube_controllers),
    ];
    used.into_iter().filter(|(is_used, _)| *is_used).map(|(_, image)| images.reference(image)).collect()
}

/// Returns the fully qualified name of an image. Short names are expanded as Docker does.
pub fn full_name(name: &str) -> String {
    Reference::parse(name).to_string()
}

/// Downloads the images and writes the archive to `output`, which `ctr` opens itself.
pub fn bundle(search: &SearchPath, download: &Download, output: &Path) -> Result<(), AirgapError> {
    bundle_with_logins(search, download, &Logins::default(), output)
}

/// Like [`bundle`], for registries that need a login.
pub fn bundle_with_logins(
    search: &SearchPath,
    download: &Download,
    logins: &Logins,
    output: &Path,
) -> Result<(), AirgapError> {
    let mut containerd = Containerd::start(search)?;
    let registries: BTreeSet<String> =
        download.images.iter().map(|image| Reference::parse(image).registry).collect();
    for registry in registries {
        if let Some(authorization) = logins.authorization(&registry) {
            containerd.log_in(registry, &authorization).map_err(AirgapError::Directory)?;
        }
    }
    let queue = Mutex::new(download.images.iter());
    let next = || queue.lock().expect("taking from an iterator does not panic").next();
    let work = || std::iter::from_fn(next).try_for_each(|image| containerd.fetch(image, download));
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..download.concurrency).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("downloading does not panic"))
    })?;
    // Add aliases, because the container runtime does not find an image that is stored as `name:tag@digest`.
    let mut names = download.images.clone();
    for image in &download.images {
        for alias in Reference::parse(image).runtime_names() {
            if names.insert(alias.clone()) {
                run(containerd.ctr().args(["images", "tag", "--local", image, &alias]))?;
            }
        }
    }
    let _bar = progress::waiting("writing the archive");
    let mut export = containerd.ctr();
    // Use `--local`. Without it, ctr uses containerd's transfer service, and can exit with 0 before the archive is complete.
    export.args(["images", "export", "--local", "--platform", &download.platform]).arg(output).args(&names);
    // If `output` is `-`, ctr writes the archive to standard output.
    run(export.stdout(Stdio::inherit()))
}

/// A containerd that only stores images. Dropping it ends the process and deletes all its files.
struct Containerd {
    process: Child,
    directory: TempDir,
    ctr: PathBuf,
    /// For each registry, the directory for `--hosts-dir` that contains its login.
    logins: BTreeMap<String, PathBuf>,
}

impl Containerd {
    fn start(search: &SearchPath) -> Result<Containerd, AirgapError> {
        let program = search.find("containerd")?;
        let ctr = search.find("ctr")?;
        let directory = tempfile::Builder::new()
            .prefix("k0s-airgap-")
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir()
            .map_err(AirgapError::Directory)?;
        let config = directory.path().join("config.toml");
        fs::write(&config, configuration(directory.path())).map_err(AirgapError::Directory)?;
        let log = fs::File::create(directory.path().join("log")).map_err(AirgapError::Directory)?;
        let mut command = Command::new(&program);
        command.arg("--config").arg(config).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let process = command.spawn().map_err(|source| AirgapError::Run { program, source })?;
        let mut containerd = Containerd { process, directory, ctr, logins: BTreeMap::new() };
        containerd.wait_until_ready()?;
        Ok(containerd)
    }

    fn wait_until_ready(&mut self) -> Result<(), AirgapError> {
        let started = Instant::now();
        while run(self.ctr().arg("version")).is_err() {
            let has_ended = self.process.try_wait().is_ok_and(|ended| ended.is_some());
            if has_ended || started.elapsed() > ANSWERS_WITHIN {
                let log = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
                return Err(AirgapError::Start(
                    log.lines().last().unwrap_or("it does not answer").to_owned(),
                ));
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    fn ctr(&self) -> Command {
        let mut command = Command::new(&self.ctr);
        command.arg("--address").arg(self.directory.path().join("socket"));
        command
    }

    /// Writes the login into a file as an `Authorization` header, because every user can read a process's arguments. containerd
    /// sends that header to the registry, and to the token server that the registry names.
    fn log_in(&mut self, registry: String, authorization: &Secret) -> io::Result<()> {
        let hosts = self.directory.path().join(format!("hosts-{}", self.logins.len()));
        fs::create_dir_all(hosts.join("_default"))?;
        let text = format!("[header]\nAuthorization = {}\n", serde_json::Value::from(authorization.reveal()));
        files::replace(&hosts.join("_default/hosts.toml"), text.as_bytes(), Access::new(0o600))
            .map_err(io::Error::other)?;
        self.logins.insert(registry, hosts);
        Ok(())
    }

    fn fetch(&self, image: &str, download: &Download) -> Result<(), AirgapError> {
        eprintln!("downloading {image}");
        let registry = Reference::parse(image).registry;
        let anonymously = || run(self.fetch_command(download).arg(image));
        let (fetched, remedy) = match self.logins.get(&registry) {
            Some(hosts) => {
                let fetched = run(self.fetch_command(download).arg("--hosts-dir").arg(hosts).arg(image));
                // Fall back to an anonymous pull, so that an expired login does not block a public image.
                (
                    fetched.or_else(|error| anonymously().map_err(|_| error)),
                    "the stored login was not accepted: renew it",
                )
            }
            None => (anonymously(), "no login is stored: name a file with --registries-config, or log in"),
        };
        fetched.map_err(|error| match error {
            AirgapError::Images(reason) if REFUSALS.iter().any(|words| reason.contains(words)) => {
                AirgapError::Images(format!("{reason}; {remedy} with `docker login {registry}`"))
            }
            error => error,
        })
    }

    fn fetch_command(&self, download: &Download) -> Command {
        let mut fetch = self.ctr();
        fetch.args(["content", "fetch", "--platform", &download.platform]);
        match download.security {
            Security::Verified => {}
            Security::Unverified => drop(fetch.arg("--skip-verify")),
            Security::PlainHttp => drop(fetch.arg("--plain-http")),
        }
        fetch
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        // Everything that containerd has written is deleted, so it need not shut down cleanly.
        self.process.kill().and_then(|()| self.process.wait()).ok();
    }
}

/// Returns containerd's configuration. It sets the sockets' owner, because the default owner is root, and an ordinary user cannot
/// create files for root. It disables the plugins that run pods or that create directories such as `/opt/containerd`.
fn configuration(directory: &Path) -> String {
    let quoted = |name: &str| serde_json::Value::from(directory.join(name).to_string_lossy()).to_string();
    let owner = format!("uid = {}\ngid = {}\n", rustix::process::geteuid(), rustix::process::getegid());
    format!(
        "version = 3\nroot = {}\nstate = {}\n\
         disabled_plugins = [\"io.containerd.cri.v1.images\", \"io.containerd.cri.v1.runtime\", \
         \"io.containerd.grpc.v1.cri\", \"io.containerd.internal.v1.opt\", \"io.containerd.nri.v1.nri\"]\n\
         [grpc]\naddress = {}\n{owner}[ttrpc]\naddress = {}\n{owner}",
        quoted("root"),
        quoted("state"),
        quoted("socket"),
        quoted("socket.ttrpc"),
    )
}

fn run(command: &mut Command) -> Result<(), AirgapError> {
    let output = command.stdin(Stdio::null()).stderr(Stdio::piped()).output();
    let output =
        output.map_err(|source| AirgapError::Run { program: command.get_program().into(), source })?;
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    let reason = errors.lines().rfind(|line| line.starts_with("ctr: ")).unwrap_or(errors.trim());
    Err(AirgapError::Images(reason.trim_start_matches("ctr: ").to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_are_completed() {
        for (name, expected) in [
            ("busybox", "docker.io/library/busybox:latest"),
            ("me/tool:1", "docker.io/me/tool:1"),
            ("localhost:5000/tool", "localhost:5000/tool:latest"),
            ("quay.io/a/b@sha256:00", "quay.io/a/b@sha256:00"),
        ] {
            assert_eq!(full_name(name), expected);
        }
    }

    #[test]
    fn images_are_those_that_the_configuration_uses() {
        let mut config = K0sConfig::default();
        let all = images(&config, false);
        assert_eq!(all.len(), 7);
        assert!(all.contains("quay.io/k0sproject/pause:3.10.2-0"), "{all:?}");
        config.spec.network.kube_proxy.disabled = true;
        assert_eq!(images(&config, false).len(), 6);
        config.spec.network.provider = Provider::Calico;
        let with_calico = images(&config, false);
        assert_eq!(with_calico.iter().filter(|image| image.contains("/calico-")).count(), 3);
        assert_eq!((with_calico.len(), images(&config, true)), (7, &all | &with_calico));
    }
}
