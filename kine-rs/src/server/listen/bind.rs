//! Binding the configured listeners.

use super::tls::Acceptor;
use crate::config::{Listen, Listener, Serves};
use crate::os::{tcp_socket, unix_socket};
use crate::server::StartError;
use std::path::{Path, PathBuf};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{Mutex, mpsc};

/// A bound listener, with its encryption and its set of services.
pub struct BoundListener {
    pub bound: Bound,
    pub security: Security,
    pub serves: Serves,
}

/// Encryption of a listener.
#[derive(Clone)]
pub enum Security {
    Plain,
    Tls(Acceptor),
    /// Accepts both TLS and plain connections, and tells them apart by the client's first byte.
    Either(Acceptor),
}

pub enum Bound {
    Tcp(TcpListener),
    /// The socket file is removed when the listener is dropped.
    Unix(UnixListener, PathBuf),
    /// A clone of a listener that other code owns. The socket stays open when this clone is dropped.
    Lent(UnixListener),
    /// The raft group owns the listener, and passes on the connections of callers that are not members.
    Members(Mutex<mpsc::Receiver<raftstore::Socket>>),
}

/// Binds the listeners. Two listeners that differ only in TLS become one listener that accepts connections with and without TLS.
pub fn bind_all(mut wanted: Vec<Listener>, reuse_port: bool) -> Result<Vec<BoundListener>, StartError> {
    let mut listeners = Vec::new();
    while !wanted.is_empty() {
        let Listener { at, tls, serves } = wanted.remove(0);
        let shared = matches!(at, Listen::Tcp(address) if address.port() != 0);
        let is_twin = |other: &Listener| {
            shared && (&other.at, other.serves) == (&at, serves) && other.tls.is_some() != tls.is_some()
        };
        let twin = wanted.iter().position(is_twin).map(|twin| wanted.remove(twin));
        let security = match (tls, twin) {
            (None, None) => Security::Plain,
            (Some(tls), None) => Security::Tls(Acceptor::new(&tls)?),
            (Some(tls), Some(_)) | (None, Some(Listener { tls: Some(tls), .. })) => {
                Security::Either(Acceptor::new(&tls)?)
            }
            (None, Some(Listener { tls: None, .. })) => unreachable!("twins differ in TLS"),
        };
        let failed = |error| StartError::Listen { address: at.to_string(), error };
        let bound = match &at {
            Listen::Tcp(address) => {
                let listener = tcp_socket::bind(*address, reuse_port).and_then(TcpListener::from_std);
                Bound::Tcp(listener.map_err(failed)?)
            }
            Listen::Unix(path) => Bound::Unix(bind_unix(path).map_err(failed)?, path.clone()),
        };
        listeners.push(BoundListener { bound, security, serves });
    }
    Ok(listeners)
}

impl Drop for Bound {
    fn drop(&mut self) {
        if let Bound::Unix(_, path) = self
            && let Err(error) = std::fs::remove_file(&*path)
        {
            tracing::debug!(path = %path.display(), %error, "socket file was gone already");
        }
    }
}

fn bind_unix(path: &Path) -> std::io::Result<UnixListener> {
    let listener = unix_socket::bind(path)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}
