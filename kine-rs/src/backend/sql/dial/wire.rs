//! The framing of the PostgreSQL and MySQL protocols, and text queries, as far as a login needs them. Nothing is read ahead,
//! because the bytes after the login belong to sqlx.

use crate::backend::sql::failure::Cause;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Limit on the size of a message during a login.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A socket, with or without TLS.
pub type Stream = Box<dyn Duplex>;

pub struct Login<'a> {
    pub user: &'a str,
    /// Empty if there is no password.
    pub password: &'a [u8],
    pub database: &'a str,
}

/// Columns as text; NULL is empty.
pub type Row = Vec<String>;

pub async fn send(stream: &mut impl Duplex, bytes: &[u8]) -> Result<(), Cause> {
    stream.write_all(bytes).await?;
    Ok(stream.flush().await?)
}

pub fn unexpected() -> Cause {
    Cause::refused("the server does not follow the database's protocol; check the endpoint's scheme and port")
}

async fn read_exactly(stream: &mut impl Duplex, length: usize) -> Result<Vec<u8>, Cause> {
    if length > MESSAGE_BYTES_MAX {
        return Err(unexpected());
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// The unread part of a message.
pub struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    pub fn bytes(&mut self, length: usize) -> Result<&'a [u8], Cause> {
        self.0.split_off(..length).ok_or_else(unexpected)
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Cause> {
        self.bytes(N)?.try_into().map_err(|_| unexpected())
    }

    /// Bytes up to the next zero byte, or to the end.
    pub fn text(&mut self) -> &'a [u8] {
        let mut parts = self.0.splitn(2, |byte| *byte == 0);
        let text = parts.next().unwrap_or_default();
        self.0 = parts.next().unwrap_or_default();
        text
    }
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

pub mod postgres {
    use super::*;

    pub fn message(tag: u8, body: &[u8]) -> Vec<u8> {
        [&[tag][..], &untagged(body)].concat()
    }

    /// Builds the first message of a connection, which has no tag byte.
    pub fn untagged(body: &[u8]) -> Vec<u8> {
        [&(body.len() as u32 + 4).to_be_bytes(), body].concat()
    }

    pub async fn read_body(stream: &mut impl Duplex) -> Result<Vec<u8>, Cause> {
        let length = stream.read_u32().await?.checked_sub(4).ok_or_else(unexpected)?;
        read_exactly(stream, length as usize).await
    }

    /// Tag and body of the next message that is not a notice.
    pub async fn read(stream: &mut Stream) -> Result<(u8, Vec<u8>), Cause> {
        loop {
            match (stream.read_u8().await?, read_body(stream).await?) {
                (b'E', body) => {
                    let field = |tag| body.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(tag));
                    let [code, text] = [b"C", b"M"].map(|tag| lossy(field(tag).unwrap_or_default()));
                    return Err(Cause::postgres(&code, &text));
                }
                (b'N', _) => {}
                message => return Ok(message),
            }
        }
    }

    /// Runs statements; returns their last row.
    pub async fn query(stream: &mut Stream, sql: &str) -> Result<Row, Cause> {
        send(stream, &message(b'Q', &[sql.as_bytes(), &[0]].concat())).await?;
        let mut last = Row::new();
        loop {
            match read(stream).await? {
                (b'D', body) => {
                    let mut fields = Fields(&body);
                    last.clear();
                    for _ in 0..u16::from_be_bytes(fields.array()?) {
                        let length = i32::from_be_bytes(fields.array()?).max(0);
                        last.push(lossy(fields.bytes(length as usize)?));
                    }
                }
                (b'Z', _) => return Ok(last),
                _ => {}
            }
        }
    }
}

pub mod mysql {
    use super::*;

    /// The first byte of a packet, which gives the packet's kind.
    pub const OK: u8 = 0;
    pub const MORE_DATA: u8 = 1;
    const QUERY: u8 = 3;
    const NULL: u8 = 0xfb;
    /// The first byte of a packet that ends a list, or that asks the client to use another login plugin.
    pub const END: u8 = 0xfe;
    pub const ERROR: u8 = 0xff;

    /// Capability flags of the handshake.
    pub const LONG_PASSWORD: u32 = 1;
    pub const CONNECT_WITH_DB: u32 = 1 << 3;
    const PROTOCOL_41: u32 = 1 << 9;
    pub const SSL: u32 = 1 << 11;
    const TRANSACTIONS: u32 = 1 << 13;
    const SECURE_CONNECTION: u32 = 1 << 15;
    const MULTI_STATEMENTS: u32 = 1 << 16;
    const MULTI_RESULTS: u32 = 1 << 17;
    pub const PLUGIN_AUTH: u32 = 1 << 19;
    pub const CONNECT_ATTRS: u32 = 1 << 20;
    pub const LONG_AUTH_DATA: u32 = 1 << 21;
    /// The capabilities that determine the format of packets after the login. sqlx and the server must agree on them.
    pub const REQUIRED: u32 =
        PROTOCOL_41 | TRANSACTIONS | SECURE_CONNECTION | MULTI_STATEMENTS | MULTI_RESULTS;

    pub fn packet(sequence: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_le_bytes()[..3], &[sequence], payload].concat()
    }

    /// Prefixes `bytes` with their length, as MySQL's length-encoded string.
    pub fn counted(bytes: &[u8]) -> Vec<u8> {
        match u8::try_from(bytes.len()) {
            Ok(length) if length < NULL => [&[length], bytes].concat(),
            _ => [&[0xfd], &(bytes.len() as u32).to_le_bytes()[..3], bytes].concat(),
        }
    }

    /// Number and payload of the next packet.
    pub async fn read(stream: &mut impl Duplex) -> Result<(u8, Vec<u8>), Cause> {
        let header = stream.read_u32_le().await?;
        let payload = read_exactly(stream, header as usize & 0xff_ffff).await?;
        Ok(((header >> 24) as u8, payload))
    }

    /// Like `read`, but fails if the packet is an error from the server.
    pub async fn receive(stream: &mut Stream) -> Result<(u8, Vec<u8>), Cause> {
        let (sequence, payload) = read(stream).await?;
        match payload[..] {
            [ERROR, low, high, b'#', _, _, _, _, _, ref text @ ..] | [ERROR, low, high, ref text @ ..] => {
                Err(Cause::mysql(u16::from_le_bytes([low, high]), &lossy(text)))
            }
            _ => Ok((sequence, payload)),
        }
    }

    /// Runs one statement; returns its rows.
    pub async fn query(stream: &mut Stream, sql: &str) -> Result<Vec<Row>, Cause> {
        send(stream, &packet(0, &[&[QUERY], sql.as_bytes()].concat())).await?;
        let mut rows = Vec::new();
        if receive(stream).await?.1.first() == Some(&OK) {
            return Ok(rows);
        }
        // Skip the descriptions of the columns.
        while receive(stream).await?.1.first() != Some(&END) {}
        loop {
            match receive(stream).await?.1 {
                payload if payload.first() == Some(&END) => return Ok(rows),
                payload => rows.push(row(Fields(&payload))?),
            }
        }
    }

    fn row(mut fields: Fields<'_>) -> Result<Row, Cause> {
        let mut row = Row::new();
        while !fields.0.is_empty() {
            let length = match fields.array()? {
                [NULL] => 0,
                [0xfc] => u16::from_le_bytes(fields.array()?),
                [short] => short.into(),
            };
            row.push(lossy(fields.bytes(length.into())?));
        }
        Ok(row)
    }
}
