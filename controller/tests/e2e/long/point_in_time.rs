//! Restores to random times, from the backups of a controller that is killed at random moments, on each storage.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;
use testkit::database::{Database, Engine};
use testkit::node::Cluster;
use testkit::process::run;

use crate::scheduled::{config_maps, saved};

const ROUNDS: usize = 5;
const CHANGES_OF_ROUND: usize = 6;
/// The continuous backup collects changes for less than this time before it saves them. A kill at a random moment within this time can
/// therefore hit any step of the backup.
const KILL_WITHIN_MILLISECONDS: u64 = 3_500;
const RESTORES: usize = 5;

/// The ConfigMaps after one write.
struct Step {
    began: Timestamp,
    /// A time by which this write is known to have reached the backup target.
    saved_by: Option<Timestamp>,
    objects: BTreeMap<String, String>,
}

fn restores_give_the_recorded_states(mut cluster: Cluster) {
    let seed = std::env::var("K0S_TEST_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    eprintln!("K0S_TEST_SEED={seed}");
    let random = &mut StdRng::seed_from_u64(seed);
    let target = cluster.dir().join("target");
    let backup = json!({"target": target, "continuous": true, "schedule": "@every 1m", "keep": 100});
    let config = fs::read_to_string(cluster.config()).unwrap();
    fs::write(cluster.config(), format!("{config}  backup: {backup}\n")).unwrap();
    cluster.run_api_alone();
    cluster.start();
    cluster.wait_until_up();

    let mark = |cluster: &Cluster, round: usize| {
        let began = Timestamp::now();
        saved(cluster, &format!("mark-{round}"));
        Step { began, saved_by: Some(Timestamp::now()), objects: config_maps(cluster) }
    };
    let mut steps = vec![mark(&cluster, 0)];
    for round in 1..=ROUNDS {
        for _ in 0..CHANGES_OF_ROUND {
            let (began, name) = (Timestamp::now(), format!("object-{}", random.random_range(0..4)));
            let label = format!("changed={}", random.random::<u32>());
            match (steps.last().unwrap().objects.contains_key(&name), random.random()) {
                (false, _) => cluster.kubectl(&["create", "configmap", &name]),
                (true, true) => cluster.kubectl(&["label", "--overwrite", "configmap", &name, &label]),
                (true, false) => cluster.kubectl(&["delete", "configmap", &name]),
            };
            steps.push(Step { began, saved_by: None, objects: config_maps(&cluster) });
        }
        std::thread::sleep(Duration::from_millis(random.random_range(0..KILL_WITHIN_MILLISECONDS)));
        cluster.kill();
        cluster.start();
        cluster.wait_until_up();
        steps.push(mark(&cluster, round));
    }
    cluster.k0s(&["backup", "verify"]);
    cluster.kill();

    for _ in 0..RESTORES {
        // Choose a time soon after the beginning of a write, when the result is least certain.
        let time = steps[random.random_range(1..steps.len())].began
            + Duration::from_millis(random.random_range(0..500));
        let mut restored = Cluster::new();
        restored.run_api_alone();
        let at = format!("--at={time}");
        run(&mut restored.command(&["restore", target.to_str().unwrap(), &at, "--config-out=/dev/null"]));
        restored.start();
        restored.wait_until_up();
        // A change is stamped with the time at which the continuous backup received it. If the controller was killed before that, the stamp
        // is a time after the restart.
        let first = steps.iter().rposition(|step| step.saved_by.is_some_and(|saved| saved <= time)).unwrap();
        let last = steps.iter().rposition(|step| step.began <= time).unwrap();
        let found = config_maps(&restored);
        assert!(steps[first..=last].iter().any(|step| step.objects == found), "at {time}: {found:?}");
    }
}

fn on_database(engine: Engine) {
    let mut cluster = Cluster::new();
    cluster.use_data_source(&Database::shared(engine).endpoint());
    restores_give_the_recorded_states(cluster);
}

#[test]
fn on_sqlite() {
    restores_give_the_recorded_states(Cluster::new());
}

#[test]
fn on_raft() {
    let mut cluster = Cluster::new();
    cluster.use_storage_of_config("etcd");
    restores_give_the_recorded_states(cluster);
}

#[test]
fn on_postgres() {
    on_database(Engine::Postgres);
}

#[test]
fn on_mysql() {
    on_database(Engine::Mysql);
}
