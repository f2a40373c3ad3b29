//! `k0s stop`: asks the running k0s to stop and waits until it has ended.
//!
//! If k0s runs as a service, the service manager is asked to stop it, because it would otherwise start k0s again.

use std::time::Duration;

use anyhow::bail;
use clap::Args;
use rustix::process::Signal;
use worker::host::progress;

use super::process::{self, Process};
use super::screen::Tone;
use super::{LogFlags, PathFlags, instance, output};
use crate::machine::service::Service;

/// Interval of the messages while k0s stops. There is no time limit, because k0s kills components that do not stop in time.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct Stop {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
}

impl Stop {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let located = instance::locate(self.paths.choices())?;
        let Some(process) = super::runtime()?.block_on(Process::find(&located))? else {
            // A service whose k0s fails at every start has no process most of the time, but keeps being restarted.
            return match located.service() {
                Some(service) if service.is_active()? => stop_service(service),
                _ => {
                    process::ensure_stopped(&located)?;
                    let unchanged = format!(
                        "k0s is not running in {}, so nothing was changed.",
                        located.paths.data_dir.display()
                    );
                    output::tell(|page| page.sentences(&[Tone::Plain.of(unchanged)]));
                    bail!("already stopped")
                }
            };
        };
        if let Some(service) = Service::of_process(process.pid) {
            return stop_service(service);
        }
        let pid = process.pid.as_raw_pid();
        process.signal(Signal::TERM)?;
        while !process.ends_within(PROGRESS_EVERY)? {
            eprintln!("k0s (pid {pid}) is still stopping; waiting");
        }
        output::tell(|page| {
            page.sentences(&[
                Tone::Good.of(format!("Stopped k0s (pid {pid}).")),
                Tone::Plain
                    .of("Any pods keep running. To start k0s again, repeat the command that started it."),
            ]);
        });
        Ok(())
    }
}

fn stop_service(service: Service) -> anyhow::Result<()> {
    let bar = progress::waiting("stopping k0s");
    service.stop()?;
    drop(bar);
    output::tell(|page| {
        page.sentences(&[
            Tone::Good.of(format!("Stopped the service {}.", service.role.service_name())),
            Tone::Plain.of("Any pods keep running, and the service starts again at the next boot."),
        ]);
        page.next_steps(&[
            ("k0s start", "Start k0s again"),
            ("k0s reset", "Or delete k0s with its pods and data from this machine"),
        ]);
    });
    Ok(())
}
