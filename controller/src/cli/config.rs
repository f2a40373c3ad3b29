//! `k0s config`: prints and checks configuration files, edits the cluster-wide configuration and shows its state.

mod dynamic;
mod restart;

use std::ffi::OsString;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, bail};
use clap::{Args, Command, FromArgMatches, Subcommand};
use worker::host::paths::{self, DEFAULT_DATA_DIR};
use worker::preflight::{self, Roles, Scope};

use self::restart::Restart;
use super::controller::{Controller, refuse};
use super::feature_gates::FeatureGates;
use super::{LogFlags, PathFlags, instance, usage};
use crate::config::{self, HostAddresses, ShowImages};
use crate::datastore::existing;
use crate::machine::service::{self, Role, Service};
use crate::plan::check::Findings;
use crate::run::check;

/// Flags that every `k0s config` command accepts, as in upstream k0s, even if they have no effect on that command.
#[derive(Debug, Args)]
pub struct Flags {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
    #[command(flatten)]
    _gates: FeatureGates,
}

#[derive(Debug, Subcommand)]
pub enum Config {
    /// Print the default configuration
    Create {
        /// Print the images, too
        #[arg(long)]
        include_images: bool,
    },
    /// Check a configuration file. With --config, nothing is printed if the file is valid
    Validate {
        /// Configuration file; - is standard input [default: that of the running k0s, else that of the service, else /etc/k0s/k0s.yaml]
        #[arg(short, long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
    /// Edit the cluster-wide configuration of a cluster with dynamic configuration
    Edit,
    /// Show whether the controllers have applied the configuration
    Status {
        /// Output format of kubectl, such as json or yaml
        #[arg(short, long, value_name = "FORMAT")]
        output: Option<String>,
    },
}

/// `k0s validate config`, the older form of `k0s config validate`.
#[derive(Debug, Subcommand)]
pub enum Validate {
    Config {
        #[arg(short, long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
}

impl Config {
    pub fn run(self, Flags { paths, logs, .. }: Flags) -> anyhow::Result<()> {
        logs.install();
        match self {
            Config::Create { include_images } => {
                let host = HostAddresses::detect()?;
                let images = if include_images { ShowImages::Yes } else { ShowImages::No };
                super::print(&config::create(&host, images))
            }
            Config::Edit => dynamic::edit(&instance::locate(paths.choices())?),
            Config::Status { output } => dynamic::status(&instance::locate(paths.choices())?, output),
            Config::Validate { config: Some(file) } => validate(&file, paths),
            Config::Validate { config: None } => {
                let file = own_file(&paths)?;
                validate(&file, paths).map_err(|error| match error.is::<config::LoadError>() {
                    // This error names the file already.
                    true => error,
                    false => error.context(format!("{} is not valid", file.display())),
                })?;
                eprintln!("{} is valid", file.display());
                Ok(())
            }
        }
    }
}

/// Returns the configuration file of this machine's k0s.
fn own_file(paths: &PathFlags) -> anyhow::Result<PathBuf> {
    let located = instance::locate(paths.clone().choices())?;
    let file = located.config_file();
    if file.try_exists().with_context(|| format!("cannot read {}", file.display()))? {
        return Ok(file);
    }
    let reason = match located.role() {
        Some(instance::Role::Worker) => {
            "this machine is a worker, which has no configuration file".to_owned()
        }
        _ if located.foreign().is_some() => {
            format!(
                "{} does not exist, and only the user who runs k0s can see which file it uses",
                file.display()
            )
        }
        _ => format!("{} does not exist", file.display()),
    };
    bail!("nothing was checked, because {reason}: name a file with --config FILE")
}

/// Refuses a configuration with which k0s could not start on any machine. The file may be meant for another machine, so problems
/// of this machine are only warnings. One problem is still an error: an etcd that cannot be taken over. Tools call this command
/// before they stop the old k0s, and they do not show warnings.
fn validate(config: &Path, paths: PathFlags) -> anyhow::Result<()> {
    let warn = |warning: &str| eprintln!("Warning: {warning}");
    let restart = Restart::requested(&paths)?;
    let controller = match &restart {
        Some(restart) if restart.is_of_worker() => return restart.check_worker(),
        Some(restart) => restart.controller_with(config)?,
        None => controller_with(config, paths)?,
    };
    let options = controller.read(Instant::now(), warn)?;
    let Findings { mut errors, mut warnings } = check::of_settings(&options);
    let runtime = super::runtime()?;
    errors.extend(runtime.block_on(check::programs::of_controller(&options)));
    if let Some(node) = options.worker.as_ref().filter(|_| restart.is_some()) {
        errors.extend(runtime.block_on(check::programs::of_worker(node)));
    }
    errors.extend(
        existing::check_etcd_members(&options.datastore, &options.paths).err().map(|error| error.to_string()),
    );
    // Only root and the owner of the data directory can read the cluster's files.
    let is_readable =
        |found: Metadata| super::is_root() || found.uid() == rustix::process::geteuid().as_raw();
    match options.paths.data_dir.metadata().map_or(true, is_readable) {
        true => {
            warnings.extend(runtime.block_on(check::machine::of_controller(&options, options.token.as_ref())))
        }
        false => warnings.extend(check::machine::missing_addresses(&options)),
    }
    warnings.extend(check::surroundings::warnings(&options));
    let roles = Roles { controller: !options.is_witness, worker: options.worker.is_some() };
    let findings = preflight::examine(roles, &options.paths.data_dir, Scope::Start);
    warnings.extend(
        findings
            .iter()
            .filter(|found| found.is_failure())
            .map(|failed| format!("pre-flight check: {failed}")),
    );
    warnings.iter().filter(|warning| !errors.contains(warning)).for_each(|warning| warn(warning));
    refuse(&errors)
}

/// Builds the `k0s controller` command that would run with this file. It has the flags of the installed service, unless another
/// data directory is named.
fn controller_with(config: &Path, given: PathFlags) -> anyhow::Result<Controller> {
    const OF_SERVICE: [&str; 10] = [
        "bin-dir",
        "data-dir",
        "disable-components",
        "kube-controller-manager-extra-args",
        "kubelet-extra-args",
        "node-ip",
        "node-name",
        "run-dir",
        "storage",
        "token-file",
    ];
    let service = Service::installed().filter(|service| service.role == Role::Controller && super::is_root());
    let mut installed = service.and_then(|service| service.arguments().ok()).unwrap_or_default();
    let data_dir = service::value(&installed, "data-dir").unwrap_or_else(|| DEFAULT_DATA_DIR.to_owned());
    if given.data_dir.as_ref().is_some_and(|given| !paths::same_file(given, Path::new(&data_dir))) {
        installed.clear();
    }
    let mut words: Vec<OsString> = vec!["controller".into()];
    words.extend(OF_SERVICE.iter().filter_map(|flag| {
        service::value(&installed, flag)
            .filter(|value| !value.is_empty())
            .map(|value| format!("--{flag}={value}").into())
    }));
    for switch in ["--single", "--enable-worker", "--sole-controller", "--witness"] {
        words.extend(usage::is_on(&installed, switch).then(|| switch.into()));
    }
    for (flag, path) in
        [("--config", Some(config.to_owned())), ("--data-dir", given.data_dir), ("--run-dir", given.run_dir)]
    {
        words.extend(path.into_iter().flat_map(|path| [flag.into(), path.into_os_string()]));
    }
    let command = usage::as_upstream(Controller::augment_args(Command::new("controller")));
    let matches =
        command.try_get_matches_from(words).context("cannot use the flags of the installed service")?;
    Ok(Controller::from_arg_matches(&matches)?)
}
