//! Downloads a URL, with retries and resumption for a connection that breaks or a server that is busy.
//!
//! Invariant: each byte of the file is returned exactly once. No error message contains the URL.

use std::net::IpAddr;
use std::time::Duration;

use backoff::Backoff;
use bytes::Bytes;
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use reqwest::header::{CONTENT_RANGE, ETAG, HeaderValue, LAST_MODIFIED, RANGE, RETRY_AFTER};
use reqwest::{RequestBuilder, Response, StatusCode, Url, redirect};
use rustls_pki_types::CertificateDer;
use tokio::time::{Instant, sleep};
use worker::host::causes::with_causes;

use crate::os::https;

/// Time without a byte after which an attempt fails.
const SILENT_MAX: Duration = Duration::from_secs(60);
const CONNECT_WITHIN: Duration = Duration::from_secs(20);
/// The number of attempts if the server has never answered. It is low, because the address is then probably wrong.
const FIRST_ATTEMPTS: u32 = 3;
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
const REDIRECTS_MAX: usize = 10;

pub enum Route {
    Direct,
    /// The request goes to a controller's relay, which serves the files of a Plan. One of these CAs has signed its certificate.
    Relay(Vec<CertificateDer<'static>>),
}

pub struct Failure {
    pub reason: String,
    pub is_final: bool,
    /// The pause that the server has asked for.
    pause: Duration,
}

pub struct Transfer {
    request: RequestBuilder,
    /// Time without a new byte after which the transfer fails.
    patience: Duration,
    reply: Option<Response>,
    /// `read` is the file offset of the next byte that the server's reply will deliver. `returned` is the file offset of the first
    /// byte that the caller has not received yet.
    read: u64,
    returned: u64,
    has_answered: bool,
    /// The file's ETag or modification time. It is compared between attempts only if no checksum or signature verifies the
    /// file, because mirrors may report different values for the same file.
    version: Option<HeaderValue>,
    is_unchecked: bool,
    is_relayed: bool,
    pub size: Option<u64>,
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// True if the reply cannot be tampered with in transit.
pub fn is_protected(url: &Url) -> bool {
    url.scheme() == "https" || is_loopback(url)
}

impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Failure {
        let is_refusal = error
            .status()
            .is_some_and(|status| status.is_client_error() && ![408, 429].contains(&status.as_u16()));
        Failure {
            is_final: is_refusal || error.is_redirect(),
            reason: with_causes(&error.without_url()),
            pause: Duration::ZERO,
        }
    }
}

fn refusal(reason: &str) -> Failure {
    Failure { reason: reason.to_owned(), is_final: true, pause: Duration::ZERO }
}

/// Parses `Retry-After`, which holds either seconds or a date.
fn pause_of(reply: &Response) -> Option<Duration> {
    let text = reply.headers().get(RETRY_AFTER)?.to_str().ok()?.trim();
    let until_date =
        || DateTimeParser::new().parse_timestamp(text).ok()?.duration_since(Timestamp::now()).try_into().ok();
    text.parse().ok().map(Duration::from_secs).or_else(until_date)
}

impl Transfer {
    /// `is_unchecked` means that no checksum or signature will be verified. In that case the transfer must not use a redirect
    /// or a proxy through which somebody could tamper with the reply.
    pub fn new(
        url: &Url,
        token: Option<&str>,
        patience: Duration,
        is_unchecked: bool,
        route: &Route,
    ) -> Result<Transfer, Failure> {
        let is_local = is_unchecked && is_loopback(url);
        let policy = redirect::Policy::custom(move |next| {
            match is_unchecked && next.url().scheme() != "https" && !(is_local && is_loopback(next.url())) {
                true => next.error(
                    "the URL redirects to plain HTTP, and a download over plain HTTP needs a sha256 checksum",
                ),
                false => redirect::Policy::limited(REDIRECTS_MAX).redirect(next),
            }
        });
        let (cas, is_relayed) = match route {
            Route::Direct => (Vec::new(), false),
            Route::Relay(cas) => (cas.clone(), true),
        };
        let client = https::client(cas, CONNECT_WITHIN).read_timeout(SILENT_MAX).redirect(policy);
        let request =
            if is_local || is_relayed { client.no_proxy() } else { client }.build()?.get(url.clone());
        let request = token.into_iter().fold(request, RequestBuilder::bearer_auth);
        Ok(Transfer {
            request,
            patience,
            reply: None,
            read: 0,
            returned: 0,
            has_answered: false,
            version: None,
            is_unchecked,
            is_relayed,
            size: None,
        })
    }

    /// Returns the next piece of the file, or `None` after the last piece.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let mut begun = Instant::now();
        let mut retry = RETRY;
        let mut attempts = 0;
        loop {
            let failure = match self.attempt().await {
                Ok(piece) => return Ok(piece),
                Err(failure) => failure,
            };
            if self.is_relayed && !failure.pause.is_zero() {
                // The controller that relays the file is still downloading it. Wait without a time limit, because that download has its own limit.
                sleep(failure.pause).await;
                begun = Instant::now();
                continue;
            }
            attempts += 1;
            let pause = retry.next_pause().max(failure.pause);
            let is_late = pause > self.patience.saturating_sub(begun.elapsed());
            if failure.is_final || is_late || !self.has_answered && attempts == FIRST_ATTEMPTS {
                return Err(failure);
            }
            tracing::warn!("retrying the download in {} s: {}", pause.as_secs(), failure.reason);
            sleep(pause).await;
        }
    }

    async fn attempt(&mut self) -> Result<Option<Bytes>, Failure> {
        let mut reply = match self.reply.take() {
            Some(reply) => reply,
            None => self.ask().await?,
        };
        while let Some(piece) = reply.chunk().await? {
            // A server that ignores ranges starts from the beginning, so skip the bytes that were already returned.
            let known = self.returned - self.read;
            self.read += piece.len() as u64;
            if self.read > self.returned {
                (self.returned, self.reply) = (self.read, Some(reply));
                return Ok(Some(piece.slice(known as usize..)));
            }
        }
        match self.read < self.size.unwrap_or(self.returned) {
            true => Err(Failure {
                is_final: false,
                ..refusal("the server's reply ended before the end of the file")
            }),
            false => Ok(None),
        }
    }

    async fn ask(&mut self) -> Result<Response, Failure> {
        let mut request = self.request.try_clone().ok_or_else(|| refusal("the access token is not valid"))?;
        if self.returned > 0 {
            request = request.header(RANGE, format!("bytes={}-", self.returned));
        }
        let reply = request.send().await?;
        self.has_answered = true;
        let pause = pause_of(&reply).unwrap_or_default();
        let reply = reply.error_for_status().map_err(|error| Failure { pause, ..error.into() })?;
        let version = reply.headers().get(ETAG).or(reply.headers().get(LAST_MODIFIED)).cloned();
        if self.returned == 0 {
            (self.version, self.size) = (version, reply.content_length());
        } else if self.is_unchecked && version != self.version {
            return Err(refusal("the file has changed during the download"));
        }
        let start = || {
            reply
                .headers()
                .get(CONTENT_RANGE)?
                .to_str()
                .ok()?
                .strip_prefix("bytes ")?
                .split_once('-')?
                .0
                .parse()
                .ok()
        };
        let start = if reply.status() == StatusCode::PARTIAL_CONTENT { start() } else { Some(0) };
        self.read = start
            .filter(|start| *start <= self.returned)
            .ok_or_else(|| refusal("the server has sent a different byte range than was requested"))?;
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Downloads from a mock server. Each tuple has a text that the request's head must contain, then the status and the reply.
    async fn get(replies: &'static [(&str, u16, &str)]) -> Result<String, String> {
        let mut replies = replies.iter();
        let address = crate::os::https::mock::serve(move |head| {
            replies
                .next()
                .filter(|(sign, ..)| head.contains(sign))
                .map_or((400, "\r\n"), |(_, status, rest)| (*status, rest))
        });
        let mut transfer = Transfer::new(
            &format!("http://{address}").parse().unwrap(),
            None,
            Duration::from_secs(60),
            true,
            &Route::Direct,
        )
        .ok()
        .unwrap();
        let mut text = String::new();
        while let Some(piece) = transfer.next().await.map_err(|failure| failure.reason)? {
            text += std::str::from_utf8(&piece).unwrap();
        }
        Ok(text)
    }

    const BROKEN: (&str, u16, &str) = ("", 200, "content-length: 6\r\n\r\nab");

    #[tokio::test]
    async fn a_download_resumes_after_a_break_with_or_without_ranges() {
        let replies = &[
            ("", 429, "retry-after: 1\r\n\r\n"),
            BROKEN,
            ("range: bytes=2-", 206, "content-range: bytes 2-3/6\r\n\r\ncd"),
            ("range: bytes=4-", 200, "\r\nabcdef"),
        ];
        assert_eq!(get(replies).await.unwrap(), "abcdef");
    }

    #[tokio::test]
    async fn a_changed_file_a_long_pause_or_an_unprotected_redirect_fails_the_download() {
        assert!(
            get(&[BROKEN, ("", 200, "etag: new\r\n\r\nuvwxyz")]).await.unwrap_err().contains("has changed")
        );
        assert!(get(&[("", 429, "retry-after: 86400\r\n\r\n")]).await.unwrap_err().contains("429"));
        assert!(
            get(&[("", 302, "location: http://a.invalid\r\n\r\n")])
                .await
                .unwrap_err()
                .contains("needs a sha256")
        );
    }
}
