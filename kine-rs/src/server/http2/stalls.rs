//! Handles clients that do not read: a reply is ended if it has reserved memory and makes no progress for too long.
//!
//! A client can stop reading in two places. If it stops on one stream of an HTTP/2 connection, that stream is reset (`Tasks`). If
//! it stops on its socket, which blocks all streams, the connection is closed (`Draining`). Both checks apply only to replies
//! that have reserved memory. Watches and other streams have their own bounded queues, and may be read as slowly as the client
//! likes.

use crate::api::reply::{HeldReply, Progress};
use crate::server::requests::Connection;
use std::cell::Cell;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

tokio::task_local! {
    /// The reply that the current task has begun to send.
    static SENDING: Cell<Option<HeldReply>>;
}

/// Tells the current request's task that its response has reserved memory.
pub fn begin(held: &HeldReply) {
    // The gateway's HTTP/1 requests do not run in a task of `Tasks`. For these requests, only the socket is checked.
    SENDING.try_with(|sending| sending.set(Some(held.clone()))).ok();
}

/// Runs the task of each HTTP/2 request. If the reply stalls, drops the task, which resets the stream.
#[derive(Clone, Copy)]
pub struct Tasks {
    pub stall_max: Duration,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, request: F) {
        tokio::spawn(watched(request, self.stall_max));
    }
}

async fn watched(request: impl Future<Output = ()>, stall_max: Duration) {
    let mut request = pin!(request);
    let mut watch: Option<Watch> = None;
    std::future::poll_fn(|context| {
        let poll = || (request.as_mut().poll(context).is_ready(), SENDING.with(Cell::take));
        let (done, begun) = SENDING.sync_scope(Cell::new(None), poll);
        if done {
            return Poll::Ready(());
        }
        if let Some(held) = begun {
            watch = Some(Watch::new(held, stall_max));
        }
        match &mut watch {
            Some(watch) => watch.poll_stalled(context),
            None => Poll::Pending,
        }
    })
    .await;
}

/// Checks from time to time whether a reply has made progress.
struct Watch {
    held: HeldReply,
    seen: Progress,
    stall_max: Duration,
    look: Pin<Box<Sleep>>,
}

impl Watch {
    fn new(held: HeldReply, stall_max: Duration) -> Self {
        let seen = held.progress();
        Watch { held, seen, stall_max, look: Box::pin(tokio::time::sleep(stall_max)) }
    }

    /// Ready when pieces of the reply are queued in the connection, and none of them was sent during the last `stall_max`.
    fn poll_stalled(&mut self, context: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.look.as_mut().poll(context));
            let now = self.held.progress();
            if now.out > 0 && now.written == self.seen.written {
                tracing::debug!("resetting a stream: its client does not read the response");
                return Poll::Ready(());
            }
            self.seen = now;
            self.look.as_mut().reset(Instant::now() + self.stall_max);
        }
    }
}

/// A stream whose writes have a time limit. The limit applies only while one of the connection's replies holds reserved memory.
pub struct Draining<S> {
    stream: S,
    connection: Arc<Connection>,
    stall_max: Duration,
    /// The time since which a write has been blocked.
    since: Option<Instant>,
    /// True if a reply has held reserved memory while the write was blocked. That reply's HTTP/2 stream may have been reset since,
    /// but a part of the reply still waits to be written.
    has_held: bool,
    look: Option<Pin<Box<Sleep>>>,
}

impl<S> Draining<S> {
    pub fn new(stream: S, connection: Arc<Connection>, stall_max: Duration) -> Self {
        Draining { stream, connection, stall_max, since: None, has_held: false, look: None }
    }

    /// Returns the result of a write, which fails if it has waited for too long.
    fn watch<T>(&mut self, context: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            (self.since, self.has_held) = (None, false);
            return written;
        }
        self.has_held |= self.connection.is_holding();
        let until = *self.since.get_or_insert_with(Instant::now) + self.stall_max;
        let look = self.look.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(until)));
        while look.as_mut().poll(context).is_ready() {
            let now = Instant::now();
            if until <= now && self.has_held {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client does not read")));
            }
            look.as_mut().reset(until.max(now + self.stall_max));
        }
        Poll::Pending
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Draining<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Draining<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write(context, bytes);
        this.watch(context, written)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write_vectored(context, pieces);
        this.watch(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = Pin::new(&mut this.stream).poll_flush(context);
        this.watch(context, flushed)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}
