//! Ports for the servers of tests.
//!
//! Invariant: no two running test processes get the same port, even while the server on that port is stopped. A process claims a
//! block of ports by binding an abstract Unix socket that is named after the block. The kernel releases the socket when the
//! process exits.

use std::net::{SocketAddr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixDatagram};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};

/// Ports of test servers. They are below the kernel's ephemeral range, so no outgoing connection can take a port first.
const PORTS: Range<u16> = 20_000..32_000;
const BLOCK_PORTS: u16 = 20;
const BLOCKS: u16 = (PORTS.end - PORTS.start) / BLOCK_PORTS;

struct Claims {
    sockets: Vec<UnixDatagram>,
    /// Ports of the claimed blocks, in the order in which they are given out.
    ports: Vec<u16>,
    given: usize,
}

/// A port that is free on all addresses.
///
/// # Errors
/// When no port is free.
pub fn free_port() -> Result<u16> {
    static CLAIMS: Mutex<Claims> = Mutex::new(Claims { sockets: Vec::new(), ports: Vec::new(), given: 0 });
    let mut claims = CLAIMS.lock().unwrap_or_else(PoisonError::into_inner);
    let mut candidates = PORTS.map_while(|_| claims.next());
    candidates.find(|&port| TcpListener::bind(("0.0.0.0", port)).is_ok()).context("no port is free")
}

/// A free port on the loopback address.
pub fn free_address() -> SocketAddr {
    ([127, 0, 0, 1], free_port().expect("a free port")).into()
}

pub fn free_url() -> String {
    format!("http://{}", free_address())
}

impl Claims {
    fn next(&mut self) -> Option<u16> {
        // When a long run has claimed every block of ports, it reuses its ports from the first one on.
        if self.given == self.ports.len() && self.claim().is_none() {
            self.given = 0;
        }
        let port = *self.ports.get(self.given)?;
        self.given += 1;
        Some(port)
    }

    fn claim(&mut self) -> Option<()> {
        // Start at a random block, to avoid the ports of a test that has just exited. Its servers may still run for a moment.
        let start = rand::random_range(0..BLOCKS);
        let (first, socket) = (0..BLOCKS).find_map(|offset| {
            let first = PORTS.start + (start + offset) % BLOCKS * BLOCK_PORTS;
            let name = net::SocketAddr::from_abstract_name(format!("k0s-test-ports-{first}")).ok()?;
            Some((first, UnixDatagram::bind_addr(&name).ok()?))
        })?;
        self.sockets.push(socket);
        self.ports.extend(first..first + BLOCK_PORTS);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn two_processes_never_get_the_same_port() {
        let mut processes = [(); 2].map(|()| Claims { sockets: Vec::new(), ports: Vec::new(), given: 0 });
        let ports: BTreeSet<u16> = (0..2000).map(|turn| processes[turn % 2].next().unwrap()).collect();
        assert_eq!(ports.len(), 2000);
        assert!(ports.iter().all(|port| PORTS.contains(port)));
    }
}
