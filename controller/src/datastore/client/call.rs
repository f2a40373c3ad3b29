//! Single gRPC calls to this controller's datastore, with typed errors.
//!
//! Each call has its own connection and time limit, so its error shows whether the datastore is not running, is slow, or has
//! refused the call.

use std::error::Error;
use std::future::ready;
use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use kine_rs::api::details;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{RangeRequest, RangeResponse};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use worker::status::client::{AskError, connect};

/// The error of a call. It is converted to a `MembersError` before users see it.
#[derive(Debug)]
pub enum CallError {
    /// The connection could not be made, or broke.
    Connection(AskError),
    TimedOut(Duration),
    /// The datastore has answered with an error.
    Answered(Status),
}

impl CallError {
    pub fn has_code(&self, code: Code) -> bool {
        matches!(self, CallError::Answered(status) if status.code() == code)
    }

    /// Returns true if a membership change was not made and never will be. Otherwise the reply may merely have been lost.
    pub fn is_refusal(&self) -> bool {
        matches!(self, CallError::Answered(status) if details::is_refusal(status))
    }
}

/// Connects, and waits at most `within` for the call that `send` makes.
pub async fn call<T, Reply: Future<Output = Result<T, Status>>>(
    socket: &Path,
    within: Duration,
    send: impl FnOnce(Channel) -> Reply,
) -> Result<T, CallError> {
    let mut stream = Some(TokioIo::new(connect(socket).await.map_err(CallError::Connection)?));
    let once =
        tower::service_fn(move |_| ready(stream.take().ok_or(io::Error::from(io::ErrorKind::NotConnected))));
    let channel = Endpoint::from_static("http://localhost").connect_with_connector_lazy(once);
    let reply = tokio::time::timeout(within, send(channel)).await.map_err(|_| CallError::TimedOut(within))?;
    // A status has a source only if tonic has created it from a connection error.
    reply.map_err(|status| match status.source() {
        Some(cause) => {
            let source = worker::host::causes::with_causes(cause).into();
            CallError::Connection(AskError::Protocol { socket: socket.to_owned(), source })
        }
        None => CallError::Answered(status),
    })
}

pub async fn range(
    socket: &Path,
    request: RangeRequest,
    within: Duration,
) -> Result<RangeResponse, CallError> {
    let send = |channel| async move { KvClient::new(channel).range(request).await };
    Ok(call(socket, within, send).await?.into_inner())
}

/// Waits until this member has every write that was acknowledged so far, and returns its revision.
pub async fn current_revision(socket: &Path, within: Duration) -> Result<i64, CallError> {
    let request =
        RangeRequest { key: Bytes::from_static(b"\0"), count_only: true, ..RangeRequest::default() };
    Ok(range(socket, request, within).await?.header.unwrap_or_default().revision)
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    const ANSWER_WITHIN: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn an_absent_closing_or_silent_datastore_does_not_count_as_a_refusal() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let ask = async |within| current_revision(&socket, within).await.unwrap_err();
        let absent = ask(ANSWER_WITHIN).await;
        assert!(matches!(absent, CallError::Connection(AskError::NotRunning { .. })), "{absent:?}");
        let listener = UnixListener::bind(&socket).unwrap();
        let (closed, ()) = tokio::join!(ask(ANSWER_WITHIN), async { drop(listener.accept().await) });
        assert!(matches!(closed, CallError::Connection(AskError::Protocol { .. })), "{closed:?}");
        let silent = ask(Duration::from_millis(10)).await;
        assert!(matches!(silent, CallError::TimedOut(_)), "{silent:?}");
        assert!(![absent, closed, silent].iter().any(CallError::is_refusal));
    }
}
