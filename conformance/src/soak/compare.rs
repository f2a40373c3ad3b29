//! Compares replies with the model's replies, field by field. An error message shows the first difference, and gives values as
//! their length and checksum.

use anyhow::{Context, Result, bail, ensure};
use proto::etcdserverpb::response_op::Response as Reply;
use proto::etcdserverpb::{RangeResponse, ResponseHeader, TxnResponse};
use proto::mvccpb::{Event, KeyValue};
use tonic::{Code, Status};

pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
pub const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
/// Length of the first part of a key's name, which ends with the key's number. Only random bytes follow.
const NAME_BYTES_SHOWN: usize = 26;

pub fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

pub fn same<T: PartialEq + std::fmt::Debug>(field: &str, store: T, model: T) -> Result<()> {
    ensure!(store == model, "{field} differs: the store has {store:?}, the model {model:?}");
    Ok(())
}

/// Expects the error `OutOfRange` with this text.
pub fn out_of_range<T>(reply: Result<T, Status>, text: &str) -> Result<()> {
    let Err(status) = reply else { bail!("the request succeeded, but the model expects \"{text}\"") };
    same("the error", (status.code(), status.message()), (Code::OutOfRange, text))
}

pub fn transaction(store: &TxnResponse, model: &TxnResponse) -> Result<()> {
    same("succeeded", store.succeeded, model.succeeded)?;
    same("the number of replies", store.responses.len(), model.responses.len())?;
    for (number, (store, model)) in store.responses.iter().zip(&model.responses).enumerate() {
        reply(store.response.as_ref(), model.response.as_ref())
            .with_context(|| format!("operation {number}"))?;
    }
    Ok(())
}

fn reply(store: Option<&Reply>, model: Option<&Reply>) -> Result<()> {
    match store.zip(model) {
        Some((Reply::ResponsePut(store), Reply::ResponsePut(model))) => {
            key_value("prev_kv", store.prev_kv.as_ref(), model.prev_kv.as_ref())
        }
        Some((Reply::ResponseDeleteRange(store), Reply::ResponseDeleteRange(model))) => {
            same("deleted", store.deleted, model.deleted)?;
            key_values(&store.prev_kvs, &model.prev_kvs)
        }
        Some((Reply::ResponseRange(store), Reply::ResponseRange(model))) => range(store, model),
        _ => bail!("the reply is that of another kind of operation"),
    }
}

pub fn range(store: &RangeResponse, model: &RangeResponse) -> Result<()> {
    key_values(&store.kvs, &model.kvs)?;
    same("count", store.count, model.count)?;
    same("more", store.more, model.more)
}

pub fn event(store: &Event, model: &Event) -> Result<()> {
    key_value("the event's key-value", store.kv.as_ref(), model.kv.as_ref())?;
    key_value("the event's prev_kv", store.prev_kv.as_ref(), model.prev_kv.as_ref())?;
    same("the event's type", store.r#type, model.r#type)
}

fn key_values(store: &[KeyValue], model: &[KeyValue]) -> Result<()> {
    (0..store.len().max(model.len()))
        .try_for_each(|at| key_value("a key-value", store.get(at), model.get(at)))
}

fn key_value(field: &str, store: Option<&KeyValue>, model: Option<&KeyValue>) -> Result<()> {
    ensure!(store == model, "{field} differs:\n  store: {}\n  model: {}", describe(store), describe(model));
    Ok(())
}

pub fn describe(found: Option<&KeyValue>) -> String {
    let Some(KeyValue { key, create_revision, mod_revision, version, value, lease }) = found else {
        return "none".into();
    };
    format!(
        "{} ({} bytes) create={create_revision} mod={mod_revision} version={version} lease={lease} value: {} bytes, CRC {:08x}",
        short_name(key),
        key.len(),
        value.len(),
        crc32c::crc32c(value)
    )
}

pub fn short_name(key: &[u8]) -> String {
    key[..key.len().min(NAME_BYTES_SHOWN)].escape_ascii().to_string()
}
