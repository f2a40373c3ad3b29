//! Logs slow requests of the KV service. Each request is examined here after it has been answered.
//!
//! The caller reads the clock before and after the request. A log line is formatted only if it is written. The field names are
//! etcd's, because people search logs for them. A long reply counts as answered as soon as its keys are selected, because the speed
//! at which its client reads says nothing about this server.

use super::Api;
use super::reply::{Counts, Encoded, Outline};
use crate::about::SlowRequests;
use crate::metrics::describe;
use crate::metrics::requests::Kind;
use crate::txn::is_read_only;
use prost::Message;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tonic::Status;

/// Logs the slow requests of one client.
#[derive(Clone, Debug, Default)]
pub struct SlowLog {
    pub limits: SlowRequests,
    /// The client's address.
    pub remote: Arc<str>,
}

/// The fields of a log line. A number is -1 if it is unknown.
struct Facts {
    request_count: i64,
    request_size: i64,
    response_count: i64,
    response_size: i64,
    content: String,
}

impl SlowLog {
    /// Logs a unary request without its content.
    pub fn unary(&self, method: &str, took: Duration) {
        let facts = || Facts {
            request_count: -1,
            request_size: -1,
            response_count: -1,
            response_size: -1,
            content: String::new(),
        };
        self.log(method, took, facts);
    }

    /// As in etcd, logs slow requests at `warn`, or all requests at `debug` if that level is enabled.
    fn log(&self, method: &str, took: Duration, facts: impl FnOnce() -> Facts) {
        let debug = tracing::enabled!(tracing::Level::DEBUG);
        if !debug && self.limits.unary.is_none_or(|limit| took <= limit) {
            return;
        }
        let Facts { request_count, request_size, response_count, response_size, content } = facts();
        let started = crate::os::timestamp::time((SystemTime::now() - took).into());
        macro_rules! line {
            ($level:ident) => {
                tracing::$level!(
                    "start time" = started,
                    "time spent" = ?took,
                    remote = &*self.remote,
                    "response type" = method,
                    "request count" = request_count,
                    "request size" = request_size,
                    "response count" = response_count,
                    "response size" = response_size,
                    "request content" = content,
                    "request stats"
                )
            };
        }
        if debug { line!(debug) } else { line!(warn) }
    }
}

impl Api {
    pub(super) fn range_done(
        &self,
        request: &RangeRequest,
        answer: &Result<Encoded, Status>,
        took: Duration,
    ) {
        self.store.metrics().requests.observe(Kind::Range, answer.is_ok(), took);
        self.slow_read(
            "read-only range ",
            took,
            || describe::range(request),
            || match answer {
                Ok(Encoded { outline, .. }) => format!("{} size:{}", counts(outline), outline.bytes),
                Err(_) => String::new(),
            },
        );
        self.slow.log("/etcdserverpb.KV/Range", took, || Facts {
            request_count: 0,
            request_size: request.encoded_len() as i64,
            response_count: keys(answer),
            response_size: size(answer),
            content: describe::range(request),
        });
    }

    pub(super) fn put_done(&self, request: &PutRequest, answer: &Result<Encoded, Status>, took: Duration) {
        self.slow.log("/etcdserverpb.KV/Put", took, || Facts {
            request_count: 1,
            request_size: request.encoded_len() as i64,
            response_count: 0,
            response_size: size(answer),
            content: describe::put(request),
        });
    }

    pub(super) fn delete_done(
        &self,
        request: &DeleteRangeRequest,
        answer: &Result<Encoded, Status>,
        took: Duration,
    ) {
        self.slow.log("/etcdserverpb.KV/DeleteRange", took, || Facts {
            request_count: 0,
            request_size: request.encoded_len() as i64,
            response_count: keys(answer),
            response_size: size(answer),
            content: describe::delete_range(request),
        });
    }

    pub(super) fn txn_done(&self, request: &TxnRequest, answer: &Result<Encoded, Status>, took: Duration) {
        if is_read_only(request) {
            self.store.metrics().requests.observe(Kind::ReadonlyTxn, answer.is_ok(), took);
            self.slow_read(
                "read-only txn ",
                took,
                || describe::txn(request),
                || match answer {
                    Ok(Encoded { outline, .. }) => {
                        format!("responses:<{}> size:{}", counts(outline), outline.bytes)
                    }
                    Err(_) => String::new(),
                },
            );
        }
        self.slow.log("/etcdserverpb.KV/Txn", took, || {
            let run: &[RequestOp] = match answer {
                Ok(answer) if answer.outline.succeeded => &request.success,
                Ok(_) => &request.failure,
                Err(_) => &[],
            };
            Facts {
                request_count: run.len() as i64,
                request_size: run.iter().map(|operation| operation.encoded_len() as i64).sum(),
                response_count: 0,
                response_size: size(answer),
                content: describe::txn(request),
            }
        });
    }

    /// Logs a slow read as "apply request took too long", as etcd does. The driver logs the same message for slow writes.
    fn slow_read(
        &self,
        prefix: &str,
        took: Duration,
        request: impl FnOnce() -> String,
        response: impl FnOnce() -> String,
    ) {
        if let Some(expected) = self.slow.limits.apply.filter(|limit| took > *limit) {
            self.store.metrics().requests.count_slow();
            tracing::warn!(
                ?took,
                expected_duration = ?expected,
                prefix,
                request = request(),
                response = response(),
                "apply request took too long"
            );
        }
    }
}

/// The size of an answer in bytes, or 0 for an error.
fn size(answer: &Result<Encoded, Status>) -> i64 {
    answer.as_ref().map_or(0, |answer| answer.outline.bytes as i64)
}

/// The number of keys in the ranges of an answer.
fn keys(answer: &Result<Encoded, Status>) -> i64 {
    answer.as_ref().map_or(0, |answer| answer.outline.ranges.iter().map(|counts| counts.all).sum())
}

fn counts(outline: &Outline) -> String {
    let count = |counts: &Counts| format!("range_response_count:{}", counts.returned);
    outline.ranges.iter().map(count).collect::<Vec<_>>().join(" ")
}
