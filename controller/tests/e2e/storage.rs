//! A controller's data is converted in place from one storage to another.

use std::process::Command;

use crate::backup::Backup;
use crate::refusals::error_of;
use testkit::node::Cluster;
use testkit::ports::free_address;
use testkit::process::Process;
use testkit::programs::bin_dir;
use testkit::wait::until;

pub fn a_store_on_sqlite_takes_an_object_and_has_no_members(cluster: &Cluster) {
    cluster.kubectl(&["create", "configmap", "before", "--from-literal=a=b"]);
    assert!(error_of(cluster.command(&["etcd", "member-list"])).contains("SQLite, which has no members"));
}

/// Continues with the cluster of [`a_store_on_sqlite_takes_an_object_and_has_no_members`], after it was stopped.
pub fn a_store_on_sqlite_becomes_a_member_of_a_raft_group_survives_a_kill_and_comes_back(
    cluster: &mut Cluster,
) {
    cluster.run_api_alone_unless_long();
    // Upstream's default configuration names this storage.
    cluster.use_storage_of_config("etcd");
    cluster.start();
    cluster.wait_until_up();
    assert_eq!(cluster.log().matches("spec.storage.type is etcd").count(), 1, "{}", cluster.log());
    cluster.kubectl(&["create", "configmap", "after", "--from-literal=a=b"]);
    let list = cluster.command(&["etcd", "member-list"]).output().unwrap();
    let list: serde_json::Value = serde_json::from_slice(&list.stdout).expect("a JSON document");
    let members = list["members"].as_object().unwrap();
    let name = rustix::system::uname().nodename().to_str().unwrap().to_owned();
    let url = members[&name].as_str().unwrap();
    assert!(members.len() == 1 && url.starts_with("https://") && url.ends_with(":2380"), "{list}");
    let backup = Backup::of(cluster);
    cluster.kill();
    backup.restore_elsewhere();
    let (library, fault) = (cluster.dir().join("fault.so"), cluster.dir().join("fault"));
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../kine-rs/tests/durable/fault.c");
    let compiled =
        Command::new("gcc").args(["-shared", "-fPIC", source, "-ldl", "-o"]).arg(&library).status();
    assert!(compiled.unwrap().success());
    cluster.set_variable("LD_PRELOAD", library.to_str().unwrap());
    cluster.set_variable("FAULT_FILE", fault.to_str().unwrap());
    cluster.start();
    cluster.wait_until_up();
    cluster.kubectl(&["get", "configmap", "before", "after"]);

    // Make the disk fail. k0s must exit, and no component may keep running without the datastore.
    std::fs::write(&fault, "sync 5 0").unwrap();
    cluster.try_kubectl(&["create", "configmap", "lost"]);
    assert_eq!(cluster.wait_until_ended().0.code(), Some(1), "{}", cluster.log());
    until("the components to die with the datastore", || cluster.processes().is_empty().then_some(()));
    std::fs::remove_file(&fault).unwrap();

    cluster.use_storage_of_config("kine");
    cluster.start();
    cluster.wait_until_up();
    cluster.kubectl(&["get", "configmap", "before", "after"]);
}

/// Reproduces the data of an upstream k0s cluster, which keeps its etcd in the data directory, and then takes that data over.
#[test]
fn the_data_of_a_real_etcd_is_taken_over_only_after_a_clean_stop() {
    let mut cluster = Cluster::new();
    cluster.run_api_alone_unless_long();
    let (client, peer) = (free_address().port(), free_address().port());
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let etcd = |cluster: &Cluster| {
        let mut command = Command::new(bin_dir().join("etcd"));
        command.arg("--data-dir").arg(cluster.data_dir().join("etcd"));
        command.args(["--listen-client-urls", &url(client), "--advertise-client-urls", &url(client)]);
        command.args(["--listen-peer-urls", &url(peer), "--initial-advertise-peer-urls", &url(peer)]);
        command.arg(format!("--initial-cluster=default={}", url(peer)));
        // With these flags, etcd writes its database only when it is stopped. etcd still writes its WAL at once.
        command.args(["--backend-batch-interval=1h", "--backend-batch-limit=100000000"]);
        Process::start(&mut command, &cluster.dir().join("etcd.log"))
    };
    let running = etcd(&cluster);
    let external = format!("{{endpoints: ['{}'], etcdPrefix: /registry}}", url(client));
    cluster.set_storage(&format!("{{type: etcd, etcd: {{externalCluster: {external}}}}}"));
    cluster.start();
    cluster.wait_until_up();
    drop(running);
    // This sleep is deliberate: the test is about a long outage of etcd.
    std::thread::sleep(std::time::Duration::from_secs(testkit::effort::choose(20, 75)));
    let (running, back) = (etcd(&cluster), std::time::Instant::now());
    until("the restart", || cluster.log().contains("the external etcd is back").then_some(()));
    until("the API", || cluster.try_kubectl(&["get", "--raw=/readyz"]).status.success().then_some(()));
    eprintln!("the API was ready {:?} after the start of etcd", back.elapsed());
    cluster.kubectl(&["create", "configmap", "before", "--from-literal=a=b"]);
    assert!(!cluster.log().contains("spec.storage.type is etcd"), "{}", cluster.log());
    assert!(
        error_of(cluster.command(&["etcd", "member-list"]))
            .contains("does not support external etcd cluster")
    );
    // With an external etcd, k0s keeps the state of a rotation in a Secret.
    if testkit::effort::is_long() {
        crate::rotation::with_external_etcd(&mut cluster);
    }
    cluster.signal("TERM");
    assert!(cluster.wait_until_ended().0.success(), "{}", cluster.log());

    // Dropping the process kills etcd, so its WAL has writes that its database lacks.
    drop(running);
    cluster.use_storage_of_config("etcd");
    let error = error_of(cluster.controller(&[]));
    assert!(error.contains("was not stopped properly"), "{error}");

    let mut running = etcd(&cluster);
    let health = || {
        Command::new(bin_dir().join("etcdctl"))
            .args(["--endpoints", &url(client), "endpoint", "health"])
            .output()
    };
    until("etcd to be healthy", || health().unwrap().status.success().then_some(()));
    running.stop();
    for _ in 0..2 {
        cluster.start();
        cluster.wait_until_up();
        cluster.kubectl(&["get", "configmap", "before"]);
        cluster.kill();
    }
}
