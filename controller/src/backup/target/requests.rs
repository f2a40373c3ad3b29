//! Time limits, retries and errors of the requests to a bucket.
//!
//! Invariant: no error contains a credential or the body of a reply, which may quote a credential.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use backoff::Backoff;
use object_store::client::HttpError;
use rustls::{CertificateError, InvalidMessage};
use tokio::time::{Instant, sleep, timeout};

/// The time limit of a request, not counting the time to send its body.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(30);
const BYTES_PER_SECOND_MIN: usize = 8_000;
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

/// Retries requests after errors that may be temporary.
pub struct Retries {
    within: Duration,
    /// True once the server has answered a request. Until then, a failed connection is not retried, because the likely cause is a
    /// wrong address.
    has_answered: AtomicBool,
}

impl Retries {
    pub fn within(within: Duration) -> Retries {
        Retries { within, has_answered: AtomicBool::new(false) }
    }

    pub async fn run<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        request: impl Fn() -> F,
    ) -> io::Result<T> {
        let begun = Instant::now();
        let mut retry = RETRY;
        let mut has_warned = false;
        loop {
            let error = match within(0, request()).await {
                Ok(reply) => {
                    self.has_answered.store(true, Ordering::Relaxed);
                    return Ok(reply);
                }
                Err(error) => error,
            };
            let may_pass = match error.kind() {
                ErrorKind::TimedOut | ErrorKind::NotConnected => self.has_answered.load(Ordering::Relaxed),
                kind => kind == ErrorKind::ResourceBusy,
            };
            if !may_pass || begun.elapsed() >= self.within {
                return Err(error);
            }
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!("{error}: trying again for {} s", self.within.as_secs());
            }
            sleep(retry.next_pause()).await;
        }
    }
}

/// Waits for a request, with a time limit that grows with the number of bytes that it sends.
pub async fn within<T>(
    bytes: usize,
    request: impl Future<Output = object_store::Result<T>>,
) -> io::Result<T> {
    let limit = ANSWER_WITHIN + Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64);
    timeout(limit, request)
        .await
        .map_err(|_| io::Error::new(ErrorKind::TimedOut, "the server does not answer"))?
        .map_err(explained)
}

/// Converts an `object_store` error into a short message. The library's own messages contain the whole reply, and
/// times that differ at each attempt. The library's type for a reply is private, so the HTTP status and S3's
/// error code are parsed from the error's text.
pub fn explained(error: object_store::Error) -> io::Error {
    let causes = || std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    let cause = causes().last().map(ToString::to_string).unwrap_or_default();
    let status = cause.split_once("status code: ").and_then(|(_, rest)| rest.split(':').next());
    let code =
        cause.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>")).map(|(code, _)| code);
    let remedy = match code {
        Some("NoSuchBucket") => ": create the bucket, or correct its name",
        Some("InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken") => ": correct the credentials",
        Some("AccessDenied") => {
            ": the credentials must allow listing, reading, writing and deleting objects, and the bucket may require s3.serverSideEncryption"
        }
        Some("AuthorizationHeaderMalformed" | "PermanentRedirect") => ": correct s3.region",
        Some("RequestTimeTooSkewed") => ": correct this machine's clock",
        _ => "",
    };
    let is_tls = |expected: rustls::Error| tls_setup::cause(&error) == Some(&expected);
    let message = match (code, status) {
        (Some(code), _) => format!("the server answers {code}{remedy}"),
        (None, _) if cause.contains("HTTPS server") || cause.contains("HTTPS port") => {
            "the server expects TLS: begin s3.endpoint with https://".to_owned()
        }
        (None, None) if is_tls(InvalidMessage::InvalidContentType.into()) => {
            "the server does not speak TLS: correct the port, or begin s3.endpoint with http://".to_owned()
        }
        (None, Some(status)) => format!("the server answers {status}"),
        (None, None) if is_tls(CertificateError::UnknownIssuer.into()) => {
            format!("{cause}: name the server's CA in s3.caFile")
        }
        (None, None) => cause.clone(),
    };
    let kind = match status.and_then(|status| status.get(..3)?.parse::<u16>().ok()) {
        _ if matches!(error, object_store::Error::NotFound { .. }) => ErrorKind::NotFound,
        Some(400) => ErrorKind::InvalidInput,
        Some(408 | 429 | 500 | 502..) => ErrorKind::ResourceBusy,
        None if causes().any(<dyn std::error::Error>::is::<HttpError>) => ErrorKind::NotConnected,
        _ => ErrorKind::Other,
    };
    io::Error::new(kind, message)
}
