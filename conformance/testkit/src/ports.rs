//! Ports for the servers of tests.

use anyhow::{Result, bail};
use std::net::TcpListener;
use std::ops::Range;
use std::sync::atomic::{AtomicU16, Ordering};

/// Ports of test servers: below those that the kernel gives to outgoing connections, which could take them before the server does.
const PORTS: Range<u16> = 20_000..32_000;

/// A port that is free on all addresses. No other caller in this process gets it.
///
/// # Errors
/// When the machine has none.
pub fn free_port() -> Result<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Test processes that run side by side begin at different places.
    let start = (std::process::id() as u16).wrapping_mul(7);
    for _ in PORTS {
        let offset = start.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % PORTS.len() as u16;
        let port = PORTS.start + offset;
        if TcpListener::bind(("0.0.0.0", port)).is_ok() {
            return Ok(port);
        }
    }
    bail!("no port is free")
}
