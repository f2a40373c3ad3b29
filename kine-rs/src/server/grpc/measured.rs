//! The bodies of requests and responses. For gRPC calls they count messages and bytes, and record the final status.
//!
//! `Received` and `Sent` each cover all cases, so that no body is boxed only to be counted. A response also keeps its request
//! counted as in flight, and keeps the memory of a large reply reserved, until the connection has sent all of it.

use super::gzip::Compressed;
use super::length::{HEADER_BYTES, check_length};
use crate::api::error::NO_LEADER_IN_CLUSTER;
use crate::api::reply::{self, HeldReply, Long, PIECE_BYTES};
use crate::metrics::grpc::{Call, Grpc, MessageCounter, Method};
use crate::server::http2::stalls;
use crate::server::requests::Admitted;
use crate::store::budget::{Exhausted, GrowingReserve, Share, UNCOUNTED_BYTES_MAX};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::Full;
use hyper::body::Incoming;
use prometheus::IntCounter;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Sleep;
use tonic::body::Body;
use tonic::codegen::StdError;
use tonic::{Code, Status};

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// The error text for a request that is sent too slowly. etcd has no such limit.
pub const UNFINISHED: &str = "etcdserver: the request was not sent to its end in time";

/// The body of a request.
pub struct Received {
    source: RequestBody,
    counted: Option<Counted>,
    /// `None`: the client doesn't compress its messages.
    compressed: Option<Compressed>,
}

enum RequestBody {
    Client(Incoming),
    Gateway(Body),
}

/// The counters and limits for the request body of a call whose method is known.
struct Counted {
    method: Arc<Method>,
    counts: BodyCounts,
    arrivals: Arc<Arrivals>,
    /// Bytes of the body received so far. For a stream, only messages above `UNCOUNTED_BYTES_MAX` count.
    arrived: usize,
    covered: GrowingReserve,
    /// The time limit for the rest of the body. It is set only once the request is so large that memory is reserved for it.
    deadline: Option<Pin<Box<Sleep>>>,
}

/// Limits for requests while they are being received. Small requests reserve no memory, and have no time limit.
#[derive(Clone)]
pub struct Arrivals {
    pub share: Share,
    /// The budget for large messages of long-running calls: watches, lease keep-alives, locks and elections.
    pub streams: Share,
    pub message_bytes_max: usize,
    /// Time for a client to send all of a request.
    pub stall_max: Duration,
}

impl Arrivals {
    /// Returns the same limits for another connection, with that connection's own shares of the memory budgets.
    pub fn of_connection(&self) -> Self {
        Arrivals { share: self.share.another(), streams: self.streams.another(), ..self.clone() }
    }
}

/// Counts the bytes and messages of one body.
struct BodyCounts {
    bytes: IntCounter,
    messages: MessageCounter,
}

impl BodyCounts {
    fn new(bytes: IntCounter) -> Self {
        BodyCounts { bytes, messages: MessageCounter::default() }
    }

    /// Counts the bytes of a piece. Returns the number of messages that begin in the piece, and calls `begun` with the length of
    /// each such message.
    fn feed(&mut self, piece: &[u8], begun: impl FnMut(usize)) -> u64 {
        self.bytes.inc_by(piece.len() as u64);
        self.messages.feed(piece, begun)
    }
}

impl Counted {
    fn feed(&mut self, piece: &[u8]) -> Result<(), Status> {
        let mut longest = 0;
        let begun = self.counts.feed(piece, |length| longest = longest.max(length));
        self.method.received.inc_by(begun);
        let bytes_max = self.arrivals.message_bytes_max;
        if !self.method.has_one_request() {
            check_length(longest, bytes_max)?;
            return Ok(self.cover_streamed(longest)?);
        }
        self.arrived += piece.len();
        // Bytes after the first message are ignored, but they count towards the size limit, so that a body cannot be endless.
        check_length(longest.max(self.arrived.saturating_sub(HEADER_BYTES)), bytes_max)?;
        Ok(self.cover(self.arrived)?)
    }

    /// Reserves memory for a message that was compressed.
    fn decompressed(&mut self, length: usize) -> Result<(), Exhausted> {
        if self.method.has_one_request() {
            self.cover(self.arrived + length)
        } else {
            self.cover_streamed(length)
        }
    }

    /// Reserves memory for the only message of a request. If the message is large enough to count towards the budget, also starts the
    /// time limit for receiving it.
    fn cover(&mut self, bytes: usize) -> Result<(), Exhausted> {
        let Counted { method, arrivals, covered, deadline, .. } = self;
        let share = if method.may_wait() { &arrivals.streams } else { &arrivals.share };
        covered.cover(share, bytes)?;
        if covered.is_counted() && deadline.is_none() {
            *deadline = Some(Box::pin(tokio::time::sleep(arrivals.stall_max)));
        }
        Ok(())
    }

    /// Reserves memory for a message of a stream. The reservation lasts until the stream ends, because data from the message (such
    /// as the key of a watch) and the stream's buffers can stay in memory that long.
    fn cover_streamed(&mut self, length: usize) -> Result<(), Exhausted> {
        if length > UNCOUNTED_BYTES_MAX {
            self.arrived += length;
            self.covered.cover(&self.arrivals.streams, self.arrived)?;
        }
        Ok(())
    }

    /// Ready when the client has taken too long to send all of a request.
    fn poll_late(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        match &mut self.deadline {
            Some(deadline) => {
                deadline.as_mut().poll(context).map(|()| Status::resource_exhausted(UNFINISHED))
            }
            None => Poll::Pending,
        }
    }
}

impl From<Incoming> for Received {
    fn from(body: Incoming) -> Self {
        Received { source: RequestBody::Client(body), counted: None, compressed: None }
    }
}

impl From<Bytes> for Received {
    fn from(message: Bytes) -> Self {
        Received::from(Body::new(Full::new(message)))
    }
}

impl From<Body> for Received {
    fn from(body: Body) -> Self {
        Received { source: RequestBody::Gateway(body), counted: None, compressed: None }
    }
}

impl Received {
    pub fn compressed(self, compressed: Option<Compressed>) -> Self {
        Received { compressed, ..self }
    }

    /// Counts the body for this method, and reserves memory for its messages from the budget of requests.
    pub fn counted(self, method: Arc<Method>, grpc: &Grpc, arrivals: &Arc<Arrivals>) -> Self {
        let counts = BodyCounts::new(grpc.received_bytes.clone());
        Received {
            counted: Some(Counted {
                method,
                counts,
                arrivals: arrivals.clone(),
                arrived: 0,
                covered: GrowingReserve::default(),
                deadline: None,
            }),
            ..self
        }
    }

    /// Takes the request's memory reservation, for a caller that keeps the request after it has arrived.
    pub fn take_covered(&mut self) -> GrowingReserve {
        self.counted.as_mut().map(|counted| std::mem::take(&mut counted.covered)).unwrap_or_default()
    }
}

impl Received {
    /// The next message of a client that uses compression, once the whole message has arrived.
    fn next_decompressed(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(compressed) = &mut self.compressed else { return Ok(None) };
        let bytes_max =
            self.counted.as_ref().map_or(UNCOUNTED_BYTES_MAX, |counted| counted.arrivals.message_bytes_max);
        let Some(message) = compressed.next(bytes_max)? else { return Ok(None) };
        if self.counted.as_ref().is_none_or(|counted| counted.method.has_one_request()) {
            compressed.complete();
        }
        if let Some(counted) = &mut self.counted {
            counted.decompressed(message.len())?;
        }
        Ok(Some(message))
    }

    fn poll_arriving(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let frame = match &mut self.source {
            RequestBody::Client(body) => Pin::new(body).poll_frame(context).map_err(Into::into),
            RequestBody::Gateway(body) => Pin::new(body).poll_frame(context).map_err(Into::into),
        };
        let Some(counted) = &mut self.counted else { return frame };
        let failed = match &frame {
            Poll::Pending => match counted.poll_late(context) {
                Poll::Ready(status) => Err(status),
                Poll::Pending => Ok(()),
            },
            Poll::Ready(Some(Ok(frame))) => frame.data_ref().map_or(Ok(()), |data| counted.feed(data)),
            Poll::Ready(_) => Ok(()),
        };
        match failed {
            Ok(()) => frame,
            Err(status) => Poll::Ready(Some(Err(status.into()))),
        }
    }
}

impl HttpBody for Received {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        loop {
            if let Some(message) = self.next_decompressed().transpose() {
                return Poll::Ready(Some(message.map(Frame::data).map_err(Into::into)));
            }
            let frame = ready!(self.poll_arriving(context));
            match (&mut self.compressed, &frame) {
                (Some(compressed), Some(Ok(piece))) if piece.is_data() => {
                    piece.data_ref().into_iter().for_each(|piece| compressed.add(piece));
                }
                _ => return Poll::Ready(frame),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let has_ended = match &self.source {
            RequestBody::Client(body) => body.is_end_stream(),
            RequestBody::Gateway(body) => body.is_end_stream(),
        };
        has_ended && self.compressed.as_ref().is_none_or(Compressed::is_empty)
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            _ if self.compressed.is_some() => SizeHint::default(),
            RequestBody::Client(body) => body.size_hint(),
            RequestBody::Gateway(body) => body.size_hint(),
        }
    }
}

/// The body of a response.
pub struct Sent {
    content: Content,
    counted: Option<(Call, BodyCounts)>,
    admitted: Option<Admitted>,
    holding: Option<Holding>,
    /// Memory of the request, if the call still needs it.
    _request: GrowingReserve,
}

enum Content {
    Tonic(Body),
    /// A message, then the status OK.
    Message(Bytes),
    Success,
    End,
    Pieces(Long),
    /// Content that ends with an error if the raft group loses its leader. The future completes when that happens.
    Led(Box<Content>, BoxFuture<'static, ()>),
}

impl HttpBody for Content {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let content = self.get_mut();
        match content {
            Content::Tonic(body) => Pin::new(body).poll_frame(context),
            Content::Pieces(long) => Pin::new(long).poll_frame(context),
            Content::Message(message) => {
                let message = std::mem::take(message);
                *content = Content::Success;
                Poll::Ready(Some(Ok(Frame::data(message))))
            }
            Content::Success => {
                *content = Content::End;
                let status = HeaderMap::from_iter([(GRPC_STATUS, HeaderValue::from_static("0"))]);
                Poll::Ready(Some(Ok(Frame::trailers(status))))
            }
            Content::End => Poll::Ready(None),
            Content::Led(led, lost) => {
                if lost.as_mut().poll(context).is_pending() {
                    return Pin::new(&mut **led).poll_frame(context);
                }
                *content = Content::End;
                let status = Status::unavailable(NO_LEADER_IN_CLUSTER).into_http::<()>();
                Poll::Ready(Some(Ok(Frame::trailers(status.into_parts().0.headers))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Content::Tonic(body) => body.is_end_stream(),
            Content::Led(led, _) => led.is_end_stream(),
            content => matches!(content, Content::End),
        }
    }
}

/// Memory that a response holds until it is written.
struct Holding {
    held: HeldReply,
    begun: bool,
    /// The part of the last data frame that was not yet passed to the connection.
    data: Bytes,
    /// The frame after the data. It is held back until all data is written, so that the request counts as in flight until then.
    end: Option<Option<Frame<Bytes>>>,
}

impl From<Body> for Sent {
    fn from(body: Body) -> Self {
        Sent::from(Content::Tonic(body))
    }
}

impl From<reply::Body> for Sent {
    fn from(body: reply::Body) -> Self {
        Sent::from(match body {
            reply::Body::Whole(message) => Content::Message(message),
            reply::Body::Pieces(long) => Content::Pieces(long),
        })
    }
}

impl From<Content> for Sent {
    fn from(content: Content) -> Self {
        Sent { content, counted: None, admitted: None, holding: None, _request: GrowingReserve::default() }
    }
}

impl Sent {
    /// Makes the body end with etcd's error for a missing leader when `lost` completes.
    pub fn led(mut self, lost: impl Future<Output = ()> + Send + 'static) -> Sent {
        self.content = Content::Led(Box::new(self.content), Box::pin(lost));
        self
    }

    /// Measures a response until its gRPC status is known. The status comes either in the headers or in the trailers.
    pub fn measured<B: Into<Sent>>(
        response: Response<B>,
        measure: Option<(Call, IntCounter)>,
    ) -> Response<Sent> {
        let counted = measure.and_then(|(mut call, bytes)| match status(response.headers()) {
            Some(code) => {
                call.finish(code);
                None
            }
            None => Some((call, BodyCounts::new(bytes))),
        });
        response.map(|body| Sent { counted, ..body.into() })
    }

    /// Keeps the request counted as in flight until the response is done.
    pub fn admitted(self, admitted: Option<Admitted>) -> Self {
        Sent { admitted, ..self }
    }

    /// Keeps the request's memory reserved until the response is done.
    pub fn keeping(self, request: GrowingReserve) -> Self {
        Sent { _request: request, ..self }
    }

    /// Keeps the response's memory reserved until the response is written.
    pub fn holding(mut self, held: Option<HeldReply>) -> Self {
        if let (Some(admitted), true) = (&mut self.admitted, held.is_some()) {
            admitted.hold();
        }
        let holding = held.map(|held| Holding { held, begun: false, data: Bytes::new(), end: None });
        Sent { holding, ..self }
    }

    /// Takes the response's memory reservation, for a caller that sends the content in another form.
    pub fn take_held(&mut self) -> Option<HeldReply> {
        self.holding.take().map(|holding| holding.held)
    }

    fn poll_body(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.content).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some((call, counts)) = &mut self.counted
        {
            if let Some(data) = frame.data_ref() {
                call.method().sent.inc_by(counts.feed(data, |_| ()));
            } else if let Some(code) = frame.trailers_ref().and_then(status) {
                call.finish(code);
            }
        }
        Poll::Ready(frame)
    }

    fn poll_holding(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            let Some(Holding { held, begun, data, end }) = &mut self.holding else {
                unreachable!("asked for a response that holds memory")
            };
            if !data.is_empty() {
                if !std::mem::replace(begun, true) {
                    stalls::begin(held);
                }
                // Send the data in pieces, so that even a slow client shows progress.
                let piece = data.split_to(data.len().min(PIECE_BYTES));
                return Poll::Ready(Some(Ok(Frame::data(held.lend(piece)))));
            }
            if end.is_some() {
                ready!(held.poll_returned(context));
                return Poll::Ready(end.take().flatten().map(Ok));
            }
            let next = ready!(self.poll_body(context)).transpose();
            let next = match next {
                Ok(next) => next,
                Err(error) => return Poll::Ready(Some(Err(error))),
            };
            let Some(Holding { data, end, .. }) = &mut self.holding else { unreachable!("as above") };
            match next.map(Frame::into_data) {
                Some(Ok(more)) => *data = more,
                Some(Err(trailers)) => *end = Some(Some(trailers)),
                None => *end = Some(None),
            }
        }
    }
}

impl HttpBody for Sent {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let sent = self.get_mut();
        if sent.holding.is_some() { sent.poll_holding(context) } else { sent.poll_body(context) }
    }

    fn is_end_stream(&self) -> bool {
        // A response that holds memory reports its end only through `poll_frame`, after its data is written.
        self.holding.is_none() && self.content.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Tonic(body) => body.size_hint(),
            _ => SizeHint::default(),
        }
    }
}

fn status(headers: &HeaderMap) -> Option<Code> {
    headers.get(GRPC_STATUS).map(|value| Code::from_bytes(value.as_bytes()))
}
