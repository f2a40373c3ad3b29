//! Tests of moves that reach the switch: controllers that have missed the switch, and the rollback.

use jiff::Timestamp;

use super::*;
use crate::datastore::existing::Remembered;
use crate::datastore::moves::{Rollback, Source};
use crate::datastore::tests::{GROUP, end_of_group};
use crate::datastore::{self, Standing};
use crate::moving::rollback::{self, Request};
use crate::operation::move_record::DataHash;

pub fn raft() -> Target {
    Target { kind: "raft".to_owned(), ..Target::default() }
}

fn request(machine: &Machine) -> Request<'_> {
    Request { paths: &machine.paths, is_dry_run: false, is_forced: false }
}

pub async fn roll_back(machine: &Machine) -> Rollback {
    let rollback::Outcome::Done(done) = rollback::run(request(machine)).await.unwrap() else {
        panic!("it was not rolled back")
    };
    done
}

async fn refused_rollback(machine: &Machine) -> String {
    with_causes(&*rollback::run(request(machine)).await.err().expect("the rollback is refused"))
}

async fn refused_start(machine: &Machine, storage: &Target) -> String {
    with_causes(&*Controller::start(machine, storage).await.err().expect("the start is refused"))
}

/// A second controller of the database that `first` uses.
fn second_controller(first: &Machine) -> Machine {
    machine_that_used(&fs::read_to_string(existing::mark(&first.paths)).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_returns_to_the_old_data_of_every_storage_with_higher_revisions() {
    let _alone = GROUP.lock().await;
    for (old, new) in [
        (sqlite(), raft()),
        (raft(), new_database()),
        (new_database(), sqlite()),
        (new_database(), new_database()),
    ] {
        let machine = Machine::with_keys();
        let controller = Controller::start(&machine, &old).await.unwrap();
        let before = controller.client.put("before", Vec::new()).await.unwrap();
        assert!(refused_rollback(&machine).await.contains("no record of a move"));
        let begun = Timestamp::now().as_second();
        controller.move_to(&new).await;
        let after = controller.client.put("after", Vec::new()).await.unwrap();
        let dry_run = rollback::run(Request { is_dry_run: true, ..request(&machine) }).await.unwrap();
        assert!(matches!(dry_run, rollback::Outcome::Possible(_)));
        controller.stop().await;
        let other = second_controller(&machine);

        let done = roll_back(&machine).await;
        assert!((before..after).contains(&done.last_revision), "{before} {} {after}", done.last_revision);
        assert!((begun..=Timestamp::now().as_second()).contains(&done.last_second.unwrap()));
        if new.kind == "postgres" {
            assert!(refused_start(&other, &new).await.contains("by a rollback"));
        }
        // The first start still has the new storage in its configuration.
        for storage in [&new, &old] {
            let controller = Controller::start(&machine, storage).await.unwrap();
            assert_eq!(controller.spec.storage, old.applied_to(&controller.spec.storage));
            assert!(controller.client.get("before").await.unwrap().is_some(), "{}", old.kind);
            assert!(controller.client.get("after").await.unwrap().is_none(), "{}", old.kind);
            assert!(
                controller.client.put("later", Vec::new()).await.unwrap() > done.first_revision.max(after)
            );
            let repeated = rollback::run(request(&machine)).await.unwrap();
            assert!(matches!(repeated, rollback::Outcome::Repeated(same) if same == done));
            controller.stop().await;
        }

        let controller = Controller::start(&machine, &old).await.unwrap();
        assert!(controller.prune(Mode::Remove).await.iter().all(|(_, kept)| kept.is_none()));
        controller.move_to(&new).await;
        assert!(controller.client.get("later").await.unwrap().is_some());
        controller.prune(Mode::Remove).await;
        controller.stop().await;
        assert!(refused_rollback(&machine).await.contains("no longer has the old data"));
    }
    end_of_group().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_on_a_lost_database_offers_the_rollback_also_after_a_move_of_the_previous_release() {
    let machine = Machine::with_keys();
    let database = new_database();
    let controller = Controller::start(&machine, &sqlite()).await.unwrap();
    controller.client.put("before", Vec::new()).await.unwrap();
    controller.move_to(&database).await;
    controller.stop().await;
    options(&database).drop_store().await.unwrap();
    Moves::update(&machine.paths, |moves| moves.completed = None).unwrap();
    assert!(refused_start(&machine, &sqlite()).await.contains("`k0s datastore rollback`"));
    roll_back(&machine).await;
    let controller = Controller::start(&machine, &sqlite()).await.unwrap();
    assert!(controller.client.get("before").await.unwrap().is_some());
    controller.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_that_was_killed_in_the_switch_to_raft_starts_with_either_configuration() {
    let _alone = GROUP.lock().await;
    let machine = Machine::with_keys();
    let paths = &machine.paths;
    let old = new_database();
    let controller = Controller::start(&machine, &old).await.unwrap();
    let remembered = Remembered::read(paths).unwrap().unwrap();
    controller.move_to(&raft()).await;
    controller.client.put("after", Vec::new()).await.unwrap();
    controller.stop().await;
    let switch = Switch { is_decided: false, ..Moves::read(paths).unwrap().completed.unwrap() };
    for storage in [raft(), old.clone()] {
        // Put the files back as they were just before the switch, while the clients were held.
        let copy = files::of_copy(paths).unwrap().database_dir();
        for file in files::of_store(paths).unwrap() {
            fs::rename(&file, copy.join(file.file_name().unwrap())).unwrap();
        }
        remembered.write(paths).unwrap();
        Moves::update(paths, |moves| *moves = Moves { switch: Some(switch.clone()), ..Moves::default() })
            .unwrap();

        let configured = storage.datastore(&Storage::default(), paths).unwrap();
        assert_eq!(
            datastore::standing(&configured, paths).unwrap(),
            Standing::Belongs,
            "it would join again"
        );
        existing::check(&configured, paths).unwrap();
        let controller = Controller::start(&machine, &storage).await.unwrap();
        assert!(controller.client.get("after").await.unwrap().is_some());
        assert_eq!(controller.prune(Mode::DryRun).await, [tables(None)]);
        controller.stop().await;
    }
    end_of_group().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_new_configuration_is_refused_if_the_move_has_not_switched() {
    let first = Machine::with_keys();
    let old = new_database();
    let new = new_database();
    let controller = Controller::start(&first, &old).await.unwrap();
    controller.fail_to_move(&new).await;
    controller.stop().await;
    let killed = machine_killed_in_the_switch(&new).await;
    fs::copy(existing::mark(&first.paths), existing::mark(&killed.paths)).unwrap();
    Moves::update(&killed.paths, |moves| {
        moves.switch.as_mut().unwrap().source = Some(Source::Own(old.clone()))
    })
    .unwrap();
    for _ in 0..2 {
        assert!(refused_start(&killed, &new).await.contains("the move ended before the cluster switched"));
    }
    serves(&killed, &old).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_that_did_not_run_follows_to_a_database_with_either_configuration() {
    let first = Machine::with_keys();
    let old = new_database();
    let new = new_database();
    let controller = Controller::start(&first, &old).await.unwrap();
    let others = [&old, &new].map(|storage| (second_controller(&first), storage));
    controller.move_to(&new).await;
    controller.client.put("after", Vec::new()).await.unwrap();
    for (machine, storage) in &others {
        let other = Controller::start(machine, storage).await.unwrap();
        assert!(other.client.get("after").await.unwrap().is_some());
        other.stop().await;
    }

    let id = controller.board.record().await.unwrap().unwrap().id;
    let lost = Report { id, step: Step::Held, peer_address: "192.0.2.3".to_owned(), ..Report::default() };
    controller.board.report(OTHER, &lost).await.unwrap();
    for (address, expected) in [("192.0.2.4", None), ("192.0.2.3", Some(OTHER)), ("192.0.2.3", None)] {
        assert_eq!(controller.board.forget(address).await.unwrap().as_deref(), expected);
    }
    controller.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_copied_from_members_whose_data_differs() {
    let _alone = GROUP.lock().await;
    let machine = Machine::with_keys();
    let database = new_database();
    let controller = Controller::start(&machine, &raft()).await.unwrap();
    let own = Site::name_with(&controller.spec);
    let others = ["b", "c"];
    let id = controller.begin(&database, &others).await;
    let ended = async {
        loop {
            let seen = controller.board.read().await.unwrap();
            if let MoveState::Failed(reason) = seen.record.unwrap().state {
                return reason;
            }
            let hash = seen.reports.get(&own).and_then(|report| report.hash);
            let hash = hash.map(|hash| DataHash { value: !hash.value, ..hash });
            for name in others {
                controller.board.report(name, &Report { id, hash, ..Report::default() }).await.unwrap();
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    let reason = timeout(PROGRESS_WITHIN, ended).await.unwrap();
    assert!(
        reason.contains(&format!("remove {own} with `k0s etcd leave --peer-address {}`", *ADDRESS)),
        "{reason}"
    );
    assert_eq!(contents(&database).await, SqlContents::Nothing);
    controller.stop().await;
    end_of_group().await;
}
