//! Tests of moves, with a controller's datastore in this process. This file covers failed moves and the copies that they leave.

mod etcd;
mod switches;

use std::fs;
use std::os::unix::fs::symlink;

use kine_rs::backend::{SqlContents, SqlHealth};
use testkit::database::{Database, Engine};
use tokio::task::JoinHandle;
use worker::supervise::{CgroupUse, Launcher, LauncherConfig};

use super::prune::{Mode, Outcome, Reason};
use super::*;
use crate::config::{ClusterSpec, HostAddresses, K0sConfig, PEER_PORT, Storage};
use crate::datastore::client::{self, Client};
use crate::datastore::moves::{Switch, Target};
use crate::datastore::tests::{ADDRESS, Machine, PKI};
use crate::operation::move_record::{self, MoveState, Report, Secrets, Seen, Step};
use crate::os::accounts::Accounts;
use crate::os::blocking::blocking;

/// A generous time limit, which only a failing test reaches.
const PROGRESS_WITHIN: Duration = Duration::from_secs(120);
/// The name of a second controller, which the test simulates.
const OTHER: &str = "other";
const ETCD: &str = "the etcd at https://etcd.example:2379";

/// The datastore of a running controller.
struct Controller<'a> {
    machine: &'a Machine,
    spec: ClusterSpec,
    board: Board,
    client: Client,
    stop: oneshot::Sender<Duration>,
    task: JoinHandle<()>,
}

impl<'a> Controller<'a> {
    async fn start(machine: &'a Machine, storage: &Target) -> Result<Controller<'a>> {
        Controller::configured(machine, &storage.applied_to(&Storage::default())).await
    }

    /// Starts the datastore. If the cluster has moved away from `storage`, it uses the new storage, as `k0s controller` does.
    async fn configured(machine: &'a Machine, storage: &Storage) -> Result<Controller<'a>> {
        let paths = &machine.paths;
        let mut spec = K0sConfig::default_on(&HostAddresses::detect()?).spec;
        let moved = existing::moved_from(storage, paths);
        spec.storage = moved.as_ref().map_or(storage.clone(), |target| target.applied_to(storage));
        spec.storage.etcd.peer_address = ADDRESS.clone();
        let datastore = spec.datastore(&paths.data_dir)?;
        let site = Site {
            paths: paths.clone(),
            accounts: Accounts::default(),
            spec: spec.clone(),
            configured: moved.is_none().then(|| existing::place(&datastore, paths)),
            is_single: false,
            is_sole: false,
            base: Default::default(),
            route: watch::Sender::default(),
        };
        // There is no API server to restart.
        let route = site.route.clone();
        tokio::spawn(async move {
            route.subscribe().wait_for(|route| *route == Route::Changing).await.unwrap();
            route.send_replace(Route::Socket);
        });
        fs::create_dir_all(&paths.run_dir)?;
        let launcher = LauncherConfig { state_dir: paths.processes_dir(), cgroups: CgroupUse::Never };
        let published = watch::Sender::new(InUse::new(datastore, SqlHealth::default()));
        let keeper =
            Box::pin(Keeper::start(site, None, Group::new(Launcher::open(launcher)?), published)).await?;
        let (stop, stopped) = oneshot::channel();
        let channel = client::channel(paths.datastore_socket());
        let task = tokio::spawn(keeper.run(stopped));
        Ok(Controller {
            machine,
            spec,
            board: Board::of(channel.clone()),
            client: channel.into(),
            stop,
            task,
        })
    }

    async fn stop(self) {
        self.stop.send(Duration::ZERO).unwrap();
        self.task.await.unwrap();
    }

    /// Writes the record of a move in which this controller leads the `others`, and returns its id.
    async fn begin(&self, target: &Target, others: &[&str]) -> u64 {
        let seen = self.board.read().await.unwrap();
        let leader = Site::name_with(&self.spec);
        let record = MoveRecord {
            id: rand::random(),
            state: MoveState::Running,
            from: seen.cluster_id,
            to: "the test's database".to_owned(),
            controllers: others.iter().map(|name| name.to_string()).chain([leader.clone()]).collect(),
            leader,
            peer_port: PEER_PORT,
            is_dry_run: false,
            sealed: Secrets { target: target.clone(), ca: None }.seal(&self.machine.paths).unwrap(),
            marked_at: None,
        };
        assert!(self.board.replace(&seen, &record, &[]).await.unwrap());
        record.id
    }

    /// Runs a move of this controller alone. Returns its warnings, or the reason for which it has failed.
    async fn try_move(&self, target: &Target) -> Result<Vec<String>, String> {
        self.begin(target, &[]).await;
        let ended = async {
            let mut warnings = Vec::new();
            loop {
                sleep(Duration::from_millis(5)).await;
                // The socket closes at the switch.
                let Ok(Seen { record: Some(record), mut reports, .. }) = self.board.read().await else {
                    continue;
                };
                match (record.state, reports.pop_first()) {
                    (MoveState::Failed(reason), _) => return Err(reason),
                    (_, Some((_, report))) if report.step == Step::Done => return Ok(warnings),
                    (_, Some((_, report))) => warnings = report.warnings,
                    (_, None) => {}
                }
            }
        };
        timeout(PROGRESS_WITHIN, ended).await.unwrap()
    }

    /// Like `try_move`, but repeats the move if its switch timed out because the test machine was busy.
    async fn move_to(&self, target: &Target) -> Vec<String> {
        loop {
            match self.try_move(target).await {
                Ok(warnings) => return warnings,
                Err(reason) => assert!(reason.contains("did not switch"), "{reason}"),
            }
        }
    }

    /// Runs a move until the database has the whole copy, and then cancels it. Returns the reason why the move has failed.
    async fn fail_to_move(&self, target: &Target) -> String {
        let leader = Site::name_with(&self.spec);
        let id = self.begin(target, &[OTHER]).await;
        let ended = async {
            loop {
                // Write the second controller's report. The leader makes the copy and then waits, because the reported step never advances.
                self.board
                    .report(OTHER, &Report { id, step: Step::Routed, ..Report::default() })
                    .await
                    .unwrap();
                let seen = self.board.read().await.unwrap();
                if let MoveState::Failed(reason) = seen.record.unwrap().state {
                    return reason;
                }
                if seen.reports.get(&leader).is_some_and(|report| report.step == Step::Copied) {
                    self.board.end(id, "it was cancelled".to_owned()).await.unwrap();
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        let reason = timeout(PROGRESS_WITHIN, ended).await.unwrap();
        let incoming = self.machine.paths.database_dir().join("incoming");
        let closed = async {
            while incoming.exists() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(PROGRESS_WITHIN, closed).await.unwrap();
        reason
    }

    /// Prunes, and returns the name of each file (or "tables" for a database), with the reason if it was kept.
    async fn prune(&self, mode: Mode) -> Vec<(String, Option<Reason>)> {
        let mut all = Vec::new();
        let report = |outcome| {
            let (name, reason) = match outcome {
                Outcome::Removed(name) => (name, None),
                Outcome::Kept(name, reason) => (name, Some(reason)),
                Outcome::Unreachable(error) => return Err(error),
            };
            let name = if name.starts_with('/') { name.rsplit('/').next().unwrap() } else { "tables" };
            all.push((name.to_owned(), reason));
            Ok(())
        };
        prune::run(&self.machine.paths, (&self.spec.storage, &self.board), mode, report).await.unwrap();
        all
    }
}

fn sqlite() -> Target {
    Target { kind: "sqlite".to_owned(), ..Target::default() }
}

fn new_database() -> Target {
    let data_source = Database::shared(Engine::Postgres).endpoint().into();
    Target { kind: "postgres".to_owned(), data_source, ..Target::default() }
}

/// Names the same database by another host name.
fn renamed(database: &Target) -> Target {
    let data_source = database.data_source.reveal().replace("127.0.0.1", "localhost").into();
    assert_ne!(data_source, database.data_source);
    Target { data_source, ..database.clone() }
}

fn options(database: &Target) -> kine_rs::backend::SqlOptions {
    move_record::database(&crate::datastore::tests::postgres(database.data_source.reveal())).unwrap()
}

async fn contents(database: &Target) -> SqlContents {
    let options = options(database);
    blocking(move || options.survey()).await.unwrap()
}

fn tables(reason: Option<Reason>) -> (String, Option<Reason>) {
    ("tables".to_owned(), reason)
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_prune_nor_a_move_drops_a_database_that_the_cluster_has_converted_to_since() {
    let machine = Machine::with_keys();
    let database = new_database();
    let controller = Controller::start(&machine, &sqlite()).await.unwrap();
    controller.client.put("precious", Vec::new()).await.unwrap();
    // The second attempt replaces the copy of the first.
    for _ in 0..2 {
        assert!(controller.fail_to_move(&database).await.contains("cancelled"));
    }
    let notes = Moves::read(&machine.paths).unwrap().unused;
    assert_eq!(controller.prune(Mode::DryRun).await, [tables(None)]);
    assert_ne!(contents(&database).await, SqlContents::Nothing);
    assert_eq!(controller.prune(Mode::Remove).await, [tables(None)]);
    assert_eq!(contents(&database).await, SqlContents::Nothing);
    controller.stop().await;

    // Put the notes back, as if the user had emptied the database by hand instead of pruning it.
    Moves::update(&machine.paths, |moves| moves.unused = notes.clone()).unwrap();
    let controller = Controller::start(&machine, &renamed(&database)).await.unwrap();
    let store = contents(&database).await;
    let pruned = controller.prune(Mode::Remove).await;
    assert!(pruned.contains(&("state.db.moved".to_owned(), None)), "{pruned:?}");
    assert_eq!(pruned.last(), Some(&tables(Some(Reason::InUse))));
    assert!(controller.fail_to_move(&database).await.contains("the cluster uses the"));
    assert_eq!(contents(&database).await, store);
    assert!(controller.client.get("precious").await.unwrap().is_some());
    controller.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_keeps_old_data_that_a_new_empty_cluster_does_not_continue() {
    let machine = Machine::with_keys();
    let database = new_database();
    let controller = Controller::start(&machine, &sqlite()).await.unwrap();
    controller.fail_to_move(&database).await;
    controller.stop().await;
    fs::remove_dir_all(machine.paths.database_dir()).unwrap();
    let retired = "retired-0000000000000007";
    fs::create_dir_all(machine.paths.database_dir().join(retired)).unwrap();
    Moves::update(&machine.paths, |moves| moves.last = Some(7)).unwrap();

    let controller = Controller::start(&machine, &sqlite()).await.unwrap();
    let copy = contents(&database).await;
    let expected = [(retired.to_owned(), Some(Reason::LastCopy)), tables(Some(Reason::LastCopy))];
    assert_eq!(controller.prune(Mode::DryRun).await, expected);
    assert!(controller.fail_to_move(&database).await.contains("a copy of another datastore"));
    assert_eq!(contents(&database).await, copy);
    controller.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_keeps_a_retired_file_that_is_in_use_again() {
    let file = |path: &std::path::Path| Target {
        data_source: format!("sqlite://{}", path.display()).into(),
        ..sqlite()
    };
    for way in ["configured", "linked", "in a linked directory", "opened by another process"] {
        let machine = Machine::with_keys();
        let directory = machine.paths.database_dir();
        let retired = directory.join("retired-0000000000000007");
        fs::create_dir_all(&retired).unwrap();
        fs::write(directory.join("state.db.moved.2"), "unused").unwrap();
        let mut used = directory.join("state.db.moved");
        let other = Machine::with_keys();
        let mut other_process = None;
        let storage = match way {
            "configured" => file(&used),
            "linked" => {
                fs::write(&used, "").unwrap();
                symlink(&used, machine.paths.database()).unwrap();
                sqlite()
            }
            "in a linked directory" => {
                used = retired.join("state.db");
                symlink(&retired, machine.paths.data_dir.join("link")).unwrap();
                file(&machine.paths.data_dir.join("link/state.db"))
            }
            _ => {
                other_process = Some(Controller::start(&other, &file(&used)).await.unwrap());
                sqlite()
            }
        };
        let controller = Controller::start(&machine, &storage).await.unwrap();
        let mut removed = controller.prune(Mode::Remove).await;
        removed.retain(|(_, reason)| *reason != Some(Reason::InUse));
        removed.sort_by(|one, next| one.0.cmp(&next.0));
        let unused = [("retired-0000000000000007".to_owned(), None), ("state.db.moved.2".to_owned(), None)];
        assert_eq!(removed, unused[usize::from(used.starts_with(&retired))..], "{way}");
        assert!(used.exists(), "{way}");
        for running in [controller].into_iter().chain(other_process) {
            running.stop().await;
        }
    }
}

/// A controller whose file `<data>/datastore` says that its cluster was stored in `place`.
fn machine_that_used(place: &str) -> Machine {
    let machine = Machine::with_keys();
    fs::write(existing::mark(&machine.paths), place).unwrap();
    machine
}

fn joined_machine() -> Machine {
    let machine = Machine::with_keys();
    fs::write(machine.paths.pki(crate::pki::authorities::IMPORTED), "").unwrap();
    machine
}

/// A controller that used an external etcd. It was killed while its clients were waiting for the switch to `database`.
async fn machine_killed_in_the_switch(database: &Target) -> Machine {
    let machine = machine_that_used(ETCD);
    let id = MoveRecord::in_database(&options(database)).await.unwrap().unwrap().id;
    let SqlContents::Store { cluster_id } = contents(database).await else { panic!("there is no copy") };
    let target = database.clone();
    let switch = Switch { id, target, peer_port: PEER_PORT, cluster_id, ..Switch::default() };
    fs::create_dir_all(&machine.paths.run_dir).unwrap();
    Moves::update(&machine.paths, |moves| moves.switch = Some(switch)).unwrap();
    machine
}

/// Returns a controller on SQLite whose move to the database has failed. The store has the cluster's CA.
async fn machine_with_copy_in(database: &Target) -> Machine {
    let machine = Machine::with_keys();
    let controller = Controller::start(&machine, &sqlite()).await.unwrap();
    let published = "/registry/configmaps/kube-system/extension-apiserver-authentication";
    controller.client.put(published, PKI.text("ca.crt").into()).await.unwrap();
    let reason = controller.fail_to_move(database).await;
    assert!(reason.contains("copy may remain") && reason.contains("`k0s datastore prune`"), "{reason}");
    controller.stop().await;
    machine
}

async fn refusal(machine: &Machine, storage: &Target) -> String {
    let error = Controller::start(machine, storage).await.err().expect("the start is refused");
    let text = with_causes(&*error);
    assert!(text.contains("the copy from a move that has not finished"), "{text}");
    text
}

/// Starts the controller, and checks that the store takes writes.
async fn serves(machine: &Machine, storage: &Target) {
    let controller = Controller::start(machine, storage).await.unwrap();
    controller.client.put("written", Vec::new()).await.unwrap();
    controller.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_controller_starts_on_the_copy_of_a_failed_move_until_the_operator_chooses_it() {
    let database = new_database();
    let mover = machine_with_copy_in(&database).await;
    let of_database = machine_that_used("the PostgreSQL database old at db\ncluster id 1\n");
    let of_etcd = machine_that_used(ETCD);
    let joined = joined_machine();
    let killed = machine_killed_in_the_switch(&database).await;
    for machine in [&mover, &of_database, &of_etcd, &joined, &Machine::with_keys(), &killed] {
        let mark = fs::read(existing::mark(&machine.paths)).ok();
        refusal(machine, &renamed(&database)).await;
        assert_eq!(fs::read(existing::mark(&machine.paths)).ok(), mark);
    }
    serves(&mover, &sqlite()).await;

    let text = refusal(&of_database, &database).await;
    let remedy = text.split('`').find(|part| part.starts_with("touch")).unwrap();
    assert!(std::process::Command::new("sh").args(["-c", remedy]).status().unwrap().success());
    // The move record has the state `Failed` after the first start. It also has that state if `+k0s.101` has started on the copy.
    for machine in [&of_database, &of_database, &of_etcd, &joined, &killed] {
        serves(machine, &database).await;
    }
    let controller = Controller::start(&mover, &sqlite()).await.unwrap();
    assert!(controller.fail_to_move(&database).await.contains("name a new or empty one"));
    assert_eq!(controller.prune(Mode::Remove).await, [tables(Some(Reason::Unknown))]);
    controller.stop().await;
    serves(&joined, &database).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn controllers_that_missed_a_successful_switch_follow_it() {
    let database = new_database();
    machine_with_copy_in(&database).await;
    let killed_before_the_decision = machine_killed_in_the_switch(&database).await;
    let killed_after_it = machine_killed_in_the_switch(&database).await;
    let id = Moves::read(&killed_after_it.paths).unwrap().switch.unwrap().id;
    let decide = |moves: &mut Moves| {
        moves.last = Some(id);
        moves.switch.as_mut().unwrap().is_decided = true;
    };
    Moves::update(&killed_after_it.paths, decide).unwrap();
    files::complete_switch(&killed_after_it.paths).unwrap();

    // No controller has recorded the switch in the new store yet.
    let controller = Controller::start(&killed_after_it, &database).await.unwrap();
    let arrived = async {
        while controller.board.record().await.unwrap().unwrap().state != MoveState::Arrived {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(PROGRESS_WITHIN, arrived).await.unwrap();
    for machine in [&killed_before_the_decision, &machine_that_used(ETCD), &joined_machine()] {
        serves(machine, &database).await;
    }
    assert_eq!(Moves::read(&killed_before_the_decision.paths).unwrap().last, Some(id));
    controller.stop().await;
}

/// This also covers the restore of a backup that was taken during a move, because a restore produces a SQLite database.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_was_converted_with_a_move_in_flight_opens() {
    let failed = new_database();
    let machine = machine_with_copy_in(&failed).await;
    let in_flight = options(&failed).last_value(move_record::KEY.as_bytes()).await.unwrap().unwrap();
    // This datastore takes no part in moves, so the record stays in flight.
    let running = machine.start(&machine.sqlite()).await.unwrap();
    Client::of(&running.socket).unwrap().put(move_record::KEY, in_flight).await.unwrap();
    running.stop().await;
    let database = new_database();
    for machine in [&machine, &machine, &joined_machine()] {
        serves(machine, &database).await;
    }
}
