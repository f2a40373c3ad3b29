//! An HTTP/1.1 client that sends exactly what a test writes: one request on a connection of its own.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, Result};

use crate::wait::PATIENCE;

/// Headers that say nothing about the answer itself.
const HEADERS_LEFT_OUT: [&str; 4] = ["date:", "connection:", "transfer-encoding:", "content-length:"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    pub status: u16,
    /// Sorted `Name: value` lines as the server wrote them, without the headers in `HEADERS_LEFT_OUT`.
    pub headers: Vec<String>,
    pub body: String,
}

impl Answer {
    /// True if a header begins with this text, ignoring case.
    pub fn has_header(&self, start: &str) -> bool {
        self.headers.iter().any(|header| header.to_lowercase().starts_with(&start.to_lowercase()))
    }
}

pub fn get(address: SocketAddr, path: &str) -> Answer {
    ask(address, &head("GET", path), "")
}

pub fn post(address: SocketAddr, path: &str, body: &str) -> Answer {
    ask(address, &head("POST", path), body)
}

/// Sends a request and reads its answer. `head` is the request line and the headers, each ending in CRLF.
pub fn ask(address: SocketAddr, head: &str, body: &str) -> Answer {
    exchange(&mut connect(address).expect("the server listens"), head, body)
}

/// Like [`ask`], but on a connection that the caller has opened.
pub fn exchange(stream: &mut (impl Read + Write), head: &str, body: &str) -> Answer {
    send(stream, head, body).expect("the server reads the request");
    receive(stream).unwrap_or_else(|error| panic!("{error:#}"))
}

/// Sends a GET request without waiting. The caller reads the answer later, with [`receive`].
pub fn begin_get(address: SocketAddr, path: &str) -> TcpStream {
    let mut stream = connect(address).expect("the server listens");
    send(&mut stream, &head("GET", path), "").expect("the server reads the request");
    stream
}

/// Reads an answer until the server closes the connection.
///
/// # Errors
/// When the connection fails, or the answer is not HTTP.
pub fn receive(stream: &mut impl Read) -> Result<Answer> {
    let text = io::read_to_string(stream).context("read the answer")?;
    parse(&text).with_context(|| format!("the answer is not HTTP: {text:?}"))
}

/// Fetches `/metrics` without blocking the runtime.
///
/// # Errors
/// When the server does not answer.
pub async fn metrics(address: &str) -> Result<String> {
    let address = address.parse().context("an IP address and a port")?;
    let scrape = move || {
        let mut stream = connect(address).context("connect")?;
        send(&mut stream, &head("GET", "/metrics"), "").context("ask for metrics")?;
        Ok(receive(&mut stream)?.body)
    };
    tokio::task::spawn_blocking(scrape).await?
}

/// Sum of a metric over its labels; `None` if the server does not have it.
pub fn metric(address: SocketAddr, name: &str) -> Option<f64> {
    let page = get(address, "/metrics").body;
    let samples = page.lines().filter_map(|line| line.strip_prefix(name)?.rsplit_once(' '));
    let values = samples.filter(|(labels, _)| labels.is_empty() || labels.starts_with('{'));
    values.map(|(_, value)| value.parse::<f64>().expect("a number")).reduce(|sum, value| sum + value)
}

fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    Ok(stream)
}

fn head(method: &str, path: &str) -> String {
    format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\n")
}

/// Sends the request in a single write. With two writes, the second would fail if the server answered right after the headers and
/// closed the connection.
fn send(stream: &mut impl Write, head: &str, body: &str) -> io::Result<()> {
    let request = format!("{head}Connection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes())
}

fn parse(text: &str) -> Option<Answer> {
    let (head, body) = text.split_once("\r\n\r\n")?;
    let mut lines = head.lines();
    let status = lines.next()?.split(' ').nth(1)?.parse().ok()?;
    let is_kept = |line: &&str| !HEADERS_LEFT_OUT.iter().any(|name| line.to_lowercase().starts_with(name));
    let mut headers: Vec<String> = lines.filter(is_kept).map(str::to_owned).collect();
    headers.sort();
    let is_chunked = head.to_lowercase().contains("transfer-encoding: chunked");
    let body = if is_chunked { unchunked(body)? } else { body.to_owned() };
    Some(Answer { status, headers, body })
}

fn unchunked(mut body: &str) -> Option<String> {
    let mut whole = String::new();
    while let Some((size, rest)) = body.split_once("\r\n") {
        let (chunk, rest) = rest.split_at_checked(usize::from_str_radix(size, 16).ok()?)?;
        if chunk.is_empty() {
            break;
        }
        whole += chunk;
        body = rest.strip_prefix("\r\n")?;
    }
    Some(whole)
}
