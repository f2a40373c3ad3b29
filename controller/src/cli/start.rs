//! `k0s start`: starts the service that `k0s install` has made.

use anyhow::{Context, bail, ensure};
use clap::Args;

use super::LogFlags;
use crate::machine::service::Service;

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
        Ok(service.start()?)
    }
}
