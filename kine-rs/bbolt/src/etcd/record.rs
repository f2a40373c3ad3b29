//! The key of a revision record, and the encoding of the record's protobuf `KeyValue`. The length and layout of that encoding
//! can be computed without loading the client's value.

use std::ops::Range;

use bytes::{BufMut, BytesMut};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

const SEPARATOR_AT: usize = 8;
const SEPARATOR: u8 = b'_';
const PLAIN_LEN: usize = 17;
/// Length of a tombstone's key, which is the longest kind of key.
pub const MARKED_LEN: usize = 18;
const TOMBSTONE: u8 = b't';

/// Key of a record in the bucket `key`. Values of this type sort in the same order as their encoded bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordKey {
    /// The revision; never negative.
    pub main: i64,
    /// Position among the changes of one revision, counted from 0.
    pub sub: i64,
    pub tombstone: bool,
}

/// Reason why a record is not what etcd writes.
#[derive(Debug, thiserror::Error)]
pub enum RecordFault {
    #[error("{actual} bytes, expected {expected}")]
    Length { actual: usize, expected: usize },
    #[error("a revision key of {actual} bytes, expected {PLAIN_LEN} or {MARKED_LEN}")]
    KeyLength { actual: usize },
    #[error("the revision key has no '_' after its first 8 bytes, or ends with an unknown marker")]
    KeyForm,
    #[error("negative revision {main}, {sub}")]
    Negative { main: i64, sub: i64 },
    #[error("not a member id in hexadecimal")]
    MemberId,
    #[error("not UTF-8")]
    Text,
    #[error("the value does not match its key: it belongs to {0}")]
    OtherName(String),
    #[error("not the expected protobuf message")]
    Protobuf(#[from] prost::DecodeError),
    #[error("not the expected JSON")]
    Json(#[from] serde_json::Error),
}

impl RecordKey {
    /// Encodes the key into `buffer`. The result has 17 bytes, or 18 for a tombstone.
    pub fn encode(self, buffer: &mut [u8; MARKED_LEN]) -> &[u8] {
        buffer[..SEPARATOR_AT].copy_from_slice(&self.main.to_be_bytes());
        buffer[SEPARATOR_AT] = SEPARATOR;
        buffer[SEPARATOR_AT + 1..PLAIN_LEN].copy_from_slice(&self.sub.to_be_bytes());
        buffer[PLAIN_LEN] = TOMBSTONE;
        &buffer[..self.encoded_len()]
    }

    pub fn encoded_len(self) -> usize {
        if self.tombstone { MARKED_LEN } else { PLAIN_LEN }
    }

    /// # Errors
    /// If the bytes are not a key that etcd writes.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordFault> {
        let tombstone = match bytes.len() {
            PLAIN_LEN => false,
            MARKED_LEN => true,
            actual => return Err(RecordFault::KeyLength { actual }),
        };
        if bytes[SEPARATOR_AT] != SEPARATOR || (tombstone && bytes[PLAIN_LEN] != TOMBSTONE) {
            return Err(RecordFault::KeyForm);
        }
        let main = i64::from_be_bytes(bytes[..SEPARATOR_AT].try_into().expect("8 bytes"));
        let sub = i64::from_be_bytes(bytes[SEPARATOR_AT + 1..PLAIN_LEN].try_into().expect("8 bytes"));
        if main < 0 || sub < 0 {
            return Err(RecordFault::Negative { main, sub });
        }
        Ok(Self { main, sub, tombstone })
    }
}

/// The fields of a protobuf `KeyValue` that determine its encoded length. These fields are enough to compute the layout of a
/// snapshot, and the store's index knows them without loading the value.
#[derive(Debug, Clone, Copy, Default)]
pub struct KeyValueLen {
    pub key_len: usize,
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub value_len: usize,
    pub lease: i64,
}

impl KeyValueLen {
    pub fn encoded_len(&self) -> usize {
        // All field numbers are below 16, so each tag takes one byte.
        let bytes = |len: usize| if len == 0 { 0 } else { 1 + encoded_len_varint(len as u64) + len };
        let number = |n: i64| if n == 0 { 0 } else { 1 + encoded_len_varint(n as u64) };
        bytes(self.key_len)
            + number(self.create_revision)
            + number(self.mod_revision)
            + number(self.version)
            + bytes(self.value_len)
            + number(self.lease)
    }

    /// Appends the record with zeros in place of its value. Returns the range of `buffer` into which the value must be copied.
    pub fn encode_around(&self, key: &[u8], buffer: &mut BytesMut) -> Range<usize> {
        let mut place = 0..0;
        self.encode(key, buffer, |buffer| {
            place = buffer.len()..buffer.len() + self.value_len;
            buffer.put_bytes(0, self.value_len);
        });
        place
    }

    /// Appends the record to `buffer`. The closure `value` must append the value's bytes.
    pub fn encode<B: BufMut>(&self, key: &[u8], buffer: &mut B, value: impl FnOnce(&mut B)) {
        let number = |field, n: i64, buffer: &mut B| {
            if n != 0 {
                encode_key(field, WireType::Varint, buffer);
                encode_varint(n as u64, buffer);
            }
        };
        let head = |field, len: usize, buffer: &mut B| {
            if len > 0 {
                encode_key(field, WireType::LengthDelimited, buffer);
                encode_varint(len as u64, buffer);
            }
        };
        head(1, key.len(), buffer);
        buffer.put_slice(key);
        number(2, self.create_revision, buffer);
        number(3, self.mod_revision, buffer);
        number(4, self.version, buffer);
        head(5, self.value_len, buffer);
        value(buffer);
        number(6, self.lease, buffer);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;
    use proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn keys_look_as_etcd_writes_them() {
        let put = RecordKey { main: 0x36, sub: 1, tombstone: false };
        let mut buffer = [0; MARKED_LEN];
        assert_eq!(put.encode(&mut buffer), b"\0\0\0\0\0\0\0\x36_\0\0\0\0\0\0\0\x01");
        let delete = RecordKey { tombstone: true, ..put };
        assert_eq!(delete.encode(&mut buffer), b"\0\0\0\0\0\0\0\x36_\0\0\0\0\0\0\0\x01t");
        assert!(matches!(RecordKey::decode(b"abc"), Err(RecordFault::KeyLength { actual: 3 })));
        assert!(matches!(
            RecordKey::decode(b"\0\0\0\0\0\0\0\x36-\0\0\0\0\0\0\0\x01"),
            Err(RecordFault::KeyForm)
        ));
        assert!(matches!(
            RecordKey::decode(b"\0\0\0\0\0\0\0\x36_\0\0\0\0\0\0\0\x01x"),
            Err(RecordFault::KeyForm)
        ));
        assert!(matches!(RecordKey::decode(&[b'_' | 0x80; 17]), Err(RecordFault::KeyForm)));
        assert!(matches!(
            RecordKey::decode(b"\xff\0\0\0\0\0\0\0_\0\0\0\0\0\0\0\0"),
            Err(RecordFault::Negative { .. })
        ));
    }

    proptest! {
        #[test]
        fn keys_survive_and_keep_their_order(
            a in (0..i64::MAX, 0..i64::MAX, any::<bool>()),
            b in (0..i64::MAX, 0..i64::MAX, any::<bool>()),
        ) {
            let key = |(main, sub, tombstone)| RecordKey { main, sub, tombstone };
            let (a, b) = (key(a), key(b));
            let (mut of_a, mut of_b) = ([0; MARKED_LEN], [0; MARKED_LEN]);
            let encoded = a.encode(&mut of_a);
            prop_assert_eq!(RecordKey::decode(encoded).expect("ours"), a);
            prop_assert_eq!(encoded.cmp(b.encode(&mut of_b)), a.cmp(&b));
        }

        #[test]
        fn a_record_equals_the_encoded_key_value(
            key in prop::collection::vec(any::<u8>(), 0..300),
            value in prop::collection::vec(any::<u8>(), 0..300),
            numbers in any::<[i64; 4]>(),
        ) {
            let [create_revision, mod_revision, version, lease] = numbers.map(|n| if n % 5 == 0 { 0 } else { n });
            let len = KeyValueLen {
                key_len: key.len(), create_revision, mod_revision, version, value_len: value.len(), lease,
            };
            let mut record = BytesMut::new();
            let place = len.encode_around(&key, &mut record);
            record[place].copy_from_slice(&value);
            let message = KeyValue {
                key: key.into(), create_revision, mod_revision, version, value: value.into(), lease,
            };
            prop_assert_eq!(len.encoded_len(), message.encoded_len());
            prop_assert_eq!(&record[..], message.encode_to_vec());
        }
    }
}
