//! HTTPS server code shared by the join API, the metrics port and the upgrade relay: listening, connection limits and HTTP.
//! `client` has the HTTP client for servers outside the cluster.

pub(crate) mod client;
#[cfg(test)]
pub mod mock;

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use hyper::body::{Body, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tower::BoxError;

pub use client::client;

const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);
const HEADER_WITHIN: Duration = Duration::from_secs(5);

/// Listens on `address`, or on all addresses of this machine if it is `None`.
pub async fn listen(address: Option<IpAddr>, port: u16) -> io::Result<TcpListener> {
    let bound = match TcpListener::bind((address.unwrap_or(Ipv6Addr::UNSPECIFIED.into()), port)).await {
        // Assume that this machine has no IPv6, and fall back to IPv4.
        Err(error) if address.is_none() && error.kind() != io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await
        }
        bound => bound,
    };
    bound.map_err(|error| worker::host::ports::name_holder(error, address, port))
}

pub async fn handshake(stream: TcpStream, tls: ServerConfig) -> Result<TlsStream<TcpStream>, BoxError> {
    Ok(tokio::time::timeout(HANDSHAKE_WITHIN, TlsAcceptor::from(Arc::new(tls)).accept(stream)).await??)
}

/// Answers one request, then closes the connection.
pub async fn answer_once<B: Body<Error: Into<BoxError>> + 'static, Answer: Future<Output = Response<B>>>(
    stream: TlsStream<TcpStream>,
    answer: impl Fn(Request<Incoming>) -> Answer,
) -> Result<(), BoxError> {
    let service = service_fn(|request| answer(request).map(Ok::<_, Infallible>));
    hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_WITHIN)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service)
        .await?;
    Ok(())
}

/// Limits the number of connections from each client address.
#[derive(Clone)]
pub struct PerAddress {
    max: usize,
    counts: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// A guard that counts one connection against its address's limit until it is dropped.
pub struct Counted(PerAddress, IpAddr);

impl PerAddress {
    pub fn new(max: usize) -> PerAddress {
        PerAddress { max, counts: Arc::default() }
    }

    /// Counts a new connection, or returns `None` if the address already has too many.
    pub fn count(&self, address: IpAddr) -> Option<Counted> {
        let mut counts = self.counts.lock().expect("no holder of the count panics");
        let count = counts.entry(address).or_default();
        if *count >= self.max {
            return None;
        }
        *count += 1;
        Some(Counted(self.clone(), address))
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut counts = self.0.counts.lock().expect("no holder of the count panics");
        if let Some(count) = counts.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.1);
            }
        }
    }
}
