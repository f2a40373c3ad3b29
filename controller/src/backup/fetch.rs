//! Prepares a restore from a [`Chain`]: an archive in a backup target, and the changes that follow it. Blocks.

use std::io::{self, Read, Seek};

use anyhow::Context;
use kine_rs::snapshot::Later;
use proto::mvccpb::KeyValue;
use worker::host::paths::Paths;
use worker::host::progress;

use super::files;
use super::lineage::{Lineage, Moment};
use super::names::{Archive, shown};
use super::reader::{Reader, is_damage};
use super::recorder::{SEND_AFTER, SEND_QUIET_AFTER};
use super::restore::{Destination, OfTarget, Restore, RestoreError};
use super::route::{Chain, Point};
use super::unpack::UnpackError;

/// Downloads the chain and prepares the restore. Also returns the time and the revision of the restored state.
pub fn fetch<'a>(
    reader: &Reader,
    lineage: &Lineage,
    chain: &Chain<'_>,
    destination: Destination<'a>,
) -> anyhow::Result<(Restore<'a>, Moment)> {
    let paths = destination.paths();
    let mut files = chain.files.map(|files| download(reader, files, paths)).transpose()?;
    let head = lineage.head().map(|head| head.series.clone()).unwrap_or_default();
    let rest = OfTarget {
        files: files.as_mut().map(|file| file as &mut dyn Read),
        highest_revision: lineage.highest_revision(),
        series: chain.series.to_owned(),
        head,
    };
    let file = &chain.archive.file;
    let mut reached = Moment::default();
    let bar = progress::bytes("restoring", Some(file.size));
    let failed = format!("cannot use {}", file.name);
    let archive = reader.archive(file).context(failed.clone())?;
    let of_files = chain.files.unwrap_or(chain.archive);
    let mut lacks_files = false;
    let announces_files = |pair: &KeyValue| pair.key == files::KEY && pair.mod_revision > of_files.revision;
    let mut later = reader
        .replay(chain, &mut reached)
        .inspect(|revision| {
            lacks_files |= revision
                .iter()
                .flat_map(|revision| &revision.events)
                .flat_map(|event| &event.kv)
                .any(announces_files);
        })
        .map(|revision| revision.map(|revision| Later { events: revision.events, leases: revision.leases }));
    let prepared = Restore::of_target(bar.wrap_read(archive), &mut later, rest, destination);
    drop((later, bar));
    let restore = match (prepared, reader.interruption.take()) {
        (_, Some(error)) => Err(error).context(failed)?,
        (Err(error @ RestoreError::Unpack(UnpackError::Damaged(_))), _) => Err(error)
            .context(format!("{failed}; choose an older archive from `k0s backup list` with --archive"))?,
        (prepared, _) => prepared?,
    };
    if lacks_files {
        tracing::warn!(
            "the target lacks the newest configuration and manifests, so the restore uses the ones from {}",
            shown(of_files.time)
        );
    }
    let idle = if chain.changes.is_empty() { SEND_AFTER } else { SEND_QUIET_AFTER };
    if matches!(chain.point, Point::Time(time) if time > chain.end().0 + idle) {
        tracing::warn!(
            "the backup target has no saved changes between {} and the requested time",
            shown(reached.0)
        );
    }
    Ok((restore, reached))
}

/// Downloads the archive that has the newer configuration and manifests. It goes to a temporary file, so that its download does
/// not have to stay open while the main archive is downloaded.
fn download(reader: &Reader, files: &Archive, paths: &Paths) -> anyhow::Result<std::fs::File> {
    let made = std::fs::create_dir_all(&paths.data_dir).and_then(|()| tempfile::tempfile_in(&paths.data_dir));
    let mut copy = made.with_context(|| format!("cannot write to {}", paths.data_dir.display()))?;
    if let Err(error) = reader.archive(&files.file).and_then(|mut content| io::copy(&mut content, &mut copy))
    {
        let way_out = if is_damage(&error) {
            ". To restore with the earlier configuration and manifests, remove this file from the backup target"
        } else {
            ""
        };
        anyhow::bail!("cannot use {}: {error}{way_out}", files.file.name);
    }
    copy.rewind()?;
    Ok(copy)
}
