//! The JSON gateway, which transcodes `POST /v3/...` into the corresponding gRPC call.
//!
//! Each request goes to the same gRPC service that the port serves, so that service's limits, authentication and metrics apply.
//! The message types come from the protobuf descriptors, and only the paths are listed by hand. Statuses, error bodies and the
//! format of streams are the same as in etcd's gateway.

pub mod websocket;

mod deadline;
mod paths;
mod transcode;
pub mod wire;

use super::{JSON, answer};
use crate::server::grpc::calls::Calls;
use crate::server::grpc::measured::Received;
use ::http::header::{AUTHORIZATION, CONTENT_TYPE, HOST, TE};
use ::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use bytes::Bytes;
use deadline::Deadline;
use futures::Stream;
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use prost_reflect::MessageDescriptor;
use serde_json::json;
use std::pin::Pin;
use tonic::body::Body;
use tonic::{Code, Status};
use transcode::Transcoder;
use wire::{Messages, Values, to_json};

/// Factor by which JSON may be larger than its protobuf message, because of base64 and field names.
const JSON_PER_MESSAGE: usize = 2;
/// A message up to this size is converted to JSON as a whole. A larger message is converted in pieces.
const WHOLE_BYTES_MAX: usize = 64 << 10;

/// Prefix of the HTTP headers that become gRPC metadata of the call.
const METADATA: &str = "grpc-metadata-";

/// True for a path of the gateway. `/v3beta/` is an old prefix of the same paths, which etcd still answers.
pub fn is_gateway(path: &str) -> bool {
    path.starts_with("/v3/") || path.starts_with("/v3beta/")
}

pub async fn gateway(calls: &Calls, request: Request<Body>) -> Response<Body> {
    let Some(method) = paths::method(request.uri().path()) else {
        return failed(&Status::not_found("Not Found"));
    };
    if request.method() != Method::POST {
        // As in etcd, this error has no field `error`.
        let body = json!({"code": Code::Unimplemented as i32, "message": "Method Not Allowed"});
        return answer(StatusCode::NOT_IMPLEMENTED, JSON, body.to_string());
    }
    let deadline = match Deadline::of(request.headers()) {
        Ok(deadline) => deadline,
        Err(status) => return failed(&status),
    };
    let (input, output) = (method.input(), method.output());
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let (parts, body) = request.into_parts();
    let values = Values::new(body, input, json_bytes_max(calls), calls.arrivals());
    let body = if method.is_client_streaming() {
        Body::new(StreamBody::new(values.into_frames()))
    } else {
        match values.only().await {
            Ok(message) => Body::new(Full::new(message)),
            Err(status) => return failed(&status),
        }
    };
    let response = calls.grpc(call(&path, &parts.headers, body).map(Received::from), None);
    let mut response = match deadline.within(response).await {
        Ok(Ok(response)) => response,
        Err(status) => return failed(&status),
    };
    if let Some(status) = Status::from_header_map(response.headers())
        && status.code() != Code::Ok
    {
        return failed(&status);
    }
    // The answer's memory stays reserved in the budget until the JSON is written.
    let held = response.body_mut().take_held();
    let messages = Messages::new(response.into_body(), deadline);
    let mut response = if method.is_server_streaming() {
        stream(messages, output).await
    } else {
        single(messages, output).await
    };
    if let Some(held) = held {
        response.extensions_mut().insert(held);
    }
    response
}

/// The largest request a client may send.
fn json_bytes_max(calls: &Calls) -> usize {
    calls.arrivals().message_bytes_max * JSON_PER_MESSAGE
}

/// Builds the gRPC request, with the client's token and the headers that have the prefix `METADATA`.
fn call(path: &str, headers: &HeaderMap, body: Body) -> Request<Body> {
    let mut request = Request::new(body);
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or("localhost");
    let uri = Uri::builder().scheme("http").authority(host).path_and_query(path).build();
    *request.uri_mut() = uri.unwrap_or_else(|_| Uri::try_from(path).expect("paths of methods are paths"));
    *request.method_mut() = Method::POST;
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
    if let Some(token) = headers.get(AUTHORIZATION) {
        request.headers_mut().insert(AUTHORIZATION, token.clone());
    }
    for (name, value) in headers {
        let name = name.as_str().strip_prefix(METADATA).filter(|name| !name.starts_with("grpc"));
        // Skip a header whose name consists only of the prefix, and do not overwrite the headers set above.
        if let Some(Ok(name)) = name.map(HeaderName::try_from) {
            request.headers_mut().entry(name).or_insert_with(|| value.clone());
        }
    }
    request
}

async fn single(mut messages: Messages, output: MessageDescriptor) -> Response<Body> {
    let length = match messages.begin().await {
        Some(Ok(length)) => length,
        Some(Err(status)) => return failed(&status),
        None => return failed(&Status::internal("the call ended without an answer")),
    };
    if length > WHOLE_BYTES_MAX {
        return answered(Body::new(StreamBody::new(long(messages, output, length))));
    }
    let message = match messages.whole().await {
        Ok(message) => message,
        Err(status) => return failed(&status),
    };
    // Read on, because the status of the call comes after its answer.
    match messages.begin().await {
        None => answered(Body::new(Full::new(to_json(&output, message).into()))),
        Some(Err(status)) => failed(&status),
        Some(Ok(_)) => failed(&Status::internal("the call has more than one answer")),
    }
}

/// Sends a line of JSON for each message. Waits for the first message before it responds, because an error before that message
/// fails the whole request.
async fn stream(mut messages: Messages, output: MessageDescriptor) -> Response<Body> {
    let first = match messages.begin().await {
        Some(Err(status)) => {
            return answer(http_status(status.code()), JSON, json!({"error": error(&status)}).to_string());
        }
        first => first,
    };
    answered(Body::new(StreamBody::new(lines(first, messages, output))))
}

type Pieces = Pin<Box<dyn Stream<Item = Result<Frame<Bytes>, Status>> + Send>>;

/// Converts a large message to JSON piece by piece. Call it after `Messages::begin` has returned the message's length. An error
/// aborts the response body.
fn long(mut messages: Messages, output: MessageDescriptor, length: usize) -> Pieces {
    Box::pin(async_stream::try_stream! {
        let mut transcoder = Transcoder::new(output, length);
        while let Some(piece) = transcoder.next(&mut messages).await? {
            yield Frame::data(piece);
        }
        if let Some(Err(status)) = messages.begin().await {
            Err(status)?;
        }
    })
}

fn lines(first: Option<Result<usize, Status>>, mut messages: Messages, output: MessageDescriptor) -> Pieces {
    Box::pin(async_stream::try_stream! {
        let mut next = first;
        while let Some(begun) = next {
            match begun {
                Ok(length) if length > WHOLE_BYTES_MAX => {
                    yield Frame::data(Bytes::from_static(br#"{"result":"#));
                    let mut transcoder = Transcoder::new(output.clone(), length);
                    while let Some(piece) = transcoder.next(&mut messages).await? {
                        yield Frame::data(piece);
                    }
                    yield Frame::data(Bytes::from_static(b"}\n"));
                }
                Ok(_) => {
                    let message = messages.whole().await?;
                    let mut line = br#"{"result":"#.to_vec();
                    line.extend_from_slice(&to_json(&output, message));
                    line.extend_from_slice(b"}\n");
                    yield Frame::data(line.into());
                }
                Err(status) => {
                    let line = format!("{}\n", json!({"error": error(&status)}));
                    yield Frame::data(line.into());
                }
            }
            next = messages.begin().await;
        }
    })
}

fn answered(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    response.headers_mut().insert("grpc-metadata-content-type", HeaderValue::from_static("application/grpc"));
    response
}

fn failed(status: &Status) -> Response<Body> {
    answer(http_status(status.code()), JSON, error(status).to_string())
}

/// The JSON of an error. It has the text twice: in `message` for current clients, and in `error` for clients of
/// etcd 3.5 or older.
fn error(status: &Status) -> serde_json::Value {
    json!({"error": status.message(), "code": status.code() as i32, "message": status.message()})
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::from_u16(499).expect("a status of three digits"),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marked_headers_are_metadata_of_the_call() {
        let headers = [
            ("grpc-metadata-token", "t"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-content-type", "text/plain"),
            ("grpc-metadata-grpc-encoding", "gzip"),
            ("grpc-metadata-", "x"),
            ("cookie", "c"),
        ];
        let headers =
            headers.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        let request = call("/etcdserverpb.KV/Range", &HeaderMap::from_iter(headers), Body::empty());
        let mut names: Vec<&str> = request.headers().keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(names, ["content-type", "hasleader", "te", "token"]);
        assert_eq!(request.headers()[CONTENT_TYPE], "application/grpc");
    }
}
