//! The gRPC service `etcdserverpb.KV`. Each call reads one message, and sends a reply followed by the status.
//!
//! The service is written by hand because these calls are short and frequent, and tonic's general codec allocates two buffers and
//! four boxes for each call. The error texts are the same as in the other services. `services` calls this module, and `measured`
//! limits the request size.

use super::gzip::ENCODING;
use super::length::HEADER_BYTES;
use super::measured::Received;
use crate::api::Api;
use crate::api::error::NOT_ON_LEARNER;
use crate::api::reply::Encoded;
use crate::store::budget::GrowingReserve;
use ::http::{HeaderMap, Request};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body::Body;
use prost::Message;
use proto::etcdserverpb::RangeRequest;
use std::pin::Pin;
use tonic::Status;
use tonic::metadata::MetadataMap;

pub async fn call(api: &Api, request: Request<Received>) -> Result<Encoded, Status> {
    // Keep the request's memory reserved until the request is answered, which can take a long time.
    let held = &mut GrowingReserve::default();
    match request.uri().path().rsplit('/').next() {
        Some("Range") => api.range(receive(request, held).await?).await,
        Some("Txn") => api.txn(receive(request, held).await?).await,
        Some("Put") => api.put(receive(request, held).await?).await,
        Some("DeleteRange") => api.delete_range(receive(request, held).await?).await,
        Some("RangeStream") => api.range_stream(receive(request, held).await?).await,
        Some("Compact") => api.compact(receive(request, held).await?).await,
        _ => Err(Status::unimplemented(format!("unknown method {}", request.uri().path()))),
    }
}

/// Answers a range request on a learner, which serves only serializable reads.
pub async fn serializable_range(api: &Api, request: Request<Received>) -> Result<Encoded, Status> {
    let held = &mut GrowingReserve::default();
    let request = receive::<RangeRequest>(request, held).await?;
    if !request.get_ref().serializable {
        return Err(Status::failed_precondition(NOT_ON_LEARNER));
    }
    api.range(request).await
}

/// Receives the one message of a call, with its header, and the memory that is reserved for it.
pub async fn whole(request: Request<Received>) -> Result<(Request<Bytes>, GrowingReserve), Status> {
    let (parts, mut body) = request.into_parts();
    let message = read_message(&parts.headers, &mut body).await?;
    Ok((Request::from_parts(parts, message), body.take_covered()))
}

/// Reads and decodes a request that has one message. Its memory reservation is moved into `held`.
async fn receive<M: Message + Default>(
    request: Request<Received>,
    held: &mut GrowingReserve,
) -> Result<tonic::Request<M>, Status> {
    let (request, covered) = whole(request).await?;
    *held = covered;
    let (parts, mut message) = request.into_parts();
    message.advance(HEADER_BYTES);
    let metadata = MetadataMap::from_headers(parts.headers);
    Ok(tonic::Request::from_parts(metadata, parts.extensions, decode(message)?))
}

fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(error.to_string()))
}

fn check_encoding(headers: &HeaderMap) -> Result<(), Status> {
    match headers.get(ENCODING) {
        Some(encoding) if encoding != "identity" => {
            let text = format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}");
            Err(Status::unimplemented(text))
        }
        _ => Ok(()),
    }
}

/// Reads the first message of a body, with its header. The rest of the body is read and ignored.
pub async fn read_message(headers: &HeaderMap, body: &mut Received) -> Result<Bytes, Status> {
    check_encoding(headers)?;
    let mut body = Pin::new(body);
    let mut next = async || -> Result<Option<Bytes>, Status> {
        while !body.is_end_stream() {
            match std::future::poll_fn(|context| body.as_mut().poll_frame(context)).await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
                Some(Err(error)) => return Err(Status::from_error(error)),
                None => break,
            }
        }
        Ok(None)
    };
    let mut received = next().await?.ok_or_else(|| Status::internal("Missing request message."))?;
    // Nearly always the whole message comes in one piece, which is used as it is.
    if !is_complete(&received)? {
        let mut pieces = BytesMut::from(received);
        while !is_complete(&pieces)? {
            let piece = next().await?;
            pieces.put(piece.ok_or_else(|| Status::internal("Unexpected EOF decoding stream."))?);
        }
        received = pieces.freeze();
    }
    while next().await?.is_some() {}
    received.truncate(HEADER_BYTES + announced(&received).unwrap_or(0));
    Ok(received)
}

/// True if the first message is complete.
fn is_complete(received: &[u8]) -> Result<bool, Status> {
    match received.first() {
        None | Some(0) => {}
        Some(1) => {
            let text =
                "protocol error: received message with compressed-flag but no grpc-encoding was specified";
            return Err(Status::internal(text));
        }
        Some(flag) => {
            return Err(Status::internal(format!("protocol error: invalid compression flag {flag}")));
        }
    }
    Ok(announced(received).is_some_and(|length| received.len() >= HEADER_BYTES + length))
}

/// Length of the first message, once its header has arrived.
fn announced(received: &[u8]) -> Option<usize> {
    let length = received.get(1..HEADER_BYTES)?;
    Some(u32::from_be_bytes(length.try_into().expect("four bytes")) as usize)
}
