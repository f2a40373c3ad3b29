//! Converts one large message to JSON in pieces, while it arrives. Only one field at a time is in memory.
//!
//! A nested message that is too large is also converted field by field. A smaller nested message is converted as a whole, by
//! `wire`. This module relies on our encoders, which write fields in ascending order and the elements of a list consecutively.

use super::wire::{Messages, to_json};
use bytes::Bytes;
use prost_reflect::{Kind, MessageDescriptor};
use tonic::Status;

/// A field up to this size is converted as a whole. A larger field is converted piecewise if it is a message.
const FIELD_BYTES_MAX: usize = 64 << 10;
/// Bytes of JSON that are passed on at a time.
const PIECE_BYTES: usize = 64 << 10;
/// Most bytes that a field's tag and length can take.
const HEAD_BYTES_MAX: usize = 20;

pub struct Transcoder {
    /// The stack of nested messages. The last one is being written.
    levels: Vec<Level>,
}

struct Level {
    message: MessageDescriptor,
    /// Bytes that are still to come.
    left: usize,
    /// Field number of the list whose elements are being written.
    list: Option<u32>,
    empty: bool,
}

/// A field's tag and length.
struct Head {
    number: u32,
    bytes: usize,
    /// Length of the payload that follows the head.
    payload: usize,
    delimited: bool,
}

impl Transcoder {
    /// Begins to convert a message of `length` bytes.
    pub fn new(message: MessageDescriptor, length: usize) -> Self {
        Transcoder { levels: vec![Level { message, left: length, list: None, empty: true }] }
    }

    /// The next piece of JSON; `None` after the last.
    pub async fn next(&mut self, messages: &mut Messages) -> Result<Option<Bytes>, Status> {
        let mut out = Vec::new();
        while out.len() < PIECE_BYTES
            && let Some(level) = self.levels.last_mut()
        {
            if level.left == 0 {
                level.close(&mut out);
                self.levels.pop();
                continue;
            }
            messages.at_least(level.left.min(HEAD_BYTES_MAX)).await?;
            let head = Head::parse(messages.come()).ok_or_else(malformed)?;
            let whole = head.bytes + head.payload;
            level.left = level.left.checked_sub(whole).ok_or_else(malformed)?;
            if let Some(inner) = level.large(&head) {
                messages.take(head.bytes);
                level.begin(&head, &mut out);
                self.levels.push(Level { message: inner, left: head.payload, list: None, empty: true });
                continue;
            }
            messages.at_least(whole).await?;
            level.write(&head, messages.take(whole), &mut out);
        }
        Ok((!out.is_empty()).then(|| out.into()))
    }
}

impl Level {
    /// The field's message type, if the field is a message that is too large to be converted as a whole.
    fn large(&self, head: &Head) -> Option<MessageDescriptor> {
        if head.payload <= FIELD_BYTES_MAX || !head.delimited {
            return None;
        }
        match self.message.get_field(head.number)?.kind() {
            Kind::Message(inner) => Some(inner),
            _ => None,
        }
    }

    /// Writes the separators and the name that precede a field's value.
    fn begin(&mut self, head: &Head, out: &mut Vec<u8>) {
        let first = std::mem::take(&mut self.empty);
        if first {
            out.push(b'{');
        }
        if self.list == Some(head.number) {
            return out.push(b',');
        }
        if self.list.take().is_some() {
            out.push(b']');
        }
        if !first {
            out.push(b',');
        }
        let field = self.message.get_field(head.number).expect("only known fields are written");
        out.extend_from_slice(format!("{:?}:", field.name()).as_bytes());
        if field.is_list() {
            self.list = Some(head.number);
            out.push(b'[');
        }
    }

    /// Writes a field that has arrived completely.
    fn write(&mut self, head: &Head, field: Bytes, out: &mut Vec<u8>) {
        let json = to_json(&self.message, field);
        let is_list = self.message.get_field(head.number).is_some_and(|field| field.is_list());
        // `json` is {"name":value} or {"name":[value]}. For a field that JSON omits, it is an empty object.
        let Some(colon) = json.iter().position(|&byte| byte == b':') else { return };
        let value = &json[colon + 1..json.len() - 1];
        self.begin(head, out);
        out.extend_from_slice(if is_list { &value[1..value.len() - 1] } else { value });
    }

    fn close(&mut self, out: &mut Vec<u8>) {
        if self.list.take().is_some() {
            out.push(b']');
        }
        if std::mem::take(&mut self.empty) {
            out.push(b'{');
        }
        out.push(b'}');
    }
}

impl Head {
    fn parse(mut bytes: &[u8]) -> Option<Head> {
        let all = bytes.len();
        let tag = prost::encoding::decode_varint(&mut bytes).ok()?;
        let tag_bytes = all - bytes.len();
        let (payload, delimited) = match tag & 7 {
            0 => {
                let before = bytes.len();
                prost::encoding::decode_varint(&mut bytes).ok()?;
                return Some(Head {
                    number: u32::try_from(tag >> 3).ok()?,
                    bytes: tag_bytes,
                    payload: before - bytes.len(),
                    delimited: false,
                });
            }
            1 => (8, false),
            2 => (usize::try_from(prost::encoding::decode_varint(&mut bytes).ok()?).ok()?, true),
            5 => (4, false),
            _ => return None,
        };
        Some(Head { number: u32::try_from(tag >> 3).ok()?, bytes: all - bytes.len(), payload, delimited })
    }
}

fn malformed() -> Status {
    Status::internal("a message cannot be read")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::grpc::measured::Sent;
    use crate::server::http::gateway::deadline::Deadline;
    use http_body::Frame;
    use http_body_util::StreamBody;
    use prost::Message;
    use proto::etcdserverpb::{
        RangeResponse, ResponseHeader, ResponseOp, TxnResponse, response_op::Response as Answered,
    };
    use proto::mvccpb::KeyValue;
    use tonic::body::Body;

    fn range(keys: usize, value_bytes: usize) -> RangeResponse {
        let kv = |n: usize| KeyValue {
            key: format!("key-{n}").into(),
            value: vec![n as u8; value_bytes + n].into(),
            mod_revision: n as i64,
            ..Default::default()
        };
        let header = Some(ResponseHeader { revision: 7, ..Default::default() });
        RangeResponse { header, kvs: (0..keys).map(kv).collect(), more: true, count: keys as i64 }
    }

    async fn transcoded(name: &str, message: &impl Message, step: usize) -> Vec<u8> {
        let descriptor = proto::descriptors::pool().get_message_by_name(name).expect("it is in the contract");
        let encoded = message.encode_to_vec();
        let mut framed = vec![0];
        framed.extend_from_slice(&(encoded.len() as u32).to_be_bytes());
        framed.extend_from_slice(&encoded);
        let pieces: Vec<_> = framed
            .chunks(step)
            .map(|piece| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(piece))))
            .collect();
        let mut messages = Messages::new(
            Sent::from(Body::new(StreamBody::new(tokio_stream::iter(pieces)))),
            Deadline::default(),
        );
        let length = messages.begin().await.expect("a message").expect("no error");
        let mut transcoder = Transcoder::new(descriptor, length);
        let mut json = Vec::new();
        while let Some(piece) = transcoder.next(&mut messages).await.expect("it can be read") {
            json.extend_from_slice(&piece);
        }
        json
    }

    #[tokio::test]
    async fn json_in_pieces_equals_json_of_the_whole() {
        let op = |range| ResponseOp { response: Some(Answered::ResponseRange(range)) };
        // The cases are: small elements, large elements, values above the size limit of a field, and no elements at all.
        let responses =
            vec![op(range(3, 10)), op(range(300, 500)), op(range(2, 2 * FIELD_BYTES_MAX)), op(range(0, 0))];
        let txn = TxnResponse {
            header: Some(ResponseHeader { revision: 9, ..Default::default() }),
            succeeded: true,
            responses,
        };
        let descriptor =
            proto::descriptors::pool().get_message_by_name("etcdserverpb.TxnResponse").expect("it is there");
        let whole = to_json(&descriptor, txn.encode_to_vec().into());
        for step in [1_000_000, 16_384, 777] {
            let pieces = transcoded("etcdserverpb.TxnResponse", &txn, step).await;
            assert!(pieces == whole, "in pieces of {step}");
        }
    }

    #[tokio::test]
    async fn an_empty_message_is_an_empty_object() {
        assert_eq!(transcoded("etcdserverpb.TxnResponse", &TxnResponse::default(), 3).await, b"{}");
    }
}
