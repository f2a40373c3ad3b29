//! Three controllers back up to a real S3 server. During the backups, the bucket has an outage, the uploading controller is lost, and
//! the keys are rotated.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use serde_json::json;
use testkit::node::Cluster;
use testkit::node::network::{Network, address};
use testkit::process::{Process, run};
use testkit::wait::until;
use testkit::{disk, requirement};

use crate::controllers::{join, on, start};
use crate::refusals::error_of;
use crate::scheduled::{PASSWORD, config_maps, saved, until_status, write};

const TEST: &str = "a_cluster_is_restored_from_a_bucket_with_its_secrets";
const SERVER: usize = 5;

#[test]
fn a_cluster_is_restored_from_a_bucket_with_its_secrets() {
    let is_installed = Command::new("minio").arg("--version").output().is_ok();
    if !disk::is_possible(TEST)
        || !requirement::is_met(is_installed, "minio (conda-forge: minio-server)", TEST)
    {
        return;
    }
    let (network, dir) = (Network::new(SERVER), tempfile::tempdir().unwrap());
    let (keys, data, host) =
        (dir.path().join("keys"), dir.path().join("data"), format!("{}:9000", address(SERVER)));
    fs::create_dir_all(data.join("bucket")).unwrap();
    let mut minio = network.command(SERVER);
    minio.arg("minio").arg("server").arg(&data).args(["--address", &host]);
    minio.envs([
        ("MINIO_ROOT_USER", "backup"),
        ("MINIO_ROOT_PASSWORD", "the-right-key"),
        ("MINIO_UPDATE", "off"),
        ("MINIO_BROWSER", "off"),
    ]);
    let _server = Process::start(&mut minio, &dir.path().join("log"));
    let log_in = |key: &str| {
        fs::write(&keys, format!("[default]\naws_access_key_id = backup\naws_secret_access_key = {key}\n"))
            .unwrap()
    };
    let s3 = json!({"endpoint": format!("http://{host}"), "credentialsFile": keys});
    let backup = json!({"target": "s3://bucket/a cluster", "continuous": true, "schedule": "@every 1m", "keep": 3, "s3": s3});
    let controller = |machine| {
        let mut cluster = on(&network, machine);
        cluster.run_api_alone();
        fs::write(
            cluster.config(),
            json!({"spec": {"api": {"encryptSecrets": machine == 1}, "backup": backup}}).to_string(),
        )
        .unwrap();
        (machine, cluster)
    };
    let mut machines: BTreeMap<usize, Cluster> = (1..=4).map(controller).collect();
    let status =
        |cluster: &Cluster| String::from_utf8(cluster.command(&["status"]).output().unwrap().stdout).unwrap();

    log_in("the-wrong-key");
    start(&mut machines, 1);
    until("the refusal", || status(&machines[&1]).contains("correct the credentials").then_some(()));
    log_in("the-right-key");
    machines.get_mut(&1).unwrap().wait_until_up();
    machines[&1].kubectl(&["create", "secret", "generic", "login", "--from-literal=password=hunter2"]);
    // This file makes each archive large enough for a multipart upload.
    let large: Vec<u8> = (0..6 << 20).map(|_| rand::random()).collect();
    fs::create_dir_all(machines[&1].data_dir().join("charts")).unwrap();
    fs::write(machines[&1].data_dir().join("charts/large"), large).unwrap();
    let token = machines[&1].k0s(&["token", "create", "--role=controller"]);
    (2..=3).for_each(|machine| join(&mut machines, machine, &token));
    (2..=3).for_each(|machine| machines.get_mut(&machine).unwrap().wait_until_up());
    saved(&machines[&2], "first");

    // A rotation must continue after its command is killed, and after a controller is lost.
    let keys_of = |cluster: &Cluster| cluster.k0s(&["secrets-encrypt", "status"]);
    let rotation = Process::start(
        &mut machines[&2].command(&["secrets-encrypt", "rotate"]),
        &dir.path().join("rotation"),
    );
    until("the rotation", || keys_of(&machines[&2]).contains("giving the keys").then_some(()));
    drop(rotation);

    network.connect(SERVER, false);
    write(&machines[&2], "without-bucket");
    until("the problem", || status(&machines[&1]).contains("cannot save changes").then_some(()));
    network.connect(SERVER, true);
    saved(&machines[&2], "with-bucket");
    machines.get_mut(&1).unwrap().kill();
    saved(&machines[&2], "without-uploader");
    assert!(!machines[&1].log().contains("-key\n") && !machines[&1].log().contains("the-wrong-key"));
    let rotated = until("the end of the rotation", || {
        Some(keys_of(&machines[&2])).filter(|keys| keys.contains("Stage: done"))
    });
    let active = rotated.lines().find_map(|line| line.strip_prefix("Active key: ")).unwrap();
    assert!(
        rotated
            .lines()
            .filter(|line| line.starts_with("Secrets"))
            .all(|line| line.contains(active) != line.ends_with(": 0")),
        "{rotated}"
    );
    saved(&machines[&2], "rotated");
    let expected = config_maps(&machines[&2]);
    machines[&2].k0s(&["backup", "verify"]);
    for machine in 2..=3 {
        assert!(!until_status(&machines[&machine], "Backup reaches: ").contains("Backup gap"));
    }
    (2..=3).for_each(|machine| machines.get_mut(&machine).unwrap().kill());

    let new = machines.get_mut(&4).unwrap();
    let config = format!("--config={}", new.config().display());
    assert!(error_of(new.command(&["restore", "s3://absent", &config])).contains("create the bucket"));
    run(&mut new.command(&["restore", "s3://bucket/a cluster", &config, "--config-out=/dev/null"]));
    start(&mut machines, 4);
    let new = machines.get_mut(&4).unwrap();
    new.wait_until_up();
    assert_eq!(config_maps(new), expected);
    assert_eq!(new.kubectl_json(&["get", "secret", "login"])["data"]["password"], PASSWORD);
}
