//! The joining controller's side of the join API.
//!
//! Invariant: an error that a retry cannot fix, such as another cluster's CA or a wrong clock, ends the join at once and names
//! the remedy. After any other error, the failed request alone is retried for some minutes: behind a load balancer every
//! connection may reach a different controller, and a token's Secret may not have been created yet. This module writes nothing.
//! `run` hands the result to `pki` and `datastore`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::http::request::Builder;
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use rustls::CertificateError;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use serde::de::DeserializeOwned;
use time::OffsetDateTime;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use worker::host::http;
use worker::host::join_token::{JoinToken, KNOWN_WITHIN};

use super::documents::{Authorities, CA_PATH, Files, MEMBERS_PATH, MemberAnswer, MemberRequest};
use crate::config::common::{CommonSettings, Difference};
use crate::config::{DatastoreKind, join_host_port};
use crate::datastore::members::Place;
use crate::pki::Bundle;
use crate::pki::certificate::BACKDATED;

/// Port of the join API if the token does not name a port.
const PORT: u16 = 9443;
/// Time limit for one request, which may have to wait until the datastore has elected a leader.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// Time limit for all attempts at one request.
const JOINED_WITHIN: Duration = Duration::from_secs(5 * 60);
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(5));
const ANSWER_BYTES_MAX: usize = 1024 * 1024;
/// If this environment variable is `1`, the controller joins although its security settings are weaker than the cluster's.
const ACCEPT: &str = "K0S_ACCEPT_DIFFERENT_SETTINGS";

/// The joining machine, as the other controllers will know it.
#[derive(Debug, Clone)]
pub struct Newcomer {
    pub node: String,
    pub storage: DatastoreKind,
    /// The address at which the other datastore members reach this one, or `None` if the datastore has no members.
    pub peer_address: Option<String>,
}

/// Everything that a controller needs to start as a part of the cluster.
#[derive(Debug)]
pub struct Joined {
    pub authorities: Bundle,
    pub place: Option<Place>,
}

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("the join token names {0:?}, which is not a valid URL")]
    Url(String),
    #[error("the CA certificate in the join token cannot be used")]
    Ca,
    #[error(
        "{server} refuses the join token: it has expired, was invalidated, or is not a token for controllers. Create a new token on that \
         controller with `k0s token create --role=controller`"
    )]
    Unauthorised { server: String },
    #[error(
        "the certificate of {server} is not signed by the CA in the join token. Either the token is from another cluster, or the \
         cluster's CA was replaced after the token was made"
    )]
    OtherCluster { server: String },
    #[error(
        "{server} has a certificate that is not valid for this name: add the name to spec.api.sans of that controller, restart it, \
         and try again"
    )]
    ServerName { server: String },
    #[error(
        "the certificate of {server} is not valid at this machine's time, {now}: set the clock of the machine that is wrong, and try \
         again"
    )]
    Clock { server: String, now: OffsetDateTime },
    #[error(
        "this machine's clock is {seconds} s {direction} that of {server}, so this machine's certificates would not be valid on \
         that server: synchronise \
         the clocks, and try again"
    )]
    Skew { server: String, seconds: u64, direction: &'static str },
    #[error(
        "the cluster's datastore is {there}, but this controller is configured for {here}: give this controller the spec.storage \
         of the other controllers"
    )]
    OtherStorage { here: DatastoreKind, there: String },
    #[error("{server} refuses this controller: {text}")]
    Refused { server: String, text: String },
    #[error("could not join within {} minutes; the last error: {last}", JOINED_WITHIN.as_secs() / 60)]
    Timeout { last: String },
}

/// Result of one attempt that failed.
enum Failure {
    Final(JoinError),
    /// Another attempt may succeed.
    Passing(String),
}

/// Asks a running controller for the cluster's CAs, and for membership in the datastore. May be repeated at any time.
pub async fn join(token: &JoinToken, newcomer: &Newcomer) -> Result<Joined, JoinError> {
    Ok(join_with_files(token, newcomer, None).await?.0)
}

/// If `settings` are given, they must be compatible with the cluster's.
pub(super) async fn join_with_files(
    token: &JoinToken,
    newcomer: &Newcomer,
    settings: Option<&CommonSettings>,
) -> Result<(Joined, Files), JoinError> {
    Api::new(token)?.join(newcomer, settings).await
}

/// The join API of one controller.
struct Api<'a> {
    token: &'a JoinToken,
    host: String,
    port: u16,
    tls: TlsConnector,
}

impl Api<'_> {
    fn new(token: &JoinToken) -> Result<Api<'_>, JoinError> {
        let url = || JoinError::Url(token.server.clone());
        let uri: Uri = token.server.parse().map_err(|_| url())?;
        let host = uri.host().ok_or_else(url)?.trim_matches(['[', ']']).to_owned();
        let authorities: Result<_, _> =
            CertificateDer::pem_slice_iter(token.ca_certificate.as_bytes()).collect();
        let roots = tls_setup::roots(authorities.map_err(|_| JoinError::Ca)?).map_err(|_| JoinError::Ca)?;
        if roots.is_empty() {
            return Err(JoinError::Ca);
        }
        let config = tls_setup::client().with_root_certificates(roots).with_no_client_auth();
        let tls = TlsConnector::from(Arc::new(config));
        Ok(Api { token, host, port: uri.port_u16().unwrap_or(PORT), tls })
    }

    async fn join(
        &self,
        newcomer: &Newcomer,
        settings: Option<&CommonSettings>,
    ) -> Result<(Joined, Files), JoinError> {
        let mut authorities: Authorities = self.ask(|| Request::get(CA_PATH), Bytes::new()).await?;
        let files = std::mem::take(&mut authorities.files);
        self.check_clock(authorities.time)?;
        let Newcomer { node, storage, peer_address } = newcomer;
        if authorities.storage != storage.to_string() {
            let there = authorities.storage;
            return Err(JoinError::OtherStorage { here: *storage, there });
        }
        if let Some((own, of_cluster)) = settings.zip(authorities.settings.as_ref()) {
            self.check_settings(own, of_cluster)?;
        }
        let Some(peer_address) = peer_address else {
            return Ok((Joined { authorities: authorities.into_bundle(None), place: None }, files));
        };
        let request = MemberRequest { node: node.clone(), peer_address: peer_address.clone() };
        let body = serde_json::to_vec(&request).expect("two texts can be written as JSON");
        let builder = || Request::post(MEMBERS_PATH).header(CONTENT_TYPE, "application/json");
        let answer: MemberAnswer = self.ask(builder, body.into()).await?;
        Ok((
            Joined {
                authorities: authorities.into_bundle(Some(answer.ca.into())),
                place: Some(answer.place),
            },
            files,
        ))
    }

    fn check_settings(&self, own: &CommonSettings, of_cluster: &CommonSettings) -> Result<(), JoinError> {
        let differences = own.differences(of_cluster).into_iter().filter(Difference::prevents_join);
        let found: Vec<_> = differences.map(|found| found.between("this machine", "the cluster")).collect();
        if found.is_empty() || std::env::var_os(ACCEPT).is_some_and(|value| value == "1") {
            return Ok(());
        }
        let text = format!(
            "{}. Give this controller the k0s.yaml (--config) and the flags of the other controllers, and start it again. If the \
             difference is intended, set {ACCEPT}=1",
            found.join("; ")
        );
        Err(JoinError::Refused { server: self.token.server.clone(), text })
    }

    /// Fails if the clocks differ by more than the few minutes by which certificates are backdated.
    fn check_clock(&self, there: i64) -> Result<(), JoinError> {
        let ahead = OffsetDateTime::now_utc().unix_timestamp() - there;
        if ahead.unsigned_abs() <= BACKDATED.as_secs() {
            return Ok(());
        }
        let direction = if ahead > 0 { "ahead of" } else { "behind" };
        let server = self.token.server.clone();
        let seconds = ahead.unsigned_abs();
        Err(JoinError::Skew { server, seconds, direction })
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        request: impl Fn() -> Builder,
        body: Bytes,
    ) -> Result<T, JoinError> {
        let mut deadline = Instant::now() + JOINED_WITHIN;
        let mut retry = RETRY;
        let mut logged = String::new();
        let mut refusal = None;
        loop {
            let last = match self.ask_once(request(), body.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(Failure::Final(error @ JoinError::Unauthorised { .. })) => {
                    if refusal.is_none() {
                        deadline = Instant::now() + KNOWN_WITHIN;
                    }
                    format!(
                        "{}. Trying again, in case the token is pre-shared and its Secret is on its way",
                        refusal.insert(error)
                    )
                }
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Passing(reason)) => reason,
            };
            let pause = retry.next_pause();
            if Instant::now() + pause >= deadline {
                return Err(refusal.unwrap_or(JoinError::Timeout { last }));
            }
            if last != logged {
                tracing::warn!("cannot join yet, trying again: {last}");
                logged = last;
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn ask_once<T: DeserializeOwned>(&self, request: Builder, body: Bytes) -> Result<T, Failure> {
        let server = || self.token.server.clone();
        let answered = tokio::time::timeout(ANSWER_WITHIN, self.exchange(request, body)).await;
        let (status, body) =
            answered.unwrap_or_else(|_| Err(Failure::Passing(format!("{} does not answer", server()))))?;
        let text = || String::from_utf8_lossy(&body).trim().to_owned();
        match status {
            StatusCode::OK => serde_json::from_slice(&body).map_err(|error| {
                let text =
                    format!("its reply does not have the format that this k0s release expects ({error})");
                Failure::Final(JoinError::Refused { server: server(), text })
            }),
            StatusCode::UNAUTHORIZED => Err(Failure::Final(JoinError::Unauthorised { server: server() })),
            status if status.is_client_error() => {
                Err(Failure::Final(JoinError::Refused { server: server(), text: text() }))
            }
            _ => Err(Failure::Passing(format!("{} answers: {}", server(), text()))),
        }
    }

    async fn exchange(&self, request: Builder, body: Bytes) -> Result<(StatusCode, Bytes), Failure> {
        let passing =
            |error: &dyn std::fmt::Display| Failure::Passing(format!("{}: {error}", self.token.server));
        let stream = TcpStream::connect(join_host_port(&self.host, self.port))
            .await
            .map_err(|error| passing(&error))?;
        let name = ServerName::try_from(self.host.clone())
            .map_err(|_| Failure::Final(JoinError::Url(self.token.server.clone())))?;
        let stream = self.tls.connect(name, stream).await.map_err(|error| self.tls_failure(&error))?;
        let request = request.header(AUTHORIZATION, format!("Bearer {}", self.token.bootstrap.reveal()));
        let sent = http::send(TokioIo::new(stream), request, body, ANSWER_BYTES_MAX).await;
        sent.map_err(|error| passing(&error))
    }

    fn tls_failure(&self, error: &io::Error) -> Failure {
        let server = self.token.server.clone();
        let reason = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        Failure::Final(match reason {
            Some(rustls::Error::InvalidCertificate(reason)) => match reason {
                CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                    JoinError::OtherCluster { server }
                }
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                    JoinError::ServerName { server }
                }
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. } => {
                    JoinError::Clock { server, now: OffsetDateTime::now_utc() }
                }
                other => {
                    JoinError::Refused { server, text: format!("its certificate is not valid: {other}") }
                }
            },
            _ => return Failure::Passing(format!("{server}: {error}")),
        })
    }
}

#[cfg(test)]
mod tests {
    use worker::host::join_token::{BootstrapToken, Role};

    use super::*;
    use crate::datastore::tests::PKI;

    #[test]
    fn clocks_may_differ_by_as_much_as_certificates_allow() {
        let ca_certificate = PKI.text("ca.crt");
        let server = "https://a:9443".to_owned();
        let bootstrap = BootstrapToken::generate();
        let token = JoinToken { role: Role::Controller, server, ca_certificate, bootstrap };
        let api = Api::new(&token).unwrap();
        let now = OffsetDateTime::now_utc().unix_timestamp();
        let far = BACKDATED.as_secs() as i64 + 60;
        assert!(api.check_clock(now).is_ok());
        for (there, wanted) in [(now - far, "ahead of"), (now + far, "behind")] {
            let Err(JoinError::Skew { direction, .. }) = api.check_clock(there) else {
                panic!("the clocks differ by {far} s");
            };
            assert_eq!(direction, wanted);
        }
    }
}
