//! The program that runs in a check's pods: an echo server, and a client.
//!
//! Invariant: the format of arguments and results never changes, because a controller and a node may run different releases. The
//! client returns its results in its termination message, one line per target, so they arrive even if logs do not work.
//! A further line has the result of the module `names`, if the controller has asked for that DNS test.

pub(super) mod names;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::{join, join_all};
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use worker::host::{accept, dns};

use super::AGAIN_AFTER;
use crate::os::https;

pub const COMMAND: &str = "check-pod";
pub const PORT: u16 = 8080;
/// The line that the server writes to its log.
pub const GREETING: &str = "listening for k0s check";
pub const PASSED: &str = "ok";
pub const ONLY_SMALL: &str = "small packets arrive, but packets of the full MTU are lost";
const SILENT: &str = "no answer";
const CONNECTIONS_MAX: usize = 256;
const SEGMENT_BYTES_MAX: usize = 64 * 1024;
/// The client's total time, divided by this number, is the time limit for each step of an attempt.
const STEPS: u32 = 5;

pub async fn serve() -> io::Result<()> {
    let listener = https::listen(None, PORT).await?;
    println!("{GREETING}");
    let echo = |(mut stream, _): (TcpStream, SocketAddr)| async move {
        let (reader, mut writer) = stream.split();
        tokio::io::copy_buf(&mut BufReader::with_capacity(SEGMENT_BYTES_MAX, reader), &mut writer).await.ok();
    };
    accept::connections("server of the check", CONNECTIONS_MAX, || listener.accept(), echo).await;
    Ok(())
}

/// A target is `echo=ADDRESS:PORT`, `connect=ADDRESS:PORT`, or `dns=NAME` with an optional `@ADDRESS`.
pub async fn probe(targets: &[String], patience: Duration) -> String {
    let end = Instant::now() + patience;
    let repeat = async |target: &String| loop {
        match attempt(target, patience / STEPS).await {
            Ok(()) => return PASSED.to_owned(),
            Err(error) if Instant::now() + patience / STEPS > end => return error.to_string(),
            Err(_) => sleep(AGAIN_AFTER).await,
        }
    };
    let of_names = async {
        let domain = std::env::var(names::VARIABLE).ok()?;
        let settings = std::fs::read_to_string("/etc/resolv.conf").ok()?;
        timeout(patience, names::resolve(&settings, &domain)).await.ok()
    };
    let (mut lines, of_names) = join(join_all(targets.iter().map(repeat)), of_names).await;
    lines.extend(of_names);
    lines.join("\n")
}

async fn attempt(target: &str, within: Duration) -> io::Result<()> {
    let late = |text: &'static str| move |_| io::Error::other(text);
    let (kind, place) = target.split_once('=').ok_or(io::ErrorKind::InvalidInput)?;
    if kind == "dns" {
        let settings = std::fs::read_to_string("/etc/resolv.conf")?;
        let of_pod = settings.lines().find_map(|line| line.strip_prefix("nameserver ")).unwrap_or_default();
        let (name, server) = place.split_once('@').unwrap_or((place, of_pod));
        let server: IpAddr = server.trim().parse().map_err(io::Error::other)?;
        return dns::answers((server, 53).into(), name)
            .await
            .then_some(())
            .ok_or(io::Error::other(format!("no address from {server}")));
    }
    let mut stream = timeout(within, TcpStream::connect(place)).await.map_err(late(SILENT))??;
    if kind == "echo" {
        timeout(within, echo(&mut stream, 1)).await.map_err(late(SILENT))??;
        // Send exactly one TCP segment: the kernel passes longer writes through virtual links in one piece, whatever their MTU.
        let full = SockRef::from(&stream).tcp_mss()? as usize;
        timeout(within, echo(&mut stream, full)).await.map_err(late(ONLY_SMALL))??;
    }
    Ok(())
}

async fn echo(stream: &mut TcpStream, bytes: usize) -> io::Result<()> {
    let sent = Vec::from_iter(std::iter::repeat_with(rand::random::<u8>).take(bytes));
    let mut received = vec![0; bytes];
    stream.write_all(&sent).await?;
    stream.read_exact(&mut received).await?;
    if received == sent { Ok(()) } else { Err(io::Error::other("another program answers")) }
}
