//! One connection between two members: greeting, TLS, and frames.
//!
//! The greeting is not encrypted, and names the cluster, both members and the channel. So a stranger, a member of another
//! cluster, or a removed member is refused before it costs a TLS handshake. If the members use TLS, everything after the
//! greeting is encrypted, and the certificate must be allowed to speak for the member that the greeting names.
//!
//! A refusal is not authenticated, so any machine at a member's address can send it. Therefore it only ends the connection.
//! A member that is refused as removed checks that claim separately, see [`super::roster`].

use super::race;
use super::tls::{Tls, speaks_for};
use crate::socket::{Address, Socket};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use rustix::net::sockopt;
use rustls::CertificateError;
use rustls_pki_types::{CertificateDer, ServerName};
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Time limit for connecting, including the greeting and the TLS handshake.
pub const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

/// Largest frame. It holds one message with entries.
pub const FRAME_BYTES_MAX: usize = crate::log::ENTRY_BYTES_MAX + (2 << 20);

/// A connection is closed if sent data stays unacknowledged for this long. Otherwise the kernel retransmits ever more rarely, and
/// a member would stay cut off long after the network is back.
const LOST_AFTER: Duration = Duration::from_secs(3);

/// Idle time after which the kernel sends TCP keepalive probes.
const PROBED_AFTER: Duration = Duration::from_secs(10);

const MAGIC: &[u8; 8] = b"raftpeer";
const VERSION: u8 = 1;
const URL_BYTES_MAX: usize = 512;
/// Name in the certificate of a member behind a Unix socket, as in etcd.
const UNIX_HOST: &str = "localhost";

/// Purpose of a connection. Large transfers have connections of their own, so that they never delay heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Channel {
    Urgent = 1,
    Entries = 2,
    Requests = 3,
    Snapshots = 4,
    /// Asks for the list of members. It is open to machines that are not members yet, so its greeting needs no ids.
    Roster = 5,
}

impl Channel {
    fn from_number(number: u8) -> Option<Channel> {
        let all = [Channel::Urgent, Channel::Entries, Channel::Requests, Channel::Snapshots, Channel::Roster];
        all.into_iter().find(|channel| *channel as u8 == number)
    }
}

/// First bytes of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Greeting {
    pub channel: Channel,
    pub cluster: u64,
    pub from: u64,
    pub to: u64,
    /// Address at which the sender can be reached. The receiver may not know the sender yet, if one of them is new.
    pub url: String,
}

/// Answer to a greeting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("it belongs to another cluster")]
    OtherCluster = 1,
    #[error("the address belongs to a different member than expected")]
    OtherMember = 2,
    #[error("this member has been removed from the cluster")]
    Removed = 3,
    #[error("TLS mismatch: use https in all peer URLs, or in none")]
    Tls = 4,
    #[error("it is still starting")]
    Starting = 5,
}

const WELCOME: u8 = 0;

#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the member refuses the connection: {0}")]
    Refused(Refusal),
    #[error(
        "{0:?} is not the URL of a member: use http://HOST:PORT or unix://PATH (https:// or unixs:// for TLS)"
    )]
    Url(String),
    #[error("{0} needs TLS, but this member has no peer certificate")]
    NoTls(String),
    #[error(
        "{0} does not use TLS, but this member has a certificate: use https in all peer URLs, or in none"
    )]
    InTheClear(String),
    #[error("the peer's certificate belongs to a different member than expected")]
    Certificate,
    #[error(
        "client certificate authentication failed: the certificate has none of the names that are allowed for members"
    )]
    Name,
    #[error("it refuses this member's certificate (remote error: tls: {0})")]
    Alert(String),
    #[error("no answer within {} s", GREETING_TIMEOUT.as_secs())]
    Timeout,
}

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}
pub type Connection = Box<dyn Stream>;

/// Connects to the member at this URL.
pub async fn connect(url: &str, greeting: &Greeting, tls: Option<&Tls>) -> Result<Connection, ConnectError> {
    let connected = tokio::time::timeout(GREETING_TIMEOUT, connect_now(url, greeting, tls)).await;
    connected.map_err(|_| ConnectError::Timeout)?
}

async fn connect_now(url: &str, greeting: &Greeting, tls: Option<&Tls>) -> Result<Connection, ConnectError> {
    let invalid = || ConnectError::Url(url.to_owned());
    let (address, is_secure) = Address::parse(url).ok_or_else(invalid)?;
    let secured = |host: &str| match tls {
        None if !is_secure => Ok(None),
        // Never connect in the clear, because the URL may come from a greeting, which any machine on the path can alter.
        Some(_) if !is_secure => Err(ConnectError::InTheClear(url.to_owned())),
        None => Err(ConnectError::NoTls(url.to_owned())),
        Some(tls) => {
            let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
            name.map(|name| Some((tls, name))).map_err(|_| invalid())
        }
    };
    match address {
        Address::Tcp(address) => {
            let secured = secured(address.rsplit_once(':').map_or("", |(host, _)| host))?;
            let stream = connect_tcp(&address).await?;
            set_up(&stream)?;
            introduce(stream, greeting, secured).await
        }
        Address::Unix(path) => {
            introduce(UnixStream::connect(path).await?, greeting, secured(UNIX_HOST)?).await
        }
    }
}

/// Connects to whichever of the host's addresses answers first.
async fn connect_tcp(host_and_port: &str) -> io::Result<TcpStream> {
    let addresses = tokio::net::lookup_host(host_and_port).await?;
    let connected = race::first(addresses.map(TcpStream::connect).collect()).await;
    connected.map_err(|mut errors| {
        // Prefer the error "connection refused", because it says more than "network unreachable".
        errors.sort_by_key(|error| error.kind() != ErrorKind::ConnectionRefused);
        errors.into_iter().next().unwrap_or_else(|| ErrorKind::AddrNotAvailable.into())
    })
}

/// Sends the greeting (the first message), and then starts TLS with the given server name.
async fn introduce(
    mut stream: impl Stream + 'static,
    greeting: &Greeting,
    secured: Option<(&Tls, ServerName<'static>)>,
) -> Result<Connection, ConnectError> {
    stream.write_all(&greeting.encode(secured.is_some())).await?;
    let refusals =
        [Refusal::OtherCluster, Refusal::OtherMember, Refusal::Removed, Refusal::Tls, Refusal::Starting];
    match stream.read_u8().await? {
        WELCOME => {}
        answer => {
            let refusal = refusals.into_iter().find(|refusal| *refusal as u8 == answer);
            return Err(
                refusal.map_or(ConnectError::Io(ErrorKind::InvalidData.into()), ConnectError::Refused)
            );
        }
    }
    let Some((tls, name)) = secured else { return Ok(Box::new(stream)) };
    let stream = TlsConnector::from(tls.configs().client).connect(name, stream).await.map_err(explained)?;
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    if !certificate.is_some_and(|certificate| greeting.allows(certificate, greeting.to)) {
        return Err(ConnectError::Certificate);
    }
    Ok(Box::new(stream))
}

/// Converts a deliberate TLS refusal by either member into a `PermissionDenied` error, worded as in etcd's logs.
pub fn explained(error: io::Error) -> io::Error {
    let reason = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::AlertReceived(alert)) => ConnectError::Alert(in_words(&format!("{alert:?}"))),
        Some(rustls::Error::InvalidCertificate(CertificateError::NotValidForName)) => ConnectError::Name,
        _ => return error,
    };
    io::Error::new(ErrorKind::PermissionDenied, reason)
}

/// Turns a name like `BadCertificate` into `bad certificate`.
fn in_words(name: &str) -> String {
    let mut words = String::new();
    let mut before = None;
    for letter in name.chars() {
        if letter.is_uppercase() && before.is_some_and(char::is_lowercase) {
            words.push(' ');
        }
        words.extend(letter.to_lowercase());
        before = Some(letter);
    }
    words
}

fn set_up(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_tcp_user_timeout(stream, LOST_AFTER.as_millis() as u32)?;
    // Use keepalive, because on a connection that only receives, no failed send would reveal that the peer is gone.
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PROBED_AFTER)?;
    sockopt::set_tcp_keepintvl(stream, LOST_AFTER)?;
    Ok(())
}

/// Returns false if the caller's first bytes show that it is not a member. Members send their greeting in one piece.
pub async fn may_be_member(socket: &Socket) -> bool {
    let mut first = [0; MAGIC.len()];
    let peeked = tokio::time::timeout(GREETING_TIMEOUT, socket.peek(&mut first)).await;
    !matches!(peeked, Ok(Ok(length)) if first[..length] != MAGIC[..length])
}

/// Answers a caller's greeting. `check` decides from the greeting alone whether to accept the caller.
pub async fn accept(
    socket: Socket,
    tls: Option<&Tls>,
    check: impl Fn(&Greeting) -> Result<(), Refusal>,
) -> io::Result<(Greeting, Connection)> {
    let greeted = tokio::time::timeout(GREETING_TIMEOUT, async {
        match socket {
            Socket::Tcp(stream) => {
                set_up(&stream)?;
                greet(stream, tls, check).await
            }
            Socket::Unix(stream) => greet(stream, tls, check).await,
        }
    });
    greeted.await.map_err(|_| io::Error::from(ErrorKind::TimedOut))?
}

async fn greet(
    mut stream: impl Stream + 'static,
    tls: Option<&Tls>,
    check: impl Fn(&Greeting) -> Result<(), Refusal>,
) -> io::Result<(Greeting, Connection)> {
    let (greeting, secure) = Greeting::read(&mut stream).await?;
    let refusal = if secure == tls.is_some() { check(&greeting).err() } else { Some(Refusal::Tls) };
    stream.write_u8(refusal.map_or(WELCOME, |refusal| refusal as u8)).await?;
    if let Some(refusal) = refusal {
        return Err(io::Error::new(ErrorKind::PermissionDenied, refusal));
    }
    let Some(tls) = tls else { return Ok((greeting, Box::new(stream) as Connection)) };
    let stream = TlsAcceptor::from(tls.configs().server).accept(stream).await.map_err(explained)?;
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let is_allowed = certificate.is_some_and(|certificate| greeting.allows(certificate, greeting.from));
    if tls.checks_members() && !is_allowed {
        return Err(io::Error::new(ErrorKind::PermissionDenied, ConnectError::Certificate));
    }
    Ok((greeting, Box::new(stream) as Connection))
}

impl Greeting {
    /// True if the certificate is allowed to identify `member`. If a request for the member list (roster) names no member (id 0),
    /// any certificate is accepted.
    fn allows(&self, certificate: &CertificateDer<'_>, member: u64) -> bool {
        self.channel == Channel::Roster && member == 0 || speaks_for(certificate, self.cluster, member)
    }

    fn encode(&self, secure: bool) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(64);
        bytes.put_slice(MAGIC);
        bytes.put_slice(&[VERSION, self.channel as u8, u8::from(secure), 0]);
        bytes.put_u64(self.cluster);
        bytes.put_u64(self.from);
        bytes.put_u64(self.to);
        let url = &self.url.as_bytes()[..self.url.len().min(URL_BYTES_MAX)];
        bytes.put_u16(url.len() as u16);
        bytes.put_slice(url);
        bytes
    }

    async fn read(stream: &mut impl Stream) -> io::Result<(Greeting, bool)> {
        let mut fixed = [0; 38];
        stream.read_exact(&mut fixed).await?;
        let invalid = || {
            io::Error::new(
                ErrorKind::InvalidData,
                "the caller is not a raft member, or uses a different version of the peer protocol",
            )
        };
        if &fixed[..8] != MAGIC || fixed[8] != VERSION {
            return Err(invalid());
        }
        let channel = Channel::from_number(fixed[9]).ok_or_else(invalid)?;
        let secure = fixed[10] == 1;
        let mut numbers = &fixed[12..];
        let (cluster, from, to) = (numbers.get_u64(), numbers.get_u64(), numbers.get_u64());
        let length = usize::from(numbers.get_u16());
        if length > URL_BYTES_MAX {
            return Err(invalid());
        }
        let mut url = vec![0; length];
        stream.read_exact(&mut url).await?;
        let url = String::from_utf8(url).map_err(|_| invalid())?;
        Ok((Greeting { channel, cluster, from, to, url }, secure))
    }
}

/// Appends a frame: length, checksum, content. `write` appends the content.
pub fn put_frame(buffer: &mut BytesMut, write: impl FnOnce(&mut BytesMut)) {
    let start = buffer.len();
    buffer.put_u64(0);
    write(buffer);
    let content = &buffer[start + 8..];
    let (length, checksum) = (content.len() as u32, crc32c::crc32c(content));
    buffer[start..start + 4].copy_from_slice(&length.to_be_bytes());
    buffer[start + 4..start + 8].copy_from_slice(&checksum.to_be_bytes());
}

/// Reads frames from a stream. Each frame is a slice of the receive buffer, and is not copied.
pub struct Frames<R> {
    stream: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> Frames<R> {
    pub fn new(stream: R) -> Frames<R> {
        Frames { stream, buffer: BytesMut::new() }
    }

    /// Reads the next frame, and fails at the end of the connection. This method is cancel safe.
    pub async fn next(&mut self) -> io::Result<Bytes> {
        loop {
            if let Some(frame) = self.take()? {
                return Ok(frame);
            }
            self.buffer.reserve(READ_BYTES);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Takes the next frame from the buffer, if it has been received completely.
    pub fn take(&mut self) -> io::Result<Option<Bytes>> {
        let Some(mut header) = self.buffer.get(..8) else { return Ok(None) };
        let (length, checksum) = (header.get_u32() as usize, header.get_u32());
        if length > FRAME_BYTES_MAX {
            return Err(io::Error::new(ErrorKind::InvalidData, "a frame is too long"));
        }
        if self.buffer.len() < 8 + length {
            self.buffer.reserve(8 + length - self.buffer.len());
            return Ok(None);
        }
        self.buffer.advance(8);
        let frame = self.buffer.split_to(length).freeze();
        if crc32c::crc32c(&frame) != checksum {
            return Err(io::Error::new(ErrorKind::InvalidData, "a frame was damaged in transit"));
        }
        Ok(Some(frame))
    }
}

const READ_BYTES: usize = 16 << 10;
