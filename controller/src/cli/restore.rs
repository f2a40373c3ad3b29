//! `k0s restore`.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::Context;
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
    /// File for the configuration of the cluster; - is standard output [default: ./k0s_<time of the archive>.yaml, or standard output if
    /// the archive comes from standard input]
    #[arg(long, value_name = "FILE")]
    config_out: Option<PathBuf>,
}

impl Restore {
    pub fn run(self) -> anyhow::Result<()> {
        self.logs.install();
        let paths = Paths::resolve(self.paths.choices(), super::is_root())?;
        let archive: Box<dyn Read> = match self.archive.as_os_str() == STDIN {
            true => Box::new(std::io::stdin().lock()),
            false => Box::new(
                File::open(&self.archive)
                    .with_context(|| format!("cannot open {}", self.archive.display()))?,
            ),
        };
        let restore = backup::Restore::prepare(archive, &paths)?;
        let mut next = "k0s controller".to_owned();
        if let Some(configuration) = &restore.configuration {
            let file = self.config_out.unwrap_or_else(|| configuration_file(&self.archive));
            if file.as_os_str() == STDIN {
                super::print(
                    std::str::from_utf8(configuration).context("the configuration is not UTF-8 text")?,
                )?;
            } else {
                let file = std::path::absolute(&file).context("cannot find the working directory")?;
                files::replace(&file, configuration, Access::new(MODE))?;
                next = format!("{next} --config {}", file.display());
            }
        }
        restore.complete()?;
        eprintln!("restored the cluster to {}; start it with: {next}", paths.data_dir.display());
        Ok(())
    }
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
