//! High availability: controllers join by token, survive the loss of the leader and a power cut, are restarted and replaced, and leave.

use std::collections::BTreeMap;
use std::fs;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{ListParams, PostParams};
use serde_json::Value;
use testkit::node::Cluster;
use testkit::node::network::{Network, address, host_name};
use testkit::wait::until;
use testkit::{disk, effort};

use crate::refusals::error_of;

/// The longest allowed time without a successful write during an accident (a kill, a restart, a network cut and so on). That time is
/// usually a fraction of a second, but the test machine may be busy.
const GAP_MAX: Duration = Duration::from_secs(10);

/// The limit for the median time without a successful write after the leader was killed.
const MEDIAN_GAP_MAX: Duration = Duration::from_secs(2);

/// Pause of a client whose write has failed.
const RETRY_AFTER: Duration = Duration::from_millis(5);

/// Pause after a successful write, unless the test measures the time between writes. Without the pause, the writer takes CPU time away
/// from controllers that are starting.
const WRITE_PAUSE: Duration = Duration::from_millis(25);

/// The number of writes that must succeed after an accident. [`WRITE_MAX`] is the time limit for each of them.
const WRITES_AFTER: usize = 50;
const WRITE_MAX: Duration = Duration::from_secs(180);

/// The number of machines. The last two join only in `make test-long`, and leave again.
const MACHINES: usize = 5;

/// Each accident (a kill, a restart and so on) has a number. The objects that are written during an accident have that number in
/// their names. Kills of the leader are numbered from 0, and these constants number the other accidents.
const CUT_OFF: usize = 1000;
const NO_POWER: usize = 2000;
const GROWN: usize = 3000;
const RESTARTED: usize = 4000;
const SHRUNK: usize = 5000;
const ONE_WITHOUT_POWER: usize = 6000;

#[test]
fn controllers_join_by_token_survive_the_loss_of_the_leader_and_leave() {
    let test = "controllers_join_by_token_survive_the_loss_of_the_leader_and_leave";
    if !disk::is_possible(test) {
        return;
    }
    let network = Network::new(MACHINES);
    let mut machines: BTreeMap<usize, Cluster> =
        (1..=MACHINES).map(|machine| (machine, on(&network, machine))).collect();
    machines.values_mut().for_each(Cluster::use_own_disk);
    machines.values_mut().for_each(Cluster::run_api_alone_unless_long);
    start(&mut machines, 1);
    // The certificates and other files of the first start must be synced to disk by the time the cluster is up.
    let first = machines.get_mut(&1).unwrap();
    first.wait_until_up();
    first.lose_power();
    first.get_power();
    first.wait_until_up();
    wrong_tokens_are_refused(&machines[&1], &machines[&2]);

    they_join(&network, &mut machines, 2..=3);
    for file in ["ca.key", "front-proxy-ca.key", "sa.key", "etcd/ca.key"] {
        let keys = machines
            .values()
            .take(3)
            .map(|machine| fs::read(machine.data_dir().join("pki").join(file)).unwrap());
        assert_eq!(keys.collect::<std::collections::BTreeSet<_>>().len(), 1, "{file}");
    }
    let names: Vec<String> = (1..=3).map(host_name).collect();
    assert_eq!(members(&machines[&2]).into_keys().collect::<Vec<_>>(), names);
    until_healthy(&machines[&3]);
    status_and_table_show_the_member(&machines[&3], 3);

    a_leader_without_the_others_acknowledges_nothing(&network, &mut machines);
    controllers_restart_one_after_the_other(&network, &mut machines);
    if effort::is_long() {
        they_join(&network, &mut machines, 4..=5);
        assert_eq!(members(&machines[&1]).len(), 5);
        they_leave(&network, &mut machines, 1, &[4, 5]);
        assert_eq!(members(&machines[&1]).len(), 3);
    }
    the_power_fails_everywhere(&network, &mut machines);
    if effort::is_long() {
        the_leader_loses_power(&network, &mut machines);
    }
    let before_deletion = delete_a_config_map(&machines[&leader(&machines[&1])]);
    let lost = leaders_are_killed(&network, &mut machines);

    let survivor = if lost == 1 { 2 } else { 1 };
    let undone = machines[&survivor].k0s(&[
        "history",
        "undo",
        "-n",
        "default",
        "cm/mistake",
        "--at-revision",
        &before_deletion,
    ]);
    assert!(undone.contains("configmaps/mistake in default: created"), "{undone}");

    let report = format!("{} (https://{}:2380) is unhealthy\n", host_name(lost), address(lost));
    until("the check of health to fail", || {
        let health = machines[&survivor].command(&["etcd", "health"]).output().unwrap();
        (health.status.code() == Some(1) && String::from_utf8_lossy(&health.stdout).contains(&report))
            .then_some(())
    });

    // Another controller removes the lost machine. The replacement machine starts twice on an empty disk and is killed: first before
    // its first request, and then after it was added as a learner. Its third start uses the disk of the second start.
    machines[&survivor].k0s(&["etcd", "leave", "--peer-address", &address(lost)]);
    assert_eq!(members(&machines[&survivor]).len(), 2);
    let token = machines[&survivor].k0s(&["token", "create", "--role=controller"]);
    for (logged_by, line) in
        [(lost, "joining the cluster of"), (survivor, "added a controller to the datastore")]
    {
        fs::remove_dir_all(machines[&lost].data_dir()).unwrap();
        // Each start of the joining machine begins a new log, but the survivor's log has earlier lines that must be skipped.
        let earlier = if logged_by == lost { 0 } else { machines[&logged_by].log().len() };
        join(&mut machines, lost, &token);
        until(line, || machines[&logged_by].log()[earlier..].contains(line).then_some(()));
        machines.get_mut(&lost).unwrap().kill();
    }
    start(&mut machines, lost);
    machines.get_mut(&lost).unwrap().wait_until_up();
    assert_eq!(members(&machines[&survivor]).into_keys().collect::<Vec<_>>(), names);

    let [stays, leaves, dies] = [survivor, lost, 6 - survivor - lost];
    they_leave(&network, &mut machines, stays, &[leaves, dies]);
    assert_eq!(members(&machines[&stays]).len(), 1);
    let error = error_of(machines[&stays].command(&["etcd", "leave"]));
    assert!(error.contains("The only active controller cannot leave the etcd cluster"), "{error}");
    let error = error_of(machines[&leaves].controller(&[]));
    assert!(error.contains("this controller has left its cluster"), "{error}");

    // A cluster of two controllers loses the second one, and thus its majority. The first controller recovers with `force-new-cluster`.
    // The second controller also has `force-new-cluster` set when it joins, and must join despite that setting.
    let forcing = "{type: etcd, etcd: {extraArgs: {force-new-cluster: 'true'}}}";
    machines.get_mut(&dies).unwrap().set_storage(forcing);
    fs::remove_dir_all(machines[&dies].data_dir()).unwrap();
    let token = machines[&stays].k0s(&["token", "create", "--role=controller"]);
    join(&mut machines, dies, &token);
    machines.get_mut(&dies).unwrap().wait_until_up();
    assert_eq!(members(&machines[&dies]).len(), 2);
    for machine in [dies, stays] {
        machines.get_mut(&machine).unwrap().kill();
    }
    let alone = machines.get_mut(&stays).unwrap();
    alone.set_storage(forcing);
    alone.start();
    alone.wait_until_up();
    assert_eq!(members(&machines[&stays]).len(), 1);
    start(&mut machines, dies);
    let (status, _) = machines.get_mut(&dies).unwrap().wait_until_ended();
    let log = machines[&dies].log();
    assert!(status.code() == Some(1) && log.contains("was removed from the datastore"), "{log}");
    machines[&stays].kubectl(&["create", "configmap", "alone"]);
}

/// Creates and deletes the ConfigMap `mistake`, and returns a revision at which it existed.
fn delete_a_config_map(cluster: &Cluster) -> String {
    let revision =
        cluster.kubectl(&["create", "configmap", "mistake", "-o", "jsonpath={.metadata.resourceVersion}"]);
    cluster.kubectl(&["delete", "configmap", "mistake"]);
    revision
}

pub fn on(network: &Network, machine: usize) -> Cluster {
    let prefix = network.on(machine);
    let mut cluster = Cluster::through(&prefix.iter().map(String::as_str).collect::<Vec<_>>());
    cluster.use_default_storage();
    cluster
}

pub fn start(machines: &mut BTreeMap<usize, Cluster>, machine: usize) {
    machines.get_mut(&machine).unwrap().start();
}

pub fn join(machines: &mut BTreeMap<usize, Cluster>, machine: usize, token: &str) {
    let cluster = machines.get_mut(&machine).unwrap();
    let file = cluster.dir().join("token");
    fs::write(&file, token).unwrap();
    let argument = format!("--token-file={}", file.display());
    cluster.arguments.retain(|other| *other != argument);
    cluster.arguments.push(argument);
    cluster.start();
}

/// A start with a wrong token must not create a new cluster either.
fn wrong_tokens_are_refused(first: &Cluster, joining: &Cluster) {
    let refused = |token: &str| error_of(joining.controller(&[token.trim()]));
    let worker = first.k0s(&["token", "create"]);
    assert!(
        refused(&worker).contains("wrong token type kubelet-bootstrap, expected type: controller-bootstrap")
    );
    let token = first.k0s(&["token", "create", "--role=controller", "--expiry=1h"]);
    assert!(refused(&token[..token.len() / 2]).contains("the join token is damaged"));
    let listed = first.k0s(&["token", "list", "--role=controller"]);
    let id = listed.lines().nth(1).unwrap().split_whitespace().next().unwrap();
    first.k0s(&["token", "invalidate", id]);
    let log = joining.dir().join("refused.log");
    let waiting = testkit::process::Process::start(&mut joining.controller(&[token.trim()]), &log);
    let is_refusal =
        |line: &str| line.contains("trying again") && line.contains("refuses the join token: it has expired");
    until("the refusal", || fs::read_to_string(&log).ok()?.lines().any(is_refusal).then_some(()));
    drop(waiting);
    let error = error_of(joining.controller(&[]));
    assert!(error.contains("was prepared to join a cluster"), "{error}");
}

/// Waits until the leader hears from all members. Each connection between two members recovers separately, so a member may already
/// serve requests before the leader receives its answers to heartbeats.
pub fn until_healthy(cluster: &Cluster) {
    until("all members to be healthy", || {
        let health = cluster.command(&["etcd", "health"]).output().unwrap();
        if !health.status.success() {
            eprintln!("{health:?}");
        }
        health.status.success().then_some(())
    });
}

/// Returns the peer URL of each member, by name.
fn members(cluster: &Cluster) -> BTreeMap<String, String> {
    let list: Value = serde_json::from_str(&cluster.k0s(&["etcd", "member-list"])).unwrap();
    serde_json::from_value(list["members"].clone()).unwrap()
}

fn status_and_table_show_the_member(cluster: &Cluster, machine: usize) {
    let status: Value = serde_json::from_str(&cluster.k0s(&["etcd", "status", "-o", "json"])).unwrap();
    assert!(status["appliedIndex"].as_u64() > Some(0) && status["errors"].is_null(), "{status}");
    let table = cluster.k0s(&["etcd", "member-list", "-o", "table"]);
    let rows: Vec<Vec<&str>> = table.lines().map(|row| row.split_whitespace().collect()).collect();
    assert_eq!(rows[0].join(" "), "ID NAME PEER ADDRESS ROLE HEALTHY LAG");
    let own = rows.iter().find(|row| status["id"] == row[0]).unwrap_or_else(|| panic!("{status} {table}"));
    assert_eq!(own[1..3], [host_name(machine), format!("https://{}:2380", address(machine))]);
    assert_eq!(rows.iter().filter(|row| row[3] == "leader").count(), 1, "{table}");
}

/// Returns the number of the machine that is the raft leader.
pub fn leader(cluster: &Cluster) -> usize {
    let list = cluster.k0s(&["etcd", "member-list", "-o", "yaml"]);
    let list: Value = serde_saphyr::from_str(&list).unwrap();
    let leader = list.as_array().unwrap().iter().find(|member| member["role"] == "leader").unwrap();
    (1..=MACHINES).find(|machine| leader["name"] == host_name(*machine)).unwrap()
}

/// The other members keep accepting writes while the leader is cut off, and the old leader has those writes after it reconnects.
fn a_leader_without_the_others_acknowledges_nothing(
    network: &Network,
    machines: &mut BTreeMap<usize, Cluster>,
) {
    let isolated = leader(&machines[&1]);
    let survivor = if isolated == 1 { 2 } else { 1 };
    let gap = no_acknowledged_write_is_lost(network, machines, survivor, CUT_OFF, |_| {
        network.connect(isolated, false);
    });
    eprintln!("time without a write after the leader was cut off: {gap:?}");
    let create = ["create", "configmap", "lonely", "--request-timeout=2s"];
    let refused = machines[&isolated].try_kubectl(&create);
    assert!(!refused.status.success(), "{refused:?}");
    network.connect(isolated, true);
    until("the isolated controller to answer", || {
        let found = machines[&isolated].try_kubectl(&["get", "configmap", &format!("write-{CUT_OFF}-0")]);
        found.status.success().then_some(())
    });
    until_healthy(&machines[&isolated]);
}

/// `make test` restarts only the leader.
fn controllers_restart_one_after_the_other(network: &Network, machines: &mut BTreeMap<usize, Cluster>) {
    let restarted = effort::choose(vec![leader(&machines[&1])], vec![1, 2, 3]);
    let restart = |machine| {
        let gap = no_acknowledged_write_is_lost(
            network,
            machines,
            machine % 3 + 1,
            RESTARTED + machine,
            |machines| {
                let restarted = machines.get_mut(&machine).unwrap();
                restarted.signal("TERM");
                restarted.wait_until_ended();
                restarted.start();
                restarted.wait_until_up();
            },
        );
        eprintln!("time without a write while controller {machine} was restarted: {gap:?}");
    };
    restarted.into_iter().for_each(restart);
}

/// Two machines join at the same time, under load, so one of them has to wait for the other.
fn they_join(network: &Network, machines: &mut BTreeMap<usize, Cluster>, joining: RangeInclusive<usize>) {
    let token = machines[&1].k0s(&["token", "create", "--role=controller"]);
    let gap = no_acknowledged_write_is_lost(network, machines, 1, GROWN + joining.start(), |machines| {
        for machine in joining.clone() {
            join(machines, machine, &token);
        }
        for machine in joining {
            machines.get_mut(&machine).unwrap().wait_until_up();
        }
    });
    eprintln!("time without a write while two controllers joined: {gap:?}");
}

/// Machines leave one after the other, under load.
fn they_leave(
    network: &Network,
    machines: &mut BTreeMap<usize, Cluster>,
    stays: usize,
    leaving: &[usize; 2],
) {
    let gap = no_acknowledged_write_is_lost(network, machines, stays, SHRUNK + leaving[0], |machines| {
        for machine in leaving {
            machines[machine].k0s(&["etcd", "leave"]);
            let (status, _) = machines.get_mut(machine).unwrap().wait_until_ended();
            assert_eq!(status.code(), Some(1), "{}", machines[machine].log());
        }
    });
    eprintln!("time without a write while two controllers left: {gap:?}");
}

fn the_power_fails_everywhere(network: &Network, machines: &mut BTreeMap<usize, Cluster>) {
    written_through(network, machines, 1, NO_POWER, |machines| {
        for machine in 1..=3 {
            machines.get_mut(&machine).unwrap().lose_power();
        }
        for machine in 1..=3 {
            machines.get_mut(&machine).unwrap().get_power();
        }
        for machine in 1..=3 {
            machines.get_mut(&machine).unwrap().wait_until_up();
        }
    });
}

/// The other members keep accepting writes, and the old leader has those writes after its restart.
fn the_leader_loses_power(network: &Network, machines: &mut BTreeMap<usize, Cluster>) {
    let leader = leader(&machines[&1]);
    no_acknowledged_write_is_lost(network, machines, leader % 3 + 1, ONE_WITHOUT_POWER, |machines| {
        machines.get_mut(&leader).unwrap().lose_power();
    });
    let returned = machines.get_mut(&leader).unwrap();
    returned.get_power();
    returned.wait_until_up();
    let list = |machine| machines[&machine].kubectl(&["get", "configmaps", "-o", "name"]);
    assert_eq!(list(leader), list(leader % 3 + 1));
}

/// Kills the leader once, or `K0S_TEST_FAILOVERS` times for `cargo xtask failovers`. Returns the machine that was killed last.
fn leaders_are_killed(network: &Network, machines: &mut BTreeMap<usize, Cluster>) -> usize {
    let rounds = std::env::var("K0S_TEST_FAILOVERS").map_or(1, |rounds| rounds.parse().unwrap());
    let (mut gaps, mut killed) = (Vec::new(), None);
    for round in 0..rounds {
        if let Some(machine) = killed {
            start(machines, machine);
            machines.get_mut(&machine).unwrap().wait_until_up();
        }
        let leader = leader(&machines[&1]);
        let survivor = if leader == 1 { 2 } else { 1 };
        gaps.push(no_acknowledged_write_is_lost(network, machines, survivor, round, |machines| {
            machines.get_mut(&leader).unwrap().kill();
        }));
        killed = Some(leader);
    }
    gaps.sort();
    let [shortest, median, longest] = [gaps[0], gaps[gaps.len() / 2], gaps[gaps.len() - 1]];
    eprintln!(
        "time without a write after the leader was killed, {rounds} tries: {shortest:?} {median:?} {longest:?}"
    );
    assert!(rounds == 1 || median < MEDIAN_GAP_MAX, "{gaps:?}");
    killed.expect("there is at least one round")
}

/// Checks that writes through a survivor's kube-apiserver continue during an accident on another machine.
/// Returns the longest time without a successful write.
pub fn no_acknowledged_write_is_lost(
    network: &Network,
    machines: &mut BTreeMap<usize, Cluster>,
    survivor: usize,
    round: usize,
    accident: impl FnOnce(&mut BTreeMap<usize, Cluster>),
) -> Duration {
    let gap = written_through(network, machines, survivor, round, accident);
    assert!(gap < GAP_MAX, "{gap:?}");
    gap
}

/// Writes through a machine's kube-apiserver before, during and after an accident, and checks that every acknowledged write exists. Returns
/// the longest time without a successful write. `round` must be unique, because it goes into the names of the objects.
fn written_through(
    network: &Network,
    machines: &mut BTreeMap<usize, Cluster>,
    survivor: usize,
    round: usize,
    accident: impl FnOnce(&mut BTreeMap<usize, Cluster>),
) -> Duration {
    let kubeconfig = machines[&survivor].data_dir().join("pki/admin.conf");
    let stop = AtomicBool::new(false);
    let (acknowledged, gap) = std::thread::scope(|scope| {
        let (begun, writes) = std::sync::mpsc::channel();
        let writer = scope.spawn(|| {
            network.enter(survivor);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(write_until(&stop, &kubeconfig, round, begun))
        });
        writes.recv().unwrap();
        // The scope waits for the writer, so the writer must be stopped even if the accident panics.
        let is_over = catch_unwind(AssertUnwindSafe(|| accident(machines))).is_ok();
        // Count only the writes after the accident. The first of these writes ends the period without a successful write.
        writes.try_iter().for_each(drop);
        let go_on = is_over && (0..WRITES_AFTER).all(|_| writes.recv_timeout(WRITE_MAX).is_ok());
        stop.store(true, Ordering::Relaxed);
        assert!(go_on, "accident {round} has failed, or writes have stopped after it");
        writer.join().unwrap()
    });
    let found = machines[&survivor].kubectl(&["get", "configmaps", "-o", "name"]);
    let found: std::collections::BTreeSet<&str> = found.lines().collect();
    for name in acknowledged {
        assert!(found.contains(format!("configmap/{name}").as_str()), "{name} was acknowledged and is lost");
    }
    gap
}

/// Creates objects one after the other. Returns the names of the acknowledged ones, and the longest time between two acknowledgements.
async fn write_until(
    stop: &AtomicBool,
    kubeconfig: &std::path::Path,
    round: usize,
    progress: std::sync::mpsc::Sender<()>,
) -> (Vec<String>, Duration) {
    let kubeconfig = kube::config::Kubeconfig::read_from(kubeconfig).unwrap();
    let config = kube::Config::from_custom_kubeconfig(kubeconfig, &Default::default()).await.unwrap();
    let objects: Api<ConfigMap> = Api::default_namespaced(kube::Client::try_from(config).unwrap());
    objects.list(&ListParams::default()).await.unwrap();
    let (mut acknowledged, mut gap, mut last) = (Vec::new(), Duration::ZERO, Instant::now());
    let is_paced = effort::choose(std::env::var_os("K0S_TEST_FAILOVERS").is_none(), false);
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let name = format!("write-{round}-{number}");
        let mut object = ConfigMap::default();
        object.metadata.name = Some(name.clone());
        // After an error the object may or may not exist, so the next write uses a new name.
        if objects.create(&PostParams::default(), &object).await.is_ok() {
            gap = gap.max(last.elapsed());
            last = Instant::now();
            acknowledged.push(name);
            progress.send(()).ok();
            if is_paced {
                tokio::time::sleep(WRITE_PAUSE).await;
            }
        } else {
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }
    (acknowledged, gap)
}
