//! Decompresses the messages of requests.
//!
//! The module `measured` passes messages through this module as they arrive, so the services see only plain messages. As in etcd,
//! gzip is the only encoding.

use super::length::{HEADER_BYTES, check_length};
use ::http::{HeaderMap, header::HeaderName};
use bytes::{BufMut, Bytes, BytesMut};
use flate2::read::GzDecoder;
use std::io::Read;
use tonic::Status;

pub const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// Bytes of a compressed body that have arrived and were not taken yet.
#[derive(Default)]
pub struct Compressed {
    waiting: BytesMut,
    is_complete: bool,
}

impl Compressed {
    /// Returns `Some` if the request uses gzip, and then removes the encoding header, so that later readers see a plain request.
    pub fn of(headers: &mut HeaderMap) -> Option<Self> {
        let is_gzip = headers.get(ENCODING).is_some_and(|encoding| encoding == "gzip");
        is_gzip.then(|| {
            headers.remove(ENCODING);
            Compressed::default()
        })
    }

    pub fn add(&mut self, piece: &[u8]) {
        if !self.is_complete {
            self.waiting.extend_from_slice(piece);
        }
    }

    /// Ignores the rest of the body.
    pub fn complete(&mut self) {
        self.is_complete = true;
        self.waiting.clear();
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the next message, decompressed and with a gRPC header, once all of it has arrived.
    pub fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, Status> {
        let Some(header) = self.waiting.get(..HEADER_BYTES) else { return Ok(None) };
        let length = u32::from_be_bytes(header[1..].try_into().expect("four bytes")) as usize;
        check_length(length, bytes_max)?;
        if self.waiting.len() < HEADER_BYTES + length {
            return Ok(None);
        }
        let message = self.waiting.split_to(HEADER_BYTES + length);
        if message[0] != 1 {
            return Ok(Some(message.freeze()));
        }
        let mut plain = vec![0; HEADER_BYTES];
        let mut content = GzDecoder::new(&message[HEADER_BYTES..]).take(bytes_max as u64 + 1);
        let length = content.read_to_end(&mut plain).map_err(|error| {
            Status::internal(format!("grpc: failed to decompress the received message: {error}"))
        })?;
        check_length(length, bytes_max)?;
        (&mut plain[1..HEADER_BYTES]).put_u32(length as u32);
        Ok(Some(plain.into()))
    }
}
