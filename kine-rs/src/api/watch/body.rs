//! Encodes the responses of a watch stream for gRPC. Small responses that are ready are sent together, and large responses are
//! sent in pieces, so a stream never holds a copy of a whole response.

use crate::api::Api;
use crate::api::reply::{check_len, put_header};
use crate::backend::interface::ReadError;
use crate::store::watch::{Frame, Long, Outgoing};
use bytes::{BufMut, Bytes, BytesMut};
use futures::{Stream, StreamExt};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http_body_util::StreamBody;
use prost::Message;
use proto::etcdserverpb::WatchResponse;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use tonic::Status;
use tonic::body::Body;

/// Size at which the buffer is passed on to the connection.
const PIECE_BYTES: usize = 32 << 10;

/// A part of a response.
struct Part {
    /// The response without its events, and the length of the whole response. Only the first part of a response has this.
    head: Option<(WatchResponse, usize)>,
    events: Vec<Bytes>,
}

impl From<Frame> for Part {
    fn from(frame: Frame) -> Part {
        let len = frame.encoded_len();
        Part { head: Some((frame.head, len)), events: frame.events }
    }
}

pub fn response(
    api: Api,
    outgoing: impl Stream<Item = Result<Outgoing, Status>> + Send + 'static,
) -> http::Response<Body> {
    let sent = api.store.metrics().operations.events.clone();
    let frames = async_stream::stream! {
        let (mut parts, mut buffer, mut missing) = (pin!(parts(api, outgoing)), BytesMut::new(), 0);
        let flush = |buffer: &mut BytesMut| Ok(http_body::Frame::data(buffer.split().freeze()));
        let status = loop {
            let next = poll_fn(|context| match parts.poll_next_unpin(context) {
                Poll::Pending if !buffer.is_empty() => Poll::Ready(None),
                polled => polled.map(Some),
            });
            let Part { head, events } = match next.await {
                Some(Some(Ok(part))) => part,
                Some(Some(Err(status))) => break status,
                Some(None) => break Status::ok(""),
                None => {
                    yield flush(&mut buffer);
                    continue;
                }
            };
            if let Some((head, len)) = head {
                if buffer.len() >= PIECE_BYTES {
                    yield flush(&mut buffer);
                }
                buffer.reserve(len.min(PIECE_BYTES));
                put_header(len, &mut buffer);
                head.encode(&mut buffer).expect("the buffer grows");
                missing = len - head.encoded_len();
            }
            sent.inc_by(events.len() as u64);
            for event in events {
                missing -= event.len();
                if buffer.len() + event.len() > PIECE_BYTES && !buffer.is_empty() {
                    yield flush(&mut buffer);
                }
                match event.len() > PIECE_BYTES {
                    true => yield Ok(http_body::Frame::data(event)),
                    false => buffer.put(event),
                }
            }
        };
        if !buffer.is_empty() {
            yield flush(&mut buffer);
        }
        let mut trailers = HeaderMap::new();
        // Trailers cannot follow an incomplete response, so in that case an error resets the stream.
        yield match missing {
            0 => status.add_header(&mut trailers).map(|()| http_body::Frame::trailers(trailers)),
            _ => Err(status),
        };
    };
    let mut response = http::Response::new(Body::new(StreamBody::new(frames)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

fn parts(
    api: Api,
    outgoing: impl Stream<Item = Result<Outgoing, Status>>,
) -> impl Stream<Item = Result<Part, Status>> {
    async_stream::try_stream! {
        for await outgoing in outgoing {
            let parts = match outgoing? {
                Outgoing::Item(item) => {
                    for frame in api.frames(item) {
                        yield frame.into();
                    }
                    continue;
                }
                Outgoing::Long(long) if long.wants_fragments() => in_fragments(&api, *long).boxed(),
                Outgoing::Long(long) => in_one_response(&api, *long).boxed(),
            };
            for await part in parts {
                yield part?;
            }
        }
    }
}

fn in_fragments(api: &Api, mut long: Long) -> impl Stream<Item = Result<Part, Status>> {
    async_stream::try_stream! {
        let mut last: Option<Frame> = None;
        while let Some(events) = long.next().await.map_err(unreadable)? {
            let events = last.into_iter().flat_map(|frame| frame.events).chain(events);
            let mut frames = api.frames(long.item(events.collect()));
            last = frames.pop();
            for frame in frames {
                yield frame.into();
            }
        }
        if let Some(frame) = last {
            yield frame.into();
        }
    }
}

/// Sends a large revision as one response. The events are read twice, because a response begins with its length.
fn in_one_response(api: &Api, mut long: Long) -> impl Stream<Item = Result<Part, Status>> {
    async_stream::try_stream! {
        let (mut ahead, mut bytes) = (long.clone(), 0);
        while let Some(events) = ahead.next().await.map_err(unreadable)? {
            bytes += events.iter().map(Bytes::len).sum::<usize>();
        }
        let header = Some(api.store.identity().header(long.revision));
        let head = WatchResponse { header, watch_id: long.watch_id, ..Default::default() };
        let len = head.encoded_len() + bytes;
        check_len(len)?;
        let mut head = Some((head, len));
        if bytes == 0 {
            return;
        }
        while let Some(events) = long.next().await.map_err(unreadable)? {
            yield Part { head: head.take(), events };
        }
    }
}

/// Returns `Unavailable`, so that the client resumes its watch. The client then learns whether the revision was compacted.
fn unreadable(error: ReadError) -> Status {
    Status::unavailable(format!("etcdserver: the events of a revision cannot be read: {error}"))
}
