//! The part of a request's body that its handler has not read.
//!
//! Many clients read the answer only after they have sent their whole request. If the answer comes earlier, curl reports an error
//! over HTTP/2, and over HTTP/1.1 the answer is lost when the connection closes. So, as in Go, the rest of the request is read
//! and discarded before the answer is sent.

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// If a client sends nothing for this long, we assume that it is waiting for the answer. For example, the client of a stream
/// may wait for an answer before it sends its next request.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The request body that the handler gets. When the handler drops it, the body is passed back to `Unread`.
pub struct LentBody {
    body: Option<Incoming>,
    back: Option<oneshot::Sender<Incoming>>,
}

pub struct Unread(oneshot::Receiver<Incoming>);

pub fn lend(body: Incoming) -> (LentBody, Unread) {
    let (back, unread) = oneshot::channel();
    (LentBody { body: Some(body), back: Some(back) }, Unread(unread))
}

impl Unread {
    /// Reads and discards the rest of the body, unless a streaming response still needs it. Stops after `time_max` even if the
    /// client keeps sending, because the unsent response holds memory all that time.
    pub async fn discard(mut self, time_max: Duration) {
        if let Ok(mut body) = self.0.try_recv() {
            let rest = async { while let Ok(Some(Ok(_))) = timeout(SILENCE_MAX, body.frame()).await {} };
            timeout(time_max, rest).await.ok();
        }
    }
}

impl LentBody {
    fn body(&self) -> &Incoming {
        self.body.as_ref().expect("it is here until drop")
    }
}

impl Body for LentBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Pin::new(self.body.as_mut().expect("it is here until drop")).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body().is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body().size_hint()
    }
}

impl Drop for LentBody {
    fn drop(&mut self) {
        if let (Some(body), Some(back)) = (self.body.take(), self.back.take()) {
            // This fails if the answer was already sent. Nobody needs the body then.
            back.send(body).ok();
        }
    }
}
