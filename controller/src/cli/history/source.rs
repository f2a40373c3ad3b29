//! Chooses where `k0s history` reads: in the target of continuous backups, or in this controller's local history.

use anyhow::ensure;
use jiff::Timestamp;
use tokio::runtime::Runtime;

use crate::backup::catalog::{Catalog, Choice, Detail};
use crate::backup::history::local::LocalHistory;
use crate::backup::history::{self, Change, Name, Selection, State};
use crate::backup::reader::Reader;
use crate::backup::route::Point;
use crate::cli::instance::Located;
use crate::cli::target::TargetFlags;
use crate::config::Source;

pub enum HistorySource<'a> {
    Target { reader: Reader, catalog: Catalog, choice: Choice<'a> },
    Local(LocalHistory),
}

impl<'a> HistorySource<'a> {
    pub fn open(
        target: Option<&str>,
        flags: &TargetFlags,
        choice: Choice<'a>,
        located: &Located,
    ) -> anyhow::Result<HistorySource<'a>> {
        let names_target = target.or(choice.archive).or(choice.series).is_some();
        if !names_target {
            let config = match &flags.config {
                Some(file) => located.config_of(&Source::File(file.clone()))?,
                None => located.config(&Source::Default)?,
            };
            // Prefer continuous backups: they have the same changes as the local history, and reach further back.
            let is_target_better =
                config.spec.backup.as_ref().is_some_and(|backup| backup.continuous || flags.config.is_some());
            if !is_target_better && LocalHistory::exists(&located.paths)? {
                return LocalHistory::open(&located.paths, crate::cli::runtime()?).map(HistorySource::Local);
            }
            ensure!(
                config.spec.backup.is_some() || located.paths.pki("ca.key").exists(),
                "{} is not the data directory of a controller: run this command on a controller, name its directory with \
                 --data-dir, or name a directory or s3://bucket/prefix with --target",
                located.paths.data_dir.display()
            );
            ensure!(
                config.spec.backup.is_some(),
                "the configuration has no spec.backup, and there is no local history in {}: on a controller, set \
                 spec.history.enabled to true and restart k0s, or name a directory or s3://bucket/prefix with --target",
                located.paths.data_dir.display()
            );
        }
        let (reader, catalog) = flags.open(target, located, Detail::EachFile)?;
        Ok(HistorySource::Target { reader, catalog, choice })
    }

    /// The name of this source in messages.
    pub fn name(&self) -> &'static str {
        match self {
            HistorySource::Target { .. } => "the backup target",
            HistorySource::Local(_) => "the local history",
        }
    }

    pub fn runtime(&self) -> &Runtime {
        match self {
            HistorySource::Target { reader, .. } => &reader.runtime,
            HistorySource::Local(local) => &local.runtime,
        }
    }

    /// The time of the oldest state.
    pub fn beginning(&self) -> anyhow::Result<Option<Timestamp>> {
        match self {
            HistorySource::Target { catalog, choice, .. } => {
                let archives = catalog.lineage(*choice).into_iter().flat_map(|lineage| lineage.archives());
                let mut chosen = archives
                    .filter(|(_, archive)| choice.archive.is_none_or(|name| archive.file.name == name));
                Ok(chosen.next().map(|(_, oldest)| oldest.time))
            }
            HistorySource::Local(local) => Ok(local.beginning()?.map(|(time, _)| time)),
        }
    }

    pub fn state(&self, point: Point, is_wanted: impl Fn(&Name) -> bool) -> anyhow::Result<State> {
        match self {
            HistorySource::Target { reader, catalog, choice } => {
                history::state(reader, catalog, (point, *choice), is_wanted)
            }
            HistorySource::Local(local) => local.state(point, is_wanted),
        }
    }

    pub fn changes(
        &self,
        since: Timestamp,
        selection: &Selection,
        visit: impl FnMut(Change) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        match self {
            HistorySource::Target { reader, catalog, choice } => {
                history::changes(reader, catalog, (since, *choice), selection, visit)
            }
            HistorySource::Local(local) => local.changes(since, selection, visit),
        }
    }
}
