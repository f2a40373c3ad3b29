//! Reads a snapshot from a running store, as `etcdctl snapshot save` does, through a blocking interface. Called by
//! `controller`.

use crate::bbolt::Digest;
use crate::bbolt::etcd::{SnapshotReader, TrailerPolicy};
use bytes::Bytes;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;
use tokio::runtime::Runtime;
use tonic::Streaming;
use tonic::transport::Endpoint;

/// A snapshot that is being received. Reading it yields etcd's file, followed by its digest.
pub struct Arriving {
    runtime: Runtime,
    messages: Streaming<SnapshotResponse>,
    /// Bytes that were received but not read yet.
    blob: Bytes,
    len: u64,
    revision: Option<i64>,
    /// The whole snapshot, after `measure`.
    file: Option<File>,
}

impl Arriving {
    /// Requests a snapshot from the store at this Unix socket. A real etcd announces the snapshot's length differently from our
    /// store, so call `measure` for a snapshot from a real etcd.
    pub fn from_socket(socket: &Path) -> io::Result<Arriving> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let begin = async {
            let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()));
            let channel = endpoint.map_err(io::Error::other)?.connect().await.map_err(io::Error::other)?;
            let reply = MaintenanceClient::new(channel).snapshot(SnapshotRequest {}).await;
            let (headers, mut messages, _) = reply.map_err(io::Error::other)?.into_parts();
            let revision =
                headers.get(super::REVISION_HEADER).and_then(|text| text.to_str().ok()?.parse().ok());
            let first = messages.message().await.map_err(io::Error::other)?;
            Ok::<_, io::Error>((messages, first.unwrap_or_default(), revision))
        };
        let (messages, SnapshotResponse { remaining_bytes, blob, .. }, revision) = runtime.block_on(begin)?;
        let len = remaining_bytes + (blob.len() + size_of::<Digest>()) as u64;
        Ok(Arriving { runtime, messages, blob, len, revision, file: None })
    }

    /// Receives the whole snapshot into an empty file, to find its length and revision. This is needed for a snapshot from a
    /// real etcd.
    #[doc(hidden)]
    pub fn measure(&mut self, mut file: File) -> io::Result<()> {
        self.len = io::copy(self, &mut file)?;
        let snapshot = SnapshotReader::open(&file, TrailerPolicy::Skipped).map_err(io::Error::other)?;
        let (meta, mut records) = (&snapshot.image().meta, snapshot.records());
        self.revision = meta.scheduled_compact.max(meta.finished_compact).max(Some(1));
        while let Some(record) = records.next().map_err(io::Error::other)? {
            self.revision = self.revision.max(Some(record.key.main));
        }
        file.rewind()?;
        self.file = Some(file);
        Ok(())
    }

    /// The snapshot's revision. A real etcd and our earlier releases do not send the revision, so with those servers this is `None`
    /// until `measure` is called.
    pub fn revision(&self) -> Option<i64> {
        self.revision
    }

    /// Length of the whole file in bytes.
    pub fn file_len(&self) -> u64 {
        self.len
    }
}

impl Read for Arriving {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(file) = &mut self.file {
            return file.read(buffer);
        }
        while self.blob.is_empty() {
            match self.runtime.block_on(self.messages.message()).map_err(io::Error::other)? {
                Some(message) => self.blob = message.blob,
                None => return Ok(0),
            }
        }
        let read = self.blob.split_to(self.blob.len().min(buffer.len()));
        buffer[..read.len()].copy_from_slice(&read);
        Ok(read.len())
    }
}
