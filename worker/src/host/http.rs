//! Sends one HTTP/1 request on an existing connection, and limits the size of the reply.
//!
//! Called by `health` and by the client of the status socket, which differ only in how they connect.

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::http::request::Builder;
use hyper::rt::{Read, Write};
use hyper::{Request, StatusCode};

pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// Sends `GET path` and returns status and body. The connection is closed afterwards.
///
/// # Errors
/// If the peer does not speak HTTP, or its reply is longer than `body_bytes_max`.
pub async fn get(
    connection: impl Read + Write + Send + Unpin + 'static,
    path: &str,
    body_bytes_max: usize,
) -> Result<(StatusCode, Bytes), Error> {
    send(connection, Request::get(path), Bytes::new(), body_bytes_max).await
}

/// Sends a request of any kind.
pub async fn send(
    connection: impl Read + Write + Send + Unpin + 'static,
    request: Builder,
    body: Bytes,
    body_bytes_max: usize,
) -> Result<(StatusCode, Bytes), Error> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(connection).await?;
    let request = request
        .header(hyper::header::HOST, "localhost")
        .header(hyper::header::CONNECTION, "close")
        .body(Full::new(body))?;
    let exchange = async move {
        let response = sender.send_request(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), body_bytes_max).collect().await?.to_bytes();
        Ok((status, body))
    };
    // The `connection` future does the I/O, and ends when `exchange` has dropped its sender. Its result can be ignored: if it
    // fails, `exchange` fails for the same reason.
    let (reply, _) = tokio::join!(exchange, connection);
    reply
}
