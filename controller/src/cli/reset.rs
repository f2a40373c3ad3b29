//! `k0s reset`.
//!
//! If k0s is installed as a service, the reset removes the directories that the service's definition names.
//!
//! Invariant: the reset never removes other directories instead of the service's. The definition is the only record of the
//! service's directories, and the reset removes the definition too.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::Args;
use worker::host::paths::{self, PathChoices, Paths};

use super::screen::{Page, Screen, Tone};
use super::{LogFlags, PathFlags, countdown, output};
use crate::config::{self, HostAddresses, Overrides, Source, StorageType, SystemUsers};
use crate::machine::reset::preview::{self, Preview};
use crate::machine::reset::{self, Options};
use crate::machine::service::{self, Service};

/// The countdown is longer if backups would be deleted, so that the user has time to read their names.
const SECONDS_WITH_BACKUPS: u64 = 10;

#[derive(Debug, Args)]
pub struct Reset {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
    /// Configuration file, for the names of the system users [default: /etc/k0s/k0s.yaml if it exists]
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory of the kubelet, if k0s was started with --kubelet-root-dir [default: <data-dir>/kubelet]
    #[arg(long, value_name = "DIR")]
    kubelet_root_dir: Option<PathBuf>,
    /// The container runtime whose pods are removed, if k0s did not run containerd: remote:unix:///path/to/socket
    #[arg(long, value_name = "remote:URL")]
    cri_socket: Option<String>,
    /// List what the reset would delete, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Skip the countdown of five seconds on a terminal
    #[arg(short, long)]
    yes: bool,
}

impl Reset {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        ensure!(super::is_root(), "this command must be run as root");
        let service = Service::installed();
        let arguments = service.map_or(Ok(Vec::new()), Service::arguments)?;
        let installed = |flag| service::value(&arguments, flag);
        let directory = |flag| installed(flag).map(PathBuf::from);

        let given = self.paths.choices();
        let data_dir = match service {
            Some(service) => Some(data_dir_of(service, directory("data-dir"), given.data_dir)?),
            None => given.data_dir,
        };
        let run_dir = directory("run-dir").or(given.run_dir);
        let paths = Paths::resolve(PathChoices { data_dir, run_dir, ..PathChoices::default() }, true)?;
        if service.is_none() && !paths.data_dir.exists() {
            let data_dir = paths.data_dir.display();
            tracing::warn!(
                "{data_dir} does not exist: if k0s had another data directory, name it with --data-dir"
            );
        }
        let kubelet_dir = match directory("kubelet-root-dir").or(self.kubelet_root_dir) {
            Some(dir) => std::path::absolute(dir).context("--kubelet-root-dir")?,
            None => paths.kubelet_dir(),
        };
        let runtime = installed("cri-socket").filter(|socket| !socket.is_empty()).or(self.cri_socket);
        let runtime = runtime.map(|socket| super::worker::runtime_url(&socket)).transpose()?;
        let own_runtime = runtime.map(|url| url.trim_start_matches("unix://").into());
        let users = system_users(self.config.or_else(|| directory("config")).as_deref(), &paths.data_dir);
        let options = Options { paths, kubelet_dir, own_runtime, users, service };
        let preview = preview::of(&options)?;
        if self.dry_run {
            return show(&preview, &options);
        }
        if !self.yes && countdown::is_watched() && !preview.deleted.is_empty() {
            preview::check_stopped(&options)?;
            announce(&preview);
        }
        reset::run(&options)?;
        match preview.deleted.is_empty() {
            true => eprintln!("k0s was not found on this machine, so nothing was removed"),
            false => eprintln!("k0s has been removed from this machine"),
        }
        Ok(())
    }
}

/// Prints the result of a dry run.
fn show(preview: &Preview, options: &Options) -> anyhow::Result<()> {
    if preview.deleted.is_empty() {
        return super::print("nothing to remove\n");
    }
    let Some(screen) = Screen::of(std::io::stdout()) else {
        return super::print(&String::from_iter(
            preview.deleted.iter().map(|item| format!("would remove {item}\n")),
        ));
    };
    let mut page = Page::new(screen);
    countdown::list(&mut page, "A reset would delete:", &preview.deleted);
    page.blank();
    let stop = if preview::check_stopped(options).is_err() {
        "k0s is running, so a reset needs `k0s stop` first."
    } else {
        ""
    };
    page.sentences(&[Tone::Plain.of("Nothing was changed."), Tone::Plain.of(stop)]);
    output::print_page(&page)
}

fn announce(preview: &Preview) {
    output::tell(|page| {
        countdown::list(page, "This reset cannot be undone. It deletes:", &preview.deleted);
        if preview.has_backups {
            page.blank();
            page.sentences(&[
                Tone::Warning.of("To keep these backups, press Ctrl-C and copy them."),
                Tone::Plain.of("`k0s restore --replace` restores a backup without a reset."),
            ]);
        }
    });
    countdown::wait(if preview.has_backups { SECONDS_WITH_BACKUPS } else { countdown::SECONDS });
}

/// Returns the data directory of the service. Fails if `--data-dir` names a different directory.
fn data_dir_of(
    service: Service,
    installed: Option<PathBuf>,
    given: Option<PathBuf>,
) -> anyhow::Result<PathBuf> {
    let installed = installed.unwrap_or_else(|| paths::DEFAULT_DATA_DIR.into());
    let is_same = |given: PathBuf| {
        std::path::absolute(&given).is_ok_and(|given| given == installed)
            || paths::same_file(&given, &installed)
    };
    if !given.is_none_or(is_same) {
        bail!(
            "{} runs k0s with the data directory {}: leave out --data-dir, or remove that service first",
            service.file().display(),
            installed.display()
        );
    }
    Ok(installed)
}

/// Returns the system users that the configuration names. An invalid configuration does not stop the reset: the
/// defaults are used.
fn system_users(file: Option<&Path>, data_dir: &Path) -> SystemUsers {
    let overrides = Overrides { storage: None, default_storage: StorageType::Etcd, data_dir };
    let source = Source::from_flag(file);
    let loaded = HostAddresses::detect()
        .map_err(anyhow::Error::from)
        .and_then(|host| Ok(config::LoadedConfig::load(&source, &overrides, &host)?.config));
    match loaded {
        Ok(config) => config.spec.install_config.users,
        Err(error) => {
            tracing::warn!("system users with non-default names are not removed: {}", super::chain(&error));
            SystemUsers::default()
        }
    }
}
