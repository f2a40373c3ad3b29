//! Tests that run a raft group in this process, with members of two releases or with a driver that hangs.

use crate::api::Api;
use crate::apply::{ApplyError, Command, Reply};
use crate::auth::{AccountChange, Caller};
use crate::backend::{Endpoint, RaftOptions};
use crate::batch::{LEVEL, RequestId, SessionChange};
use crate::config::{Config, Listen};
use crate::server::App;
use crate::store::driver::AnswerAt;
use crate::store::driver::answers::Forwarded;
use crate::store::forward::{LeaderAnswer, LeaderRequest, Origin, Requester, legacy};
use crate::store::lease::Checkpoint;
use crate::store::{ProposeError, Store};
use conformance::ports::free_port;
use futures::FutureExt;
use proto::etcdserverpb::cluster_server::Cluster;
use proto::etcdserverpb::{
    DeleteRangeRequest, LeaseKeepAliveRequest, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest,
    PutRequest, TxnRequest,
};
use raftstore::Start;
use raftstore::identity::member_id;
use raftstore::membership::Member;
use std::future::pending;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::timeout;
use tonic::{Code, Request};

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

/// Proposes a command at whichever member leads.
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

fn founders(dir: &Path) -> Vec<Member> {
    let member = |at: usize| {
        // The last member is reached through a Unix socket.
        let socket = dir.join("member.sock");
        let port = free_port().unwrap();
        let url =
            if at == 2 { format!("unix://{}", socket.display()) } else { format!("http://127.0.0.1:{port}") };
        let peer_urls = vec![url];
        Member { id: member_id(&peer_urls, "", None), name: format!("m{at}"), peer_urls, ..Member::default() }
    };
    (0..3).map(member).collect()
}

/// Starts a group that has the lease `LEASE`.
async fn start_group(dir: &Path) -> Vec<Running> {
    let (members, mut running) = (founders(dir), Vec::new());
    for at in 0..members.len() {
        running.push(Running::start(dir, &members, at, LEVEL).await);
    }
    order(&running, |_| Command::LeaseGrant { id: LEASE, ttl: 600 }).await.unwrap();
    running
}

/// A member of an older release exits when it meets an unknown record, which would also end this test's process.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_kind_of_record_waits_until_every_member_knows_it() {
    let dir = tempfile::tempdir().unwrap();
    let members = founders(dir.path());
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
    // Retry, because the leader's driver learns of the member's upgrade only after the other members can see it.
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

/// A login is renewed only on the member that the client uses, so the other members forget the login. Checks that writes still
/// work.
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
    let put = async |token: &str| {
        let mut request = Request::new(PutRequest { key: "k".into(), ..PutRequest::default() });
        request.metadata_mut().insert("token", token.parse().unwrap());
        follower.api.put(request).await.map(drop)
    };
    put(&login.token).await.unwrap();
    assert_eq!(put("unknown").await.unwrap_err().code(), Code::Unauthenticated);

    // The other way round: only the leader knows the login.
    follower.store.sessions().apply(&SessionChange::EndAll, Instant::now());
    assert_eq!(put(&login.token).await.unwrap_err().code(), Code::Unauthenticated);
    let begin = SessionChange::Begin { token: login.token.clone(), user: name() };
    for other in members.iter().filter(|member| !std::ptr::eq(*member, follower)) {
        other.store.sessions().apply(&begin, Instant::now());
    }
    put(&login.token).await.unwrap();
}

/// The leader's services, set up to serve a request that is sent for the second time. In that situation, the forwarding member
/// does not know whether an earlier leader has executed the request.
fn repeated(leader: &Running) -> Api {
    let request = RequestId { member: 1, number: 1 };
    let forwarded = Forwarded { request, since: 0, is_repeated: true, wants_small_reply: false };
    Api { store: leader.store.serving(Origin { forwarded, room: None }), ..leader.api.clone() }
}

/// Adds and removes a member, and repeats each request.
async fn change_twice(members: &[Running]) {
    let leader = members.iter().find(|member| member.store.leads()).expect("nobody was stopped");
    let addition = || {
        Request::new(MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()], is_learner: true })
    };
    let added = leader.api.member_add(addition()).await.unwrap().into_inner().member.unwrap();
    leader.api.member_add(addition()).await.unwrap_err();
    let again = repeated(leader).member_add(addition()).await.unwrap().into_inner();
    assert_eq!((again.member, again.members.len()), (Some(added.clone()), 4));

    let removal = || Request::new(MemberRemoveRequest { id: added.id });
    leader.api.member_remove(removal()).await.unwrap();
    leader.api.member_remove(removal()).await.unwrap_err();
    assert_eq!(repeated(leader).member_remove(removal()).await.unwrap().into_inner().members.len(), 3);
    // A repeated request to promote a voter succeeds, because the first attempt may have been what made the member a voter.
    let promotion = MemberPromoteRequest { id: leader.store.identity().member_id };
    repeated(leader).member_promote(Request::new(promotion)).await.unwrap();
}

fn put() -> Command {
    Command::Put(PutRequest { key: "k".into(), ..PutRequest::default() })
}

/// A waker that blocks the thread which calls it, until the other end of `released` is dropped.
struct Trap {
    entered: mpsc::Sender<()>,
    released: Mutex<mpsc::Receiver<()>>,
}

impl Wake for Trap {
    fn wake(self: Arc<Self>) {
        self.entered.send(()).ok();
        self.released.lock().unwrap().recv().ok();
    }
}

/// Blocks the driver of a store, as a hanging disk would, until the returned sender is dropped.
fn hang_driver(store: &Store) -> mpsc::Sender<()> {
    loop {
        let ((entered, has_entered), (release, released)) = (mpsc::channel(), mpsc::channel());
        let waker = Waker::from(Arc::new(Trap { entered, released: released.into() }));
        // The driver wakes the trap when it answers. If it has answered before the first poll, try again.
        let mut asked = pin!(tokio::task::unconstrained(store.size()));
        if asked.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
            has_entered.recv_timeout(WITHIN).unwrap();
            return release;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_leave_a_leader_whose_driver_hangs_and_take_effect_once() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_group(dir.path()).await;
    until("a member leads", || running.iter().any(|member| member.store.serves_requests())).await;
    let leader = running.iter().position(|member| member.store.serves_requests()).unwrap_or(0);
    let (hung, next) = (running[leader].store.clone(), &running[(leader + 1) % 3].store);
    let release = hang_driver(&hung);
    let written = tokio::spawn({
        let hung = hung.clone();
        async move { hung.propose(Caller::Server, put()).await }
    });
    until("the write waits for the driver", || hung.proposals_pending() > 0 || !hung.serves_requests()).await;
    let group = hung.group().unwrap();
    while hung.serves_requests() {
        group.transfer_leadership(next.identity().member_id);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    until("the next leader has the write", || next.view().get(b"k").is_some()).await;
    let renewed = hung.keep_alive(Caller::Nobody.into(), LeaseKeepAliveRequest { id: LEASE }).await.unwrap();
    assert_eq!((renewed.ttl, renewed.header.unwrap().member_id), (600, hung.identity().member_id));

    drop(release);
    written.await.unwrap().unwrap();
    until("the driver has seen its copy of the write", || hung.proposals_pending() == 0).await;
    hung.propose(Caller::Server, put()).await.unwrap();
    assert_eq!(hung.view().get(b"k").unwrap().version, 2);
    for member in running {
        member.stop().await;
    }
}

/// Sends a request in the encoding of our first release, and repeats it until a leader accepts it.
async fn ask_as_first_release(
    store: &Store,
    caller: Caller,
    request: LeaderRequest,
    number: u64,
) -> Result<LeaderAnswer, ProposeError> {
    let id = RequestId { member: store.identity().member_id, number };
    let forwarded = Forwarded { request: id, since: 0, is_repeated: true, wants_small_reply: false };
    let body = legacy::encode_request(&Requester::from(caller), &request, &Origin { forwarded, room: None })?;
    let deadline = Instant::now() + WITHIN;
    loop {
        if let Ok(answer) = store.group().unwrap().request(body.clone()).await {
            match legacy::decode_answer(&request, answer)?.0 {
                Err(ProposeError::Apply(ApplyError::NotNow(_))) => {}
                outcome => return outcome,
            }
        }
        assert!(Instant::now() < deadline, "no member leads");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_in_the_form_of_the_first_release_are_served_once() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_group(dir.path()).await;
    let follower = &running.iter().find(|member| !member.store.leads()).expect("only one leads").store;
    let ask = async |request, number| ask_as_first_release(follower, Caller::Nobody, request, number).await;
    let command = |command| LeaderRequest::Command(command, AnswerAt::Commit);
    for (number, revision) in [(1, 2), (1, 2), (2, 3)] {
        let Ok(LeaderAnswer::Reply(mut answered)) = ask(command(put()), number).await else {
            panic!("no reply")
        };
        let header = *answered.reply.header_mut().unwrap();
        assert_eq!((header.revision, header.member_id), (revision, follower.identity().member_id));
    }
    let taken = ask(command(Command::LeaseGrant { id: LEASE, ttl: 60 }), 3).await;
    assert!(matches!(taken, Err(ProposeError::Relayed { code: Code::FailedPrecondition, .. })));
    let renewed = ask(LeaderRequest::Renew(LeaseKeepAliveRequest { id: LEASE }), 4).await;
    assert!(matches!(renewed, Ok(LeaderAnswer::Renewed(renewed)) if renewed.ttl == 600));
    let members = ask(LeaderRequest::Members, 5).await;
    assert!(matches!(members, Ok(LeaderAnswer::Members(members)) if members.members.len() == 3));
    assert!(matches!(ask(LeaderRequest::Progress, 6).await, Ok(LeaderAnswer::Progress(_))));
    assert!(
        matches!(ask(LeaderRequest::Hash, 7).await, Ok(LeaderAnswer::Hash(Some(hashed))) if hashed.revision == 3)
    );
    let withdrawal = command(Command::Txn(TxnRequest::default().into()));
    assert!(ask_as_first_release(follower, Caller::Server, withdrawal, 8).await.is_ok());
    let corruption = super::leader::corruption(follower.identity().member_id);
    assert!(ask_as_first_release(follower, Caller::Server, corruption, 9).await.is_ok());
    until("the alarm is raised", || !follower.view().alarms.is_empty()).await;
    for member in running {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn earlier_methods_check_requests_and_notice_a_lost_leader() {
    let dir = tempfile::tempdir().unwrap();
    let mut running = start_group(dir.path()).await;
    let mut last = running.remove(0);
    let api = &mut last.api;
    for (key_bytes, is_valid) in [(0, false), (1, true), (api.limits.request_bytes_max, false)] {
        let key = || vec![b'k'; key_bytes].into();
        let compare = vec![proto::etcdserverpb::Compare { key: key(), ..Default::default() }];
        let checked = [
            api.check_put(&PutRequest { key: key(), ..Default::default() }),
            api.check_delete(&DeleteRangeRequest { key: key(), ..Default::default() }),
            api.check_txn(TxnRequest { compare, ..Default::default() }).await,
        ];
        assert_eq!(checked.map(|result| result.is_ok()), [is_valid; 3], "{key_bytes}");
    }
    assert_eq!(api.room(), None);
    api.limits.quota_bytes = u64::MAX;
    until("the room is the rest of the quota", || api.room() == Some(u64::MAX - api.store.allocated())).await;

    until("a leader is known", || last.store.leaderless().now_or_never().is_none()).await;
    for member in running {
        member.stop().await;
    }
    timeout(WITHIN, last.store.leaderless()).await.unwrap();
    assert!(!last.store.has_leader());
    last.stop().await;
}
