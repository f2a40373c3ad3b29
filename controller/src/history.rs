//! The objects of a cluster at an earlier time, and their changes, read from the target of its backups. Blocks.

mod api_server;
mod decoder;
pub mod manifest;
mod names;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use anyhow::Context;
use bytes::Bytes;
use jiff::Timestamp;
use kine_rs::bbolt::etcd::{SnapshotReader, TrailerPolicy};
use prost::Message;
use proto::mvccpb::KeyValue;
use proto::mvccpb::event::EventType;

use crate::backup::catalog::{Catalog, Point};
use crate::backup::reader::Reader;
use crate::backup::{ETCD_SNAPSHOT, KEYS, unpack};
use crate::secrets::{KEYRING, Keyring, Seals};
pub use decoder::Decoder;
pub use names::{Name, Selection};

/// Stored values at one time.
pub struct State {
    pub values: BTreeMap<Name, Bytes>,
    pub keyring: Keyring,
    /// Time and revision of the last change that it has.
    pub reached: (Timestamp, i64),
}

pub struct Change {
    pub time: Timestamp,
    pub revision: i64,
    /// `created`, `changed` or `deleted`.
    pub verb: &'static str,
    pub name: Name,
}

/// The archive is unpacked below `scratch`. Memory is that of the selected objects.
pub fn state(
    reader: &Reader,
    catalog: &Catalog,
    (point, from): (Point, Option<&str>),
    selection: &Selection,
    scratch: &Path,
) -> anyhow::Result<State> {
    let chain = catalog.route(point, from).map_err(anyhow::Error::msg).context("cannot use the target")?;
    let (archive, mut values, mut sealed) = (&chain.archive.file, BTreeMap::new(), Vec::new());
    let mut take =
        |pair: KeyValue, is_deleted: bool| match Name::of(&pair.key).filter(|name| selection.has(name)) {
            Some(name) if is_deleted => drop(values.remove(&name)),
            Some(name) => drop(values.insert(name, Bytes::copy_from_slice(&pair.value))),
            None if pair.key == KEYRING && !is_deleted => sealed.push(pair.value.to_vec()),
            None => {}
        };
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let unpacked = tempfile::Builder::new().prefix("k0s-history-").permissions(private).tempdir_in(scratch);
    let unpacked = unpacked.with_context(|| {
        format!("cannot unpack an archive in {}: name another directory in TMPDIR", scratch.display())
    })?;
    let mut read_archive = || {
        unpack(reader.archive(archive)?, unpacked.path())?;
        let snapshot =
            SnapshotReader::open(File::open(unpacked.path().join(ETCD_SNAPSHOT))?, TrailerPolicy::Skipped)?;
        let mut records = snapshot.records();
        while let Some(record) = records.next()? {
            take(KeyValue::decode(record.value)?, record.key.tombstone);
        }
        anyhow::Ok(Seals::of(&unpacked.path().join(KEYS))?)
    };
    let seals = read_archive().with_context(|| format!("cannot use {}", archive.name))?;
    drop(unpacked);
    let mut reached = Default::default();
    for revision in reader.replay(&chain, point, &mut reached) {
        for event in revision?.events {
            let is_deleted = event.r#type() == EventType::Delete;
            take(event.kv.unwrap_or_default(), is_deleted);
        }
    }
    // Without it, only Secrets are missing. A rotation may have sealed the same keys anew since the archive.
    let keyring = sealed.iter().rev().find_map(|sealed| Some(seals.open(sealed).ok()?.0)).unwrap_or_default();
    Ok(State { values, keyring, reached })
}

/// Calls `visit` with each change since a time, in the cluster of the archive `from` or of the only one.
pub fn changes(
    reader: &Reader,
    catalog: &Catalog,
    (since, from): (Timestamp, Option<&str>),
    selection: &Selection,
    mut visit: impl FnMut(Change) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    use crate::backup::catalog::{cluster_of, shown};
    let cluster = cluster_of(
        &catalog.archives_of(from).map_err(anyhow::Error::msg).context("cannot use the target")?[0].series,
    );
    let mut files: Vec<_> =
        catalog.changes.iter().filter(|file| cluster_of(&file.series) == cluster).collect();
    anyhow::ensure!(
        !files.is_empty(),
        "the target has no changes: set spec.backup.continuous, or compare archives with `k0s history diff`"
    );
    files.retain(|file| file.time >= since);
    files.sort_by_key(|file| (file.time, file.first));
    let mut last = BTreeMap::new();
    for (file, stored) in reader.download(files) {
        let revisions = stored
            .and_then(|stored| reader.decode(file, &stored))
            .with_context(|| format!("cannot use {}", file.file.name))?;
        let seen = last.entry(&file.series).or_insert(file.first - 1);
        if file.first > *seen + 1 {
            tracing::warn!(
                "the target lacks the revisions {} to {}, from before {}",
                *seen + 1,
                file.first - 1,
                shown(file.time)
            );
        }
        for revision in
            revisions.iter().filter(|revision| revision.number() > *seen && revision.time() >= since)
        {
            for (event, pair) in revision.events.iter().filter_map(|event| Some((event, event.kv.as_ref()?)))
            {
                let Some(name) = Name::of(&pair.key).filter(|name| selection.has(name)) else { continue };
                let verb = match event.r#type() {
                    EventType::Delete => "deleted",
                    EventType::Put if pair.version == 1 => "created",
                    EventType::Put => "changed",
                };
                visit(Change { time: revision.time(), revision: revision.number(), verb, name })?;
            }
        }
        *seen = file.last.max(*seen);
    }
    Ok(())
}
