//! Carries out each operation as the manual describes it.
//!
//! A rotation of the CAs stays unfinished during the next step.
//! That step must be refused if and only if the table in `docs/reference/operations.md` says so.

use std::fs;

use rand::Rng;
use rand::seq::{IndexedRandom, SliceRandom};
use serde_json::json;
use testkit::database::{Database, Durable, Engine};
use testkit::node::network::{address, host_name};
use testkit::process::Process;
use testkit::wait::until;

use super::checks::{self, Checkpoint};
use super::route::{Operation, Shape, Step, Storage};
use super::site::{Role, Site, result_of};
use crate::moves::by_socket;
use crate::{releases, rotation};

const GATE: &str = include_str!("../../../../docs/reference/operations.md");

/// The error is the message with which the operation's first command was refused. Any later command must succeed.
type Outcome = Result<(), String>;

pub fn take(site: &mut Site, step: &Step, earlier: &Checkpoint) -> Checkpoint {
    if site.is_rotating && is_refused_during_a_rotation(step.operation) {
        // A second `certificate rotate` is not refused: it only waits for the current rotation.
        if step.operation != Operation::RotateCas {
            let refusal = attempt(site, step, earlier).expect_err("the gate must refuse it");
            assert!(
                step.is_refused_with(&refusal) || refusal.contains("`k0s certificate drop-old`"),
                "{refusal}"
            );
        }
        drop_old_keys(site);
    }
    let was_rotating = site.is_rotating;
    match (attempt(site, step, earlier), step.refusal) {
        (Ok(()), None) => {}
        (Err(refusal), Some(_)) if step.is_refused_with(&refusal) => {
            site.note(format!("# {}", refusal.trim()))
        }
        (outcome, expected) => panic!("expected the refusal {expected:?}, but got {outcome:?}"),
    }
    if was_rotating && site.is_rotating {
        drop_old_keys(site);
    }
    checks::pass(site, step.after)
}

fn is_refused_during_a_rotation(operation: Operation) -> bool {
    let name = match operation {
        Operation::Join | Operation::AddWitness => "**join**",
        Operation::Leave => "**leave**",
        Operation::Upgrade => "**upgrade**",
        Operation::RollBack => "**rollback**",
        Operation::RotateCas => "**rotation**",
        Operation::Move | Operation::CancelMove => "**move**",
        Operation::ExportAndResume => "**export**",
        _ => return false,
    };
    let row = |first| {
        GATE.lines()
            .map(|line| Vec::from_iter(line.split('|').map(str::trim)))
            .find(|cells| cells.get(1) == Some(&first))
    };
    let column = row("").unwrap().iter().position(|cell| *cell == "rotation").unwrap();
    row(name).unwrap()[column] == "**no**"
}

fn attempt(site: &mut Site, step: &Step, earlier: &Checkpoint) -> Outcome {
    let controller = site.any_controller();
    match step.operation {
        Operation::Join => return add(site, Role::Controller, step),
        Operation::AddWitness => return add(site, Role::Witness, step),
        Operation::Leave => return leave(site, step),
        Operation::Upgrade => return upgrade(site),
        Operation::RollBack => return roll_back(site),
        // A refused move does not change the storage, so `step.after` does not say which storage the move was meant to go to.
        Operation::Move if step.refusal.is_some() => {
            return move_to(site, step.before.storage, Storage::Postgres);
        }
        Operation::Move => return move_to(site, step.before.storage, step.after.storage),
        Operation::CancelMove => return cancel_a_move(site, step.before.storage),
        Operation::ExportAndResume => return export_and_resume(site, controller),
        Operation::RotateCas => rotate_cas(site, controller, step.before.storage),
        Operation::RotateSecretsKey => drop(site.k0s(controller, &["secrets-encrypt", "rotate"])),
        Operation::Prune => {
            site.all().into_iter().for_each(|machine| drop(site.k0s(machine, &["datastore", "prune"])))
        }
        Operation::Restore => restore(site, controller, earlier),
        Operation::Undo => undo(site, controller, earlier),
        Operation::Kill => kill(site),
    }
    Ok(())
}

pub fn join(site: &mut Site) {
    let token = site.k0s(1, &["token", "create", "--role=controller"]);
    let machine = site.add(Role::Controller);
    give_token(site, machine, &token);
    site.start(machine);
}

fn add(site: &mut Site, role: Role, step: &Step) -> Outcome {
    let controller = site.any_controller();
    let token = site.try_k0s(controller, &["token", "create", "--role=controller"])?;
    let machine = site.add(role);
    give_token(site, machine, &token);
    if step.refusal.is_some() {
        let refused = result_of(&site.node(machine).controller(&[]).output().unwrap());
        site.remove(machine);
        return refused.map(drop);
    }
    site.start(machine);
    Ok(())
}

fn give_token(site: &mut Site, machine: usize, token: &str) {
    let node = &mut site.machine(machine).node;
    let file = node.dir().join("token");
    fs::write(&file, token).unwrap();
    node.arguments.retain(|argument| !argument.starts_with("--token-file"));
    node.arguments.push(format!("--token-file={}", file.display()));
}

fn leave(site: &mut Site, Step { before, after, .. }: &Step) -> Outcome {
    let role = if after.witnesses < before.witnesses { Role::Witness } else { Role::Controller };
    let others = Vec::from_iter(site.with_role(role).into_iter().filter(|machine| *machine != 1));
    let machine = others.choose(&mut site.random).copied().unwrap_or(1);
    if before.storage != Storage::Raft {
        site.stop(machine);
        let name = host_name(machine);
        site.k0s(1, &["kubectl", "-n", "kube-node-lease", "delete", "lease", &format!("k0s-ctrl-{name}")]);
        site.k0s(1, &["kubectl", "delete", "controlnode", &name, "--ignore-not-found"]);
    } else if has_spare_voter(*before) && site.random.random() {
        site.remove(machine);
        return site.try_k0s(1, &["etcd", "leave", "--peer-address", &address(machine)]).map(drop);
    } else {
        site.try_k0s(machine, &["etcd", "leave"])?;
        site.machine(machine).node.wait_until_ended();
    }
    site.remove(machine);
    Ok(())
}

fn has_spare_voter(shape: Shape) -> bool {
    shape.controllers + shape.witnesses >= 3
}

fn upgrade(site: &mut Site) -> Outcome {
    let number = site.next_number();
    let binary = releases::numbered(site.dir.path(), 500 + number);
    for machine in site.all() {
        let upgraded = site.try_k0s(machine, &["upgrade", binary.to_str().unwrap()]);
        if machine == 1 {
            upgraded?;
        } else {
            upgraded.unwrap();
        }
        let machine = site.machine(machine);
        machine.previous = Some(std::mem::replace(&mut machine.binary, binary.clone()));
    }
    Ok(())
}

/// Rolls the machines back, except those that have joined since the upgrade. After a move to another storage, a machine must restart
/// before it can roll back.
fn roll_back(site: &mut Site) -> Outcome {
    for number in site.all() {
        if number != 1 && site.machines[&number].previous.is_none() {
            continue;
        }
        match site.try_k0s(number, &["upgrade", "--rollback"]) {
            Err(refusal) if refusal.contains("might not know that the datastore was moved") => {
                site.stop(number);
                site.start(number);
                site.k0s(number, &["upgrade", "--rollback"]);
            }
            Err(refusal) if number == 1 => return Err(refusal),
            outcome => drop(outcome.unwrap()),
        }
        let machine = site.machine(number);
        machine.binary = machine.previous.take().expect("it had an upgrade to roll back");
        machine.node.wait_until_ready();
    }
    Ok(())
}

fn rotate_cas(site: &mut Site, controller: usize, storage: Storage) {
    let authorities = if storage == Storage::Raft {
        "--ca=cluster,front-proxy,datastore"
    } else {
        "--ca=cluster,front-proxy"
    };
    site.k0s(controller, &["certificate", "rotate", authorities, "--service-account"]);
    site.is_rotating = true;
}

fn drop_old_keys(site: &mut Site) {
    let controller = site.any_controller();
    until("an archive with the new keys", || {
        (rotation::status(site.node(controller))["lacksArchive"] == false).then_some(())
    });
    site.k0s(controller, &["certificate", "drop-old"]);
    site.is_rotating = false;
}

/// Returns the arguments of a move to `storage`, and the value of `spec.storage` after the move. `options` are passed to a new
/// database server.
pub fn target(site: &mut Site, storage: Storage, options: &str) -> (Vec<String>, serde_json::Value) {
    let mut arguments = vec!["datastore".to_owned(), "move".to_owned(), format!("--to={storage}")];
    let mut section = json!({"type": storage.to_string()});
    if storage == Storage::Postgres {
        let database = Database::start_with(Engine::Postgres, Durable::No, options).unwrap();
        let flag = by_socket(&database);
        section["kine"] = json!({"dataSource": flag.split_once('=').unwrap().1});
        arguments.push(flag);
        site.databases.push(database);
    }
    (arguments, section)
}

pub fn move_to(site: &mut Site, from: Storage, to: Storage) -> Outcome {
    let controller = site.any_controller();
    let (arguments, section) = target(site, to, "");
    site.try_k0s(controller, &Vec::from_iter(arguments.iter().map(String::as_str)))?;
    follow_the_move(site, from, section);
    Ok(())
}

pub fn follow_the_move(site: &mut Site, from: Storage, section: serde_json::Value) {
    site.storage = section;
    site.all().into_iter().for_each(|machine| site.configure(machine));
    if from == Storage::Sqlite {
        site.stop(1);
        site.start(1);
    }
}

/// Cancels a move as soon as it has reached a random stage. If the cluster has already switched to the new storage by then, moves
/// the cluster back.
fn cancel_a_move(site: &mut Site, storage: Storage) -> Outcome {
    let controller = site.any_controller();
    let stage = *["checking all controllers", "filling the new store", "comparing the stores"]
        .choose(&mut site.random)
        .unwrap();
    // Delay each connection by a second. Otherwise a move of so little data would finish before it can be cancelled.
    let (arguments, section) = target(site, Storage::Postgres, "-c post_auth_delay=1");
    let log = site.dir.path().join("move.log");
    fs::write(&log, "").unwrap();
    let mut moving = Process::start(
        &mut site.command(controller, &Vec::from_iter(arguments.iter().map(String::as_str))),
        &log,
    );
    let said = || fs::read_to_string(&log).unwrap();
    until("the move to begin", || (said().contains(stage) || !moving.is_running()).then_some(()));
    let canceller = site.any_controller();
    let cancelled = site.try_k0s(canceller, &["datastore", "move", "--cancel"]);
    match (moving.wait_for_exit().success(), cancelled) {
        (false, Ok(_)) => Ok(()),
        (false, Err(_)) => Err(said()),
        (true, Ok(_)) => panic!("the move was both cancelled and completed"),
        (true, Err(_)) => {
            follow_the_move(site, storage, section);
            move_to(site, Storage::Postgres, storage)
        }
    }
}

fn export_and_resume(site: &mut Site, controller: usize) -> Outcome {
    let number = site.next_number();
    let file = site.dir.path().join(format!("export-{number}.db"));
    let export = ["datastore", "export", file.to_str().unwrap()];
    match site.try_k0s(controller, &export) {
        Err(refusal) if refusal.contains("`k0s secrets-encrypt disable`") => {
            site.k0s(controller, &["secrets-encrypt", "disable"]);
            site.k0s(controller, &export);
        }
        exported => drop(exported?),
    }
    assert!(!site.node(controller).try_kubectl(&["create", "configmap", "too-late"]).status.success());
    let other = site.any_controller();
    site.k0s(other, &["etcd", "alarm", "disarm"]);
    Ok(())
}

fn restore(site: &mut Site, controller: usize, earlier: &Checkpoint) {
    site.all().into_iter().for_each(|machine| site.stop(machine));
    site.client.shared.acknowledged.blocking_lock().clone_from(&earlier.acknowledged);
    let config = site.node(controller).config();
    let arguments =
        ["restore", "--replace", earlier.archive.to_str().unwrap(), "--config", config.to_str().unwrap()];
    site.k0s(controller, &arguments);
    let others = Vec::from_iter(site.all().into_iter().filter(|machine| *machine != controller));
    others.iter().for_each(|machine| drop(site.k0s(*machine, &["restore", "--rejoin"])));
    site.start(controller);
    site.k0s(controller, &["backup", "adopt"]);
    for machine in others {
        let token = site.k0s(controller, &["token", "create", "--role=controller"]);
        give_token(site, machine, &token);
        site.start(machine);
    }
    // The archive may have been taken in the middle of a rotation.
    let phase =
        until("the status of the rotation", || rotation::status(site.node(controller)).get("phase").cloned());
    site.is_rotating = phase == "Waiting";
}

/// Undoes the changes in two namespaces: `default`, and `kube-system`, where k0s keeps its own records.
fn undo(site: &mut Site, controller: usize, earlier: &Checkpoint) {
    for namespace in ["default", "kube-system"] {
        site.k0s(
            controller,
            &["history", "undo", "-n", namespace, &format!("--at-revision={}", earlier.revision)],
        );
    }
    assert!(checks::names(site.node(controller)).contains(&earlier.deleted));
    site.client.shared.acknowledged.blocking_lock().push(earlier.deleted.clone());
}

/// Kills and restarts a random number of machines, which may be a majority or all of them.
fn kill(site: &mut Site) {
    let mut machines = site.all();
    machines.shuffle(&mut site.random);
    machines.truncate(site.random.random_range(1..=site.machines.len()));
    for machine in &machines {
        site.typed(*machine, &["pkill", "-KILL", "k0s"]);
        site.machine(*machine).node.kill();
    }
    site.start_together(&machines);
}
