//! WebSockets on the gateway's paths. The client's messages form the body of a request, and each line of the response is sent as
//! a message.
//!
//! One session is one call. It ends when the call's answer is complete, when the client closes the connection, or when the server
//! stops. When the server stops, the call's request stream is ended first. A session runs in the task of the connection that it
//! took over (see `server`), so it counts as a connection and as a request for as long as it lasts. tungstenite handles framing and
//! pings. As in etcd, a token comes as a subprotocol or as a cookie, because a web page can set no other header.
//!
//! Memory is counted as for other requests and replies. The module `arriving` counts the incoming messages. Each piece of a line
//! from the gateway becomes a frame, and the memory of the answer stays reserved until its last frame is written.

mod arriving;

use super::gateway;
use crate::api::reply::HeldReply;
use crate::config::Http;
use crate::server::grpc::calls::Calls;
use crate::server::http::text;
use crate::server::requests::Admitted;
use ::http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, HOST, ORIGIN, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use ::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use arriving::Arriving;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Sink, SinkExt, Stream, StreamExt};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, StreamBody};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::Frame as Piece;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Message, Role, WebSocketConfig};
use tonic::body::Body;

/// Text that a server appends to a client's key before hashing the key (RFC 6455, section 4.2.2).
const ACCEPT_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const VERSION: &str = "13";
/// Length of a client's key once it is decoded.
const KEY_BYTES: usize = 16;
/// Number of messages that may be queued until the gRPC call reads them. Further messages stay in the socket.
const WAITING_MESSAGES: usize = 1;
/// Bytes that a session reads at once. Most messages are short, and there can be many sessions.
const READ_BUFFER_BYTES: usize = 8 << 10;
/// The subprotocol that carries a token: `Bearer, <token>`.
const BEARER: &str = "Bearer";
const TOKEN_COOKIE: &str = "token";

/// True if the client asks to change this connection to WebSocket.
pub fn is_wanted(headers: &HeaderMap) -> bool {
    let lists = |name, word: &str| {
        headers
            .get_all(name)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .any(|value| value.split(',').any(|item| item.trim().eq_ignore_ascii_case(word)))
    };
    lists(CONNECTION, "upgrade") && lists(UPGRADE, "websocket")
}

/// Answers the handshake and hands the session to the connection, which starts the session once the response is sent.
pub fn accept(calls: &Calls, mut request: Request<Body>, options: &Http) -> Response<Body> {
    let headers = request.headers();
    if request.method() != Method::GET {
        return refused(StatusCode::METHOD_NOT_ALLOWED);
    }
    let key = headers.get(SEC_WEBSOCKET_KEY).filter(|key| is_key(key));
    let version = headers.get(SEC_WEBSOCKET_VERSION).is_some_and(|version| version == VERSION);
    let (Some(key), true) = (key.cloned(), version) else { return refused(StatusCode::BAD_REQUEST) };
    if !origin_allowed(options, headers) {
        return text(StatusCode::FORBIDDEN, "web pages from this origin may not connect\n");
    }
    let protocol = headers.get(SEC_WEBSOCKET_PROTOCOL).and_then(|protocol| protocol.to_str().ok());
    let bearer = protocol.is_some_and(|protocol| protocol.starts_with(BEARER));
    let call = Call::of(request.uri().clone(), headers);
    let upgrade = hyper::upgrade::on(&mut request);
    calls.take_over(|calls, stop| call.run(calls, upgrade, stop));

    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(SEC_WEBSOCKET_ACCEPT, acceptance(&key));
    if bearer {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
    }
    response
}

/// The call that a session makes for its client.
struct Call {
    uri: Uri,
    headers: HeaderMap,
}

impl Call {
    fn of(uri: Uri, asked: &HeaderMap) -> Call {
        let mut headers = HeaderMap::new();
        for name in [HOST, ORIGIN] {
            if let Some(value) = asked.get(&name) {
                headers.insert(name, value.clone());
            }
        }
        if let Some(token) = token(asked) {
            headers.insert(AUTHORIZATION, token);
        }
        Call { uri, headers }
    }

    async fn run(self, calls: Calls, upgrade: OnUpgrade, stop: BoxFuture<'static, ()>) {
        let Some(mut admitted) = calls.admit() else { return };
        let connection = match upgrade.await {
            Ok(connection) => TokioIo::new(connection),
            Err(error) => {
                tracing::debug!(%error, "a client disconnected before its WebSocket was open");
                return;
            }
        };
        let bytes_max = Some(super::json_bytes_max(&calls));
        let config = WebSocketConfig::default()
            .max_message_size(bytes_max)
            .max_frame_size(bytes_max)
            .read_buffer_size(READ_BUFFER_BYTES)
            .write_buffer_size(0);
        let arriving = Arriving::new(calls.arrivals());
        let connection = arriving.of(connection);
        let socket = WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await;
        let (mut to_client, from_client) = socket.split();
        let (to_call, messages) = mpsc::channel(WAITING_MESSAGES);
        let body = Body::new(StreamBody::new(ReceiverStream::new(messages)));
        let mut request = Request::new(body);
        (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) =
            (Method::POST, self.uri, self.headers);
        tokio::select! {
            () = read(from_client, &arriving, to_call, stop) => {}
            () = arriving.stalled() => tracing::debug!("closing a WebSocket: its client does not finish a message"),
            () = write(gateway(&calls, request), &mut to_client, &mut admitted) => {}
        }
        // Ignore an error, because the client may be gone.
        to_client.close().await.ok();
    }
}

/// Passes messages to the call until the client has closed its side. After a stop of the server, further messages are ignored.
async fn read<E: std::fmt::Display>(
    mut from_client: impl Stream<Item = Result<Message, E>> + Unpin,
    arriving: &Arriving,
    to_call: mpsc::Sender<Result<Frame<Bytes>, Infallible>>,
    mut stop: BoxFuture<'static, ()>,
) {
    loop {
        let message = tokio::select! {
            message = from_client.next() => message,
            () = &mut stop => {
                drop(to_call);
                return std::future::pending().await;
            }
        };
        let Some(message) = message else { return };
        let payload = match message {
            Ok(Message::Text(text)) => Bytes::from(text),
            Ok(Message::Binary(bytes)) => bytes,
            Ok(Message::Close(_)) => return,
            // If this is a ping, tungstenite has already answered it.
            Ok(control) => {
                arriving.aside(control.len());
                continue;
            }
            Err(error) => return tracing::debug!(%error, "a WebSocket ended"),
        };
        if to_call.send(Ok(Frame::data(arriving.whole(payload)))).await.is_err() {
            // The call takes no more messages, but its answer may still be in progress.
            std::future::pending::<()>().await;
        }
    }
}

/// Sends each line of the call's answer as one message. A line spans one or more frames of the gateway's body, and no frame has
/// parts of two lines. The last line need not end with a newline.
async fn write<S>(answer: impl Future<Output = Response<Body>>, to_client: &mut S, admitted: &mut Admitted)
where
    S: Sink<Message> + Unpin,
{
    let mut answer = answer.await;
    let held = answer.extensions_mut().remove::<HeldReply>();
    if held.is_some() {
        admitted.hold();
    }
    let mut body = answer.into_body();
    let mut begun = false;
    while let Some(frame) = body.frame().await {
        // After an error the message gets no final frame, so that the client cannot mistake it for a complete message.
        let Ok(frame) = frame else { return };
        let Ok(mut line) = frame.into_data() else { continue };
        let ends = line.ends_with(b"\n");
        if ends {
            line.truncate(line.len() - 1);
        }
        let last = ends || body.is_end_stream();
        if to_client.send(piece(line, begun, last)).await.is_err() {
            return;
        }
        begun = !last;
    }
    if begun {
        to_client.send(piece(Bytes::new(), begun, true)).await.ok();
    }
}

/// Builds one frame of a message. The first frame has the opcode `Text`, and later frames `Continue`.
fn piece(line: Bytes, begun: bool, last: bool) -> Message {
    let kind = if begun { Data::Continue } else { Data::Text };
    Message::Frame(Piece::message(line, OpCode::Data(kind), last))
}

/// The client's token, in the form of the header `Authorization`.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let cookies = headers.get_all(COOKIE).iter().filter_map(|cookies| cookies.to_str().ok());
    let mut cookies =
        cookies.flat_map(|cookies| cookies.split(';')).filter_map(|cookie| cookie.split_once('='));
    let cookie = cookies.find(|(name, _)| name.trim() == TOKEN_COOKIE).map(|(_, value)| value.trim());
    let protocol = headers.get(SEC_WEBSOCKET_PROTOCOL).and_then(|protocol| protocol.to_str().ok());
    let offered = protocol.and_then(|protocol| Some(protocol.split_once("Bearer,")?.1.trim()));
    HeaderValue::try_from(format!("{BEARER} {}", cookie.or(offered)?)).ok()
}

/// Allows a WebSocket only from an origin that CORS allows. The server must check this itself, because a browser applies CORS
/// only to plain requests, and lets any page read everything that comes through its WebSocket.
fn origin_allowed(options: &Http, headers: &HeaderMap) -> bool {
    match headers.get(ORIGIN) {
        None => true,
        Some(origin) => options.cors.iter().any(|allowed| allowed == "*" || allowed == origin),
    }
}

fn is_key(key: &HeaderValue) -> bool {
    BASE64_STANDARD.decode(key.as_bytes()).is_ok_and(|key| key.len() == KEY_BYTES)
}

fn acceptance(key: &HeaderValue) -> HeaderValue {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), ACCEPT_SUFFIX.as_bytes()].concat());
    HeaderValue::try_from(BASE64_STANDARD.encode(hash)).expect("base64 can be a header")
}

/// Refuses a handshake in the same way as etcd's WebSocket library: the response gives the status text as the reason, and names
/// the supported WebSocket version.
fn refused(status: StatusCode) -> Response<Body> {
    let mut response = text(status, format!("{}\n", status.canonical_reason().unwrap_or_default()));
    response.headers_mut().insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static(VERSION));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(::http::HeaderName, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.clone(), value.parse().expect("a header"))).collect()
    }

    #[test]
    fn a_handshake_is_recognised_in_every_spelling() {
        assert!(is_wanted(&headers(&[(CONNECTION, "keep-alive, Upgrade"), (UPGRADE, "WebSocket")])));
        assert!(!is_wanted(&headers(&[(CONNECTION, "keep-alive"), (UPGRADE, "websocket")])));
        assert!(!is_wanted(&headers(&[(CONNECTION, "Upgrade"), (UPGRADE, "h2c")])));
    }

    #[test]
    fn a_key_is_accepted_as_the_standard_says() {
        // The example of RFC 6455, section 1.3.
        let key = HeaderValue::from_static("dGhlIHNhbXBsZSBub25jZQ==");
        assert!(is_key(&key));
        assert_eq!(acceptance(&key), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        assert!(!is_key(&HeaderValue::from_static("c2hvcnQ=")));
    }

    #[test]
    fn a_token_comes_as_a_subprotocol_or_as_a_cookie() {
        let token = |pairs: &[_]| token(&headers(pairs)).map(|token| token.to_str().unwrap().to_owned());
        assert_eq!(token(&[(SEC_WEBSOCKET_PROTOCOL, "Bearer, abc.1")]), Some("Bearer abc.1".into()));
        assert_eq!(token(&[(SEC_WEBSOCKET_PROTOCOL, "Bearer,abc.1")]), Some("Bearer abc.1".into()));
        assert_eq!(token(&[(SEC_WEBSOCKET_PROTOCOL, "chat")]), None);
        let both = [(SEC_WEBSOCKET_PROTOCOL, "Bearer, abc.1"), (COOKIE, "a=b; token=def.2")];
        assert_eq!(token(&both), Some("Bearer def.2".into()));
    }

    #[test]
    fn only_pages_of_allowed_origins_may_connect() {
        let allowed = |cors: &[&str], origin: &[_]| {
            let cors = cors.iter().map(|origin| (*origin).to_owned()).collect();
            origin_allowed(&Http { cors, ..Http::default() }, &headers(origin))
        };
        assert!(allowed(&[], &[]));
        assert!(!allowed(&[], &[(ORIGIN, "http://a")]));
        assert!(allowed(&["*"], &[(ORIGIN, "http://a")]));
        assert!(!allowed(&["http://b"], &[(ORIGIN, "http://a")]));
    }
}
