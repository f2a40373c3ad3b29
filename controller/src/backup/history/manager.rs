//! Reads an object's `managedFields` to find out which program has written the object. Pure.
//!
//! It parses Kubernetes' protobuf and JSON encodings only as far as needed, so it needs no API server and no key.

use bytes::Bytes;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use prost::Message;
use serde::Deserialize;

const PROTOBUF: &[u8] = b"k8s\0";
/// A `managedFields` entry that is older than this belongs to an earlier change. Some writes, such as the start
/// of a deletion, update no entry.
const AGE_MAX_SECONDS: u64 = 5;

#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "2")]
    object: Option<Object>,
}

#[derive(Message)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
}

#[derive(Message)]
struct Metadata {
    #[prost(message, optional, tag = "9")]
    deletion: Option<Time>,
    #[prost(message, repeated, tag = "17")]
    entries: Vec<Entry>,
}

#[derive(Message)]
struct Entry {
    #[prost(string, tag = "1")]
    manager: String,
    #[prost(message, optional, tag = "4")]
    time: Option<Time>,
}

#[derive(Message)]
struct Time {
    #[prost(int64, tag = "1")]
    seconds: i64,
}

#[derive(Deserialize)]
struct JsonObject {
    metadata: JsonMetadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct JsonMetadata {
    deletion_timestamp: Option<String>,
    managed_fields: Vec<ManagedFieldsEntry>,
}

/// Returns the field manager of the change that was seen at `time`. The result is empty if the value is encrypted, or if the
/// object does not name exactly one manager for that time.
pub fn of(value: &Bytes, time: Timestamp) -> String {
    let entries = entries(value).unwrap_or_default();
    let newest = entries.iter().map(|(seconds, _)| *seconds).max();
    let mut managers = entries
        .iter()
        .filter(|(seconds, _)| {
            Some(*seconds) == newest && seconds.abs_diff(time.as_second()) <= AGE_MAX_SECONDS
        })
        .map(|(_, manager)| manager);
    let first = managers.next();
    first.filter(|first| managers.all(|other| other == *first)).cloned().unwrap_or_default()
}

/// Returns the time and the manager of each `managedFields` entry. Returns `None` for an object that is being deleted, because no
/// entry says who requested the deletion.
fn entries(value: &Bytes) -> Option<Vec<(i64, String)>> {
    if value.starts_with(PROTOBUF) {
        let metadata = Envelope::decode(value.slice(PROTOBUF.len()..)).ok()?.object?.metadata?;
        let entries =
            metadata.entries.into_iter().filter_map(|entry| Some((entry.time?.seconds, entry.manager)));
        return metadata.deletion.is_none().then(|| entries.collect());
    }
    let metadata = serde_json::from_slice::<JsonObject>(value).ok()?.metadata;
    let entries = metadata
        .managed_fields
        .into_iter()
        .filter_map(|entry| Some((entry.time?.0.as_second(), entry.manager?)));
    metadata.deletion_timestamp.is_none().then(|| entries.collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_one_newest_entry_of_the_same_moment_names_the_manager() {
        let now = Timestamp::from_second(1000).unwrap();
        let managers = |entries: &[(&str, i64)]| {
            let as_json = |(manager, seconds): &(&str, i64)| json!({"manager": manager, "time": Timestamp::from_second(*seconds).unwrap().to_string()});
            let json = json!({"metadata": {"managedFields": Vec::from_iter(entries.iter().map(as_json))}});
            let entries = entries
                .iter()
                .map(|&(manager, seconds)| Entry { manager: manager.into(), time: Some(Time { seconds }) });
            let metadata = Some(Metadata { deletion: None, entries: entries.collect() });
            let protobuf =
                [PROTOBUF, &Envelope { object: Some(Object { metadata }) }.encode_to_vec()].concat();
            [json.to_string().into_bytes(), protobuf].map(|value| of(&value.into(), now))
        };
        assert_eq!(managers(&[("kubectl", 999), ("helm", 10)]), ["kubectl"; 2]);
        assert_eq!(managers(&[("helm", 10)]), [""; 2]);
        assert_eq!(managers(&[("kubectl", 999), ("helm", 999)]), [""; 2]);
        assert_eq!(of(&Bytes::from_static(b"k8s:enc:secretbox:v1:key:..."), now), "");
    }
}
