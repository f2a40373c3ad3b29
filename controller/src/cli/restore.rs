//! `k0s restore`.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::Args;
use worker::host::files::{self, Access};
use worker::host::paths::Paths;

use super::worker::STDIN;
use super::{LogFlags, PathFlags};
use crate::backup;

/// The configuration may have passwords.
const MODE: u32 = 0o600;

#[derive(Debug, Args)]
pub struct Restore {
    #[command(flatten)]
    paths: PathFlags,
    #[command(flatten)]
    logs: LogFlags,
    /// Archive of `k0s backup`; - is standard input
    #[arg(value_name = "FILE")]
    archive: PathBuf,
    /// New file for the configuration of the cluster; - is standard output [default: ./k0s_<time of the archive>.yaml, or standard output if
    /// the archive comes from standard input]
    #[arg(long, value_name = "FILE")]
    config_out: Option<PathBuf>,
}

impl Restore {
    pub fn run(self) -> anyhow::Result<()> {
        files::use_usual_umask();
        self.logs.install();
        let paths = Paths::resolve(self.paths.choices(), super::is_root())?;
        let archive: Box<dyn Read> = match self.archive.as_os_str() == STDIN {
            true => Box::new(std::io::stdin().lock()),
            false => Box::new(
                File::open(&self.archive)
                    .with_context(|| format!("cannot open {}", self.archive.display()))?,
            ),
        };
        let size = fs::metadata(&self.archive).ok().filter(|file| file.is_file()).map(|file| file.len());
        let bar = worker::host::progress::bytes("restoring", size);
        let restore = backup::Restore::prepare(bar.wrap_read(archive), &paths)?;
        drop(bar);
        let mut next = "k0s controller".to_owned();
        if let Some(configuration) = &restore.configuration {
            let file = self.config_out.unwrap_or_else(|| configuration_file(&self.archive));
            if file.as_os_str() == STDIN {
                super::print(
                    std::str::from_utf8(configuration).context("the configuration is not UTF-8 text")?,
                )?;
            } else {
                let file = std::path::absolute(&file).context("cannot find the working directory")?;
                save(&file, configuration)?;
                if file.is_file() {
                    next = format!("{next} --config {}", file.display());
                }
            }
        }
        restore.complete()?;
        eprintln!("restored the cluster to {}; start it with: {next}", paths.data_dir.display());
        Ok(())
    }
}

/// Writes the configuration, and destroys nothing: other content is refused, and a link, a pipe or a device is written through.
fn save(file: &Path, configuration: &[u8]) -> anyhow::Result<()> {
    let failed = || format!("cannot write the configuration to {}", file.display());
    let found = fs::metadata(file).ok();
    if let Some(found) = &found {
        let is_filled = found.is_file() && found.len() > 0;
        // A restore that is repeated finds its own file.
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
    format!("k0s_{}.yaml", stem.trim_start_matches("k0s_backup_")).into()
}

#[cfg(test)]
mod tests {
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
