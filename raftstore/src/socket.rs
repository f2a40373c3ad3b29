//! Addresses and sockets of members: TCP, and Unix sockets for members on one machine.

use rustix::net::{RecvFlags, recv};
use std::io;
use std::path::PathBuf;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// Address at which a member listens and the others reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// `HOST:PORT`
    Tcp(String),
    Unix(PathBuf),
}

impl Address {
    /// Parses a peer URL: `http://HOST:PORT` or `unix://PATH`, or `https` and `unixs` for TLS. The flag is true for TLS.
    pub fn parse(url: &str) -> Option<(Address, bool)> {
        let (scheme, rest) = url.split_once(':')?;
        let named = rest.strip_prefix("//");
        match scheme {
            "http" | "https" => {
                let address = named?.trim_end_matches('/');
                address.contains(':').then(|| (Address::Tcp(address.to_owned()), scheme == "https"))
            }
            "unix" | "unixs" => {
                let path = named.unwrap_or(rest);
                (!path.is_empty()).then(|| (Address::Unix(path.into()), scheme == "unixs"))
            }
            _ => None,
        }
    }
}

/// A bound socket on which the other members connect to this member.
#[derive(Debug)]
pub enum Listener {
    Tcp(std::net::TcpListener),
    Unix(std::os::unix::net::UnixListener),
}

impl Listener {
    pub fn try_clone(&self) -> io::Result<Listener> {
        match self {
            Listener::Tcp(listener) => listener.try_clone().map(Listener::Tcp),
            Listener::Unix(listener) => listener.try_clone().map(Listener::Unix),
        }
    }
}

/// A listener on the store's runtime.
pub enum Accepting {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Accepting {
    /// Must be called inside a Tokio runtime.
    pub fn new(listener: Listener) -> io::Result<Accepting> {
        match listener {
            Listener::Tcp(listener) => {
                listener.set_nonblocking(true)?;
                TcpListener::from_std(listener).map(Accepting::Tcp)
            }
            Listener::Unix(listener) => {
                listener.set_nonblocking(true)?;
                UnixListener::from_std(listener).map(Accepting::Unix)
            }
        }
    }

    pub async fn accept(&self) -> io::Result<Socket> {
        match self {
            Accepting::Tcp(listener) => listener.accept().await.map(|(stream, _)| Socket::Tcp(stream)),
            Accepting::Unix(listener) => listener.accept().await.map(|(stream, _)| Socket::Unix(stream)),
        }
    }
}

/// An accepted connection from which nothing has been read yet.
#[derive(Debug)]
pub enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Socket {
    /// Address of the other side, for messages.
    pub fn caller(&self) -> String {
        match self {
            Socket::Tcp(stream) => stream.peer_addr().map_or("unknown".into(), |address| address.to_string()),
            Socket::Unix(_) => "this machine".into(),
        }
    }

    /// Returns the first bytes without consuming them.
    pub async fn peek(&self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Socket::Tcp(stream) => stream.peek(bytes).await,
            Socket::Unix(stream) => {
                let peek = || Ok(recv(stream, &mut *bytes, RecvFlags::PEEK)?.0);
                stream.async_io(Interest::READABLE, peek).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_name_a_port_or_a_socket() {
        let tcp = |address: &str, is_secure| Some((Address::Tcp(address.to_owned()), is_secure));
        let unix = |path: &str, is_secure| Some((Address::Unix(path.into()), is_secure));
        for (url, expected) in [
            ("http://h:2380", tcp("h:2380", false)),
            ("https://[::1]:1/", tcp("[::1]:1", true)),
            ("unix://localhost:1", unix("localhost:1", false)),
            ("unixs:///run/a.sock", unix("/run/a.sock", true)),
            ("unix:a.sock", unix("a.sock", false)),
            ("http://h", None),
            ("http:h:1", None),
            ("unix://", None),
            ("h:1", None),
        ] {
            assert_eq!(Address::parse(url), expected, "{url}");
        }
    }
}
