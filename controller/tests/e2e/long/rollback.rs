//! Rolls back by a restore, as the manual describes. This release restores the backup that was taken before an upgrade, and the
//! previous release then runs on the restored data.

use std::fs;
use std::path::PathBuf;

use testkit::database::{Database, Durable, Engine};
use testkit::node::{Cluster, host};
use testkit::process::stderr;
use testkit::programs::k0s;
use testkit::requirement;

use crate::moves::by_socket;
use crate::refusals::error_of;
use crate::releases::Site;

const OLD: &str = "K0S_TEST_OLD_K0S";

#[test]
fn the_last_release_runs_on_a_backup_restored_over_sqlite() {
    roll_back(&["controller-1"], |machine| machine.set_storage("{type: sqlite}"));
}

#[test]
fn the_last_release_runs_on_a_backup_restored_over_a_raft_group() {
    roll_back(&["controller-1", "controller-2", "controller-3"], |_| {});
}

#[test]
fn the_last_release_runs_on_a_backup_restored_over_postgres() {
    let database = Database::start(Engine::Postgres, Durable::No).unwrap();
    let source = by_socket(&database).replace("--data-source=", "");
    roll_back(&["controller-1", "controller-2"], |machine| machine.use_data_source(&source));
}

fn roll_back(names: &[&str], configure: impl Fn(&mut Cluster)) {
    let test = std::thread::current().name().unwrap().to_owned();
    let old = std::env::var_os(OLD).map(PathBuf::from);
    if !requirement::is_met(old.is_some(), OLD, &test) || !host::is_possible(&test) {
        return;
    }
    let old = old.unwrap();
    let mut site = Site::new(names, |machine| {
        fs::copy(&old, machine.dir().join("k0s")).unwrap();
        machine.run_api_alone();
        configure(machine);
    });
    let (first, others) = site.machines.split_first_mut().unwrap();
    first.kubectl(&["create", "configmap", "before"]);
    for machine in [&*first].into_iter().chain(others.iter()) {
        machine.k0s(&["upgrade", k0s().to_str().unwrap()]);
    }
    first.kubectl(&["create", "configmap", "after"]);

    stop(first);
    others.iter_mut().for_each(stop);
    let archive = first.data_dir().join("upgrade/backup.tar.gz");
    let config = first.config();
    said(first, &["restore", "--replace", archive.to_str().unwrap(), "--config", config.to_str().unwrap()]);
    for machine in others.iter() {
        said(machine, &["restore", "--rejoin"]);
    }
    for machine in [&*first].into_iter().chain(others.iter()) {
        machine.k0s(&["upgrade", "--rollback"]);
        assert!(fs::read(machine.dir().join("k0s")).unwrap() == fs::read(&old).unwrap());
    }
    first.start();
    first.wait_until_up();
    for machine in others.iter_mut() {
        machine.arguments.pop().expect("the token of its first join");
        assert!(error_of(machine.controller(&[])).contains("start it with a join token"));
        let token = machine.dir().join("token");
        fs::write(&token, first.k0s(&["token", "create", "--role=controller"])).unwrap();
        machine.arguments.push(format!("--token-file={}", token.display()));
        machine.start();
        machine.wait_until_up();
    }

    first.kubectl(&["create", "configmap", "restored"]);
    for machine in &site.machines {
        machine.wait_until_ready();
        machine.kubectl(&["get", "configmap", "before", "restored"]);
        assert!(stderr(&machine.try_kubectl(&["get", "configmap", "after"])).contains("NotFound"));
        let kept = machine.data_dir().join("db/retired-by-restore-1");
        assert!(kept.join("pki/ca.key").exists());
        machine.k0s(&["datastore", "prune"]);
        assert!(!kept.exists());
    }

    let first = &mut site.machines[0];
    stop(first);
    fs::copy(k0s(), first.dir().join("new")).unwrap();
    fs::rename(first.dir().join("new"), first.dir().join("k0s")).unwrap();
    let output = said(first, &["reset"]);
    assert!(
        output.contains(&format!("this reset deletes the backup archive {}", archive.display())),
        "{output}"
    );
}

fn stop(machine: &mut Cluster) {
    machine.k0s(&["stop"]);
    machine.wait_until_ended();
}

/// The standard error of a command that must succeed.
fn said(machine: &Cluster, arguments: &[&str]) -> String {
    let output = machine.command(arguments).output().unwrap();
    eprintln!("k0s {}:\n{}", arguments.join(" "), stderr(&output));
    assert!(output.status.success());
    stderr(&output)
}
