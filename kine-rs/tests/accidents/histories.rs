//! Members whose data belongs to another history. Such a member is either repaired, or it refuses to continue and keeps its data.

use crate::{keys, log, pairs, put};
use proto::etcdserverpb::PutRequest;
use proto::etcdserverpb::kv_client::KvClient;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use testkit::group::Group;
use testkit::process::run;
use testkit::programs::{kine, upstream};
use testkit::wait::until_async;

fn data(group: &Group, member: usize) -> PathBuf {
    group.dir().join(format!("m{member}"))
}

fn copy(from: &Path, to: &Path) {
    fs::remove_dir_all(to).ok();
    run(Command::new("cp").arg("-a").args([from, to]));
}

/// Restores a snapshot with one key into the data directories of members that have never started.
async fn restore(group: &Group, members: &[usize], value: &str) {
    let source = Group::start(1).await;
    put(&source, 0, "saved", value).await;
    let snapshot = source.dir().join("snapshot");
    run(Command::new(upstream("etcdctl"))
        .args(["--endpoints", &source.endpoint(0), "snapshot", "save"])
        .arg(&snapshot));
    for member in members {
        run(Command::new(kine())
            .args(["snapshot", "restore"])
            .arg(&snapshot)
            .arg("--data-dir")
            .arg(data(group, *member)));
    }
}

fn spawn_all(group: &mut Group) {
    group.members = (0..3).map(|member| group.spawn(member, "new")).collect();
}

fn assert_refuses(group: &mut Group, member: usize, cause: &str) {
    assert_eq!(group.members[member].wait_for_exit().code(), Some(1));
    assert!(log(group, member).contains(cause), "{}", log(group, member));
}

/// Starts a member with `--force-new-cluster` and returns its keys.
async fn keys_alone(group: &mut Group, member: usize) -> std::collections::BTreeMap<String, String> {
    group.members[member] = group.spawn_with(member, "new", &["--force-new-cluster"]);
    keys(group, member).await
}

#[tokio::test]
async fn a_founder_without_the_snapshot_gets_the_data_of_the_others() {
    let mut group = Group::new(3);
    restore(&group, &[1, 2], "old").await;
    group.found().await;
    group.let_lead(0).await;
    put(&group, 0, "later", "new").await;
    for member in 0..3 {
        assert_eq!(keys(&group, member).await, pairs([("later", "new"), ("saved", "old")]));
    }
    group.assert_equal().await;
}

#[tokio::test]
async fn a_founder_with_another_snapshot_refuses_and_keeps_it() {
    let mut group = Group::new(3);
    // The two snapshots differ only in a value. Their revisions, row locations and lengths are the same.
    restore(&group, &[0], "one").await;
    restore(&group, &[1, 2], "two").await;
    spawn_all(&mut group);
    put(&group, 1, "later", "new").await;
    assert_refuses(&mut group, 0, "differs from the data that the cluster was created with");
    assert_eq!(keys(&group, 2).await, pairs([("later", "new"), ("saved", "two")]));
    assert_eq!(keys_alone(&mut group, 0).await, pairs([("saved", "one")]));
}

#[tokio::test]
async fn a_member_with_rows_of_another_cluster_applies_no_batch() {
    let (mut group, mut other) = (Group::start(3).await, Group::start(3).await);
    put(&other, 0, "key", "one").await;
    put(&group, 0, "key", "two").await;
    keys(&other, 2).await;
    // The other cluster's rows must end at a log index that this cluster's log also has.
    let reached = other.status(2).await.raft_index;
    while group.status(0).await.raft_index <= reached {
        put(&group, 0, "later", "new").await;
    }
    keys(&group, 2).await;
    other.stop(2).await;
    group.stop(2).await;
    copy(&data(&other, 2).join("member/state.rows"), &data(&group, 2).join("member/state.rows"));
    group.start_again(2);
    put(&group, 0, "later", "new").await;
    assert_refuses(&mut group, 2, "does not continue the data of this member");
    group.stop(0).await;
    group.stop(1).await;
    assert_eq!(keys_alone(&mut group, 2).await, pairs([("key", "one")]));
}

#[tokio::test]
async fn a_forgotten_member_of_an_earlier_cluster_refuses() {
    let mut group = Group::start(3).await;
    // Give the old cluster a higher term and a longer log than the new cluster will have.
    for leader in [0, 1, 2] {
        group.let_lead(leader).await;
        put(&group, 2, "earlier", "yes").await;
    }
    for member in 0..3 {
        group.stop(member).await;
    }
    for member in 0..2 {
        fs::remove_dir_all(data(&group, member)).unwrap();
        group.start_again(member);
    }
    put(&group, 0, "later", "yes").await;
    keys(&group, 1).await;
    group.start_again(2);
    assert_refuses(&mut group, 2, "belongs to an earlier cluster");
    assert_eq!(keys(&group, 1).await, pairs([("later", "yes")]));
}

#[tokio::test]
async fn the_first_member_of_a_grown_cluster_does_not_found_a_second_one() {
    let mut group = Group::start(1).await;
    group.grow().await;
    group.grow().await;
    put(&group, 2, "earlier", "yes").await;
    group.stop(0).await;
    put(&group, 2, "earlier", "yes").await;
    fs::remove_dir_all(data(&group, 0)).unwrap();
    // Member 0 is restarted with its original flags, which describe a cluster of one member.
    let others = group.ports.split_off(1);
    group.start_again(0);
    group.ports.extend(others);
    assert_refuses(&mut group, 0, "an earlier cluster with the same ids still runs");
    assert_eq!(keys(&group, 1).await, pairs([("earlier", "yes")]));
}

#[tokio::test]
async fn a_disk_that_was_put_back_commits_nothing_that_the_cluster_has_dropped() {
    let mut group = Group::new(3);
    // The leader keeps accepting writes for this long after the other members are gone.
    group.flags.push("--election-timeout=4000".to_owned());
    group.found().await;
    group.let_lead(0).await;
    put(&group, 0, "before", "1").await;
    group.assert_equal().await;
    let mut kv = KvClient::new(group.channel(0).await);
    group.kill(1).await;
    group.kill(2).await;
    let ghost =
        tokio::spawn(
            async move { kv.put(PutRequest { key: "ghost-entry".into(), ..Default::default() }).await },
        );
    let file = data(&group, 0).join("member/raft/0000000000000001.log");
    let has_ghost = || fs::read(&file).unwrap()[..1 << 16].windows(11).any(|bytes| bytes == b"ghost-entry");
    until_async("the entry to be written", async || has_ghost().then_some(())).await;
    group.kill(0).await;
    assert!(ghost.await.unwrap().is_err());
    let older = group.dir().join("older");
    copy(&data(&group, 0), &older);

    group.start_again(1);
    group.start_again(2);
    put(&group, 1, "real", "1").await;
    group.start_again(0);
    let expected = pairs([("before", "1"), ("real", "1")]);
    assert_eq!(keys(&group, 0).await, expected);
    group.kill(0).await;
    copy(&older, &data(&group, 0));
    group.start_again(0);
    assert_eq!(keys(&group, 0).await, expected);
    assert!(log(&group, 0).contains("has lost entries that it had confirmed"));
}

#[tokio::test]
async fn the_old_majority_does_not_go_on_beside_a_forced_member() {
    let mut group = Group::start(3).await;
    put(&group, 0, "key", "1").await;
    for member in 0..3 {
        group.stop(member).await;
    }
    assert_eq!(keys_alone(&mut group, 0).await, pairs([("key", "1")]));
    group.start_again(1);
    group.start_again(2);
    for member in 1..3 {
        assert_refuses(&mut group, member, "removed from the cluster");
    }
}

#[tokio::test]
async fn an_entry_that_the_leader_cannot_read_is_replaced_by_a_snapshot() {
    let mut group = Group::start(3).await;
    group.stop(2).await;
    put(&group, 0, "marker", "MARKERMARKER").await;
    // Write more than the part of the log that stays in memory.
    for _ in 0..9 {
        put(&group, 0, "large", &"x".repeat(1 << 20)).await;
    }
    for member in 0..2 {
        keys(&group, member).await;
        let file = data(&group, member).join("member/raft/0000000000000001.log");
        let at = fs::read(&file).unwrap().windows(12).position(|bytes| bytes == b"MARKERMARKER").unwrap();
        let file = fs::File::options().write(true).open(file).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, b"m", at as u64).unwrap();
    }
    group.start_again(2);
    assert_eq!(keys(&group, 2).await["marker"], "MARKERMARKER");
    assert!((log(&group, 0) + &log(&group, 1)).contains("cannot read an entry of the raft log"));
    assert!(group.members.iter_mut().all(|member| member.is_running()));
}
