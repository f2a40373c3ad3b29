//! Transfers snapshots between members in checksummed chunks, and resumes a transfer after a broken connection.
//!
//! The sender keeps each chunk until the receiver has written it. So an interrupted transfer resumes where the receiver stopped,
//! as long as both processes keep running. Files are read and written on other threads, and the number of chunks in flight is
//! limited, so a transfer never holds up the store or the state machine.

use super::connection::{Channel, Connection, Frames, put_frame};
use super::{Arrival, Local, Remote};
use crate::event::Install;
use crate::machine::Position;
use crate::membership::Membership;
use crate::snapshot::{SnapshotSink, SnapshotSource};
use crate::state_machine::Measured;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};

/// Size of a chunk on the wire. A link that breaks often must be able to carry a whole chunk between two breaks.
const CHUNK_BYTES: usize = 128 << 10;

/// Limit on the chunks that have been sent but not confirmed yet.
const CHUNKS_IN_FLIGHT_MAX: usize = 32;

/// Time without a confirmed chunk after which an interrupted transfer is given up.
const INTERRUPTED_MAX: Duration = Duration::from_secs(45);
const PAUSE: Duration = Duration::from_millis(500);

/// First frame of a connection.
#[derive(Clone, PartialEq, prost::Message)]
struct Header {
    /// Identifies the transfer, and stays the same when the transfer is resumed.
    #[prost(uint64, tag = "1")]
    transfer: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    term: u64,
    #[prost(message, optional, tag = "4")]
    membership: Option<Membership>,
    /// Term of the leader that sends.
    #[prost(uint64, tag = "5")]
    leader_term: u64,
}

/// A snapshot to send.
pub struct Departure {
    pub transfer: u64,
    pub leader_term: u64,
    pub at: Position,
    pub source: Box<dyn SnapshotSource>,
}

/// A snapshot that has been received in part.
pub struct Partial {
    from: u64,
    transfer: u64,
    chunks: u64,
    /// Checksum over all chunks so far.
    checksum: u32,
    sink: Box<dyn SnapshotSink>,
}

/// Chunks that were read from the source and not confirmed.
struct Chunks {
    source: Option<Box<dyn SnapshotSource>>,
    /// Number of the first chunk in `kept`.
    first: u64,
    kept: VecDeque<Bytes>,
    /// When the last chunk was confirmed, or the transfer began.
    progressed_at: Instant,
    checksum: u32,
    ended: bool,
}

/// Counts a snapshot transfer as under way in the metrics, until this value is dropped.
struct UnderWay<F: Fn(i64) -> Measured> {
    local: Arc<Local>,
    measured: F,
}

impl<F: Fn(i64) -> Measured> UnderWay<F> {
    fn begin(local: &Arc<Local>, measured: F) -> Self {
        local.state_machine.observe(measured(1));
        UnderWay { local: Arc::clone(local), measured }
    }
}

impl<F: Fn(i64) -> Measured> Drop for UnderWay<F> {
    fn drop(&mut self) {
        self.local.state_machine.observe((self.measured)(-1));
    }
}

pub async fn send(remote: Remote, departure: Departure) {
    let to = remote.id;
    let _under_way = UnderWay::begin(&remote.local, |change| Measured::SnapshotsToSend { to, change });
    let started = Instant::now();
    let Departure { transfer, leader_term, at, source } = departure;
    let membership = Some((*at.membership).clone());
    let header = Header { transfer, index: at.index, term: at.term, membership, leader_term };
    let mut chunks = Chunks {
        source: Some(source),
        first: 0,
        kept: VecDeque::new(),
        progressed_at: started,
        checksum: 0,
        ended: false,
    };
    let mut result = Err(());
    let mut logged = None;
    while chunks.progressed_at.elapsed() < INTERRUPTED_MAX {
        let sent = match remote.connect(Channel::Snapshots).await {
            Ok(connection) => send_chunks(connection, &header, &mut chunks).await,
            Err(error) => Err(io::Error::other(error)),
        };
        match sent {
            Ok(()) => {
                result = Ok(());
                break;
            }
            Err(error) => {
                // `Unsupported` marks the errors that a retry cannot fix, unlike a broken connection.
                let is_final = error.kind() == ErrorKind::Unsupported;
                if logged.replace(chunks.first) != Some(chunks.first) || is_final {
                    tracing::warn!(member = format_args!("{:x}", remote.id), %error, "sending a snapshot was interrupted");
                }
                if is_final {
                    break;
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
    let (to, time, arrived) = (remote.id, started.elapsed(), result.is_ok());
    remote.local.state_machine.observe(Measured::SnapshotSent { to, time, arrived });
    let _ = remote.local.arrivals.send(Arrival::SnapshotSent { to: remote.id, result }).await;
}

async fn send_chunks(connection: Connection, header: &Header, chunks: &mut Chunks) -> io::Result<()> {
    let (reader, mut writer) = tokio::io::split(connection);
    let mut frames = Frames::new(reader);
    write(&mut writer, |buffer| header.encode(buffer).expect("the buffer grows")).await?;
    let mut next = confirmed(&mut frames).await?;
    chunks.forget(next)?;
    loop {
        // Chunks are numbered from zero. After the last chunk, an `END` frame carries the checksum of all chunks.
        while next < chunks.first + CHUNKS_IN_FLIGHT_MAX as u64 {
            let Some(chunk) = chunks.chunk(next).await? else { break };
            write(&mut writer, |buffer| {
                buffer.put_u8(CHUNK);
                buffer.put_slice(&chunk);
            })
            .await?;
            next += 1;
        }
        if chunks.ended && chunks.kept.is_empty() {
            let checksum = chunks.checksum;
            write(&mut writer, |buffer| {
                buffer.put_u8(END);
                buffer.put_u32(checksum);
            })
            .await?;
            // The receiver syncs the file before it confirms.
            return if confirmed(&mut frames).await? == u64::MAX {
                Ok(())
            } else {
                Err(ErrorKind::InvalidData.into())
            };
        }
        let count = confirmed(&mut frames).await?;
        chunks.forget(count)?;
    }
}

const CHUNK: u8 = 1;
const END: u8 = 2;

impl Chunks {
    /// Returns the chunk with this number, reading it from the source if necessary. Returns `None` at the end of the source.
    async fn chunk(&mut self, number: u64) -> io::Result<Option<Bytes>> {
        if let Some(chunk) = self.kept.get((number - self.first) as usize) {
            return Ok(Some(chunk.clone()));
        }
        let Some(mut source) = self.source.take().filter(|_| !self.ended) else { return Ok(None) };
        let read = tokio::task::spawn_blocking(move || (source.next(), source)).await;
        let (chunk, source) = read.map_err(io::Error::other)?;
        self.source = Some(source);
        // A source that fails can't be read again from the same place.
        let Some(chunk) = chunk.map_err(|error| io::Error::new(ErrorKind::Unsupported, error))? else {
            self.ended = true;
            return Ok(None);
        };
        self.checksum = crc32c::crc32c_append(self.checksum, &chunk);
        self.kept.extend(chunk.chunks(CHUNK_BYTES).map(|part| chunk.slice_ref(part)));
        Ok(self.kept.get((number - self.first) as usize).cloned())
    }

    /// Forgets the first `count` chunks of the snapshot, which the receiver has written.
    fn forget(&mut self, count: u64) -> io::Result<()> {
        if count < self.first || count > self.first + self.kept.len() as u64 {
            return Err(io::Error::new(
                ErrorKind::Unsupported,
                "the receiver has lost the beginning of the snapshot",
            ));
        }
        self.kept.drain(..(count - self.first) as usize);
        if std::mem::replace(&mut self.first, count) < count {
            self.progressed_at = Instant::now();
        }
        Ok(())
    }
}

async fn write(writer: &mut WriteHalf<Connection>, content: impl FnOnce(&mut BytesMut)) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    put_frame(&mut buffer, content);
    writer.write_all_buf(&mut buffer).await?;
    writer.flush().await
}

/// Reads the number of chunks that the receiver has written. It is `u64::MAX` when the receiver has the whole snapshot.
async fn confirmed(frames: &mut Frames<ReadHalf<Connection>>) -> io::Result<u64> {
    let mut frame = frames.next().await?;
    if frame.len() == 8 { Ok(frame.get_u64()) } else { Err(ErrorKind::InvalidData.into()) }
}

/// Receives a snapshot, or the rest of an interrupted one.
pub async fn receive(local: &Arc<Local>, from: u64, connection: Connection) -> io::Result<()> {
    let _under_way = UnderWay::begin(local, |change| Measured::SnapshotsToReceive { from, change });
    let started = Instant::now();
    let (reader, mut writer) = tokio::io::split(connection);
    let mut frames = Frames::new(reader);
    let header = Header::decode(frames.next().await?)?;
    if local.snapshot_term.fetch_max(header.leader_term, Ordering::Relaxed) > header.leader_term {
        return Err(io::Error::other(
            "the snapshot is refused, because a newer leader has already sent a snapshot",
        ));
    }
    // The sender may have abandoned an earlier connection that still looks open here. End that connection. Its task then leaves
    // the part of the snapshot that it has received in `local.partial`.
    local.snapshot_connected.send_replace(());
    let mut replaced = local.snapshot_connected.subscribe();
    let mut interrupted = local.partial.lock().await;
    let known =
        interrupted.take().filter(|partial| (partial.from, partial.transfer) == (from, header.transfer));
    let mut partial = match known {
        Some(partial) => partial,
        None => {
            let state_machine = Arc::clone(&local.state_machine);
            let sink = tokio::task::spawn_blocking(move || state_machine.receive_snapshot()).await;
            let sink = sink.map_err(io::Error::other)??;
            Partial { from, transfer: header.transfer, chunks: 0, checksum: 0, sink }
        }
    };
    loop {
        let chunks = partial.chunks;
        let next = async {
            write(&mut writer, |buffer| buffer.put_u64(chunks)).await?;
            frames.next().await
        };
        let next = tokio::select! {
            next = next => next,
            _ = replaced.changed() => Err(io::Error::other("this snapshot transfer was replaced by a transfer on a newer connection")),
        };
        let mut frame = match next {
            Ok(frame) if !frame.is_empty() => frame,
            result => {
                *interrupted = Some(partial);
                return result.and(Err(ErrorKind::InvalidData.into()));
            }
        };
        if frame.get_u8() == CHUNK {
            partial = add(partial, frame).await?;
            continue;
        }
        if frame.len() != 4 || frame.get_u32() != partial.checksum {
            return Err(io::Error::new(ErrorKind::InvalidData, "the snapshot was damaged in transit"));
        }
        break;
    }
    drop(interrupted);
    let received = Instant::now();
    let mut snapshot = partial.sink;
    let finished = tokio::task::spawn_blocking(move || snapshot.finish().map(|()| snapshot)).await;
    let snapshot = finished.map_err(io::Error::other)??;
    let (time, sync) = (started.elapsed(), received.elapsed());
    local.state_machine.observe(Measured::SnapshotReceived { from, time, sync });
    let membership = Arc::new(header.membership.unwrap_or_default());
    let install = Install { index: header.index, term: header.term, membership, snapshot };
    let arrival = Arrival::Snapshot { from, term: header.leader_term, install };
    local.arrivals.send(arrival).await.map_err(|_| ErrorKind::BrokenPipe)?;
    write(&mut writer, |buffer| buffer.put_u64(u64::MAX)).await
}

async fn add(mut partial: Partial, chunk: Bytes) -> io::Result<Partial> {
    let written = tokio::task::spawn_blocking(move || {
        partial.checksum = crc32c::crc32c_append(partial.checksum, &chunk);
        partial.chunks += 1;
        partial.sink.write(&chunk).map(|()| partial)
    });
    written.await.map_err(io::Error::other)?
}
