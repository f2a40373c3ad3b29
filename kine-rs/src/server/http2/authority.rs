//! Accepts calls whose `:authority` is not a host and a port. gRPC servers accept any text there, but h2 resets such a call.
//!
//! Older gRPC clients send their whole target. etcdctl 3.4 sends `http://host:port` for `endpoint status` and `defrag`, and
//! others send the path of a Unix socket. Each byte of such a value is replaced with `MASK`, so the HPACK tables of the client
//! and of h2 keep the same size. If the first request of a connection needs no change, the connection is not scanned any
//! further.

use super::frames::{HEAD_BYTES, HEADERS, PREFACE};
use super::hpack;
use bytes::{Buf, BytesMut};
use http::uri::Authority;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const MASK: u8 = b'-';
/// Largest frame payload that h2 accepts. A longer HEADERS frame is passed on without waiting for its end.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
/// Flags of a HEADERS frame, each with the number of bytes that the flag adds before the header block.
const PREFIXES: [(u8, usize); 2] = [(0x08, 1), (0x20, 5)];

/// True if the authority is the placeholder (a run of `MASK` bytes) that this module puts in place of an invalid authority.
pub fn is_masked(authority: &Authority) -> bool {
    authority.as_str().bytes().all(|byte| byte == MASK)
}

/// A stream of bytes whose invalid authorities are masked.
pub struct AnyAuthority<S> {
    stream: S,
    /// `None`: the bytes pass unchanged.
    scan: Option<Box<Scan>>,
}

#[derive(Default)]
struct Scan {
    /// Bytes that were read and not passed on: at most one read and one frame.
    held: BytesMut,
    /// Number of bytes that may be passed on before the next frame begins. Some of these bytes may not have arrived yet.
    cleared: usize,
    /// Bytes of HTTP/2's preface that were seen.
    preface: usize,
    has_masked: bool,
    /// True once the rest of the stream needs no scanning.
    is_over: bool,
}

impl<S> AnyAuthority<S> {
    pub fn new(stream: S) -> Self {
        AnyAuthority { stream, scan: Some(Box::default()) }
    }
}

impl Scan {
    /// Takes at most `bytes_max` bytes that may be passed on. The result is empty if more must be read first.
    fn take(&mut self, bytes_max: usize) -> BytesMut {
        if self.cleared == 0 && !self.is_over {
            self.cleared = self.clear().unwrap_or(0);
        }
        let allowed = if self.is_over { usize::MAX } else { self.cleared };
        let taken = self.held.split_to(allowed.min(bytes_max).min(self.held.len()));
        self.cleared = self.cleared.saturating_sub(taken.len());
        taken
    }

    /// Examines the preface or the frame at the start of `held`, and returns its length. Returns `None` if too little of it has
    /// arrived.
    fn clear(&mut self) -> Option<usize> {
        if self.preface < PREFACE.len() {
            let seen = self.held.len().min(PREFACE.len() - self.preface);
            self.is_over = !PREFACE[self.preface..].starts_with(&self.held[..seen]);
            self.preface += seen;
            return Some(seen);
        }
        let mut head = self.held.get(..HEAD_BYTES)?;
        let (length, kind, flags) = (head.get_uint(3) as usize, head.get_u8(), head.get_u8());
        if kind != HEADERS || length > PAYLOAD_BYTES_MAX {
            return Some(HEAD_BYTES + length);
        }
        let Some(payload) = masked(self.held.get(HEAD_BYTES..HEAD_BYTES + length)?, flags) else {
            self.is_over = !self.has_masked;
            return Some(HEAD_BYTES + length);
        };
        let new_length = &(payload.len() as u32).to_be_bytes()[1..];
        let rewritten = [new_length, &self.held[3..HEAD_BYTES], &payload, &self.held[HEAD_BYTES + length..]];
        self.held = rewritten.concat().as_slice().into();
        self.has_masked = true;
        Some(HEAD_BYTES + payload.len())
    }
}

/// The payload of a HEADERS frame with its authority masked. `None` if the payload needs no change, or cannot be changed.
fn masked(payload: &[u8], flags: u8) -> Option<Vec<u8>> {
    let prefix: usize = PREFIXES.iter().filter(|(flag, _)| flags & flag != 0).map(|(_, bytes)| bytes).sum();
    let (place, text) = hpack::find_authority(payload.get(prefix..)?)?;
    if text.is_empty() || Authority::try_from(text.as_slice()).is_ok() {
        return None;
    }
    let mask = hpack::literal(&vec![MASK; text.len()]);
    let payload = [&payload[..prefix + place.start], &mask, &payload[prefix + place.end..]].concat();
    (payload.len() <= PAYLOAD_BYTES_MAX).then_some(payload)
}

impl<S: AsyncRead + Unpin> AsyncRead for AnyAuthority<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while let Some(scan) = &mut this.scan {
            let taken = scan.take(buffer.remaining());
            if !taken.is_empty() || buffer.remaining() == 0 {
                buffer.put_slice(&taken);
                return Poll::Ready(Ok(()));
            }
            if scan.is_over {
                this.scan = None;
                break;
            }
            let before = buffer.filled().len();
            ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
            // At the end of the stream, pass on the incomplete frame that is still held.
            scan.is_over = buffer.filled().len() == before;
            scan.held.extend_from_slice(&buffer.filled()[before..]);
            buffer.set_filled(before);
        }
        Pin::new(&mut this.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AnyAuthority<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The bytes that are passed on when `sent` arrives in pieces of `step`.
    fn passed(sent: &[u8], step: usize) -> Vec<u8> {
        let (mut scan, mut passed) = (Scan::default(), Vec::new());
        for piece in sent.chunks(step) {
            scan.held.extend_from_slice(piece);
            passed.extend(
                std::iter::repeat_with(|| scan.take(7)).take_while(|taken| !taken.is_empty()).flatten(),
            );
        }
        [passed, scan.held.to_vec()].concat()
    }

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// Two requests whose headers have padding and a priority, and a body that looks like headers.
    fn connection(authority: &[u8]) -> Vec<u8> {
        let headers = |authority| {
            [&[1, 0, 0, 0, 0, 9, 0x20, 0x83, 0, 10][..], b":authority", &hpack::literal(authority), &[0]]
                .concat()
        };
        let request =
            [frame(HEADERS, 0x2c, &headers(authority)), frame(0, 0, &frame(HEADERS, 0x2c, &headers(b"/")))]
                .concat();
        [PREFACE, &frame(4, 0, &[]), &request, &request].concat()
    }

    #[test]
    fn only_invalid_authorities_change_wherever_the_pieces_end() {
        let long = "/run".repeat(100);
        for step in 1..100 {
            for invalid in ["http://h:1", "tmp%2Fkine.sock", &long] {
                assert_eq!(
                    passed(&connection(invalid.as_bytes()), step),
                    connection(&vec![MASK; invalid.len()])
                );
            }
            for unchanged in [connection(b"[::1]:2379"), b"POST / HTTP/1.1\r\n\r\n".to_vec()] {
                assert_eq!(passed(&unchanged, step), unchanged);
            }
        }
    }

    proptest! {
        #[test]
        fn any_headers_stay_one_frame(flags: u8, start in 0u8..3, rest: Vec<u8>) {
            let payload = [&[0x41, 0x83][..start.into()], &rest].concat();
            let passed = passed(&[PREFACE, &frame(HEADERS, flags, &payload)].concat(), 5);
            let changed = &passed[PREFACE.len()..];
            prop_assert_eq!(changed, frame(HEADERS, flags, &changed[HEAD_BYTES..]));
        }
    }
}
