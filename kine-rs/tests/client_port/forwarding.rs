//! Calls that only the leader can answer, made on a follower.
//!
//! If `K0S_TEST_OLD_KINE` names the `kine` binary of an earlier release, member 0 runs that binary.

use futures::channel::mpsc;
use proto::authpb::Permission;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::*;
use proto::v3lockpb::lock_client::LockClient;
use proto::v3lockpb::{LockRequest, UnlockRequest};
use rustix::process::Signal;
use std::path::PathBuf;
use testkit::group::Group;
use testkit::programs;
use testkit::wait::until_async;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

const MIB: usize = 1 << 20;
/// The quota of the group's database, in bytes.
const QUOTA: usize = 3 * MIB / 2;

/// Chooses which binary the members run at their next start: the earlier release or this build.
fn run_next(group: &Group, is_released: bool) {
    let released = std::env::var_os("K0S_TEST_OLD_KINE").filter(|_| is_released);
    let link = group.dir().join("etcd");
    std::fs::remove_file(&link).ok();
    std::os::unix::fs::symlink(released.map_or_else(programs::kine, PathBuf::from), link).unwrap();
}

/// A group of three whose member 0 may run an earlier release.
async fn start(flags: &[&str]) -> Group {
    let mut group = Group::new(3);
    // A leader change is not an error, but it would change the counters that the tests read.
    let own = ["--bcrypt-cost=4", "--election-timeout=3000"];
    group.flags.extend(own.iter().chain(flags).map(|flag| flag.to_string()));
    for member in 0..3 {
        run_next(&group, member == 0);
        group.members.push(group.spawn(member, "new"));
        // Wait until the member listens. By then it has opened its executable, so the link to the executable can be changed.
        group.channel(member).await;
    }
    for member in 0..3 {
        group.ready(member).await;
    }
    group
}

fn put(key: &str, bytes: usize) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: vec![b'v'; bytes].into(), ..Default::default() }
}

fn refusal<T>(result: Result<T, Status>) -> (Code, String) {
    let status = result.err().expect("the call is refused");
    (status.code(), status.message().replace("etcdserver: ", ""))
}

fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

/// A client of a follower.
struct Client {
    channel: Channel,
    member_id: u64,
}

impl Client {
    #[track_caller]
    fn check(&self, header: Option<ResponseHeader>) -> i64 {
        let header = header.unwrap();
        assert_eq!(header.member_id, self.member_id);
        assert!(header.cluster_id != 0 && header.raft_term != 0, "{header:?}");
        header.revision
    }

    async fn keys(&self) {
        let mut kv = KvClient::new(self.channel.clone());
        let mut revision = 0;
        for _ in 0..20 {
            revision = self.check(kv.put(put("k", 100 << 10)).await.unwrap().into_inner().header);
            let own = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
            assert_eq!(kv.range(own).await.unwrap().into_inner().kvs[0].mod_revision, revision);
        }
        let swap = RequestOp { request: Some(Op::RequestPut(PutRequest { prev_kv: true, ..put("k", 1) })) };
        let swapped =
            kv.txn(TxnRequest { success: vec![swap], ..Default::default() }).await.unwrap().into_inner();
        assert_eq!(self.check(swapped.header), revision + 1);
        assert!(prost::Message::encoded_len(&swapped) > 100 << 10, "the large previous value is returned");
        let delete = DeleteRangeRequest { key: "k".into(), ..Default::default() };
        let deleted = kv.delete_range(delete).await.unwrap().into_inner();
        assert_eq!((self.check(deleted.header), deleted.deleted), (revision + 2, 1));
        let compaction = CompactionRequest { revision, physical: true };
        self.check(kv.compact(compaction).await.unwrap().into_inner().header);
        let compacted = (Code::OutOfRange, "mvcc: required revision has been compacted".to_owned());
        assert_eq!(refusal(kv.compact(compaction).await), compacted);
    }

    async fn leases(&self) {
        let (mut kv, mut leases) =
            (KvClient::new(self.channel.clone()), LeaseClient::new(self.channel.clone()));
        let granted = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap().into_inner();
        self.check(granted.header);
        let id = granted.id;
        let exists = (Code::FailedPrecondition, "lease already exists".to_owned());
        assert_eq!(refusal(leases.lease_grant(LeaseGrantRequest { ttl: 600, id }).await), exists);
        let revision =
            self.check(kv.put(PutRequest { lease: id, ..put("l", 1) }).await.unwrap().into_inner().header);
        let renewals = futures::stream::iter([id, id ^ 1].map(|id| LeaseKeepAliveRequest { id }));
        let mut renewed = leases.lease_keep_alive(renewals).await.unwrap().into_inner();
        for ttl in [600, 0] {
            let renewal = renewed.message().await.unwrap().unwrap();
            assert_eq!((self.check(renewal.header), renewal.ttl), (revision, ttl));
        }
        let lease =
            leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await.unwrap().into_inner();
        assert_eq!(
            (self.check(lease.header), lease.granted_ttl, lease.keys),
            (revision, 600, vec!["l".into()])
        );
        self.locks(id).await;
        self.check(leases.lease_revoke(LeaseRevokeRequest { id }).await.unwrap().into_inner().header);
        let missing = (Code::NotFound, "requested lease not found".to_owned());
        assert_eq!(refusal(leases.lease_revoke(LeaseRevokeRequest { id }).await), missing);
    }

    async fn locks(&self, lease: i64) {
        let mut locks = LockClient::new(self.channel.clone());
        let held = locks.lock(LockRequest { name: "lock".into(), lease }).await.unwrap().into_inner();
        self.check(held.header);
        let contenders = async |wanted| {
            let all = RangeRequest { key: "lock/".into(), range_end: "lock0".into(), ..Default::default() };
            let count = async || {
                KvClient::new(self.channel.clone()).range(all.clone()).await.unwrap().into_inner().count
            };
            until_async("the number of contenders", async || (count().await == wanted).then_some(())).await;
        };
        tokio::select! {
            second = locks.lock(LockRequest { name: "lock".into(), lease: 0 }) => panic!("{second:?}"),
            () = contenders(2) => {}
        }
        // The second request was cancelled, so its key is removed.
        contenders(1).await;
        self.check(locks.unlock(UnlockRequest { key: held.key }).await.unwrap().into_inner().header);
    }

    async fn members(&self) {
        let mut cluster = ClusterClient::new(self.channel.clone());
        let urls = || vec![format!("http://127.0.0.1:{}", testkit::ports::free_port().unwrap())];
        let addition = MemberAddRequest { peer_ur_ls: urls(), is_learner: true };
        let added = cluster.member_add(addition.clone()).await.unwrap().into_inner();
        self.check(added.header);
        let id = added.member.as_ref().unwrap().id;
        assert!(added.members.contains(&added.member.unwrap()));
        assert_eq!(refusal(cluster.member_add(addition).await).0, Code::FailedPrecondition);
        assert_eq!(
            refusal(cluster.member_promote(MemberPromoteRequest { id }).await).0,
            Code::FailedPrecondition
        );
        let peer_ur_ls = urls();
        let update = MemberUpdateRequest { id, peer_ur_ls: peer_ur_ls.clone() };
        let updated = cluster.member_update(update).await.unwrap().into_inner().members;
        assert!(updated.iter().any(|member| member.id == id && member.peer_ur_ls == peer_ur_ls));
        let removed = cluster.member_remove(MemberRemoveRequest { id }).await.unwrap().into_inner();
        let listed =
            cluster.member_list(MemberListRequest { linearizable: true }).await.unwrap().into_inner();
        self.check(listed.header);
        assert_eq!((listed.members.len(), removed.members.len()), (3, 3));
    }

    async fn downgrade(&self) {
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        let request = |action| DowngradeRequest { action, version: "3.6".to_owned() };
        let enabled = maintenance.downgrade(request(1)).await.unwrap().into_inner();
        self.check(enabled.header);
        assert_eq!(refusal(maintenance.downgrade(request(0)).await).0, Code::FailedPrecondition);
        let cancelled = maintenance.downgrade(request(2)).await.unwrap().into_inner();
        assert_eq!([enabled.version, cancelled.version], ["3.7", "3.6"]);
    }

    async fn accounts(&self) {
        let (mut auth, mut kv) = (AuthClient::new(self.channel.clone()), KvClient::new(self.channel.clone()));
        let text = str::to_owned;
        for name in ["root", "user"] {
            let user = AuthUserAddRequest { name: text(name), password: text("first"), ..Default::default() };
            self.check(auth.user_add(user).await.unwrap().into_inner().header);
            auth.role_add(AuthRoleAddRequest { name: text(name) }).await.unwrap();
            auth.user_grant_role(AuthUserGrantRoleRequest { user: text(name), role: text(name) })
                .await
                .unwrap();
        }
        let perm = Some(Permission { perm_type: 2, key: "own".into(), ..Default::default() });
        auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: text("user"), perm })
            .await
            .unwrap();
        let change = AuthUserChangePasswordRequest {
            name: text("user"),
            password: text("second"),
            ..Default::default()
        };
        auth.user_change_password(change).await.unwrap();
        auth.auth_enable(AuthEnableRequest {}).await.unwrap();
        let mut log_in = async |name, password| {
            let login = auth.authenticate(AuthenticateRequest { name: text(name), password: text(password) });
            login.await.map(|login| login.into_inner().token)
        };
        assert_eq!(refusal(log_in("user", "first").await).0, Code::InvalidArgument);
        let (root, user) = (log_in("root", "first").await.unwrap(), log_in("user", "second").await.unwrap());

        kv.put(with(&user, put("own", 1))).await.unwrap();
        let denied = (Code::PermissionDenied, text("permission denied"));
        assert_eq!(refusal(kv.put(with(&user, put("other", 1))).await), denied);
        assert_eq!(refusal(kv.put(put("own", 1)).await), (Code::InvalidArgument, text("user name is empty")));
        assert_eq!(refusal(kv.put(with("forged", put("own", 1))).await).0, Code::Unauthenticated);
        let mut cluster = ClusterClient::new(self.channel.clone());
        let removal = || MemberRemoveRequest { id: 1 };
        assert_eq!(refusal(cluster.member_remove(with(&user, removal())).await), denied);
        assert_eq!(refusal(cluster.member_remove(with("forged", removal())).await).0, Code::Unauthenticated);
        let revocation =
            AuthRoleRevokePermissionRequest { role: text("user"), key: "own".into(), ..Default::default() };
        auth.role_revoke_permission(with(&root, revocation)).await.unwrap();
        assert_eq!(refusal(kv.put(with(&user, put("own", 1))).await), denied);

        auth.auth_disable(with(&root, AuthDisableRequest {})).await.unwrap();
        for name in ["root", "user"] {
            auth.user_revoke_role(AuthUserRevokeRoleRequest { name: text(name), role: text(name) })
                .await
                .unwrap();
            auth.role_delete(AuthRoleDeleteRequest { role: text(name) }).await.unwrap();
            auth.user_delete(AuthUserDeleteRequest { name: text(name) }).await.unwrap();
        }
        assert_eq!(auth.user_list(AuthUserListRequest {}).await.unwrap().into_inner().users, [""; 0]);
    }

    /// A write beyond the quota raises an alarm that names the follower.
    async fn quota(&self) {
        let mut kv = KvClient::new(self.channel.clone());
        let full = (Code::ResourceExhausted, "mvcc: database space exceeded".to_owned());
        assert_eq!(refusal(kv.put(put("large", QUOTA - 100)).await), full);
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        let listed = maintenance.alarm(AlarmRequest::default()).await.unwrap().into_inner();
        self.check(listed.header);
        let (member_id, alarm) = (self.member_id, AlarmType::Nospace as i32);
        assert_eq!(listed.alarms, [AlarmMember { member_id, alarm }]);
        maintenance.alarm(AlarmRequest { action: 2, member_id, alarm }).await.unwrap();
    }
}

async fn client(group: &Group, member: usize) -> Client {
    Client {
        channel: group.channel(member).await,
        member_id: group.status(member).await.header.unwrap().member_id,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_answers_every_call_in_its_own_name() {
    let group = start(&[]).await;
    // In this order, member 1 has to notice twice that the release of its leader has changed.
    for (leader, follower) in [(0, 1), (2, 1), (0, 1), (1, 0)] {
        group.let_lead(leader).await;
        let client = client(&group, follower).await;
        let puts = |member| group.metric(member, "etcd_mvcc_put_total").unwrap();
        let before = [puts(leader), puts(follower)];
        client.keys().await;
        assert_eq!(
            [puts(leader), puts(follower)],
            [before[0] + 21.0, before[1]],
            "the leader counts operations"
        );
        client.leases().await;
        client.members().await;
        client.downgrade().await;
        client.accounts().await;
    }
    group.assert_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_beyond_the_quota_raises_the_alarm_of_the_follower() {
    let group = start(&[&format!("--quota-backend-bytes={QUOTA}")]).await;
    for (leader, follower) in [(0, 1), (1, 0)] {
        group.let_lead(leader).await;
        client(&group, follower).await.quota().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_wait_for_a_paused_leader_are_answered_by_the_next_one() {
    let group = Group::start(3).await;
    let leader = group.leader().await;
    let channel = group.channel((leader + 1) % 3).await;
    let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel));
    let id = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap().into_inner().id;
    let (renew, renewals) = mpsc::unbounded();
    renew.unbounded_send(LeaseKeepAliveRequest { id }).unwrap();
    let mut renewed = leases.lease_keep_alive(renewals).await.unwrap().into_inner();
    renewed.message().await.unwrap().unwrap();

    group.members[leader].signal(Signal::STOP);
    renew.unbounded_send(LeaseKeepAliveRequest { id }).unwrap();
    let time_to_live = leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false });
    let (renewal, lease, written) = tokio::join!(renewed.message(), time_to_live, kv.put(put("k", 1)));
    assert_eq!((renewal.unwrap().unwrap().ttl, lease.unwrap().into_inner().granted_ttl), (600, 600));
    written.unwrap();
    // The first copy of the write reaches the old leader now.
    group.members[leader].signal(Signal::CONT);
    group.assert_equal().await;
    let found = kv.range(RangeRequest { key: "k".into(), ..Default::default() }).await.unwrap().into_inner();
    assert_eq!(found.kvs[0].version, 1);
}
