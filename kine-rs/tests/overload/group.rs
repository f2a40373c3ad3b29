//! Members of a raft group enforce the same limits as a single server, also for requests that they forward to the leader.

use crate::http2::{Client, DATA};
use crate::servers::Inside;
use crate::writes::{put, unread_replies_refuse_only_large_ones};
use kine_rs::auto_compaction::AutoCompaction;
use kine_rs::config::Config;
use proto::etcdserverpb::StatusRequest;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use std::time::{Duration, Instant};

const MEMBERS: usize = 3;
const PUT: &str = "/etcdserverpb.KV/Put";
const WITHIN: Duration = Duration::from_secs(60);

async fn leads(member: &Inside) -> bool {
    let mut maintenance = MaintenanceClient::connect(member.url()).await.expect("connected");
    let status = maintenance.status(StatusRequest {}).await.expect("answered").into_inner();
    status.leader == status.header.expect("a header").member_id
}

async fn leader(group: &[Inside]) -> usize {
    let deadline = Instant::now() + WITHIN;
    loop {
        for (at, member) in group.iter().enumerate() {
            if leads(member).await {
                return at;
            }
        }
        assert!(Instant::now() < deadline, "no member leads");
    }
}

/// Checks that an oversized request is refused as soon as it announces its length, and that an endless body is refused once it
/// exceeds the limit.
fn refuses_endless_requests(member: &Inside) {
    let mut client = Client::sending(member.address());
    let announced = client.open(PUT);
    client.send(DATA, 0, announced, &[0, 0xff, 0xff, 0xff, 0xff]);
    client.until(|frame| frame.ends(announced)).expect("the connection goes on");
    let endless = client.open(PUT);
    client.message(endless, &put("small", 1), false);
    assert!(!client.body(endless, &[0; 8 << 20]));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_of_a_group_keeps_to_the_limits() {
    let auto_compaction = Some(AutoCompaction::interval(Duration::from_millis(50), 0, 0));
    let group = Inside::group(MEMBERS, &Config { auto_compaction, ..Config::default() });
    let leader = leader(&group).await;
    for member in [(leader + 1) % MEMBERS, leader] {
        refuses_endless_requests(&group[member]);
        unread_replies_refuse_only_large_ones(&group[member]).await;
    }
    // Only the leader compacts.
    let compactions = |result: &str| {
        let name = format!("kine_compact_total{{result=\"{result}\"}}");
        group.iter().map(|member| member.metric(&name)).sum::<usize>()
    };
    let deadline = Instant::now() + WITHIN;
    while compactions("success") == 0 {
        assert!(Instant::now() < deadline, "nobody compacts");
    }
    assert_eq!(compactions("error"), 0);
    // Stop all members together, because otherwise the last member would wait for the others.
    std::thread::scope(|scope| group.into_iter().for_each(|member| drop(scope.spawn(|| member.stop()))));
}
