//! A joining controller, and the join API of a running one, in this process.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response, StatusCode};
use time::OffsetDateTime;
use worker::host::join_token::{BootstrapToken, JoinToken, Role};

use super::api::{JoinApi, Settings};
use super::client::{JoinError, Newcomer, join};
use super::entry::{EntryError, TokenSource, Wanted, enter};
use super::token;
use crate::config::{Datastore, DatastoreKind};
use crate::datastore;
use crate::datastore::members::Members;
use crate::datastore::tests::{ADDRESS, GROUP, Machine, PKI, end_of_group, raft};
use crate::pki::certificate::{LeafSpec, Subject};
use crate::pki::names::Name;

/// The join API of a running controller, as a joining controller sees it.
struct Running {
    pki_dir: PathBuf,
    storage: DatastoreKind,
    members: Option<Members>,
}

impl Running {
    fn on(machine: &Machine) -> Running {
        Running { pki_dir: machine.paths.pki_dir(), storage: DatastoreKind::Raft, members: None }
    }
}

impl Running {
    async fn serve(self) -> JoinToken {
        let bootstrap = BootstrapToken::generate();
        let port = testkit::ports::free_port().unwrap();
        let secret = serde_json::to_vec(&token::secret(&bootstrap, Role::Controller, None)).unwrap();
        let has_expired = AtomicBool::new(false);
        let client = move || {
            let secret = secret.clone();
            // The certificate of the first client has expired.
            let status = match has_expired.swap(true, Ordering::Relaxed) {
                true => StatusCode::OK,
                false => StatusCode::UNAUTHORIZED,
            };
            let answer = move |_: Request<kube::client::Body>| {
                let mut response = Response::new(Full::new(Bytes::from(secret.clone())));
                *response.status_mut() = status;
                std::future::ready(Ok::<_, Infallible>(response))
            };
            Ok(kube::Client::new(tower::service_fn(answer), "default"))
        };
        let Running { pki_dir, storage, members } = self;
        let address = Some(Ipv4Addr::LOCALHOST.into());
        let client = Box::new(client);
        let elections = Default::default();
        let settings = Settings { address, port, pki_dir, client, storage, members, elections };
        tokio::spawn(JoinApi::bind(settings).await.unwrap().run());
        JoinToken {
            role: Role::Controller,
            server: format!("https://localhost:{port}"),
            ca_certificate: PKI.text("ca.crt"),
            bootstrap,
        }
    }
}

fn newcomer(node: &str, peer_address: Option<&str>) -> Newcomer {
    Newcomer {
        node: node.to_owned(),
        storage: DatastoreKind::Raft,
        peer_address: peer_address.map(str::to_owned),
    }
}

#[tokio::test]
async fn a_controller_joins_although_the_first_client_of_the_api_has_expired() {
    let machine = Machine::with_keys();
    let token = Running::on(&machine).serve().await;
    let joined = join(&token, &newcomer("b", None)).await.unwrap();
    assert_eq!(joined.authorities.ca.certificate, PKI.text("ca.crt"));
}

#[tokio::test]
async fn a_join_that_cannot_succeed_ends_with_advice() {
    let machine = Machine::with_keys();
    let token = Running::on(&machine).serve().await;
    let refused = async |token: JoinToken| join(&token, &newcomer("b", None)).await.unwrap_err();
    let other = JoinToken { ca_certificate: PKI.text("front-proxy-ca.crt"), ..token.clone() };
    assert!(matches!(refused(other).await, JoinError::OtherCluster { .. }));
    let by_address = JoinToken { server: token.server.replace("localhost", "127.0.0.1"), ..token };
    assert!(matches!(refused(by_address).await, JoinError::ServerName { .. }));

    let storage = DatastoreKind::Postgres;
    let token = Running { storage, ..Running::on(&machine) }.serve().await;
    let error = refused(token).await.to_string();
    assert!(error.contains("datastore is PostgreSQL") && error.contains("configured for raft"), "{error}");

    write_expired_certificate(&machine.paths.pki_dir());
    let token = Running::on(&machine).serve().await;
    assert!(matches!(refused(token).await, JoinError::Clock { .. }));
}

/// Returns the token with its server replaced by a load balancer that drops every second connection.
async fn beside_a_dead_backend(token: JoinToken) -> JoinToken {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let backend = token.server.replace("https://localhost", "127.0.0.1");
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = tokio::net::TcpStream::connect(&backend).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
            drop(listener.accept().await);
        }
    });
    JoinToken { server: format!("https://localhost:{port}"), ..token }
}

fn write_expired_certificate(dir: &Path) {
    let spec = LeafSpec {
        subject: Subject { common_name: "k0s-api".to_owned(), organization: None },
        names: BTreeSet::from([Name::parse("localhost")]),
        lifetime: Duration::from_secs(60),
    };
    let two_days_ago = OffsetDateTime::now_utc() - Duration::from_secs(2 * 24 * 3600);
    let pair = PKI.signers.cluster.issue(&spec, PKI.text("k0s-api.key"), two_days_ago).unwrap();
    fs::write(dir.join("k0s-api.crt"), pair.certificate).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_a_name_or_an_address_that_is_taken_are_refused() {
    let _alone = GROUP.lock().await;
    let mut machine = Machine::with_keys();
    let running = machine.start(&raft()).await.unwrap();
    let members = Some(Members::of(&running.socket));
    let token = Running { members, ..Running::on(&machine) }.serve().await;
    let own_name = datastore::member_name();
    for (node, address, problem) in [
        (own_name.as_str(), "127.0.0.9", "is a member already"),
        ("b", ADDRESS.as_str(), "a datastore member runs at"),
    ] {
        let error = join(&token, &newcomer(node, Some(address))).await.unwrap_err().to_string();
        assert!(error.contains("refuses this controller") && error.contains(problem), "{error}");
    }
    let place = join(&beside_a_dead_backend(token).await, &newcomer("b", Some("127.0.0.9")))
        .await
        .unwrap()
        .place
        .unwrap();
    assert_eq!(place.members.len(), 2);
    running.stop().await;

    machine.is_single = true;
    for (datastore, problem) in [
        (raft(), "--single is for a cluster of one"),
        (machine.sqlite(), "shares its datastore with 1 other"),
    ] {
        let error = machine.start(&datastore).await.err().unwrap().to_string();
        assert!(error.contains(problem), "{error}");
        end_of_group().await;
    }
}

#[tokio::test]
async fn a_machine_that_cannot_join_says_why() {
    let token = JoinToken {
        role: Role::Controller,
        server: "https://localhost:1".to_owned(),
        ca_certificate: PKI.text("front-proxy-ca.crt"),
        bootstrap: BootstrapToken::generate(),
    };
    let token = TokenSource::Text(token.encode().into());
    let refused = async |machine: &Machine, datastore: &Datastore| {
        enter(Some(&token), datastore, &machine.paths, Wanted::Place).await.unwrap_err()
    };
    let new = Machine::without_keys();
    assert!(matches!(refused(&new, &new.sqlite()).await, EntryError::NotShared));
    let founder = Machine::with_keys();
    assert!(matches!(refused(&founder, &founder.sqlite()).await, EntryError::OwnCluster { .. }));
}
