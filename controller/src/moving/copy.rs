//! The new store of a move. The leader fills it from a snapshot, and the other controllers open it. Its files are in a separate
//! directory until the switch.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt};
use kine_rs::backend::SqlHealth;
use kine_rs::bbolt::ReadAt;
use kine_rs::bbolt::etcd::{SnapshotReader, TrailerPolicy};
use kine_rs::config::Config;
use kine_rs::snapshot::{Restore, restore};
use prost::Message;
use proto::etcdserverpb::SnapshotRequest;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::mvccpb::KeyValue;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use super::files;
use super::site::Site;
use super::team::{Team, within};
use crate::datastore::InUse;
use crate::datastore::client::failed;
use crate::datastore::members::Place;
use crate::datastore::moves::Target;
use crate::datastore::store::{self, Store};
use crate::operation::move_record::{self, MoveRecord};
use crate::os::blocking::blocking;

const PIECE_WITHIN: Duration = Duration::from_secs(60);
/// The most pieces of a snapshot that are written in one batch. etcd sends pieces of 32 KiB.
const PIECES_MAX: usize = 32;

/// Owns the new store while it opens and afterwards. It outlives the future of `attempt`, which can be dropped at any point.
#[derive(Default)]
pub struct NewStore {
    opening: Option<JoinHandle<Result<Store>>>,
    pub open: Option<Store>,
    is_cancelled: Arc<AtomicBool>,
}

/// A snapshot on this machine's disk.
pub struct Snapshot {
    file: File,
    read_bytes: AtomicU64,
    progress: Box<dyn Fn(u64) + Send + Sync>,
    is_cancelled: Arc<AtomicBool>,
}

pub enum Origin {
    Snapshot(Snapshot),
    Group(Place),
    Existing,
}

impl NewStore {
    pub async fn download(&self, team: &Team<'_>, site: &Site, old: Channel, size: u64) -> Result<Snapshot> {
        let directory = files::of_copy(&site.paths)?.database_dir();
        let file = save(old, &directory, team.progress("taking a snapshot", size)).await?;
        let bytes = file.size()?;
        let progress = Box::new(team.progress("filling the new store", bytes));
        Ok(Snapshot {
            file,
            read_bytes: AtomicU64::new(0),
            progress,
            is_cancelled: self.is_cancelled.clone(),
        })
    }

    pub async fn open(
        &mut self,
        site: &Site,
        target: &Target,
        peer_port: u16,
        origin: Origin,
    ) -> Result<&Store> {
        let data = files::of_copy(&site.paths)?;
        let in_use = InUse::new(target.datastore(&site.spec.storage, &data)?, SqlHealth::default());
        let place = if let Origin::Group(place) = &origin { Some(place.clone()) } else { None };
        let endpoint =
            store::endpoint(&in_use, &site.options(place, in_use.health.clone()), &data, peer_port)?;
        let config = Config { endpoint: endpoint.clone(), ..site.base.clone() };
        let paths = site.paths.clone();
        self.opening = Some(tokio::spawn(async move {
            if let Origin::Snapshot(snapshot) = origin {
                let how = Restore { trailer: TrailerPolicy::Required, bump_revision: 0, keeps_alarms: false };
                blocking(move || restore(snapshot, &endpoint, how))
                    .await
                    .context("cannot fill the new store")?;
            }
            let store = Store::start(in_use, config, &paths).await.context("cannot open the new store")?;
            store.own().inspect(|(own, _)| own.lessor().set_mirror(true, Instant::now()));
            Ok(store)
        }));
        self.opened().await
    }

    pub async fn opened(&mut self) -> Result<&Store> {
        if let Some(opening) = &mut self.opening {
            let opened = opening.await;
            self.opening = None;
            self.open = Some(opened??);
        }
        self.open.as_ref().context("the new store is not open")
    }

    pub async fn close(&mut self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
        self.opened().await.ok();
        if let Some(mut store) = std::mem::take(self).open {
            store.stop().await;
        }
    }
}

/// Saves a snapshot of the store in an unnamed temporary file in `directory`.
pub async fn save(store: Channel, directory: &Path, progress: impl Fn(u64)) -> Result<File> {
    let unwritable = || format!("cannot write a snapshot to {}", directory.display());
    let mut file = tempfile::tempfile_in(directory).with_context(unwritable)?;
    let mut bytes = 0;
    let mut client = MaintenanceClient::new(store).max_decoding_message_size(usize::MAX);
    let replies = within(PIECE_WITHIN, "the snapshot did not begin", client.snapshot(SnapshotRequest {}))
        .await?
        .map_err(failed)?;
    let mut replies = replies.into_inner().try_ready_chunks(PIECES_MAX);
    while let Some(pieces) = within(PIECE_WITHIN, "the snapshot made no progress", replies.next()).await? {
        let pieces = pieces.map_err(|error| failed(error.1))?;
        bytes += pieces.iter().map(|piece| piece.blob.len() as u64).sum::<u64>();
        let write = move || pieces.iter().try_for_each(|piece| file.write_all(&piece.blob)).map(|()| file);
        file = blocking(write).await.with_context(unwritable)?;
        progress(bytes);
    }
    Ok(file)
}

impl Snapshot {
    /// Checks that the snapshot contains this move's record, and that the record says that the move is in flight. That record marks
    /// the copy as unfinished. The check can fail because a lagging member lacks the record, or because the move ended just before
    /// the snapshot. This call blocks.
    pub fn check_record(&self, id: u64) -> Result<()> {
        let reader = SnapshotReader::open(&self.file, TrailerPolicy::Skipped)?;
        let mut versions = reader.records();
        let mut last = None;
        while let Some(version) = versions.next()? {
            let pair = KeyValue::decode(version.value)?;
            if pair.key == move_record::KEY {
                last = serde_json::from_slice::<MoveRecord>(&pair.value).ok();
            }
        }
        ensure!(
            last.is_some_and(|record| record.id == id && record.state.is_in_flight()),
            "the snapshot of the old data was not taken during this move: repeat the command"
        );
        Ok(())
    }
}

impl ReadAt for Snapshot {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err(io::Error::other("the move has ended"));
        }
        // Halve the count, because the snapshot is read twice: once for its digest and once for its rows.
        (self.progress)(self.read_bytes.fetch_add(buffer.len() as u64, Ordering::Relaxed) / 2);
        self.file.read_exact_at(buffer, offset)
    }
}
