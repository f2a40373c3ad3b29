//! Gathers the frames of a connection, so that one write to the socket sends all frames that are ready.
//!
//! A *turn* is one poll of the connection's future (`Turns::give`). hyper writes each frame of HTTP/2 separately. Here frames wait
//! until the connection's turn is over, or until they fill a buffer. A socket accepts one large write much faster than many small
//! writes, and its reader wakes up only once. Outside of turns, for example after an upgrade to another protocol, writes are not
//! buffered.
//!
//! The runtime polls a connection right after each task that has given the connection a reply. So a connection with several
//! requests in flight waits for one more turn, behind the tasks that are ready. The replies of one commit are then sent together.
//!
//! Bytes that a client does not read stay in the buffer. The budget for replies does not count these bytes, so
//! `KEPT_BYTES_MAX` limits them.

use crate::api::reply::PIECE_BYTES;
use crate::server::requests::Connection;
use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Most bytes that are buffered until the current poll of the connection (its turn) ends. A full buffer is written at once. The
/// buffer has room for one piece of a long reply, with its frame headers.
const WAITING_BYTES_MAX: usize = PIECE_BYTES + PIECE_BYTES / 16;
/// A connection delays its write by one more poll, to collect further replies, if it has at least `BUSY_REQUESTS_MIN` requests in
/// flight and has buffered fewer than `BUSY_BYTES_MAX` bytes. One request does not make a connection busy, because kube-apiserver
/// always has a watch on each connection.
const BUSY_REQUESTS_MIN: usize = 2;
const BUSY_BYTES_MAX: usize = 16 << 10;
/// Most bytes that may be buffered in total for clients that do not read. Above this limit, writes go directly to the stream.
const KEPT_BYTES_MAX: usize = 32 << 20;
static KEPT_BYTES: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// A spare buffer for the next connection that this thread polls, so that idle connections need no buffer of their own.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A connection's stream. It buffers the writes that are made during one poll of the connection (a turn).
pub struct Gathering<S>(Arc<Mutex<Gathered<S>>>);

/// Polls the connection that writes to a [`Gathering`] stream. Each poll is one turn.
pub struct Turns<S> {
    gathered: Arc<Mutex<Gathered<S>>>,
    connection: Arc<Connection>,
}

struct Gathered<S> {
    stream: S,
    waiting: Vec<u8>,
    /// Bytes of `waiting` that the stream has taken.
    written: usize,
    in_turn: bool,
    /// The bytes that this connection has added to `KEPT_BYTES`.
    kept: usize,
    /// An error from writing the buffer after a poll of the connection. The next operation on the stream returns this error.
    failed: Option<io::Error>,
}

pub fn gather<S>(stream: S, requests: Arc<Connection>) -> (Gathering<S>, Turns<S>) {
    let gathered =
        Gathered { stream, waiting: Vec::new(), written: 0, in_turn: false, kept: 0, failed: None };
    let gathered = Arc::new(Mutex::new(gathered));
    (Gathering(gathered.clone()), Turns { gathered, connection: requests })
}

impl<S: AsyncWrite + Unpin> Turns<S> {
    /// Runs a connection to its end, and writes the buffered frames after each poll.
    pub async fn give<F: Future>(&self, mut connection: Pin<&mut F>) -> F::Output {
        let mut has_waited = false;
        std::future::poll_fn(|context| {
            lock(&self.gathered).in_turn = true;
            let polled = connection.as_mut().poll(context);
            let mut gathered = lock(&self.gathered);
            gathered.in_turn = false;
            has_waited = !has_waited
                && polled.is_pending()
                && (1..BUSY_BYTES_MAX).contains(&gathered.waiting.len())
                && self.connection.requests() >= BUSY_REQUESTS_MIN;
            if has_waited {
                context.waker().wake_by_ref();
            } else if gathered.failed.is_none()
                && let Poll::Ready(Err(error)) = gathered.poll_out(context)
            {
                // Store the error and wake the connection only once, because the connection may not use its stream again for a while.
                gathered.failed = Some(error);
                // These bytes can't be sent any more.
                (gathered.waiting, gathered.written) = (Vec::new(), 0);
                context.waker().wake_by_ref();
            }
            gathered.count();
            polled
        })
        .await
    }
}

impl<S: AsyncWrite + Unpin> Gathered<S> {
    fn check(&mut self) -> io::Result<()> {
        self.failed.take().map_or(Ok(()), Err)
    }

    /// Writes the buffered bytes, and flushes the stream.
    fn poll_out(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_waiting(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_waiting(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.waiting.len() {
            let rest = &self.waiting[self.written..];
            match ready!(Pin::new(&mut self.stream).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
        }
        if self.written > 0 {
            self.written = 0;
            self.waiting.clear();
            SPARE.set(std::mem::take(&mut self.waiting));
        }
        Poll::Ready(Ok(()))
    }

    /// Updates `KEPT_BYTES` with this buffer's capacity.
    fn count(&mut self) {
        let kept = self.waiting.capacity();
        KEPT_BYTES.fetch_add(kept, Ordering::Relaxed);
        KEPT_BYTES.fetch_sub(std::mem::replace(&mut self.kept, kept), Ordering::Relaxed);
    }

    /// Gathers as many bytes as there is room for.
    fn keep(&mut self, pieces: &[io::IoSlice<'_>]) -> usize {
        if self.waiting.capacity() == 0 {
            self.waiting = SPARE.take();
        }
        let before = self.waiting.len();
        for piece in pieces {
            let room = WAITING_BYTES_MAX - self.waiting.len();
            self.waiting.extend_from_slice(&piece[..piece.len().min(room)]);
        }
        self.waiting.len() - before
    }
}

impl<S> Drop for Gathered<S> {
    fn drop(&mut self) {
        KEPT_BYTES.fetch_sub(self.kept, Ordering::Relaxed);
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Gathering<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut this = lock(&self.0);
        this.check()?;
        Pin::new(&mut this.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Gathering<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut this = lock(&self.0);
        this.check()?;
        let gathers = this.in_turn && KEPT_BYTES.load(Ordering::Relaxed) < KEPT_BYTES_MAX;
        if !gathers || this.waiting.len() == WAITING_BYTES_MAX {
            ready!(this.poll_waiting(context))?;
        }
        if !gathers {
            return Pin::new(&mut this.stream).poll_write_vectored(context, pieces);
        }
        Poll::Ready(Ok(this.keep(pieces)))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut this = lock(&self.0);
        this.check()?;
        if this.in_turn { Poll::Ready(Ok(())) } else { this.poll_out(context) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut this = lock(&self.0);
        ready!(this.poll_out(context))?;
        Pin::new(&mut this.stream).poll_shutdown(context)
    }
}

fn lock<S>(gathered: &Mutex<Gathered<S>>) -> MutexGuard<'_, Gathered<S>> {
    gathered.lock().expect("no holder of a stream panics")
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::pin::pin;
    use tokio::io::AsyncWriteExt;

    /// Records the length of each write. Accepts `room` bytes, then fails.
    #[derive(Default)]
    struct Socket {
        writes: Vec<usize>,
        room: usize,
    }

    impl AsyncRead for Socket {
        fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for Socket {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            let Some(room) = self.room.checked_sub(bytes.len()) else {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            };
            self.room = room;
            self.writes.push(bytes.len());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// A waker that counts its wake-ups.
    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl std::task::Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn all_writes_of_a_turn_are_one() {
        let (mut stream, turns) = gather(Socket { room: usize::MAX, ..Socket::default() }, Arc::default());
        let mut speak = pin!(async {
            for _ in 0..3 {
                stream.write_all(&[0; 100]).await.unwrap();
                stream.flush().await.unwrap();
            }
            tokio::task::yield_now().await;
            stream.write_all(&[0; 2 * WAITING_BYTES_MAX + 1]).await.unwrap();
        });
        let mut given = pin!(turns.give(speak.as_mut()));
        assert!(given.as_mut().now_or_never().is_none());
        assert_eq!(lock(&turns.gathered).stream.writes, [300]);
        given.now_or_never().unwrap();
        assert_eq!(lock(&turns.gathered).stream.writes, [300, WAITING_BYTES_MAX, WAITING_BYTES_MAX, 1]);
    }

    #[test]
    fn a_busy_connection_writes_after_every_second_turn() {
        let requests = Arc::new(Connection::default());
        let _in_flight = [requests.admit(), requests.admit()];
        let (mut stream, turns) = gather(Socket { room: usize::MAX, ..Socket::default() }, requests);
        let mut speak = pin!(async {
            for _ in 0..4 {
                stream.write_all(&[0; 100]).await.unwrap();
                tokio::task::yield_now().await;
            }
            stream.write_all(&[0; 1]).await.unwrap();
        });
        let mut given = pin!(turns.give(speak.as_mut()));
        while given.as_mut().now_or_never().is_none() {}
        assert_eq!(lock(&turns.gathered).stream.writes, [200, 200, 1]);
    }

    #[test]
    fn writes_outside_of_turns_go_through() {
        let (mut stream, turns) = gather(Socket { room: usize::MAX, ..Socket::default() }, Arc::default());
        for _ in 0..2 {
            stream.write_all(b"x").now_or_never().unwrap().unwrap();
        }
        assert_eq!(lock(&turns.gathered).stream.writes, [1, 1]);
    }

    #[test]
    fn a_failed_write_after_a_turn_is_reported_to_the_connection() {
        let (stream, turns) = gather(Socket::default(), Arc::default());
        let (mut reads, mut writes) = tokio::io::split(stream);
        let mut speak = pin!(async {
            writes.write_all(b"x").await.unwrap();
            tokio::io::AsyncReadExt::read_u8(&mut reads).await
        });
        let mut given = pin!(turns.give(speak.as_mut()));
        assert!(given.as_mut().now_or_never().is_none());
        let found = given.now_or_never().unwrap();
        assert_eq!(found.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }

    #[test]
    fn a_connection_that_does_not_read_is_woken_once_and_learns_it_from_a_flush() {
        let (mut stream, turns) = gather(Socket::default(), Arc::default());
        let mut idle_polls = 3;
        let mut speak = pin!(async {
            stream.write_all(b"x").await.unwrap();
            std::future::poll_fn(|_| {
                idle_polls -= 1;
                if idle_polls > 0 { Poll::Pending } else { Poll::Ready(()) }
            })
            .await;
            stream.flush().await
        });
        let woken = Arc::new(Woken::default());
        let waker = woken.clone().into();
        let mut context = Context::from_waker(&waker);
        let mut given = pin!(turns.give(speak.as_mut()));
        for _ in 0..2 {
            assert!(given.as_mut().poll(&mut context).is_pending());
        }
        assert!(matches!(given.as_mut().poll(&mut context), Poll::Ready(Err(_))));
        assert_eq!(woken.0.load(Ordering::Relaxed), 1);
    }
}
