//! `k0s restore`.

mod in_place;
pub mod source;

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::Args;
use worker::host::files::{self, Access};
use worker::host::paths::{PathChoices, Paths};

use self::in_place::Controller;
use self::source::BackupSource;
use super::instance::argument;
use super::target::{ChoiceFlags, PointFlags, TargetFlags};
use super::worker::STDIN;
use super::{LogFlags, PathFlags};
use crate::backup;
use crate::backup::Destination;
use crate::backup::named::Outcome;
use crate::config::{document, release};
use crate::datastore::skew::Evidence;
use crate::machine::service::{Manager, Role, Service};
use crate::plan::KUBE_APISERVER;
use crate::plan::programs::Program;

/// The mode of the saved configuration, which may contain passwords.
const MODE: u32 = 0o600;

#[derive(Debug, Args)]
pub struct Restore {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
    /// An archive (- is standard input), or the directory or s3://bucket/prefix of scheduled backups [default with --config or --at: spec.backup.target]
    #[arg(value_name = "FILE|TARGET", required_unless_present_any = ["config", "identity", "at", "at_revision", "archive", "series", "rejoin"])]
    source: Option<PathBuf>,
    /// Restore over this machine's stopped cluster, and keep the old data until the restored cluster is ready. --config is then the
    /// configuration of the next start [default: that of the service, else that of the archive]
    #[arg(long)]
    replace: bool,
    /// Set this controller's data aside, so that it joins a restored cluster with a token at its next start. Run this on each of
    /// the other controllers
    #[arg(long, conflicts_with_all = ["source", "replace", "at", "at_revision", "archive", "series", "config_out"])]
    rejoin: bool,
    #[command(flatten)]
    point: PointFlags,
    #[command(flatten)]
    choice: ChoiceFlags,
    #[command(flatten)]
    target: TargetFlags,
    /// New file for the configuration of the cluster; - is standard output [default: ./k0s_<time of the archive>.yaml, or standard output if
    /// the archive comes from standard input]
    #[arg(long, value_name = "FILE")]
    config_out: Option<PathBuf>,
    /// Directory with the Kubernetes executables that the controller will run. Their version must be compatible with the backup
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

impl Restore {
    pub fn run(self) -> anyhow::Result<()> {
        files::use_usual_umask();
        self.logs.install();
        let choices = PathChoices { bin_dir: self.bin_dir.clone(), ..self.paths.clone().choices() };
        if self.rejoin {
            return Controller::find(choices)?.prepare_to_rejoin();
        }
        let replaced = self.replace.then(|| Controller::find(choices.clone())).transpose()?;
        let (paths, configured) = match &replaced {
            Some(controller) => {
                (controller.paths.clone(), controller.datastore(self.target.config.as_deref())?)
            }
            None => (Paths::resolve(choices, super::is_root())?, None),
        };
        let destination =
            if self.replace { Destination::Occupied(&paths) } else { Destination::Vacant(&paths) };
        // Create the directory, because `k0s reset` removes /etc/k0s, and a fresh machine lacks it.
        if let Some(directory) = self.config_out.as_deref().and_then(Path::parent) {
            fs::create_dir_all(directory)
                .with_context(|| format!("--config-out: cannot create {}", directory.display()))?;
        }
        let source = BackupSource {
            name: self.source.as_deref(),
            point: &self.point,
            choice: &self.choice,
            target: &self.target,
        };
        let (restore, archive) = source.prepare(destination, self.paths.clone().choices())?;
        if let Some(reason) = skew(&restore, &paths)? {
            bail!("nothing was restored: {reason}");
        }
        let mut flags = String::new();
        if let Some(origin) = restore.origin() {
            flags.extend(
                origin.flags.iter().flat_map(|flag| shlex::try_quote(flag)).map(|flag| format!(" {flag}")),
            );
            if origin.release != release::K0S {
                tracing::warn!(
                    "the cluster ran k0s {}, and this k0s binary is {}",
                    origin.release,
                    release::K0S
                );
            }
        }
        let given = self.paths.choices();
        for (flag, path) in [
            ("data-dir", given.data_dir.and(Some(&paths.data_dir))),
            ("run-dir", given.run_dir.and(Some(&paths.run_dir))),
            ("status-socket", given.status_socket.and(Some(&paths.status_socket))),
            ("bin-dir", paths.bin_dir.as_ref()),
        ] {
            flags.extend(path.map(|path| argument(flag, path)));
        }
        restore.configuration.iter().for_each(|configuration| advise_on_backups(configuration));
        // If this machine keeps its own configuration, write the archive's configuration only with --config-out.
        let is_wanted = configured.is_none() || self.config_out.is_some();
        if let Some(configuration) = restore.configuration.as_ref().filter(|_| is_wanted) {
            let file = self.config_out.unwrap_or_else(|| configuration_file(&archive));
            if file.as_os_str() == STDIN {
                super::print(
                    std::str::from_utf8(configuration).context("the configuration is not UTF-8 text")?,
                )?;
            } else {
                let file = std::path::absolute(&file).context("cannot find the working directory")?;
                save(&file, configuration)?;
                if file.is_file() && configured.is_none() {
                    flags += &argument("config", &file);
                }
            }
        }
        let outcomes = match &replaced {
            Some(controller) => {
                flags.extend(self.target.config.map(|file| argument("config", &file)));
                controller.replace(restore, configured)?
            }
            None => restore.complete_and_list()?,
        };
        for outcome in outcomes {
            match outcome {
                Outcome::Created(_) => eprintln!("{outcome}"),
                _ => tracing::warn!("{outcome}"),
            }
        }
        let of_service = replaced.and_then(|controller| controller.start_command());
        let next = of_service.clone().unwrap_or_else(|| format!("k0s controller{flags}"));
        eprintln!("restored the cluster to {}; start it with: {next}", paths.data_dir.display());
        if let Some(commands) = as_service(&flags).filter(|_| of_service.is_none()) {
            eprintln!(
                "that command runs in the foreground; to run k0s as a service instead, use: {commands}"
            );
        }
        Ok(())
    }
}

/// Returns the commands that run a controller with these flags as a service, if this machine can have that service.
fn as_service(flags: &str) -> Option<String> {
    Manager::detect().filter(|_| super::is_root())?;
    let force = match Service::installed().map(|service| service.role) {
        None => "",
        Some(Role::Controller) => " --force",
        Some(Role::Worker) => return None,
    };
    Some(format!("k0s install controller{force}{flags} && k0s start"))
}

/// Returns the reason why the kube-apiserver in `paths` must not run on the restored data, if their releases are incompatible.
pub fn skew(restore: &backup::Restore<'_>, paths: &Paths) -> anyhow::Result<Option<String>> {
    let Some(server) = super::runtime()?.block_on(Program::ask(paths, KUBE_APISERVER)) else {
        return Ok(None);
    };
    Ok(Evidence::in_files(&[restore.database()])?.refusal(&server))
}

fn advise_on_backups(configuration: &[u8]) {
    let documents = document::parse_all(configuration).unwrap_or_default();
    if documents.first().is_some_and(|root| root.pointer("/spec/backup").is_some()) {
        eprintln!(
            "unless this restore is only a test, run `k0s backup adopt` after you start k0s, so that the cluster continues its \
             scheduled backups"
        );
    }
}

/// Writes the configuration without destroying anything. An existing file with other content is refused. If `file` is a link, a
/// pipe or a character device, the configuration is written to it directly.
fn save(file: &Path, configuration: &[u8]) -> anyhow::Result<()> {
    let failed = || format!("cannot write the configuration to {}", file.display());
    let found = fs::metadata(file).ok();
    if let Some(found) = &found {
        let is_filled = found.is_file() && found.len() > 0;
        // Accept a file with the same content, because an earlier attempt at this restore may have written it.
        if is_filled
            && found.len() == configuration.len() as u64
            && fs::read(file).with_context(failed)? == configuration
        {
            return Ok(());
        }
        if is_filled || found.is_dir() || found.file_type().is_block_device() {
            bail!(
                "{} exists and is not the configuration of this archive, so nothing was restored: move it away, or name another file \
                 with --config-out",
                file.display()
            );
        }
    }
    if !file.is_symlink() && found.is_none_or(|found| found.is_file()) {
        return Ok(files::replace(file, configuration, Access::new(MODE))?);
    }
    let opened = File::options().append(true).create(true).mode(MODE).open(file);
    opened.and_then(|mut opened| opened.write_all(configuration)).with_context(failed)
}

/// Upstream's name for the configuration of an archive: `k0s_<time>.yaml`.
fn configuration_file(archive: &Path) -> PathBuf {
    if archive.as_os_str() == STDIN {
        return archive.to_owned();
    }
    let name = archive.file_name().unwrap_or_default().to_string_lossy();
    let stem = name.split('.').next().unwrap_or_default();
    format!("k0s_{}.yaml", stem.trim_start_matches("k0s_backup_").trim_start_matches("k0s_scheduled_")).into()
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn saving_the_configuration_destroys_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link, target, pipe] = ["file", "link", "target", "pipe"].map(|name| dir.path().join(name));
        for _ in 0..2 {
            save(&file, b"first").unwrap();
        }
        assert!(save(&file, b"other").unwrap_err().to_string().contains("--config-out"));
        assert_eq!(fs::read(&file).unwrap(), b"first");

        std::os::unix::fs::symlink(&target, &link).unwrap();
        save(&link, b"linked").unwrap();
        assert!(link.is_symlink() && fs::read(&target).unwrap() == b"linked");

        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU).unwrap();
        let mut reader = File::options().read(true).write(true).open(&pipe).unwrap();
        save(&pipe, b"piped").unwrap();
        assert!(fs::metadata(&pipe).unwrap().file_type().is_fifo());
        let mut read = [0; 5];
        reader.read_exact(&mut read).unwrap();
        assert_eq!(&read, b"piped");
    }

    #[test]
    fn configuration_is_named_after_the_archive() {
        for (archive, expected) in [
            ("/b/k0s_backup_2027-01-15T08_00_00_000Z.tar.gz", "k0s_2027-01-15T08_00_00_000Z.yaml"),
            ("k0s_backup.tar.gz", "k0s_k0s_backup.yaml"),
            ("-", "-"),
        ] {
            assert_eq!(configuration_file(Path::new(archive)), Path::new(expected));
        }
    }
}
