//! Members of two releases in one group.

use super::tunnel::ToLeader;
use crate::api::Api;
use crate::api::caller::Credentials;
use crate::api::contest::Leader;
use crate::apply::{ApplyError, Command, Reply};
use crate::auth::{AccountChange, Caller};
use crate::backend::{Endpoint, RaftOptions};
use crate::batch::{LEVEL, RequestId, SessionChange};
use crate::config::{Config, Listen};
use crate::server::App;
use crate::server::grpc::services::Services;
use crate::store::driver::answers::Forwarded;
use crate::store::lease::Checkpoint;
use crate::store::{FORWARDED, ProposeError, Store};
use conformance::ports::free_port;
use prost::Message;
use proto::etcdserverpb::cluster_server::Cluster;
use proto::etcdserverpb::{MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, PutRequest};
use raftstore::Start;
use raftstore::identity::member_id;
use raftstore::membership::Member;
use std::future::pending;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::timeout;
use tonic::{Code, Request, Status};

const WITHIN: Duration = Duration::from_secs(60);
const LEASE: i64 = 7;

struct Running {
    api: Api,
    store: Store,
    stop: oneshot::Sender<()>,
    served: JoinHandle<()>,
}

impl Running {
    async fn start(dir: &Path, members: &[Member], at: usize, level: u32) -> Running {
        let Member { id, name, peer_urls, .. } = members[at].clone();
        let dir = dir.join(&name);
        std::fs::create_dir_all(&dir).unwrap();
        let start = Start::Found { id, members: members.to_vec() };
        let options =
            RaftOptions { listen: peer_urls, level, ..RaftOptions::new(&dir.join("state.db"), &dir, start) };
        let app = App::bind(Config {
            endpoint: Endpoint::Raft(Box::new(options)),
            listen: vec![Listen::Tcp(([127, 0, 0, 1], 0).into())],
            member_name: name,
            ..Config::default()
        });
        let app = app.await.unwrap();
        let (api, store) = (app.api.clone(), app.api.store.clone());
        let (stop, stopped) = oneshot::channel::<()>();
        let stopped = async {
            // A member whose handle was dropped runs until the test ends.
            if stopped.await.is_err() {
                pending::<()>().await;
            }
        };
        Running { api, store, stop, served: tokio::spawn(app.serve(stopped, || Duration::ZERO)) }
    }

    async fn stop(self) {
        self.stop.send(()).unwrap();
        self.served.await.unwrap();
    }
}

/// Lets the member that leads order a command.
async fn order(members: &[Running], command: impl Fn(&Store) -> Command) -> Result<Reply, ApplyError> {
    let deadline = Instant::now() + WITHIN;
    loop {
        for Running { store, .. } in members.iter().filter(|member| member.store.leads()) {
            match store.propose(Caller::Server, command(store)).await {
                Ok(reply) => return Ok(reply),
                Err(ProposeError::Apply(ApplyError::NotNow(_) | ApplyError::Unresolved)) => {}
                Err(ProposeError::Apply(error)) => return Err(error),
                Err(error) => panic!("{error}"),
            }
        }
        assert!(Instant::now() < deadline, "no member leads");
        yield_now().await;
    }
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + WITHIN;
    while !holds() {
        assert!(Instant::now() < deadline, "{what}");
        yield_now().await;
    }
}

/// A member of an older release ends its process when it meets a record that it doesn't know, and this test with it.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_kind_of_record_waits_until_every_member_knows_it() {
    let dir = tempfile::tempdir().unwrap();
    let member = |at: usize| {
        // The last one is reached through a Unix socket.
        let socket = dir.path().join("member.sock");
        let port = free_port().unwrap();
        let url =
            if at == 2 { format!("unix://{}", socket.display()) } else { format!("http://127.0.0.1:{port}") };
        let peer_urls = vec![url];
        Member { id: member_id(&peer_urls, "", None), name: format!("m{at}"), peer_urls, ..Member::default() }
    };
    let members: Vec<Member> = (0..3).map(member).collect();
    let mut running = Vec::new();
    for (at, level) in [LEVEL, LEVEL, 1].into_iter().enumerate() {
        running.push(Running::start(dir.path(), &members, at, level).await);
    }
    let levels = |running: &[Running]| {
        let members = running[0].store.group().unwrap().membership();
        members.members.iter().map(|member| member.level).collect::<Vec<u32>>()
    };
    until("all members tell what they know", || !levels(&running).contains(&0)).await;
    order(&running, |_| Command::LeaseGrant { id: LEASE, ttl: 60 }).await.unwrap();
    let checkpoint = |store: &Store| {
        let grant = store.view().lease(LEASE).expect("the lease was granted").grant;
        Command::LeaseCheckpoint(vec![Checkpoint { id: LEASE, grant, left_seconds: 5 }])
    };
    assert!(matches!(order(&running, checkpoint).await, Err(ApplyError::OldMember)));

    running.pop().unwrap().stop().await;
    assert!(matches!(order(&running, checkpoint).await, Err(ApplyError::OldMember)), "it can come back");
    running.push(Running::start(dir.path(), &members, 2, LEVEL).await);
    until("the upgraded member tells what it knows", || levels(&running) == [LEVEL; 3]).await;
    // The leader's driver learns of the change after the other members can see it.
    let accepted = async {
        while let Err(error) = order(&running, checkpoint).await {
            assert!(matches!(error, ApplyError::OldMember), "{error}");
        }
    };
    timeout(WITHIN, accepted).await.expect("the leader accepts the new kind of record");
    for Running { store, .. } in &running {
        until("every member has the checkpoint", || store.view().lease(LEASE).unwrap().left == 5).await;
    }
    change_twice(&running).await;
    use_forgotten_login(&running).await;
    for member in running {
        member.stop().await;
    }
}

/// A login is renewed only where the client uses it, so the other members forget it. Writes still work.
async fn use_forgotten_login(members: &[Running]) {
    let name = || "root".to_owned();
    for change in [
        AccountChange::AddUser { name: name(), password_hash: Some(Default::default()) },
        AccountChange::GrantRole { user: name(), role: name() },
        AccountChange::Enable,
    ] {
        order(members, |_| Command::Accounts(change.clone())).await.unwrap();
    }
    let login = |store: &Store| {
        let auth_revision = store.view().auth.revision;
        Command::Authenticate { user: name(), token_prefix: "t".to_owned(), auth_revision }
    };
    let Ok(Reply::Authenticate(login)) = order(members, login).await else { panic!("no login") };
    let knows = |member: &Running| member.store.sessions().user(&login.token, Instant::now()).is_some();
    until("every member knows the login", || members.iter().all(knows)).await;
    let follower = members.iter().find(|member| !member.store.leads()).expect("only one leads");
    for other in members.iter().filter(|member| !std::ptr::eq(*member, follower)) {
        other.store.sessions().apply(&SessionChange::EndAll, Instant::now());
    }
    let (services, group) = (Services::new(follower.api.clone()), follower.store.group().unwrap().clone());
    let put = PutRequest { key: "k".into(), ..PutRequest::default() }.encode_to_vec();
    let put = |token: &str| {
        let credentials = Credentials { token: Some(token.to_owned()), ..Credentials::default() };
        let leader = ToLeader { services: services.clone(), group: group.clone() };
        leader.ask("/etcdserverpb.KV/Put", &credentials, put.clone().into())
    };
    put(&login.token).await.unwrap();
    assert_eq!(put("unknown").await.unwrap_err().code(), Code::Unauthenticated);
}

/// Serves a call as if a client had sent it to another member, which can't tell whether an earlier leader has acted on it.
async fn repeated<T>(call: impl Future<Output = Result<T, Status>>) -> T {
    let request = RequestId { member: 1, number: 1 };
    let forwarded = Forwarded { request, since: 0, is_repeated: true, wants_small_reply: false };
    FORWARDED.scope(forwarded, call).await.unwrap()
}

/// Adds and removes a member, and asks for each once more.
async fn change_twice(members: &[Running]) {
    let leader = members.iter().find(|member| member.store.leads()).expect("nobody was stopped");
    let addition = || {
        Request::new(MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()], is_learner: true })
    };
    let added = leader.api.member_add(addition()).await.unwrap().into_inner().member.unwrap();
    leader.api.member_add(addition()).await.unwrap_err();
    let again = repeated(leader.api.member_add(addition())).await.into_inner();
    assert_eq!((again.member, again.members.len()), (Some(added.clone()), 4));

    let removal = || Request::new(MemberRemoveRequest { id: added.id });
    leader.api.member_remove(removal()).await.unwrap();
    leader.api.member_remove(removal()).await.unwrap_err();
    assert_eq!(repeated(leader.api.member_remove(removal())).await.into_inner().members.len(), 3);
    // As if it had been a learner.
    let promotion = MemberPromoteRequest { id: leader.store.identity().member_id };
    repeated(leader.api.member_promote(Request::new(promotion))).await;
}
