//! Simulates a bad network link to a loopback port. The link has high latency or low bandwidth, or it fails silently.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{sleep, spawn};
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Sound,
    /// Adds this latency in each direction.
    Far(Duration),
    /// Limits each connection to this many bytes a second.
    Narrow(u32),
    /// Forwards this many more bytes and then nothing, so that the link can die in the middle of a message.
    Dying(usize),
}

/// A proxy to a port. Dropping the proxy closes its connections, and discards the data that it has not forwarded yet.
pub struct Link {
    port: u16,
    target: u16,
    condition: Arc<Mutex<Condition>>,
}

impl Link {
    pub fn to(target: u16) -> io::Result<Link> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let link = Link {
            port: listener.local_addr()?.port(),
            target,
            condition: Arc::new(Mutex::new(Condition::Sound)),
        };
        let condition = Arc::downgrade(&link.condition);
        spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| condition.strong_count() > 0) {
                let Ok(server) = TcpStream::connect(("127.0.0.1", target)) else { continue };
                let (client, server) = (Arc::new(client), Arc::new(server));
                for (from, to) in [(client.clone(), server.clone()), (server, client)] {
                    let condition = condition.clone();
                    spawn(move || pass(&from, &to, &condition).or_else(|| to.shutdown(Shutdown::Both).ok()));
                }
            }
        });
        Ok(link)
    }

    /// Returns the endpoint with the target's port replaced by this link's port.
    pub fn within(&self, endpoint: &str) -> String {
        endpoint.replace(&format!(":{}", self.target), &format!(":{}", self.port))
    }

    pub fn set(&self, condition: Condition) {
        *self.condition.lock().unwrap() = condition;
    }

    pub fn is_dead(&self) -> bool {
        *self.condition.lock().unwrap() == Condition::Dying(0)
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.condition = Arc::new(Mutex::new(Condition::Sound));
        // Wakes the listener.
        TcpStream::connect(("127.0.0.1", self.port)).ok();
    }
}

fn pass(mut from: &TcpStream, mut to: &TcpStream, condition: &Weak<Mutex<Condition>>) -> Option<()> {
    let mut buffer = vec![0; 64 << 10];
    to.set_nodelay(true).ok()?;
    loop {
        let read = from.read(&mut buffer).unwrap_or(0);
        let mut rest = &buffer[..read];
        loop {
            let (pause, bytes) = match &mut *condition.upgrade()?.lock().unwrap() {
                Condition::Dying(0) => (LOOK_EVERY, 0),
                _ if read == 0 => return None,
                _ if rest.is_empty() => break,
                Condition::Sound => (Duration::ZERO, rest.len()),
                Condition::Far(time) => (*time, rest.len()),
                Condition::Narrow(rate) => (Duration::from_secs(rest.len() as u64) / *rate, rest.len()),
                Condition::Dying(left) => {
                    (Duration::ZERO, std::mem::replace(left, left.saturating_sub(rest.len())).min(rest.len()))
                }
            };
            sleep(pause);
            to.write_all(&rest[..bytes]).ok()?;
            rest = &rest[bytes..];
        }
    }
}
