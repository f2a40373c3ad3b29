//! What the ports of a controller that strangers can reach have in common.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex};

use tokio::net::TcpListener;

/// `None`: all addresses of this machine.
pub async fn listen(address: Option<IpAddr>, port: u16) -> io::Result<TcpListener> {
    match TcpListener::bind((address.unwrap_or(Ipv6Addr::UNSPECIFIED.into()), port)).await {
        // This machine has no IPv6.
        Err(error) if address.is_none() && error.kind() != io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await
        }
        bound => bound,
    }
}

/// Limits the connections of each address.
#[derive(Clone)]
pub struct PerAddress {
    max: usize,
    counts: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// A connection in the count of its address.
pub struct Counted(PerAddress, IpAddr);

impl PerAddress {
    pub fn new(max: usize) -> PerAddress {
        PerAddress { max, counts: Arc::default() }
    }

    /// `None` if the address has too many connections.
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
