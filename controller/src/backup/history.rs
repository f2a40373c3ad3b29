//! Reads a cluster's past from its backup target: the objects at an earlier time, and their changes. Blocks.
//!
//! `local` answers the same questions from the history that a controller keeps by default.

pub mod api_server;
mod census;
pub mod copy;
mod decoder;
pub mod local;
mod manager;
pub mod manifest;
mod names;
pub mod scratch;
mod served;
pub mod undo;

use std::collections::BTreeMap;
use std::fs::File;

use anyhow::Context;
use bytes::Bytes;
use jiff::Timestamp;
use kine_rs::bbolt::etcd::{SnapshotReader, TrailerPolicy};
use prost::Message;
use proto::mvccpb::event::EventType;
use proto::mvccpb::{Event, KeyValue};

use crate::backup::catalog::{Catalog, Choice};
use crate::backup::names::shown;
use crate::backup::reader::Reader;
use crate::backup::route::Point;
use crate::backup::{ETCD_SNAPSHOT, KEYS, unpack};
use crate::datastore::secrets::{KEYRING, Keyring, Seals};
pub use census::Census;
pub use decoder::Decoder;
pub use names::{Name, Selection};
pub use served::Served;

/// The values that the datastore had at one point in time.
pub struct State {
    pub values: BTreeMap<Name, Bytes>,
    pub keyring: Keyring,
    /// Time and revision of the last change that this state includes.
    pub reached: (Timestamp, i64),
}

pub struct Change {
    pub time: Timestamp,
    pub revision: i64,
    /// `created`, `changed` or `deleted`.
    pub verb: &'static str,
    pub name: Name,
    /// The program that made the change, or empty if the object does not say.
    pub manager: String,
}

/// The value of [`Change::verb`] for an event.
fn verb(event: &Event) -> &'static str {
    match event.r#type() {
        EventType::Delete => "deleted",
        EventType::Put if event.kv.as_ref().is_some_and(|pair| pair.version == 1) => "created",
        EventType::Put => "changed",
    }
}

/// Returns the wanted objects as they were at `point`. Only those objects are held in memory.
pub fn state(
    reader: &Reader,
    catalog: &Catalog,
    (point, choice): (Point, Choice<'_>),
    is_wanted: impl Fn(&Name) -> bool,
) -> anyhow::Result<State> {
    let (_, chain) = catalog.route(point, choice).context("cannot use the backup target")?;
    let archive = &chain.archive.file;
    let mut values = BTreeMap::new();
    let mut sealed = Vec::new();
    let mut take = |pair: KeyValue, is_deleted: bool| match Name::of(&pair.key).filter(&is_wanted) {
        Some(name) if is_deleted => drop(values.remove(&name)),
        Some(name) => drop(values.insert(name, Bytes::copy_from_slice(&pair.value))),
        None if pair.key == KEYRING && !is_deleted => sealed.push(pair.value.to_vec()),
        None => {}
    };
    let unpacked = scratch::directory()?;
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
    let seals = read_archive()
        .map_err(|error| reader.blame(error))
        .with_context(|| format!("cannot use {}", archive.name))?;
    drop(unpacked);
    let mut reached = Default::default();
    for revision in reader.replay(&chain, &mut reached) {
        for event in revision?.events {
            let is_deleted = event.r#type() == EventType::Delete;
            take(event.kv.unwrap_or_default(), is_deleted);
        }
    }
    // The keyring (the keys of the Secrets) is itself stored encrypted. Try all its stored versions, newest first, because a
    // rotation since the archive may have encrypted it with a new key (seal). If no version can be opened, only Secrets are unreadable.
    let keyring = sealed.iter().rev().find_map(|sealed| Some(seals.open(sealed).ok()?.0)).unwrap_or_default();
    Ok(State { values, keyring, reached })
}

/// Calls `visit` with each change of the chosen cluster since a time. Changes from a copy of the cluster are left out, unless
/// the user has chosen that copy's backups with `--series`.
pub fn changes(
    reader: &Reader,
    catalog: &Catalog,
    (since, choice): (Timestamp, Choice<'_>),
    selection: &Selection,
    mut visit: impl FnMut(Change) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let lineage =
        catalog.lineage(choice).map_err(anyhow::Error::msg).context("cannot use the backup target")?;
    let mut files: Vec<_> = match choice.series.and_then(|name| lineage.place_of(name)) {
        Some(place) => lineage.line(place).changes().map(|(file, _)| file).collect(),
        None => lineage
            .series
            .iter()
            .filter(|series| !series.is_rival)
            .flat_map(|series| &series.changes)
            .collect(),
    };
    anyhow::ensure!(
        !files.is_empty(),
        "the backup target has no record of individual changes: set spec.backup.continuous, or compare archives with `k0s history diff`"
    );
    files.retain(|file| file.time >= since);
    let mut last = BTreeMap::new();
    for (file, stored) in reader.download(files) {
        let revisions = stored
            .and_then(|stored| reader.decode(file, &stored))
            .with_context(|| format!("cannot use {}", file.file.name))?;
        let seen = last.entry(&file.series).or_insert(file.first - 1);
        if file.first > *seen + 1 {
            tracing::warn!(
                "the backup target lacks the revisions {} to {}. These changes were made before {}",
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
                let time = revision.time();
                let manager = manager::of(&pair.value, time);
                visit(Change { time, revision: revision.number(), verb: verb(event), name, manager })?;
            }
        }
        *seen = file.last.max(*seen);
    }
    Ok(())
}
