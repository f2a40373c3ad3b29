//! `k0s start`: starts the service that `k0s install` has made.

use anyhow::{Context, bail, ensure};
use clap::Args;
use worker::host::progress;

use super::screen::Tone;
use super::{LogFlags, output};
use crate::machine::service::{Role, Service};

#[derive(Debug, Args)]
pub struct Start {
    #[command(flatten)]
    logs: LogFlags,
}

impl Start {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        ensure!(super::is_root(), "this command must be run as root");
        let service = Service::installed().context(
            "k0s is not a service of this machine: install it with `k0s install controller` or `k0s install worker`",
        )?;
        if service.is_active()? {
            bail!("already running");
        }
        start(service, "Started")
    }
}

/// Starts the service, after stopping it if it is running.
pub fn afresh(service: Service) -> anyhow::Result<()> {
    if !service.is_active()? {
        return start(service, "Started");
    }
    let bar = progress::waiting("stopping k0s");
    service.stop()?;
    drop(bar);
    start(service, "Restarted")
}

fn start(service: Service, verb: &str) -> anyhow::Result<()> {
    service.start()?;
    output::tell(|page| {
        page.sentences(&[
            Tone::Good.of(format!("{verb} the service {}.", service.role.service_name())),
            Tone::Plain.of("k0s is now starting in the background."),
        ]);
        let mut steps = vec![
            ("k0s status", "Show whether this machine is ready"),
            ("k0s logs -f", "Follow the log while k0s starts"),
        ];
        let is_witness =
            service.arguments().is_ok_and(|arguments| super::usage::is_on(&arguments, "--witness"));
        if service.role == Role::Controller && !is_witness {
            steps.push(("k0s check", "Wait until k0s has started, and test the cluster"));
        }
        page.next_steps(&steps);
    });
    Ok(())
}
