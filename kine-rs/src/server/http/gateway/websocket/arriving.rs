//! Memory of a WebSocket's messages while they arrive, reserved from the budget of requests.
//!
//! tungstenite reports a message only when it is complete. So this module counts the bytes that tungstenite reads from the
//! underlying stream between two messages. As for other requests, small messages reserve no memory. The connection ends if there is
//! no memory for a message, or if the client does not finish a message in time.

use crate::server::grpc::measured::Arrivals;
use crate::store::budget::{GrowingReserve, Share};
use bytes::Bytes;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Bytes of a control frame in addition to its payload: the frame header, and the mask that every client sends.
const CONTROL_BYTES: usize = 2 + 4;

/// The message that is arriving.
#[derive(Clone)]
pub struct Arriving {
    share: Share,
    stall_max: Duration,
    message: Arc<Mutex<Begun>>,
}

#[derive(Default)]
struct Begun {
    bytes: usize,
    covered: GrowingReserve,
    /// Number of the message on its connection.
    number: u64,
}

impl Arriving {
    pub fn new(arrivals: &Arrivals) -> Self {
        let (share, stall_max) = (arrivals.share.clone(), arrivals.stall_max);
        Arriving { share, stall_max, message: Arc::default() }
    }

    /// Wraps a stream and counts the bytes that are read from it.
    pub fn of<S>(&self, stream: S) -> Counted<S> {
        Counted { stream, arriving: self.clone() }
    }

    /// Wraps a complete message, so that its memory stays reserved until the message is dropped. Then starts counting the next
    /// message.
    pub fn whole(&self, message: Bytes) -> Bytes {
        let mut arrived = self.lock();
        let next = Begun { number: arrived.number + 1, ..Begun::default() };
        let Begun { covered, .. } = std::mem::replace(&mut *arrived, next);
        Bytes::from_owner(Whole { message, _covered: covered })
    }

    /// Subtracts the bytes of a control frame from the count, because such a frame is not part of any message.
    pub fn aside(&self, payload_bytes: usize) {
        let mut message = self.lock();
        message.bytes = message.bytes.saturating_sub(payload_bytes + CONTROL_BYTES);
    }

    /// Completes when a message that has reserved memory has been arriving for too long.
    pub async fn stalled(&self) {
        let mut seen = None;
        loop {
            tokio::time::sleep(self.stall_max).await;
            let now = self.counted();
            if now.is_some() && now == seen {
                return;
            }
            seen = now;
        }
    }

    /// Number of the message that is arriving, if that message has reserved memory.
    fn counted(&self) -> Option<u64> {
        let message = self.lock();
        message.covered.is_counted().then_some(message.number)
    }

    fn came(&self, bytes: usize) -> io::Result<()> {
        let mut message = self.lock();
        message.bytes += bytes;
        let bytes = message.bytes;
        message.covered.cover(&self.share, bytes).map_err(io::Error::other)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Begun> {
        self.message.lock().expect("no holder of a message panics")
    }
}

struct Whole {
    message: Bytes,
    _covered: GrowingReserve,
}

impl AsRef<[u8]> for Whole {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}

pub struct Counted<S> {
    stream: S,
    arriving: Arriving,
}

impl<S: AsyncRead + Unpin> AsyncRead for Counted<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        Poll::Ready(self.arriving.came(buffer.filled().len() - before))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Counted<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
