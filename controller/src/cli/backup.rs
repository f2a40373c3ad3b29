//! `k0s backup`.

mod drill;
mod inspect;
mod orders;

use std::fs::{self, File};
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use time::OffsetDateTime;
use time::macros::format_description;
use worker::host::files::{self, Access, Owner};

use super::witness::Witness;
use super::worker::STDIN;
use super::{LogFlags, PathFlags, instance, status};
use crate::backup::{self, BackupError};
use crate::config::{HostAddresses, Source};

const MODE: u32 = 0o600;

#[derive(Debug, Args)]
pub struct Backup {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
    /// Directory for the archive, or the bucket of spec.backup; - writes it to standard output
    #[arg(long, value_name = "DIR", default_value = ".")]
    save_path: PathBuf,
    /// Back up this controller's data even if it cannot reach a majority of the members. The newest writes may then be missing
    #[arg(long)]
    without_quorum: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Inspect(inspect::Inspect),
    /// Test a backup: restore it into a temporary directory, and read every object through an isolated API server
    Drill(drill::Drill),
    #[command(flatten)]
    Order(orders::Order),
}

impl Backup {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        if let Some(command) = self.command {
            let located = instance::locate(self.paths.choices())?;
            return match command {
                Command::Inspect(command) => command.run(&located),
                Command::Drill(command) => command.run(located),
                Command::Order(command) => command.run(&located),
            };
        }
        if let Some(bucket) = self.save_path.to_str().filter(|path| path.starts_with("s3://")) {
            return orders::save_to(bucket, &instance::locate(self.paths.choices())?);
        }
        let directory = self.save_path;
        let is_stdout = directory.as_os_str() == STDIN;
        ensure!(
            is_stdout || directory.is_dir(),
            "the save-path directory ({}) does not exist",
            directory.display()
        );
        let located = instance::locate(self.paths.choices())?;
        // Fail at once if k0s is not running.
        status::of(&located)?;
        if let Some(witness) = Witness::of(&located) {
            tracing::warn!(
                "this is a witness: its backup has all objects and keys, but not the configuration and manifests of the \
                 controllers. For a complete backup, run this command on {}",
                witness.controllers()
            );
        }
        let config = located.config(&Source::Default)?;
        let configuration = backup::saved_configuration(
            &config,
            &HostAddresses::detect()?,
            &located.paths.data_dir,
        )
        .context(
            "command 'k0s backup' does not support external etcd cluster: back up that etcd with etcdctl",
        )?;
        match super::runtime()?.block_on(backup::check_current(&located.paths)) {
            Err(error @ BackupError::NotCurrent(_)) if self.without_quorum => {
                tracing::warn!("the backup may lack the newest writes: {error}");
            }
            Err(error @ BackupError::NotCurrent(_)) => {
                return Err(error).context(
                    "no backup was taken: use another controller, or add --without-quorum to back up this \
                    controller's own data",
                );
            }
            checked => checked?,
        }
        if is_stdout {
            let stdout = std::io::stdout();
            ensure!(
                !stdout.is_terminal(),
                "refusing to write the archive to a terminal: use --save-path DIR"
            );
            let stdout = stdout.as_fd().try_clone_to_owned().context("cannot write to standard output")?;
            return Ok(backup::write(File::from(stdout), &located.paths, &configuration)?);
        }
        let path = directory.join(file_name(OffsetDateTime::now_utc()));
        let access = Access::owned_by(MODE, owner(&directory));
        files::replace_with(&path, access, |file| backup::write(file, &located.paths, &configuration))?;
        eprintln!("archive {} created successfully", path.display());
        Ok(())
    }
}

/// Returns the name that upstream gives to an archive taken at this time.
fn file_name(now: OffsetDateTime) -> String {
    let time = format_description!("[year]-[month]-[day]T[hour]_[minute]_[second]_[subsecond digits:3]Z");
    format!("k0s_backup_{}.tar.gz", now.format(&time).expect("a date has all of these parts"))
}

/// Returns the user who called k0s through sudo, if that user owns `directory`. The archive is given to that user, so that
/// k0sctl can read and download it.
fn owner(directory: &Path) -> Option<Owner> {
    let uid = std::env::var("SUDO_UID").ok()?.parse().ok()?;
    let is_theirs = fs::metadata(directory).is_ok_and(|found| found.uid() == uid);
    (super::is_root() && is_theirs).then_some(Owner { uid })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_has_upstreams_name() {
        let time = OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap();
        assert_eq!(file_name(time), "k0s_backup_2027-01-15T08_00_00_000Z.tar.gz");
    }
}
