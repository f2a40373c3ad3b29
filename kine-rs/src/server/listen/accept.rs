//! Accepting connections. Each listener has its own loop, and all loops share one limit on connections (`slots`).
//!
//! While all slots are taken, a new connection is closed at once, so that its client notices. Connections that have been idle since
//! the slots last ran out are then asked to close. So a client that only opens connections cannot keep other clients out for long.
//! After an error of the listener itself, the loop pauses instead of spinning.

use super::bind::Bound;
use super::connection::{Accepted, ConnectionServer, is_true};
use super::slots::Slots;
use raftstore::Socket;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinSet;

/// Pause of a listener after an error, such as too few file descriptors in the whole system.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// Accepts the connections of one listener until the server closes, then waits for them to end.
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
                    Err(error) if is_of_one_client(&error) => tracing::debug!(%error, "a client disconnected immediately"),
                    Err(error) => {
                        tracing::warn!(%error, "no connection can be accepted");
                        // The pause ends early when the server closes, and the next iteration then leaves the loop.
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

fn is_of_one_client(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, NotConnected};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset | NotConnected)
}

async fn accept(listener: &Bound) -> io::Result<Accepted> {
    match listener {
        Bound::Tcp(listener) => listener.accept().await.map(|(stream, remote)| Accepted::Tcp(stream, remote)),
        Bound::Unix(listener, _) | Bound::Lent(listener) => Ok(Accepted::Unix(listener.accept().await?.0)),
        Bound::Members(strangers) => match strangers.lock().await.recv().await {
            // Move the socket from the raft group's runtime to this runtime.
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
