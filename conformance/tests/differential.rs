//! Runs random programs on a real etcd and on our server, and compares every answer. To shrink a failing program, run the
//! `differential` binary with the seed that the failure names. That binary can also run longer, and with another mix of commands.

use conformance::differential;
use conformance::generate::{Generator, Weights};
use testkit::database::Engine;
use testkit::effort;
use testkit::server::Flavor;

/// Every program starts on fresh servers, so its seed alone repeats a failure.
fn check(flavor: Flavor, name: &str, seeds: std::ops::Range<u64>, length: usize, weights: &Weights) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for seed in seeds {
        let program = Generator::new(seed, weights.clone()).program(length);
        let found = runtime.block_on(differential::run_fresh(&program, (Flavor::Etcd, flavor)));
        if let Some(difference) = found.unwrap_or_else(|error| panic!("seed {seed}: {error:#}")) {
            let place = differential::place(&program, &difference);
            panic!(
                "seed {seed}, length {length}, {weights:?}: {place}\n\
                 make it small: cargo run -p conformance --bin differential -- --right {name} --seed {seed} --length {length}"
            );
        }
    }
}

#[test]
fn long_programs_on_sqlite_are_answered_as_by_etcd() {
    check(
        Flavor::KineSqlite,
        "sqlite",
        effort::choose(1..2, 1..11),
        effort::choose(1_500, 5_000),
        &Weights::default(),
    );
}

#[test]
fn a_group_of_three_answers_as_etcd() {
    check(
        Flavor::KineGroup,
        "group",
        effort::choose(3000..3001, 3000..3002),
        effort::choose(500, 2_000),
        &Weights { restart: 3, ..Weights::default() },
    );
}

#[test]
fn a_database_answers_as_etcd() {
    let restarts = Weights { restart: 3, ..Weights::default() };
    for (seed, engine) in (4000..).zip(Engine::each()) {
        check(
            engine.into(),
            &format!("{engine:?}").to_lowercase(),
            seed..seed + 1,
            effort::choose(500, 2_000),
            &restarts,
        );
    }
}

#[test]
fn alarms_auth_and_streams_are_answered_as_by_etcd() {
    let everything = Weights { range_stream: 50, alarm: 3, auth: 30, ..Weights::default() };
    check(
        Flavor::KineMemory,
        "memory",
        effort::choose(1000..1001, 1000..1003),
        effort::choose(1_000, 2_000),
        &everything,
    );
}

#[test]
fn after_a_stop_or_a_kill_answers_are_those_of_etcd() {
    let restarts = Weights { restart: 6, ..Weights::default() };
    let length = effort::choose(400, 1_000);
    check(Flavor::KineSqlite, "sqlite", effort::choose(2000..2001, 2000..2002), length, &restarts);
    check(Flavor::KineAsEtcd, "raft", effort::choose(2002..2003, 2002..2005), length, &restarts);
}
