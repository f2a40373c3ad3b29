//! `cargo xtask proxy`: lets the cluster of `make run` pull images from any registry that this machine can reach.
//!
//! It is an HTTP proxy that listens in the cluster's network namespace and connects from the machine's own namespace. So the
//! machine's DNS servers, VPNs and proxy apply, and the machine needs no change: no forwarding, firewall rule or open port.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream, ToSocketAddrs};
use std::os::fd::AsFd;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustix::process::{Signal, set_parent_process_death_signal};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Limit on concurrent connections. Further connections wait.
const CONNECTIONS_MAX: usize = 64;
const HEAD_BYTES_MAX: u64 = 64 << 10;
const CONNECT_WITHIN: Duration = Duration::from_secs(10);
const SILENT_MAX: Duration = Duration::from_secs(600);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Serves until its parent exits.
pub fn run(dir: &Path, port: u16) -> Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let listener = thread::scope(|scope| scope.spawn(|| listen_on_host(dir, port)).join())
        .expect("it does not panic")?;
    thread::scope(|scope| {
        for _ in 0..CONNECTIONS_MAX {
            scope.spawn(|| {
                for client in listener.incoming().flatten() {
                    // Ignore errors: the client notices that its connection was closed, and reports that.
                    serve(&client, &variable).ok();
                }
            });
        }
    });
    Ok(())
}

/// Waits until the cluster's isolated host runs, moves the calling thread into its network namespace, and listens there.
fn listen_on_host(dir: &Path, port: u16) -> Result<TcpListener> {
    loop {
        let process = fs::read_to_string(dir.join("host/.work/process")).unwrap_or_default();
        if let Some(pid) = process.split_whitespace().nth(1) {
            let namespace =
                File::open(format!("/proc/{pid}/ns/net")).context("the cluster's host has exited")?;
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            return TcpListener::bind((Ipv4Addr::LOCALHOST, port))
                .with_context(|| format!("cannot listen on port {port}"));
        }
        thread::sleep(LOOK_EVERY);
    }
}

fn variable(name: &str) -> Option<String> {
    [name, &name.to_lowercase()]
        .into_iter()
        .find_map(|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
}

fn serve(mut client: &TcpStream, variable: &dyn Fn(&str) -> Option<String>) -> Result<()> {
    client.set_read_timeout(Some(SILENT_MAX))?;
    let mut input = BufReader::new(client);
    let lines = input.by_ref().take(HEAD_BYTES_MAX).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let (address, request) = route(&head, variable).context("not a request to a proxy")?;
    let server = match connect(&address) {
        Ok(server) => server,
        Err(error) => {
            return Ok(write!(
                client,
                "HTTP/1.1 502 cannot connect to {address}: {error}\r\nConnection: close\r\n\r\n"
            )?);
        }
    };
    server.set_read_timeout(Some(SILENT_MAX))?;
    match request {
        Some(request) => (&server).write_all(request.as_bytes())?,
        None => client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?,
    }
    thread::scope(|scope| {
        // A client may be silent during a long download, so pass on only a real end of its stream, not a read timeout.
        scope.spawn(|| io::copy(&mut input, &mut &server).and_then(|_| server.shutdown(Shutdown::Write)));
        Ok(io::copy(&mut &server, &mut client).and(client.shutdown(Shutdown::Both))?)
    })
}

/// Returns the address to connect to, and the request head to send there. The head is `None` for a direct tunnel to the server.
fn route(head: &[String], variable: &dyn Fn(&str) -> Option<String>) -> Option<(String, Option<String>)> {
    let (first, headers) = head.split_first()?;
    let (is_tunnel, target) = (first.starts_with("CONNECT "), first.split(' ').nth(1)?);
    let authority =
        |url: &str| url.trim_start_matches("http://").split('/').next().unwrap_or_default().to_owned();
    let with_port = |host: &str| {
        if host.contains(':') && !host.ends_with(']') { host.to_owned() } else { format!("{host}:80") }
    };
    let server = with_port(&authority(target));
    let is_direct =
        variable("NO_PROXY").is_some_and(|list| list.split(',').any(|entry| covers(entry.trim(), &server)));
    let proxy = variable(if is_tunnel { "HTTPS_PROXY" } else { "HTTP_PROXY" })
        .filter(|_| !is_direct)
        .map(|url| authority(&url));
    let (address, mut lines) = match proxy.as_deref().map(|proxy| proxy.rsplit_once('@').ok_or(proxy)) {
        None if is_tunnel => return Some((server, None)),
        None => (server, vec![first.replacen(&format!("http://{}", authority(target)), "", 1)]),
        Some(Err(host)) => (with_port(host), vec![first.clone()]),
        Some(Ok((login, host))) => {
            let login: Vec<u8> = percent_encoding::percent_decode_str(login).collect();
            (
                with_port(host),
                vec![first.clone(), format!("Proxy-Authorization: Basic {}", STANDARD.encode(login))],
            )
        }
    };
    lines.extend(headers.iter().filter(|header| !header.to_lowercase().starts_with("connection:")).cloned());
    // Close the connection after a plain request, because the next request on it could be for another server.
    lines.extend((!is_tunnel).then(|| "Connection: close".to_owned()));
    Some((address, Some(lines.join("\r\n") + "\r\n\r\n")))
}

/// True if an entry of `NO_PROXY` covers `host:port`: `*`, the host, a domain, or a range of IPv4 addresses.
fn covers(entry: &str, server: &str) -> bool {
    let (host, name) = (server.rsplit_once(':').unwrap_or_default().0, entry.trim_start_matches(['*', '.']));
    let is_in_range = || {
        let (network, bits) = entry.split_once('/')?;
        let different =
            network.parse::<Ipv4Addr>().ok()?.to_bits() ^ host.parse::<Ipv4Addr>().ok()?.to_bits();
        Some(different.leading_zeros() >= bits.parse().ok()?)
    };
    entry == "*"
        || [host, server].iter().any(|own| format!(".{own}").ends_with(&format!(".{name}")))
        || is_in_range() == Some(true)
}

fn connect(address: &str) -> io::Result<TcpStream> {
    let mut outcome = Err(io::ErrorKind::NotFound.into());
    for address in address.to_socket_addrs()? {
        outcome = outcome.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_WITHIN));
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_take_the_way_that_this_machine_would_choose() {
        let variable = |name: &str| match name {
            "HTTPS_PROXY" => Some("http://me:a%40b@proxy.test:3128/".to_owned()),
            "NO_PROXY" => Some(".inside.test, 192.0.2.0/24".to_owned()),
            _ => None,
        };
        let routed = |first: &str| route(&[format!("{first} HTTP/1.1")], &variable).unwrap();
        for direct in ["a.inside.test:443", "inside.test:443", "192.0.2.7:5000"] {
            assert_eq!(routed(&format!("CONNECT {direct}")), (direct.to_owned(), None));
        }
        let request = "CONNECT notinside.test:443 HTTP/1.1\r\nProxy-Authorization: Basic bWU6YUBi\r\n\r\n";
        assert_eq!(routed("CONNECT notinside.test:443"), ("proxy.test:3128".into(), Some(request.into())));
        let request = "GET /v2/ HTTP/1.1\r\nConnection: close\r\n\r\n";
        assert_eq!(routed("GET http://a.test/v2/"), ("a.test:80".into(), Some(request.into())));
    }

    #[test]
    fn a_tunnel_carries_both_directions_to_their_ends() {
        let [proxy, server] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let mut client = TcpStream::connect(proxy.local_addr().unwrap()).unwrap();
        write!(client, "CONNECT {} HTTP/1.1\r\n\r\nping", server.local_addr().unwrap()).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        thread::spawn(move || serve(&proxy.accept().unwrap().0, &|_| None));
        let mut accepted = server.accept().unwrap().0;
        assert_eq!(io::read_to_string(&accepted).unwrap(), "ping");
        accepted.write_all(b"pong").unwrap();
        drop(accepted);
        assert_eq!(io::read_to_string(client).unwrap(), "HTTP/1.1 200 OK\r\n\r\npong");
    }
}
