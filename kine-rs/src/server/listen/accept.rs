//! Accepting connections: each listener has a loop, all of them share the slots for connections.
//!
//! While all slots are taken a new connection is closed at once, which its client sees, and connections that have been idle
//! since the last time this happened are asked to go. So a client that only opens connections can't keep others out for
//! long. An error of the listener itself is followed by a pause, never by an endless loop.

use super::bind::Bound;
use super::connection::ConnectionServer;
use raftstore::Socket;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

/// Pause of a listener after an error, such as too few file descriptors in the whole system.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The slots for client connections, shared by all listeners.
pub struct Slots {
    free: Arc<Semaphore>,
    total: usize,
    /// Wakes every connection, to ask whether it is idle.
    pub wanted: Notify,
    /// When that was done last, and the least time between two such wake-ups.
    asked: Mutex<Option<Instant>>,
    idle_max: Duration,
}

impl Slots {
    pub fn new(total: usize, idle_max: Duration) -> Arc<Self> {
        let free = Arc::new(Semaphore::new(total));
        Arc::new(Slots { free, total, wanted: Notify::new(), asked: Mutex::default(), idle_max })
    }

    /// A slot; `None`: there is none, and idle connections have been asked to go.
    fn take(&self) -> Option<OwnedSemaphorePermit> {
        let slot = self.free.clone().try_acquire_owned().ok();
        if slot.is_none() {
            self.ask_for_room();
        }
        slot
    }

    fn ask_for_room(&self) {
        let mut asked = self.asked.lock().expect("no holder of an instant panics");
        if asked.is_none_or(|asked| asked.elapsed() >= self.idle_max) {
            *asked = Some(Instant::now());
            let total = self.total;
            tracing::warn!(total, "too many connections: new ones are refused, idle ones are closed");
            self.wanted.notify_waiters();
        }
    }
}

/// Accepts connections of one listener until the server closes, and waits for those it has.
pub struct Accept {
    pub server: ConnectionServer,
    pub slots: Arc<Slots>,
}

impl Accept {
    pub async fn run(self, listener: Bound) {
        let mut closed = self.server.closed.clone();
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = accept(&listener) => match accepted {
                    Ok(accepted) => {
                        if let Some(slot) = self.slots.take() {
                            let server = self.server.clone();
                            connections.spawn(async move {
                                server.run(accepted).await;
                                drop(slot);
                            });
                        }
                    }
                    Err(error) if is_of_one_client(&error) => tracing::debug!(%error, "a client left at once"),
                    Err(error) => {
                        tracing::warn!(%error, "no connection can be accepted");
                        // Ends early when the server closes, which the next turn sees.
                        tokio::time::timeout(ERROR_PAUSE, is_true(&mut closed)).await.ok();
                    }
                },
                Some(finished) = connections.join_next() => drop(finished),
                () = is_true(&mut closed) => break,
            }
        }
        drop(listener);
        while connections.join_next().await.is_some() {}
    }
}

/// Waits for the flag; its sender outlives all who wait.
pub async fn is_true(flag: &mut watch::Receiver<bool>) {
    if flag.wait_for(|set| *set).await.is_err() {
        std::future::pending().await
    }
}

fn is_of_one_client(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, NotConnected};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset | NotConnected)
}

pub enum Accepted {
    Tcp(TcpStream, SocketAddr),
    Unix(UnixStream),
}

async fn accept(listener: &Bound) -> io::Result<Accepted> {
    match listener {
        Bound::Tcp(listener) => listener.accept().await.map(|(stream, remote)| Accepted::Tcp(stream, remote)),
        Bound::Unix(listener, _) => Ok(Accepted::Unix(listener.accept().await?.0)),
        Bound::Members(strangers) => match strangers.lock().await.recv().await {
            // From the runtime of the store to this one.
            Some(Socket::Tcp(stream)) => {
                let stream = TcpStream::from_std(stream.into_std()?)?;
                let remote = stream.peer_addr()?;
                Ok(Accepted::Tcp(stream, remote))
            }
            Some(Socket::Unix(stream)) => UnixStream::from_std(stream.into_std()?).map(Accepted::Unix),
            None => std::future::pending().await,
        },
    }
}
