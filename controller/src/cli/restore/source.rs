//! Unpacks the backup that a command names: an archive, or a point in time in the target of scheduled backups.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use worker::host::paths::PathChoices;
use worker::host::progress;

use crate::backup::catalog::Detail;
use crate::backup::names::shown;
use crate::backup::{self, Destination};
use crate::cli::instance;
use crate::cli::target::{ChoiceFlags, PointFlags, TargetFlags};
use crate::cli::worker::STDIN;

pub struct BackupSource<'f> {
    /// The archive or the target. `None` means the target in the configuration.
    pub name: Option<&'f Path>,
    pub point: &'f PointFlags,
    pub choice: &'f ChoiceFlags,
    pub target: &'f TargetFlags,
}

impl BackupSource<'_> {
    /// Prepares the restore, and also returns the name of the archive. The directories in `choices` are used to find the
    /// configuration that has the bucket's settings.
    pub fn prepare<'a>(
        &self,
        destination: Destination<'a>,
        choices: PathChoices,
    ) -> anyhow::Result<(backup::Restore<'a>, PathBuf)> {
        match self.name.filter(|name| !name.is_dir() && !name.to_string_lossy().contains("://")) {
            Some(file) => Ok((self.of_file(file, destination)?, file.to_owned())),
            None => self.of_target(destination, choices),
        }
    }

    fn of_file<'a>(&self, file: &Path, destination: Destination<'a>) -> anyhow::Result<backup::Restore<'a>> {
        let choice = self.choice.choice();
        ensure!(
            self.point.at.is_none()
                && self.point.at_revision.is_none()
                && choice.archive.or(choice.series).is_none(),
            "--at, --at-revision, --archive and --series need the directory or the bucket of scheduled backups, and {} is neither",
            file.display()
        );
        let archive: Box<dyn Read> = match file.as_os_str() == STDIN {
            true => Box::new(std::io::stdin().lock()),
            false => Box::new(File::open(file).with_context(|| format!("cannot open {}", file.display()))?),
        };
        let size = fs::metadata(file).ok().filter(|file| file.is_file()).map(|file| file.len());
        let bar = progress::bytes("restoring", size);
        let archive = self.target.identities()?.open(bar.wrap_read(archive));
        Ok(backup::Restore::of_archive(
            archive.with_context(|| format!("cannot read {}", file.display()))?,
            destination,
        )?)
    }

    fn of_target<'a>(
        &self,
        destination: Destination<'a>,
        choices: PathChoices,
    ) -> anyhow::Result<(backup::Restore<'a>, PathBuf)> {
        let point = self.point.point()?;
        let given = self.name.map(|source| source.to_string_lossy());
        let (reader, catalog) =
            self.target.open(given.as_deref(), &instance::locate(choices)?, Detail::EachFile)?;
        let (lineage, chain) = catalog
            .route(point, self.choice.choice())
            .context("nothing was restored from the backup target")?;
        let (restore, reached) = backup::fetch(&reader, lineage, &chain, destination)?;
        eprintln!("restoring the cluster as it was at {}, revision {}", shown(reached.0), reached.1);
        Ok((restore, chain.files.unwrap_or(chain.archive).file.name.clone().into()))
    }
}
