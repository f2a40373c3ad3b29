//! Accepting connections: each listener has a loop, all of them share the slots for connections.
//!
//! While all slots are taken a new connection is closed at once, which its client sees, and connections that have been idle
//! since the last time this happened are asked to go. So a client that only opens connections can't keep others out for
//! long. An error of the listener itself is followed by a pause, never by an endless loop.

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

fn is_of_one_client(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, NotConnected};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset | NotConnected)
}

async fn accept(listener: &Bound) -> io::Result<Accepted> {
    match listener {
        Bound::Tcp(listener) => listener.accept().await.map(|(stream, remote)| Accepted::Tcp(stream, remote)),
        Bound::Unix(listener, _) | Bound::Lent(listener) => Ok(Accepted::Unix(listener.accept().await?.0)),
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
