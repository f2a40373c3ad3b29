//! `k0s restart`: stops the k0s on this machine and starts it again. Pods keep running.
//!
//! The service manager restarts a service. A k0s that runs in the foreground restarts itself, with the same arguments.
//!
//! Invariant: a controller whose configuration file is invalid is not stopped, because it could not start again.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use worker::host::paths::Paths;
use worker::host::progress;
use worker::status::Status;

use super::process::{self, Process};
use super::screen::Tone;
use super::{LogFlags, PathFlags, instance, output, start, status, usage};
use crate::config::{HostAddresses, LoadedConfig, Overrides, Source, StorageType};
use crate::machine::service::{self, Role, Service};
use crate::os::signals::RESTART;
use crate::upgrade::{self, guard};

/// The time in which a k0s in the foreground stops its components and opens its status socket again.
const ANSWERS_WITHIN: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub struct Restart {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
}

impl Restart {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let located = instance::locate(self.paths.choices())?;
        let paths = &located.paths;
        let Some(process) = super::runtime()?.block_on(Process::find(&located))? else {
            if let Some(service) = located.service() {
                return restart_service(service, paths);
            }
            process::ensure_stopped(&located)?;
            bail!(
                "k0s is not running in {}, and no service runs it there: start it with `k0s controller` or `k0s worker`, or \
                 install it with `k0s install`",
                paths.data_dir.display()
            );
        };
        match Service::of_process(process.pid) {
            Some(service) => restart_service(service, paths),
            None => restart_process(&process, &status::of(&located)?, paths),
        }
    }
}

fn restart_service(service: Service, paths: &Paths) -> anyhow::Result<()> {
    ensure!(super::is_root(), "this command must be run as root");
    if service.role == Role::Controller {
        let arguments = service.arguments()?;
        let file = service::value(&arguments, "config").filter(|file| !file.is_empty());
        check_configuration(&Source::from_flag(file.as_deref().map(Path::new)), &arguments, paths)?;
    }
    start::afresh(service)
}

fn restart_process(process: &Process, running: &Status, paths: &Paths) -> anyhow::Result<()> {
    // A k0s that can restart itself has announced that in a file. Any other k0s would just exit when it gets the restart signal.
    ensure!(
        guard::announced(paths).is_some(),
        "this k0s cannot restart itself, because it has read its configuration or token from standard input, or is an \
         earlier release: run `k0s stop`, and then start it as before"
    );
    if running.role == "controller" {
        let source = Source::of_started(&running.k0s_vars.startup_config_path);
        check_configuration(&source, &running.args, paths)?;
    }
    process.signal(RESTART)?;
    let bar = progress::waiting("restarting k0s");
    let answers = async {
        let is_earlier = |status: Status| status.k0s_vars.invocation_id == running.k0s_vars.invocation_id;
        while upgrade::status(paths).await.is_none_or(is_earlier) {
            ensure!(
                !process.ends_within(LOOK_EVERY)?,
                "k0s has stopped, but could not start again: `k0s logs k0s` shows why"
            );
        }
        Ok(())
    };
    let answered = super::runtime()?.block_on(async { tokio::time::timeout(ANSWERS_WITHIN, answers).await });
    answered.ok().context("k0s has not started again in time: `k0s logs k0s` shows what it is doing")??;
    drop(bar);
    output::tell(|page| {
        page.sentences(&[
            Tone::Good.of("Restarted k0s."),
            Tone::Plain.of("`k0s status` shows when it is ready."),
        ]);
    });
    Ok(())
}

fn check_configuration(source: &Source, arguments: &[String], paths: &Paths) -> anyhow::Result<()> {
    let overrides = Overrides {
        storage: service::value(arguments, "storage").and_then(|name| name.parse().ok()),
        default_storage: if usage::is_on(arguments, "--single") {
            StorageType::Kine
        } else {
            StorageType::Etcd
        },
        data_dir: &paths.data_dir,
    };
    let loaded = LoadedConfig::load(source, &overrides, &HostAddresses::detect()?);
    loaded.map(drop).context("k0s was not restarted, because it would fail to start again")
}
