//! The join API: if a joining controller has a valid token, sends it the cluster's CAs and makes it a member of the datastore.
//!
//! Invariant: except for the request in `abandoned`, every request needs a token whose Secret exists, has not expired and is
//! meant for controllers. The reply contains every private key of the cluster, so a controller token is as powerful as root on a
//! controller. Unauthenticated clients cost little, because connections are limited in total number, per address, in duration and
//! in size.
//!
//! `run` starts the API if other controllers can join. Tokens are looked up through kube-apiserver, so the join API answers 503
//! while kube-apiserver is down.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::OptionFuture;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use rustls::ServerConfig;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use time::OffsetDateTime;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use worker::host::accept;
use worker::host::join_token::BootstrapToken;

use super::documents::{Authorities, CA_PATH, FURTHER_FILES, MEMBERS_PATH, MemberAnswer, MemberRequest};
use super::{abandoned, token};
use crate::config::common::CommonSettings;
use crate::config::{self, DatastoreKind};
use crate::datastore::InUse;
use crate::datastore::members::{Members, MembersError, Place};
use crate::kubernetes::api_client::ClientError;
use crate::kubernetes::election::Elections;
use crate::operation::gate::Operation;
use crate::operation::survey::Surveyor;
use crate::operation::{move_record, permit};
use crate::os::https::{self, PerAddress};
use crate::pki::{Bundle, leaves};

/// Limit of concurrent connections. Further connections wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 256;
/// Limit of concurrent connections from one address. Further connections are closed.
const CONNECTIONS_OF_ADDRESS_MAX: usize = 16;
/// Time limit for a whole request and its reply. Adding a member may have to wait until the datastore has elected a leader.
const SERVED_WITHIN: Duration = Duration::from_secs(30);
/// Size limit of a request's body. Only one request has a body, which contains just a host name and an address.
const BODY_BYTES_MAX: usize = 16 * 1024;
/// Time limit for kube-apiserver to look up a token's Secret.
const TOKEN_WITHIN: Duration = Duration::from_secs(5);
/// Time limit for another member to accept a connection.
const PROBE_WITHIN: Duration = Duration::from_secs(2);
/// Only one controller can join at a time, so a controller that was added as a member but never started blocks the others.
/// That member is removed once it has shown no sign of life for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

/// Makes a client of this node's kube-apiserver.
pub type ClientMaker = Box<dyn Fn() -> Result<kube::Client, ClientError> + Send + Sync>;

pub struct Settings {
    /// The address to listen on, or `None` for all addresses of this machine.
    pub address: Option<IpAddr>,
    pub port: u16,
    pub pki_dir: PathBuf,
    /// Called for each request, because a client keeps the certificate that it was created with, and k0s renews that certificate.
    pub client: ClientMaker,
    pub storage: DatastoreKind,
    /// `None` if the datastore has no members. A joining controller then needs only the right storage in its configuration.
    pub members: Option<Members>,
    pub elections: Elections,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the join API cannot listen on port {port}: stop the process that uses it, or choose another port (spec.api.k0sApiPort)"
)]
pub struct ListenError {
    port: u16,
    source: io::Error,
}

/// The bound join API. It answers requests once `run` is called.
pub struct JoinApi {
    listener: TcpListener,
    service: Arc<Service>,
}

struct Service {
    settings: Settings,
    controller: OnceLock<Controller>,
    /// Locked while a member is added. It contains the id of a member that has not started yet, and the time at which this API
    /// first noticed that member.
    addition: tokio::sync::Mutex<Option<(u64, Instant)>>,
}

/// The running controller behind the join API.
pub(crate) struct Controller {
    /// The current datastore. It overrides `Settings::storage`, because a move can change the storage.
    pub in_use: watch::Receiver<InUse>,
    pub members: Members,
    pub surveyor: Surveyor,
    pub settings: Option<CommonSettings>,
}

/// The reason why a member was not added.
struct Refusal {
    status: StatusCode,
    text: String,
}

impl JoinApi {
    pub async fn bind(settings: Settings) -> Result<JoinApi, ListenError> {
        let port = settings.port;
        let listener =
            https::listen(settings.address, port).await.map_err(|source| ListenError { port, source })?;
        let service = Service { settings, controller: OnceLock::new(), addition: Default::default() };
        Ok(JoinApi { listener, service: Arc::new(service) })
    }

    pub(crate) fn following(self, controller: Controller) -> JoinApi {
        self.service.controller.get_or_init(|| controller);
        self
    }

    /// Runs until it is dropped.
    pub async fn run(self) {
        let connections = PerAddress::new(CONNECTIONS_OF_ADDRESS_MAX);
        let serve = |(stream, client): (TcpStream, SocketAddr)| {
            let counted = connections.count(client.ip());
            let service = Arc::clone(&self.service);
            async move {
                let Some(_counted) = counted else { return };
                let served = tokio::time::timeout(SERVED_WITHIN, service.serve(stream, client)).await;
                if let Err(reason) = served.unwrap_or_else(|_| Err("the request timed out".into())) {
                    tracing::debug!(%client, %reason, "a client of the join API disconnected");
                }
            }
        };
        accept::connections("join API", CONNECTIONS_MAX, || self.listener.accept(), serve).await;
    }
}

type Failure = Box<dyn std::error::Error + Send + Sync>;

impl Service {
    async fn serve(&self, stream: TcpStream, client: SocketAddr) -> Result<(), Failure> {
        // Read the certificate for each connection, because it is renewed while k0s runs.
        let stream = https::handshake(stream, self.tls()?).await?;
        https::answer_once(stream, |request| self.answer(request, client)).await
    }

    fn tls(&self) -> Result<ServerConfig, Failure> {
        let file = |extension| self.settings.pki_dir.join(format!("{}.{extension}", leaves::JOIN_API));
        let certificates = tls_setup::certificates(&file("crt"))?;
        let key = PrivateKeyDer::from_pem_file(file("key"))?;
        Ok(tls_setup::server().with_no_client_auth().with_single_cert(certificates, key)?)
    }

    async fn answer(&self, request: Request<Incoming>, client: SocketAddr) -> Response<Full<Bytes>> {
        let (storage, members, is_upstream) = match self.controller.get() {
            Some(Controller { in_use, members, .. }) => {
                let in_use = in_use.borrow();
                (in_use.datastore.kind(), in_use.is_raft().then_some(members), in_use.is_upstream)
            }
            None => (self.settings.storage, self.settings.members.as_ref(), false),
        };
        let abandoned = self.controller.get().and_then(|controller| controller.in_use.borrow().abandoned);
        if abandoned.is_some_and(|cluster_id| request.uri().path() == abandoned::path(cluster_id)) {
            let mut response = Response::default();
            *response.status_mut() = StatusCode::NO_CONTENT;
            return response;
        }
        let expected = match request.uri().path() {
            CA_PATH => Method::GET,
            MEMBERS_PATH if members.is_some() => Method::POST,
            _ => return plain(StatusCode::NOT_FOUND, "404 page not found"),
        };
        if *request.method() != expected {
            return plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
        }
        let Some(token) = bearer(&request) else { return go_away() };
        let client_of_api = match (self.settings.client)() {
            Ok(client) => client,
            Err(error) => {
                tracing::error!(%error, "the join API cannot use the administrator's certificate");
                return plain(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string());
            }
        };
        let found = token::admits_controller(&client_of_api, &token);
        match tokio::time::timeout(TOKEN_WITHIN, found).await {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) => {
                tracing::warn!(%client, token = token.id(), "refused a join token");
                return go_away();
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "the join API cannot look up a token");
                return plain(StatusCode::SERVICE_UNAVAILABLE, "the Kubernetes API does not answer yet");
            }
            Err(_) => {
                return plain(StatusCode::SERVICE_UNAVAILABLE, "the Kubernetes API does not answer yet");
            }
        }
        if members.is_none() && !is_upstream && storage.is_shared() && self.controller.get().is_some() {
            // If the cluster had a raft group of one member before it moved to this storage, the components still run without
            // leader election. Turn leader election on before a second controller joins.
            self.settings.elections.require().await;
        }
        if is_upstream {
            return plain(
                StatusCode::CONFLICT,
                "the datastore is still upstream's etcd: first run `k0s datastore move --to raft`",
            );
        }
        let admit = async {
            match members {
                Some(members) if expected == Method::POST => self.add_member(members, request, client).await,
                _ => self.authorities(storage, &token, client),
            }
        };
        let Some(controller) = self.controller.get() else { return admit.await };
        // A refusal is sent as 503, which makes the joining controller try again.
        let admitted = permit::with(&controller.surveyor, Operation::Join, |_| admit).await;
        admitted.unwrap_or_else(|refusal| plain(StatusCode::SERVICE_UNAVAILABLE, &refusal.to_string()))
    }

    fn authorities(
        &self,
        storage: DatastoreKind,
        token: &BootstrapToken,
        client: SocketAddr,
    ) -> Response<Full<Bytes>> {
        match Bundle::read(&self.settings.pki_dir) {
            Ok(bundle) => {
                tracing::info!(%client, token = token.id(), "sending the CAs to a joining controller");
                let now = OffsetDateTime::now_utc().unix_timestamp();
                let mut answer = Authorities::new(bundle, storage, now);
                let read = |name: &str| {
                    Some((name.to_owned(), std::fs::read_to_string(self.settings.pki_dir.join(name)).ok()?))
                };
                answer.files = FURTHER_FILES.into_iter().filter_map(read).collect();
                answer.settings = self.controller.get().and_then(|controller| controller.settings.clone());
                json(&answer)
            }
            Err(error) => {
                tracing::error!(%error, "the join API cannot read the CAs");
                plain(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string())
            }
        }
    }

    async fn add_member(
        &self,
        members: &Members,
        request: Request<Incoming>,
        client: SocketAddr,
    ) -> Response<Full<Bytes>> {
        let Ok(body) = Limited::new(request.into_body(), BODY_BYTES_MAX).collect().await else {
            return plain(StatusCode::BAD_REQUEST, "the request body is incomplete or too large");
        };
        let request: MemberRequest = match serde_json::from_slice(&body.to_bytes()) {
            Ok(request) => request,
            Err(error) => return plain(StatusCode::BAD_REQUEST, &error.to_string()),
        };
        match self.add(members, &request).await {
            Ok(answer) => {
                tracing::info!(%client, node = request.node, "added a controller to the datastore");
                json(&answer)
            }
            Err(Refusal { status, text }) => {
                tracing::warn!(%client, node = request.node, "cannot add a controller to the datastore: {text}");
                plain(status, &text)
            }
        }
    }

    /// Adds a member, replacing any member that an earlier attempt from the same machine has left behind.
    async fn add(&self, members: &Members, request: &MemberRequest) -> Result<MemberAnswer, Refusal> {
        let MemberRequest { node, peer_address } = request;
        if node.is_empty() || !config::is_host(peer_address) {
            return Err(Refusal::new(StatusCode::BAD_REQUEST, "node and peerAddress must be set and valid"));
        }
        let url = config::peer_url(peer_address);
        let mut unstarted = self.addition.lock().await;
        let group = members.list().await?;
        let predecessor = group.on_machine(peer_address);
        if let Some(same) =
            group.members.iter().find(|member| member.name == *node && Some(*member) != predecessor)
        {
            let known = same.peer_urls.join(", ");
            return Err(Refusal::new(
                StatusCode::CONFLICT,
                format!(
                    "a controller named {node} is a member already, at {known}: give the new machine another host name, or remove the \
                 old one with `k0s etcd leave --peer-address ADDRESS`"
                ),
            ));
        }
        if let Some(same) = predecessor {
            let listed = same.peer_urls.first().filter(|listed| **listed != url);
            if is_listening(&url).await
                || OptionFuture::from(listed.map(|listed| is_listening(listed))).await == Some(true)
            {
                return Err(Refusal::new(
                    StatusCode::CONFLICT,
                    format!(
                        "a datastore member runs at {url} already: set spec.storage.etcd.peerAddress of the new controller to its own address"
                    ),
                ));
            }
            // The machine with this address is joining from scratch, so its old member's data is gone.
            tracing::info!(member = format!("{:x}", same.id), %url, "removing the member that the joining controller replaces");
            members.remove(same.id).await?;
            move_record::forget_member(members, same).await;
        } else if let Some(other) = group.members.iter().find(|member| member.is_learner) {
            let first_seen = match *unstarted {
                Some((id, first_seen)) if id == other.id => first_seen,
                _ => Instant::now(),
            };
            *unstarted = Some((other.id, first_seen));
            let at = other.peer_urls.first().map(String::as_str).unwrap_or_default();
            if is_listening(at).await {
                *unstarted = None;
            }
            if unstarted.is_none() || first_seen.elapsed() < ABANDONED_AFTER {
                let text = format!(
                    "another controller is joining, at {at}, and only one controller can join at a time"
                );
                return Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, text));
            }
            tracing::warn!(
                member = format!("{:x}", other.id),
                at,
                "removing a controller that never finished joining"
            );
            members.remove(other.id).await?;
        }
        self.settings.elections.require().await;
        let place = members.add_learner(&url).await?;
        *unstarted = Some((place.member_id, Instant::now()));
        let ca = Bundle::read(&self.settings.pki_dir).ok().and_then(|bundle| bundle.datastore_ca);
        let ca = ca.ok_or_else(|| {
            Refusal::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "the CA of the datastore's members cannot be read",
            )
        })?;
        Ok(MemberAnswer { ca: ca.into(), initial_cluster: initial_cluster(&place, node), place })
    }
}

/// Returns true if a process accepts connections at a URL, which has a port and no path.
pub(crate) async fn is_listening(url: &str) -> bool {
    let Some((_, address)) = url.split_once("://") else { return false };
    let connected = tokio::time::timeout(PROBE_WITHIN, TcpStream::connect(address)).await;
    connected.is_ok_and(|connected| connected.is_ok())
}

fn initial_cluster(place: &Place, node: &str) -> Vec<String> {
    let members = place.members.iter().flat_map(|member| {
        let name = if member.id == place.member_id { node } else { &member.name };
        member.peer_urls.iter().map(move |url| format!("{name}={url}"))
    });
    members.collect()
}

impl Refusal {
    fn new(status: StatusCode, text: impl Into<String>) -> Refusal {
        Refusal { status, text: text.into() }
    }
}

/// Maps the error to 503, so that the client tries again: the datastore has no leader, or another change is in progress.
impl From<MembersError> for Refusal {
    fn from(error: MembersError) -> Refusal {
        Refusal::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
    }
}

fn bearer(request: &Request<Incoming>) -> Option<BootstrapToken> {
    let header = request.headers().get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = header.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| BootstrapToken::parse(token.trim())).flatten()
}

/// Upstream's answer to a client without a valid token.
fn go_away() -> Response<Full<Bytes>> {
    plain(StatusCode::UNAUTHORIZED, "go away")
}

fn plain(status: StatusCode, text: &str) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(format!("{text}\n"))));
    *response.status_mut() = status;
    response
}

fn json(document: &impl serde::Serialize) -> Response<Full<Bytes>> {
    let body = serde_json::to_vec(document).expect("the documents have string keys and plain values only");
    let mut response = Response::new(Full::new(body.into()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
