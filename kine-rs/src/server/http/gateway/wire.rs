//! Converts between JSON and gRPC messages. `Values` reads JSON from a client's body, and `Messages` reads a call's response.

use super::deadline::Deadline;
use crate::server::grpc::length::HEADER_BYTES;
use crate::server::grpc::measured::{Arrivals, Sent, UNFINISHED};
use crate::store::budget::{GrowingReserve, UNCOUNTED_BYTES_MAX};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::Stream;
use http_body::Frame;
use http_body_util::BodyExt;
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::Deserializer;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};

/// The JSON values of a body, one after the other.
pub struct Values {
    body: Body,
    input: MessageDescriptor,
    waiting: BytesMut,
    end: ValueEnd,
    /// Largest size of one JSON value.
    bytes_max: usize,
    arrivals: Arrivals,
    covered: GrowingReserve,
    /// Time by which the current value must be complete. Small values have no deadline.
    deadline: Option<Instant>,
    ended: bool,
}

impl Values {
    pub fn new(body: Body, input: MessageDescriptor, bytes_max: usize, arrivals: &Arrivals) -> Self {
        Values {
            body,
            input,
            waiting: BytesMut::new(),
            end: ValueEnd::default(),
            bytes_max,
            arrivals: arrivals.clone(),
            covered: GrowingReserve::default(),
            deadline: None,
            ended: false,
        }
    }

    /// Reads the only message of a request that is not a stream. An empty body gives an empty message.
    pub async fn only(mut self) -> Result<Bytes, Status> {
        match self.next().await? {
            Some(message) => Ok(message),
            None => Ok(frame(&DynamicMessage::new(self.input))),
        }
    }

    /// All messages, as the body of a gRPC request.
    pub fn into_frames(mut self) -> impl Stream<Item = Result<Frame<Bytes>, Status>> + Send {
        async_stream::try_stream! {
            while let Some(message) = self.next().await? {
                yield Frame::data(message);
            }
        }
    }

    /// The next message, with its gRPC header.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(message) = self.take()? {
                (self.covered, self.deadline) = (GrowingReserve::default(), None);
                return Ok(Some(message));
            }
            if self.ended {
                return Ok(None);
            }
            match self.frame().await? {
                Some(frame) => {
                    if let Ok(data) = frame.into_data() {
                        self.waiting.extend_from_slice(&data);
                    }
                    if self.waiting.len() > self.bytes_max {
                        let text =
                            format!("received message larger than max ({} bytes of JSON)", self.bytes_max);
                        return Err(Status::resource_exhausted(text));
                    }
                    self.covered.cover(&self.arrivals.share, self.waiting.len())?;
                }
                None => self.ended = true,
            }
        }
    }

    /// Reads the next piece of the body. There is a time limit only while a large JSON value is incomplete.
    async fn frame(&mut self) -> Result<Option<Frame<Bytes>>, Status> {
        let frame = self.body.frame();
        let frame = if self.waiting.len() > UNCOUNTED_BYTES_MAX {
            let late = |_| Status::resource_exhausted(UNFINISHED);
            let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + self.arrivals.stall_max);
            tokio::time::timeout_at(deadline, frame).await.map_err(late)?
        } else {
            frame.await
        };
        frame.transpose()
    }

    /// Converts the first complete value in the buffer. Returns `None` if more bytes are needed, or if only whitespace is left.
    fn take(&mut self) -> Result<Option<Bytes>, Status> {
        let blanks = self.waiting.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
        self.waiting.advance(blanks);
        // Wait for the end of the value, so that the value is parsed only once, even if it arrives in very small pieces.
        if self.waiting.is_empty() || !self.end.is_in(&self.waiting) && !self.ended {
            return Ok(None);
        }
        let mut values = Deserializer::from_slice(&self.waiting).into_iter::<&serde_json::value::RawValue>();
        let value = match values.next() {
            Some(Ok(value)) => value,
            Some(Err(error)) => return Err(Status::invalid_argument(format!("json: {error}"))),
            None => return Ok(None),
        };
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let mut deserializer = Deserializer::from_str(value.get());
        let message =
            DynamicMessage::deserialize_with_options(self.input.clone(), &mut deserializer, &options)
                .map_err(|error| Status::invalid_argument(format!("json: {error}")))?;
        let taken = values.byte_offset();
        self.waiting.advance(taken);
        self.end = ValueEnd::default();
        Ok(Some(frame(&message)))
    }
}

/// Finds the end of the first JSON value in a text that arrives in pieces. Looks at each byte once.
#[derive(Default)]
struct ValueEnd {
    seen: usize,
    /// Number of objects and arrays that are open.
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl ValueEnd {
    /// True if `text` contains the whole value. `text` must begin with the value.
    fn is_in(&mut self, text: &[u8]) -> bool {
        for byte in &text[self.seen..] {
            self.seen += 1;
            let may_end = match byte {
                _ if std::mem::take(&mut self.is_escaped) => false,
                b'"' => {
                    self.in_string = !self.in_string;
                    !self.in_string
                }
                _ if self.in_string => {
                    self.is_escaped = *byte == b'\\';
                    false
                }
                b'{' | b'[' => {
                    self.depth += 1;
                    false
                }
                b'}' | b']' => {
                    self.depth = self.depth.saturating_sub(1);
                    true
                }
                // Whitespace or a separator ends a bare number or a word such as `true`.
                _ => byte.is_ascii_whitespace() || matches!(byte, b',' | b':'),
            };
            if may_end && self.depth == 0 {
                return true;
            }
        }
        false
    }
}

fn frame(message: &DynamicMessage) -> Bytes {
    let length = message.encoded_len();
    let mut out = BytesMut::with_capacity(HEADER_BYTES + length);
    out.put_u8(0);
    out.put_u32(length as u32);
    message.encode(&mut out).expect("the buffer grows");
    out.freeze()
}

/// Reads the messages of a call's response, and its status if the call fails.
pub struct Messages {
    body: Sent,
    deadline: Deadline,
    waiting: BytesMut,
    /// Bytes of the current message that were not taken yet.
    left: usize,
    ended: bool,
}

impl Messages {
    pub fn new(body: Sent, deadline: Deadline) -> Self {
        Messages { body, deadline, waiting: BytesMut::new(), left: 0, ended: false }
    }

    /// Begins the next message and returns its length. The previous message must have been read to its end.
    pub async fn begin(&mut self) -> Option<Result<usize, Status>> {
        debug_assert_eq!(self.left, 0, "a message was left half read");
        while self.waiting.len() < HEADER_BYTES {
            if self.ended {
                return None;
            }
            if let Err(status) = self.read().await {
                self.ended = true;
                return (status.code() != Code::Ok).then_some(Err(status));
            }
        }
        let header = self.waiting.split_to(HEADER_BYTES);
        let length = header[1..].try_into().expect("four bytes");
        self.left = u32::from_be_bytes(length) as usize;
        Some(Ok(self.left))
    }

    /// Reads all of the current message.
    pub async fn whole(&mut self) -> Result<Bytes, Status> {
        let length = self.left;
        self.at_least(length).await?;
        Ok(self.take(length))
    }

    /// Waits until at least `bytes` bytes of the message have arrived.
    pub async fn at_least(&mut self, bytes: usize) -> Result<(), Status> {
        while self.waiting.len() < bytes {
            self.read().await?;
        }
        Ok(())
    }

    /// The bytes of the message that have arrived.
    pub fn come(&self) -> &[u8] {
        &self.waiting[..self.waiting.len().min(self.left)]
    }

    pub fn take(&mut self, bytes: usize) -> Bytes {
        self.left -= bytes;
        self.waiting.split_to(bytes).freeze()
    }

    /// Appends the next frame of the body to the buffer. At the end of the call, returns the call's status as an
    /// error, even if the status is OK.
    async fn read(&mut self) -> Result<(), Status> {
        let no_status = || Status::internal("the call ended without a status");
        let frame = self.deadline.within(self.body.frame()).await?;
        match frame.ok_or_else(no_status)??.into_data() {
            Ok(data) => {
                self.waiting.extend_from_slice(&data);
                Ok(())
            }
            Err(frame) => {
                Err(frame.trailers_ref().and_then(Status::from_header_map).unwrap_or_else(no_status))
            }
        }
    }
}

/// Converts a message to JSON as etcd's gateway does: with the protobuf field names, with 64-bit numbers as strings, and without
/// fields that have their default value.
pub fn to_json(descriptor: &MessageDescriptor, message: Bytes) -> Vec<u8> {
    let message = DynamicMessage::decode(descriptor.clone(), message).expect("this server encoded it");
    let mut out = Vec::new();
    let mut serializer = serde_json::Serializer::new(&mut out);
    let options = SerializeOptions::new().use_proto_field_name(true);
    message.serialize_with_options(&mut serializer, &options).expect("every message can be written as JSON");
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::etcdserverpb::{RangeRequest, WatchRequest};

    fn descriptor(name: &str) -> MessageDescriptor {
        proto::descriptors::pool().get_message_by_name(name).expect("the contract has this message")
    }

    fn arrivals() -> Arrivals {
        let stall_max = std::time::Duration::from_secs(60);
        let share = crate::store::budget::Share::new(crate::store::budget::Budget::new(0, 0));
        Arrivals { streams: share.another(), share, message_bytes_max: 1000, stall_max }
    }

    async fn parse(name: &str, pieces: Vec<&'static str>) -> Result<Vec<Bytes>, Status> {
        let pieces = pieces.into_iter().map(|piece| Ok::<_, Status>(Frame::data(Bytes::from(piece))));
        let body = Body::new(http_body_util::StreamBody::new(tokio_stream::iter(pieces)));
        let mut values = Values::new(body, descriptor(name), 100, &arrivals());
        let mut all = Vec::new();
        while let Some(message) = values.next().await? {
            all.push(message.slice(HEADER_BYTES..));
        }
        Ok(all)
    }

    #[tokio::test]
    async fn every_spelling_of_a_field_is_understood() {
        let json = r#"{"key":"-_8","rangeEnd":"+/8=","sort_order":"DESCEND","sortTarget":3,"limit":"7","revision":8,"no":1}"#;
        let mut messages = Vec::new();
        for piece in [json] {
            let body = Body::new(http_body_util::Full::new(Bytes::from(piece)));
            let input = descriptor("etcdserverpb.RangeRequest");
            messages.push(Values::new(body, input, 1000, &arrivals()).only().await.unwrap());
        }
        let request = RangeRequest::decode(messages[0].slice(HEADER_BYTES..)).unwrap();
        let wanted = RangeRequest {
            key: Bytes::from_static(&[0xfb, 0xff]),
            range_end: Bytes::from_static(&[0xfb, 0xff]),
            sort_order: 2,
            sort_target: 3,
            limit: 7,
            revision: 8,
            ..Default::default()
        };
        assert_eq!(request, wanted);
    }

    #[tokio::test]
    async fn a_stream_of_values_may_be_cut_anywhere() {
        let pieces = vec!["{\"create_req", "uest\":{\"key\":\"YQ", "==\"}} {\"progress_request\":{}}\n", " "];
        let requests = parse("etcdserverpb.WatchRequest", pieces).await.unwrap();
        assert_eq!(requests.len(), 2);
        assert!(WatchRequest::decode(requests[1].clone()).unwrap().request_union.is_some());
    }

    #[test]
    fn the_end_of_a_value_is_found_where_it_is() {
        for value in [r#"{"a":["}\\",{"b":"\"]"}],"c":1}"#, r#""a\"b ""#, "12 ", "[]"] {
            let text = format!("{value}{{}}");
            let mut end = ValueEnd::default();
            let found = (1..text.len()).find(|length| end.is_in(&text.as_bytes()[..*length]));
            assert_eq!((found, end.seen), (Some(value.len()), value.len()), "{value}");
        }
    }

    #[tokio::test]
    async fn a_number_may_be_cut_anywhere() {
        for number in ["-8.25e-3", "1E+2"] {
            let body: &str = format!("{{\"limit\":1,\"unknown\":{number}}}").leak();
            for cut in 1..body.len() {
                let requests = parse("etcdserverpb.RangeRequest", vec![&body[..cut], &body[cut..]]).await;
                assert_eq!(requests.expect(body).len(), 1);
            }
        }
        let whole = parse("etcdserverpb.RangeRequest", vec!["12"]).await.unwrap_err();
        let cut = parse("etcdserverpb.RangeRequest", vec!["1", "2"]).await.unwrap_err();
        assert_eq!(whole.message(), cut.message());
    }

    #[tokio::test]
    async fn a_body_without_a_request_is_refused() {
        for bad in ["{\"key\":\"Zm9", "{\"key\":\"!!\"}", "{\"key\":5}", "[]", "{bad"] {
            let error = parse("etcdserverpb.RangeRequest", vec![bad]).await.unwrap_err();
            assert_eq!(error.code(), Code::InvalidArgument, "{bad}: {error}");
        }
        let long = format!("{{\"key\":\"{}\"}}", "A".repeat(200));
        let error = parse("etcdserverpb.RangeRequest", vec![long.leak()]).await.unwrap_err();
        assert_eq!(error.code(), Code::ResourceExhausted);
    }
}
