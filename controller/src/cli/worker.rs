//! `k0s worker`, and the flags about pods and join tokens that it shares with `k0s controller`.

mod identity;

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use worker::host::arguments::parse_extra;
use worker::host::join_token::Role;
use worker::host::memory;
use worker::host::paths::{PathChoices, Paths};
use worker::preflight::{self, Roles};
use worker::role::bootstrap::Join;
use worker::role::iptables::ModeChoice;
use worker::role::kubelet::{KubeletOptions, Taint};
use worker::role::{self, labels};

use self::identity::IdentityFlags;
use super::{LongRunningLogFlags, PathFlags};
use crate::config::{Image, Images, release};
use crate::join::entry::TokenSource;
use crate::plan::log_levels::{ComponentLevel, LogLevels};
use crate::run;
use crate::run::worker::WorkerOptions;

/// Upstream's variable for a join token.
const TOKEN_VARIABLE: &str = "K0S_TOKEN";
/// The file name that means standard input.
pub const STDIN: &str = "-";

#[derive(Debug, Args)]
pub struct Worker {
    /// Token of the cluster to join; - is standard input. Other users of this machine can see arguments: prefer --token-file
    #[arg(value_name = "join-token")]
    join_token: Option<String>,
    /// File with the token of the cluster to join; - is standard input [environment variable: K0S_TOKEN contains the token itself]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) paths: PathFlags,
    #[command(flatten)]
    logs: LongRunningLogFlags,
    /// Directory with the executables of a node, searched before PATH
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Log levels of the components, such as kubelet=2
    #[arg(short = 'l', long, value_name = "COMPONENT=LEVEL,…", value_delimiter = ',')]
    logging: Vec<ComponentLevel>,
    /// Start even if `k0s sysinfo` finds that this machine does not meet the requirements
    #[arg(long)]
    ignore_pre_flight_checks: bool,
    /// Serve this node's readiness and problems as metrics, over HTTPS
    #[arg(long)]
    enable_metrics_scraper: bool,
    /// Port for --enable-metrics-scraper
    #[arg(long, value_name = "PORT", default_value_t = crate::health::monitoring::DEFAULT_PORT, requires = "enable_metrics_scraper",
        value_parser = clap::value_parser!(u16).range(1..))]
    metrics_port: u16,
    #[command(flatten)]
    node: NodeFlags,
}

/// Settings of this machine as a node.
#[derive(Debug, Clone, Args)]
pub struct NodeFlags {
    #[command(flatten)]
    pub identity: IdentityFlags,
    /// Directory of the kubelet [default: <data-dir>/kubelet]
    #[arg(long, value_name = "DIR")]
    kubelet_root_dir: Option<PathBuf>,
    /// Worker profile of this node
    #[arg(long, value_name = "NAME", default_value = "default")]
    profile: String,
    /// Labels of this node
    #[arg(long, value_name = "KEY=VALUE,…", value_delimiter = ',')]
    labels: Vec<String>,
    /// Taints of this node
    #[arg(long, value_name = "KEY=VALUE:EFFECT,…", value_delimiter = ',')]
    taints: Vec<Taint>,
    /// Arguments for the kubelet, in one string
    #[arg(long, value_name = "ARGS", default_value = "", hide_default_value = true)]
    kubelet_extra_args: String,
    /// Leave the node's addresses and labels to a cloud provider
    #[arg(long)]
    enable_cloud_provider: bool,
    /// Container runtime to use instead of containerd: remote:unix:///path/to/socket
    #[arg(long, value_name = "remote:URL")]
    cri_socket: Option<String>,
    /// Confine containers with SELinux. This needs the policy container-selinux
    #[arg(long, conflicts_with = "cri_socket")]
    selinux: bool,
    /// The iptables backend: nft, legacy or auto
    #[arg(long, value_name = "MODE", default_value = "auto")]
    iptables_mode: ModeChoice,
    /// Has no effect, as in upstream
    #[arg(long = "cidr-range", hide = true)]
    _cidr_range: Option<String>,
    /// Has no effect. In upstream k0s, it sets the address of the profiler
    #[arg(long = "debugListenOn", hide = true)]
    _debug_listen_on: Option<String>,
}

impl Worker {
    pub fn run(mut self, started: Instant) -> anyhow::Result<()> {
        self.logs.install();
        worker::host::files::use_usual_umask();
        let ignore_checks = self.ignore_pre_flight_checks;
        let token = token_source(self.join_token.take(), self.token_file.take())?;
        let mut options = self.options(started)?;
        let has_joined = options.role.paths.kubelet_kubeconfig().exists();
        options.role.join = Join::Cluster(match &token {
            // A machine that has joined needs the token only to join again, so a missing token is not an error.
            Some(TokenSource::Stdin) if has_joined => None,
            Some(source) if has_joined => source.read(Role::Worker).ok(),
            source => source.as_ref().map(|source| source.read(Role::Worker)).transpose()?,
        });
        options.token = token;
        let roles = Roles { controller: false, worker: true };
        preflight::before_start(roles, &options.role.paths.data_dir, ignore_checks)?;
        super::long_running(run::worker::until_signal(&options))
    }

    /// Reads all settings that the worker starts with, except for the join token: a service may be installed before its token exists.
    pub(super) fn options(self, started: Instant) -> anyhow::Result<WorkerOptions> {
        ensure!(super::is_root(), "this command must be run as root");
        self.node.identity.check_addresses()?;
        let choices = PathChoices { bin_dir: self.bin_dir, ..self.paths.choices() };
        let paths = Paths::resolve(choices, super::is_root())?;
        let levels = LogLevels::with(self.logging);
        let role = self.node.options(paths, Join::Cluster(None), &Images::default().pause, &levels)?;
        let metrics_port = self.enable_metrics_scraper.then_some(self.metrics_port);
        Ok(WorkerOptions { role, metrics_port, token: None, started })
    }
}

/// Returns the source of the join token: the argument, the file or the environment variable. Fails if there is more than one.
pub fn token_source(argument: Option<String>, file: Option<PathBuf>) -> anyhow::Result<Option<TokenSource>> {
    let argument = argument.filter(|token| !token.is_empty()).map(|token| match token.as_str() {
        STDIN => TokenSource::Stdin,
        _ => TokenSource::Text(token.into()),
    });
    let file = file.filter(|file| !file.as_os_str().is_empty()).map(|file| match file.as_os_str() == STDIN {
        true => TokenSource::Stdin,
        false => TokenSource::File(file),
    });
    let variable = std::env::var(TOKEN_VARIABLE).ok().filter(|token| !token.is_empty());
    let variable = variable.map(|token| TokenSource::Text(token.into()));
    let mut given = [argument, file, variable].into_iter().flatten();
    let first = given.next();
    if given.next().is_some() {
        bail!(
            "you can only pass one token source: either as a CLI argument, via '--token-file [path]', or via the {TOKEN_VARIABLE} \
             environment variable"
        );
    }
    Ok(first)
}

impl NodeFlags {
    /// Builds the settings of the worker role. `pause` is the pause image to use until the node learns the cluster's pause image.
    pub fn options(
        self,
        paths: Paths,
        join: Join,
        pause: &Image,
        levels: &LogLevels,
    ) -> anyhow::Result<role::Config> {
        // Check for SELinux here, because containerd would continue without it.
        ensure!(
            !self.selinux || std::path::Path::new("/sys/fs/selinux/enforce").exists(),
            "--selinux: SELinux is disabled on this machine: enable it, or leave out the flag"
        );
        for label in &self.labels {
            labels::check_label(label).map_err(|rule| anyhow!("--labels: {label:?} {rule}"))?;
        }
        for taint in &self.taints {
            taint.check().map_err(|rule| anyhow!("--taints: \"{taint}\" {rule}"))?;
        }
        let root_dir = match self.kubelet_root_dir {
            Some(dir) => std::path::absolute(dir).context("--kubelet-root-dir")?,
            None => paths.kubelet_dir(),
        };
        let mut extra_args = parse_extra(&self.kubelet_extra_args).context("--kubelet-extra-args")?;
        self.identity.add_to(&mut extra_args)?;
        if let Some(given) = extra_args.get("node-ip") {
            let is_address =
                |text: &str| text.trim().is_empty() || text.trim().parse::<std::net::IpAddr>().is_ok();
            ensure!(
                given.split(',').all(is_address),
                "--kubelet-extra-args: --node-ip={given} must be one IP address, or one of each family"
            );
        }
        let mut config = role::Config::from(role::Options {
            join,
            kubelet: KubeletOptions {
                root_dir,
                labels: self.labels,
                taints: self.taints,
                extra_args,
                has_cloud_provider: self.enable_cloud_provider,
                log_level: levels.of("kubelet").to_owned(),
            },
            profile: self.profile,
            release: release::kubernetes_minor(),
            own_runtime: self.cri_socket.as_deref().map(runtime_url).transpose()?,
            pause_image: format!("{}:{}", pause.image, pause.version),
            iptables_mode: self.iptables_mode,
            containerd_log_level: levels.of("containerd").to_owned(),
            environment: memory::environment(),
            paths,
        });
        config.has_selinux = self.selinux;
        Ok(config)
    }
}

/// The URL in the value of `--cri-socket`.
pub fn runtime_url(text: &str) -> anyhow::Result<String> {
    let url = text.strip_prefix("remote:").filter(|url| url.starts_with("unix://"));
    let url = url.with_context(|| format!("--cri-socket: {text:?} must be remote:unix:///path/to/socket"))?;
    Ok(url.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_runtimes_are_named_by_their_socket() {
        assert_eq!(runtime_url("remote:unix:///run/crio.sock").unwrap(), "unix:///run/crio.sock");
        for wrong in ["docker:unix:///run/docker.sock", "remote:/run/crio.sock", "unix:///run/crio.sock"] {
            assert!(runtime_url(wrong).is_err(), "{wrong}");
        }
    }
}
