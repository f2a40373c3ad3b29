//! Moves a cluster with pods to another storage. Also kills controllers, stores and the command during such moves.

use std::time::Duration;
use std::{fs, thread};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use testkit::database::{Database, Durable, Engine};
use testkit::effort;
use testkit::node::network::Network;
use testkit::node::{Cluster, host};
use testkit::process::{Process, stderr};
use testkit::wait::until;

use crate::check;
use crate::moves::history::History;
use crate::moves::{RAFT, by_socket, command, move_to, upstream};

const KILLS: usize = 20;
/// The points at which a process is killed. Each is a line of the leader's log, and the longest delay in milliseconds after that line.
const MOMENTS: [(&str, u64); 6] = [
    ("moving the datastore to", 500),
    ("opening the new store", 1000),
    ("holding the clients", 100),
    ("holding the clients", 500),
    ("the clients use the new store", 20),
    ("the clients use the new store", 1500),
];

#[test]
fn pods_outlast_moves_and_kills_at_random_points() {
    if !host::is_possible("pods_outlast_moves_and_kills_at_random_points") {
        return;
    }
    let (network, database) = (Network::new(0), Database::start(Engine::Postgres, Durable::Yes).unwrap());
    let mut machines = upstream::replaced_one_by_one(&network, |machine| machine.has_konnectivity = true);
    let mut worker = Cluster::on_own_host("worker", Some(&network));
    worker.be_a_worker();
    worker.arguments.push(machines[0].k0s(&["token", "create"]).trim().to_owned());
    worker.start();
    worker.wait_until_ready();
    machines[0].kubectl(&[
        "run",
        "user",
        "--image-pull-policy=Never",
        "--image=k0s.test/tools:1",
        "--command",
        "--",
        "sleep",
        "100000",
    ]);
    machines[0].kubectl(&["wait", "--for=condition=Ready", "pod/user", "--timeout=240s"]);
    let container = |machine: &Cluster| {
        crate::programs::field(machine, "default", "pod/user", ".status.containerStatuses[0].containerID")
    };
    let (before, postgres) = (container(&machines[0]), ["--to=postgres", &by_socket(&database)]);

    let history = History::begin(&machines);
    for (machine, target) in machines.iter().zip([RAFT, &postgres, RAFT]) {
        move_to(machine, target);
        check::passes(machine);
    }
    history.check(&machines[0], false);
    machines[0].k0s(&["datastore", "prune"]);
    upstream::go_back(&mut machines);
    check::passes(&machines[0]);

    let (history, mut random) = (History::begin(&machines), StdRng::seed_from_u64(effort::seed(1)));
    for kill in 0..KILLS {
        let is_raft = machines[0].wait_until_ready().contains("Datastore: raft");
        let target = if is_raft { &postgres } else { RAFT };
        // The move from etcd can succeed only once, so the first kills use the kill points in order, beginning with the earliest.
        let moment = MOMENTS[if kill < MOMENTS.len() { kill } else { random.random_range(0..MOMENTS.len()) }];
        interrupt(&mut machines, &database, target, moment, &mut random);
        history.more_writes();
        until("one outcome on all controllers", || {
            let has_ended = machines
                .iter()
                .all(|machine| machine.command(&["datastore", "prune"]).output().unwrap().status.success());
            let kinds = Vec::from_iter(
                machines.iter().map(|machine| machine.wait_until_ready().contains("Datastore: raft")),
            );
            (has_ended && kinds == [kinds[0]; 3])
                .then(|| eprintln!("  has switched: {}", kinds[0] != is_raft))
        });
    }
    until("a repetition to finish", || {
        let output = command(&machines[0], RAFT).output().unwrap();
        eprintln!("{}", stderr(&output));
        output.status.success().then_some(())
    });
    history.check(&machines[0], true);
    check::passes(&machines[0]);
    assert_eq!(container(&machines[0]), before);
}

fn interrupt(
    machines: &mut [Cluster],
    database: &Database,
    target: &[&str],
    (line, delay): (&str, u64),
    random: &mut StdRng,
) {
    let leader = random.random_range(0..machines.len());
    let (logged, output) = (machines[leader].log().len(), machines[leader].dir().join("move.log"));
    let mut moving = Process::start(&mut command(&machines[leader], target), &output);
    while moving.is_running() && !machines[leader].log()[logged..].contains(line) {
        thread::sleep(Duration::from_millis(5));
    }
    let (delay, victim) = (random.random_range(0..delay), random.random_range(0..6));
    thread::sleep(Duration::from_millis(delay));
    let victims = match victim {
        0 | 1 => vec![leader],
        2 | 3 => vec![(leader + victim - 1) % machines.len()],
        4 => vec![0, 1, 2],
        _ => Vec::new(),
    };
    victims.iter().for_each(|victim| machines[*victim].kill());
    if victims.is_empty() {
        if let Some((etcd, ..)) = machines[leader].component("etcd") {
            machines[leader].host().run(&format!("kill -9 {etcd} || true"));
        }
        database.command("crash").unwrap();
        database.command("start").unwrap();
    }
    drop(moving);
    let last = fs::read_to_string(output).unwrap().lines().last().map(str::to_owned);
    eprintln!(
        "{} on {leader}: killed {victims:?} or the servers {delay} ms after {line:?}: {last:?}",
        target[0]
    );
    victims.iter().for_each(|victim| machines[*victim].start());
    machines.iter_mut().for_each(Cluster::wait_until_up);
}
